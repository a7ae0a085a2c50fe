//! Compares what a member treats as durable with what a power failure would leave on its disk.
//!
//! The other checkers believe a worker that reports a sync, and see a missing one only if the power
//! fails before the next. These checks read a copy of the disk without its unsynced writes. That is
//! slow, so they run at every rare step, and at a sample of the frequent ones.

use super::live_member::{STORE, WAL_DIR};
use super::{Application, World};
use crate::coverage::unrecorded;
use crate::kit::raft::{Checked, LogShape, Violation};
use crate::{broken, ensure};
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::io::Disk;
use quorate_engine::multiraft::output::{ApplyJob, BOOT_INDEX};
use quorate_engine::types::{Entry, GroupId, LogIndex, StorageError};
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::wal::{Record, Wal, WalOptions};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Of the syncs that give no reason for a check, one in this many is checked.
const SYNCS_ONE_IN: u64 = 256;
const LENGTHS_ONE_IN: u64 = 32;
const CHECKPOINTS_ONE_IN: u64 = 8;
/// The directories through which a start finds the store.
const STORE_DIRS: [&str; 3] = ["/data", "/data/member", "/data/member/snap"];

impl<A: Application> World<A> {
    /// Reads member `m`'s disk as a power failure would leave it. Returns `None` if that may have
    /// lost synced data because of a fault.
    fn read_durable<T>(
        &self,
        m: usize,
        read: impl FnOnce(Arc<dyn Disk>) -> Result<T, StorageError>,
    ) -> Result<Option<T>, Violation> {
        let slot = &self.slots[m];
        if slot.damaged.is_some() || slot.wiped {
            return Ok(None);
        }

        match unrecorded(|| read(Arc::new(slot.disk.fork()))) {
            Ok(found) => Ok(Some(found)),
            Err(error) => {
                broken!("not-durable", format!("member {m} after a power failure: {error}"))
            }
        }
    }

    fn durable_logs(&self, m: usize) -> Result<Option<BTreeMap<GroupId, LogShape>>, Violation> {
        self.read_durable(m, |disk| LogShape::read_all(disk, Path::new(WAL_DIR)))
    }

    fn check_renames(&self, m: usize, directory: &str) -> Checked {
        ensure!(
            !self.slots[m].disk.has_unsynced_rename(directory),
            "rename-not-durable",
            "member {m} reports a sync, but a power failure could undo a rename in {directory}"
        );
        Ok(())
    }

    /// Checks a WAL sync that has made `synced_bytes` durable.
    pub(super) fn check_sync(&mut self, m: usize, synced_bytes: u64) -> Checked {
        self.check_renames(m, WAL_DIR)?;

        let is_sampled = self.report.trace.events().is_multiple_of(SYNCS_ONE_IN);
        let batch = &self.live(m).latest_batch;
        if is_sampled || batch.has_new_vote || synced_bytes < batch.unsynced_bytes {
            self.check_wal_on_disk(m)?;
        }
        Ok(())
    }

    /// Checks that the disk has each term, vote, commit index and last entry that was reported as synced.
    pub(super) fn check_wal_on_disk(&mut self, m: usize) -> Checked {
        let Some(mut logs) = self.durable_logs(m)? else { return Ok(()) };
        self.report.count("WALs on disk", 1);

        let end = |log: &LogShape| (log.hard, log.last(), log.term_at(log.last()));
        for group in self.live(m).group_ids() {
            let Some(synced) = self.checkers.safety.synced_log(self.slots[m].node, group) else {
                continue;
            };
            let found = logs.remove(&group).unwrap_or_default();
            ensure!(
                end(&found) == end(synced) && found.torn.is_subset(&synced.torn),
                "not-durable",
                "member {m} group {group} has synced {:?} (hard state, last index and term), but a \
                 power failure would leave {:?}, with the torn entries {:?}",
                end(synced),
                end(&found),
                found.torn
            );
        }
        Ok(())
    }

    /// Checks a configuration change that is about to be applied. A member that lost the commit
    /// index for it could wait forever for a quorum of the old configuration.
    pub(super) fn check_commit_on_disk(
        &mut self,
        m: usize,
        group: GroupId,
        index: LogIndex,
    ) -> Checked {
        // A change of membership reaches all groups at once, and one reading covers many of them.
        if self.live(m).commits_on_disk.get(&group) < Some(&index) {
            let Some(logs) = self.durable_logs(m)? else { return Ok(()) };
            let commits = logs.into_iter().map(|(group, log)| (group, log.hard.commit));
            self.live(m).commits_on_disk = commits.collect();
        }

        let commit = self.live(m).commits_on_disk.get(&group).copied();
        ensure!(
            commit >= Some(index),
            "not-durable",
            "member {m} group {group} applies the configuration change at index {index}, but a \
             power failure would leave the commit index {commit:?}"
        );
        Ok(())
    }

