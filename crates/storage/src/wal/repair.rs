//! Damaged entries: listing them, and replacing them with good copies.
//!
//! A damaged entry stays in its Raft log, because its index, term and checksum are known. It cannot
//! be read until the caller supplies a copy with the same checksum. That copy is appended to the
//! WAL as a `Kind::Copied` record, so nothing is ever overwritten in place.

use super::Wal;
use super::location::EntryLocation;
use super::segment::{FORMAT, damage};
use super::writer::Write;
use super::writer::{Copies, Need, segment_length};
use crate::io::reread::is_medium_error;
use crate::types::{Entry, GroupId, LogIndex, StorageError, Term};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// An entry of a Raft log whose data cannot be read back from the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedEntry {
    /// The group whose log has the entry.
    pub group: GroupId,
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// Whether the entry is known to have been written in full. If false, there are two possible
    /// causes: a crash tore the write before the entry was acknowledged, or the entry was written
    /// in full and damaged later.
    pub was_synced: bool,
    /// The segment file.
    pub path: PathBuf,
    /// Offset of the entry's data in that file.
    pub offset: u64,
}

impl DamagedEntry {
    /// Returns the error that a read of this entry reports.
    pub fn error(&self) -> StorageError {
        let expected = format!("log entry {} of Raft group {}", self.index, self.group);
        damage(&self.path, self.offset, expected, "an entry with a wrong checksum")
    }
}

/// For each Raft log entry that was found damaged, its location in the WAL and whether it is known
/// to have been written in full. An item is obsolete once the entry has a different location, for
/// example after a repair.
pub(super) type Damaged = BTreeMap<(GroupId, LogIndex), (EntryLocation, bool)>;

impl Wal {
    /// Returns the entries that are known to be damaged, sorted by group and index.
    pub fn damaged_entries(&self) -> Vec<DamagedEntry> {
        let describe = |(&(group, index), &(at, was_synced)): (&_, &(EntryLocation, bool))| {
            let log = self.groups.get(&group).filter(|log| log.slot(index) == Some(at))?;
            let path = self.segment(self.live.sequence(at)).path.clone();
            let term = log.term(index)?;
            Some(DamagedEntry { group, index, term, was_synced, path, offset: at.offset() })
        };
        self.damaged.iter().filter_map(describe).collect()
    }

    /// Returns the file and the offsets of an entry's data, so that a test can damage it.
    #[cfg(any(test, feature = "inside"))]
    pub fn location_of(
        &self,
        group: GroupId,
        index: LogIndex,
    ) -> Option<(PathBuf, std::ops::Range<u64>)> {
        let at = self.groups.get(&group)?.slot(index)?;
        Some((self.segment(self.live.sequence(at)).path.clone(), at.offset()..at.end()))
    }

    /// Returns the file and the offset of the second copy of the newest batch's metadata, so that a
    /// test can damage that copy.
    #[cfg(any(test, feature = "inside"))]
    pub fn newest_mirror(&self) -> Option<(PathBuf, u64)> {
        self.has_mirrors().then(|| (self.current().path.clone(), self.current().back))
    }

    /// If new damage was found since the last call, returns all entries that are known to be
    /// damaged. Otherwise returns an empty list.
    pub fn take_new_damage(&mut self) -> Vec<DamagedEntry> {
        if std::mem::take(&mut self.has_new_damage) { self.damaged_entries() } else { Vec::new() }
    }

