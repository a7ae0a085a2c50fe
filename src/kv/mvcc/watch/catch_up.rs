//! Catches up unsynced watchers from the stored history (the feed). Several watchers share each
//! read.

use super::hub::{Hub, refs_bytes, refs_for, trimmed};
use super::index::{Index, WatcherKey};
use super::messages::{EventRefs, Picked, StreamId, WatchOut};
use crate::kv::mvcc::error::ReadError;
use crate::kv::mvcc::feed::{FeedEnd, FeedLimits, event_bytes};
use crate::kv::mvcc::view::KeyspaceView;
use crate::kv::types::{ApiError, StorageError};
use quorate_raft::buggify;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of revisions that one catch-up pass reads, as in etcd.
const CATCH_UP_REVISIONS_MAX: usize = 1000;
/// Maximum number of watchers in one catch-up pass. New events cannot be published during a pass,
/// so this limits their delay.
const CATCH_UP_WATCHERS_MAX: usize = 256;
/// Bytes of events after which a pass ends, and beyond which a revision counts as `large`.
const PASS_BYTES: usize = 1 << 20;
/// Replaces `PASS_BYTES` while the streams together use over half of their buffer space.
const SHORT_PASS_BYTES: usize = 64 << 10;

impl Hub {
    /// Advances unsynced watchers towards the latest published revision, and cancels those whose
    /// next revision is compacted. Reads at most about `records_max` records of the feed, shared by
    /// all watchers in the pass. Returns whether another call would make progress immediately.
    pub fn catch_up(
        &mut self,
        view: &KeyspaceView,
        records_max: usize,
    ) -> Result<bool, StorageError> {
        self.cancel_compacted(view.compact_revision());
        let until = view.revision().min(self.revision);
        // Skip watchers whose stream is full, until the client has drained it.
        let ready: BTreeSet<(i64, WatcherKey)> = self
            .lagging
            .range(..=(until, WatcherKey::MAX))
            .filter(|(_, key)| self.has_capacity(*key))
            .take(buggify::limit("catch-up-watchers", CATCH_UP_WATCHERS_MAX, 1))
            .copied()
            .collect();
        let Some(&(from, _)) = ready.first() else { return Ok(false) };
        let ready: BTreeSet<WatcherKey> = ready.into_iter().map(|(_, key)| key).collect();
        // Index only this pass's watchers, so that its cost does not grow with the number that lag.
        let mut index = Index::new();
        for key in &ready {
            index.insert(&self.watchers[key].request.range, *key);
        }
        let prev_kv = ready.iter().any(|key| self.watchers[key].request.prev_kv);
        let is_short = self.buffered_bytes >= self.total_bytes_max / 2;
        let bytes = self.buffer_bytes_max.min(if is_short { SHORT_PASS_BYTES } else { PASS_BYTES });
        let revision_bytes = if self.defers_large {
            buggify::limit("large-revision", bytes, 200)
        } else {
            usize::MAX
        };
        let feed = view.feed_within(
            from,
            until.min(from.saturating_add(
                buggify::limit("catch-up-revisions", CATCH_UP_REVISIONS_MAX, 16) as i64 - 1,
            )),
            FeedLimits { records: records_max, bytes, revision_bytes },
            prev_kv,
            &mut |key, revision| {
                let mut wanted = false;
                index.each(key, &mut |watcher| {
                    wanted = wanted || self.watchers[&watcher].next <= revision;
                });
                wanted
            },
        );
        let (feed, end) = match feed {
            Ok(feed) => feed,
            Err(ReadError::Storage(error)) => return Err(error),
            Err(ReadError::Api(ApiError::Compacted)) => {
                unreachable!("watchers of compacted revisions were canceled")
            }
            Err(ReadError::Api(error)) => unreachable!("a feed is not refused with {error:?}"),
        };
        let mut shares = self.distribute(&index, &feed.revisions);
        for key in ready {
            let (batches, bytes, stopped) = shares.remove(&key).unwrap_or_default();
            if !batches.is_empty() {
                self.send_events(key, batches, bytes);
            }
            self.advance(key, stopped.unwrap_or(feed.next));
            // The revision may be small for the watchers of other keys, so they try again.
            if let (FeedEnd::LargeRevision(at), watcher) = (&end, &self.watchers[&key])
                && watcher.next == feed.next
                && watcher.request.range.contains(at)
            {
                self.mark_large(key);
            }
        }
        self.check();
        Ok(self.lagging.range(..=(until, WatcherKey::MAX)).any(|(_, key)| self.has_capacity(*key)))
    }

