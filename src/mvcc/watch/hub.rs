//! The hub: streams, their watchers and what waits to be sent.

use super::index::{Index, WatcherKey};
use crate::mvcc::feed::event_bytes;
use crate::types::KeyRange;
use crate::types::limits::{
    WATCH_BUFFERS_BYTES_MAX, WATCH_KEY_BYTES_FREE, WATCH_KEYS_BYTES_MAX, WATCHER_BUFFER_BYTES_MAX,
    WATCHERS_MAX, WATCHERS_PER_STREAM_MAX,
};
use crate::types::map::Map;
use crate::types::reply::{Event, EventKind};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// What a message costs in a stream's buffer besides its events.
const MESSAGE_BYTES: usize = 96;

/// Events join what their watcher has waiting, up to so much: a message costs more than an event. Far below
/// what the smallest clients take.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// Up to so many watchers are counted again after every step where tests run.
const WATCHERS_COUNTED_MAX: usize = 1_000;

/// One watch stream of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Kinds of events that a watcher does not want.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    pub no_put: bool,
    pub no_delete: bool,
}

impl Filters {
    fn pass(self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}

/// etcd's WatchCreateRequest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CreateRequest {
    /// An empty key means one zero byte.
    pub range: KeyRange,
    /// 0: from the next revision on. In the future: nothing older is ever sent.
    pub start_revision: i64,
    pub filters: Filters,
    pub prev_kv: bool,
    pub progress_notify: bool,
    pub fragment: bool,
    /// 0: the hub chooses.
    pub watch_id: i64,
}

/// Why a watcher was not created. Answered as created and canceled at once, with id −1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchRefusal {
    EmptyRange,
    DuplicateId,
    /// A negative start revision.
    Compacted,
    /// The stream has as many watchers as one may have, or the member.
    TooMany,
}

/// Which events of a revision a watcher gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Picked {
    All,
    /// By position, ascending.
    Some(Box<[u32]>),
}

impl Picked {
    pub(super) fn of(positions: Vec<u32>, events: usize) -> Picked {
        if positions.len() == events { Picked::All } else { Picked::Some(positions.into()) }
    }
}

/// A watcher's share of one revision: the events themselves are shared by all watchers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRefs {
    pub revision: i64,
    pub events: Arc<[Event]>,
    pub picked: Picked,
}

impl EventRefs {
    fn len(&self) -> usize {
        match &self.picked {
            Picked::All => self.events.len(),
            Picked::Some(picked) => picked.len(),
        }
    }
    pub fn iter(&self) -> impl Iterator<Item = &Event> + '_ {
        (0..self.len()).map(|at| match &self.picked {
            Picked::All => &self.events[at],
            Picked::Some(picked) => &self.events[picked[at] as usize],
        })
    }
}

/// One message for a stream, in sending order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchOut {
    /// `revision` goes into the header; the watcher's "now" is the revision after it.
    Created {
        watch_id: i64,
        revision: i64,
    },
    Refused {
        reason: WatchRefusal,
        revision: i64,
    },
    /// By the client, or because its next revision was compacted (then header revision 0).
    Canceled {
        watch_id: i64,
        compact_revision: Option<i64>,
        revision: i64,
    },
    /// `prev_kv` tells whether previous values are to be sent; events may carry them anyway.
    Events {
        watch_id: i64,
        revision: i64,
        batches: Vec<EventRefs>,
        prev_kv: bool,
        fragment: bool,
    },
    /// `watch_id` −1: requested, for the whole stream.
    Progress {
        watch_id: i64,
        revision: i64,
    },
}

impl WatchOut {
    /// How many events it carries.
    fn events(&self) -> usize {
        match self {
            WatchOut::Events { batches, .. } => batches.iter().map(EventRefs::len).sum(),
            _ => 0,
        }
    }
}

