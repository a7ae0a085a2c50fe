//! One catch-up pass: reads a stretch of the feed, and divides it among some unsynced watchers.
//!
//! A pass has copies of all that it needs from the hub, so it can wait for the disk while the hub
//! serves other watchers. It runs in steps of bounded work.

use super::hub::{refs_bytes, refs_for, trimmed};
use super::index::{Index, WatcherKey};
use super::messages::{CreateRequest, EventRefs, Picked, StreamId};
use crate::mvcc::feed::{Feed, FeedEnd, FeedRead, event_bytes};
use crate::types::StorageError;
use std::collections::BTreeMap;

/// Matching this many events against a watcher takes as long as reading one record.
const MATCHES_PER_UNIT: usize = 8;

/// One watcher's part of a pass.
#[derive(Debug)]
pub(super) struct Share {
    pub watcher: WatcherKey,
    pub stream: StreamId,
    pub request: CreateRequest,
    /// `batches` has the watcher's events of the revisions `from..next`.
    pub from: i64,
    pub next: i64,
    pub batches: Vec<EventRefs>,
    pub bytes: usize,
    /// Whether revision `next` is too large to buffer.
    pub is_at_large: bool,
}

/// A catch-up pass between `Hub::begin_pass` and `Hub::end_pass`.
#[derive(Debug)]
pub struct Pass {
    read: FeedRead,
    feed: Option<(Feed, FeedEnd)>,
    /// The watched ranges, by position in `shares`.
    index: Index,
    pub(super) shares: Vec<Share>,
    /// Number of shares that are complete.
    filled: usize,
    /// The bytes that the pass may still add to each stream, and to all together. The last revision
    /// may exceed them, or a large one could never be sent.
    stream_space: BTreeMap<StreamId, usize>,
    space: usize,
}

impl Pass {
    pub(super) fn new(
        read: FeedRead,
        shares: Vec<Share>,
        stream_space: BTreeMap<StreamId, usize>,
        space: usize,
    ) -> Pass {
        let mut index = Index::new();
        for (position, share) in (0..).zip(&shares) {
            index.insert(&share.request.range, position);
        }
        Pass { read, feed: None, index, shares, filled: 0, stream_space, space }
    }

    /// Reads and then divides events, each for up to `budget` units of work. Returns whether the pass
    /// is complete.
    pub fn advance(&mut self, mut budget: usize) -> Result<bool, StorageError> {
        if self.feed.is_none() {
            self.feed = self.read.advance(budget, &mut |key, revision| {
                let mut wanted = false;
                self.index.each(key, &mut |at| wanted |= self.shares[at as usize].from <= revision);
                wanted
            })?;
        }
        let Some((feed, end)) = &self.feed else { return Ok(false) };
        while let Some(share) = self.shares.get_mut(self.filled) {
            if budget == 0 {
                return Ok(false);
            }
            let space = self.stream_space.entry(share.stream).or_default();
            let examined = share.fill(feed, end, self.space.min(*space));
            *space = space.saturating_sub(share.bytes);
            self.space = self.space.saturating_sub(share.bytes);
            budget = budget.saturating_sub(examined / MATCHES_PER_UNIT);
            self.filled += 1;
        }
        Ok(true)
    }
}

impl Share {
    /// Takes the watcher's events until they fill `space`. Returns how many events it has examined.
    fn fill(&mut self, feed: &Feed, end: &FeedEnd, space: usize) -> usize {
        let CreateRequest { range, prev_kv, .. } = &self.request;
        let mut examined = 0;
        for stretch in feed.revisions.iter().filter(|stretch| stretch.revision >= self.from) {
            if self.bytes >= space {
                self.next = stretch.revision;
                return examined;
            }

            let events = &stretch.events;
            examined += events.len();
            let picked = Picked::within(range, events);
            let Some(refs) = refs_for(&self.request, stretch.revision, events, picked) else {
                continue;
            };
            let bytes = refs_bytes(&refs, *prev_kv);
            self.bytes += bytes;
            self.batches.push(trimmed(refs, *prev_kv, bytes, events.iter().map(event_bytes).sum()));
        }

        self.next = feed.next.max(self.from);
        // The revision may be small for the watchers of other keys, so they try again.
        self.is_at_large = self.next == feed.next
            && matches!(end, FeedEnd::LargeRevision(key) if range.contains(key));
        examined
    }
}
