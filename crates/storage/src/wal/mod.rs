//! The write-ahead log (WAL): one append-only log on disk, shared by all Raft groups of a node.
//!
//! Each iteration of the caller's loop produces one `Batch` with the records of all groups.
//! `Wal::write` writes it with one call, and `Wal::sync` makes it durable with one fdatasync. After
//! a crash, `Wal::open` recovers every synced batch in full. Of a batch that was not synced, it
//! recovers either all records or none; entries whose data is incomplete are listed as damaged.
//!
//! The WAL does not interpret entries, enforce Raft's rules or decide when to trim. It uses no
//! threads or clocks, and reaches the operating system only through `io::Disk`.
//!
//! # File format
//!
//! The WAL is a chain of consecutively numbered segments, `<sequence>.wal`. A segment is a file of
//! fixed size (`WalOptions::segment_bytes`). Before use it is filled with zeros, or still holds the
//! data of its previous use, so that appending changes no metadata and each sync saves a journal
//! write. If the WAL grows faster than segments can be filled, their space is only allocated. A
//! batch never spans segments, and a batch larger than a segment gets a segment of the size it
//! needs. `spare-<n>.tmp` files are ready for use as segments, and `preparing.tmp` is being filled.
//!
//! ```text
//! segment     | header | batch 1 | batch 2 | ... | seal batch | zeros or old bytes ...
//!                         ... | mirror 2 | mirror 1 | header | length of the header 8 |    format 2
//!
//! header      | magic 8 | format 4 | crc 4 | cluster 8 | node 8 | incarnation 8 |
//!             | sequence 8 | length 8 | oldest needed 8 | previous end 8 | first batch 8 |
//!             | group count 8 |
//!             | group 8 | term 8 | vote 8 | commit 8 | start 8 | start term 8 | last 8 |  per group
//!
//! batch       | head | record | record | ... | commit record | padding |       at a multiple of 8
//!
//! head        | "BTCH" 4 | crc 4 | number 8 | length of the batch 8 |
//!
//! mirror      | the batch without its entries' data | data of "append twice" records |    format 4
//!             | padding | "MIRR" 4 | crc 4 | number 8 | length 8 |
//!
//! record      | length of the payload 4 | crc 4 | kind 1 | group 8 | payload |
//!
//!   hard state  | term 8 | vote 8 | commit 8 |
//!   append,     | first index 8 | term 8 | count 4 | kind 1, length 4, crc 4 | ... | data | ... |
//!   append twice,                                  '----- per entry -------'
//!   copied
//!   truncate    | first removed index 8 |
//!   log start   | index 8 | term 8 |                     the Raft log is empty after this index
//!   trim        | index 8 | term 8 |                     entries up to this index are removed
//!   drop group  |
//!   release     | oldest segment still needed 8 |
//!   seal        | sequence of the next segment 8 |
//!   commit      | crc over the checksums of the batch's records 4 |
//! ```
//!
//! Sizes are in bytes, and all numbers are little-endian. A segment's *seed* is a checksum of its
//! cluster, node, incarnation and sequence number. A batch's seed also includes the batch's offset.
//! Every checksum in a batch starts from that seed, so its bytes are not valid in another WAL, in
//! another segment or at another offset. Each entry's data has a plain CRC32, stored in the
//! record's (seeded) table. The in-memory index keeps this CRC, and every read verifies it.
//!
//! Padding is up to 7 zeros. From format 3 it may extend to the end of a 4 KiB block, so that the next
//! batch does not write that block again. Nothing reads it.
//!
//! # Invariants
//!
//! 1. At most one batch is not known to be durable. `write` syncs the previous batch if the caller
//!    has not.
//! 2. Batch numbers are consecutive across all segments, and seals have numbers too.
//! 3. A new segment gets its name only after its header is durable. The previous segment is sealed
//!    only after that name is durable. The first batch goes into the new segment only after the
//!    seal is durable.
//! 4. Segments are reused or removed oldest first, and only after the WAL's later start is durable,
//!    in a release record or in a header's `oldest` field.
//! 5. Each header repeats every group's hard state and log bounds, so an idle group's vote is not
//!    lost when the segment that it was written to is released. Replay checks the header against
//!    the state that it has computed.
//! 6. Every entry of every Raft log is in a segment that has not been released. Entries that exist
//!    only in an old segment are copied forward (`copy_forward.rs`) before that segment is
//!    released.
//!
//! # Crash safety, case by case
//!
//! - *A crash while a batch is written or synced.* Any part of the batch may be on disk. Recovery
//!   checks its head, records and commit record before using any of it, so either its metadata is
//!   complete or the WAL ends before it. Its sectors may be mixed with those of an earlier attempt
//!   with the same batch number. The commit record covers a single attempt, so such a mix is
//!   invalid.
//! - *A new batch overwrites a torn one.* Remains of the torn batch may follow the new one. They
//!   start at an offset other than the end of the WAL, or carry a batch number that is already
//!   used, so they are never taken for the next batch.
//! - *A crash in a recycled segment.* The old bytes were checksummed with another sequence number,
//!   so they are invalid.
//! - *A crash before a new segment has its name.* The new segment is only a temporary file, and the
//!   WAL ends in the old segment.
//! - *A crash between the rename and the seal.* The newest segment is empty, and the previous one
//!   ends without a seal, exactly at the `previous end` of the new header. Recovery writes the seal
//!   again.
//! - *A crash between releasing and recycling a segment.* The file is older than the start of the
//!   WAL, so it is recycled after recovery.
//! - *The process is killed or stops on an error, but the machine keeps running.* The last writes
//!   may exist only in the page cache, and after a failed sync the cache marks them as clean.
//!   Recovery would read them and rely on them, yet they would never reach the disk. Opening the
//!   WAL therefore rewrites everything that may be affected. It replaces the newest segment with a
//!   copy, and if that segment has no batch yet, it also rewrites the seal before it. Everything
//!   earlier was synced before the newest segment's first batch was begun.
//! - *A crash while that copy is made.* The copy is a temporary file until it is durable.
//! - *A crash while the last sector is rewritten.* The next batch rewrites the sector at the end of
//!   the WAL, leaving its leading bytes the same. We assume that each byte of a torn sector holds
//!   either the old or the new content, and that garbage appears only where new content was being
//!   written.
//!
//! # Distinguishing a torn tail from damage
//!
//! In format 2, a batch counts as written if either copy of its metadata is valid. One damaged
//! block therefore never hides a term, a vote or the identity of an entry. It can only make the
//! data of entries unreadable. Recovery keeps those entries in their logs and lists them
//! (`DamagedEntry`), so that the caller can replace them (`repair`). From format 4, the caller can
//! have entries that no peer could replace stored twice too. Such an entry fails its checksum only if
//! both copies do.
//!
//! By invariant 1, a batch was synced if a batch with a higher number has been begun. Recovery
//! searches the rest of the segment for a marker of such a batch. After syncing a large entry, the
//! WAL writes such a marker at once (`torn`).
//!
//! | the batch's metadata | a later batch | conclusion |
//! |---|---|---|
//! | valid in one or both copies | was begun | Entries that fail their checksums are damaged. |
//! | valid in one or both copies | was not begun | Such entries are damaged if no torn write can look like that (`torn`). Otherwise they are *unconfirmed*: only the member's peers can tell. |
//! | invalid in both copies | was begun | The WAL is corrupt, and recovery fails. |
//! | invalid in both copies | was not begun | The write was torn, and the WAL ends before it. |
//!
//! The last row is wrong only if two blocks at opposite ends of the segment are damaged, and both
//! belong to the last batch. Treating an unconfirmed batch as written is always safe for its other
//! records, because a crash a moment later would have kept them too.
//!
//! Format 1 has no mirrors, so any damage to its last batch counts as a torn write. Discarded data
//! is measured (`tail`), so that the caller can report it.
//!
//! Recovery also detects a missing segment (the seal in its predecessor reveals a missing newest
//! segment), a file of the wrong length, a file from another WAL and a renamed file.
//!
//! # Rejected alternatives
//!
//! - *One WAL per group.* That would need one fdatasync per group in each iteration, instead of one
//!   in total.
//! - *Starting a new segment after a torn tail.* A crash loop would use up one segment per crash.
//! - *Syncing the newest segment at startup instead of copying it.* After a failed sync, another
//!   sync may write nothing (see above). Rewriting the segment in place would put acknowledged
//!   batches at risk.
//! - *Retrying a failed write or sync.* It is unknown what the kernel still holds at that point.
//!   Instead the WAL is poisoned: every later write or sync fails, and the member stops.
//!
//! # Reading order
//!
//! Start with the format in `record`, `batch` and `segment`. Then read `writer` and `recover`,
//! followed by `index`, `reader`, `recycle` and `copy_forward`. Damage is the subject of `mirror`,
//! `image`, `torn`, `repair` and `scrub`. `harness` is for fuzzing.

