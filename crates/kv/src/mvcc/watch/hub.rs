//! The watch hub: streams, their watchers and their queues of outgoing messages.

use super::index::{Index, WatcherKey};
use super::messages::{
    CreateRequest, EventRefs, Filters, Picked, StreamId, WatchOut, WatchRefusal,
};
use crate::mvcc::feed::event_bytes;
use crate::types::KeyRange;
use crate::types::limits::{
    WATCH_BUFFERS_BYTES_MAX, WATCH_KEY_BYTES_FREE, WATCH_KEYS_BYTES_MAX, WATCHER_BUFFER_BYTES_MAX,
    WATCHERS_MAX, WATCHERS_PER_STREAM_MAX,
};
use crate::types::reply::Event;
use crate::types::skipped::{SKIP_MIN, SkippedRevisions};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_storage::types::map::Map;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Bytes charged to a stream's buffer per message, in addition to its events.
const MESSAGE_BYTES: usize = 96;

/// Maximum bytes of a queued message to which a watcher's new events are appended. Appending is
/// cheaper than sending another message. This limit is far below any client's message size limit.
const COALESCED_BYTES_MAX: usize = 64 << 10;

/// Maximum number of pairs of an event and its watcher when a revision is published. Beyond it, the
/// watchers catch up from the feed, a few at a time.
const MATCHES_MAX: usize = 1 << 17;

/// Maximum number of such pairs for a whole batch of revisions, which bounds the time for which
/// applying holds the hub. Further matching watchers become unsynced.
const BATCH_MATCHES_MAX: usize = 1 << 17;

/// Bytes of events after which `Hub::recent` takes no more revisions.
const RECENT_BYTES_MAX: usize = 256 << 10;

/// Maximum number of watchers for which `Hub::check` runs in debug builds.
const WATCHERS_CHECKED_MAX: usize = 1_000;

/// No replica that serves clients is this many revisions behind another.
const LAG_REVISIONS_MAX: i64 = 100_000_000;

/// Statistics of a hub, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubCounts {
    pub streams: usize,
    pub watchers: usize,
    pub unsynced: usize,
    pub buffered_bytes: usize,
    /// Number of events queued in the streams' buffers.
    pub pending_events: usize,
    /// Total number of events taken from the buffers, over all watchers. Never decreases.
    pub events_sent: u64,
}

#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream: StreamId,
    /// The request that created the watcher, with the assigned watch ID filled in. The watcher gets
    /// no progress notifications until the keyspace reaches the request's start revision.
    pub(super) request: CreateRequest,
    /// The first revision that the watcher may still need. All of its events from earlier revisions
    /// have been queued on its stream.
    pub(super) next: i64,
    /// Whether the watcher is in `Hub::synced`. Otherwise it is in `Hub::lagging`.
    pub(super) synced: bool,
    /// When the watcher was last sent something. Used to schedule progress notifications.
    pub(super) sent_ms: u64,
    /// When the watcher is next checked for a progress notification (its key in `Hub::progress`).
    /// Used only if it requested such notifications.
    pub(super) due_ms: u64,
    /// Sequence number of the last `WatchOut::Events` queued for this watcher. New events may be
    /// appended to that message while it is still in the stream's queue.
    pub(super) message: Option<u64>,
    /// Whether the watcher waits for its stream to reach the marker of a large revision.
    pub(super) is_marked: bool,
}

