//! Quorate: an etcd-v3-compatible, replicated, strongly consistent key-value store.
//!
//! This library is internal to the `quorate` program, and any release may change it.
//!
//! This package is the etcd server. It implements the `StateMachine` trait of `quorate-engine`, which
//! supplies consensus, storage and the peer transport. The program around it, with its flags and
//! tools, is the package `quorate-cli`. ARCHITECTURE.md explains the layout.
//!
//! The Cargo feature `inside` adds what only tests, benchmarks and the simulator need.

pub mod api;
pub mod member;
pub mod migration;
pub mod shell;
pub mod startup;
pub mod telemetry;

pub use quorate_backup::{bbolt, continuous};
pub use quorate_kv as kv;

/// Writes and restores snapshot files in etcd's format.
pub mod backup {
    pub use quorate_backup::snapshot::*;
}

/// Returns the root of the source tree.
#[cfg(test)]
fn repository() -> &'static std::path::Path {
    env!("CARGO_MANIFEST_DIR").as_ref()
}