mod batch;
mod copy_forward;
#[cfg(any(test, feature = "inside"))]
mod harness;
mod image;
mod index;
mod location;
mod mirror;
mod reader;
mod record;
mod recover;
mod recycle;
mod repair;
mod scrub;
mod segment;
mod space;
mod tail;
mod torn;
mod writer;

#[cfg(test)]
mod tests;

pub use copy_forward::LogSizes;
#[cfg(any(test, feature = "inside"))]
pub use harness::{fuzz_input, fuzz_recover};
pub use recover::Scan;
pub use repair::DamagedEntry;
pub use scrub::{WalScrub, WalScrubStep};
pub use segment::FORMAT;
#[cfg(any(test, feature = "inside"))]
pub use segment::SegmentInfo;
pub use space::WalSpace;
pub use tail::TornTail;

use crate::io::{Disk, OpenMode};
use crate::types::group_map::GroupMap;
use crate::types::{
    ClusterId, Entry, GroupId, HardState, Incarnation, LogIndex, NodeId, StorageError, Term,
};
use copy_forward::CopyJob;
use index::{GroupIndex, LiveCounts};
use recycle::SpareSegments;
use segment::Segment;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Identifies the member that owns a WAL. It is stored in every segment header and seeds the
/// checksums of all batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WalIdentity {
    /// The ID of the member's cluster.
    pub cluster: ClusterId,
    /// The member's ID.
    pub node: NodeId,
    /// The random ID of the member's data directory.
    pub incarnation: Incarnation,
}