#[derive(Debug, Default)]
pub(super) struct Stream {
    pub(super) watchers: BTreeMap<i64, WatcherKey>,
    pub(super) next_id: i64,
    /// This stream's part of `Hub::lagging`.
    pub(super) lagging: BTreeSet<(i64, WatcherKey)>,
    /// Whether the stream's next catch-up pass is for the last watcher of `lagging`, or the first.
    pub(super) serves_closest: bool,
    /// The watchers that were created for a future revision, by that revision.
    early: BTreeSet<(i64, WatcherKey)>,
    /// Number of events in `queue`.
    events: usize,
    pub(super) queue: VecDeque<(WatchOut, usize)>,
    /// Number of messages dequeued so far, which is the sequence number of the front of `queue`.
    pub(super) taken: u64,
    /// The sequence number of the oldest queued message to which events may still be appended. When
    /// a message without events is queued, such as a progress notification, `open_from` moves past
    /// it, so that later events cannot overtake it.
    pub(super) open_from: u64,
    /// The header revision of the last `WatchOut::Events` that was dequeued. Later headers are
    /// raised to at least this value, so that a client never sees them decrease. This is needed
    /// because appending events to a queued message can raise its revision above that of the
    /// messages behind it.
    pub(super) header: i64,
    /// Total size of the messages in `queue`.
    pub(super) bytes: usize,
    /// Whether the stream has already been added to `Hub::ready`, the list of streams that have
    /// messages to send.
    pub(super) announced: bool,
    pub(super) markers: VecDeque<Marker>,
}

/// The events of one newly applied revision.
#[derive(Debug)]
pub(super) struct Published {
    pub revision: i64,
    pub events: Arc<[Event]>,
    bytes: usize,
    has_prev_kv: bool,
}

/// The place of a large revision among a stream's messages.
#[derive(Debug)]
pub(super) struct Marker {
    /// The sequence number of the message that follows it.
    pub before: u64,
    pub watcher: WatcherKey,
    pub header: i64,
}

impl Stream {
    /// Whether a large revision must be sent before the next message.
    pub(super) fn is_at_marker(&self) -> bool {
        self.markers.front().is_some_and(|marker| marker.before == self.taken)
    }
    /// Returns the sequence number that the next queued message gets.
    pub(super) fn next_number(&self) -> u64 {
        self.taken + self.queue.len() as u64
    }
    /// Returns the queued message with sequence number `number`, together with its size in bytes.
    /// Returns `None` if events may no longer be appended to that message.
    fn open_message(&mut self, number: Option<u64>) -> Option<&mut (WatchOut, usize)> {
        let number = number.filter(|number| *number >= self.open_from)?;
        let at = number.checked_sub(self.taken)?;
        self.queue.get_mut(usize::try_from(at).expect("a queue is in memory"))
    }
}

#[derive(Debug)]
pub struct Hub {
    /// The latest published revision.
    pub(super) revision: i64,
    /// The skipped revisions, as of the latest catch-up pass.
    pub(super) skipped: SkippedRevisions,
    pub(super) now_ms: u64,
    pub(super) progress_interval_ms: u64,
    pub(super) buffer_bytes_max: usize,
    /// Maximum bytes in the buffers of all streams together.
    pub(super) total_bytes_max: usize,
    pub(super) streams: Map<StreamId, Stream>,
    /// The keys of `streams`, in the order in which they take turns at catching up.
    pub(super) stream_ids: BTreeSet<StreamId>,
    pub(super) watchers: Map<WatcherKey, Watcher>,
    pub(super) next_watcher: WatcherKey,
    pub(super) synced: Index,
    /// Unsynced watchers by the revision they need next.
    pub(super) lagging: BTreeSet<(i64, WatcherKey)>,
    /// Watchers that requested progress notifications, ordered by their next deadline.
    pub(super) progress: BTreeSet<(u64, WatcherKey)>,
    /// Streams with queued messages that `take_ready` has not reported yet.
    pub(super) ready: Vec<StreamId>,
    /// Number of watchers that want previous values.
    pub(super) prev_kv_watchers: usize,
    /// Total number of events that have been dequeued for sending, over all streams.
    pub(super) events_sent: u64,
    /// Total size of all streams' buffers.
    pub(super) buffered_bytes: usize,
    /// Total bytes of the keys and range ends that are being watched. A watcher is left out if its
    /// key and range end total at most `WATCH_KEY_BYTES_FREE`.
    pub(super) key_bytes: usize,
    pub(super) defers_large: bool,
    /// The stream for which the last catch-up pass ran.
    pub(super) served: StreamId,
    /// While a pass reads up to the latest revision: what has been published since, and its size.
    pub(super) recent: Option<(Vec<Published>, usize)>,
    /// What is left of `BATCH_MATCHES_MAX`.
    matches_left: usize,
}

