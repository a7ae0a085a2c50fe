//! Recovery: finding the segments, replaying them, and distinguishing a torn tail from corruption.
//!
//! There are two passes. The first reads only the newest segment, because that segment names the
//! oldest one still needed (in its header's `oldest` field, or in a later release record). The
//! second pass replays all segments from that one on, in order. Only one segment besides the newest
//! is in memory at a time, and replay keeps the locations of entries, not their data.
//!
//! The previous process's last writes may exist only in the page cache, and syncing them is not
//! enough. If that process had a failed sync, the kernel has marked the pages clean, and a new sync
//! succeeds without writing them. Recovery therefore rewrites the data that it relies on: it copies
//! the newest segment, syncs the copy and renames it over the original.

use super::batch::{HEAD_BYTES, Invalid, SEAL_BATCH_BYTES, find_marker};
use super::image::{Found, Image};
use super::index::{GroupIndex, LiveCounts};
use super::mirror::SEAL_MIRROR_BYTES;
use super::record::DecodedRecord;
use super::recycle::SpareSegments;
use super::repair::{Damaged, DamagedEntry};
use super::segment::{
    GroupBounds, Header, Segment, damage, mismatch, segment_name, sequence_of_name,
};
use super::tail::{self, TornTail};
use super::torn;
use super::writer::{rename_to_segment, write_seal};
use super::{GroupLog, Wal, WalIdentity, WalOptions};
use crate::io::reread::{BLOCK_BYTES, Source, is_medium_error};
use crate::io::{Disk, OpenMode};
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A WAL that has been read and checked, but not yet modified. The caller can still drop it and
/// leave the files unchanged.
#[derive(Debug)]
pub struct Scan {
    wal: Wal,
    /// The header and contents of the newest segment.
    newest: (Header, Image),
    /// Whether recovery must keep a trace of the torn batch at the end of the WAL, as proof that
    /// the batch before it was synced (`Loaded::classify_tail`).
    keeps_trace: bool,
    healed: Vec<PathBuf>,
    /// `Some` if `open` must rewrite the final batch (the seal) of the second newest segment,
    /// because it may not be durable. The value is the seal's batch number.
    reseal: Option<u64>,
}

impl Scan {
    /// Returns the identity of the member that owns the WAL.
    pub fn identity(&self) -> &WalIdentity {
        &self.wal.identity
    }

    /// Returns the number of segments in use.
    pub fn segments(&self) -> usize {
        self.wal.segments.len()
    }

    /// Returns the number of batches ever written. Of two copies of the same WAL, the newer has
    /// more.
    pub fn batches(&self) -> u64 {
        self.wal.next_batch - 1
    }

    /// Returns the position and size of the torn or damaged data after the WAL's last valid batch,
    /// if there is any. `open` will discard that data.
    pub fn torn_tail(&self) -> Option<TornTail> {
        let Segment { path, seed, end, back, .. } = self.wal.current();
        let front = &self.newest.1.bytes[..*back as usize];
        let bytes = tail::measure(front, *seed, *end as usize) as u64;
        (bytes > 0).then(|| TornTail { path: path.clone(), offset: *end, bytes })
    }

    /// Returns the entries whose data is damaged, sorted by group and index.
    pub fn damaged_entries(&self) -> Vec<DamagedEntry> {
        self.wal.damaged_entries()
    }

    /// Returns the segments in which one copy of some metadata is damaged. Nothing is lost, and the
    /// open WAL replaces these files by itself.
    pub fn segments_with_damaged_metadata(&self) -> &[PathBuf] {
        &self.healed
    }

    /// Returns whether the log of `group` has a configuration change after `index`.
    pub fn has_conf_change_after(&self, group: GroupId, index: LogIndex) -> bool {
        self.wal.groups.get(&group).is_some_and(|log| log.has_conf_change_after(index))
    }

