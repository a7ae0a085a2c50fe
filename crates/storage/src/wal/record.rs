//! Encoding and decoding of WAL records. The format is drawn in `wal/mod.rs`.
//!
//! Decoding never panics on file contents, and never allocates by a size read from the file. A
//! record's checksum is seeded with a value that depends on the segment and on the batch's offset.
//! A valid record is therefore invalid in any other batch or segment.

use super::location::EntryLocation;
use crate::types::{EntryKind, GroupId, HardState, LogIndex, NodeId, Term};
use crc32fast::Hasher;
use quorate_raft::types::variants::{Numbered, numbered};

/// Size of a record's head: length, checksum, kind and group.
pub(super) const RECORD_HEAD_BYTES: usize = 17;
/// Size of the fixed part of a run (a record of consecutive entries with one term): first index,
/// term and entry count.
pub(super) const RUN_FIXED_BYTES: usize = 20;
/// Size of the metadata that a record stores for each of its entries: kind, length and checksum.
pub(super) const RUN_ROW_BYTES: usize = 9;
/// Size of the start of a record that holds log entries: the record head, first index, term and
/// entry count. The per-entry metadata follows.
pub(super) const RUN_HEAD_BYTES: usize = RECORD_HEAD_BYTES + RUN_FIXED_BYTES;
/// Maximum bytes that an entry needs on disk besides its data. It needs that many when it is the
/// only entry in its record, and the record's metadata is stored twice.
pub(super) const ENTRY_OVERHEAD_MAX: usize = 2 * (RUN_HEAD_BYTES + RUN_ROW_BYTES);
/// Maximum log index. No real log reaches it, and it leaves enough headroom that index arithmetic
/// cannot overflow.
pub(super) const INDEX_MAX: u64 = 1 << 60;
/// Maximum size in bytes of an entry's data. `EntryLocation` has only 30 bits for the length,
/// because it packs the length and the entry's kind into one `u32`.
pub(super) const ENTRY_DATA_BYTES_MAX: usize = (1 << 30) - 1;

/// Returns the CRC32 of the concatenated `parts`, starting from `seed`.
pub(super) fn checksum(seed: u32, parts: &[&[u8]]) -> u32 {
    let mut hasher = Hasher::new_with_initial(seed);
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize()
}

/// Reads a little-endian `u64` at offset `at`. The caller must have checked the length.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("the length was checked"))
}

/// Reads a little-endian `u32` at offset `at`. The caller must have checked the length.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("the length was checked"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    HardState,
    /// Entries that continue the Raft log.
    Append,
    /// Like `Append`, but the batch's mirror also holds the entries' data (see `mirror`).
    AppendTwice,
    /// Copies of existing entries, moved forward from an old segment. Never truncates the Raft log.
    Copied,
    /// Removes the entries from the given index on.
    Truncate,
    LogStart,
    Trim,
    DropGroup,
    /// The segments before the given sequence number are no longer needed.
    Release,
    /// Ends the segment, and states that the next segment exists.
    Seal,
    /// Ends the batch, with a checksum over all its records.
    Commit,
}

numbered!(Kind {
    1 => HardState,
    2 => Append,
    3 => Copied,
    4 => Truncate,
    5 => LogStart,
    6 => Trim,
    7 => DropGroup,
    8 => Release,
    9 => Seal,
    10 => Commit,
    11 => AppendTwice,
});

impl Kind {
    /// Returns whether a record of this kind holds log entries.
    pub fn has_entries(self) -> bool {
        matches!(self, Kind::Append | Kind::AppendTwice | Kind::Copied)
    }
}

/// Returns the 17-byte head of a record, and the record's checksum.
///
/// `covered` is the part of the payload to checksum. For most records that is the whole payload. A
/// record that holds log entries leaves out their data, because it stores a separate checksum for
/// each entry.
pub(super) fn record_head(
    seed: u32,
    kind: Kind,
    group: GroupId,
    payload_bytes: usize,
    covered: &[&[u8]],
) -> ([u8; RECORD_HEAD_BYTES], u32) {
    let length = u32::try_from(payload_bytes).expect("a batch is bounded well below 4 GiB");
    let mut head = [0; RECORD_HEAD_BYTES];
    head[0..4].copy_from_slice(&length.to_le_bytes());
    head[8] = kind.number();
    head[9..17].copy_from_slice(&group.0.to_le_bytes());

    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(&head[0..4]);
    hasher.update(&head[8..17]);
    for part in covered {
        hasher.update(part);
    }
    let crc = hasher.finalize();
    head[4..8].copy_from_slice(&crc.to_le_bytes());
    (head, crc)
}

