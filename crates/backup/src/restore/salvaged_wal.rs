//! Replays the intact entries of damaged WALs, for `salvage`.
//!
//! Entries with the same index and term are equal, and so are the logs before them. One member's
//! WAL can therefore supply an entry that is damaged in another's, or continue it.

use super::store::{REPLAY_BYTES, StoreSource, continues};
use bytes::Bytes;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::io::{Disk, OverlayDisk};
use quorate_engine::types::{Entry, EntryKind};
use quorate_kv::types::{GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, StoreIdentity};
use quorate_storage::wal::{DamagedEntry, GroupLog, Wal, WalIdentity, WalOptions};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// A WAL that is opened on an overlay disk, which keeps all writes in memory. Recovery therefore
/// does not change the WAL's files.
pub(super) struct OpenWal {
    wal: Wal,
    pub logs: BTreeMap<GroupId, GroupLog>,
    pub damaged: Vec<DamagedEntry>,
    /// Whether the WAL ends with bytes that are too damaged to tell which entries they held.
    pub has_invalid_tail: bool,
}

impl OpenWal {
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path) -> Result<OpenWal, String> {
        if !Wal::exists(&**disk, dir).unwrap_or(true) {
            return Err(format!("there is no WAL in {}", dir.display()));
        }

        // Cut off the error's advice to replace the member, which does not apply to salvaging.
        let without_advice = |error: StorageError| {
            error
                .to_string()
                .split("; the WAL cannot be trusted")
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        let overlay = Arc::new(OverlayDisk::new(disk.clone()));
        let scanned = Wal::scan_with_damage(overlay, dir, WalOptions::default());
        let (scan, logs) = scanned.map_err(without_advice)?;

        let damaged = scan.damaged_entries();
        let has_invalid_tail = scan.torn_tail().is_some();
        let wal = scan.open().map_err(|error| error.to_string())?;
        Ok(OpenWal { wal, logs, damaged, has_invalid_tail })
    }

    pub fn belongs_to(&self, store: &Store) -> bool {
        let StoreIdentity { cluster, node, incarnation } = store.identity();
        *self.wal.identity() == WalIdentity { cluster, node, incarnation }
    }

    /// Returns whether the logs have every entry between the checkpoints `older` and `newer`.
    pub fn bridges(&self, older: &Store, newer: &Store) -> bool {
        let older = older.group_metas();
        newer.group_metas().iter().all(|(group, meta)| {
            let is_in_log = |meta: &Bytes| {
                let meta = GroupMeta::decode(meta, newer.path()).ok();
                meta.zip(self.logs.get(group)).is_some_and(|(meta, log)| continues(log, &meta))
            };
            older.get(group).is_some_and(|old| old == meta || is_in_log(old) && is_in_log(meta))
        })
    }

    /// Returns this WAL's copy of an entry that is damaged in another WAL, if the copy is intact.
    fn copy_of(&self, &DamagedEntry { group, index, term, .. }: &DamagedEntry) -> Option<Entry> {
        let log = self.logs.get(&group)?;
        if index <= log.start.0 || index > log.last {
            return None;
        }

        let entry = self.wal.read(group, index, index, REPLAY_BYTES).ok()?.pop()?;
        (entry.term == term).then_some(entry)
    }
}

/// Applies each log of `group` that continues the state of `source`, the most up-to-date log first.
/// A damaged entry without a good copy ends the replay, unless `skips_damage` is set. Returns the
/// ranges of entries that were not applied.
pub(super) fn replay_logs(
    wals: &[&OpenWal],
    source: &mut StoreSource,
    group: GroupId,
    skips_damage: bool,
) -> Result<Vec<(LogIndex, LogIndex)>, StorageError> {
    let mut logs: Vec<_> =
        wals.iter().filter_map(|wal| Some((*wal, wal.logs.get(&group)?))).collect();
    let position = |log: &GroupLog| (log.terms.last().map_or(log.start.1, |run| run.1), log.last);
    logs.sort_by_key(|(_, log)| position(log));
    let Some(&(_, newest)) = logs.last() else { return Ok(Vec::new()) };

    let mut lost: Vec<(LogIndex, LogIndex)> = Vec::new();
    // A less up-to-date log may bridge the gap to one that starts later.
    while let Some(at) = logs.iter().rposition(|(_, log)| continues(log, source.meta(group))) {
        let (wal, log) = logs[at];
        logs.drain(..=at);

        let applied = source.meta(group).applied;
        let mut damaged =
            wal.damaged.iter().filter(|entry| entry.group == group && entry.index > applied);
        loop {
            let damage = damaged.next();
            let end = damage.map_or(log.last, |damaged| damaged.index.prev());
            while source.meta(group).applied < end {
                let from = source.meta(group).applied.next();
                source.apply(group, &wal.wal.read(group, from, end, REPLAY_BYTES)?)?;
            }

            let Some(damage @ &DamagedEntry { index, term, .. }) = damage else { break };
            probe("restore/salvage-meets-damaged-entry");
            let entry = match wals.iter().find_map(|other| other.copy_of(damage)) {
                Some(copy) => copy,
                None if skips_damage => {
                    probe("restore/salvage-skips-entry");
                    match lost.last_mut().filter(|range| range.1.next() == index) {
                        Some(range) => range.1 = index,
                        None => lost.push((index, index)),
                    }
                    Entry { term, index, kind: EntryKind::Empty, data: Bytes::new() }
                }
                None => break,
            };
            source.apply(group, &[entry])?;
        }
    }

    // A replica that still waits for its first snapshot is reported as missing altogether.
    let meta = source.meta(group);
    if (meta.term, meta.applied) < position(newest) && !meta.is_empty() {
        probe("restore/salvage-drops-entries");
        lost.push((meta.applied.next().min(newest.last), newest.last));
    }
    Ok(lost)
}