    /// Allocates the disk space that `open` needs for its copy of the newest segment. Returns false
    /// if the disk is too full, or a disk quota is reached.
    pub fn reserve_space(&mut self) -> Result<bool, StorageError> {
        let length = self.wal.current().length;
        let has_space = self.wal.space().free_bytes >= length;
        Ok(has_space && self.wal.spares.reserve_spare_or_new(&*self.wal.disk, length)?)
    }

    /// Opens the scanned WAL for appending. This makes all the scanned batches durable, and
    /// discards any torn data after the last one.
    pub fn open(self) -> Result<Wal, StorageError> {
        let Scan { mut wal, newest: (header, mut image), keeps_trace, reseal, .. } = self;
        for segment in &mut wal.segments {
            segment.file = wal.disk.open(&segment.path, OpenMode::ReadWrite)?;
        }
        // A killed process may have left directory entries that exist only in the page cache.
        wal.disk.sync_dir(&wal.dir)?;

        let segment = wal.segments.pop_back().expect("a log has at least one segment");
        if let Some(number) = reseal {
            probe("recovery/wal-seal-rewritten");
            write_seal(wal.current_mut(), number)?;
        }

        image.erase_tail(keeps_trace);
        let copy = replace_with_copy(&*wal.disk, &wal.dir, &header, &image.bytes, &mut wal.spares)?;
        wal.segments.push_back(Segment { end: segment.end, back: segment.back, ..copy });
        Ok(wal)
    }
}

pub(super) fn scan(
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: WalOptions,
) -> Result<(Scan, BTreeMap<GroupId, GroupLog>), StorageError> {
    let (replay, Loaded { segment, header, image, .. }, spares) = read(&*disk, dir, options)?;
    let Replay { identity, groups, live, mut segments, next_batch, reseal, .. } = replay;
    let Replay { damaged, healed, keeps_trace, .. } = replay;
    segments.push_back(segment);

    let wal = Wal {
        disk,
        dir: dir.to_owned(),
        identity,
        options,
        segments,
        live,
        // Rebuild the `BTreeMap` to save memory, because inserting keys in order leaves its nodes
        // half empty.
        groups: groups.into_iter().collect(),
        next_batch,
        unsynced: None,
        spares,
        copying: None,
        format: header.format,
        damaged,
        has_new_damage: false,
        poisoned: false,
        needs_confirmation: false,
        hazards: Default::default(),
        appended_bytes: 0,
        buffer: Vec::new(),
    };

    let ids: Vec<GroupId> = wal.groups.keys().copied().collect();
    let logs = ids.into_iter().map(|id| Ok((id, wal.group_log(id)?)));
    let logs = logs.collect::<Result<BTreeMap<_, _>, StorageError>>()?;
    Ok((Scan { wal, newest: (header, image), keeps_trace, healed, reseal }, logs))
}

/// Replays the whole WAL without writing anything. Returns the replayed state, the newest segment
/// and the spare files.
fn read(
    disk: &dyn Disk,
    dir: &Path,
    options: WalOptions,
) -> Result<(Replay, Loaded, SpareSegments), StorageError> {
    let names = disk.list(dir)?;
    let mut sequences: Vec<u64> = names.iter().filter_map(|n| sequence_of_name(n)).collect();
    sequences.sort_unstable();
    let Some(newest) = sequences.last().copied() else {
        return Err(damage(dir, 0, "a WAL segment", "none"));
    };

    let mut tail = Loaded::read(disk, dir, newest)?;
    let keeps_trace = tail.classify_tail()?;
    let oldest = tail.oldest_needed()?;
    let (unneeded, needed) = sequences.split_at(sequences.partition_point(|s| *s < oldest));
    check_none_missing(dir, oldest, needed)?;

    let mut spares = SpareSegments::discover(disk, dir, &names, options)?;
    for sequence in unneeded {
        probe("recovery/wal-obsolete-segment-released");
        check_unneeded(disk, dir, *sequence, &tail.header.identity)?;
        // It may have been given up for a bad sector, which only the last process knew.
        spares.release_to_delete(dir.join(segment_name(*sequence)));
    }

    let mut replay = Replay { keeps_trace, ..Replay::new(&tail, oldest) };
    for sequence in oldest..newest {
        replay.replay_older(Loaded::read(disk, dir, sequence)?, &tail)?;
    }
    replay.newest(&tail)?;
    Ok((replay, tail, spares))
}