/// For metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubCounts {
    pub streams: usize,
    pub watchers: usize,
    pub unsynced: usize,
    pub buffered_bytes: usize,
    /// Events in the buffers.
    pub pending_events: usize,
    /// Events that left the buffers, for all watchers together. It only grows.
    pub events_sent: u64,
}

#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream: StreamId,
    /// With the id that it has got. Before the start there is no progress to tell.
    pub(super) request: CreateRequest,
    /// Everything before it has been put into the stream's buffer, or is not wanted.
    pub(super) next: i64,
    /// In the index of synced watchers; otherwise in that of unsynced ones and in `lagging`.
    pub(super) synced: bool,
    /// When it was last sent something, for progress notification.
    pub(super) sent_ms: u64,
    /// Its place in `Hub::progress`, if it wants notification.
    pub(super) due_ms: u64,
    /// The number of the last message with its events (`Stream::taken`).
    pub(super) message: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Stream {
    pub(super) watchers: BTreeMap<i64, WatcherKey>,
    pub(super) next_id: i64,
    pub(super) queue: VecDeque<(WatchOut, usize)>,
    /// Messages that have left the queue: the number of the one at its front.
    pub(super) taken: u64,
    /// Messages from this number on carry events and may get more. What else was said holds for all that
    /// lies before it, so nothing is added there.
    pub(super) open_from: u64,
    /// Of the last events taken. A stream's headers never fall, although the messages before one may have
    /// got later events.
    pub(super) header: i64,
    /// The sum over `queue`.
    pub(super) bytes: usize,
    /// Already in `Hub::ready`.
    pub(super) announced: bool,
}

impl Stream {
    /// Of the next message.
    fn next_number(&self) -> u64 {
        self.taken + self.queue.len() as u64
    }
    /// A message that still waits and may get more events.
    fn open_message(&mut self, number: Option<u64>) -> Option<&mut (WatchOut, usize)> {
        let number = number.filter(|number| *number >= self.open_from)?;
        let at = number.checked_sub(self.taken)?;
        self.queue.get_mut(usize::try_from(at).expect("a queue is in memory"))
    }
}

#[derive(Debug)]
pub struct Hub {
    /// The newest published revision.
    pub(super) revision: i64,
    pub(super) now_ms: u64,
    pub(super) progress_interval_ms: u64,
    pub(super) buffer_bytes_max: usize,
    /// Limit on the buffers of all streams together.
    pub(super) total_bytes_max: usize,
    pub(super) streams: BTreeMap<StreamId, Stream>,
    pub(super) watchers: Map<WatcherKey, Watcher>,
    pub(super) next_watcher: WatcherKey,
    pub(super) synced: Index,
    pub(super) unsynced: Index,
    /// Unsynced watchers by the revision they need next.
    pub(super) lagging: BTreeSet<(i64, WatcherKey)>,
    /// Watchers with progress notification, by when to look at them again.
    pub(super) progress: BTreeSet<(u64, WatcherKey)>,
    /// Streams with something to send that nobody has been told of.
    pub(super) ready: Vec<StreamId>,
    /// Watchers that want previous values.
    pub(super) prev_kv_watchers: usize,
    /// See `HubCounts`.
    pub(super) events_sent: u64,
    /// The sum over all streams.
    pub(super) buffered_bytes: usize,
    /// What watchers with long keys take.
    pub(super) key_bytes: usize,
}

/// What the watched range takes, if that is worth counting.
fn key_bytes(range: &KeyRange) -> usize {
    let bytes = range.key.len() + range.end.len();
    if bytes > WATCH_KEY_BYTES_FREE { bytes } else { 0 }
}

impl Hub {
    /// A hub whose present is `revision`: the keyspace's when the hub is made. Publishing goes
    /// on from there.
    pub fn new(revision: i64, progress_interval_ms: u64) -> Hub {
        Hub {
            revision,
            now_ms: 0,
            progress_interval_ms: progress_interval_ms.max(1),
            buffer_bytes_max: WATCHER_BUFFER_BYTES_MAX,
            total_bytes_max: WATCH_BUFFERS_BYTES_MAX,
            streams: BTreeMap::new(),
            watchers: Map::default(),
            next_watcher: 0,
            synced: Index::new(),
            unsynced: Index::new(),
            lagging: BTreeSet::new(),
            progress: BTreeSet::new(),
            ready: Vec::new(),
            prev_kv_watchers: 0,
            events_sent: 0,
            key_bytes: 0,
            buffered_bytes: 0,
        }
    }

