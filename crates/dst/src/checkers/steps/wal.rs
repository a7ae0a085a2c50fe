//! Checks what the WAL worker discards and reports as synced, and the WAL's size.

use super::Inspection;
use crate::checkers::invariants::is_corrupted;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::StateMachine;
use quorate_engine::core::action::Action;
use quorate_engine::io::Disk;
use quorate_engine::repair::{RepairAction, WalRepairJob};
use quorate_engine::types::LogIndex;
use quorate_engine::workers::wal::{Maintenance, WalJob, WalWorker};
use quorate_storage::wal::{Record, Wal};
use std::path::PathBuf;

/// Reading the WAL is slow. Of the syncs that give no reason for it, one in this many is checked.
const SYNCS_ONE_IN: u64 = 256;
const LENGTHS_ONE_IN: u64 = 32;

/// The WAL's size is checked only once it has more segments than this. The WAL may then be at most
/// `SLACK` times as large as the records in it that are still needed.
const SEGMENTS_ALWAYS_ALLOWED: usize = 4;
const SLACK: u64 = 3;
/// Maximum number of files in the WAL directory besides the segments in use. The sum stands for two
/// preallocated segments, one that is being preallocated, and one that was just released.
const SPARES_MAX: usize = 2 + 1 + 1;
/// Maximum number of open file handles besides those of the WAL. These are for the store file, for reading
/// a snapshot, and for the runtime's own files.
const EXTRA_HANDLES: usize = 4 + 3;