/// Checks that no segment is missing. `needed` holds the sequence numbers found from `oldest` to
/// the newest, in ascending order.
fn check_none_missing(dir: &Path, oldest: u64, needed: &[u64]) -> Result<(), StorageError> {
    let expected = oldest..;
    match needed.iter().zip(expected).find(|(found, expected)| **found != *expected) {
        Some((_, missing)) => Err(missing_segment(dir, missing)),
        None => Ok(()),
    }
}

fn missing_segment(dir: &Path, sequence: u64) -> StorageError {
    probe("recovery/wal-segment-missing");
    damage(&dir.join(segment_name(sequence)), 0, "a WAL segment", "no such file")
}

/// Checks that an obsolete segment file belongs to this WAL, so that another WAL's file is not
/// deleted.
fn check_unneeded(
    disk: &dyn Disk,
    dir: &Path,
    sequence: u64,
    identity: &WalIdentity,
) -> Result<(), StorageError> {
    match Segment::open(disk, dir, sequence) {
        Ok((segment, header)) => check_identity(&segment.path, &header.identity, identity),
        // Corruption is harmless in a segment that is no longer needed.
        Err(StorageError::Corrupt { .. }) => Ok(()),
        Err(error) if is_medium_error(&error) => Ok(()),
        Err(error) => Err(error),
    }
}

fn check_identity(
    path: &Path,
    found: &WalIdentity,
    expected: &WalIdentity,
) -> Result<(), StorageError> {
    let mismatch_error =
        |what, expected: String, found: String| Err(mismatch(path, what, expected, found));
    if found.cluster != expected.cluster {
        return mismatch_error("cluster", expected.cluster.to_string(), found.cluster.to_string());
    }
    if found.node != expected.node {
        return mismatch_error("member", expected.node.to_string(), found.node.to_string());
    }
    if found.incarnation != expected.incarnation {
        return mismatch_error(
            "directory ID",
            expected.incarnation.to_string(),
            found.incarnation.to_string(),
        );
    }
    Ok(())
}

/// A segment that has been read into memory, with its valid batches.
#[derive(Debug)]
struct Loaded {
    segment: Segment,
    header: Header,
    image: Image,
    batches: Vec<Found>,
    /// Why the data after the last valid batch is not a batch. `None` if the last valid batch is
    /// the seal, which marks the segment as finished.
    invalid: Option<Invalid>,
}

impl Loaded {
    fn read(disk: &dyn Disk, dir: &Path, sequence: u64) -> Result<Loaded, StorageError> {
        let (mut segment, header) = Segment::open(disk, dir, sequence)?;
        // This allocation is safe although the length comes from the segment's header:
        // `Segment::open` has checked that it equals the file's length.
        let mut bytes = vec![0; segment.length as usize];
        let unreadable = Source::Cache.read_around_errors(&*segment.file, &mut bytes, 0)?;

        let mut image = Image::new(&header, bytes);
        let mut batches = Vec::new();
        let invalid = loop {
            let found = match image.next_batch() {
                Ok(found) => found,
                Err(why) => break Some(why),
            };
            let is_seal = found.batch.is_seal(&image.bytes);
            batches.push(found);
            if is_seal {
                break None;
            }
        };

        if may_hide_batch(&unreadable, &image, segment.seed, invalid.is_none()) {
            probe("recovery/wal-unreadable-batch-refused");
            let expected =
                "a readable batch of WAL records, or a readable backup of the batch's metadata";
            return Err(damage(&segment.path, image.end as u64, expected, "unreadable sectors"));
        }

        (segment.end, segment.back) = (image.end as u64, image.back as u64);
        segment.is_damaged = !unreadable.is_empty() || image.first_healed.is_some();
        Ok(Loaded { segment, header, image, batches, invalid })
    }

