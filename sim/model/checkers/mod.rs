//! The checkers that need only what clients saw.

pub mod call;
pub mod describe;
pub mod expected_events;
pub mod invariants;
pub mod linearizability;