/// Tuning options of a WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// Size of a segment in bytes; 16 MiB by default. Larger segments need fewer rotations, which
    /// cost four syncs each, and smaller segments free space sooner. The size may change between
    /// restarts.
    pub segment_bytes: u64,
    /// Maximum number of spare files that are kept ready to become segments; 4 by default. A spare
    /// is a new file filled with zeros, or a recycled old segment. With 0, each new segment is a
    /// newly created file.
    pub spare_segments: usize,
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions { segment_bytes: 16 << 20, spare_segments: 4 }
    }
}

/// One change to the durable state of a Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Replaces the group's hard state.
    HardState {
        /// The Raft group.
        group: GroupId,
        /// The new term, vote and commit index.
        hard: HardState,
    },
    /// Appends entries to a group's Raft log. Existing entries from the first new entry's index on
    /// are replaced.
    Append {
        /// The Raft group.
        group: GroupId,
        /// Consecutive entries. The first must come after the log's start and must not leave a gap.
        entries: Vec<Entry>,
    },
    /// A snapshot was installed: the Raft log is empty and continues after `index`.
    LogStart {
        /// The Raft group.
        group: GroupId,
        /// Index of the last entry that the snapshot covers.
        index: LogIndex,
        /// Term of the last entry that the snapshot covers.
        term: Term,
    },
    /// Removes the entries up to and including `index`. Nothing is written if they are already
    /// trimmed.
    Trim {
        /// The Raft group.
        group: GroupId,
        /// Index of the last entry to remove.
        index: LogIndex,
        /// Term of the entry at `index`.
        term: Term,
    },
    /// Removes the group's Raft log and hard state from this WAL.
    DropGroup {
        /// The Raft group.
        group: GroupId,
    },
}

/// Records of any number of groups that are written atomically: either all of them survive a crash,
/// or none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The records, in the order in which they take effect.
    pub records: Vec<Record>,
}

/// One group's Raft log and hard state, as recovered from the WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupLog {
    /// The most recently written term, vote and commit index.
    pub hard: HardState,
    /// Index and term of the last entry that was trimmed or covered by a snapshot.
    pub start: (LogIndex, Term),
    /// Index of the last entry, or `start.0` if the log is empty.
    pub last: LogIndex,
    /// The first index and the term of each run of entries with the same term, in ascending order.
    pub terms: Vec<(LogIndex, Term)>,
    /// The newest entries, for the replica's in-memory cache: up to `LOG_CACHE_BYTES_MAX` bytes as
    /// measured by `Entry::cost`.
    pub tail: Vec<Entry>,
}

/// A WAL that is open for appending. It has a single owner, which does all of the node's WAL
/// writes.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: WalIdentity,
    options: WalOptions,
    /// The segments in use, consecutive and oldest first. Batches are appended to the last one.
    segments: VecDeque<Segment>,
    /// For each of `segments`, the number and size of its entries that are still part of a Raft
    /// log.
    live: LiveCounts,
    groups: GroupMap<GroupIndex>,
    next_batch: u64,
    /// `Some` while the last written batch is not yet synced. The value is the sequence number of
    /// the oldest segment that the WAL needs as of that batch. The segments before it can be
    /// recycled once the batch is synced.
    unsynced: Option<u64>,
    spares: SpareSegments,
    copying: Option<CopyJob>,
    /// The file format of future segments.
    format: u32,
    damaged: repair::Damaged,
    /// Whether damaged entries were found since the last call of `take_new_damage`.
    has_new_damage: bool,
    /// Set after an I/O error. The state of the files is then unknown until recovery runs.
    poisoned: bool,
    /// Whether the last written batch must be confirmed after its sync (see `torn`).
    needs_confirmation: bool,
    hazards: space::Hazards,
    appended_bytes: u64,
    /// The encoding buffer, reused across batches.
    buffer: Vec<u8>,
}

