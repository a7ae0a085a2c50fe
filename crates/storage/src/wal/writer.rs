//! Writing the WAL: appending a batch, syncing it, and rotating to the next segment.

use super::batch::{
    BLOCK_BYTES, BatchWriter, FRAME_BYTES_MAX, FinishedBatch, HEAD_BYTES, SEAL_BATCH_BYTES,
};
use super::index::{GroupIndex, LiveCounts};
use super::mirror::{self, SEAL_MIRROR_BYTES};
use super::record::{
    ENTRY_DATA_BYTES_MAX, INDEX_MAX, Kind, RECORD_HEAD_BYTES, RUN_HEAD_BYTES, RUN_ROW_BYTES,
};
use super::recycle::SpareSegments;
use super::segment::{
    BASE_FORMAT, Header, MIRRORED_DATA_FORMAT, MIRRORED_FORMAT, PADDED_FORMAT, SEGMENT_BYTES_MAX,
    Segment, segment_name, sequence_of_name,
};
use super::torn;
use super::{Batch, Record, Wal, WalIdentity, WalOptions};
use crate::io::{Disk, OpenMode, SECTOR_BYTES};
use crate::types::group_map::GroupMap;
use crate::types::{Entry, GroupId, LogIndex, StorageError};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

/// Maximum size of a batch. The caller's limits on queued proposals and bytes in flight keep
/// batches far smaller, so exceeding this is a bug in the caller.
const BATCH_BYTES_MAX: u64 = 2 << 30;
/// An encoding buffer that has grown beyond this size is freed instead of reused.
const BUFFER_KEPT_BYTES_MAX: usize = 4 << 20;
/// Size in bytes of a whole release record, the record that names the oldest segment still needed.
const RELEASE_RECORD_BYTES: usize = RECORD_HEAD_BYTES + 8;

/// Entries of one group that are being copied from an old segment to the end of the WAL.
pub(super) struct Copies {
    pub group: GroupId,
    pub entries: Vec<Entry>,
}

/// The contents of one batch, in the order in which they take effect.
#[derive(Clone, Copy, Default)]
pub(super) struct Write<'a> {
    pub copies: &'a [Copies],
    /// A group, and the first index to remove from its log.
    pub truncation: Option<(GroupId, LogIndex)>,
    pub records: &'a [Record],
    /// The groups whose new entries no peer can supply, in ascending order.
    pub irreplaceable: &'a [GroupId],
}

impl Write<'_> {
    fn is_irreplaceable(&self, group: GroupId) -> bool {
        self.irreplaceable.binary_search(&group).is_ok()
    }
}

/// Upper bounds on the bytes that a batch and the second copy of its metadata (its mirror) take.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Need {
    batch: u64,
    mirror: u64,
    /// What the mirror takes in addition, in a format that can store entries twice.
    mirrored_data: u64,
}

impl Need {
    pub fn of(write: Write<'_>) -> Need {
        let Write { copies, truncation, records, .. } = write;
        let words = |count: usize| RECORD_HEAD_BYTES + count * 8;
        let mut metadata =
            FRAME_BYTES_MAX + RELEASE_RECORD_BYTES + truncation.map_or(0, |_| words(1));
        let mut data = 0;
        let mut mirrored_data = 0;

        for record in records {
            metadata += match record {
                Record::HardState { .. } => words(3),
                Record::Append { group, entries } => {
                    if write.is_irreplaceable(*group) {
                        mirrored_data += data_bytes(entries);
                    }
                    data += data_bytes(entries);
                    // An append that replaces entries also needs a truncation record.
                    words(1) + run_metadata_bytes(entries)
                }
                Record::LogStart { .. } | Record::Trim { .. } => words(2),
                Record::DropGroup { .. } => words(0),
            };
        }
        for copied in copies {
            data += data_bytes(&copied.entries);
            metadata += run_metadata_bytes(&copied.entries);
        }

        Need {
            batch: metadata as u64 + data,
            mirror: (metadata + HEAD_BYTES) as u64,
            mirrored_data,
        }
    }

    /// Returns how many free bytes a segment of this `format` must have to take the batch. This
    /// includes space for the seal, the final batch that ends a segment.
    pub fn in_segment(self, options: WalOptions, format: u32) -> u64 {
        // Keep a batch and the second copy of its metadata one disk block apart, so that one damaged
        // block cannot destroy both.
        let gap = block_bytes(options);
        let mirrors =
            if format >= MIRRORED_FORMAT { gap + self.mirror + SEAL_MIRROR_BYTES } else { 0 };
        let mirrored_data = if format >= MIRRORED_DATA_FORMAT { self.mirrored_data } else { 0 };
        self.batch + SEAL_BATCH_BYTES + mirrors + mirrored_data
    }
}

