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

use super::batch::{Invalid, ValidBatch, find_head};
use super::index::{GroupIndex, LiveCounts};
use super::record::DecodedRecord;
use super::recycle::{Spares, fill};
use super::segment::{
    GroupBounds, Header, Segment, damage, mismatch, segment_name, sequence_of_name,
};
use super::tail::{self, TornTail};
use super::writer::{rename_to_segment, write_seal};
use super::{GroupLog, Wal, WalIdentity, WalOptions};
use crate::io::Disk;
use crate::types::{GroupId, StorageError};
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

/// A WAL that has been read and checked, but not yet modified. The caller can still drop it and
/// leave the files unchanged.
#[derive(Debug)]
pub struct Scan {
    wal: Wal,
    /// The header and contents of the newest segment.
    newest: (Header, Vec<u8>),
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
        let Segment { path, seed, end, .. } = self.wal.current();
        let bytes = tail::measure(&self.newest.1, *seed, *end as usize) as u64;
        (bytes > 0).then(|| TornTail { path: path.clone(), offset: *end, bytes })
    }

    /// Returns true if the disk has enough space for `open`, which makes a copy of the newest
    /// segment.
    pub fn has_space(&self) -> bool {
        self.wal.space().free_bytes >= self.wal.current().length
    }

    /// Opens the scanned WAL for appending. This makes all the scanned batches durable, and
    /// discards any torn data after the last one.
    pub fn open(self) -> Result<Wal, StorageError> {
        let Scan { mut wal, newest: (header, bytes), reseal } = self;
        // A killed process may have left directory entries that exist only in the page cache.
        wal.disk.sync_dir(&wal.dir)?;
        let segment = wal.segments.pop_back().expect("a log has at least one segment");
        if let Some(number) = reseal {
            write_seal(wal.current_mut(), number)?;
        }
        let tail = Loaded { segment, header, bytes };
        let copy = replace_with_copy(&*wal.disk, &wal.dir, tail, &mut wal.spares)?;
        wal.segments.push_back(copy);
        Ok(wal)
    }
}

pub(super) fn scan(
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: WalOptions,
) -> Result<(Scan, BTreeMap<GroupId, GroupLog>), StorageError> {
    let (replay, Loaded { segment, header, bytes }, spares) = read(&*disk, dir, options)?;
    let Replay { identity, groups, live, mut segments, next_batch, reseal, .. } = replay;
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
        poisoned: false,
        appended_bytes: 0,
        buffer: Vec::new(),
    };
    let ids: Vec<GroupId> = wal.groups.keys().copied().collect();
    let logs = ids.into_iter().map(|id| Ok((id, wal.group_log(id)?)));
    let logs = logs.collect::<Result<BTreeMap<_, _>, StorageError>>()?;
    Ok((Scan { wal, newest: (header, bytes), reseal }, logs))
}

pub(super) fn verify(disk: &dyn Disk, dir: &Path) -> Result<usize, StorageError> {
    Ok(read(disk, dir, WalOptions::default())?.0.segments.len() + 1)
}

/// Replays the whole WAL without writing anything. Returns the replayed state, the newest segment
/// and the spare files.
fn read(
    disk: &dyn Disk,
    dir: &Path,
    options: WalOptions,
) -> Result<(Replay, Loaded, Spares), StorageError> {
    let names = disk.list(dir)?;
    let mut sequences: Vec<u64> = names.iter().filter_map(|n| sequence_of_name(n)).collect();
    sequences.sort_unstable();
    let Some(newest) = sequences.last().copied() else {
        return Err(damage(dir, 0, "a WAL segment", "none"));
    };
    let tail = Loaded::read(disk, dir, newest)?;
    let oldest = tail.oldest_needed()?;
    let (unneeded, needed) = sequences.split_at(sequences.partition_point(|s| *s < oldest));
    check_none_missing(dir, oldest, needed)?;
    let mut spares = Spares::discover(disk, dir, &names, options)?;
    for sequence in unneeded {
        let length = check_unneeded(disk, dir, *sequence, &tail.header.identity)?;
        spares.release(dir.join(segment_name(*sequence)), length);
    }

    let mut replay = Replay::new(&tail, oldest);
    for sequence in oldest..newest {
        replay.replay_older(Loaded::read(disk, dir, sequence)?, &tail)?;
    }
    let tail = replay.newest(tail)?;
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
    damage(&dir.join(segment_name(sequence)), 0, "a WAL segment", "no such file")
}

