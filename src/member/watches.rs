//! Watch streams: a thin wrapper around a group's watch hub, which matches events to watchers and
//! buffers them for each stream.
//!
//! The hub makes all decisions. This module only takes the lock, wakes streams that have something
//! to send, and cleans up when a client disconnects. A stream that is not read costs at most its
//! bounded buffer.

use super::clients::Client;
use super::long_reads::slice_steps;
use super::stored_events::StoredEvents;
use super::{GroupSlot, NodeHandle, Shared};
use quorate_engine::io::biased_select;
use quorate_engine::runtime::shared::lock;
use quorate_engine::runtime::wake_queue::{WakeBatch, WakeQueue, Wakeup};
use quorate_kv::Events;
use quorate_kv::mvcc::watch::{
    CreateRequest, Hub, HubCounts, LargeRevision, Pass, StreamId, StreamState, WatchOut,
};
use quorate_kv::mvcc::{Keyspace, KeyspaceView, ReadError};
use quorate_kv::types::KeyRange;
use quorate_raft::buggify;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum bytes taken from a stream's buffer at once: enough to fill the connection, while holding
/// the lock only briefly.
const TAKE_BYTES: usize = 256 << 10;
/// Number of history records after which a catch-up pass ends.
const CATCH_UP_RECORDS: usize = 1_000;
/// Maximum number of watchers closed per acquisition of the lock.
const CLOSE_WATCHERS: usize = 1_000;

/// The means to wake a stream: the wake-up queue of the stream's thread, if the thread has one, and
/// the `Notify` that the stream waits on.
type StreamWaker = (Option<Arc<WakeQueue<Keyspace>>>, Arc<Notify>);

/// A group's watch hub, and the waker of each stream.
pub struct WatchRegistry {
    hub: Hub,
    wakers: BTreeMap<StreamId, StreamWaker>,
    catch_up_records: usize,
    /// Administrative streams, which do not count towards the keyspace's watcher limit. Each has a
    /// single watcher.
    exempt: BTreeSet<StreamId>,
    clients: BTreeMap<StreamId, Arc<Client>>,
}

impl WatchRegistry {
    /// Creates a registry without streams, for a keyspace that is at `revision`.
    pub fn new(revision: i64, progress_interval_ms: u64) -> WatchRegistry {
        WatchRegistry {
            hub: Hub::new(revision, progress_interval_ms),
            wakers: BTreeMap::new(),
            catch_up_records: CATCH_UP_RECORDS,
            exempt: BTreeSet::new(),
            clients: BTreeMap::new(),
        }
    }
    /// Limits the buffers of all streams together.
    pub(super) fn set_total_bytes_max(&mut self, bytes: usize) {
        self.hub.set_total_bytes_max(bytes);
    }
    /// Stops buffering large revisions. `take` then stops at each, until `take_large` is called.
    pub fn defer_large_revisions(&mut self) {
        self.hub.defer_large_revisions();
    }
    /// Whether a large revision is next on the stream.
    pub fn is_at_large(&self, id: StreamId) -> bool {
        self.hub.is_at_large(id)
    }
    /// Takes the large revision that is next on the stream, to be read from `view`.
    pub fn take_large(&mut self, id: StreamId, view: &KeyspaceView) -> Option<LargeRevision> {
        self.hub.take_large(id, view)
    }
    /// Sets the size of a stream's buffer and the number of records per catch-up pass. The
    /// simulator uses this to lower them.
    #[cfg(any(test, feature = "inside"))]
    pub fn set_bounds(&mut self, buffer_bytes_max: usize, catch_up_records: usize) {
        self.hub.set_buffer_bytes_max(buffer_bytes_max);
        self.catch_up_records = catch_up_records;
    }
    /// Returns the newest revision that was published to the hub.
    #[cfg(any(test, feature = "inside"))]
    pub fn revision(&self) -> i64 {
        self.hub.revision()
    }
    /// Returns the number of watchers on all streams.
    pub fn watcher_count(&self) -> usize {
        self.hub.watcher_count()
    }
    pub(super) fn limited_watcher_count(&self) -> usize {
        self.watcher_count().saturating_sub(self.exempt.len())
    }
    /// Returns the client of each stream, and the number of its watchers.
    pub(super) fn watchers_by_client(&self) -> Vec<(Arc<Client>, u64)> {
        let count = |id| self.hub.watchers_of(id) as u64;
        self.clients.iter().map(|(id, client)| (client.clone(), count(*id))).collect()
    }
    pub(super) fn count_sent(&mut self, events: u64) {
        self.hub.count_sent(events);
    }
    /// Returns the hub's statistics.
    pub fn counts(&self) -> HubCounts {
        self.hub.counts()
    }