fn data_bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.data.len() as u64).sum()
}

/// Returns the size of the records that hold `entries`, without the entries' data.
fn run_metadata_bytes(entries: &[Entry]) -> usize {
    entries.chunk_by(same_run).count() * RUN_HEAD_BYTES + entries.len() * RUN_ROW_BYTES
}

/// Returns the size of a disk block. The tiny segments that tests use get a smaller one, of at least
/// one sector.
fn block_bytes(options: WalOptions) -> u64 {
    (options.segment_bytes / 8).clamp(SECTOR_BYTES as u64, BLOCK_BYTES)
}

pub(super) fn create(
    disk: Arc<dyn Disk>,
    dir: &Path,
    identity: WalIdentity,
    options: WalOptions,
) -> Result<Wal, StorageError> {
    disk.create_dir_all(dir)?;
    let names = disk.list(dir)?;
    if let Some(name) = names.iter().find(|name| sequence_of_name(name).is_some()) {
        let found = "a WAL segment";
        return Err(StorageError::corrupt(dir.join(name), 0, "a directory without a WAL", found));
    }

    let mut spares = SpareSegments::discover(&*disk, dir, &names, options)?;
    spares.prepare_first(&*disk)?;

    let header = Header {
        format: BASE_FORMAT,
        identity,
        sequence: 1,
        length: segment_length(options, BASE_FORMAT, 0, Need::default()),
        oldest: 1,
        previous_end: 0,
        first_batch: 1,
        groups: Vec::new(),
    };
    let segment = start_segment(&*disk, dir, &header, &mut spares)?;

    Ok(Wal {
        disk,
        dir: dir.to_owned(),
        identity,
        options,
        segments: VecDeque::from([segment]),
        live: LiveCounts::new(1, 1),
        groups: GroupMap::default(),
        next_batch: 1,
        unsynced: None,
        spares,
        copying: None,
        format: BASE_FORMAT,
        damaged: BTreeMap::new(),
        has_new_damage: false,
        poisoned: false,
        needs_confirmation: false,
        hazards: Default::default(),
        appended_bytes: 0,
        buffer: Vec::new(),
    })
}

/// Returns the length in bytes for a new segment. It is the configured size, unless more is needed
/// to hold the header, a first batch with this `need`, and the seal batch that ends every segment.
///
/// The header grows with the number of groups. Batches get at least as much space as it takes, because
/// otherwise every batch could need a segment of its own.
pub(super) fn segment_length(options: WalOptions, format: u32, groups: usize, need: Need) -> u64 {
    let header = Header::bytes_for(groups);
    let headers = if format >= MIRRORED_FORMAT { 2 * header + 16 } else { header };
    let batches = need.in_segment(options, format).max(headers);
    options.segment_bytes.max(headers + batches)
}

/// Creates a segment with `header`, and makes both the header and the file name durable.
fn start_segment(
    disk: &dyn Disk,
    dir: &Path,
    header: &Header,
    spares: &mut SpareSegments,
) -> Result<Segment, StorageError> {
    assert!(header.length <= SEGMENT_BYTES_MAX, "a segment of {} bytes", header.length);
    let (temporary, file) = spares.take(disk, header.length)?;

    file.write_at(&[&header.encode()], 0)?;
    if header.is_mirrored() {
        file.write_at(&[&header.encode_mirror()], header.back())?;
    }
    file.sync_data()?;
    rename_to_segment(disk, dir, &temporary, header)
}

/// Durably renames the file at `temporary`, which begins with `header`, to its segment name.
pub(super) fn rename_to_segment(
    disk: &dyn Disk,
    dir: &Path,
    temporary: &Path,
    header: &Header,
) -> Result<Segment, StorageError> {
    let path = dir.join(segment_name(header.sequence));
    disk.rename(temporary, &path)?;
    disk.sync_dir(dir)?;
    // Reopen the file so that later errors show its new name.
    let file = disk.open(&path, OpenMode::ReadWrite)?;
    Ok(Segment::new(path, file, header))
}

