//! `EntryLocation`: where an entry's data is in the WAL, packed into 16 bytes.

use crate::types::{Entry, EntryKind, LogIndex, Term};
use quorate_raft::types::variants::Numbered;
use std::ops::Range;

/// The location of one entry's data in the WAL, with its kind and checksum. Reading the entry
/// therefore needs only its data from the file, and not the record around it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    /// The low 32 bits of the segment's sequence number. `LiveCounts::sequence` restores the rest.
    pub segment: u32,
    offset: u32,
    /// Length in the low 30 bits, kind in the high two.
    bytes_and_kind: u32,
    pub crc: u32,
}

pub(super) const BYTES_MASK: u32 = (1 << 30) - 1;

impl EntryLocation {
    pub fn new(
        sequence: u64,
        offset: u64,
        bytes: usize,
        kind: EntryKind,
        crc: u32,
    ) -> EntryLocation {
        let offset = u32::try_from(offset).expect("a segment is shorter than 4 GiB");
        let bytes = u32::try_from(bytes).expect("an entry is shorter than 1 GiB");
        assert!(bytes <= BYTES_MASK, "an entry of {bytes} bytes");
        let kind = u32::from(kind.number());
        EntryLocation { segment: sequence as u32, offset, bytes_and_kind: bytes | kind << 30, crc }
    }

    /// Returns the location of a copy of the data at `offset` of the same segment.
    pub fn moved_to(self, offset: usize) -> EntryLocation {
        let offset = u32::try_from(offset).expect("a segment is shorter than 4 GiB");
        EntryLocation { offset, ..self }
    }

    /// Returns the offsets of the entry's data in its segment.
    pub fn range(self) -> Range<usize> {
        self.offset() as usize..self.end() as usize
    }

    /// Returns whether the entry's data passes its checksum, given the contents of its segment.
    pub fn is_intact(self, segment: &[u8]) -> bool {
        crc32fast::hash(&segment[self.range()]) == self.crc
    }

    pub fn offset(self) -> u64 {
        u64::from(self.offset)
    }

    pub fn bytes(self) -> usize {
        (self.bytes_and_kind & BYTES_MASK) as usize
    }

    pub fn end(self) -> u64 {
        self.offset() + self.bytes() as u64
    }

    pub fn kind(self) -> EntryKind {
        let kind = (self.bytes_and_kind >> 30) as u8;
        EntryKind::of_number(kind).expect("a slot was made for a kind")
    }

    /// Returns the entry's size as `Entry::cost` measures it: its data plus a fixed overhead.
    pub fn cost(self) -> usize {
        let empty = Entry {
            term: Term::ZERO,
            index: LogIndex::ZERO,
            kind: EntryKind::Empty,
            data: bytes::Bytes::new(),
        };
        empty.cost() + self.bytes()
    }
}