    /// Opens a stream and returns its waker. `id` must never be reused. Also sets the hub's clock
    /// to `now_ms`, because nothing advances that clock while no stream is open.
    pub fn open(
        &mut self,
        id: StreamId,
        wake_queue: Option<Arc<WakeQueue<Keyspace>>>,
        now_ms: u64,
    ) -> Arc<Notify> {
        self.hub.tick(now_ms);
        let waker = Arc::new(Notify::new());
        self.hub.open_stream(id);
        self.wakers.insert(id, (wake_queue, waker.clone()));
        waker
    }
    /// Returns whether any stream is open.
    pub fn has_streams(&self) -> bool {
        !self.wakers.is_empty()
    }
    /// Closes a stream, removing at most `CLOSE_WATCHERS` watchers per call. Returns whether more
    /// remain.
    pub fn close(&mut self, id: StreamId) -> bool {
        self.wakers.remove(&id);
        self.exempt.remove(&id);
        self.clients.remove(&id);
        self.hub.close_stream(id, buggify::limit("watch-close", CLOSE_WATCHERS, 1))
    }
    /// Creates a watcher on the stream.
    pub fn create(&mut self, id: StreamId, request: CreateRequest) {
        self.hub.create(id, request);
        self.wake();
    }
    /// Cancels a watcher on the stream.
    pub fn cancel(&mut self, id: StreamId, watch_id: i64) {
        self.hub.cancel(id, watch_id);
        self.wake();
    }
    /// Requests a progress notification on the stream.
    pub fn progress(&mut self, id: StreamId) {
        self.hub.request_progress(id);
        self.wake();
    }
    /// Returns whether the stream's buffer is so full that its owner should stop accepting
    /// requests. Each request adds a response, and a client may send requests without reading.
    pub fn is_full(&self, id: StreamId) -> bool {
        self.hub.is_full(id)
    }
    /// Takes the next messages to send on a stream. If none is ready, the stream will be woken as
    /// soon as a message arrives.
    pub fn take(&mut self, id: StreamId, bytes_max: usize) -> Vec<WatchOut> {
        let out = self.hub.take(id, bytes_max);
        self.wake();
        out
    }

    /// Returns whether any watcher wants `prev_kv`. If so, the apply worker includes the previous
    /// values in new events. For events that were applied without them, a watcher reads the
    /// previous values from the MVCC history.
    pub fn wants_prev_kv(&self) -> bool {
        self.hub.wants_prev_kv()
    }

    pub fn has_watchers(&self) -> bool {
        self.hub.has_watchers()
    }

    /// Passes new events to the hub without waking any stream. Call `ready` afterwards.
    ///
    /// If `new` lacks its last events, `unreported` is their key range, so only the watchers of that
    /// range have to catch up from the MVCC history. If it is `None`, all watchers have to.
    pub fn publish(&mut self, new: Events, unreported: Option<&KeyRange>) {
        self.hub.begin_batch();
        if !new.has_leapt || unreported.is_some() {
            for (_, events) in new.events {
                self.hub.publish(events, new.has_prev_kv);
            }
        }
        if new.has_leapt {
            self.hub.skip_changes(new.revision, unreported);
        }
    }