impl Wal {
    /// Appends `batch` with one write call. The batch is durable after the next `sync`, and until
    /// then a crash may lose it as a whole. An empty batch writes nothing.
    ///
    /// Any error poisons the WAL.
    ///
    /// # Panics
    ///
    /// Panics if a record is inconsistent with its group's Raft log, such as an append with a gap
    /// or a trim past the end.
    pub fn write(&mut self, batch: &Batch) -> Result<(), StorageError> {
        self.guarded(|wal| match &batch.records[..] {
            // An empty batch writes nothing, even if maintenance is due. `write_maintenance` handles
            // that case.
            [] => Ok(()),
            records => wal.write_with_maintenance(records),
        })
    }

    /// Makes the last written batch durable. An error poisons the WAL, and it is then unknown
    /// whether the next `open` will find the batch.
    pub fn sync(&mut self) -> Result<(), StorageError> {
        self.guarded(Wal::try_sync)
    }

    pub(super) fn try_sync(&mut self) -> Result<(), StorageError> {
        let Some(oldest) = self.unsynced else { return Ok(()) };
        self.current().file.sync_data()?;
        self.unsynced = None;
        self.release_before(oldest);
        self.confirm_sync()
    }

    /// Writes `records` in one batch. If maintenance is due, the batch also gets a record that
    /// marks old segments as no longer needed, and some entries that are copied out of the oldest
    /// segment.
    pub(super) fn write_with_maintenance(
        &mut self,
        records: &[Record],
    ) -> Result<(), StorageError> {
        // Invariant 1 in `wal/mod.rs`: at most one batch is not known to be durable.
        self.try_sync()?;
        let copies = self.next_copies()?;
        self.append(Write { copies: &copies, records, ..Write::default() })
    }

    /// Like `write_with_maintenance`, but returns false and writes nothing if the disk is too full.
    pub(super) fn write_if_space(&mut self, write: Write<'_>) -> Result<bool, StorageError> {
        let records = write.records;
        self.try_sync()?;
        self.leave_damaged_segment()?;

        let mut copies = self.next_copies()?;
        while (!copies.is_empty() && !records.is_empty() && buggify::sometimes("wal-copy-full", 4))
            || !self.ensure_space(Need::of(Write { copies: &copies, ..write }))?
        {
            if copies.is_empty() {
                return Ok(false);
            }

            // The batch did not fit together with the entries to be copied from the oldest segment,
            // so retry without them. `self.copying` already counts those entries as copied, so
            // discard it and let copying start over later.
            copies.clear();
            self.copying = None;
            if records.is_empty() {
                return Ok(false);
            }
        }

        self.append(Write { copies: &copies, ..write }).map(|()| true)
    }

    /// Like `write_if_space`, for a batch without new records.
    pub(super) fn write_copies_if_space(&mut self) -> Result<bool, StorageError> {
        self.write_if_space(Write::default())
    }

    /// Returns the length of the new segment that a batch of the size `need` requires, or `None` if
    /// the batch fits into the current segment.
    pub(super) fn next_length(&self, need: Need) -> Option<u64> {
        let &Segment { end, back, format, .. } = self.current();
        (end + need.in_segment(self.options, format) > back)
            .then(|| segment_length(self.options, self.format, self.groups.len(), need))
    }

