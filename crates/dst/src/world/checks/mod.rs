//! The checks that look at the whole world. `checkers` has those that are only given observations.

mod background;
mod final_checks;
mod full_disks;
pub mod handshake;
mod quorum_liveness;
mod repair;
mod service;
mod storage;
mod wait;
