//! Revisions whose events are too large to buffer.
//!
//! The hub queues only a marker for such a revision, and the watcher stays unsynced. When the marker
//! reaches the front of the queue, the stream's owner takes a [`LargeRevision`], and reads its events
//! from the stored history as fast as the client receives them. A marker holds no view of the store.
//! If its revision is compacted first, the watcher is canceled like any other that lags.

use super::hub::{Hub, Marker};
use super::index::WatcherKey;
use super::messages::{CreateRequest, EventRefs, Picked, StreamId, WatchOut};
use crate::mvcc::feed::event_bytes;
use crate::mvcc::key::revision_key;
use crate::mvcc::record::Record;
use crate::mvcc::units::units;
use crate::mvcc::view::KeyspaceView;
use crate::types::reply::Event;
use crate::types::{Revision, StorageError};

/// One watcher's events of one revision, which have yet to be read from the stored history.
#[derive(Clone, Debug)]
pub struct LargeRevision {
    pub request: CreateRequest,
    pub revision: i64,
    /// The revision for the response header.
    pub header: i64,
    compact_revision: i64,
}

impl LargeRevision {
    pub fn new(request: CreateRequest, revision: i64, view: &KeyspaceView) -> LargeRevision {
        LargeRevision {
            request,
            revision,
            header: revision,
            compact_revision: view.compact_revision(),
        }
    }

    /// Whether a newer view yields the same events as the first. A compaction at the revision itself
    /// removes the previous values.
    pub fn is_intact_in(&self, view: &KeyspaceView) -> bool {
        view.compact_revision() < self.revision || view.compact_revision() == self.compact_revision
    }

    /// Passes the events from sub revision `next` on to `take`, and advances `next` past each one that
    /// it accepts. Returns `None` after `budget` units of work. Otherwise returns true at the end of the
    /// revision, and false if `take` has declined an event.
    pub fn scan(
        &self,
        view: &KeyspaceView,
        next: &mut i64,
        mut budget: usize,
        take: &mut dyn FnMut(&Event) -> bool,
    ) -> Result<Option<bool>, StorageError> {
        let mut cursor = view.reads().by_rev.cursor();
        cursor.seek(&revision_key(Revision::new(self.revision, *next)))?;

        while let Some((key, value, _)) = cursor.next()? {
            let record = Record::decode_at(&key, value)?;
            if record.revision.main != self.revision {
                break;
            }

            let mut bytes = record.raw().len();
            if self.request.range.contains(record.key())
                && let Some(event) = view.reads().event(&record, self.request.prev_kv)?
            {
                if self.request.filters.pass(event.kind) && !take(&event) {
                    return Ok(Some(false));
                }
                bytes = event_bytes(&event);
            }

            *next = record.revision.sub.saturating_add(1);
            budget = budget.saturating_sub(units(bytes));
            if budget == 0 {
                return Ok(None);
            }
        }
        Ok(Some(true))
    }

    /// Returns a message with `events`, or `None` if there are none.
    pub fn message(&self, events: Vec<Event>) -> Option<WatchOut> {
        let CreateRequest { watch_id, prev_kv, fragment, .. } = self.request;
        (!events.is_empty()).then(|| {
            let refs =
                EventRefs { revision: self.revision, events: events.into(), picked: Picked::All };
            WatchOut::Events {
                watch_id,
                revision: self.header,
                batches: vec![refs],
                prev_kv,
                fragment,
            }
        })
    }

    /// Reads all events into one message, however large it is.
    pub fn read_all(&self, view: &KeyspaceView) -> Result<Option<WatchOut>, StorageError> {
        let mut events = Vec::new();
        self.scan(view, &mut 0, usize::MAX, &mut |event| {
            events.push(event.clone());
            true
        })?;
        Ok(self.message(events))
    }
}

impl Hub {
    /// Stops buffering large revisions. `take` then stops at each, until `take_large` is called.
    pub fn defer_large_revisions(&mut self) {
        self.defers_large = true;
    }

    /// Queues a marker for the revision that an unsynced watcher needs next.
    pub(super) fn mark_large(&mut self, key: WatcherKey) {
        let watcher = self.watchers.get_mut(&key).expect("a lagging watcher exists");
        watcher.is_marked = true;
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher has a stream");
        stream.open_from = stream.next_number();
        stream.markers.push_back(Marker {
            before: stream.open_from,
            watcher: key,
            header: self.revision,
        });

        let id = watcher.stream;
        self.announce(id);
    }

    pub fn is_at_large(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.is_at_marker())
    }

    /// Takes the large revision that is next on a stream. The caller must read its events from `view`,
    /// and send them before the stream's later messages. Returns `None` if the watcher is gone, or if
    /// `view` lacks the revision.
    pub fn take_large(&mut self, id: StreamId, view: &KeyspaceView) -> Option<LargeRevision> {
        let stream = self.streams.get_mut(&id).filter(|stream| stream.is_at_marker())?;
        let marker = stream.markers.pop_front()?;
        let watcher = self.watchers.get_mut(&marker.watcher)?;
        watcher.is_marked = false;

        let revision = watcher.next;
        if !(view.compact_revision()..=view.revision()).contains(&revision) {
            return None;
        }

        watcher.sent_ms = self.now_ms;
        stream.header = stream.header.max(marker.header);
        let large = LargeRevision {
            header: stream.header,
            ..LargeRevision::new(watcher.request.clone(), revision, view)
        };
        self.advance(marker.watcher, revision + 1);
        self.check();
        Some(large)
    }

    /// Adds the events of a large revision to `HubCounts::events_sent`.
    pub fn count_sent(&mut self, events: u64) {
        self.events_sent += events;
    }
}