impl Inspection<'_> {
    pub(super) fn before_wal_job(&mut self, worker: &WalWorker) -> Checked {
        let node = self.monitors.node;
        self.monitors.files.wal_jobs += 1;
        self.monitors.files.syncs = self.disk.ops().syncs;
        self.monitors.files.unsynced_bytes = self.disk.unsynced_bytes();

        match worker.next() {
            Some(WalJob::Write(batch)) if !self.is_wiped => {
                let records = &batch.batch.records;
                if !records.iter().any(|it| matches!(it, Record::Append { .. })) {
                    self.checkers.bare_batch_us = self.now_us;
                }

                self.count_new_entries(records);
                self.check_discarded_log(records)?;
                self.checkers.safety.on_write(node, records);
                self.monitors.files.latest_batch.on_write(records);
            }
            Some(&WalJob::Repair(WalRepairJob::Discard(group, from))) => {
                self.checkers.safety.on_discard(node, group, from)?;
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn after_wal_job<M: StateMachine>(
        &mut self,
        worker: &WalWorker,
        result: Option<&Action<M>>,
    ) -> Checked {
        let (node, files) = (self.monitors.node, &mut self.monitors.files);
        files.damaged_entries = worker.wal.damaged_entries();
        let syncs_before = std::mem::replace(&mut files.syncs, self.disk.ops().syncs);
        let is_one_in = |count| (files.wal_jobs + self.process).is_multiple_of(count);

        match result {
            Some(Action::Repair(RepairAction::EntriesReplaced(group, entries))) => {
                self.checkers.safety.on_repaired(node, *group, entries);
            }
            Some(&Action::Repair(RepairAction::BatchesCounted(Some(batches))))
                if is_one_in(LENGTHS_ONE_IN) =>
            {
                self.check_batches_on_disk(batches)?;
            }
            Some(Action::Persisted { .. }) if !self.is_wiped => {
                self.checkers.repeated_syncs += u64::from(files.syncs > syncs_before + 1);
                self.checkers.safety.on_synced(node);
                self.check_sync(&worker.wal)?;
            }
            None if matches!(worker.next(), Some(WalJob::Sync(_))) => {
                let written = self.disk.unsynced_bytes().saturating_sub(files.unsynced_bytes);
                files.latest_batch.unsynced_bytes = written;
            }
            _ => {}
        }
        Ok(())
    }

    fn check_sync(&mut self, wal: &Wal) -> Checked {
        self.check_renames(&self.monitors.files.wal_dir)?;

        let files = &mut self.monitors.files;
        let synced_bytes = files.unsynced_bytes.saturating_sub(self.disk.unsynced_bytes());
        let is_suspect = synced_bytes < files.latest_batch.unsynced_bytes;
        let is_sampled = (files.wal_jobs / 2 + self.process).is_multiple_of(SYNCS_ONE_IN);

        if is_suspect || is_sampled || files.latest_batch.is_rare || self.has_other_segments(wal) {
            self.check_wal_on_disk()?;
        }
        Ok(())
    }

    fn count_new_entries(&mut self, records: &[Record]) {
        for record in records {
            let Record::Append { group, entries } = record else { continue };
            let newest = self.checkers.newest_written.entry(*group).or_default();
            for entry in entries.iter() {
                self.checkers.wal_uses += u64::from((entry.term, entry.index) > *newest);
                *newest = (entry.term, entry.index).max(*newest);
            }
        }
    }

    /// Returns whether the WAL has begun or released a segment since the last call.
    fn has_other_segments(&mut self, wal: &Wal) -> bool {
        let segments = wal.sizes().segments;
        std::mem::replace(&mut self.monitors.files.segments, segments) != segments
    }

    pub(super) fn after_upkeep(&mut self, worker: &WalWorker, done: &Maintenance) -> Checked {
        let syncs = self.disk.ops().syncs;
        self.checkers.wal_uses += u64::from(syncs != self.monitors.files.syncs);
        self.monitors.files.syncs = syncs;

        self.monitors.files.damaged_entries = worker.wal.damaged_entries();
        if self.has_other_segments(&worker.wal) {
            self.check_wal_on_disk()?;
        }
        match done {
            Maintenance::Done => self.check_log_length(&worker.wal),
            Maintenance::More | Maintenance::NoRoom(_) => Ok(()),
        }
    }

    /// Checks the size and the open files of a WAL that has no maintenance pending.
    pub fn check_log_length(&self, wal: &Wal) -> Checked {
        let (m, disk, files) = (self.m, self.disk, &self.monitors.files);
        ensure!(
            !disk.has_unsynced_rename(&files.wal_dir) && !is_corrupted("rename-not-durable"),
            "rename-not-durable",
            "member {m}: a power failure could undo a rename in the WAL's directory"
        );

        // A damaged entry cannot be copied to a newer segment, so its own stays until it is repaired.
        if !files.damaged_entries.is_empty() {
            return Ok(());
        }

        // Freeing an old segment may first need space for a copy of its entries. It also needs a write,
        // which waits until the next check of the files has restored the deleted segments.
        let sizes = wal.sizes();
        let mut paths = disk.files();
        paths.retain(|path| path.parent() == Some(&files.wal_dir) && path.extension().is_some());
        let segments = paths.iter().filter(|path| path.extension().is_some_and(|it| it == "wal"));
        ensure!(
            disk.free_bytes(&files.wal_dir).is_ok_and(|free| free < sizes.taken_bytes)
                || segments.count() < sizes.segments
                || sizes.segments <= SEGMENTS_ALWAYS_ALLOWED
                || sizes.taken_bytes <= sizes.needed_bytes.saturating_mul(SLACK),
            "unbounded",
            "member {m}: the WAL occupies {} segments and {} bytes, but only {} bytes are needed",
            sizes.segments,
            sizes.taken_bytes,
            sizes.needed_bytes
        );

        let count = paths.len();
        ensure!(
            count <= sizes.segments + SPARES_MAX,
            "unbounded",
            "member {m}: the WAL directory has {count} files for {} segments",
            sizes.segments
        );

        // Each backup that is being written holds its file open.
        let is_unfinished = |path: &&PathBuf| path.extension().is_some_and(|it| it == "partial");
        let backups = disk.files().iter().filter(is_unfinished).count();
        let allowed = count.max(sizes.segments) + backups + EXTRA_HANDLES;

        // A store of the application's own may open any number of files.
        let open = disk.open_handles();
        ensure!(
            open as usize <= allowed || files.has_own_store(disk),
            "unbounded",
            "member {m} has {open} open files, but only {count} WAL files"
        );
        Ok(())
    }

    /// Checks that the WAL `records` discard only entries that the store holds durably.
    ///
    /// - Before a log restarts at a fetched Raft snapshot, the newest checkpoint must hold the snapshot.
    /// - Before entries are trimmed, both of the store's checkpoints must include them.
    /// - A group's log may be dropped only if neither checkpoint needs it.
    pub fn check_discarded_log(&self, records: &[Record]) -> Checked {
        let (m, both) = (self.m, &self.monitors.files.checkpoints);
        for record in records {
            let (group, index, checkpoints, which) = match record {
                Record::LogStart { group, index, .. } => (group, index, &both[..1], "newest"),
                Record::Trim { group, index, .. } => (group, index, &both[..], "older"),
                Record::DropGroup { group } => {
                    let held = both.iter().filter_map(|applied| applied.get(group)).max();
                    ensure!(
                        held.is_none_or(|held| *held == LogIndex::ZERO),
                        "log-before-store",
                        "member {m} drops the Raft log of group {group}, but a checkpoint still \
                         has the group at {held:?}"
                    );
                    continue;
                }
                Record::HardState { .. } | Record::Append { .. } => continue,
            };

            // A checkpoint may lack a group that is being created or destroyed.
            for held in checkpoints.iter().filter_map(|applied| applied.get(group)) {
                ensure!(
                    held >= index,
                    "log-before-store",
                    "member {m} group {group}: the Raft log is trimmed up to {index}, but the \
                     {which} checkpoint has applied only {held}"
                );
            }
        }
        Ok(())
    }
}
