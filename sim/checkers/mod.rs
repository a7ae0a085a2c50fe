//! The checkers, which verify invariants during and after a run. `invariants` lists them all.

pub mod auto_compaction;
pub mod call;
pub mod check_counts;
pub mod early;
mod expansion;
pub mod final_checks;
pub mod grace_periods;
pub mod handshake;
pub mod history;
pub mod invariants;
pub mod linearizability;
pub mod model;
pub mod monotonic_reads;
pub mod older_checkpoint;
pub mod quorum_liveness;
pub mod quota;
pub mod raft;
mod repair;
mod salvage;
pub mod storage;
pub mod watch;
