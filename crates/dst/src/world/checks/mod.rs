//! The checks that look at the whole world. `checkers` has those that are only given observations.

mod cost;
mod final_checks;
mod full_disks;
pub mod handshake;
mod memory;
mod quorum_liveness;
mod repair;
mod service;
mod sizes;
mod standstill;
mod wait;
