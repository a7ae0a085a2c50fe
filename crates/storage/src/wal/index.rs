//! The in-memory index of where each group's entries are in the WAL. It takes 16 bytes of memory
//! per entry, until the entry is trimmed.
//!
//! The same code runs when a batch is written and when it is replayed, so invalid changes return an
//! error instead of asserting. The writer treats such an error as a caller's bug and panics, and
//! recovery treats it as corruption.

use super::location::EntryLocation;
use super::record::ENTRY_OVERHEAD_MAX;
use super::segment::GroupBounds;
use crate::types::{EntryKind, GroupId, HardState, LogIndex, Term};
use std::collections::{BTreeMap, VecDeque};

/// Returns the maximum WAL space in bytes that a copy of the entry at location `slot` would take.
fn disk_bytes(slot: EntryLocation) -> u64 {
    (slot.bytes() + ENTRY_OVERHEAD_MAX) as u64
}

/// For each segment, the number and size of its live entries. An entry is live while it is still
/// part of a Raft log.
#[derive(Debug)]
pub(super) struct LiveCounts {
    /// Sequence number of the segment that `counts[0]` describes.
    oldest: u64,
    counts: VecDeque<LiveCount>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveCount {
    pub entries: u64,
    /// Upper bound on the WAL space in bytes that copies of the segment's live entries (those still
    /// in a Raft log) would take. It must never be too low, or copying entries out of old segments
    /// could use more space than it frees.
    pub bytes: u64,
}

impl LiveCounts {
    /// Creates counters for the segments `oldest..=newest`, none of which has live entries yet.
    pub fn new(oldest: u64, newest: u64) -> LiveCounts {
        assert!(oldest <= newest, "segments {oldest}..={newest}");
        let count = usize::try_from(newest - oldest + 1).expect("as many as there are files");
        LiveCounts { oldest, counts: VecDeque::from(vec![LiveCount::default(); count]) }
    }

    pub fn oldest(&self) -> u64 {
        self.oldest
    }

    pub fn newest(&self) -> u64 {
        self.oldest + self.counts.len() as u64 - 1
    }

    pub fn push(&mut self) {
        self.counts.push_back(LiveCount::default());
    }

    pub fn pop(&mut self) {
        let gone = self.counts.pop_front().expect("the current segment is never released");
        assert!(gone.entries == 0, "segment {} still holds {gone:?}", self.oldest);
        self.oldest += 1;
    }

    /// Returns the sequence number of the segment that holds the entry at location `slot`. An
    /// `EntryLocation` stores only the low 32 bits of that number, which is enough because far
    /// fewer than 2^32 segments exist at a time.
    pub fn sequence(&self, slot: EntryLocation) -> u64 {
        self.oldest + u64::from(slot.segment.wrapping_sub(self.oldest as u32))
    }

    pub fn count(&self, sequence: u64) -> LiveCount {
        self.counts[(sequence - self.oldest) as usize]
    }

    pub fn bytes(&self) -> u64 {
        self.counts.iter().map(|c| c.bytes).sum()
    }

    /// Returns the oldest segment with live entries, or the newest segment if there are none.
    pub fn oldest_needed(&self) -> u64 {
        let unneeded = self.counts.iter().take_while(|c| c.entries == 0).count() as u64;
        (self.oldest + unneeded).min(self.newest())
    }

    fn add(&mut self, slot: EntryLocation) {
        let at = (self.sequence(slot) - self.oldest) as usize;
        let count = &mut self.counts[at];
        count.entries += 1;
        count.bytes += disk_bytes(slot);
    }

