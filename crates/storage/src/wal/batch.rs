//! Encoding and validation of WAL batches. A batch is written with one call and made durable with
//! one sync, and it is recovered either in full or not at all.
//!
//! A batch consists of a fixed-size *head*, the records, and a final commit record. Batches start
//! at multiples of 8 bytes, and a head is recognizable by itself. Recovery can therefore find the
//! batches that follow damaged data.

use super::location::EntryLocation;
use super::record::{
    DecodedRecord, Kind, RECORD_HEAD_BYTES, RUN_FIXED_BYTES, RUN_ROW_BYTES, RawRecord, Run,
    checksum, put_run_table, record_head, u32_at, u64_at,
};
use crate::types::{Entry, GroupId};
use bytes::Bytes;
use crc32fast::Hasher;
use quorate_raft::buggify;
use quorate_raft::types::variants::Numbered as _;
use std::ops::Range;

pub(super) const HEAD_MAGIC: u32 = 0x4843_5442; // "BTCH"
/// The magic number that replaces `HEAD_MAGIC` when recovery finds damaged entries in the WAL's
/// last batch, and cannot tell whether that batch was ever synced.
pub(super) const UNCONFIRMED_MAGIC: u32 = 0x5543_5442; // "BTCU"
/// The magic number in the trailer that ends a mirror. A mirror is the second copy of a batch's
/// metadata.
pub(super) const MIRROR_MAGIC: u32 = 0x5252_494d; // "MIRR"
pub(super) const HEAD_BYTES: usize = 24;
pub(super) const COMMIT_BYTES: usize = RECORD_HEAD_BYTES + 4;
/// Alignment of batches in a segment, in bytes.
pub(super) const ALIGN: usize = 8;
/// Size of a disk block, the unit in which the operating system writes a file.
pub(super) const BLOCK_BYTES: u64 = 4096;
/// Maximum size of a batch's head, commit record and padding.
pub(super) const FRAME_BYTES_MAX: usize = HEAD_BYTES + COMMIT_BYTES + ALIGN - 1;
/// Size of a batch that holds only a seal, the record that ends a segment. Every segment reserves
/// space for one.
pub(super) const SEAL_BATCH_BYTES: u64 =
    (HEAD_BYTES + RECORD_HEAD_BYTES + 8 + COMMIT_BYTES).next_multiple_of(ALIGN) as u64;
/// Entry data of at least this size is passed to the vectored write without copying. Smaller data
/// is copied into the batch's buffer, which is cheaper than an extra I/O vector.
const GATHER_BYTES: usize = 16 << 10;

/// Returns the seed for the checksums of the batch at offset `at`.
pub(super) fn batch_seed(segment_seed: u32, at: usize) -> u32 {
    checksum(segment_seed, &[&(at as u64).to_le_bytes()])
}

/// Encodes one batch. It knows the batch's offset in the segment, so it can return the location of
/// each entry.
pub(super) struct BatchWriter {
    sequence: u64,
    at: u64,
    number: u64,
    seed: u32,
    /// The encoded batch, except for the large entry data in `gathered`. It starts with space for
    /// the batch's head, which `finish` fills in.
    buffer: Vec<u8>,
    /// Large entry data that is written without copying. Each pair is the position in `buffer` at
    /// which the data belongs, and the data.
    gathered: Vec<(usize, Bytes)>,
    gathered_bytes: usize,
    /// The parts of `buffer` that hold entries' data.
    data: Vec<Range<usize>>,
    /// The data of the entries that the mirror holds too.
    mirrored_data: Vec<u8>,
    /// Running checksum over the checksums of all records so far.
    sum: Hasher,
    /// The locations of the entries that the last `put_run` added.
    slots: Vec<EntryLocation>,
}