    fn damaged(&self, offset: usize, expected: impl Into<String>, found: &str) -> StorageError {
        damage(&self.segment.path, offset as u64, expected, found)
    }

    /// Decides whether the newest segment ends with a torn write or with damage.
    ///
    /// Returns whether recovery must leave proof that the last valid batch was synced
    /// (`Image::erase_tail`). That is so if the batch has a large entry (see `torn`), or if it has
    /// damaged entries and the only proof is the remains of a later, torn batch.
    fn classify_tail(&mut self) -> Result<bool, StorageError> {
        // A seal is written only after the next segment exists.
        let Some(invalid) = self.invalid else {
            let dir = self.segment.path.parent().expect("a segment lies in a directory");
            return Err(missing_segment(dir, self.segment.sequence + 1));
        };
        if !self.has_space_for_seal() {
            let expected = "enough space in the WAL segment for its end-of-segment record";
            return Err(self.damaged(self.image.end, expected, "none"));
        }

        // A batch is begun only after the one before it was synced. If one was begun after the
        // invalid batch, that batch is damaged and not torn.
        let image = &mut self.image;
        if let Some(later) = image.find_begun(image.number + 1) {
            probe("recovery/wal-hole-refused");
            let expected = format!(
                "a valid batch of WAL records (this is not the end of the WAL: another \
                 batch follows at offset {later})"
            );
            return Err(self.damaged(invalid.offset, expected, invalid.what));
        }

        let is_undecided =
            |last: &&mut Found| !last.damaged.is_empty() && !last.batch.is_unconfirmed;
        let Some(last) = self.batches.last_mut().filter(is_undecided) else {
            let largest =
                |last: &Found| last.batch.entry_bytes_max(&image.bytes, self.header.sequence);
            let has_large_entry = || self.batches.last().map(largest).is_some_and(torn::is_large);
            return Ok(image.is_mirrored && has_large_entry());
        };

        // The last batch has damaged entries. Look for proof that it was written in full.
        if image.find_begun(image.number).is_some() {
            probe("recovery/wal-last-batch-proven-synced");
            return Ok(true);
        }
        if !image.is_mirrored {
            probe("recovery/wal-unmirrored-batch-discarded");
            // Format 1 cannot mark a batch as unconfirmed, so the batch counts as torn.
            image.rewind(last);
            self.batches.pop();
            self.segment.end = image.end as u64;
            return Ok(self.batches.last().is_some_and(|it| !it.damaged.is_empty()));
        }

        if !torn::was_written_in_full(&image.bytes, last) {
            probe("recovery/wal-last-batch-unconfirmed");
            image.mark_unconfirmed(last);
        }
        if !last.batch.is_unconfirmed {
            probe("recovery/wal-last-batch-proven-written");
        }
        Ok(false)
    }

    fn has_space_for_seal(&self) -> bool {
        let mirror = if self.segment.is_mirrored() { SEAL_MIRROR_BYTES } else { 0 };
        self.segment.end + SEAL_BATCH_BYTES + mirror <= self.segment.back
    }

    /// Returns whether any part of a batch was ever written to this segment.
    fn is_begun(&self) -> bool {
        let bytes = &self.image.bytes;
        !self.batches.is_empty()
            || find_marker(bytes, self.segment.seed, self.segment.start as usize, 1).is_some()
    }

    /// Returns the sequence number of the oldest segment that the WAL still needs. `self` must be
    /// the newest segment. Its header gives the number, and each release record in it may raise the
    /// number.
    fn oldest_needed(&self) -> Result<u64, StorageError> {
        let mut oldest = self.header.oldest;
        let records = self.batches.iter().flat_map(|it| it.batch.records(&self.image.bytes));
        for (offset, record) in records {
            if let DecodedRecord::Release { oldest: later } = record {
                if later < oldest || later > self.header.sequence {
                    let expected = format!(
                        "a number from {oldest} to {} in the WAL record that names the oldest \
                         segment still needed",
                        self.header.sequence
                    );
                    return Err(self.damaged(offset, expected, &later.to_string()));
                }
                oldest = later;
            }
        }
        Ok(oldest)
    }
}

