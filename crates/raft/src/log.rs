//! A replica's in-memory view of its Raft log: the terms of all entries, a cache of the newest
//! entries, and how much of the log is known to be durable.
//!
//! ```text
//!    start          persisted      last
//!      |                |            |
//!   ...#################*************|       # durable   * handed to the WAL, not yet durable
//!      |        +--------------------+       in memory (the cache)
//!      |  3  3  3  5  5  5  6  6  6  6       terms, kept as runs: (1,3) (4,5) (7,6)
//! ```
//!
//! Invariants:
//! - `start.0 <= persisted <= last`, and `start.1` is the term of the entry at `start.0`.
//! - Terms never decrease along the log, and the runs cover `start.0 + 1 ..= last` without gaps.
//! - The cache is a suffix of the log. Only persisted entries are evicted, so any entry that is not
//!   cached can be read back from the WAL.
//! - The log does not track the commit or applied index. The caller must not truncate committed
//!   entries.

use crate::probes::probe;
use crate::types::{Entry, EntryKind, LogIndex, Term};
use std::collections::{BTreeMap, VecDeque};

/// The validated entries of an append message. Their indexes are consecutive from `prev.0 + 1`, and
/// their terms start at `prev.1` or higher and never decrease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSlice {
    prev: (LogIndex, Term),
    entries: Vec<Entry>,
}

impl LogSlice {
    /// Validates the entries of an append. `term` is the sender's term, which no entry may exceed.
    pub fn valid(
        term: Term,
        prev: (LogIndex, Term),
        entries: Vec<Entry>,
    ) -> Result<LogSlice, &'static str> {
        if (prev.0 == LogIndex::ZERO) != (prev.1 == Term::ZERO) {
            return Err(
                "the append request is invalid: its previous log index and previous log term must \
                 both be 0 or both be nonzero",
            );
        }

        let (mut index, mut newest) = prev;
        for entry in &entries {
            if index.0.checked_add(1) != Some(entry.index.0) {
                return Err("a gap between entries");
            }
            if entry.term < newest || entry.term == Term::ZERO {
                return Err("terms decrease");
            }
            (index, newest) = (entry.index, entry.term);
        }

        // Terms do not decrease, so only the last one can exceed the sender's.
        if newest > term {
            return Err("an entry newer than its sender");
        }
        Ok(LogSlice { prev, entries })
    }

    pub fn prev(&self) -> (LogIndex, Term) {
        self.prev
    }

    /// Returns the index and term of the preceding entry, and of each entry in the slice.
    pub fn positions(&self) -> impl Iterator<Item = (LogIndex, Term)> {
        [self.prev].into_iter().chain(self.entries.iter().map(|entry| (entry.index, entry.term)))
    }

    pub fn last(&self) -> LogIndex {
        self.entries.last().map_or(self.prev.0, |entry| entry.index)
    }

    /// Drops the entries up to and including `index`, which must be one of them.
    pub fn skip_through(&mut self, index: LogIndex) {
        let count = (index.0 - self.prev.0.0) as usize;
        self.prev = (index, self.entries[count - 1].term);
        self.entries.drain(..count);
    }
}

/// The result of looking up a range of entries.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// At least one cached entry, starting at the requested index.
    Entries(Vec<Entry>),
    /// The entries up to `to` are not cached and must be read from the WAL.
    Older { to: LogIndex },
}