impl BatchWriter {
    pub fn new(
        mut buffer: Vec<u8>,
        sequence: u64,
        segment_seed: u32,
        at: u64,
        number: u64,
    ) -> BatchWriter {
        assert!(at.is_multiple_of(ALIGN as u64), "a batch at {at}");
        let seed = batch_seed(segment_seed, at as usize);
        buffer.clear();
        buffer.resize(HEAD_BYTES, 0);

        BatchWriter {
            sequence,
            at,
            number,
            seed,
            buffer,
            gathered: Vec::new(),
            gathered_bytes: 0,
            data: Vec::new(),
            mirrored_data: Vec::new(),
            sum: Hasher::new_with_initial(seed),
            slots: Vec::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.buffer.len() == HEAD_BYTES
    }

    fn bytes(&self) -> usize {
        self.buffer.len() + self.gathered_bytes
    }

    pub fn put(&mut self, kind: Kind, group: GroupId, words: &[u64]) {
        let mut payload = [0; 24];
        for (at, word) in words.iter().enumerate() {
            payload[at * 8..at * 8 + 8].copy_from_slice(&word.to_le_bytes());
        }
        self.put_payload(kind, group, &payload[..words.len() * 8]);
    }

    fn put_payload(&mut self, kind: Kind, group: GroupId, payload: &[u8]) {
        let (head, crc) = record_head(self.seed, kind, group, payload.len(), &[payload]);
        self.sum.update(&crc.to_le_bytes());
        self.buffer.extend_from_slice(&head);
        self.buffer.extend_from_slice(payload);
    }

    /// Adds one record for `run`, whose entries must be consecutive and have the same term. Returns
    /// their locations.
    pub fn put_run(&mut self, kind: Kind, group: GroupId, run: &[Entry]) -> &[EntryLocation] {
        assert!(run.windows(2).all(|w| w[0].index.next() == w[1].index), "a run with a gap");
        assert!(run.windows(2).all(|w| w[0].term == w[1].term), "a run of two terms");

        // The record's head holds the table's checksum, so leave space for it and fill it in last.
        let head_at = self.buffer.len();
        let table_at = head_at + RECORD_HEAD_BYTES;
        self.buffer.resize(table_at, 0);
        let rows = run.iter().map(|e| (e.kind, &e.data[..]));
        put_run_table(&mut self.buffer, run[0].index, run[0].term, rows);
        let table = &self.buffer[table_at..];
        let data_bytes: usize = run.iter().map(|e| e.data.len()).sum();
        let (head, crc) = record_head(self.seed, kind, group, table.len() + data_bytes, &[table]);
        self.sum.update(&crc.to_le_bytes());

        let first_row_at = table_at + RUN_FIXED_BYTES;
        self.slots.clear();
        let first_data_at = self.buffer.len();
        for (row, entry) in run.iter().enumerate() {
            let crc = u32_at(&self.buffer, first_row_at + row * RUN_ROW_BYTES + 5);
            let data_at = self.at + self.bytes() as u64;
            let bytes = entry.data.len();
            self.slots.push(EntryLocation::new(self.sequence, data_at, bytes, entry.kind, crc));
            if bytes < buggify::limit("wal-gather", GATHER_BYTES, 64) {
                self.buffer.extend_from_slice(&entry.data);
            } else {
                self.gathered.push((self.buffer.len(), entry.data.clone()));
                self.gathered_bytes += bytes;
            }
        }

        if kind == Kind::AppendTwice {
            self.mirrored_data.reserve(data_bytes);
            for entry in run {
                self.mirrored_data.extend_from_slice(&entry.data);
            }
        }

        self.data.push(first_data_at..self.buffer.len());
        self.buffer[head_at..table_at].copy_from_slice(&head);
        &self.slots
    }

    /// Returns the padding that would extend the batch to the end of its last block, if a next batch
    /// of the same size would not fit there. That batch then need not write this block again.
    pub fn useful_padding(&self, block_bytes: u64) -> u64 {
        let bytes = (self.bytes() + COMMIT_BYTES).next_multiple_of(ALIGN) as u64;
        let rest = (self.at + bytes).next_multiple_of(block_bytes) - (self.at + bytes);
        if rest < bytes { rest } else { 0 }
    }

    /// Adds the commit record, aligns the batch, and fills in the head.
    pub fn finish(self) -> FinishedBatch {
        self.finish_padded(0)
    }

    /// Like `finish`, and appends `padding` zeros.
    pub fn finish_padded(mut self, padding: u64) -> FinishedBatch {
        assert!(!self.is_empty(), "a batch without records");
        let sum = self.sum.clone().finalize();
        self.put_payload(Kind::Commit, GroupId(0), &sum.to_le_bytes());

        let unpadded = self.buffer.len();
        let bytes = (self.bytes() + padding as usize).next_multiple_of(ALIGN);
        self.buffer.resize(bytes - self.gathered_bytes, 0);

        let head = marker(HEAD_MAGIC, self.seed, self.number, bytes as u64);
        self.buffer[..HEAD_BYTES].copy_from_slice(&head);

        let BatchWriter { buffer, gathered, data, mirrored_data, .. } = self;
        FinishedBatch { buffer, gathered, data, mirrored_data, unpadded, bytes: bytes as u64 }
    }
}

/// Encodes a *marker*: either the head of a batch, or the trailer that ends the second copy of the
/// batch's metadata (its mirror). A marker has its own checksum, so it can be recognized even if
/// the bytes around it are damaged.
pub(super) fn marker(magic: u32, seed: u32, number: u64, bytes: u64) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[0..4].copy_from_slice(&magic.to_le_bytes());
    head[8..16].copy_from_slice(&number.to_le_bytes());
    head[16..24].copy_from_slice(&bytes.to_le_bytes());
    let crc = head_checksum(seed, &head);
    head[4..8].copy_from_slice(&crc.to_le_bytes());
    head
}