/// Returns how many bytes a watched range counts towards `WATCH_KEYS_BYTES_MAX`: the length of its
/// key plus its range end, or 0 if that is at most `WATCH_KEY_BYTES_FREE`.
fn key_bytes(range: &KeyRange) -> usize {
    let bytes = range.key.len() + range.end.len();
    if bytes > WATCH_KEY_BYTES_FREE { bytes } else { 0 }
}

impl Hub {
    /// Creates a hub for a keyspace that is at `revision`. Publishing continues with the next
    /// revision.
    pub fn new(revision: i64, progress_interval_ms: u64) -> Hub {
        Hub {
            revision,
            skipped: SkippedRevisions::default(),
            now_ms: 0,
            progress_interval_ms: progress_interval_ms.max(1),
            buffer_bytes_max: WATCHER_BUFFER_BYTES_MAX,
            total_bytes_max: WATCH_BUFFERS_BYTES_MAX,
            streams: Map::default(),
            stream_ids: BTreeSet::new(),
            watchers: Map::default(),
            next_watcher: 0,
            synced: Index::new(),
            lagging: BTreeSet::new(),
            progress: BTreeSet::new(),
            ready: Vec::new(),
            prev_kv_watchers: 0,
            events_sent: 0,
            key_bytes: 0,
            defers_large: false,
            served: StreamId(0),
            recent: None,
            matches_left: usize::MAX,
            buffered_bytes: 0,
        }
    }

    /// Asserts the invariants that hold after every operation. This takes time linear in the number
    /// of watchers, so it runs only with debug assertions, as in tests and the simulator.
    pub(super) fn check(&self) {
        if !cfg!(debug_assertions) || self.watchers.len() > WATCHERS_CHECKED_MAX {
            return;
        }

        let streams = || self.streams.values();
        let buffered: usize = streams().map(|stream| stream.bytes).sum();
        assert_eq!(buffered, self.buffered_bytes, "bytes in all buffers");
        let watchers: usize = streams().map(|stream| stream.watchers.len()).sum();
        assert_eq!(watchers, self.watchers.len(), "every watcher has one stream");

        for (id, stream) in &self.streams {
            let queued: usize = stream.queue.iter().map(|(_, bytes)| bytes).sum();
            assert_eq!(queued, stream.bytes, "bytes in the buffer of {id:?}");
            let is_announced = stream.queue.is_empty() || stream.announced;
            assert!(is_announced, "{id:?} has queued messages but is not marked as ready");
            for key in stream.watchers.values() {
                let watcher = &self.watchers[key];
                assert_eq!(watcher.stream, *id, "a watcher knows its stream");
                let lags = self.lagging.contains(&(watcher.next, *key));
                assert!(lags != watcher.synced, "a watcher is either synced or lagging");
                assert_eq!(lags, stream.lagging.contains(&(watcher.next, *key)));
                assert!(
                    watcher.synced || watcher.next <= self.revision,
                    "lagging, with nothing to read"
                );

                let due = self.progress.contains(&(watcher.due_ms, *key));
                let wanted = watcher.request.progress_notify;
                assert_eq!(
                    due, wanted,
                    "exactly the watchers with progress_notify have a deadline"
                );
            }
        }
    }

    /// Sets the buffer limit per stream. Tests and simulations use it to make the buffer smaller.
    pub fn set_buffer_bytes_max(&mut self, bytes: usize) {
        self.buffer_bytes_max = bytes;
    }

    /// Limits the buffers of all streams together.
    pub fn set_total_bytes_max(&mut self, bytes: usize) {
        self.total_bytes_max = bytes;
    }

    /// Returns the latest published revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Whether any watcher wants previous values (`Keyspace::want_prev_kv`).
    pub fn wants_prev_kv(&self) -> bool {
        self.prev_kv_watchers > 0
    }

    pub fn has_watchers(&self) -> bool {
        !self.watchers.is_empty()
    }