    /// Returns a batch of wake-ups for the streams that have received messages since the last call.
    /// Deliver a large batch only after unlocking this registry, because every woken stream
    /// immediately tries to lock it.
    pub fn ready(&mut self) -> WakeBatch<Keyspace> {
        let mut woken = WakeBatch::default();
        let ready = self.hub.take_ready();
        for (wake_queue, stream) in ready.iter().filter_map(|stream| self.wakers.get(stream)) {
            woken.add(wake_queue.as_ref(), Wakeup::Stream(stream.clone()));
        }
        woken
    }

    /// Sends due progress notifications and runs one catch-up pass for lagging watchers. Returns
    /// true if another pass is needed immediately.
    pub fn upkeep(&mut self, view: &KeyspaceView, now_ms: u64) -> Result<bool, ReadError> {
        self.hub.tick(now_ms);
        let more = self.hub.has_unsynced()
            && self.hub.catch_up(view, self.catch_up_records).map_err(ReadError::Storage)?;
        self.wake();
        Ok(more)
    }

    /// Begins a catch-up pass, unless no watcher can advance. It runs without this registry.
    pub fn begin_pass(&mut self, view: &KeyspaceView) -> Option<Pass> {
        let pass = self.hub.begin_pass(view, self.catch_up_records);
        self.wake();
        pass
    }

    /// Queues the events that `pass` has read.
    pub fn end_pass(&mut self, pass: &mut Pass) {
        self.hub.end_pass(pass);
        self.wake();
    }

    fn wake(&mut self) {
        self.ready().wake();
    }

    /// Wakes every stream, so that it notices a shutdown or a closed keyspace.
    pub fn wake_all(&self) {
        for (_, waker) in self.wakers.values() {
            waker.notify_one();
        }
    }
}

/// Lets a group's lagging watchers catch up on the long-read worker. A group has one such job at most.
fn catch_up(shared: &Arc<Shared>, slot: &Arc<GroupSlot>) {
    if slot.frontend.is_catching_up.swap(true, Ordering::AcqRel) {
        return;
    }

    let node =
        NodeHandle { shared: shared.clone(), slot: slot.clone(), wake_queue: None, client: None };
    let mut unfinished = None;
    let job = move || {
        let Some(mut pass) = unfinished.take().or_else(|| begin_pass(&node.slot)) else {
            return true;
        };
        match pass.advance(slice_steps()) {
            Ok(false) => unfinished = Some(pass),
            Ok(true) => lock(&node.slot.frontend.watches).end_pass(&mut pass),
            Err(error) => {
                node.read_failed(error.into());
                node.slot.frontend.is_catching_up.store(false, Ordering::Release);
                return true;
            }
        }
        false
    };

    shared.frontend.long_reads.add(slot.group, Box::new(job));
}

/// Begins the group's next catch-up pass, or ends its job.
fn begin_pass(slot: &GroupSlot) -> Option<Pass> {
    let mut watches = lock(&slot.frontend.watches);
    // Taken under the lock, the view has every revision that the hub has seen.
    let view = slot.view();
    // The view of a removed replica is empty, so lagging watchers would skip their events. A
    // copy from a source may end in the middle of a revision.
    let is_readable = slot.applied().0 > 0 && !view.is_copying();
    let pass = if is_readable { watches.begin_pass(&view) } else { None };
    // Also under the lock, so that a watcher that falls behind next can start a new job.
    slot.frontend.is_catching_up.store(pass.is_some(), Ordering::Release);
    pass
}

/// One client's watch stream on a keyspace. Dropping it cancels its watchers.
pub struct WatchStream {
    shared: Arc<Shared>,
    slot: Arc<GroupSlot>,
    id: StreamId,
    waker: Arc<Notify>,
    /// Whether this stream's send buffer was full when the stream last accessed the hub
    /// (`WatchRegistry::is_full`).
    is_full: AtomicBool,
}

