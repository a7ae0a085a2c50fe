//! The Raft safety checkers of `quorate_dst`, with this simulator's macros for violations.

pub(crate) use super::invariants::{broken, ensure, rule};
pub use quorate_dst::kit::raft::*;
