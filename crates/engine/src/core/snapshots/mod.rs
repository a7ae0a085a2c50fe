//! The core's side of Raft snapshots: fetching one, and when to offer and serve one.

mod backoff;
mod chunk_timer;
mod fetch;
mod unchecked;

pub use backoff::Backoffs;
pub use fetch::Fetches;
pub use unchecked::{Release, UncheckedOffers};
