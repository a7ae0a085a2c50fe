//! Timed runs, in which every request must be as fast as the faults allow.
//!
//! A timed run has a light load and no nemesis. Its faults are known in advance: some last for many
//! election timeouts (`lasting`), and a few crashes, stops and transfers come far apart (`script`). `paths` derives from
//! them how long each kind of request may take, and `checker` compares that with what the clients get.
//! `cost` counts the messages and syncs of a lone request exactly.
//!
//! Nothing here knows how members are run, so the tiers `members` and `servers` share it.

mod checker;
pub mod cost;
mod elections;
mod lasting;
mod paths;
mod plan;
mod replicas;
mod requests;
mod script;
mod self_test;
mod successors;

pub(crate) use checker::Task;
pub use checker::{Absence, TimeChecker};
pub use lasting::{Device, LastingFault, LastingFaults};
pub use paths::{Demand, Timing};
pub use requests::{Request, RequestEnd};
pub use script::{Disturbance, Target, script};
pub use self_test::self_check;
pub use successors::MEMORY_ELECTIONS;

/// The duration of what never ends. Thousands of these can be added without overflow.
pub const NEVER_US: u64 = 1 << 48;

/// Formats a duration or a time for a violation.
pub fn millis(us: u64) -> String {
    if us >= NEVER_US { "for ever".to_owned() } else { format!("{:.1} ms", us as f64 / 1e3) }
}