    pub(super) fn append(&mut self, write: Write<'_>) -> Result<(), StorageError> {
        debug_assert!(!self.poisoned, "the WAL is written after a failed write or sync");
        debug_assert!(self.unsynced.is_none(), "a second batch is written before a sync");
        let need = Need::of(write);
        let bytes_max = need.batch + need.mirror + need.mirrored_data;
        assert!(bytes_max <= BATCH_BYTES_MAX, "a batch that needs {need:?}");
        if let Some(length) = self.next_length(need) {
            self.rotate(length)?;
        }

        let &Segment { sequence, seed, end: at, format, .. } = self.current();
        let mirrors_data = format >= MIRRORED_DATA_FORMAT;
        let oldest = self.live.oldest_needed();
        let buffer = std::mem::take(&mut self.buffer);
        let mut out = BatchWriter::new(buffer, sequence, seed, at, self.next_batch);
        if oldest > self.live.oldest() {
            out.put(Kind::Release, GroupId(0), &[oldest]);
        }

        // The index is updated before the disk. If the write fails, the WAL is poisoned and the
        // index is not used again.
        let mut sink = Sink { out, groups: &mut self.groups, live: &mut self.live };
        for copied in write.copies {
            sink.put_copies(copied);
        }
        if let Some((group, from)) = write.truncation {
            sink.put_truncation(group, from);
        }
        for record in write.records {
            sink.put(record, |group| mirrors_data && write.is_irreplaceable(group));
        }
        if sink.out.is_empty() {
            return Ok(());
        }

        let out = sink.out;
        let padding = self.padding(&out, need);
        let batch = out.finish_padded(padding);
        assert!(batch.bytes <= need.batch + padding, "{} bytes exceed {need:?}", batch.bytes);

        let number = self.next_batch;
        write_batch(self.current_mut(), &batch, number)?;
        debug_assert!(
            !self.has_mirrors()
                || self.current().back - self.current().end
                    >= (self.options.segment_bytes / 8).min(4096),
            "one disk block could hold both a batch and its mirror"
        );

        self.next_batch += 1;
        self.appended_bytes += batch.bytes;
        self.unsynced = Some(oldest);
        self.needs_confirmation = write.records.iter().any(|record| match record {
            Record::Append { group, entries } => {
                entries.iter().any(|entry| torn::is_large(entry.data.len()))
                    || (!mirrors_data && write.is_irreplaceable(*group))
            }
            _ => false,
        });

        if batch.buffer.capacity() <= BUFFER_KEPT_BYTES_MAX {
            self.buffer = batch.buffer;
        }
        Ok(())
    }

    /// Returns the padding for the batch in `out`. It at most doubles the batch, and is omitted if space
    /// is short.
    fn padding(&self, out: &BatchWriter, need: Need) -> u64 {
        let &Segment { end, back, format, .. } = self.current();
        let padding = out.useful_padding(block_bytes(self.options).next_power_of_two());
        let fits = end + need.in_segment(self.options, format) + padding <= back;
        if format < PADDED_FORMAT || padding == 0 || !fits || self.is_short_of_space() {
            return 0;
        }

        probe("recovery/wal-batch-padded");
        padding
    }

    /// Ends the current segment with its final batch (the seal), and starts a new segment of
    /// `length` bytes.
    pub(super) fn rotate(&mut self, length: u64) -> Result<(), StorageError> {
        probe("recovery/wal-rotation-begun");
        self.try_sync()?;
        self.recycle_released()?;

        let current = self.current();
        let header = Header {
            format: self.format,
            identity: self.identity,
            sequence: current.sequence + 1,
            length,
            oldest: self.live.oldest_needed(),
            previous_end: current.end,
            first_batch: self.next_batch + 1,
            groups: self.groups.iter().map(|(id, index)| index.bounds(*id)).collect(),
        };

        // Invariant 3 in `wal/mod.rs`: seal the old segment only once the new one is durable.
        let segment = start_segment(&*self.disk, &self.dir, &header, &mut self.spares)?;
        let number = self.next_batch;
        write_seal(self.current_mut(), number)?;
        self.next_batch += 1;
        self.segments.push_back(segment);
        self.live.push();

        self.release_before(header.oldest);
        self.recycle_released()?;
        Ok(())
    }
}

/// Writes and syncs the seal, the final batch that marks `segment` as complete. `number` is the
/// seal's batch number.
pub(super) fn write_seal(segment: &mut Segment, number: u64) -> Result<(), StorageError> {
    let (sequence, at) = (segment.sequence, segment.end);
    let mut out = BatchWriter::new(Vec::new(), sequence, segment.seed, at, number);
    out.put(Kind::Seal, GroupId(0), &[sequence + 1]);
    let seal = out.finish();
    assert!(seal.bytes == SEAL_BATCH_BYTES, "a seal of {} bytes", seal.bytes);

    write_batch(segment, &seal, number)?;
    segment.file.sync_data()
}

/// Writes a batch and then the second copy of its metadata (its mirror), without syncing. The order
/// matters if the process is killed between the two writes. Recovery then finds a complete batch,
/// instead of metadata for entries whose data is missing.
fn write_batch(
    segment: &mut Segment,
    batch: &FinishedBatch,
    number: u64,
) -> Result<(), StorageError> {
    let mut mirror = Vec::new();
    if segment.is_mirrored() {
        let mut content = batch.metadata();
        content.extend_from_slice(&batch.mirrored_data);
        mirror = mirror::encode(content, segment.seed, segment.back as usize, number);
    }
    let bytes = batch.bytes + mirror.len() as u64;
    assert!(segment.end + bytes <= segment.back, "no space was reserved for the batch");

    segment.file.write_at(&batch.slices(), segment.end)?;
    segment.end += batch.bytes;
    if !mirror.is_empty() {
        segment.back -= mirror.len() as u64;
        segment.file.write_at(&[&mirror], segment.back)?;
    }
    Ok(())
}