    /// What holds after every step. Counting again takes as long as there are watchers: only tests
    /// and the simulator do.
    pub(super) fn check(&self) {
        if !cfg!(debug_assertions) || self.watchers.len() > WATCHERS_COUNTED_MAX {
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
            let told = stream.queue.is_empty() || stream.announced;
            assert!(told, "{id:?} has something to send that nobody hears of");
            for key in stream.watchers.values() {
                let watcher = &self.watchers[key];
                assert_eq!(watcher.stream, *id, "a watcher knows its stream");
                let lags = self.lagging.contains(&(watcher.next, *key));
                assert!(lags != watcher.synced, "a watcher reads the feed or is told, never both");
                assert!(
                    watcher.synced || watcher.next <= self.revision,
                    "lagging, with nothing to read"
                );
                let due = self.progress.contains(&(watcher.due_ms, *key));
                let wanted = watcher.request.progress_notify;
                assert_eq!(due, wanted, "who wants progress has a time for it");
            }
        }
    }

    /// A smaller buffer per stream, for tests and simulations.
    pub fn set_buffer_bytes_max(&mut self, bytes: usize) {
        self.buffer_bytes_max = bytes;
    }

    /// Limits the buffers of all streams together.
    pub fn set_total_bytes_max(&mut self, bytes: usize) {
        self.total_bytes_max = bytes;
    }

    /// The newest published revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Whether any watcher wants previous values (`Keyspace::want_prev_kv`).
    pub fn wants_prev_kv(&self) -> bool {
        self.prev_kv_watchers > 0
    }

    /// Whether `catch_up` may have something to do.
    pub fn has_unsynced(&self) -> bool {
        !self.lagging.is_empty()
    }

