//! The checkers, which verify invariants during and after a run. `invariants` lists them all.

pub mod auto_compaction;
pub mod history;
pub mod monotonic_reads;
pub mod views;
pub mod watch;

pub use quorate_model as model;
pub use quorate_model::checkers::{call, invariants, linearizability};