/// A pending WAL write: a range of entries, all of one term, that the host has not yet reported as
/// durable. If a write's range starts at or before the end of the previous write's, its entries
/// replaced the end of the log.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
struct Write {
    from: LogIndex,
    last: LogIndex,
    term: Term,
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Log {
    start: (LogIndex, Term),
    last: LogIndex,
    /// The first index and the term of each run of entries with the same term, in ascending order.
    runs: VecDeque<(LogIndex, Term)>,
    /// The term of the last entry. It duplicates information in `runs` because every step reads it,
    /// and following the pointer to `runs` would miss the CPU cache on a member with thousands of
    /// groups.
    last_term: Term,
    /// The newest entries, without gaps, ending at `last`.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    persisted: LogIndex,
    /// The WAL writes that the host has not yet reported as durable. They are in the order in which
    /// they were emitted, which is also the order in which they reach the disk.
    writes: VecDeque<Write>,
    /// Indexes of the `ConfChange` entries for which `Input::ConfApplied` has not arrived yet.
    conf_changes: VecDeque<LogIndex>,
    /// Entries up to this index were not loaded at startup, so any of them may be a configuration
    /// change.
    unloaded_through: LogIndex,
    /// The entries whose data the WAL has lost, each with whether it is known to have been synced.
    damaged: BTreeMap<LogIndex, bool>,
}

impl Log {
    /// Creates the log from what recovery found on disk. Panics if the arguments are inconsistent.
    /// WAL recovery has already validated them, so an inconsistency here is a bug, not a damaged
    /// file.
    pub fn new(
        start: (LogIndex, Term),
        last: LogIndex,
        runs: &[(LogIndex, Term)],
        tail: Vec<Entry>,
        cache_bytes_max: usize,
    ) -> Log {
        assert!(start.0 <= last, "the log ends at {last}, before its start {}", start.0);
        assert_eq!(runs.is_empty(), start.0 == last, "terms are known for exactly the entries");
        assert!(runs.first().is_none_or(|run| run.0 == start.0.next()), "the first term run");
        assert!(runs.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1), "term runs ascend");
        assert!(runs.first().is_none_or(|run| run.1 >= start.1), "terms decrease at the start");
        assert!(runs.last().is_none_or(|run| run.0 <= last), "a term run after the log's end");

        let mut log = Log {
            start,
            last,
            runs: runs.iter().copied().collect(),
            last_term: runs.last().map_or(start.1, |run| run.1),
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max,
            persisted: last,
            writes: VecDeque::new(),
            conf_changes: VecDeque::new(),
            damaged: BTreeMap::new(),
            unloaded_through: tail.first().map_or(last, |entry| entry.index.prev()),
        };

        for (entry, index) in tail.iter().zip(log.unloaded_through.0 + 1..) {
            assert_eq!(entry.index.0, index, "a gap in the log's tail");
            assert_eq!(log.term(entry.index), Some(entry.term), "the tail and the term runs");
        }
        assert_eq!(tail.last().map_or(last, |entry| entry.index), last, "the tail ends the log");

        let changes = tail.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
        log.conf_changes.extend(changes.map(|entry| entry.index));
        log.cache_all(&tail);
        log.evict(log.cache_bytes_max);
        log
    }

    /// Returns the index and term of the last trimmed entry.
    pub fn start(&self) -> (LogIndex, Term) {
        self.start
    }

    pub fn last(&self) -> LogIndex {
        self.last
    }

    /// Returns the first index and the term of each run of entries with the same term.
    pub fn runs(&self) -> impl Iterator<Item = (LogIndex, Term)> {
        self.runs.iter().copied()
    }

    pub fn last_term(&self) -> Term {
        self.last_term
    }

    /// Returns the index up to which the log is known to be durable.
    pub fn persisted(&self) -> LogIndex {
        self.persisted
    }

    #[cfg(test)]
    pub fn cache_bytes(&self) -> usize {
        self.cache_bytes
    }

