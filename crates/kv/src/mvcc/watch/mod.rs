//! Watches: tracks which watchers cover which keys, and queues events for them.
//!
//! The [`Hub`] does no I/O. Streams and watchers are numeric IDs, time is passed in, and output is
//! polled. `member` publishes applied events to it and drives catch-up; `api` encodes [`WatchOut`]
//! as responses. A watcher that lags behind is *unsynced*, and reads its events from the *feed*,
//! which is the stored history.
//!
//! ```text
//!              publish (latest events)
//!                    │
//!   created ──▶  synced ◀──────────────┐ read up to the latest revision
//!      │             │ buffer full     │
//!      │             ▼                 │
//!      └───────▶ unsynced ──▶ catch_up (from the feed, while the buffer has space)
//!   start in         │
//!   the past         ▼ next revision is compacted
//!                canceled
//! ```
//!
//! ## Guarantees
//!
//! - A watcher gets every event from its start revision on, exactly once and in revision order.
//! - All of a watcher's events for one revision arrive in one [`EventRefs`], or are read from the
//!   feed while they are sent (`large`).
//! - A progress notification for a revision follows all of the watcher's events up to that revision
//!   in the stream. For a requested notification, this holds for all watchers of the stream.
//! - A watcher uses bounded memory. Once its stream's buffer is full, only its position in the feed
//!   is kept.
//!
//! ## Why is a progress request dropped when a watcher lags?
//!
//! etcd does the same, and its clients ask again. Answering later would need a queue of answers
//! that a client could grow without bound.
//!
//! Read first: `hub`. `catch_up` and `pass` serve past revisions, and `index` finds the watchers of a
//! key.

mod catch_up;
mod handover;
mod hub;
mod index;
mod large;
mod messages;
mod pass;

#[cfg(test)]
mod tests;

pub use handover::StreamState;
pub use hub::{Hub, HubCounts};
pub use large::LargeRevision;
pub use messages::{CreateRequest, EventRefs, Filters, Picked, StreamId, WatchOut, WatchRefusal};
pub use pass::Pass;
