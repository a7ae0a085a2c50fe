//! Reads the events of a revision that is too large to buffer, in parts, on the long-read worker.
//!
//! The read holds a view of the store, so a compaction does not disturb it. If the client stalls, the
//! view is released, and the read later continues in a newer one.

use super::NodeHandle;
use super::long_reads::{HeldResponse, ResponseTimeouts, slice_steps};
use quorate_engine::runtime::shared::lock;
use quorate_kv::mvcc::watch::{LargeRevision, WatchOut};
use quorate_kv::mvcc::{KeyspaceView, event_bytes};
use quorate_kv::types::ApiError;
use quorate_kv::types::reply::Event;
use quorate_raft::buggify;
use std::sync::Arc;

/// Size after which `StoredEvents::next_part` ends a part.
const PART_BYTES: usize = 1 << 20;

/// A consumer of a watcher's events.
pub(crate) trait EventSink: Send + 'static {
    /// Returns false to end the scan. The next scan then begins with this event.
    fn take(&mut self, event: &Event) -> bool;
}

/// One watcher's events of a large revision, and a position in them.
pub(crate) struct StoredEvents {
    node: NodeHandle,
    pub large: Arc<LargeRevision>,
    view: HeldResponse<Option<KeyspaceView>>,
    /// The sub revision at which the next scan begins.
    pub next: i64,
}

impl StoredEvents {
    pub fn new(node: NodeHandle, large: LargeRevision, view: KeyspaceView) -> StoredEvents {
        let view =
            node.hold_suspendable_response(Some(view), ResponseTimeouts::ANSWER, |_| Some(None));
        StoredEvents { node, large: Arc::new(large), view, next: 0 }
    }

    fn view(&self) -> Result<KeyspaceView, ApiError> {
        let newest = self.node.hosted_view()?;
        let view = self.view.take().flatten().unwrap_or(newest);
        if !self.large.is_intact_in(&view) {
            return Err(ApiError::Compacted);
        }
        self.view.put(Some(view.clone()), self.node.now());
        Ok(view)
    }

    /// Passes events to `sink` until it declines one. Returns the sink, and whether no event is left.
    /// Cancel-safe.
    pub async fn scan<S: EventSink>(&mut self, sink: S) -> Result<(S, bool), ApiError> {
        let view = self.view()?;
        let large = self.large.clone();
        let mut next = self.next;
        let mut slot = Some(sink);
        let scanned = self.node.run_in_slices(move || {
            let sink = slot.as_mut()?;
            let is_last =
                large.scan(&view, &mut next, slice_steps(), &mut |event| sink.take(event));
            Some((is_last.transpose()?, slot.take()?, next))
        });
        let (is_last, sink, next) = scanned.await?;
        let is_last = is_last.map_err(|error| self.node.read_failed(error.into()))?;
        self.next = next;
        Ok((sink, is_last))
    }

    /// Returns the next events, and whether they are the last. Cancel-safe.
    pub async fn next_part(&mut self) -> Result<(Vec<Event>, bool), ApiError> {
        let (part, is_last) = self.scan(Part::default()).await?;
        self.count_sent(part.events.len());
        Ok((part.events, is_last))
    }

    /// Counts events as sent, for metrics.
    pub fn count_sent(&self, events: usize) {
        lock(&self.node.slot.frontend.watches).count_sent(events as u64);
    }

    pub(super) fn read_all(&self) -> Result<Option<WatchOut>, ApiError> {
        self.large.read_all(&self.view()?).map_err(|error| self.node.read_failed(error.into()))
    }
}

#[derive(Default)]
struct Part {
    events: Vec<Event>,
    bytes: usize,
}

impl EventSink for Part {
    fn take(&mut self, event: &Event) -> bool {
        let has_space = self.bytes < buggify::limit("large-revision", PART_BYTES, 200);
        if has_space {
            self.bytes += event_bytes(event);
            self.events.push(event.clone());
        }
        has_space
    }
}
