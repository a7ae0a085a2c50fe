//! How far a stream has got, so that another member can take it over.

use super::hub::{Hub, Stream};
use super::messages::{CreateRequest, StreamId};

/// A stream whose messages have all been taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamState {
    /// For each watcher, the request that continues it with the first revision that it still needs.
    pub watchers: Vec<CreateRequest>,
    /// The lowest ID that the next watcher can be assigned.
    pub next_id: i64,
    /// The hub's latest revision.
    pub revision: i64,
}

impl Hub {
    fn drained(&self, id: StreamId) -> Option<&Stream> {
        self.streams.get(&id).filter(|stream| stream.queue.is_empty() && stream.markers.is_empty())
    }

    /// Returns the latest revision, if every event up to it has been taken from the stream.
    pub fn position(&self, id: StreamId) -> Option<i64> {
        self.drained(id).filter(|stream| stream.lagging.is_empty()).map(|_| self.revision)
    }

    /// Returns the stream's state, unless it has messages that are yet to be taken.
    pub fn state(&self, id: StreamId) -> Option<StreamState> {
        let stream = self.drained(id)?;
        let continued = |key| {
            let watcher = &self.watchers[key];
            let reached = if watcher.synced { self.revision + 1 } else { 0 };
            CreateRequest { start_revision: watcher.next.max(reached), ..watcher.request.clone() }
        };

        Some(StreamState {
            watchers: stream.watchers.values().map(continued).collect(),
            next_id: stream.next_id,
            revision: self.revision,
        })
    }
}