/// Returns the checksum of a batch's 24-byte head, excluding the checksum field.
pub(super) fn head_checksum(seed: u32, head: &[u8]) -> u32 {
    checksum(seed, &[&head[0..4], &head[8..24]])
}

/// A finished batch, ready to be written.
pub(super) struct FinishedBatch {
    pub buffer: Vec<u8>,
    gathered: Vec<(usize, Bytes)>,
    /// The parts of `buffer` that hold entries' data.
    data: Vec<Range<usize>>,
    /// The data of the entries that the mirror holds too.
    pub mirrored_data: Vec<u8>,
    /// Length of `buffer` without the padding.
    unpadded: usize,
    pub bytes: u64,
}

impl FinishedBatch {
    /// Returns the batch's bytes without the entries' data and the padding.
    pub fn metadata(&self) -> Vec<u8> {
        without(&self.buffer, 0..self.unpadded, self.data.iter().cloned())
    }

    /// Returns the batch's buffers in order, for one vectored write.
    pub fn slices(&self) -> Vec<&[u8]> {
        let mut slices = Vec::with_capacity(self.gathered.len() * 2 + 1);
        let mut from = 0;
        for (before, data) in &self.gathered {
            if *before > from {
                slices.push(&self.buffer[from..*before]);
            }
            slices.push(data);
            from = *before;
        }
        slices.push(&self.buffer[from..]);
        slices
    }
}

/// Where and why a batch is not valid.
#[derive(Clone, Copy, Debug)]
pub(super) struct Invalid {
    pub offset: usize,
    pub what: &'static str,
}

/// The position of a batch whose metadata is verified. The entries' data has separate checksums.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValidBatch {
    /// Offset of the batch's head.
    pub at: usize,
    commit_at: usize,
    seed: u32,
    /// Offset of the next batch.
    pub end: usize,
    /// Whether an earlier recovery marked this batch as possibly never synced. Recovery does that
    /// if the WAL's last batch has damaged entries that a torn write could explain.
    pub is_unconfirmed: bool,
}

impl ValidBatch {
    /// Validates the metadata of the batch at offset `at` of the segment `bytes`. It must be
    /// complete and have the batch number `number`.
    pub fn check(
        bytes: &[u8],
        segment_seed: u32,
        at: usize,
        number: u64,
    ) -> Result<ValidBatch, Invalid> {
        let invalid = |offset, what| Invalid { offset, what };
        let Some((magic @ (HEAD_MAGIC | UNCONFIRMED_MAGIC), found, length)) =
            marker_at(bytes, segment_seed, at)
        else {
            return Err(invalid(at, "no batch header"));
        };
        if found != number {
            return Err(invalid(at, "a batch of WAL records with the wrong sequence number"));
        }

        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let smallest = HEAD_BYTES + COMMIT_BYTES;
        if length < smallest || length > bytes.len() - at || !length.is_multiple_of(ALIGN) {
            return Err(invalid(at + 16, "a batch with an invalid length"));
        }

        let seed = batch_seed(segment_seed, at);
        let end = at + length;
        let mut sum = Hasher::new_with_initial(seed);
        let mut next = at + HEAD_BYTES;
        loop {
            let raw =
                RawRecord::parse(bytes, next, end, seed).map_err(|what| invalid(next, what))?;
            let record = DecodedRecord::decode(&raw).map_err(|what| invalid(next, what))?;
            if let DecodedRecord::Commit { sum: expected } = record {
                if sum.finalize() != expected {
                    return Err(invalid(next, "a batch of WAL records that fails its checksum"));
                }
                if end - raw.end() >= BLOCK_BYTES as usize {
                    return Err(invalid(raw.end(), "extra data after a commit record"));
                }
                let is_unconfirmed = magic == UNCONFIRMED_MAGIC;
                return Ok(ValidBatch { at, commit_at: next, seed, end, is_unconfirmed });
            }

            sum.update(&raw.crc.to_le_bytes());
            next = raw.end();
        }
    }