/// Appends to `out` the table that precedes the entries' data in a WAL record. The table holds the
/// first index, the term and the entry count, and then each entry's kind, length and checksum.
pub(super) fn put_run_table<'a>(
    out: &mut Vec<u8>,
    first: LogIndex,
    term: Term,
    rows: impl ExactSizeIterator<Item = (EntryKind, &'a [u8])>,
) {
    let count = u32::try_from(rows.len()).expect("a batch holds fewer entries than 2^32");
    out.extend_from_slice(&first.0.to_le_bytes());
    out.extend_from_slice(&term.0.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());

    for (kind, data) in rows {
        assert!(data.len() <= ENTRY_DATA_BYTES_MAX, "an entry of {} bytes", data.len());
        out.push(kind.number());
        out.extend_from_slice(&(data.len() as u32).to_le_bytes());
        out.extend_from_slice(&crc32fast::hash(data).to_le_bytes());
    }
}

/// A record whose checksum is verified, but whose payload is not yet decoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct RawRecord<'a> {
    pub kind: Kind,
    pub group: GroupId,
    pub payload: &'a [u8],
    /// Offset of the payload in the segment.
    pub payload_at: usize,
    pub crc: u32,
}

impl<'a> RawRecord<'a> {
    /// Parses the record at `at`, which must end at or before `end`. Verifies the record's
    /// checksum, but not those of entry data. `end` must not exceed `bytes.len()`.
    pub fn parse(
        bytes: &'a [u8],
        at: usize,
        end: usize,
        seed: u32,
    ) -> Result<RawRecord<'a>, &'static str> {
        if end - at < RECORD_HEAD_BYTES {
            return Err("a truncated record");
        }
        let length = u32_at(bytes, at) as usize;
        let crc = u32_at(bytes, at + 4);
        let payload_at = at + RECORD_HEAD_BYTES;
        if length > end - payload_at {
            return Err("a record longer than its batch");
        }

        let kind = Kind::of_number(bytes[at + 8]).ok_or("a record of unknown kind")?;
        let group = GroupId(u64_at(bytes, at + 9));
        let payload = &bytes[payload_at..payload_at + length];

        let covered = if kind.has_entries() { run_covered_bytes(payload)? } else { payload.len() };
        let head = [&bytes[at..at + 4], &bytes[at + 8..payload_at], &payload[..covered]];
        if checksum(seed, &head) != crc {
            return Err("a record with a wrong checksum");
        }
        Ok(RawRecord { kind, group, payload, payload_at, crc })
    }

    /// Returns the offset of the next record.
    pub fn end(&self) -> usize {
        self.payload_at + self.payload.len()
    }
}

/// For a record that holds log entries, returns the length of the payload before the entries' data.
/// The record's checksum covers only that part.
pub(super) fn run_covered_bytes(payload: &[u8]) -> Result<usize, &'static str> {
    if payload.len() < RUN_FIXED_BYTES {
        return Err("a truncated entry list");
    }
    let count = u32_at(payload, 16) as usize;
    let covered = count.checked_mul(RUN_ROW_BYTES).and_then(|t| t.checked_add(RUN_FIXED_BYTES));
    covered
        .filter(|c| *c <= payload.len())
        .ok_or("a WAL record that declares more Raft log entries than it can hold")
}

