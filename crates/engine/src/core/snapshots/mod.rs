//! The core's side of Raft snapshots: fetching one, and when to offer one.

mod backoff;
mod chunk_timer;
mod fetch;

pub use backoff::Backoffs;
pub use fetch::Fetches;