    /// Returns false if the member may apply the job's entries although it has yet to sync them. Its
    /// next checkpoints are then checked instead.
    pub(super) fn must_sync_before_applying(&mut self, m: usize, job: &ApplyJob) -> bool {
        let (node, safety) = (self.slots[m].node, &self.checkers.safety);
        let is_synced =
            |entry: &Entry| safety.has_synced(node, job.group, (entry.index, entry.term));
        if job.entries.last().is_none_or(is_synced) || self.slots[m].has_own_store() {
            return true;
        }

        self.live(m).applied_early.insert(job.group);
        false
    }

    /// Checks that the WAL has what the checkpoint covers that has just become durable.
    pub(super) fn check_wal_is_ahead(&self, m: usize) -> Checked {
        let slot = &self.slots[m];
        let Some(live) = &slot.live else { return Ok(()) };

        for &group in &live.applied_early {
            let Some(stored) = live.applier().store().metas_of(group).0 else { continue };
            let meta = GroupMeta::decode(&stored, Path::new(STORE)).expect("it was just encoded");

            // The log of a Raft snapshot, and that of a new replica, begins only afterwards.
            if meta.applied > meta.installed.0.max(BOOT_INDEX) {
                self.checkers.safety.on_checkpoint(slot.node, group, (meta.applied, meta.term))?;
            }
        }
        Ok(())
    }

    /// Checks the WAL's length that the member is about to report to its peers. They would take a
    /// shorter WAL for an old copy of the data directory.
    pub(super) fn check_wal_length(&self, m: usize, reported: u64) -> Checked {
        if self.report.trace.events().is_multiple_of(LENGTHS_ONE_IN) {
            self.check_batches_on_disk(m, reported)?;
        }
        Ok(())
    }

    pub(super) fn check_batches_on_disk(&self, m: usize, reported: u64) -> Checked {
        let found = self.read_durable(m, |disk| {
            let (scan, _) = Wal::scan_with_damage(disk, Path::new(WAL_DIR), WalOptions::default())?;
            Ok(scan.batches())
        })?;
        ensure!(
            found.is_none_or(|found| found >= reported),
            "not-durable",
            "member {m} reports {reported} WAL batches, but a power failure would leave {found:?}"
        );
        Ok(())
    }

    /// Checks a finished checkpoint, after which the Raft logs may be trimmed up to `held`.
    pub(super) fn check_checkpoint(&mut self, m: usize, held: &[(GroupId, LogIndex)]) -> Checked {
        STORE_DIRS.into_iter().try_for_each(|directory| self.check_renames(m, directory))?;

        if self.report.trace.events().is_multiple_of(CHECKPOINTS_ONE_IN) {
            self.check_store_on_disk(m, "a checkpoint", held)?;
        }
        Ok(())
    }

    /// Checks the Raft snapshots at which `records` restart a log.
    pub(super) fn check_installed_snapshots(&mut self, m: usize, records: &[Record]) -> Checked {
        let installed = Vec::from_iter(records.iter().filter_map(|record| match record {
            Record::LogStart { group, index, .. } => Some((*group, *index)),
            _ => None,
        }));
        if installed.is_empty() {
            return Ok(());
        }
        self.check_store_on_disk(m, "a Raft snapshot", &installed)
    }

    /// Checks that the store on the disk has applied each group up to its index in `held`.
    pub(super) fn check_store_on_disk(
        &mut self,
        m: usize,
        what: &str,
        held: &[(GroupId, LogIndex)],
    ) -> Checked {
        let path = Path::new(STORE);
        let found = self.read_durable(m, |disk| {
            let metas = Store::open(disk, path, StoreOptions::default())?.group_metas();
            let decode = |(group, meta)| Ok((group, GroupMeta::decode(&meta, path)?.applied));
            metas.into_iter().map(decode).collect::<Result<BTreeMap<_, _>, _>>()
        })?;
        let Some(applied) = found else { return Ok(()) };
        self.report.count("stores on disk", 1);

        // A group that is being created or destroyed is not in the member's checkpoint either.
        let checkpointed = self.live(m).applier().store().group_metas();
        for (group, index) in held.iter().filter(|(group, _)| checkpointed.contains_key(group)) {
            ensure!(
                applied.get(group) >= Some(index),
                "not-durable",
                "member {m} group {group} relies on {what} at index {index}, but a power failure \
                 would leave its store at {:?}",
                applied.get(group)
            );
        }
        Ok(())
    }
}