    fn remove(&mut self, slots: impl IntoIterator<Item = EntryLocation>) {
        for slot in slots {
            let at = (self.sequence(slot) - self.oldest) as usize;
            let count = &mut self.counts[at];
            assert!(count.entries > 0, "an entry goes from a segment that holds none");
            count.entries -= 1;
            count.bytes -= disk_bytes(slot);
        }
    }
}

/// The in-memory index of where one group's Raft log entries are in the WAL.
///
/// `start` is the index and term of the last trimmed entry. `slots` holds the locations of the
/// entries after index `base`, and `terms` holds the index at which each term begins among those
/// entries. Normally `base == start.0`. During replay `base` may be higher, and `copied` then
/// collects the locations of the entries in `start.0 + 1 ..= base`.
#[derive(Debug, Default)]
pub(super) struct GroupIndex {
    pub hard: HardState,
    start: (LogIndex, Term),
    base: LogIndex,
    slots: VecDeque<EntryLocation>,
    terms: VecDeque<(LogIndex, Term)>,
    /// During replay, the terms and locations of the entries up to index `base`. Empty after
    /// replay.
    ///
    /// Replay starts from the oldest segment's header, which gives the log's first and last index
    /// but no entry locations. The entries in that range were first written to segments that no
    /// longer exist. Any of them that is still needed was copied to a newer segment before its own
    /// was released, and replay records the copy here when it reaches it.
    copied: BTreeMap<LogIndex, (Term, EntryLocation)>,
}

impl GroupIndex {
    /// Creates a group's index from its row in a segment header. The header has no entry locations,
    /// so replay must add them.
    pub fn of_bounds(bounds: &GroupBounds) -> GroupIndex {
        GroupIndex {
            hard: bounds.hard,
            start: bounds.start,
            base: bounds.last,
            ..GroupIndex::default()
        }
    }

    pub fn bounds(&self, group: GroupId) -> GroupBounds {
        GroupBounds { group, hard: self.hard, start: self.start, last: self.last() }
    }

    pub fn start(&self) -> (LogIndex, Term) {
        self.start
    }

    pub fn last(&self) -> LogIndex {
        LogIndex(self.base.0 + self.slots.len() as u64)
    }

    pub fn slot(&self, index: LogIndex) -> Option<EntryLocation> {
        let at = index.0.checked_sub(self.base.0 + 1)?;
        self.slots.get(usize::try_from(at).ok()?).copied()
    }

    /// Returns whether replay has found a location for the entry at `index` so far.
    pub fn is_located(&self, index: LogIndex) -> bool {
        self.slot(index).is_some() || self.copied.contains_key(&index)
    }

    /// Returns whether any entry after `index` is a configuration change.
    pub fn has_conf_change_after(&self, index: LogIndex) -> bool {
        let mut later = self.slots.iter().skip(index.0.saturating_sub(self.base.0) as usize);
        later.any(|slot| slot.kind() == EntryKind::ConfChange)
    }

    /// Returns the term of the entry at `index`, which may be the last trimmed entry.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.start.0 {
            return Some(self.start.1);
        }
        if index <= self.base || index > self.last() {
            return None;
        }

