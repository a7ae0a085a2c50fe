//! One client's stream of watches: a thin door to the group's hub.
//!
//! The hub decides everything; this file only takes the lock, wakes streams that have something
//! to send, and cleans up when a client goes. A stream that is not read costs its bounded buffer.

use super::bell::{Bell, Ring, Woken};
use super::effect::Events;
use super::handle::NodeHandle;
use super::shared::{Shared, lock};
use super::slots::GroupSlot;
use crate::mvcc::watch::{CreateRequest, Hub, HubCounts, StreamId, WatchOut};
use crate::mvcc::{KeyspaceView, ReadError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Notify;

/// What a stream is given at a time: enough to fill its connection, little enough that the lock
/// is held for a moment.
const TAKE_BYTES: usize = 1 << 20;
/// Records of the feed read for lagging watchers in one pass: the applier waits for that long at
/// worst.
const CATCH_UP_RECORDS: usize = 1_000;
/// Watchers that are closed at a time.
const CLOSE_WATCHERS: usize = 1_000;

/// The hub of a group and who is to be woken for which stream.
pub struct WatchRoom {
    hub: Hub,
    wakers: BTreeMap<StreamId, (Option<Arc<Bell>>, Arc<Notify>)>,
    catch_up_records: usize,
    /// Streams with one watcher each that does not count against the keyspace's limit.
    exempt: BTreeSet<StreamId>,
}

impl WatchRoom {
    pub fn new(revision: i64, progress_interval_ms: u64) -> WatchRoom {
        WatchRoom {
            hub: Hub::new(revision, progress_interval_ms),
            wakers: BTreeMap::new(),
            catch_up_records: CATCH_UP_RECORDS,
            exempt: BTreeSet::new(),
        }
    }
    /// Limits the buffers of all streams together.
    pub(super) fn with_total_bytes_max(mut self, bytes: usize) -> WatchRoom {
        self.hub.set_total_bytes_max(bytes);
        self
    }
    /// Smaller bounds, for simulations: a stream's buffer, and the records of one pass.
    pub fn set_bounds(&mut self, buffer_bytes_max: usize, catch_up_records: usize) {
        self.hub.set_buffer_bytes_max(buffer_bytes_max);
        self.catch_up_records = catch_up_records;
    }
    /// What watchers are told up to.
    #[cfg(any(test, feature = "inside"))]
    pub fn revision(&self) -> i64 {
        self.hub.revision()
    }
    pub fn watcher_count(&self) -> usize {
        self.hub.watcher_count()
    }
    pub(super) fn limited_watcher_count(&self) -> usize {
        self.watcher_count().saturating_sub(self.exempt.len())
    }
    pub fn counts(&self) -> HubCounts {
        self.hub.counts()
    }

    /// Opens a stream under an id that is never used again, and tells who wakes its owner. Nobody may
    /// have told the hub the time while there was none.
    pub fn open(&mut self, id: StreamId, bell: Option<Arc<Bell>>, now_ms: u64) -> Arc<Notify> {
        self.hub.tick(now_ms);
        let waker = Arc::new(Notify::new());
        self.hub.open_stream(id);
        self.wakers.insert(id, (bell, waker.clone()));
        waker
    }
    pub fn has_streams(&self) -> bool {
        !self.wakers.is_empty()
    }
    /// Closes a stream, or a part of a large one; whether there is more to close.
    pub fn close(&mut self, id: StreamId) -> bool {
        self.wakers.remove(&id);
        self.exempt.remove(&id);
        self.hub.close_stream(id, CLOSE_WATCHERS)
    }
    pub fn create(&mut self, id: StreamId, request: CreateRequest) {
        self.hub.create(id, request);
        self.wake();
    }
    pub fn cancel(&mut self, id: StreamId, watch_id: i64) {
        self.hub.cancel(id, watch_id);
        self.wake();
    }
    pub fn progress(&mut self, id: StreamId) {
        self.hub.request_progress(id);
        self.wake();
    }
    /// Whether so much waits on the stream that its owner should take up no further request: each
    /// is answered with a message, and a client may ask without reading.
    pub fn is_full(&self, id: StreamId) -> bool {
        self.hub.is_full(id)
    }
    /// The next things to send on a stream; nothing means that its owner is woken when there is.
    pub fn take(&mut self, id: StreamId, bytes_max: usize) -> Vec<WatchOut> {
        let out = self.hub.take(id, bytes_max);
        self.wake();
        out
    }

    /// Whether any watcher wants previous values: the applier then adds them to the events. One that
    /// comes too late for that reads them from the feed.
    pub fn wants_prev_kv(&self) -> bool {
        self.hub.wants_prev_kv()
    }

    /// Hands on what has happened. `ready` says who is to be woken for it.
    pub fn publish(&mut self, new: Events) {
        if new.has_leapt {
            return self.hub.jump(new.revision);
        }
        for (_, events) in new.events {
            self.hub.publish(events, new.has_prev_kv);
        }
    }

    /// Streams that have got something to send since this was last asked. To be woken without the
    /// room's lock, if they are many: each of them wants it next.
    pub fn ready(&mut self) -> Woken {
        let mut woken = Woken::default();
        let ready = self.hub.take_ready();
        for (bell, stream) in ready.iter().filter_map(|stream| self.wakers.get(stream)) {
            woken.add(bell.as_ref(), Ring::Stream(stream.clone()));
        }
        woken
    }

    /// Progress that is due, and watchers that read the past. True when there is more to read at
    /// once.
    pub fn upkeep(&mut self, view: &KeyspaceView, now_ms: u64) -> Result<bool, ReadError> {
        self.hub.tick(now_ms);
        let more = self.hub.has_unsynced()
            && self.hub.catch_up(view, self.catch_up_records).map_err(ReadError::Storage)?;
        self.wake();
        Ok(more)
    }

    fn wake(&mut self) {
        self.ready().wake();
    }

    pub fn wake_all(&self) {
        for (_, waker) in self.wakers.values() {
            waker.notify_one();
        }
    }
}

/// Lets a group's lagging watchers read on: one pass here, the others in the lane of long reads.
pub(super) fn catch_up(shared: &Arc<Shared>, slot: Arc<GroupSlot>) {
    if pass(shared, &slot) && claim(&slot) {
        let shared = shared.clone();
        shared.clone().lanes.add(
            slot.group,
            Box::new(move || {
                // Before the pass: who lags from now on begins anew.
                slot.is_catching_up.store(false, Ordering::Release);
                !(pass(&shared, &slot) && claim(&slot))
            }),
        );
    }
}

/// Whether nobody else sees to the group's lagging watchers.
fn claim(slot: &GroupSlot) -> bool {
    !slot.is_catching_up.swap(true, Ordering::AcqRel)
}

/// One pass of upkeep; whether there is more to read at once.
fn pass(shared: &Arc<Shared>, slot: &GroupSlot) -> bool {
    let now_ms = shared.io.clock.now().0 / 1_000_000;
    let view = slot.view();
    let outcome = lock(&slot.watches).upkeep(&view, now_ms);
    outcome.unwrap_or_else(|error| {
        NodeHandle::new(shared.clone()).read_failed(error);
        false
    })
}

/// See the module's documentation. Dropping it cancels its watchers.
pub struct WatchStream {
    shared: Arc<Shared>,
    slot: Arc<GroupSlot>,
    id: StreamId,
    waker: Arc<Notify>,
    /// `WatchRoom::is_full`, when the room was last asked for anything.
    is_full: AtomicBool,
}

impl WatchStream {
    pub(super) fn open(
        shared: Arc<Shared>,
        slot: Arc<GroupSlot>,
        bell: Option<Arc<Bell>>,
    ) -> WatchStream {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let id = StreamId(NEXT.fetch_add(1, Ordering::Relaxed));
        let now_ms = shared.io.clock.now().0 / 1_000_000;
        let waker = lock(&slot.watches).open(id, bell, now_ms);
        lock(&shared.watched).insert(slot.group, slot.clone());
        shared.upkeep.notify_one();
        WatchStream { shared, slot, id, waker, is_full: AtomicBool::new(false) }
    }

    fn with_room<T>(&self, act: impl FnOnce(&mut WatchRoom) -> T) -> T {
        let mut room = lock(&self.slot.watches);
        let told = act(&mut room);
        self.is_full.store(room.is_full(self.id), Ordering::Relaxed);
        told
    }

    /// A watcher, from what is applied here on or from the past. What became of it comes with
    /// `next`.
    pub fn create(&self, request: CreateRequest) {
        let past = request.start_revision > 0;
        self.with_room(|room| room.create(self.id, request));
        if past {
            // At once, instead of waiting for the upkeep.
            catch_up(&self.shared, self.slot.clone());
        }
    }
    /// Keeps the stream's one watcher from counting against the keyspace's limit: it is an administrator's.
    pub fn exempt_from_limit(&self) {
        self.with_room(|room| room.exempt.insert(self.id));
    }
    pub fn cancel(&self, watch_id: i64) {
        self.with_room(|room| room.cancel(self.id, watch_id));
    }
    /// Whether to send before the next request is taken up. See `WatchRoom::is_full`.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }
    /// Asks for one progress message for the whole stream; none comes while a watcher lags.
    pub fn progress(&self) {
        self.with_room(|room| room.progress(self.id));
    }

    /// What there is to send at this moment, in order; nothing if there is nothing.
    pub fn said(&self) -> Vec<WatchOut> {
        self.with_room(|room| room.take(self.id, TAKE_BYTES))
    }

    /// The next things to send, in order, never empty; `None` when the member or the keyspace stops.
    pub async fn next(&self) -> Option<Vec<WatchOut>> {
        loop {
            if self.shared.is_stopping() || self.slot.is_closed() {
                return None;
            }
            // Whatever is left or comes after a taking has notified again.
            self.waker.notified().await;
            let out = self.said();
            if !out.is_empty() {
                return Some(out);
            }
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        while self.with_room(|room| room.close(self.id)) {}
    }
}