    /// Returns the batch's records with their segment offsets, without the commit record. `bytes`
    /// must be the segment that was checked.
    pub fn records(self, bytes: &[u8]) -> impl Iterator<Item = (usize, DecodedRecord<'_>)> {
        let mut next = self.at + HEAD_BYTES;
        std::iter::from_fn(move || {
            if next >= self.commit_at {
                return None;
            }

            let at = next;
            let raw = RawRecord::parse(bytes, at, self.commit_at, self.seed);
            let raw = raw.expect("every record was parsed when the batch was checked");
            next = raw.end();
            Some((at, DecodedRecord::decode(&raw).expect("decoded when the batch was checked")))
        })
    }

    fn runs(self, bytes: &[u8]) -> impl Iterator<Item = Run<'_>> {
        self.records(bytes).filter_map(|(_, record)| match record {
            DecodedRecord::Append { run, .. } | DecodedRecord::Copied { run, .. } => Some(run),
            _ => None,
        })
    }

    /// Returns whether this is the batch that ends its segment.
    pub fn is_seal(self, bytes: &[u8]) -> bool {
        bytes[self.at + HEAD_BYTES + 8] == Kind::Seal.number()
    }

    /// Returns the locations of the entries whose data fails its checksum.
    pub fn damaged_entries(self, bytes: &[u8], sequence: u64) -> Vec<EntryLocation> {
        let entries = self.runs(bytes).flat_map(|run| run.slots(sequence));
        entries.filter(|at| !at.is_intact(bytes)).collect()
    }

    /// Returns the locations of the entries whose data the mirror holds too, in file order.
    pub fn mirrored_entries(self, bytes: &[u8], sequence: u64) -> Vec<EntryLocation> {
        let runs = self.runs(bytes).filter(|run| run.is_stored_twice);
        runs.flat_map(|run| run.slots(sequence)).collect()
    }

    /// Returns the size of the largest entry's data.
    pub fn entry_bytes_max(self, bytes: &[u8], sequence: u64) -> usize {
        let entries = self.runs(bytes).flat_map(|run| run.slots(sequence));
        entries.map(|at| at.bytes()).max().unwrap_or(0)
    }

    /// Returns the batch's bytes without the entries' data and the padding.
    pub fn metadata(self, bytes: &[u8]) -> Vec<u8> {
        let data = self.runs(bytes).map(|run| run.data_range());
        without(bytes, self.at..self.commit_at + COMMIT_BYTES, data)
    }
}

/// Returns `bytes[whole]` without the ranges in `gaps`, which must be in ascending order.
fn without(bytes: &[u8], whole: Range<usize>, gaps: impl Iterator<Item = Range<usize>>) -> Vec<u8> {
    let mut kept = Vec::with_capacity(whole.len().min(1024));
    let mut from = whole.start;
    for gap in gaps {
        kept.extend_from_slice(&bytes[from..gap.start]);
        from = gap.end;
    }
    kept.extend_from_slice(&bytes[from..whole.end]);
    kept
}

/// Decodes the marker (a batch's head, or the trailer of its metadata copy) at offset `at`. Returns
/// its magic number, batch number and length, or `None` if it is not valid.
pub(super) fn marker_at(bytes: &[u8], segment_seed: u32, at: usize) -> Option<(u32, u64, u64)> {
    let marker = bytes.get(at..)?.get(..HEAD_BYTES)?;
    let magic = u32_at(marker, 0);
    let is_valid = matches!(magic, HEAD_MAGIC | UNCONFIRMED_MAGIC | MIRROR_MAGIC)
        && u32_at(marker, 4) == head_checksum(batch_seed(segment_seed, at), marker);
    is_valid.then(|| (magic, u64_at(marker, 8), u64_at(marker, 16)))
}

/// Searches a segment from offset `from` for a valid marker (a batch's head, or the trailer of its
/// metadata copy) with batch number `number` or higher. Returns the marker's offset.
///
/// A batch is written only after the previous one is durable. Finding such a marker therefore
/// proves that batch `number - 1` was durable, even if the marker's own batch is torn.
pub(super) fn find_marker(
    bytes: &[u8],
    segment_seed: u32,
    from: usize,
    number: u64,
) -> Option<usize> {
    (from.next_multiple_of(ALIGN)..bytes.len())
        .step_by(ALIGN)
        .find(|at| marker_at(bytes, segment_seed, *at).is_some_and(|(_, found, _)| found >= number))
}

