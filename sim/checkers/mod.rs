//! The checkers, which verify invariants during and after a run. `invariants` lists them all.

pub mod auto_compaction;
pub mod call;
pub mod expansion;
pub mod history;
pub mod invariants;
pub mod leases;
pub mod linearizability;
pub mod model;
pub mod monotonic_reads;
pub mod quota;
pub mod salvage;
pub mod watch;
