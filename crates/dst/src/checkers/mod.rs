//! The checkers of the engine's invariants, which `invariants` lists. Those for Raft's safety are in
//! `kit::raft`.

pub mod early;
pub mod grace_periods;
pub mod invariants;
pub mod monitors;
pub mod older_checkpoint;