impl WatchStream {
    pub(super) fn open(
        shared: Arc<Shared>,
        slot: Arc<GroupSlot>,
        wake_queue: Option<Arc<WakeQueue<Keyspace>>>,
    ) -> WatchStream {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let id = StreamId(NEXT.fetch_add(1, Ordering::Relaxed));
        let now_ms = shared.io.clock.now().0 / 1_000_000;
        let waker = lock(&slot.frontend.watches).open(id, wake_queue, now_ms);
        lock(&shared.frontend.watched).insert(slot.group, slot.clone());
        shared.frontend.upkeep.notify_one();
        WatchStream { shared, slot, id, waker, is_full: AtomicBool::new(false) }
    }

    /// Says whose watchers these are.
    pub(crate) fn set_client(&self, client: Option<&Arc<Client>>) {
        if let Some(client) = client {
            lock(&self.slot.frontend.watches).clients.insert(self.id, client.clone());
        }
    }

    fn with_hub<T>(&self, act: impl FnOnce(&mut WatchRegistry) -> T) -> T {
        let mut hub = lock(&self.slot.frontend.watches);
        let result = act(&mut hub);
        self.is_full.store(hub.is_full(self.id), Ordering::Relaxed);
        let wants_pass = hub.hub.wants_pass(self.id);
        drop(hub);
        if wants_pass {
            catch_up(&self.shared, &self.slot);
        }
        result
    }

    /// Creates a watcher that starts at the current or a past revision. The confirmation or error
    /// arrives through `next`.
    pub fn create(&self, request: CreateRequest) {
        self.with_hub(|hub| hub.create(self.id, request));
    }
    /// Like `create`, for a watcher that another member has served so far.
    pub(crate) fn resume(&self, request: CreateRequest) {
        self.with_hub(|registry| {
            registry.hub.resume(self.id, request);
            registry.wake();
        });
    }
    /// Returns the latest revision, if every event up to it has been taken.
    pub(crate) fn position(&self) -> Option<i64> {
        self.with_hub(|registry| registry.hub.position(self.id))
    }
    /// Returns how far each watcher has got, if every message has been taken.
    pub(crate) fn state(&self) -> Option<StreamState> {
        self.with_hub(|registry| registry.hub.state(self.id))
    }
    /// Exempts this stream from the keyspace's watcher limit. Meant for administrative streams that
    /// have a single watcher, such as a backup's change feed.
    pub fn exempt_from_limit(&self) {
        self.with_hub(|hub| hub.exempt.insert(self.id));
    }
    /// Cancels a watcher. The confirmation arrives through `next`.
    pub fn cancel(&self, watch_id: i64) {
        self.with_hub(|hub| hub.cancel(self.id, watch_id));
    }
    /// Returns whether the caller should send buffered messages before accepting another request.
    /// See `WatchRegistry::is_full`.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }
    /// Requests one progress notification for the whole stream. None is sent while a watcher is
    /// lagging.
    pub fn progress(&self) {
        self.with_hub(|hub| hub.progress(self.id));
    }

    /// Takes what is ready to send, without waiting.
    pub(crate) fn take_output(&self) -> WatchOutput {
        let node = || NodeHandle {
            shared: self.shared.clone(),
            slot: self.slot.clone(),
            wake_queue: None,
            client: None,
        };
        loop {
            let (messages, is_at_large) = self.with_hub(|hub| {
                (
                    hub.take(self.id, buggify::limit("watch-take", TAKE_BYTES, 256)),
                    hub.is_at_large(self.id),
                )
            });
            if !is_at_large || !messages.is_empty() {
                return WatchOutput::Messages(messages);
            }
            let view = self.slot.view();
            if let Some(large) = self.with_hub(|hub| hub.take_large(self.id, &view)) {
                return WatchOutput::Large(StoredEvents::new(node(), large, view));
            }
        }
    }

    /// Waits for something to send. Returns `None` once the member stops or the keyspace is closed.
    pub(crate) async fn next_output(&self) -> Option<WatchOutput> {
        loop {
            if self.shared.is_stopping() || self.slot.is_closed() {
                return None;
            }
            // It is safe to wait first and check the queue afterwards. The waker is notified
            // whenever messages arrive, and again if `take_output` leaves some in the queue, so no
            // message is missed.
            self.waker.notified().await;
            let out = self.take_output();
            if !out.is_empty() {
                return Some(out);
            }
        }
    }