/// Returns whether the `unreadable` sectors, which `image` shows as zeros, could make a synced batch
/// look as if it had never been written. All valid batches of `image` must have been walked.
fn may_hide_batch(unreadable: &[Range<u64>], image: &Image, seed: u32, is_sealed: bool) -> bool {
    if is_sealed || unreadable.is_empty() {
        return false;
    }

    let within = |start: usize, end: usize| {
        unreadable.iter().filter(move |range| range.start < end as u64 && range.end > start as u64)
    };
    let hits = |start, end| within(start, end).next().is_some();
    let &Image { end, back, .. } = image;
    let is_begun = tail::measure(&image.bytes[..back], seed, end) > 0;
    if !image.is_mirrored {
        return is_begun || hits(0, end + HEAD_BYTES);
    }

    // One block never holds both copies of a batch's metadata, but a larger error can reach both.
    let mut blocks = within(end, back).map(|range| range.start / BLOCK_BYTES as u64);
    let is_wide = blocks.next().is_some_and(|first| blocks.any(|block| block != first));
    let hits_both_markers = hits(end, end + HEAD_BYTES) && hits(back - HEAD_BYTES, back);
    hits_both_markers || (is_begun && is_wide)
}

/// Replaces the newest segment with a newly written and synced copy of `bytes`. A crash leaves
/// either the original or the copy, and both hold every acknowledged batch.
fn replace_with_copy(
    disk: &dyn Disk,
    dir: &Path,
    header: &Header,
    bytes: &[u8],
    spares: &mut SpareSegments,
) -> Result<Segment, StorageError> {
    let (temporary, file) = spares.spare_or_new(disk, header.length).map_err(|error| {
        if !error.is_no_space() {
            return error;
        }
        probe("recovery/wal-copy-lacks-space");
        let text = format!(
            "startup needs {} free bytes to copy the newest WAL segment; free that much disk \
             space and start the member again",
            header.length
        );
        let source = std::io::Error::new(std::io::ErrorKind::StorageFull, text);
        StorageError::io("no space left for the WAL in", dir, source)
    })?;

    // Write the unused part too, because the file may be a reused spare. If an earlier recovery was
    // interrupted while it copied this same segment into that file, batches left over from that
    // copy would look valid.
    file.write_at(&[bytes], 0)?;
    file.sync_data()?;
    rename_to_segment(disk, dir, &temporary, header)
}

/// The state of the WAL as replayed so far.
struct Replay {
    identity: WalIdentity,
    groups: BTreeMap<GroupId, GroupIndex>,
    live: LiveCounts,
    segments: VecDeque<Segment>,
    next_batch: u64,
    /// The offset of the final batch (the seal) in the segment that was replayed last. `None` until
    /// the first segment is replayed.
    previous_end: Option<u64>,
    /// `Some` if the final batch (the seal) of the second newest segment must be rewritten, because
    /// it may not be durable. The value is the seal's batch number.
    reseal: Option<u64>,
    damaged: Damaged,
    /// The segments in which one copy of some metadata is damaged.
    healed: Vec<PathBuf>,
    /// Whether recovery must keep a trace of the torn batch at the end of the WAL, as proof that
    /// the batch before it was synced (`Loaded::classify_tail`).
    keeps_trace: bool,
}

impl Replay {
    fn new(tail: &Loaded, oldest: u64) -> Replay {
        Replay {
            identity: tail.header.identity,
            groups: BTreeMap::new(),
            live: LiveCounts::new(oldest, tail.header.sequence),
            segments: VecDeque::new(),
            next_batch: 1,
            previous_end: None,
            reseal: None,
            damaged: Damaged::new(),
            healed: Vec::new(),
            keeps_trace: false,
        }
    }