    /// Returns the term of the entry at `index`, which may be the last trimmed entry, or `None` if
    /// the index is outside the log.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        if index > self.last || index < self.start.0 {
            return None;
        }
        if index == self.last {
            return Some(self.last_term);
        }
        if index == self.start.0 {
            return Some(self.start.1);
        }

        // Most lookups are in the newest run, which needs no search.
        match self.runs.back() {
            Some(run) if run.0 <= index => Some(run.1),
            _ => {
                let after = self.runs.partition_point(|run| run.0 <= index);
                Some(self.runs[after - 1].1)
            }
        }
    }

    pub fn matches(&self, index: LogIndex, term: Term) -> bool {
        self.term(index) == Some(term)
    }

    /// Returns true if a log that ends with the given entry is at least as up to date as this one
    /// (paper 5.4.1).
    pub fn is_up_to_date(&self, last: LogIndex, last_term: Term) -> bool {
        (last_term, last) >= (self.last_term(), self.last)
    }

    /// Returns the index and term of the last entry that is at or before `index` and has a term of
    /// at most `term`. If another log has an entry of `term` at `index`, the two logs cannot match
    /// beyond the returned entry. The search skips a whole term at a time.
    pub fn find_conflict_by_term(&self, index: LogIndex, term: Term) -> (LogIndex, Term) {
        let mut index = index.min(self.last);
        if index <= self.start.0 {
            return self.start;
        }

        let after = self.runs.partition_point(|run| run.0 <= index);
        for &(first, run_term) in self.runs.range(..after).rev() {
            if run_term <= term {
                return (index, run_term);
            }
            index = first.prev();
        }
        self.start
    }

    /// Looks up the entries `from..=to`, limited to `bytes_max` bytes and `count_max` entries, but
    /// at least one entry. The range must be non-empty and inside the log.
    pub fn find(&self, from: LogIndex, to: LogIndex, bytes_max: usize, count_max: usize) -> Found {
        assert!(self.start.0 < from, "entry {from} is trimmed");
        assert!(from <= to, "an empty range from {from}");
        assert!(to <= self.last, "entry {to} is not in the log");

        let first = self.cache_first();
        if from < first {
            return Found::Older { to: to.min(first.prev()) };
        }

        let skip = (from.0 - first.0) as usize;
        let take = (to.0 - from.0 + 1).min(count_max.max(1) as u64) as usize;

        // Each entry costs at least 32 bytes (`Entry::cost`), which limits how many can fit.
        let mut entries = Vec::with_capacity(take.min(bytes_max / 32 + 1));
        let mut bytes = 0_usize;
        for entry in self.cache.range(skip..skip + take) {
            bytes = bytes.saturating_add(entry.cost());
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Found::Entries(entries)
    }

    /// Returns true if `entries`, which were read back from the WAL, still match the log from
    /// `from` on.
    pub fn contains_entries(&self, from: LogIndex, entries: &[Entry]) -> bool {
        let is_in_log = |(entry, index): (&Entry, u64)| {
            entry.index.0 == index && self.matches(entry.index, entry.term)
        };
        self.start.0 < from && entries.iter().zip(from.0..).all(is_in_log)
    }

    /// Returns the index of the oldest cached entry, or `last + 1` if the cache is empty.
    fn cache_first(&self) -> LogIndex {
        self.cache.front().map_or(self.last.next(), |entry| entry.index)
    }

    /// Appends `entries` to the end of the log.
    pub fn append(&mut self, entries: impl AsRef<[Entry]>) {
        let entries = entries.as_ref();
        for entry in entries {
            assert_eq!(entry.index, self.last.next(), "the log has no gaps");
            assert!(entry.term >= self.last_term, "terms never decrease along the log");

            if self.runs.is_empty() || entry.term > self.last_term {
                self.runs.push_back((entry.index, entry.term));
            }
            if entry.kind == EntryKind::ConfChange {
                self.conf_changes.push_back(entry.index);
            }
            self.record_write(entry.index, entry.term);
            self.last = entry.index;
            self.last_term = entry.term;
        }

        self.cache_all(entries);
        self.evict(self.cache_bytes_max);
    }

    /// Compares the leader's entries in `slice` with the log, and truncates the log at the first
    /// conflict. Returns the entries that remain to be appended, and the range of indexes that was
    /// truncated.
    ///
    /// The log must contain `slice.prev`, the entry that precedes the slice. `keep` is the commit
    /// index: no entry up to it may be truncated.
    pub fn merge(
        &mut self,
        slice: LogSlice,
        keep: LogIndex,
    ) -> (Vec<Entry>, Option<(LogIndex, LogIndex)>) {
        assert!(self.matches(slice.prev.0, slice.prev.1), "the slice does not fit the log");

        // Entries that the log already has are skipped and not replaced. Otherwise a delayed append
        // would truncate later entries, which may have been acknowledged.
        let mut entries = slice.entries;
        let known = entries.iter().take_while(|e| self.matches(e.index, e.term)).count();
        entries.drain(..known);

        let truncated = match entries.first() {
            Some(first) if first.index <= self.last => {
                assert!(first.index > keep, "a committed entry ({keep}) would be truncated");
                let cut = (first.index, self.last);
                self.truncate(first.index);
                Some(cut)
            }
            _ => None,
        };
        (entries, truncated)
    }

    /// Removes everything from `from` on.
    pub fn truncate(&mut self, from: LogIndex) {
        assert!(self.start.0 < from && from <= self.last, "truncating at {from}");

        while self.runs.back().is_some_and(|run| run.0 >= from) {
            self.runs.pop_back();
        }
        self.last_term = self.runs.back().map_or(self.start.1, |run| run.1);

        while let Some(entry) = self.cache.back()
            && entry.index >= from
        {
            self.cache_bytes -= entry.cost();
            self.cache.pop_back();
        }

        while self.conf_changes.back().is_some_and(|index| *index >= from) {
            self.conf_changes.pop_back();
        }
        self.unloaded_through = self.unloaded_through.min(from.prev());

        if self.first_damaged_after(from.prev()).is_some() {
            probe("raft/damaged-entry-truncated");
        }
        self.damaged.retain(|index, _| *index < from);

        self.last = from.prev();
        self.persisted = self.persisted.min(self.last);
    }

    fn record_write(&mut self, index: LogIndex, term: Term) {
        match self.writes.back_mut() {
            Some(write) if write.last.next() == index && write.term == term => write.last = index,
            _ => self.writes.push_back(Write { from: index, last: index, term }),
        }
    }

    /// Records the host's report that the log is durable up to the entry (`term`, `index`).
    ///
    /// The report describes the log as it was *when the write was emitted*, and the log may have
    /// changed since. Index and term alone can mislead (an ABA problem):
    /// 1. Entries 5 and 6 of term 2 are emitted as write A.
    /// 2. The leader of term 3 replaces entry 6 with its own, in write B.
    /// 3. The leader of term 4, which has the old entry 6, puts it back in write C.
    /// 4. The report for A arrives: term 2, index 6. The log has exactly that entry, but the disk
    ///    holds only A and perhaps B. After a crash now, entry 6 of term 3 could reappear.
    ///
    /// The outstanding writes are therefore kept in order, and a report is credited to the *oldest*
    /// write that it matches. Entries that a later write replaces do not count. In step 4 the
    /// report matches A, and since B starts at 6, the log is durable up to 5. If one report covers
    /// several identical writes, this underestimates until the next report, but it never
    /// overestimates.
    ///
    /// Returns false if the report matches no outstanding write.
    pub fn persist(&mut self, term: Term, index: LogIndex) -> bool {
        let has_entry =
            |write: &Write| write.from <= index && index <= write.last && write.term == term;
        let Some(at) = self.writes.iter().position(has_entry) else {
            return false;
        };

        // Writes reach the disk in order, so the earlier ones are complete too.
        self.writes.drain(..at);
        let write = &mut self.writes[0];
        if write.last == index {
            self.writes.pop_front();
        } else {
            write.from = index.next();
        }

        // The outstanding writes will replace whatever the disk holds from their first index on.
        let unaffected = self.writes.iter().map(|write| write.from.prev()).min();
        let through = unaffected.map_or(index, |bound| bound.min(index)).min(self.last);
        if through < index {
            probe("raft/replaced-write-not-counted");
        }

        self.persisted = self.persisted.max(through);
        self.evict(self.cache_bytes_max);
        true
    }

    /// Removes the entries up to and including `index`, which must be persisted. Returns false if
    /// they are already trimmed.
    pub fn trim(&mut self, index: LogIndex) -> bool {
        if index <= self.start.0 {
            return false;
        }
        assert!(index <= self.persisted, "trimming what the disk does not hold yet");

        let term = self.term(index).expect("a persisted entry has a term");
        self.start = (index, term);
        self.damaged.retain(|damaged, _| *damaged > index);

        // The runs must begin exactly at the first remaining entry.
        let first = index.next();
        while self.runs.get(1).is_some_and(|run| run.0 <= first) {
            self.runs.pop_front();
        }
        if index == self.last {
            self.runs.clear();
        } else if let Some(run) = self.runs.front_mut() {
            run.0 = run.0.max(first);
        }

        while let Some(entry) = self.cache.front()
            && entry.index <= index
        {
            self.pop_oldest();
        }
        true
    }

    /// Discards the whole log, which continues after a snapshot at the given entry.
    pub fn restart(&mut self, index: LogIndex, term: Term) {
        assert!(index > self.start.0, "a snapshot after the log's start");

        self.start = (index, term);
        self.last = index;
        self.last_term = term;
        self.persisted = index;

        self.runs.clear();
        self.cache.clear();
        self.cache_bytes = 0;
        self.conf_changes.clear();
        self.damaged.clear();
        self.unloaded_through = LogIndex::ZERO;

        // WAL writes from before the snapshot may still be pending, and the host will report them
        // as durable. Such a report must not be mistaken for one about a later entry with the same
        // index and term. So queue an empty write after the old writes, which tells `persist` that
        // their entries were replaced.
        self.writes.push_back(Write { from: index.next(), last: index, term });
    }

    /// Returns true if `after + 1 ..= through` may contain a configuration change that has not been
    /// applied or rejected yet.
    pub fn has_conf_change(&self, after: LogIndex, through: LogIndex) -> bool {
        let is_unloaded = after < self.unloaded_through.min(through);
        is_unloaded || self.conf_changes.iter().any(|index| after < *index && *index <= through)
    }

    /// Records that the configuration changes up to `index` have been applied or rejected.
    pub fn conf_change_decided(&mut self, index: LogIndex) {
        while self.conf_changes.front().is_some_and(|first| *first <= index) {
            self.conf_changes.pop_front();
        }
    }

    /// Returns the index of the oldest known configuration change that has not been applied or
    /// rejected yet.
    pub fn first_conf_change(&self) -> Option<LogIndex> {
        self.conf_changes.front().copied()
    }

    /// Records that the WAL has lost an entry's data. Returns false if that was already known.
    pub fn mark_damaged(&mut self, index: LogIndex, was_synced: bool) -> bool {
        self.damaged.insert(index, was_synced).is_none()
    }

    /// Records that the WAL has an entry's data again. Returns false if it was not damaged.
    pub fn mark_repaired(&mut self, index: LogIndex) -> bool {
        self.damaged.remove(&index).is_some()
    }

    /// Returns the damaged entries from `from` on, each with whether it is known to have been
    /// synced.
    pub fn damaged_from(&self, from: LogIndex) -> impl Iterator<Item = (LogIndex, bool)> {
        self.damaged.range(from..).map(|(index, was_synced)| (*index, *was_synced))
    }

    pub fn first_damaged_after(&self, index: LogIndex) -> Option<LogIndex> {
        if self.damaged.is_empty() {
            return None;
        }
        self.damaged_from(index.next()).next().map(|(index, _)| index)
    }

    fn cache_all(&mut self, entries: &[Entry]) {
        self.cache_bytes += entries.iter().map(Entry::cost).sum::<usize>();
        self.cache.extend(entries.iter().cloned());
    }

    /// Evicts all persisted entries from the cache, to save memory while the replica is quiesced.
    pub fn shrink(&mut self) {
        self.evict(0);
        self.cache.shrink_to_fit();
        self.writes.shrink_to_fit();
    }

    /// Evicts the persisted entries up to `index` from the cache.
    pub fn evict_through(&mut self, index: LogIndex) {
        while self.cache.front().is_some_and(|entry| entry.index <= index.min(self.persisted)) {
            self.pop_oldest();
        }
    }

    fn evict(&mut self, bytes_max: usize) {
        while self.cache_bytes > bytes_max
            && self.cache.front().is_some_and(|entry| entry.index <= self.persisted)
        {
            self.pop_oldest();
        }
    }

    fn pop_oldest(&mut self) {
        if let Some(entry) = self.cache.pop_front() {
            debug_assert!(entry.index <= self.persisted, "an entry's only copy leaves the cache");
            self.cache_bytes -= entry.cost();
        }
    }

    /// Asserts all the invariants in the module documentation. Walks the whole cache.
    #[cfg(test)]
    pub fn check(&self) {
        assert!(self.start.0 <= self.persisted && self.persisted <= self.last);
        assert_eq!(self.runs.is_empty(), self.start.0 == self.last);
        assert_eq!(self.last_term, self.runs.back().map_or(self.start.1, |run| run.1));
        assert!(self.runs.iter().is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1));
        assert!(self.runs.front().is_none_or(|run| run.0 == self.start.0.next()));
        assert!(self.runs.front().is_none_or(|run| run.1 >= self.start.1));
        assert!(self.cache_first() > self.start.0);
        assert!(self.cache_first() <= self.persisted.next());
        assert_eq!(self.cache.iter().map(Entry::cost).sum::<usize>(), self.cache_bytes);
        for (entry, index) in self.cache.iter().zip(self.cache_first().0..) {
            assert_eq!(entry.index.0, index);
            assert_eq!(self.term(entry.index), Some(entry.term));
        }
        assert!(self.cache.back().is_none_or(|entry| entry.index == self.last));
    }
}

#[cfg(test)]
pub mod tests;