/// Checks that an obsolete segment file belongs to this WAL, so that another WAL's file is not
/// recycled or deleted. Returns the file's length in bytes.
fn check_unneeded(
    disk: &dyn Disk,
    dir: &Path,
    sequence: u64,
    identity: &WalIdentity,
) -> Result<u64, StorageError> {
    match Segment::open(disk, dir, sequence) {
        Ok((segment, header)) => {
            check_identity(&segment.path, &header.identity, identity)?;
            Ok(segment.length)
        }
        // Corruption is harmless in a segment that is no longer needed.
        Err(StorageError::Corrupt { .. }) => Ok(0),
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

/// A segment that has been read into memory.
struct Loaded {
    segment: Segment,
    header: Header,
    bytes: Vec<u8>,
}

impl Loaded {
    fn read(disk: &dyn Disk, dir: &Path, sequence: u64) -> Result<Loaded, StorageError> {
        let (segment, header) = Segment::open(disk, dir, sequence)?;
        // This allocation is safe although the length comes from the segment's header:
        // `Segment::open` has checked that it equals the file's length.
        let mut bytes = vec![0; segment.length as usize];
        segment.file.read_exact_at(&mut bytes, 0)?;
        Ok(Loaded { segment, header, bytes })
    }

    fn batch(&self, at: usize, number: u64) -> Result<ValidBatch<'_>, Invalid> {
        ValidBatch::check(&self.bytes, self.segment.seed, at, number)
    }

    fn damaged(&self, offset: usize, expected: impl Into<String>, found: &str) -> StorageError {
        damage(&self.segment.path, offset as u64, expected, found)
    }

    /// Returns the sequence number of the oldest segment that the WAL still needs. `self` must be
    /// the newest segment. Its header gives the number, and each release record in it may raise the
    /// number.
    fn oldest_needed(&self) -> Result<u64, StorageError> {
        let mut oldest = self.header.oldest;
        let (mut at, mut number) = (self.segment.start as usize, self.header.first_batch);
        while let Ok(batch) = self.batch(at, number) {
            for (offset, record) in batch.records() {
                if let DecodedRecord::Release { oldest: later } = record {
                    if later < oldest || later > self.header.sequence {
                        let expected = format!(
                            "a record that marks old WAL segments as unused, with a segment \
                             number from {oldest} to {}",
                            self.header.sequence
                        );
                        return Err(self.damaged(offset, expected, &later.to_string()));
                    }
                    oldest = later;
                }
            }
            (at, number) = (batch.end, number + 1);
        }
        Ok(oldest)
    }
}

/// How the valid part of a segment ends.
enum End {
    /// The segment has a seal, the record that marks it as complete, at this offset.
    Sealed {
        at: u64,
    },
    Invalid(Invalid),
}

/// Replaces the segment `tail` with a newly written and synced copy of its valid part. A crash
/// leaves either the original or the copy, and both hold every acknowledged batch.
fn replace_with_copy(
    disk: &dyn Disk,
    dir: &Path,
    tail: Loaded,
    spares: &mut Spares,
) -> Result<Segment, StorageError> {
    let Loaded { segment, header, bytes } = tail;
    let (temporary, file) = spares.spare_or_new(disk, segment.length).map_err(|error| {
        if !error.is_no_space() {
            return error;
        }
        let text = format!(
            "startup needs {} free bytes to copy the newest WAL segment; free that much disk \
             space and start the member again",
            segment.length
        );
        let source = std::io::Error::new(std::io::ErrorKind::StorageFull, text);
        StorageError::io("no space left for the WAL in", dir, source)
    })?;
    file.write_at(&[&bytes[..segment.end as usize]], 0)?;
    // Zero the rest of the file, because it may be a reused spare file. If an earlier recovery was
    // interrupted while it copied this same segment into that file, batches left over from that
    // copy would look valid.
    let mut filled = segment.end;
    while filled < segment.length {
        filled += fill(&*file, filled, segment.length)?;
    }
    file.sync_data()?;
    let copy = rename_to_segment(disk, dir, &temporary, &header)?;
    Ok(Segment { end: segment.end, ..copy })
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
        }
    }

    /// Replays `loaded`, which is any segment but the newest. `tail` is the newest segment.
    fn replay_older(&mut self, mut loaded: Loaded, tail: &Loaded) -> Result<(), StorageError> {
        self.apply_header(&loaded)?;
        let (seal_at, written) = match self.batches(&mut loaded)? {
            End::Sealed { at } => (at, true),
            End::Invalid(_) if self.rotation_was_interrupted(&loaded, tail) => {
                self.next_batch += 1;
                (loaded.segment.end, false)
            }
            End::Invalid(invalid) => {
                let what = "a valid batch of WAL records, or the record that ends the WAL segment";
                return Err(loaded.damaged(invalid.offset, what, invalid.what));
            }
        };
        self.previous_end = Some(seal_at);
        // Decide whether this segment's final batch (the seal) is known to be durable. It is synced
        // before anything is appended to the next segment, so any batch in a later segment proves
        // that it is. Otherwise the previous process may have left the seal only in the page cache,
        // and it must be rewritten.
        let begun =
            |tail: &Loaded| tail.batch(tail.segment.start as usize, self.next_batch).is_ok();
        let durable = loaded.segment.sequence + 1 < tail.header.sequence || begun(tail);
        if !(written && durable) {
            loaded.segment.end = seal_at;
            self.reseal = Some(self.next_batch - 1);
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
            && segment.end + super::batch::SEAL_BATCH_BYTES <= segment.length
            && find_head(&tail.bytes, tail.segment.seed, tail.segment.start as usize, 1).is_none()
    }

    /// Replays the valid part of the newest segment, and checks that what follows is at most a torn
    /// tail.
    fn newest(&mut self, mut tail: Loaded) -> Result<Loaded, StorageError> {
        self.apply_header(&tail)?;
        match self.batches(&mut tail)? {
            End::Sealed { .. } => {
                let dir = tail.segment.path.parent().expect("a segment lies in a directory");
                return Err(missing_segment(dir, tail.segment.sequence + 1));
            }
            End::Invalid(invalid) => {
                let (bytes, seed) = (&tail.bytes, tail.segment.seed);
                let end = tail.segment.end as usize;
                if let Some(later) = find_head(bytes, seed, end, self.next_batch + 1) {
                    let expected =
                        format!("a valid batch (a later batch follows at offset {later})");
                    return Err(tail.damaged(invalid.offset, expected, invalid.what));
                }
            }
        }
        for (group, index) in &mut self.groups {
            if let Err(missing) = index.finish() {
                let expected = format!("log entry {missing} of Raft group {group}");
                return Err(tail.damaged(0, expected, "no segment that contains it"));
            }
        }
        Ok(tail)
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
            "a segment header that continues from the end of the previous WAL segment",
            "a mismatch",
        ))
    }

    /// Replays a segment's batches. Stops at the batch that marks the segment as finished (the
    /// seal), or at the first invalid data.
    fn batches(&mut self, loaded: &mut Loaded) -> Result<End, StorageError> {
        loop {
            let at = loaded.segment.end;
            let (end, sealed) = match loaded.batch(at as usize, self.next_batch) {
                Ok(batch) => (batch.end as u64, self.batch(loaded, &batch)?),
                Err(invalid) => return Ok(End::Invalid(invalid)),
            };
            self.next_batch += 1;
            loaded.segment.end = end;
            if sealed {
                return Ok(End::Sealed { at });
            }
        }
    }

    /// Applies one batch. Returns true if it is the seal that ends the segment.
    fn batch(&mut self, loaded: &Loaded, batch: &ValidBatch<'_>) -> Result<bool, StorageError> {
        let mut sealed = false;
        for (offset, record) in batch.records() {
            if let DecodedRecord::Seal { next } = record {
                if next != loaded.segment.sequence + 1 {
                    return Err(loaded.damaged(
                        offset,
                        "a record at the end of this WAL segment that names the next segment",
                        "a different segment number",
                    ));
                }
                sealed = true;
                continue;
            }
            self.record(loaded.segment.sequence, record)
                .map_err(|what| loaded.damaged(offset, "a record that continues the log", what))?;
        }
        Ok(sealed)
    }

    fn record(&mut self, sequence: u64, record: DecodedRecord<'_>) -> Result<(), &'static str> {
        const UNKNOWN: &str = "a record of an unknown Raft group";
        let live = &mut self.live;
        match record {
            DecodedRecord::HardState { group, hard } => {
                self.groups.entry(group).or_default().hard = hard;
            }
            DecodedRecord::Append { group, run } => {
                let log = self.groups.entry(group).or_default();
                log.append(run.first, run.term, run.slots(sequence), live)?;
            }
            DecodedRecord::Copied { group, run } => {
                let log = self.groups.get_mut(&group).ok_or(UNKNOWN)?;
                let mut index = run.first;
                for slot in run.slots(sequence) {
                    log.copy_forward(index, run.term, slot, live)?;
                    index = index.next();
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
            // Neither record changes a group's state. The caller handles a seal, which ends the
            // segment. A release record names the oldest segment still needed, and
            // `Loaded::oldest_needed` has already read it.
            DecodedRecord::Seal { .. } | DecodedRecord::Release { .. } => {}
            // `ValidBatch::records` does not yield the final commit record.
            DecodedRecord::Commit { .. } => return Err("a commit record inside a batch"),
        }
        Ok(())
    }
}