    pub fn counts(&self) -> HubCounts {
        HubCounts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            unsynced: self.lagging.len(),
            buffered_bytes: self.buffered_bytes,
            pending_events: self
                .streams
                .values()
                .flat_map(|stream| stream.queue.iter().map(|(message, _)| message.events()))
                .sum(),
            events_sent: self.events_sent,
        }
    }

    pub fn watcher_count(&self) -> usize {
        self.watchers.len()
    }

    /// The caller chooses the id and never uses it again.
    pub fn open_stream(&mut self, id: StreamId) {
        let old = self.streams.insert(id, Stream::default());
        assert!(old.is_none(), "stream {id:?} opened twice");
    }

    /// Whether the stream's owner should stop accepting requests until something was taken.
    pub fn is_full(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.bytes >= self.buffer_bytes_max)
    }

    /// Drops everything unsent and up to `watchers_max` watchers of a stream, and the stream with the
    /// last of them. Whether any are left: who closes a large one does so in steps.
    pub fn close_stream(&mut self, id: StreamId, watchers_max: usize) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        self.buffered_bytes -= std::mem::take(&mut stream.bytes);
        stream.queue.clear();
        let mut gone = Vec::new();
        while gone.len() < watchers_max
            && let Some((_, key)) = stream.watchers.pop_first()
        {
            gone.push(key);
        }
        let is_over = stream.watchers.is_empty();
        if is_over {
            self.streams.remove(&id);
        }
        for key in gone {
            self.forget(key);
        }
        self.check();
        !is_over
    }

    /// Answers with `Created`, or with `Refused`. A start that is compacted is created and then
    /// canceled by the next `catch_up`.
    pub fn create(&mut self, stream_id: StreamId, mut request: CreateRequest) {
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
        let key = self.next_watcher;
        self.next_watcher += 1;
        stream.watchers.insert(watch_id, key);
        let next = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        let watcher = Watcher {
            stream: stream_id,
            request,
            next,
            synced: next > revision,
            sent_ms: self.now_ms,
            due_ms: self.now_ms.saturating_add(self.progress_interval_ms),
            message: None,
        };
        if watcher.synced {
            self.synced.insert(&watcher.request.range, key);
        } else {
            self.unsynced.insert(&watcher.request.range, key);
            self.lagging.insert((next, key));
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

    /// Answers with `Canceled`; an unknown id is passed over, as etcd does.
    pub fn cancel(&mut self, stream_id: StreamId, watch_id: i64) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let Some(key) = stream.watchers.remove(&watch_id) else { return };
        self.forget(key);
        let out = WatchOut::Canceled { watch_id, compact_revision: None, revision };
        self.send(stream_id, out, 0);
        self.check();
    }

    /// Answers with a progress message for the whole stream if all its watchers have everything
    /// up to now and none waits for a later start; otherwise not at all.
    pub fn request_progress(&mut self, stream_id: StreamId) {
        let revision = self.revision;
        let Some(stream) = self.streams.get(&stream_id) else { return };
        let current = stream.watchers.values().all(|key| {
            let watcher = &self.watchers[key];
            watcher.synced && watcher.request.start_revision <= revision
        });
        if current && !stream.watchers.is_empty() {
            self.send(stream_id, WatchOut::Progress { watch_id: -1, revision }, 0);
        }
    }

    /// Time has passed: notifies synced watchers that asked for it and were sent nothing for
    /// the interval.
    pub fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        while let Some(&(due, key)) = self.progress.first()
            && due <= self.now_ms
        {
            self.progress.remove(&(due, key));
            let watcher = self.watchers.get_mut(&key).expect("a notified watcher exists");
            let mut next_due = watcher.sent_ms.saturating_add(self.progress_interval_ms);
            watcher.due_ms = next_due;
            if next_due <= self.now_ms {
                let current = watcher.synced && watcher.request.start_revision <= self.revision;
                next_due = self.now_ms.saturating_add(self.progress_interval_ms);
                watcher.sent_ms = self.now_ms;
                watcher.due_ms = next_due;
                let (stream, watch_id) = (watcher.stream, watcher.request.watch_id);
                // A stream that nobody reads would be filled with notifications otherwise.
                if current && self.streams[&stream].queue.is_empty() {
                    let revision = self.revision;
                    self.send(stream, WatchOut::Progress { watch_id, revision }, 0);
                }
            }
            self.progress.insert((next_due, key));
        }
        self.check();
    }

    /// Hands newly applied events to the synced watchers. `events` are those of one or more
    /// whole revisions in order, as apply yields them. Where they have no previous values, watchers
    /// that want these read them from the feed.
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

    /// Hands the events of one revision to the synced watchers.
    fn publish_revision(&mut self, revision: i64, events: Arc<[Event]>, has_prev_kv: bool) {
        assert!(
            revision == self.revision + 1,
            "revision {revision} published after {}",
            self.revision
        );
        self.revision = revision;
        for (key, picked) in self.pick(&events) {
            let watcher = &self.watchers[&key];
            if watcher.next > revision {
                continue;
            }
            let Some(refs) = refs_for(watcher, revision, &events, picked) else { continue };
            let bytes = refs_bytes(&refs, watcher.request.prev_kv);
            let stream = &self.streams[&watcher.stream];
            let after = stream.bytes + bytes + MESSAGE_BYTES;
            let is_full =
                after > self.buffer_bytes_max || self.buffered_bytes + bytes > self.total_bytes_max;
            let lacks_values = watcher.request.prev_kv && !has_prev_kv;
            if lacks_values || (!stream.queue.is_empty() && is_full) {
                self.fall_behind(key, revision);
            } else {
                self.send_events(key, [refs], bytes);
            }
        }
    }

    /// The keyspace has jumped to `revision` without its events being published (a raft snapshot
    /// was installed): everybody reads on from the feed, or learns that its place is compacted.
    pub fn jump(&mut self, revision: i64) {
        if revision <= self.revision {
            return;
        }
        let from = self.revision + 1;
        let mut behind: Vec<(WatcherKey, i64)> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| watcher.synced && watcher.next <= revision)
            .map(|(key, watcher)| (*key, watcher.next.max(from)))
            .collect();
        behind.sort_unstable();
        for (key, next) in behind {
            self.fall_behind(key, next);
        }
        self.revision = revision;
        self.check();
    }

    /// The synced watchers of some events, each with what it watches of them, ordered.
    fn pick(&self, events: &[Event]) -> Vec<(WatcherKey, Picked)> {
        if let [event] = events {
            let mut picked = Vec::new();
            self.synced.each(&event.kv.key, &mut |key| picked.push((key, Picked::All)));
            picked.sort_unstable_by_key(|(key, _)| *key);
            return picked;
        }
        let mut picked: BTreeMap<WatcherKey, Vec<u32>> = BTreeMap::new();
        for (at, event) in events.iter().enumerate() {
            let at = u32::try_from(at).expect("a command has less than 2^32 changes");
            self.synced.each(&event.kv.key, &mut |key| picked.entry(key).or_default().push(at));
        }
        let of = |(key, positions)| (key, Picked::of(positions, events.len()));
        picked.into_iter().map(of).collect()
    }

    /// Takes a watcher out of everything but its stream's list.
    pub(super) fn forget(&mut self, key: WatcherKey) -> Watcher {
        let watcher = self.watchers.remove(&key).expect("a stream's watcher exists");
        self.key_bytes -= key_bytes(&watcher.request.range);
        if watcher.synced {
            self.synced.remove(&watcher.request.range, key);
        } else {
            self.unsynced.remove(&watcher.request.range, key);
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
        if let Some((message, joined)) = stream.open_message(watcher.message)
            && *joined + bytes <= JOINED_BYTES_MAX
        {
            let WatchOut::Events { revision, batches: before, .. } = message else {
                unreachable!("a watcher's message carries its events")
            };
            *revision = self.revision;
            before.extend(batches);
            *joined += bytes;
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
        stream.queue.push_back((out, bytes));
        if !stream.announced {
            stream.announced = true;
            self.ready.push(id);
        }
    }

    /// Streams that have got something to send since they were last emptied or announced.
    pub fn take_ready(&mut self) -> Vec<StreamId> {
        std::mem::take(&mut self.ready)
    }

    /// Messages of a stream in sending order, up to about `bytes_max` and at least one if there
    /// is any. What is left is announced again.
    pub fn take(&mut self, id: StreamId, bytes_max: usize) -> Vec<WatchOut> {
        let Some(stream) = self.streams.get_mut(&id) else { return Vec::new() };
        let mut out = Vec::new();
        let mut taken = 0;
        while let Some((_, bytes)) = stream.queue.front() {
            if !out.is_empty() && taken + bytes > bytes_max {
                break;
            }
            let (mut message, bytes) = stream.queue.pop_front().expect("the front was just seen");
            taken += bytes;
            if let WatchOut::Events { revision, .. } = &mut message {
                stream.header = stream.header.max(*revision);
                *revision = stream.header;
            }
            self.events_sent += message.events() as u64;
            out.push(message);
        }
        stream.taken += out.len() as u64;
        stream.bytes -= taken;
        self.buffered_bytes -= taken;
        stream.announced = !stream.queue.is_empty();
        if stream.announced {
            self.ready.push(id);
        }
        self.check();
        out
    }
}

/// A watcher's share of a revision after its filters, if anything is left.
pub(super) fn refs_for(
    watcher: &Watcher,
    revision: i64,
    events: &Arc<[Event]>,
    picked: Picked,
) -> Option<EventRefs> {
    let filters = watcher.request.filters;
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