    /// Takes the messages that are ready to send, in order, without waiting. A revision is read into
    /// memory however large it is.
    pub fn take_ready(&self) -> Vec<WatchOut> {
        self.buffered(self.take_output())
    }

    /// Like `take_ready`, but waits for at least one message. Returns `None` once the member stops or the
    /// keyspace is closed.
    pub async fn next(&self) -> Option<Vec<WatchOut>> {
        loop {
            let out = self.buffered(self.next_output().await?);
            if !out.is_empty() {
                return Some(out);
            }
        }
    }

    /// Returns `out` as messages, however large they are.
    pub(crate) fn buffered(&self, out: WatchOutput) -> Vec<WatchOut> {
        match out {
            WatchOutput::Messages(messages) => messages,
            WatchOutput::Large(events) => {
                events.read_all().map(Vec::from_iter).unwrap_or_else(|_| {
                    // The watcher must not continue after events that it has missed.
                    let watch_id = events.large.request.watch_id;
                    let revision = events.large.header;
                    self.cancel(watch_id);
                    vec![WatchOut::Canceled { watch_id, compact_revision: None, revision }]
                })
            }
        }
    }
}

/// What a stream sends next.
pub(crate) enum WatchOutput {
    Messages(Vec<WatchOut>),
    Large(StoredEvents),
}

impl WatchOutput {
    pub fn is_empty(&self) -> bool {
        matches!(self, WatchOutput::Messages(messages) if messages.is_empty())
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let slot = self.slot.clone();
        let id = self.id;
        let close_some = move || !lock(&slot.frontend.watches).close(id);
        if !close_some() {
            self.shared.frontend.long_reads.add(self.slot.group, Box::new(close_some));
        }
    }
}

/// How often watchers are checked for progress notifications and for catching up. Nothing times out
/// after this interval.
const WATCH_UPKEEP: Duration = Duration::from_millis(100);

/// The watch maintenance task. It periodically sends progress notifications and lets lagging
/// watchers catch up. It also times out the long reads whose clients have stopped reading. It
/// sleeps while there are neither watch streams nor streamed responses.
pub(super) async fn watch_upkeep(shared: Arc<Shared>) {
    let clock = shared.io.clock.clone();
    while !shared.is_stopping() {
        lock(&shared.frontend.watched).retain(|_, slot| {
            slot.frontend.watches.try_lock().map_or(true, |watches| watches.has_streams())
        });
        let is_idle = !shared.frontend.long_reads.has_held_responses()
            && lock(&shared.frontend.watched).is_empty();
        biased_select! {
            () = shared.stopping() => return,
            () = shared.frontend.upkeep.notified(), if is_idle => {},
            () = clock.sleep_until(clock.now() + WATCH_UPKEEP), if !is_idle => {},
        }

        shared.frontend.long_reads.expire_stalled(clock.now());
        let watched: Vec<_> = lock(&shared.frontend.watched).values().cloned().collect();
        for slot in watched {
            // This thread also serves the peers, so it leaves a busy hub for the next time.
            let Ok(mut watches) = slot.frontend.watches.try_lock() else { continue };
            if slot.applied().0 > 0 && !slot.view().is_copying() {
                watches.hub.tick(clock.now().0 / 1_000_000);
                watches.wake();
            }
            let has_unsynced = watches.hub.has_unsynced();
            drop(watches);
            if has_unsynced {
                catch_up(&shared, &slot);
            }
        }
    }
}

impl NodeHandle {
    /// Returns the clients of all watch streams on this member, and the number of each stream's watchers.
    pub(crate) fn all_watchers_by_client(&self) -> Vec<(Arc<Client>, u64)> {
        let slots = Vec::from_iter(lock(&self.shared.frontend.watched).values().cloned());
        slots.iter().flat_map(|slot| lock(&slot.frontend.watches).watchers_by_client()).collect()
    }
}