    /// Replays `loaded`, which is any segment but the newest. `tail` is the newest segment.
    fn replay_older(&mut self, mut loaded: Loaded, tail: &Loaded) -> Result<(), StorageError> {
        self.replay(&loaded)?;

        let (seal_at, seal_back) = match (loaded.invalid, loaded.batches.last()) {
            (None, Some(seal)) => (seal.batch.at as u64, seal.back as u64),
            _ if self.rotation_was_interrupted(&loaded, tail) => {
                probe("recovery/wal-rotation-resumed");
                self.next_batch += 1;
                (loaded.segment.end, loaded.segment.back)
            }
            (invalid, _) => {
                probe("recovery/wal-older-segment-refused");
                let invalid = invalid.expect("the batches end with a seal or with invalid data");
                let what = "a valid batch of WAL records, or the record that ends the WAL segment";
                return Err(loaded.damaged(invalid.offset, what, invalid.what));
            }
        };
        self.previous_end = Some(seal_at);

        // Decide whether this segment's final batch (the seal) is known to be durable. It is synced
        // before anything is appended to the next segment, so any batch in a later segment proves
        // that it is. Otherwise the previous process may have left the seal only in the page cache,
        // and it must be rewritten.
        let durable =
            loaded.segment.sequence + 1 < tail.header.sequence || !tail.batches.is_empty();
        if loaded.invalid.is_some() || !durable {
            (loaded.segment.end, loaded.segment.back) = (seal_at, seal_back);
            self.reseal = Some(self.next_batch - 1);
        }

        if loaded.image.first_healed.is_some_and(|number| Some(number) != self.reseal) {
            probe("recovery/wal-older-metadata-damaged");
            self.healed.push(loaded.segment.path.clone());
        }
        self.segments.push_back(loaded.segment);
        Ok(())
    }

    /// Returns true if a crash interrupted the switch from segment `loaded` to the newest segment
    /// `tail`. In that case `tail` exists but has no batch yet, and `loaded` is complete except for
    /// the final batch (the seal) that marks it as finished.
    fn rotation_was_interrupted(&self, loaded: &Loaded, tail: &Loaded) -> bool {
        let (segment, next) = (&loaded.segment, &tail.header);
        segment.sequence + 1 == next.sequence
            && segment.end == next.previous_end
            && self.next_batch + 1 == next.first_batch
            && loaded.has_space_for_seal()
            && !tail.is_begun()
    }

    /// Replays the newest segment, and checks that every entry has been found.
    fn newest(&mut self, tail: &Loaded) -> Result<(), StorageError> {
        self.replay(tail)?;

        // A crash can leave one of the two copies of the last batch's metadata invalid. So report
        // the segment as damaged only if an earlier batch or the header is affected.
        if tail.image.first_healed.is_some_and(|number| number + 1 < self.next_batch) {
            probe("recovery/wal-newest-metadata-damaged");
            self.healed.push(tail.segment.path.clone());
        }

        for (group, index) in &mut self.groups {
            if let Err(missing) = index.finish() {
                let expected = format!("log entry {missing} of Raft group {group}");
                return Err(tail.damaged(0, expected, "no segment that contains it"));
            }
        }
        Ok(())
    }

    /// Processes a segment's header. The first segment's header provides the initial state of every
    /// group. A later segment's header must match the state that replay has computed up to that
    /// segment.
    fn apply_header(&mut self, loaded: &Loaded) -> Result<(), StorageError> {
        let header = &loaded.header;
        check_identity(&loaded.segment.path, &header.identity, &self.identity)?;

        let Some(previous_end) = self.previous_end else {
            self.next_batch = header.first_batch;
            let known = |row: &GroupBounds| (row.group, GroupIndex::of_bounds(row));
            self.groups = header.groups.iter().map(known).collect();
            return Ok(());
        };

        let computed = self.groups.iter().map(|(id, index)| index.bounds(*id));
        let same = computed.eq(header.groups.iter().copied())
            && header.first_batch == self.next_batch
            && header.previous_end == previous_end;
        if same {
            return Ok(());
        }
        Err(loaded.damaged(
            0,
            "a WAL segment header that matches the state at the end of the previous segment",
            "a header that does not match",
        ))
    }