/// Returns the head at offset `at` which proves that the batches before number `next` were synced.
pub(super) fn confirmation(segment_seed: u32, at: usize, next: u64) -> [u8; HEAD_BYTES] {
    marker(HEAD_MAGIC, batch_seed(segment_seed, at), next, 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{EntryKind, LogIndex, Term};

    fn entry(index: u64, data: &[u8]) -> Entry {
        Entry {
            term: Term(3),
            index: LogIndex(index),
            kind: EntryKind::Command,
            data: Bytes::copy_from_slice(data),
        }
    }

    fn batch(seed: u32, number: u64) -> Vec<u8> {
        let mut writer = BatchWriter::new(Vec::new(), 1, seed, 64, number);
        writer.put(Kind::HardState, GroupId(1), &[1, 2, 3]);
        writer.put_run(Kind::Append, GroupId(1), &[entry(1, b"one"), entry(2, &[7; 20_000])]);
        writer.put(Kind::Trim, GroupId(1), &[1, 3]);
        [vec![0; 64], writer.finish().slices().concat()].concat()
    }

    #[test]
    fn what_is_written_is_read_back() {
        let bytes = batch(9, 5);
        let valid = ValidBatch::check(&bytes, 9, 64, 5).unwrap();
        assert_eq!(valid.end, bytes.len());
        let records: Vec<_> = valid.records(&bytes).map(|(_, logged)| logged).collect();
        assert_eq!(records.len(), 3);
        let DecodedRecord::Append { run, .. } = records[1] else { panic!("{:?}", records[1]) };
        let slots: Vec<EntryLocation> = run.slots(1).collect();
        assert_eq!(slots.len(), 2);
        for (slot, data) in slots.iter().zip([&b"one"[..], &[7; 20_000]]) {
            assert_eq!(&bytes[slot.offset() as usize..slot.end() as usize], data);
            assert_eq!(slot.kind(), EntryKind::Command);
        }
    }

    #[test]
    fn the_writer_knows_where_entries_will_lie() {
        let mut writer = BatchWriter::new(Vec::new(), 1, 9, 64, 5);
        writer.put(Kind::DropGroup, GroupId(4), &[]);
        let run =
            [entry(1, &[1; 20_000]), entry(2, b""), entry(3, &[2; 10]), entry(4, &[3; 16_384])];
        let slots = writer.put_run(Kind::Append, GroupId(1), &run).to_vec();
        let bytes = [vec![0; 64], writer.finish().slices().concat()].concat();
        for (slot, entry) in slots.iter().zip(&run) {
            assert_eq!(&bytes[slot.offset() as usize..slot.end() as usize], &entry.data[..]);
        }
    }

    #[test]
    fn place_number_and_segment_are_part_of_every_checksum() {
        let bytes = batch(9, 5);
        assert!(ValidBatch::check(&bytes, 8, 64, 5).is_err(), "another segment");
        assert!(ValidBatch::check(&bytes, 9, 64, 6).is_err(), "another number");
        let moved = [vec![0; 8], bytes.clone()].concat();
        assert!(ValidBatch::check(&moved, 9, 72, 5).is_err(), "another place");
        assert_eq!(find_marker(&bytes, 9, 0, 5), Some(64));
        assert_eq!(find_marker(&bytes, 9, 0, 6), None);
        assert_eq!(find_marker(&moved, 9, 0, 5), None);
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let bytes = batch(9, 5);
        let padding = 7;
        for at in 64..bytes.len() - padding {
            let mut bad = bytes.clone();
            bad[at] ^= 1 << (at % 8);
            let checked = ValidBatch::check(&bad, 9, 64, 5);
            assert!(!checked.is_ok_and(|it| it.damaged_entries(&bad, 1).is_empty()), "byte {at}");
        }
        for length in 0..bytes.len() {
            assert!(ValidBatch::check(&bytes[..length], 9, 64, 5).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn two_attempts_at_one_batch_do_not_mix() {
        let attempt = |data: &[u8]| {
            let mut writer = BatchWriter::new(Vec::new(), 1, 9, 0, 5);
            writer.put(Kind::Trim, GroupId(1), &[u64::from(data[0]), 3]);
            writer.put_run(Kind::Append, GroupId(1), &[entry(2, data)]);
            writer.finish().slices().concat()
        };
        let (one, two) = (attempt(b"aaaa"), attempt(b"bbbb"));
        assert_eq!(one.len(), two.len());
        let mut whole = 0;
        for cut in 0..=one.len() {
            let mixed = [&one[..cut], &two[cut..]].concat();
            if ValidBatch::check(&mixed, 9, 0, 5)
                .is_ok_and(|it| it.damaged_entries(&mixed, 1).is_empty())
            {
                assert!(mixed == one || mixed == two, "cut at {cut}");
                whole += 1;
            }
        }
        assert!(whole >= 2);
    }
}