    /// Whether any watcher is unsynced, so that `catch_up` may have work to do.
    pub fn has_unsynced(&self) -> bool {
        !self.lagging.is_empty()
    }

    pub fn counts(&self) -> HubCounts {
        HubCounts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            unsynced: self.lagging.len(),
            buffered_bytes: self.buffered_bytes,
            pending_events: self.streams.values().map(|stream| stream.events).sum(),
            events_sent: self.events_sent,
        }
    }

    pub fn watcher_count(&self) -> usize {
        self.watchers.len()
    }

    pub fn watchers_of(&self, id: StreamId) -> usize {
        self.streams.get(&id).map_or(0, |stream| stream.watchers.len())
    }

    /// Opens a stream. The caller chooses `id` and must never reuse it.
    pub fn open_stream(&mut self, id: StreamId) {
        let old = self.streams.insert(id, Stream::default());
        assert!(old.is_none(), "stream {id:?} opened twice");
        self.stream_ids.insert(id);
    }

    /// Whether the stream's buffer is full. Its owner should then stop accepting requests until it
    /// has taken some messages.
    pub fn is_full(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.bytes >= self.buffer_bytes_max)
    }

    /// Drops a stream's unsent messages and up to `watchers_max` of its watchers, and removes the
    /// stream once it has none. Returns whether watchers remain, so that a large stream can be
    /// closed in several calls.
    pub fn close_stream(&mut self, id: StreamId, watchers_max: usize) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        self.buffered_bytes -= std::mem::take(&mut stream.bytes);
        stream.queue.clear();
        stream.events = 0;
        stream.markers.clear();

        let mut gone = Vec::new();
        while gone.len() < watchers_max
            && let Some((_, key)) = stream.watchers.pop_first()
        {
            gone.push(key);
        }
        let is_closed = stream.watchers.is_empty();
        for key in gone {
            self.remove_watcher(key);
        }

        if is_closed {
            self.streams.remove(&id);
            self.stream_ids.remove(&id);
        }
        self.check();
        !is_closed
    }

    /// Creates a watcher and queues `Created`, or queues `Refused`. A watcher whose start revision
    /// is compacted is created, and then canceled by the next `catch_up`.
    pub fn create(&mut self, stream_id: StreamId, request: CreateRequest) {
        self.add_watcher(stream_id, request, false);
    }

    /// Like `create`, for a watcher that another member has served up to its start revision. It gets
    /// progress notifications without waiting for that revision.
    pub fn resume(&mut self, stream_id: StreamId, request: CreateRequest) {
        self.add_watcher(stream_id, request, true);
    }

    fn add_watcher(&mut self, stream_id: StreamId, mut request: CreateRequest, is_resumed: bool) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        if request.range.key.is_empty() {
            request.range.key = Bytes::from_static(&[0]);
        }

        let key_bytes = key_bytes(&request.range);
        let is_full = stream.watchers.len() >= WATCHERS_PER_STREAM_MAX
            || self.watchers.len() >= WATCHERS_MAX
            || key_bytes > 0 && self.key_bytes + key_bytes > WATCH_KEYS_BYTES_MAX;
        let refusal = if is_full {
            Some(WatchRefusal::TooMany)
        } else if request.start_revision < 0 {
            Some(WatchRefusal::Compacted)
        } else if request.range.is_empty_range() {
            Some(WatchRefusal::EmptyRange)
        } else if request.watch_id != 0 && stream.watchers.contains_key(&request.watch_id) {
            Some(WatchRefusal::DuplicateId)
        } else {
            None
        };
        if let Some(reason) = refusal {
            self.send(stream_id, WatchOut::Refused { reason, revision }, 0);
            return;
        }

        if request.watch_id == 0 {
            while stream.watchers.contains_key(&stream.next_id) {
                stream.next_id += 1;
            }
            request.watch_id = stream.next_id;
            stream.next_id += 1;
        }
        let watch_id = request.watch_id;

        // After a recovery with a wrong clock, a lost history can have far higher revisions than this
        // one. A watcher that resumes from there would wait forever.
        if revision > SKIP_MIN && request.start_revision - revision > LAG_REVISIONS_MAX {
            let compact_revision = Some(revision);
            self.send(stream_id, WatchOut::Created { watch_id, revision }, 0);
            self.send(stream_id, WatchOut::Canceled { watch_id, compact_revision, revision: 0 }, 0);
            return;
        }

        let key = self.next_watcher;
        self.next_watcher += 1;
        stream.watchers.insert(watch_id, key);
        let next = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        if is_resumed {
            request.start_revision = next - 1;
        }

        let watcher = Watcher {
            stream: stream_id,
            request,
            next,
            synced: next > revision,
            sent_ms: self.now_ms,
            due_ms: self.now_ms.saturating_add(self.progress_interval_ms),
            message: None,
            is_marked: false,
        };

        if watcher.synced {
            self.synced.insert(&watcher.request.range, key);
        } else {
            self.lagging.insert((next, key));
            stream.lagging.insert((next, key));
        }
        if watcher.request.start_revision > revision {
            stream.early.insert((watcher.request.start_revision, key));
        }
        if watcher.request.progress_notify {
            self.progress.insert((watcher.due_ms, key));
        }

        self.prev_kv_watchers += usize::from(watcher.request.prev_kv);
        self.key_bytes += key_bytes;
        self.watchers.insert(key, watcher);

        self.send(stream_id, WatchOut::Created { watch_id, revision }, 0);
        self.check();
    }

    /// Cancels a watcher and queues `Canceled`. An unknown ID is ignored, as in etcd.
    pub fn cancel(&mut self, stream_id: StreamId, watch_id: i64) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let Some(key) = stream.watchers.remove(&watch_id) else { return };
        self.remove_watcher(key);
        let out = WatchOut::Canceled { watch_id, compact_revision: None, revision };
        self.send(stream_id, out, 0);
        self.check();
    }

    /// Queues a progress notification for the whole stream, if all its watchers are synced and none
    /// starts in the future. Otherwise the request is dropped.
    pub fn request_progress(&mut self, stream_id: StreamId) {
        let revision = self.revision;
        let Some(stream) = self.streams.get(&stream_id) else { return };
        let have_started = stream.early.last().is_none_or(|(start, _)| *start <= revision);
        if stream.lagging.is_empty() && have_started && !stream.watchers.is_empty() {
            self.send(stream_id, WatchOut::Progress { watch_id: -1, revision }, 0);
        }
    }

    /// Advances the clock, and queues a progress notification for each synced watcher that
    /// requested them and has been sent nothing for the progress interval.
    pub fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let mut notified_streams = BTreeSet::new();
        while let Some(&(due, key)) = self.progress.first()
            && due <= self.now_ms
        {
            self.progress.remove(&(due, key));
            let watcher = self.watchers.get_mut(&key).expect("a notified watcher exists");
            let mut next_due = watcher.sent_ms.saturating_add(self.progress_interval_ms);
            watcher.due_ms = next_due;
            if next_due <= self.now_ms {
                let is_current = watcher.synced && watcher.request.start_revision <= self.revision;
                next_due = self.now_ms.saturating_add(self.progress_interval_ms);
                watcher.sent_ms = self.now_ms;
                watcher.due_ms = next_due;
                let stream = watcher.stream;
                let watch_id = watcher.request.watch_id;
                // Send a progress notification only if the stream's queue was empty before this tick.
                // Otherwise notifications would pile up for a client that is not reading.
                let is_read =
                    self.streams[&stream].queue.is_empty() || notified_streams.contains(&stream);
                if is_current && is_read {
                    notified_streams.insert(stream);
                    let revision = self.revision;
                    self.send(stream, WatchOut::Progress { watch_id, revision }, 0);
                }
            }
            self.progress.insert((next_due, key));
        }
        self.check();
    }

    /// Limits the work of the following calls of `publish` to `BATCH_MATCHES_MAX`.
    pub fn begin_batch(&mut self) {
        self.matches_left = buggify::limit("watch-matches", BATCH_MATCHES_MAX, 8);
    }

    /// Delivers newly applied events to the synced watchers. `events` must be one or more whole
    /// revisions in order, as apply returns them. `has_prev_kv` says whether the events include
    /// previous values. If they do not, watchers that want those values become unsynced and read
    /// the events from the stored history.
    pub fn publish(&mut self, events: Vec<Event>, has_prev_kv: bool) {
        let mut rest = events;
        while let Some(first) = rest.first() {
            let revision = first.kv.mod_revision;
            let split = rest.iter().position(|event| event.kv.mod_revision != revision);
            let later = split.map(|at| rest.split_off(at)).unwrap_or_default();
            self.publish_revision(revision, rest.into(), has_prev_kv);
            rest = later;
        }
        self.check();
    }

    /// Delivers the events of one revision to the synced watchers.
    fn publish_revision(&mut self, revision: i64, events: Arc<[Event]>, has_prev_kv: bool) {
        assert!(
            revision == self.revision + 1,
            "revision {revision} published after {}",
            self.revision
        );

        let Some(picks) = self.pick(&events) else {
            let keys = || events.iter().map(|event| &event.kv.key);
            let range = |(low, high): (&Bytes, &Bytes)| {
                KeyRange::new(low.clone(), [high, &[0][..]].concat())
            };
            return self.skip_changes(revision, keys().min().zip(keys().max()).map(range).as_ref());
        };

        self.revision = revision;
        let bytes = events.iter().map(event_bytes).sum();
        let published = Published { revision, events, bytes, has_prev_kv };

        for (key, picked) in picks {
            let matches = match &picked {
                Picked::All => published.events.len(),
                Picked::Some(positions) => positions.len(),
            };
            self.matches_left = self.matches_left.saturating_sub(matches);
            if self.watchers[&key].next > revision {
                continue;
            }
            if self.matches_left == 0 || !self.deliver(key, &published, picked) {
                self.fall_behind(key, revision);
            }
        }

        if let Some((recent, recent_bytes)) = &mut self.recent
            && *recent_bytes + bytes <= RECENT_BYTES_MAX
        {
            *recent_bytes += bytes;
            recent.push(published);
        }
    }

    /// Queues the `picked` events for a watcher. Returns false if it must read them from the feed.
    pub(super) fn deliver(&mut self, key: WatcherKey, new: &Published, picked: Picked) -> bool {
        let Watcher { request, stream, .. } = &self.watchers[&key];
        let Some(refs) = refs_for(request, new.revision, &new.events, picked) else { return true };
        let bytes = refs_bytes(&refs, request.prev_kv);
        let stream = &self.streams[stream];
        let is_full = stream.bytes + bytes + MESSAGE_BYTES > self.buffer_bytes_max
            || self.buffered_bytes + bytes > self.total_bytes_max;
        let lacks_values = request.prev_kv && !new.has_prev_kv;
        let is_large = self.defers_large && bytes > self.buffer_bytes_max;
        if lacks_values || is_large || (!stream.queue.is_empty() && is_full) {
            return false;
        }
        let refs = trimmed(refs, request.prev_kv, bytes, new.bytes);
        self.send_events(key, [refs], bytes);
        true
    }

    /// Advances the hub to `revision` without publishing events. Called after a Raft snapshot was
    /// installed. Watchers catch up on the skipped revisions from the stored history, or are
    /// canceled if those revisions are compacted.
    ///
    /// If `changed` is given, watchers of keys outside that range stay synced.
    /// The range must include every key that the skipped revisions changed.
    pub fn skip_changes(&mut self, revision: i64, changed: Option<&KeyRange>) {
        let is_affected = |watched: &KeyRange| {
            changed.is_none_or(|range| range.contains(&watched.key) || watched.contains(&range.key))
        };
        if revision <= self.revision {
            return;
        }

        let from = self.revision + 1;
        let mut behind: Vec<(WatcherKey, i64)> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| watcher.synced && watcher.next <= revision)
            .filter(|(_, watcher)| is_affected(&watcher.request.range))
            .map(|(key, watcher)| (*key, watcher.next.max(from)))
            .collect();
        behind.sort_unstable();

        self.revision = revision;
        for (key, next) in behind {
            self.fall_behind(key, next);
        }
        self.check();
    }

    /// Returns the synced watchers that match `events`, in a fixed order, each with the events that
    /// it matches. Returns `None` if there are more than `MATCHES_MAX` matches.
    fn pick(&self, events: &[Event]) -> Option<Vec<(WatcherKey, Picked)>> {
        if let [event] = events {
            let mut picked = Vec::new();
            self.synced.each(&event.kv.key, &mut |key| picked.push((key, Picked::All)));
            picked.sort_unstable_by_key(|(key, _)| *key);
            return Some(picked);
        }

        let mut matches = 0;
        let mut picked: BTreeMap<WatcherKey, Vec<u32>> = BTreeMap::new();
        for (at, event) in events.iter().enumerate() {
            let at = u32::try_from(at).expect("a command has less than 2^32 changes");
            self.synced.each(&event.kv.key, &mut |key| {
                matches += 1;
                picked.entry(key).or_default().push(at);
            });
            if matches > buggify::limit("watch-matches", MATCHES_MAX, 8) {
                return None;
            }
        }

        let of = |(key, positions)| (key, Picked::of(positions, events.len()));
        Some(picked.into_iter().map(of).collect())
    }

    pub(super) fn stream_mut(&mut self, id: StreamId) -> &mut Stream {
        self.streams.get_mut(&id).expect("a watcher has a stream")
    }

    /// Removes a watcher from all of the hub's structures except its stream's `watchers` map.
    pub(super) fn remove_watcher(&mut self, key: WatcherKey) -> Watcher {
        let watcher = self.watchers.remove(&key).expect("a stream's watcher exists");
        self.key_bytes -= key_bytes(&watcher.request.range);
        let stream = self.stream_mut(watcher.stream);
        stream.lagging.remove(&(watcher.next, key));
        stream.early.remove(&(watcher.request.start_revision, key));

        if watcher.synced {
            self.synced.remove(&watcher.request.range, key);
        } else {
            self.lagging.remove(&(watcher.next, key));
        }
        if watcher.request.progress_notify {
            self.progress.remove(&(watcher.due_ms, key));
        }
        self.prev_kv_watchers -= usize::from(watcher.request.prev_kv);
        watcher
    }

    pub(super) fn send_events(
        &mut self,
        key: WatcherKey,
        batches: impl IntoIterator<Item = EventRefs>,
        bytes: usize,
    ) {
        let watcher = self.watchers.get_mut(&key).expect("events go to a watcher");
        watcher.sent_ms = self.now_ms;
        let id = watcher.stream;
        let stream = self.streams.get_mut(&id).expect("a watcher has a stream");

        // Add the events to the watcher's queued message, if that is still open and has space.
        if let Some((message, joined)) = stream.open_message(watcher.message)
            && *joined + bytes <= buggify::limit("watch-coalescing", COALESCED_BYTES_MAX, 256)
        {
            let WatchOut::Events { revision, batches: before, .. } = message else {
                unreachable!("a watcher's message carries its events")
            };
            *revision = self.revision;
            let mut events = 0;
            before.extend(batches.into_iter().inspect(|refs| events += refs.len()));
            *joined += bytes;
            stream.events += events;
            stream.bytes += bytes;
            self.buffered_bytes += bytes;
            return;
        }

        watcher.message = Some(stream.next_number());
        let out = WatchOut::Events {
            watch_id: watcher.request.watch_id,
            revision: self.revision,
            batches: batches.into_iter().collect(),
            prev_kv: watcher.request.prev_kv,
            fragment: watcher.request.fragment,
        };
        self.send(id, out, bytes);
    }

    pub(super) fn send(&mut self, id: StreamId, out: WatchOut, bytes: usize) {
        let stream = self.streams.get_mut(&id).expect("a message goes to an open stream");
        let bytes = bytes + MESSAGE_BYTES;
        stream.bytes += bytes;
        self.buffered_bytes += bytes;
        if !matches!(out, WatchOut::Events { .. }) {
            stream.open_from = stream.next_number() + 1;
        }
        stream.events += out.events();
        stream.queue.push_back((out, bytes));
        self.announce(id);
    }

    /// Marks a stream as ready, so that its task is woken.
    pub(super) fn announce(&mut self, id: StreamId) {
        let stream = self.streams.get_mut(&id).expect("an announced stream is open");
        if !stream.announced {
            stream.announced = true;
            self.ready.push(id);
        }
    }

    /// Returns the streams that have gained messages to send, or unsynced watchers, since the last call.
    pub fn take_ready(&mut self) -> Vec<StreamId> {
        std::mem::take(&mut self.ready)
    }

    /// Dequeues a stream's messages in order, up to about `bytes_max` bytes but at least one. If
    /// messages remain, the stream is marked as ready again.
    pub fn take(&mut self, id: StreamId, bytes_max: usize) -> Vec<WatchOut> {
        let Some(stream) = self.streams.get_mut(&id) else { return Vec::new() };
        let mut out = Vec::new();
        let mut taken = 0;
        while let Some((_, bytes)) = stream.queue.front() {
            if stream.is_at_marker() || !out.is_empty() && taken + bytes > bytes_max {
                break;
            }

            let (mut message, bytes) = stream.queue.pop_front().expect("the front was just seen");
            taken += bytes;

            // The revision in a stream's event headers must not go backwards.
            if let WatchOut::Events { revision, .. } = &mut message {
                stream.header = stream.header.max(*revision);
                *revision = stream.header;
            }

            let events = message.events();
            stream.events -= events;
            self.events_sent += events as u64;
            out.push(message);
            stream.taken += 1;
        }

        stream.bytes -= taken;
        self.buffered_bytes -= taken;
        stream.announced = !stream.queue.is_empty() || !stream.markers.is_empty();
        if stream.announced {
            self.ready.push(id);
        }
        self.check();
        out
    }
}

