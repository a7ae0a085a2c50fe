//! Checks a core's decisions against what that process has been told. A wrong decision to discard,
//! finalize or skip a scrub rarely does harm in the same run, so these checks do not wait for any.
//!
//! `world::core_monitors` gathers the observations. A core emits its effects only at the end of an
//! iteration, so a decision is accepted if it was right after any action of that iteration.

pub mod discards;
pub mod fetches;
pub mod finalization;
pub mod proposals;
pub mod scrub_schedule;
pub mod transfers;

use quorate_engine::types::NodeId;
use std::collections::BTreeSet;

/// The monitors of one process.
#[derive(Default)]
pub struct Monitors {
    pub discards: discards::Discards,
    pub fetches: fetches::Fetches,
    pub finalization: finalization::Finalization,
    pub proposals: proposals::Proposals,
    /// The priority for leadership that the process has last announced.
    pub announced_priority: Option<u8>,
    pub scrub: scrub_schedule::ScrubSchedule,
    pub transfers: transfers::Transfers,
    /// The peers that this process has ever known to be impaired.
    pub once_impaired: BTreeSet<NodeId>,
    /// The core's time at the end of its previous iteration.
    pub iteration_began_ms: u64,
    /// Whether the member led the root group at that time.
    pub leads_root: bool,
}

/// Runs the self-tests of these checkers.
pub fn self_check() {
    discards::self_check();
    fetches::self_check();
    finalization::self_check();
    proposals::self_check();
    scrub_schedule::self_check();
    transfers::self_check();
}