/// A decoded record.
#[derive(Clone, Copy, Debug)]
pub(super) enum DecodedRecord<'a> {
    HardState { group: GroupId, hard: HardState },
    Append { group: GroupId, run: Run<'a> },
    Copied { group: GroupId, run: Run<'a> },
    Truncate { group: GroupId, from: LogIndex },
    LogStart { group: GroupId, index: LogIndex, term: Term },
    Trim { group: GroupId, index: LogIndex, term: Term },
    DropGroup { group: GroupId },
    Release { oldest: u64 },
    Seal { next: u64 },
    Commit { sum: u32 },
}

impl<'a> DecodedRecord<'a> {
    pub fn decode(raw: &RawRecord<'a>) -> Result<DecodedRecord<'a>, &'static str> {
        let (group, payload) = (raw.group, raw.payload);
        let words = |count: usize| {
            if payload.len() == count * 8 { Ok(()) } else { Err("a record of the wrong length") }
        };

        Ok(match raw.kind {
            Kind::HardState => {
                words(3)?;
                let hard = HardState {
                    term: Term(u64_at(payload, 0)),
                    vote: NodeId(u64_at(payload, 8)),
                    commit: LogIndex(u64_at(payload, 16)),
                };
                DecodedRecord::HardState { group, hard }
            }
            Kind::Append | Kind::AppendTwice => {
                DecodedRecord::Append { group, run: Run::decode(raw)? }
            }
            Kind::Copied => DecodedRecord::Copied { group, run: Run::decode(raw)? },
            Kind::Truncate => {
                words(1)?;
                DecodedRecord::Truncate { group, from: LogIndex(u64_at(payload, 0)) }
            }
            Kind::LogStart | Kind::Trim => {
                words(2)?;
                let (index, term) = (LogIndex(u64_at(payload, 0)), Term(u64_at(payload, 8)));
                if index.0 > INDEX_MAX {
                    return Err("a WAL record with a Raft log index that is too large");
                }
                match raw.kind {
                    Kind::Trim => DecodedRecord::Trim { group, index, term },
                    _ => DecodedRecord::LogStart { group, index, term },
                }
            }
            Kind::DropGroup => {
                words(0)?;
                DecodedRecord::DropGroup { group }
            }
            Kind::Release => {
                words(1)?;
                DecodedRecord::Release { oldest: u64_at(payload, 0) }
            }
            Kind::Seal => {
                words(1)?;
                DecodedRecord::Seal { next: u64_at(payload, 0) }
            }
            Kind::Commit => {
                if payload.len() != 4 {
                    return Err(
                        "a batch of WAL records whose checksum record has the wrong length",
                    );
                }
                DecodedRecord::Commit { sum: u32_at(payload, 0) }
            }
        })
    }
}

/// Consecutive entries of one group and one term.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run<'a> {
    pub first: LogIndex,
    pub term: Term,
    /// Whether the batch's mirror holds the entries' data too.
    pub is_stored_twice: bool,
    rows: &'a [[u8; RUN_ROW_BYTES]],
    data: &'a [u8],
    /// Offset of `data` in the segment.
    data_at: usize,
}

impl<'a> Run<'a> {
    fn decode(raw: &RawRecord<'a>) -> Result<Run<'a>, &'static str> {
        let covered = run_covered_bytes(raw.payload)?;
        let (rows, rest) = raw.payload[RUN_FIXED_BYTES..covered].as_chunks::<RUN_ROW_BYTES>();
        assert!(rest.is_empty(), "the table is a whole number of rows");
        let run = Run {
            first: LogIndex(u64_at(raw.payload, 0)),
            term: Term(u64_at(raw.payload, 8)),
            is_stored_twice: raw.kind == Kind::AppendTwice,
            rows,
            data: &raw.payload[covered..],
            data_at: raw.payload_at + covered,
        };

        if run.first == LogIndex::ZERO || rows.is_empty() {
            return Err("an empty entry list");
        }
        if run.first.0.saturating_add(rows.len() as u64) > INDEX_MAX {
            return Err("a WAL record whose Raft log entries exceed the maximum log index");
        }

        // The entries' lengths must add up to the data, because `slots` relies on them.
        let mut left = run.data.len();
        for row in rows {
            let bytes = u32_at(row, 1) as usize;
            EntryKind::of_number(row[0]).ok_or("an entry of unknown kind")?;
            left = left
                .checked_sub(bytes)
                .ok_or("a WAL record that ends in the middle of a Raft log entry")?;
            if bytes > ENTRY_DATA_BYTES_MAX {
                return Err("an oversized entry");
            }
        }
        if left == 0 {
            Ok(run)
        } else {
            Err("a WAL record with extra bytes after its last Raft log entry")
        }
    }

    /// Returns the segment offsets of the entries' data.
    pub fn data_range(&self) -> std::ops::Range<usize> {
        self.data_at..self.data_at + self.data.len()
    }

    /// Returns the location of each entry, in order. `sequence` is the segment's sequence number.
    pub fn slots(&self, sequence: u64) -> impl Iterator<Item = EntryLocation> + use<'a> {
        let mut at = self.data_at;
        self.rows.iter().map(move |row| {
            let bytes = u32_at(row, 1) as usize;
            let kind = EntryKind::of_number(row[0]).expect("checked when the run was decoded");
            let slot = EntryLocation::new(sequence, at as u64, bytes, kind, u32_at(row, 5));
            at += bytes;
            slot
        })
    }
}
