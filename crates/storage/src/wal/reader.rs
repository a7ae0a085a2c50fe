//! Reading entries back from the WAL after the caller has evicted them from memory.

use super::index::GroupIndex;
use super::location::EntryLocation;
use super::segment::damage;
use super::{GroupLog, Wal};
use crate::io::reread::{Source, is_medium_error};
use crate::types::limits::LOG_CACHE_BYTES_MAX;
use crate::types::{Entry, GroupId, LogIndex, StorageError};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::probes::probe;

/// Maximum bytes of the WAL that are read with one call. Entries that are close together in a
/// segment are fetched with a single read, and share its buffer.
const SPAN_BYTES_MAX: u64 = 1 << 20;
/// Maximum gap in bytes between two entries that are fetched with a single read. It is enough to
/// bridge the framing between two batches, but rarely another group's entries. A larger gap would
/// waste memory, because the returned entries keep the whole read buffer alive, gaps included.
const GAP_BYTES_MAX: u64 = 256;

impl Wal {
    /// Reads a group's entries `from..=to_inclusive` and verifies their checksums. Stops before
    /// their total `Entry::cost` would exceed `bytes_max`, but always reads the first entry.
    ///
    /// Returns no entries if the Raft log does not contain `from`. That is not an error, because
    /// the log may have been trimmed or truncated after the read was requested.
    pub fn read(
        &self,
        group: GroupId,
        from: LogIndex,
        to_inclusive: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, StorageError> {
        let Some(index) = self.groups.get(&group) else { return Ok(Vec::new()) };

        let mut entries = Vec::new();
        let mut next = from;
        let mut left = bytes_max;
        while next <= to_inclusive && index.slot(next).is_some() {
            let span = self.span(index, next, to_inclusive, left, entries.is_empty());
            if span.is_empty() {
                break;
            }

            let cost: usize = span.iter().map(|slot| slot.cost()).sum();
            left = left.saturating_sub(cost);
            self.read_span(index, next, &span, &mut entries)?;
            next = LogIndex(next.0 + span.len() as u64);
        }
        Ok(entries)
    }

    /// Returns the locations of consecutive entries, starting at index `from`, that are close
    /// enough together for a single read and fit in `bytes_max`. With `at_least_one`, the first
    /// entry is included whatever its size.
    fn span(
        &self,
        index: &GroupIndex,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
        at_least_one: bool,
    ) -> Vec<EntryLocation> {
        let mut span: Vec<EntryLocation> = Vec::new();
        let mut left = bytes_max;
        let mut next = from;
        while next <= to {
            let Some(slot) = index.slot(next) else { break };
            if slot.cost() > left && !(at_least_one && span.is_empty()) {
                break;
            }
            if let (Some(first), Some(last)) = (span.first(), span.last()) {
                let near = self.live.sequence(slot) == self.live.sequence(*last)
                    && slot.offset() >= last.end()
                    && slot.offset() - last.end() <= GAP_BYTES_MAX
                    && slot.end() - first.offset()
                        <= buggify::limit("wal-read-span", SPAN_BYTES_MAX, 512);
                if !near {
                    break;
                }
            }

            left = left.saturating_sub(slot.cost());
            span.push(slot);
            next = next.next();
        }
        span
    }

    fn read_span(
        &self,
        index: &GroupIndex,
        from: LogIndex,
        span: &[EntryLocation],
        entries: &mut Vec<Entry>,
    ) -> Result<(), StorageError> {
        let (first, last) = (span[0], span[span.len() - 1]);
        let segment = self.segment(self.live.sequence(first));
        let mut bytes = vec![0; (last.end() - first.offset()) as usize];
        if !bytes.is_empty() {
            match Source::Cache.read_twice(&*segment.file, &mut bytes, first.offset()) {
                // A sector is unreadable, but it may lie in a gap between the entries. Read the
                // entries one by one to avoid the gaps.
                Err(error) if is_medium_error(&error) && span.len() > 1 => {
                    probe("repair/wal-read-avoids-bad-sector");
                    for (at, slot) in (from.0..).map(LogIndex).zip(span) {
                        self.read_span(index, at, &[*slot], entries)?;
                    }
                    return Ok(());
                }
                read => read?,
            }
        }

        let bytes = Bytes::from(bytes);
        for (at, slot) in span.iter().enumerate() {
            let start = (slot.offset() - first.offset()) as usize;
            let data = bytes.slice(start..start + slot.bytes());
            let crc = crc32fast::hash(&data);
            if crc != slot.crc {
                let expected = format!("an entry with checksum {:08x}", slot.crc);
                return Err(damage(&segment.path, slot.offset(), expected, format!("{crc:08x}")));
            }

            let position = LogIndex(from.0 + at as u64);
            let term = index.term(position).expect("a log knows the term of its every entry");
            entries.push(Entry { term, index: position, kind: slot.kind(), data });
        }
        Ok(())
    }

    /// Returns a group's Raft log, with as many of the newest entries as a replica caches. They
    /// all come after the last damaged entry.
    pub(super) fn group_log(&self, group: GroupId) -> Result<GroupLog, StorageError> {
        let index = &self.groups[&group];
        let (start, last) = (index.start(), index.last());

        let mut first = last.next();
        let mut left = LOG_CACHE_BYTES_MAX;
        while let Some(slot) = index.slot(first.prev()) {
            let is_damaged =
                self.damaged.get(&(group, first.prev())).is_some_and(|it| it.0 == slot);
            if is_damaged || slot.cost() > left {
                break;
            }
            left -= slot.cost();
            first = first.prev();
        }

        let tail = match self.read(group, first, last, usize::MAX) {
            // Recovery reads an unreadable sector as zeros, so it finds no damage if the entry's
            // data in that sector was all zeros. Cache no entries then. The damage is reported when
            // the entry is next read.
            Err(error) if is_medium_error(&error) => Vec::new(),
            tail => tail?,
        };

        let is_whole = tail.is_empty() || tail.len() as u64 == last.next().0 - first.0;
        assert!(is_whole, "the tail of group {group} is incomplete");
        Ok(GroupLog { hard: index.hard, start, last, terms: index.terms(), tail })
    }
}
