//! Deterministic simulation testing for your own state machine on
//! [`quorate_engine`].
//!
//! A [`Simulation`] runs whole members of the engine in one thread, with virtual time, disks that
//! lose power, and a network that partitions, drops, delays, duplicates and reorders messages (see
//! [`Fault`]). Concurrent clients send the requests of a [`Workload`]. One number, the *seed*,
//! determines the entire run, so a failure can be replayed, shrunk and viewed as a timeline. It
//! runs in an ordinary `cargo test`.
//!
#![doc = include_str!("example.md")]
//!
//! # What is checked
//!
//! | [`Failure::invariant`] | meaning |
//! |---|---|
//! | `nondeterministic-apply` | the same commands gave different replies or states |
//! | `incomplete-snapshot` | saving and reopening the state changed it, or changed how it behaves |
//! | `store-not-durable` | a store of the application's own lost what it had synced |
//! | `incompatible-versions` | the previous and the current binary differ before the migration |
//! | `wrong-deadline` | `deadline` does not say when `advance` has work |
//! | `retry-applied-twice` | a command that a client sent again took effect twice |
//! | `stale-read` | a read missed a write that was acknowledged before it began |
//! | `invariant` | a state violates a [`Simulation::invariant`] |
//! | `not-linearizable` | no order of the calls explains the responses in the [`Simulation::model`] |
//! | `panic` | the state machine, the workload or the engine panicked |
//!
//! Every run also checks the engine: Raft's safety properties at each step, service after the
//! faults end, and every acknowledged write after a power failure on all members.
//!
//! The public interface is what `docs/engine/` and `examples/` in the repository show, and all of
//! it is at the top level of this crate. Everything else is internal, and may change in any release.

#![deny(missing_docs)]

mod command;
mod machine;
mod report;
mod simulation;
mod value;
mod workload;

// The hidden modules serve the etcd server's simulator and the engine's tests. A mark here covers the
// whole module. Elsewhere, only exported macros and the internal members of re-exported types need one.
#[doc(hidden)]
pub mod checkers;
#[doc(hidden)]
pub mod coverage;
#[doc(hidden)]
pub mod faults;
#[doc(hidden)]
pub mod job;
#[doc(hidden)]
pub mod kit;
#[doc(hidden)]
pub mod nemesis;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod runner;
#[doc(hidden)]
pub mod search;
#[doc(hidden)]
pub mod timed;
#[doc(hidden)]
pub mod world;

pub use faults::Fault;
pub use report::{Failure, Summary};
pub use simulation::Simulation;
pub use workload::{Client, Machine, Retry, Workload};