/// Applies a watcher's put and delete filters to `picked`, the events in its key range. Returns
/// `None` if no event passes.
pub(super) fn refs_for(
    request: &CreateRequest,
    revision: i64,
    events: &Arc<[Event]>,
    picked: Picked,
) -> Option<EventRefs> {
    if matches!(&picked, Picked::Some(positions) if positions.is_empty()) {
        return None;
    }
    let filters = request.filters;
    let picked = if filters == Filters::default() {
        picked
    } else {
        let passes = |at: &u32| filters.pass(events[*at as usize].kind);
        let passing: Vec<u32> = match picked {
            Picked::All => (0..events.len() as u32).filter(passes).collect(),
            Picked::Some(positions) => positions.iter().copied().filter(passes).collect(),
        };
        if passing.is_empty() {
            return None;
        }
        Picked::of(passing, events.len())
    };
    Some(EventRefs { revision, events: Arc::clone(events), picked })
}

/// Gives a watcher its own list of events if it receives only a small part (`bytes`) of the shared
/// list (`all_bytes`). Its buffer would otherwise keep far more in memory than it counts.
pub(super) fn trimmed(refs: EventRefs, prev_kv: bool, bytes: usize, all_bytes: usize) -> EventRefs {
    if all_bytes <= 4 * (bytes + MESSAGE_BYTES) {
        return refs;
    }
    let own = |event: &Event| Event {
        kind: event.kind,
        kv: event.kv.clone(),
        prev_kv: event.prev_kv.clone().filter(|_| prev_kv),
    };
    EventRefs {
        revision: refs.revision,
        events: refs.iter().map(own).collect(),
        picked: Picked::All,
    }
}

pub(super) fn refs_bytes(refs: &EventRefs, prev_kv: bool) -> usize {
    let event = |event: &Event| {
        let unsent = match &event.prev_kv {
            Some(kv) if !prev_kv => kv.key.len() + kv.value.len(),
            _ => 0,
        };
        event_bytes(event) - unsent
    };
    refs.iter().map(event).sum()
}
