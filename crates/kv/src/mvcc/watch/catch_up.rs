//! Catches up unsynced watchers from the stored history (the feed), one `Pass` at a time. Several
//! watchers share each pass. Beginning and ending a pass read nothing from the store.
//!
//! Streams are served round-robin. A stream alternates between its watcher that is furthest behind
//! and the one that is closest, so that a short lag never waits for long ones. Past events fill only
//! half of a stream's buffer, which leaves the rest to its synced watchers.

use super::hub::{Hub, Published, Stream};
use super::index::WatcherKey;
use super::messages::{Picked, StreamId, WatchOut};
use super::pass::{Pass, Share};
use crate::mvcc::feed::{FeedLimits, FeedRead};
use crate::mvcc::view::KeyspaceView;
use crate::types::StorageError;
use quorate_raft::buggify;
use std::ops::Range;

/// Maximum number of revisions that one catch-up pass reads, as in etcd.
const CATCH_UP_REVISIONS_MAX: usize = 1000;
/// Maximum number of watchers in one catch-up pass.
const CATCH_UP_WATCHERS_MAX: usize = 256;
/// Bytes of events after which a pass ends, and beyond which a revision counts as `large`.
const PASS_BYTES: usize = 1 << 20;
/// Replaces `PASS_BYTES` while the streams together use over half of their buffer space.
const SHORT_PASS_BYTES: usize = 64 << 10;
/// A pass adds to the buffers at most this many times the bytes that it may read.
const PASS_COPIES_MAX: usize = 16;

impl Hub {
    /// Advances unsynced watchers towards the latest published revision, and cancels those whose
    /// next revision is compacted. Reads at most about `records_max` records of the feed, shared by
    /// all watchers in the pass. Returns whether another call would make progress immediately.
    pub fn catch_up(
        &mut self,
        view: &KeyspaceView,
        records_max: usize,
    ) -> Result<bool, StorageError> {
        let Some(mut pass) = self.begin_pass(view, records_max) else { return Ok(false) };
        pass.advance(usize::MAX)?;
        self.end_pass(&mut pass);
        Ok(self.next_in_line(view.revision().min(self.revision)).is_some())
    }

    /// Cancels the watchers whose next revision is compacted, and chooses those of the next pass.
    /// Returns `None` if no watcher can advance.
    pub fn begin_pass(&mut self, view: &KeyspaceView, records_max: usize) -> Option<Pass> {
        self.skipped = view.skipped().clone();
        self.cancel_within(i64::MIN..self.skipped.first_unskipped(view.compact_revision()));
        for gap in view.skipped().gaps() {
            self.cancel_within(gap.clone());
        }

        let latest = view.revision().min(self.revision);
        let (from, first) = self.next_in_line(latest)?;
        self.served = self.watchers[&first].stream;
        self.stream_mut(self.served).serves_closest ^= true;

        let revisions = buggify::limit("catch-up-revisions", CATCH_UP_REVISIONS_MAX, 16) as i64;
        let until = latest.min(from.saturating_add(revisions - 1));
        let nearby = self.lagging.range((from, 0)..=(until, WatcherKey::MAX));
        let others = nearby.map(|(_, key)| *key).filter(|key| *key != first);
        let shares: Vec<Share> = std::iter::once(first)
            .chain(others)
            .take(buggify::limit("catch-up-watchers", CATCH_UP_WATCHERS_MAX, 1))
            .filter(|key| self.has_capacity(&self.streams[&self.watchers[key].stream]))
            .map(|key| self.empty_share(key))
            .collect();

        let is_short = self.buffered_bytes >= self.total_bytes_max / 2;
        let bytes = self.buffer_bytes_max.min(if is_short { SHORT_PASS_BYTES } else { PASS_BYTES });
        let revision_bytes = if self.defers_large {
            buggify::limit("large-revision", bytes, 200)
        } else {
            usize::MAX
        };
        let limits = FeedLimits { records: records_max, bytes, revision_bytes };
        let prev_kv = shares.iter().any(|share| share.request.prev_kv);
        let read = FeedRead::new(view, from, until, limits, prev_kv);
        let read = read.expect("watchers of compacted revisions were canceled");

        let stream_bytes_max = if is_short { bytes / 2 } else { self.buffer_bytes_max / 2 };
        let space = |id: StreamId| stream_bytes_max.saturating_sub(self.streams[&id].bytes).max(1);
        let spaces = shares.iter().map(|share| (share.stream, space(share.stream))).collect();
        let total_space = (PASS_COPIES_MAX * bytes).min(self.total_bytes_max / 4).max(1);
        self.recent = (until == self.revision).then(Default::default);
        Some(Pass::new(read, shares, spaces, total_space))
    }