        let run = self.terms.partition_point(|(first, _)| *first <= index);
        Some(self.terms[run - 1].1)
    }

    pub fn terms(&self) -> Vec<(LogIndex, Term)> {
        self.terms.iter().copied().collect()
    }

    /// Returns the first and last index of each range of consecutive entries in segment `sequence`.
    pub fn ranges_in(&self, sequence: u64, live: &LiveCounts) -> Vec<(LogIndex, LogIndex)> {
        let mut found: Vec<(LogIndex, LogIndex)> = Vec::new();
        for (at, slot) in self.slots.iter().enumerate() {
            if live.sequence(*slot) != sequence {
                continue;
            }
            let index = LogIndex(self.base.0 + 1 + at as u64);
            match found.last_mut() {
                Some((_, last)) if last.next() == index => *last = index,
                _ => found.push((index, index)),
            }
        }
        found
    }

    /// Appends entries starting at `first`, which must directly follow the last index.
    pub fn append(
        &mut self,
        first: LogIndex,
        term: Term,
        slots: impl Iterator<Item = EntryLocation>,
        live: &mut LiveCounts,
    ) -> Result<(), &'static str> {
        if self.last().0.checked_add(1) != Some(first.0) {
            return Err(
                "new Raft entries that do not continue the log (they leave a gap or overlap \
                 existing entries)",
            );
        }

        if self.terms.back().is_none_or(|(_, newest)| *newest != term) {
            self.terms.push_back((first, term));
        }
        for slot in slots {
            live.add(slot);
            self.slots.push_back(slot);
        }
        Ok(())
    }

    /// Records the new location of an existing entry that was copied from an old segment to the end
    /// of the WAL.
    pub fn copy_forward(
        &mut self,
        index: LogIndex,
        term: Term,
        slot: EntryLocation,
        live: &mut LiveCounts,
    ) -> Result<(), &'static str> {
        if index <= self.start.0 || index > self.last() {
            return Err("a WAL record that relocates an entry that is not in the Raft log");
        }

        live.add(slot);
        let old = if index <= self.base {
            self.copied.insert(index, (term, slot)).map(|(_, old)| old)
        } else {
            if self.term(index) != Some(term) {
                return Err(
                    "a WAL record that relocates a Raft log entry but changes the entry's term",
                );
            }
            let at = (index.0 - self.base.0 - 1) as usize;
            Some(std::mem::replace(&mut self.slots[at], slot))
        };
        live.remove(old);
        Ok(())
    }

    /// Removes the entries from `from` on.
    pub fn truncate(&mut self, from: LogIndex, live: &mut LiveCounts) -> Result<(), &'static str> {
        if from <= self.start.0 || from > self.last() {
            return Err("a truncation outside the Raft log");
        }

        let left = from.0.saturating_sub(self.base.0 + 1) as usize;
        live.remove(self.slots.drain(left..));
        while self.terms.back().is_some_and(|(first, _)| *first >= from) {
            self.terms.pop_back();
        }

        // During replay, the truncation may reach entries that are known only from their copies.
        live.remove(self.copied.split_off(&from).into_values().map(|(_, slot)| slot));
        self.base = self.base.min(from.prev());
        Ok(())
    }

    /// Removes the entries up to and including `index`, whose term must be `term`.
    pub fn trim(
        &mut self,
        index: LogIndex,
        term: Term,
        live: &mut LiveCounts,
    ) -> Result<(), &'static str> {
        if index <= self.start.0 || index > self.last() {
            return Err("a compaction outside the Raft log");
        }
        if self.term(index).is_some_and(|known| known != term) {
            return Err(
                "a WAL record that compacts the Raft log but gives the wrong term for the \
                 last compacted entry",
            );
        }

        let needed = self.copied.split_off(&index.next());
        let gone = std::mem::replace(&mut self.copied, needed);
        live.remove(gone.into_values().map(|(_, slot)| slot));
        if index > self.base {
            live.remove(self.slots.drain(..(index.0 - self.base.0) as usize));
            self.base = index;
        }

        self.start = (index, term);
        self.trim_terms();

        if self.slots.is_empty() {
            // Free the buffers, since an empty log usually belongs to a quiesced group.
            (self.slots, self.terms) = Default::default();
        }
        Ok(())
    }

    /// Empties the log, which then continues after `index`.
    pub fn restart(&mut self, index: LogIndex, term: Term, live: &mut LiveCounts) {
        self.clear(live);
        self.start = (index, term);
        self.base = index;
    }

    /// Removes all entries, for example when the group is dropped.
    pub fn clear(&mut self, live: &mut LiveCounts) {
        live.remove(self.slots.drain(..));
        live.remove(std::mem::take(&mut self.copied).into_values().map(|(_, slot)| slot));
        self.terms.clear();
    }

    /// Completes the index after replay, by moving the entry locations in `copied` to the front of
    /// `slots`. If replay did not find some entry of the Raft log, the error is the index of the
    /// first such entry.
    pub fn finish(&mut self) -> Result<(), LogIndex> {
        let mut expected = self.start.0;
        for index in self.copied.keys() {
            if *index != expected.next() {
                return Err(expected.next());
            }
            expected = *index;
        }
        if expected != self.base {
            return Err(expected.next());
        }

        for (index, (term, slot)) in std::mem::take(&mut self.copied).into_iter().rev() {
            self.slots.push_front(slot);
            match self.terms.front_mut() {
                Some((first, newest)) if *newest == term => *first = index,
                _ => self.terms.push_front((index, term)),
            }
        }
        self.base = self.start.0;
        Ok(())
    }

    /// Makes `terms` start at the first entry that is left after a trim, which is `base + 1`.
    fn trim_terms(&mut self) {
        if self.slots.is_empty() {
            self.terms.clear();
            return;
        }

        let first = self.base.next();
        while self.terms.get(1).is_some_and(|(next, _)| *next <= first) {
            self.terms.pop_front();
        }
        self.terms[0].0 = first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::location::BYTES_MASK;

    fn slot(at: u64) -> EntryLocation {
        EntryLocation::new(1, at, 8, EntryKind::Command, 0)
    }

    /// Returns an index in which entries 5..=8 have no known location, and 9 and 10 have one.
    fn with_a_hole() -> (GroupIndex, LiveCounts) {
        let bounds = GroupBounds {
            group: GroupId(1),
            hard: HardState::default(),
            start: (LogIndex(4), Term(1)),
            last: LogIndex(8),
        };
        let (mut index, mut live) = (GroupIndex::of_bounds(&bounds), LiveCounts::new(1, 1));
        let seen = [slot(900), slot(1000)].into_iter();
        index.append(LogIndex(9), Term(3), seen, &mut live).unwrap();
        (index, live)
    }

    fn copy_forward(index: &mut GroupIndex, live: &mut LiveCounts, at: u64, term: u64) {
        index.copy_forward(LogIndex(at), Term(term), slot(at * 100), live).unwrap();
    }

    #[test]
    fn a_slot_is_small_and_keeps_what_it_is_told() {
        assert_eq!(size_of::<EntryLocation>(), 16);
        for kind in [EntryKind::Empty, EntryKind::Command, EntryKind::ConfChange] {
            let slot =
                EntryLocation::new(u64::from(u32::MAX) + 7, 12, BYTES_MASK as usize, kind, 5);
            assert_eq!((slot.offset(), slot.bytes(), slot.kind()), (12, (1 << 30) - 1, kind));
            let mut live = LiveCounts::new(u64::from(u32::MAX) - 3, u64::from(u32::MAX) + 9);
            assert_eq!(live.sequence(slot), u64::from(u32::MAX) + 7);
            live.add(slot);
            assert_eq!(live.oldest_needed(), u64::from(u32::MAX) + 7);
        }
    }

    #[test]
    fn copies_fill_the_hole_in_any_order() {
        let (mut index, mut live) = with_a_hole();
        for (at, term) in [(7, 2), (8, 2), (5, 1), (6, 2)] {
            copy_forward(&mut index, &mut live, at, term);
        }
        assert_eq!(index.finish(), Ok(()));
        let terms = [(5, 1), (6, 2), (9, 3)].map(|(i, t)| (LogIndex(i), Term(t)));
        assert_eq!(index.terms(), terms);
        assert_eq!(index.slot(LogIndex(5)), Some(slot(500)));
        assert_eq!((index.last(), live.count(1).entries), (LogIndex(10), 6));
    }

    #[test]
    fn an_entry_that_lies_nowhere_is_missed() {
        for (missing, copied) in [(5, vec![6, 7, 8]), (7, vec![5, 6, 8]), (8, vec![5, 6, 7])] {
            let (mut index, mut live) = with_a_hole();
            for at in copied {
                copy_forward(&mut index, &mut live, at, 2);
            }
            assert_eq!(index.finish(), Err(LogIndex(missing)));
        }
    }

    #[test]
    fn a_hole_is_trimmed_and_truncated_like_entries() {
        let (mut index, mut live) = with_a_hole();
        copy_forward(&mut index, &mut live, 5, 2);
        copy_forward(&mut index, &mut live, 7, 2);
        index.trim(LogIndex(6), Term(2), &mut live).unwrap();
        assert_eq!(live.count(1).entries, 3);
        index.truncate(LogIndex(8), &mut live).unwrap();
        assert_eq!((index.last(), live.count(1).entries), (LogIndex(7), 1));
        assert_eq!(index.finish(), Ok(()));
        assert_eq!(index.terms(), [(LogIndex(7), Term(2))]);
        index.append(LogIndex(8), Term(9), [slot(1)].into_iter(), &mut live).unwrap();
        index.restart(LogIndex(3), Term(1), &mut live);
        assert_eq!((index.last(), live.count(1)), (LogIndex(3), LiveCount::default()));
    }

    #[test]
    fn what_does_not_fit_the_log_is_refused() {
        let (mut index, mut live) = with_a_hole();
        let live = &mut live;
        assert!(index.append(LogIndex(12), Term(3), [slot(1)].into_iter(), live).is_err());
        assert!(index.append(LogIndex(10), Term(3), [slot(1)].into_iter(), live).is_err());
        assert!(index.truncate(LogIndex(4), live).is_err());
        assert!(index.truncate(LogIndex(11), live).is_err());
        assert!(index.trim(LogIndex(4), Term(1), live).is_err());
        assert!(index.trim(LogIndex(11), Term(3), live).is_err());
        assert!(index.trim(LogIndex(9), Term(2), live).is_err());
        assert!(index.copy_forward(LogIndex(4), Term(1), slot(1), live).is_err());
        assert!(index.copy_forward(LogIndex(10), Term(2), slot(1), live).is_err());
    }
}
