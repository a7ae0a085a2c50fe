//! Compares what a member treats as durable with what a power failure would leave on its disk.
//!
//! The other checkers believe a worker that reports a sync, and see a missing one only if the power
//! fails before the next. These checks read a copy of the disk without its unsynced writes.

use super::Inspection;
use crate::checkers::monitors::files::{AppliedIndexes, applied_indexes};
use crate::checkers::older_checkpoint::without_newest_meta;
use crate::coverage::unrecorded;
use crate::faults::Fault;
use crate::kit::disk::required_versions;
use crate::kit::raft::{Checked, LogShape, Violation};
use crate::{broken, ensure};
use quorate_engine::StateMachine;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::core::effect::Effect;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::multiraft::output::{ApplyJob, BOOT_INDEX};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{Entry, GroupId, LogIndex, StorageError};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use quorate_storage::wal::{Wal, WalOptions};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Verifying a checkpoint reads the whole store. For each MiB of that, it is done after one in this many
/// steps of the store worker.
const VERIFIED_ONE_IN: u64 = 16;

impl Inspection<'_> {
    /// Reads the disk as a power failure would leave it. Returns `None` if a fault may have lost synced data.
    fn read_durable<T>(
        &self,
        read: impl FnOnce(Arc<dyn Disk>) -> Result<T, StorageError>,
    ) -> Result<Option<T>, Violation> {
        if self.damage.is_some() || self.is_wiped {
            return Ok(None);
        }

        match unrecorded(|| read(Arc::new(self.disk.fork()))) {
            Ok(found) => Ok(Some(found)),
            Err(error) => {
                broken!("not-durable", format!("member {} after a power failure: {error}", self.m))
            }
        }
    }

    fn durable_logs(&self) -> Result<Option<BTreeMap<GroupId, LogShape>>, Violation> {
        self.read_durable(|disk| LogShape::read_all(disk, &self.monitors.files.wal_dir))
    }

    pub(super) fn check_renames(&self, directory: &Path) -> Checked {
        ensure!(
            !self.disk.has_unsynced_rename(directory),
            "rename-not-durable",
            "member {} reports a sync, but a power failure could undo a rename in {}",
            self.m,
            directory.display()
        );
        Ok(())
    }

    /// Checks that the disk has each term, vote, commit index and last entry that was reported as synced.
    pub fn check_wal_on_disk(&self) -> Checked {
        let Some(mut logs) = self.durable_logs()? else { return Ok(()) };

        let end = |log: &LogShape| (log.hard, log.last(), log.term_at(log.last()));
        for (group, synced) in self.checkers.safety.synced_logs(self.monitors.node) {
            let found = logs.remove(group).unwrap_or_default();
            ensure!(
                end(&found) == end(synced)
                    && found.start <= synced.start
                    && found.torn.is_subset(&synced.torn),
                "not-durable",
                "member {} group {group} has synced {:?} (hard state, last index and term) after {:?}, \
                 but a power failure would leave {:?} after {:?}, with the torn entries {:?}",
                self.m,
                end(synced),
                synced.start,
                end(&found),
                found.start,
                found.torn
            );
        }
        Ok(())
    }

    /// Checks a configuration change that is about to be applied. A member that lost the commit
    /// index for it could wait forever for a quorum of the old configuration.
    pub fn check_commit_on_disk(&mut self, group: GroupId, index: LogIndex) -> Checked {
        // A change of membership reaches all groups at once, and one reading covers many of them.
        if self.monitors.files.commits_on_disk.get(&group) < Some(&index) {
            let Some(logs) = self.durable_logs()? else { return Ok(()) };
            let commits = logs.into_iter().map(|(group, log)| (group, log.hard.commit));
            self.monitors.files.commits_on_disk = commits.collect();
        }

        let commit = self.monitors.files.commits_on_disk.get(&group).copied();
        ensure!(
            commit >= Some(index),
            "not-durable",
            "member {} group {group} applies the configuration change at index {index}, but a \
             power failure would leave the commit index {commit:?}",
            self.m
        );
        Ok(())
    }

    /// Checks the WAL's length that the member is about to report to its peers. They would take a
    /// shorter WAL for an old copy of the data directory.
    pub fn check_batches_on_disk(&self, reported: u64) -> Checked {
        let found = self.read_durable(|disk| {
            let wal_dir = &self.monitors.files.wal_dir;
            Ok(Wal::scan_with_damage(disk, wal_dir, WalOptions::default())?.0.batches())
        })?;
        ensure!(
            found.is_none_or(|found| found >= reported),
            "not-durable",
            "member {} reports {reported} WAL batches, but a power failure would leave {found:?}",
            self.m
        );
        Ok(())
    }

    /// Returns false if the member may apply the job's entries although it has yet to sync them. Its
    /// next checkpoints are then checked instead.
    pub(super) fn must_sync_before_applying(&mut self, job: &ApplyJob) -> bool {
        let (node, safety) = (self.monitors.node, &self.checkers.safety);
        let is_synced =
            |entry: &Entry| safety.has_synced(node, job.group, (entry.index, entry.term));
        if job.entries.last().is_none_or(is_synced) || self.monitors.files.has_own_store(self.disk)
        {
            return true;
        }

        self.monitors.files.applied_early.insert(job.group);
        false
    }

    /// Checks the checkpoint that the member has just made its newest.
    pub(super) fn check_checkpoint(&mut self, store: &Store) -> Checked {
        let files = &self.monitors.files;
        for directory in files.store.ancestors().skip(1).take(3) {
            self.check_renames(directory)?;
        }

        let claimed = (store.checkpoint(), files.checkpoints[0].clone());
        self.check_store_on_disk(claimed)?;
        self.check_wal_is_ahead(store)
    }

    /// Checks that the disk has at least the checkpoint with this number and these applied indexes.
    pub fn check_store_on_disk(&self, claimed: (u64, AppliedIndexes)) -> Checked {
        let found = self.read_durable(|disk| {
            let store = Store::open(disk, &self.monitors.files.store, StoreOptions::default())?;
            Ok((store.checkpoint(), applied_indexes(store.group_metas(), store.path())))
        })?;
        ensure!(
            found.as_ref().is_none_or(|found| *found == claimed),
            "not-durable",
            "member {} relies on the checkpoint {claimed:?}, but a power failure would leave {found:?}",
            self.m
        );
        Ok(())
    }

    /// Checks that the WAL has the entries that the newest checkpoint covers.
    fn check_wal_is_ahead(&self, store: &Store) -> Checked {
        for &group in &self.monitors.files.applied_early {
            let Some(stored) = store.metas_of(group).0 else { continue };
            let meta = GroupMeta::decode(&stored, store.path()).expect("it was just encoded");

            // The log of a Raft snapshot, and that of a new replica, begins only afterwards.
            if meta.applied > meta.installed.0.max(BOOT_INDEX) {
                let last = (meta.applied, meta.term);
                self.checkers.safety.on_checkpoint(self.monitors.node, group, last)?;
            }
        }
        Ok(())
    }

    /// Checks that the newest checkpoint has applied each group up to its index in `relied_on`.
    pub fn check_checkpoint_holds(&self, relied_on: &[(GroupId, LogIndex)]) -> Checked {
        for (group, index) in relied_on {
            // A group that is being created or destroyed is in no checkpoint.
            let applied = self.monitors.files.checkpoints[0].get(group);
            ensure!(
                applied.is_none_or(|applied| applied >= index),
                "not-durable",
                "member {} group {group} relies on a checkpoint at index {index}, but a power failure \
                 would leave its store at {applied:?}",
                self.m
            );
        }
        Ok(())
    }

    /// Returns the number of the checkpoint that a power failure would leave, or what is wrong with it.
    pub(super) fn verify_durable_store(&self) -> Result<u64, String> {
        unrecorded(|| {
            let (disk, path) = (Arc::new(self.disk.fork()), &self.monitors.files.store);
            let store = Store::open(disk, path, StoreOptions::default());
            let store = store.map_err(|error| error.to_string())?;

            let problems = store.verify().map_err(|error| error.to_string())?.problems;
            match problems.is_empty() {
                true => Ok(store.checkpoint()),
                false => Err(format!("checkpoint {} has {problems:?}", store.checkpoint())),
            }
        })
    }

    pub(super) fn after_store_step<M: StateMachine>(&mut self, effects: &[Effect<M>]) -> Checked {
        let files = &mut self.monitors.files;
        files.syncs = self.disk.ops().syncs;

        let has_saved =
            effects.iter().any(|it| matches!(it, Effect::State(ApplyWorkerJob::Saved(_))));
        if !files.is_saving {
            return Ok(());
        }
        files.is_saving = !has_saved;
        files.store_steps += 1;

        let one_in = VERIFIED_ONE_IN * (1 + (self.disk.used_below(&files.store).1 >> 20));
        let is_due = (files.store_steps + self.process).is_multiple_of(one_in);
        if !is_due || self.damage.is_some() || self.disk.is_off() {
            return Ok(());
        }
        if !has_saved {
            return self.check_older_checkpoint();
        }

        let found = self.verify_durable_store();
        ensure!(found.is_ok(), "store-structure", "member {} has written {found:?}", self.m);
        Ok(())
    }

    /// Checks that a checkpoint which is being written has left the older of the two earlier ones intact.
    pub fn check_older_checkpoint(&self) -> Checked {
        let written = self.disk.fork_crashed(CrashPlan { mode: CrashMode::All, torn: false });
        let found = unrecorded(|| without_newest_meta(&written, &self.monitors.files.store, None));
        ensure!(found.is_ok(), "older-checkpoint", "member {}: {}", self.m, found.unwrap_err());
        Ok(())
    }
}

/// Checks that member `m`'s data directory durably requires `version`.
pub fn check_locked(
    m: usize,
    disk: &MemDisk,
    damage: Option<Fault>,
    version: ClusterVersion,
) -> Checked {
    let required = required_versions(&disk.fork());

    // A power failure may have torn one meta page, which no release can then use.
    let is_locked =
        required.iter().all(|it| *it >= version) && (!required.is_empty() || damage.is_some());
    ensure!(
        is_locked || damage == Some(Fault::StalePage),
        "version-unprepared",
        "member {m} counts as prepared for cluster version {version}, but its data directory \
         requires only {required:?}"
    );
    Ok(())
}