/// Returns true if two adjacent entries can be stored in the same record.
fn same_run(a: &Entry, b: &Entry) -> bool {
    a.term == b.term && a.index.next() == b.index
}

/// Encodes records into a batch, and updates the in-memory index of entry locations exactly as
/// replaying those records would.
struct Sink<'a> {
    out: BatchWriter,
    groups: &'a mut GroupMap<GroupIndex>,
    live: &'a mut LiveCounts,
}

impl Sink<'_> {
    fn put(&mut self, record: &Record, is_stored_twice: impl Fn(GroupId) -> bool) {
        match record {
            Record::HardState { group, hard } => {
                self.out.put(Kind::HardState, *group, &[hard.term.0, hard.vote.0, hard.commit.0]);
                self.groups.get_or_default(*group).hard = *hard;
            }
            Record::Append { group, entries } => {
                let kind = if is_stored_twice(*group) { Kind::AppendTwice } else { Kind::Append };
                self.put_entries(kind, *group, entries);
            }
            Record::LogStart { group, index, term } => {
                assert!(index.0 <= INDEX_MAX, "a log that begins after {index}");
                self.out.put(Kind::LogStart, *group, &[index.0, term.0]);
                self.groups.get_or_default(*group).restart(*index, *term, self.live);
            }
            Record::Trim { group, index, term } => {
                let Some(known) = self.groups.get_mut(group) else {
                    assert!(*index == LogIndex::ZERO, "group {group}: a trim of an unknown log");
                    return;
                };
                if *index > known.start().0 {
                    self.out.put(Kind::Trim, *group, &[index.0, term.0]);
                    expect_valid(*group, known.trim(*index, *term, self.live));
                }
            }
            Record::DropGroup { group } => {
                if let Some(mut known) = self.groups.remove(group) {
                    self.out.put(Kind::DropGroup, *group, &[]);
                    known.clear(self.live);
                }
            }
        }
    }

    fn put_truncation(&mut self, group: GroupId, from: LogIndex) {
        if let Some(log) = self.groups.get_mut(&group).filter(|log| from <= log.last()) {
            self.out.put(Kind::Truncate, group, &[from.0]);
            expect_valid(group, log.truncate(from, self.live));
        }
    }

    fn put_entries(&mut self, kind: Kind, group: GroupId, entries: &[Entry]) {
        let Some(first) = entries.first().map(|e| e.index) else { return };
        self.put_truncation(group, first);

        let log = self.groups.get_or_default(group);
        for run in entries.chunk_by(same_run) {
            let first = run[0].index;
            assert!(first.0 + run.len() as u64 <= INDEX_MAX, "group {group}: an index of {first}");
            let slots = self.out.put_run(kind, group, run);
            expect_valid(group, log.append(first, run[0].term, slots.iter().copied(), self.live));
        }
    }

    fn put_copies(&mut self, copied: &Copies) {
        let log = self.groups.get_mut(&copied.group).expect("its entries are live");
        for run in copied.entries.chunk_by(same_run) {
            let slots = self.out.put_run(Kind::Copied, copied.group, run);
            for (entry, slot) in run.iter().zip(slots) {
                debug_assert!(
                    log.slot(entry.index).is_none_or(|original| original.crc == slot.crc),
                    "entry {} is replaced with other data",
                    entry.index
                );
                expect_valid(
                    copied.group,
                    log.copy_forward(entry.index, entry.term, *slot, self.live),
                );
            }
        }
    }
}

/// Panics if the index rejected a change, which means that the caller's view of its Raft log is
/// wrong.
fn expect_valid(group: GroupId, change: Result<(), &'static str>) {
    if let Err(what) = change {
        panic!("group {group}: {what}");
    }
}

// A segment must be able to hold the largest batch plus both copies of its header. 64 MiB is enough
// for a header with a million groups.
const _: () = assert!(BATCH_BYTES_MAX + 2 * (64 << 20) < SEGMENT_BYTES_MAX);
const _: () = assert!((ENTRY_DATA_BYTES_MAX as u64) < BATCH_BYTES_MAX);