    /// Returns the unsynced watcher whose turn it is, after the revision that it needs.
    fn next_in_line(&self, latest: i64) -> Option<(i64, WatcherKey)> {
        self.lagging.first()?;
        let later = self.stream_ids.range(self.served..).filter(|id| **id != self.served);
        let streams =
            later.chain(self.stream_ids.range(..=self.served)).map(|id| &self.streams[id]);
        streams.filter(|stream| self.has_capacity(stream)).find_map(|stream| {
            let mut lagging = stream.lagging.range(..=(latest, WatcherKey::MAX)).copied();
            if stream.serves_closest { lagging.next_back() } else { lagging.next() }
        })
    }

    fn empty_share(&self, key: WatcherKey) -> Share {
        let watcher = &self.watchers[&key];
        Share {
            watcher: key,
            stream: watcher.stream,
            request: watcher.request.clone(),
            from: watcher.next,
            next: watcher.next,
            batches: Vec::new(),
            bytes: 0,
            is_at_large: false,
        }
    }

    /// Queues the events that `pass` has read.
    pub fn end_pass(&mut self, pass: &mut Pass) {
        let (recent, _) = self.recent.take().unwrap_or_default();
        for share in pass.shares.drain(..) {
            let key = share.watcher;
            // The watcher may have been canceled since the pass began, or served by another pass.
            let Some(watcher) = self.watchers.get(&key) else { continue };
            if watcher.synced || watcher.is_marked || watcher.next != share.from {
                continue;
            }

            if !share.batches.is_empty() {
                let stream = &self.streams[&share.stream];
                // New events may have taken the space.
                if stream.bytes >= self.buffer_bytes_max && !stream.queue.is_empty() {
                    continue;
                }
                self.send_events(key, share.batches, share.bytes);
            }

            if share.is_at_large {
                self.advance(key, share.next);
                self.mark_large(key);
            } else {
                let next = self.deliver_recent(key, share.next, &recent);
                self.advance(key, next);
            }
        }
        self.check();
    }

    /// Sends a watcher the revisions from `next` on that were published during its pass, and returns
    /// the first that it still needs. Under steady writes it would otherwise stay one pass behind.
    fn deliver_recent(&mut self, key: WatcherKey, mut next: i64, recent: &[Published]) -> i64 {
        for published in recent {
            let picked = Picked::within(&self.watchers[&key].request.range, &published.events);
            if published.revision != next || !self.deliver(key, published, picked) {
                break;
            }
            next += 1;
        }
        next
    }

    /// Returns whether the stream has unsynced watchers, and space for their events.
    pub fn wants_pass(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| self.has_capacity(stream))
    }

    fn has_capacity(&self, stream: &Stream) -> bool {
        let has_space = stream.bytes < self.buffer_bytes_max / 4
            && self.buffered_bytes < self.total_bytes_max / 2;
        !stream.lagging.is_empty()
            && stream.markers.is_empty()
            && (has_space || stream.queue.is_empty())
    }

    /// Cancels the watchers whose next revision is one of the `unreadable` ones. Each learns the
    /// revision from which it can go on.
    fn cancel_within(&mut self, unreadable: Range<i64>) {
        let compact_revision = unreadable.end;
        while let Some(&(next, key)) = self.lagging.range((unreadable.start, 0)..).next()
            && next < compact_revision
        {
            let watcher = self.remove_watcher(key);
            let stream = self.streams.get_mut(&watcher.stream).expect("a watcher has a stream");
            stream.watchers.remove(&watcher.request.watch_id);
            let out = WatchOut::Canceled {
                watch_id: watcher.request.watch_id,
                compact_revision: Some(compact_revision),
                revision: 0,
            };
            self.send(watcher.stream, out, 0);
        }
    }

    /// Marks a synced watcher as unsynced, so that it catches up from the stored history, starting
    /// at `revision`.
    pub(super) fn fall_behind(&mut self, key: WatcherKey, revision: i64) {
        let watcher = self.watchers.get_mut(&key).expect("a picked watcher exists");
        self.synced.remove(&watcher.request.range, key);
        watcher.synced = false;
        let stream = watcher.stream;
        self.set_next(key, revision);

        // The stream's task asks for a pass. With an empty queue, nothing else would wake it.
        self.announce(stream);
    }

    /// Records that an unsynced watcher has been sent all revisions before `next`, and marks it as
    /// synced if it has caught up. A watcher that reads the history up to skipped revisions has seen
    /// none of the lost writes, so it goes on after them.
    pub(super) fn advance(&mut self, key: WatcherKey, next: i64) {
        self.set_next(key, self.skipped.first_unskipped(next));
    }

    fn set_next(&mut self, key: WatcherKey, next: i64) {
        let watcher = self.watchers.get_mut(&key).expect("a caught-up watcher exists");
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher has a stream");
        let next = next.max(watcher.next);
        self.lagging.remove(&(watcher.next, key));
        stream.lagging.remove(&(watcher.next, key));
        watcher.next = next;
        if next > self.revision {
            watcher.synced = true;
            self.synced.insert(&watcher.request.range, key);
        } else {
            self.lagging.insert((next, key));
            stream.lagging.insert((next, key));
        }
    }
}
