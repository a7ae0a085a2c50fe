//! The checkers of the engine's invariants, which `invariants` lists. Those for Raft's safety are in
//! `kit::raft`.

pub mod early;
mod final_checks;
mod full_disks;
pub mod grace_periods;
pub mod handshake;
pub mod invariants;
pub mod monitors;
pub mod older_checkpoint;
mod quorum_liveness;
mod repair;
mod service;
mod storage;
mod wait;