    /// Like `read`, but stops before the first damaged entry instead of failing. The damage is
    /// recorded for `take_new_damage`.
    pub fn read_intact(
        &mut self,
        group: GroupId,
        from: LogIndex,
        to_inclusive: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, StorageError> {
        if let Some(entries) = unless_damaged(self.read(group, from, to_inclusive, bytes_max))? {
            return Ok(entries);
        }

        // Some entry is damaged, so read them one by one. Go on past the first damaged one, to
        // record the others too.
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut is_contiguous = true;
        for index in (from.0..=to_inclusive.0).map(LogIndex) {
            let Some(at) = self.groups[&group].slot(index) else { break };
            bytes += at.cost();
            if bytes > bytes_max && index > from {
                break;
            }

            match unless_damaged(self.read(group, index, index, 0))? {
                Some(entry) if is_contiguous => entries.extend(entry),
                Some(_) => {}
                None => {
                    probe("repair/wal-read-stops-at-damage");
                    is_contiguous = false;
                    self.record_damage(group, index, at);
                }
            }
        }
        Ok(entries)
    }

    /// Records a damaged entry that was found after recovery. The entry counts as written in full,
    /// because an open WAL reads only entries that have been synced.
    pub(super) fn record_damage(&mut self, group: GroupId, index: LogIndex, at: EntryLocation) {
        if self.damaged.get(&(group, index)).is_none_or(|known| known.0 != at) {
            self.damaged.insert((group, index), (at, true));
            self.retire(self.live.sequence(at));
        }
        self.has_new_damage = true;
    }

    /// Stops using a damaged segment as soon as possible: its entries are copied forward, and the
    /// file is then deleted instead of being reused.
    pub(super) fn retire(&mut self, sequence: u64) {
        self.segments[(sequence - self.live.oldest()) as usize].is_damaged = true;
    }

    /// Returns whether a damaged segment has yet to be replaced by `prepare_spare`.
    pub fn has_damaged_segment(&self) -> bool {
        self.segments.iter().any(|segment| segment.is_damaged)
    }

    /// Returns whether the oldest segment holds a damaged entry, so that it cannot be emptied yet.
    pub(super) fn is_oldest_blocked(&self) -> bool {
        self.damaged.iter().any(|((group, index), (at, _))| {
            self.groups.get(group).is_some_and(|log| log.slot(*index) == Some(*at))
                && self.live.sequence(*at) == self.live.oldest()
        })
    }

    /// Durably replaces entries of `group` with the copies in `entries`. A copy is used only if it
    /// has the index, term, kind and checksum of the log's entry. Returns the index and term of
    /// each replaced entry. If the disk is too full, nothing is replaced.
    pub fn repair(
        &mut self,
        group: GroupId,
        mut entries: Vec<Entry>,
    ) -> Result<Vec<(LogIndex, Term)>, StorageError> {
        let Some(log) = self.groups.get(&group) else { return Ok(Vec::new()) };
        entries.retain(|entry| {
            log.term(entry.index) == Some(entry.term)
                && log.slot(entry.index).is_some_and(|at| {
                    (at.kind(), at.bytes(), at.crc)
                        == (entry.kind, entry.data.len(), crc32fast::hash(&entry.data))
                })
        });

        let replaced: Vec<_> = entries.iter().map(|entry| (entry.index, entry.term)).collect();
        let copies = [Copies { group, entries }];
        if replaced.is_empty() || !self.write_now(Write { copies: &copies, ..Write::default() })? {
            probe("repair/entry-copy-not-written");
            return Ok(Vec::new());
        }

        for (index, _) in &replaced {
            self.damaged.remove(&(group, *index));
        }
        Ok(replaced)
    }

    /// Durably removes the entries of `group` from index `from` on, if it has any. Returns false
    /// and changes nothing if the disk is too full.
    pub fn truncate(&mut self, group: GroupId, from: LogIndex) -> Result<bool, StorageError> {
        if self.groups.get(&group).is_none_or(|log| log.slot(from).is_none()) {
            return Ok(true);
        }
        self.write_now(Write { truncation: Some((group, from)), ..Write::default() })
    }

    fn write_now(&mut self, write: Write<'_>) -> Result<bool, StorageError> {
        self.guarded(|wal| {
            wal.try_sync()?;
            wal.leave_damaged_segment()?;
            if !wal.ensure_space(Need::of(write))? {
                probe("repair/wal-write-lacks-space");
                return Ok(false);
            }

            wal.append(write)?;
            wal.try_sync().map(|()| true)
        })
    }

    /// Switches to the file format `format`, unless the WAL already has a newer one. Releases that do
    /// not know the format cannot open the WAL afterwards. If the disk is too full for a new segment,
    /// the switch happens with the next one.
    pub fn raise_format(&mut self, format: u32) -> Result<(), StorageError> {
        assert!(format <= FORMAT, "there is no WAL format {format}");
        probe("upgrade/wal-format-raised");
        self.format = self.format.max(format);
        self.guarded(Wal::replace_current).map(drop)
    }

    /// Returns whether batches are being written in a format that stores their metadata twice.
    pub fn has_mirrors(&self) -> bool {
        self.current().is_mirrored()
    }

    /// Returns the number of batches ever synced. A later scan of this WAL finds at least as many
    /// (`Scan::batches`). Returns `None` in file format 1, which cannot guarantee that: it stores
    /// metadata only once, so damage can remove the last batch.
    pub fn synced_batches(&self) -> Option<u64> {
        let written = self.next_batch - 1;
        self.has_mirrors().then(|| written - u64::from(self.unsynced.is_some()))
    }

    /// Keeps the next batch out of a damaged segment, whose bad sector it might share, if the disk has
    /// space for another.
    pub(super) fn leave_damaged_segment(&mut self) -> Result<(), StorageError> {
        if self.current().is_damaged && !self.is_short_of_space() {
            self.replace_current()?;
        }
        Ok(())
    }

    /// Starts a new segment early if the current one is damaged or has an older format. Returns
    /// whether it did.
    pub(super) fn replace_current(&mut self) -> Result<bool, StorageError> {
        let current = self.current();
        if !current.is_damaged && current.format == self.format {
            return Ok(false);
        }

        // Do not make the new segment larger than the one that it replaces. This matters for a new
        // member, whose first segment is smaller than the configured size.
        let segment_bytes = current.length.min(self.options.segment_bytes);
        let options = super::WalOptions { segment_bytes, ..self.options };
        let length = segment_length(options, self.format, self.groups.len(), Need::default());

        self.try_sync()?;
        if !self.reserve_rotation(length)? {
            probe("repair/segment-replacement-lacks-space");
            return Ok(false);
        }
        probe("repair/current-segment-replaced");
        self.rotate(length).map(|()| true)
    }
}

/// Returns `None` if a read failed because the data is damaged or unreadable.
fn unless_damaged<T>(read: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match read {
        Err(StorageError::Corrupt { .. }) => Ok(None),
        Err(error) if is_medium_error(&error) => Ok(None),
        read => read.map(Some),
    }
}