impl Wal {
    /// Creates an empty WAL in `dir`, which is created if missing and must not already hold a WAL.
    /// The WAL is durable on return. A crash before that leaves either a valid empty WAL or none
    /// (see `exists`).
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        identity: WalIdentity,
        options: WalOptions,
    ) -> Result<Wal, StorageError> {
        writer::create(disk, dir, identity, options)
    }

    /// Opens the WAL in `dir` and returns it with every group's Raft log. Before writing anything,
    /// the caller must check with `identity` that the WAL belongs to this member.
    ///
    /// Everything returned is durable, because opening replaces the newest segment with a synced
    /// copy. All other segments stay on disk at least until the first write.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` for damaged or missing files, `Mismatch` for files of another WAL, and
    /// `Io` if the WAL cannot be written or the disk has no space for one more segment. It is safe
    /// to call `open` again after an error.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: WalOptions,
    ) -> Result<(Wal, BTreeMap<GroupId, GroupLog>), StorageError> {
        let (scan, logs) = Wal::scan(disk, dir, options)?;
        Ok((scan.open()?, logs))
    }

    /// Reads and checks the WAL in `dir` without changing anything. Call `Scan::open` on the result
    /// to open the WAL for writing; `Wal::open` does both.
    pub fn scan(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: WalOptions,
    ) -> Result<(Scan, BTreeMap<GroupId, GroupLog>), StorageError> {
        let (scan, logs) = Wal::scan_with_damage(disk, dir, options)?;
        match scan.damaged_entries().first() {
            Some(entry) => Err(entry.error()),
            None => Ok((scan, logs)),
        }
    }

    /// Like `scan`, but accepts logs with damaged entries. The caller must take those from
    /// `Scan::damaged_entries`, and repair or remove them.
    pub fn scan_with_damage(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: WalOptions,
    ) -> Result<(Scan, BTreeMap<GroupId, GroupLog>), StorageError> {
        recover::scan(disk, dir, options)
    }

    /// Returns the identity of the WAL in `dir`, from the header of its newest segment, or `None`
    /// if there is no WAL.
    pub fn owner(disk: &dyn Disk, dir: &Path) -> Result<Option<WalIdentity>, StorageError> {
        let names = if disk.exists(dir)? { disk.list(dir)? } else { Vec::new() };
        let newest = names.iter().filter_map(|name| segment::sequence_of_name(name)).max();
        let Some(sequence) = newest else { return Ok(None) };

        let path = dir.join(segment::segment_name(sequence));
        let file = disk.open(&path, OpenMode::Read)?;
        Ok(Some(segment::Header::read(&*file, &path, sequence)?.identity))
    }

    /// Durably removes the segments and spare segment files in `dir`. Other files in it stay.
    pub fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
        for name in disk.list(dir)? {
            if segment::sequence_of_name(&name).is_some() || recycle::is_spare(&name) {
                disk.unlink(&dir.join(name))?;
            }
        }
        disk.sync_dir(dir)
    }

    /// Returns true if `dir` holds any WAL segment, valid or not.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, StorageError> {
        if !disk.exists(dir)? {
            return Ok(false);
        }
        let names = disk.list(dir)?;
        Ok(names.iter().any(|name| segment::sequence_of_name(name).is_some()))
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the identity of the member that owns this WAL.
    pub fn identity(&self) -> &WalIdentity {
        &self.identity
    }

    /// Returns the total size in bytes of all batches written since the WAL was opened, including
    /// those in segments that were since recycled.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Returns false once a write or sync has failed. All later writes and syncs then fail too.
    pub fn is_usable(&self) -> bool {
        !self.poisoned
    }

    fn check_usable(&self) -> Result<(), StorageError> {
        if self.poisoned {
            return Err(StorageError::Poisoned { path: self.dir.clone() });
        }
        Ok(())
    }

    /// Runs an operation that changes the disk, and poisons the WAL if it fails.
    fn guarded<T>(
        &mut self,
        step: impl FnOnce(&mut Wal) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.check_usable()?;
        let done = step(self);
        if done.is_err() {
            self.poisoned = true;
        }
        done
    }

    fn current(&self) -> &Segment {
        self.segments.back().expect("a log has at least one segment")
    }

    fn current_mut(&mut self) -> &mut Segment {
        self.segments.back_mut().expect("a log has at least one segment")
    }

    fn segment(&self, sequence: u64) -> &Segment {
        &self.segments[(sequence - self.live.oldest()) as usize]
    }
}