    /// Works out which of the past events in `revisions` go to each watcher in `ready`. For each
    /// watcher, returns a tuple of its events grouped by revision, their size in bytes, and the
    /// first revision that did not fit into its stream's buffer, if any.
    #[allow(clippy::type_complexity)]
    fn distribute(
        &self,
        ready: &Index,
        revisions: &[crate::kv::mvcc::FeedRevision],
    ) -> BTreeMap<WatcherKey, (Vec<EventRefs>, usize, Option<i64>)> {
        let mut shares: BTreeMap<WatcherKey, (Vec<EventRefs>, usize, Option<i64>)> =
            BTreeMap::new();
        // Bytes that this pass adds to each stream's buffer.
        let mut added: BTreeMap<StreamId, usize> = BTreeMap::new();
        for stretch in revisions {
            let all_bytes = stretch.events.iter().map(event_bytes).sum();
            let mut picked: BTreeMap<WatcherKey, Vec<u32>> = BTreeMap::new();
            for (at, event) in stretch.events.iter().enumerate() {
                ready
                    .each(&event.kv.key, &mut |key| picked.entry(key).or_default().push(at as u32));
            }
            for (key, picked) in picked {
                let watcher = &self.watchers[&key];
                let share = shares.entry(key).or_default();
                if watcher.next > stretch.revision || share.2.is_some() {
                    continue;
                }
                let picked = Picked::of(picked, stretch.events.len());
                let Some(refs) = refs_for(watcher, stretch.revision, &stretch.events, picked)
                else {
                    continue;
                };
                let bytes = refs_bytes(&refs, watcher.request.prev_kv);
                let added = added.entry(watcher.stream).or_default();
                let buffered = self.streams[&watcher.stream].bytes + *added;
                // Stop at a revision that would overflow the stream's buffer, but only if the
                // buffer is at least half full. Without that condition, a revision larger than the
                // buffer could never be sent.
                if buffered > 0
                    && buffered >= self.buffer_bytes_max / 2
                    && buffered + bytes > self.buffer_bytes_max
                {
                    share.2 = Some(stretch.revision);
                    continue;
                }
                *added += bytes;
                share.1 += bytes;
                share.0.push(trimmed(refs, watcher.request.prev_kv, bytes, all_bytes));
            }
        }
        shares
    }

    fn has_capacity(&self, key: WatcherKey) -> bool {
        let stream = &self.streams[&self.watchers[&key].stream];
        let is_half_empty = stream.bytes < self.buffer_bytes_max / 2
            && self.buffered_bytes < self.total_bytes_max / 2;
        (is_half_empty || stream.queue.is_empty()) && !self.watchers[&key].is_marked
    }

    fn cancel_compacted(&mut self, compact_revision: i64) {
        while let Some(&(next, key)) = self.lagging.first()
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
        watcher.next = revision;
        self.lagging.insert((revision, key));
    }

    /// Records that an unsynced watcher has been sent all revisions before `next`, and marks it as
    /// synced if it has caught up.
    pub(super) fn advance(&mut self, key: WatcherKey, next: i64) {
        let watcher = self.watchers.get_mut(&key).expect("a caught-up watcher exists");
        let next = next.max(watcher.next);
        self.lagging.remove(&(watcher.next, key));
        watcher.next = next;
        if next > self.revision {
            watcher.synced = true;
            self.synced.insert(&watcher.request.range, key);
        } else {
            self.lagging.insert((next, key));
        }
    }
}
