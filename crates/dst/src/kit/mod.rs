//! The parts of the simulator that know nothing of its world: the network, Raft's safety checkers,
//! tapes, shrinking and traces. They are not a stable interface.

pub mod counterexample;
pub mod debug_parser;
pub mod difference;
pub mod disk;
pub mod event_queue;
pub mod faults;
pub mod handshake;
pub mod invariants;
pub mod linearizability;
pub mod net;
pub mod progress;
pub mod raft;
pub mod seed;
pub mod shrink;
pub mod tape;
pub mod trace;

/// A millisecond of virtual time, which is counted in microseconds.
pub const MS: u64 = 1_000;
/// A second of virtual time.
pub const SECOND: u64 = 1_000_000;