    /// Replays a segment's header and batches.
    fn replay(&mut self, loaded: &Loaded) -> Result<(), StorageError> {
        self.apply_header(loaded)?;

        let sequence = loaded.segment.sequence;
        for found in &loaded.batches {
            for (offset, record) in found.batch.records(&loaded.image.bytes) {
                if let DecodedRecord::Seal { next } = record
                    && (next != sequence + 1 || !found.batch.is_seal(&loaded.image.bytes))
                {
                    return Err(loaded.damaged(
                        offset,
                        "an end-of-segment record with the number of the next WAL segment",
                        "a record with another number or in the wrong place",
                    ));
                }

                self.record(sequence, found, record).map_err(|what| {
                    loaded.damaged(offset, "a record that continues the log", what)
                })?;
            }
            self.next_batch += 1;
        }
        Ok(())
    }

    fn record(
        &mut self,
        sequence: u64,
        found: &Found,
        record: DecodedRecord<'_>,
    ) -> Result<(), &'static str> {
        const UNKNOWN: &str = "a record of an unknown Raft group";
        let live = &mut self.live;
        let was_synced = !found.batch.is_unconfirmed;

        match record {
            DecodedRecord::HardState { group, hard } => {
                self.groups.entry(group).or_default().hard = hard;
            }
            DecodedRecord::Append { group, run } => {
                let log = self.groups.entry(group).or_default();
                let slots = run.slots(sequence).map(|slot| found.best_copy(slot));
                log.append(run.first, run.term, slots, live)?;
                if !found.damaged.is_empty() {
                    let entries = run.slots(sequence).zip((run.first.0..).map(LogIndex));
                    for (slot, index) in entries.filter(|(slot, _)| found.is_damaged(*slot)) {
                        probe("recovery/wal-damaged-entry-kept");
                        self.damaged.insert((group, index), (slot, was_synced));
                    }
                }
            }
            DecodedRecord::Copied { group, run } => {
                let log = self.groups.get_mut(&group).ok_or(UNKNOWN)?;
                for (slot, index) in run.slots(sequence).zip((run.first.0..).map(LogIndex)) {
                    if found.is_damaged(slot) {
                        // This copy of the entry is damaged. Keep using the original if its segment
                        // still exists.
                        if log.is_located(index) {
                            probe("recovery/wal-original-kept-for-damaged-copy");
                            continue;
                        }
                        probe("recovery/wal-damaged-copy-kept");
                        self.damaged.insert((group, index), (slot, true));
                    }
                    log.copy_forward(index, run.term, slot, live)?;
                }
            }
            DecodedRecord::Truncate { group, from } => {
                self.groups.get_mut(&group).ok_or(UNKNOWN)?.truncate(from, live)?;
            }
            DecodedRecord::LogStart { group, index, term } => {
                self.groups.entry(group).or_default().restart(index, term, live);
            }
            DecodedRecord::Trim { group, index, term } => {
                self.groups.get_mut(&group).ok_or(UNKNOWN)?.trim(index, term, live)?;
            }
            DecodedRecord::DropGroup { group } => {
                self.groups.remove(&group).ok_or(UNKNOWN)?.clear(live);
            }
            // Neither record changes a group's state. The caller checks a seal, which ends the
            // segment. A release record names the oldest segment still needed, and
            // `Loaded::oldest_needed` has already read it.
            DecodedRecord::Seal { .. } | DecodedRecord::Release { .. } => {}
            // `ValidBatch::records` does not yield the final commit record.
            DecodedRecord::Commit { .. } => return Err("a commit record inside a batch"),
        }
        Ok(())
    }
}
