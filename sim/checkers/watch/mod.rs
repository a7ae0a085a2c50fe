//! Simulated watch clients, and the checker for the messages that they receive.
//!
//! A watcher is one client with one stream to one member. It creates and cancels watches, reads
//! quickly or slowly, loses its connection, and resumes at another member from the last revision
//! that it saw. The server side is the product's watch hub, driven as in production by the apply
//! worker's events and by periodic maintenance.
//!
//! `watcher` makes the watcher's decisions, `expected_events` checks every message against the
//! committed events, and `self_test` has the checker self-tests. `world::watches` delivers the
//! messages.

mod self_test;
mod watcher;

use quorate_model::checkers::expected_events;

pub use expected_events::check_committed;
pub use self_test::self_check;
pub use watcher::{Asked, Next, WatchCounts, WatchRequest, Watcher};
