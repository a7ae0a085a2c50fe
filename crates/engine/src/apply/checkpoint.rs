//! The applier's side of checkpoints: when one is due, what it covers, and what follows when it
//! ends.
//!
//! The applier begins a checkpoint between two apply jobs, by freezing the trees and metadata of
//! the changed groups (`scope`). The store worker writes it, and the applier then finishes it. A
//! checkpoint covers only applied entries, and is written only once those are durable in this node's
//! WAL (`syncs`). The store is therefore never ahead of the WAL, except after installing a Raft
//! snapshot (see `snapshots`).
//!
//! The store keeps its last two checkpoints, and the WAL may be trimmed only up to the *older* one.
//! If the newer one turns out to be damaged, the older one and the WAL still yield the whole state.

use super::meta::GroupMeta;
pub use super::policy::CheckpointPolicy;
pub use super::reports::Causes;
use super::{Applier, GroupState, Pressure, adopt_checkpoint};
use crate::StateMachine;
use crate::cluster::state::ROOT_TREE;
use crate::extension::ApplyHooks;
use crate::types::version::ClusterVersion;
use crate::types::{ConfState, GroupId, LogIndex, NodeId, StorageError, Term};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{CheckpointDone, CheckpointJob, TreeKind, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A checkpoint counts as cheap if it writes at most this many bytes plus twice the size of the
/// entries that it covers (`is_checkpoint_cheap`).
const CHEAP_BYTES: u64 = 1 << 20;
/// What flushing a changed group is assumed to cost, in time if not in bytes: one page.
const FLUSH_BYTES: u64 = 4 << 10;
/// While the disk is short of space, a checkpoint is due once this many entry bytes are applied but
/// not yet checkpointed. The usual threshold is `CheckpointPolicy::tail_bytes`.
const SHORT_TAIL_BYTES: u64 = 4 << 20;

/// The state of the checkpoint in progress.
#[derive(Debug, Default)]
pub(super) struct Running {
    /// Bytes of log entries that this checkpoint covers: `Applier::unsaved_bytes` when it began.
    /// `entries` and `background_steps` likewise count the entries and the compaction or
    /// defragmentation steps that it covers. `dirty` is the size of its dirty pages, by cause.
    bytes: u64,
    entries: u64,
    background_steps: u64,
    dirty: Causes,
    /// Number of installed Raft snapshots that this checkpoint makes durable. They are the first
    /// items of `Applier::pending_snapshots`.
    pending_snapshots: usize,
    /// `Scope::changed` when this checkpoint began.
    groups: BTreeSet<GroupId>,
    has_unsaved_groups: bool,
}

/// The result of a finished checkpoint, to be reported to the core.
#[derive(Debug, Default)]
pub struct CheckpointOutcome {
    /// For each group, the index up to which its Raft log may be trimmed
    /// (`Action::CheckpointDone`). The store keeps its last two checkpoints, and this index is the
    /// group's applied index in the older of the two.
    ///
    /// The root group is always listed. So is a group whose index has changed, and a destroyed one
    /// that either checkpoint contains. Any other may be omitted.
    pub held: Vec<(GroupId, LogIndex)>,
    /// The installed Raft snapshots that this checkpoint has made durable. The caller must report
    /// these snapshots to the core (`Action::SnapshotDurable`) first, and only then report how far
    /// the Raft logs may be trimmed (`held`).
    pub durable: Vec<(GroupId, SnapshotMeta)>,
    /// The bytes that the checkpoint wrote, by cause.
    pub written: Causes,
}

/// Returns the index up to which the root group's Raft log may be trimmed, given the per-group list
/// `held` (`CheckpointOutcome::held`). Returns zero if the root group is not listed.
pub fn root_held(held: &[(GroupId, LogIndex)]) -> LogIndex {
    held.iter().find(|(group, _)| *group == GroupId::ROOT).map_or(LogIndex::ZERO, |root| root.1)
}

impl<M: StateMachine> Applier<M> {
    /// Returns the current disk and memory usage.
    pub fn pressure(&self) -> Pressure {
        let sizes = self.store.sizes();
        Pressure {
            unsaved_bytes: self.unsaved_bytes,
            file_bytes: sizes.file_bytes,
            in_use_bytes: sizes.in_use_bytes,
            dirty_bytes: sizes.dirty_bytes,
            cache_bytes: sizes.cache_bytes,
            free_bytes: self.free_bytes,
        }
    }

    /// Measures the free disk space. The applier calls this as it applies entries and finishes
    /// checkpoints. The driver must also call it while the applier is idle, because other processes
    /// write to the same disk.
    ///
    /// If the measurement fails, space counts as unlimited. A full disk then shows up as a failed
    /// write.
    pub fn measure_disk(&mut self) {
        self.free_checked_at_bytes = self.applied_bytes;
        let reusable = self.store.reusable();
        let own = reusable.free_bytes + reusable.releasable_bytes + self.space.reserve_file_bytes;
        self.free_bytes = self.store.free_bytes().unwrap_or(u64::MAX).saturating_add(own);
    }

    /// Makes a checkpoint due now, unless there is nothing to write. Used, for example, when the
    /// apply worker is idle or the member is stopping.
    pub fn request_checkpoint(&mut self) {
        self.checkpoint_wanted |=
            self.has_changes_to_checkpoint() || !self.pending_snapshots.is_empty();
    }

    /// Returns whether a snapshot of `group` must wait for a checkpoint, because the last one lists
    /// only this member. A member that restarts from such a checkpoint with a damaged root group cannot
    /// replay the addition of its peer, and so could not use that peer's copy. On a full disk the
    /// peer does not wait.
    pub(crate) fn is_first_peer_unsaved(&self, group: GroupId) -> bool {
        let is_alone = |meta| {
            GroupMeta::decode(&meta, &self.path).is_ok_and(|meta| meta.conf.members().len() == 1)
        };
        group == GroupId::ROOT
            && self.root.members.len() > 1
            && !self.is_checkpoint_postponed()
            && self.store.metas_of(group).0.is_some_and(is_alone)
    }

    /// Makes a checkpoint that includes `group` due now, even if nothing has changed.
    pub fn force_checkpoint(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.checkpoint_wanted = true;
        self.scope.changed.insert(group);
        self.load(group)
    }

    /// Returns whether a checkpoint should begin now.
    pub fn is_checkpoint_due(&self) -> bool {
        if self.running.is_some() || self.is_frozen() {
            return false;
        }
        self.checkpoint_wanted
            || self.unsaved_bytes >= self.policy.tail_bytes
            || self.unsaved_entries >= self.policy.tail_entries
            || (self.space.policy.is_short && self.unsaved_bytes >= SHORT_TAIL_BYTES)
            || (self.has_changes_to_checkpoint()
                && self.store.sizes().dirty_bytes >= self.cache_bytes_max / 2)
    }

    /// Returns whether a checkpoint would be cheap, that is, write at most about twice the size of
    /// the entries that it covers. A cheap checkpoint may run early, which shortens the replay at
    /// startup.
    ///
    /// Small changes scattered over a large store are not cheap, because each rewrites a whole
    /// page. Waiting lets several of them share one page write. The same goes for changes scattered
    /// over many groups.
    pub fn is_checkpoint_cheap(&self) -> bool {
        let bytes = self.store.sizes().dirty_bytes + self.scope.changed.len() as u64 * FLUSH_BYTES;
        bytes <= 2 * self.unsaved_bytes + CHEAP_BYTES
    }

    /// Returns whether there are changes to checkpoint. This does not use the store's count of
    /// dirty bytes, because that count includes obsolete tree nodes that readers still hold and
    /// that no checkpoint would write.
    fn has_changes_to_checkpoint(&self) -> bool {
        self.unsaved_entries > 0 || self.pending_background_steps > 0
    }

    /// Returns the number of entries that are applied but not yet checkpointed.
    pub fn unsaved_entries(&self) -> u64 {
        self.unsaved_entries
    }

    /// Returns whether apply jobs and compaction should pause until the running checkpoint ends.
    /// The checkpoint's unwritten pages stay in memory, and new changes would add to them. During
    /// the pause, Raft stops handing out entries and a leader refuses proposals, so memory stays
    /// bounded.
    pub fn is_overfull(&self) -> bool {
        let is_full = || self.store.sizes().dirty_bytes >= self.cache_bytes_max;
        self.is_far_ahead() || self.running.is_some() && is_full()
    }

    /// Returns whether a checkpoint is running and too many entries have been applied without being
    /// checkpointed. The limit is four times `CheckpointPolicy::tail_bytes`. Unlike `is_overfull`,
    /// this check does not depend on how far the thread that writes the checkpoint has progressed.
    pub(super) fn is_far_ahead(&self) -> bool {
        self.running.is_some() && self.unsaved_bytes >= self.policy.tail_bytes.saturating_mul(4)
    }

    /// Returns whether so much is not checkpointed that no more may be applied before a checkpoint has
    /// begun.
    pub(crate) fn is_checkpoint_overdue(&self) -> bool {
        self.unsaved_bytes >= self.policy.tail_bytes.saturating_mul(4)
            || self.store.sizes().dirty_bytes >= self.cache_bytes_max
    }

    /// Returns whether the running checkpoint should write at full speed instead of being
    /// throttled. It should if a request or an installed snapshot is waiting for it, or if disk
    /// space or memory is short.
    ///
    /// It also should once the entries not yet checkpointed reach 1.25 times
    /// `CheckpointPolicy::tail_bytes`, because client writes have to wait at twice `tail_bytes`.
    pub fn is_checkpoint_urgent(&self) -> bool {
        self.running.is_some()
            && (!self.pending_snapshots.is_empty()
                || self.is_asked_to_defragment()
                || self.is_short_of_space()
                || self.unsaved_bytes >= (self.policy.tail_bytes / 4).saturating_mul(5)
                || self.free_bytes < self.policy.tail_bytes.saturating_mul(16)
                || self.is_compaction_awaited()
                // A large command, which is applied in steps, frees memory by writing its changed
                // pages to the store file early. It cannot do so until the running checkpoint has
                // ended.
                || self.has_unfinished_commands()
                || self.store.sizes().dirty_bytes >= self.cache_bytes_max / 4 * 3)
    }

    /// Returns the maximum bytes of freed pages to withhold from reuse. Withholding them keeps a
    /// recent checkpoint intact while a backup program copies the store file. The limit is low
    /// enough that the withheld pages do not trigger a defragmentation.
    pub fn copy_window_bytes(&self) -> u64 {
        if self.defragmentation.is_some() || self.is_short_of_space() {
            return 0;
        }
        let bytes = self.store.sizes().in_use_bytes / 8 + self.policy.slack_bytes / 4 * 3;
        bytes.min(self.free_bytes / 16)
    }

    /// Returns whether a checkpoint has begun and not yet finished.
    pub fn is_checkpoint_running(&self) -> bool {
        self.running.is_some()
    }

    /// Freezes the current state and returns the job that writes it, which may run on any thread.
    /// Unlike `try_begin_checkpoint`, it reserves no disk space, and includes every loaded group.
    pub fn begin_checkpoint(&mut self) -> Result<CheckpointJob, StorageError> {
        self.groups.iter_mut().try_for_each(|(_, state)| M::Extension::sync(&mut state.machine))?;
        self.scope.changed.extend(self.groups.keys());
        let trees = self.checkpoint_trees()?;
        Ok(self.begin_checkpoint_with(trees))
    }

    /// Raises the store file's format number, so that a binary that does not support `version`
    /// refuses the data directory. The new number must reach both of the file's meta pages
    /// (`Store::raise_format`). Until it has, checkpoints are empty: each writes only a meta page.
    pub fn prepare_version(&mut self, version: ClusterVersion) {
        self.store.raise_format(version.store_format());
    }

    /// Returns the cluster version that corresponds to the store file's format on disk. A binary
    /// must support this version to open the data directory.
    pub fn prepared_version(&self) -> ClusterVersion {
        ClusterVersion::of_store_format(self.store.durable_format())
    }

    /// Begins an empty checkpoint, which writes only a meta page (see
    /// `Store::begin_empty_checkpoint`).
    pub fn begin_empty_checkpoint(&mut self) -> CheckpointJob {
        assert!(self.running.is_none(), "one checkpoint runs at a time");
        self.running = Some(Running::default());
        self.space.wants_release = false;
        self.store.begin_empty_checkpoint()
    }

    /// Returns current views of the trees that the next checkpoint covers.
    pub(super) fn checkpoint_trees(
        &mut self,
    ) -> Result<Vec<(GroupId, TreeKind, View)>, StorageError> {
        assert!(self.running.is_none(), "one checkpoint runs at a time");
        self.assert_nothing_is_lent();

        let mut trees = Vec::new();
        let mut failed = Vec::new();
        self.scope.changed.extend(self.unfinished.iter().chain([&GroupId::ROOT]));
        debug_assert!(self.are_skipped_groups_stored(), "a checkpoint skips a changed group");
        for &group in &self.scope.changed {
            let Some(state) = self.groups.get_mut(&group) else { continue };
            match state.checkpoint_trees() {
                Ok(views) => {
                    trees.extend(views.into_iter().map(|(kind, view)| (group, kind, view)))
                }
                Err(error) => failed.push((group, state.meta.applied, error)),
            }
        }

        for (group, applied, error) in failed {
            self.guard::<()>(group, applied, Err(error))?;
        }

        if !self.is_quarantined(GroupId::ROOT) {
            trees.push((GroupId::ROOT, TreeKind(ROOT_TREE), self.root_tree.view()));
        }
        Ok(trees)
    }

    pub(super) fn begin_checkpoint_with(
        &mut self,
        trees: Vec<(GroupId, TreeKind, View)>,
    ) -> CheckpointJob {
        debug_assert!(!self.is_frozen(), "groups are created or dropped without the root group");
        debug_assert!(
            self.groups
                .values()
                .map(|state| M::Extension::data_version(&state.machine))
                .chain([self.root.version])
                .all(|version| version.store_format() <= self.store.format()),
            "a release that cannot read this checkpoint could open it"
        );

        let groups = std::mem::take(&mut self.scope.changed);
        let mut metas = BTreeMap::new();
        for &group in &groups {
            metas.extend(self.first_meta_of_quarantined(group).map(|meta| (group, meta.encode())));
            let Some(state) = self.groups.get_mut(&group) else { continue };
            state.is_changed = false;
            metas.insert(group, state.meta.encode());
            if state.needs_sync() {
                self.syncs.groups.insert(group);
            }
        }
        let keeps_last_checkpoint = |group: &GroupId| {
            self.is_evicted(*group) || self.is_quarantined(*group) && !metas.contains_key(group)
        };
        let part =
            BTreeSet::from_iter(groups.iter().copied().filter(|it| !keeps_last_checkpoint(it)));

        let mut dirty = std::mem::take(&mut self.dirtied);
        dirty.requests = self.store.sizes().dirty_bytes.saturating_sub(dirty.background_bytes());
        self.running = Some(Running {
            dirty,
            groups,
            has_unsaved_groups: self.quarantines.has_unsaved_groups,
            bytes: self.unsaved_bytes,
            entries: self.unsaved_entries,
            background_steps: self.pending_background_steps,
            pending_snapshots: self.pending_snapshots.len(),
        });
        self.checkpoint_wanted = false;
        self.unflushed.clear();
        self.eviction.rounds = 0;
        self.quarantines.has_unsaved_groups = false;

        debug_assert!(
            self.quarantines
                .groups()
                .all(|it| !part.contains(it) || self.store.metas_of(*it).0.is_none()),
            "a quarantined group loses its last checkpoint"
        );
        probe("recovery/checkpoint-begun");
        if self.quarantines.groups().next().is_some() {
            probe("repair/checkpoint-skips-quarantined-group");
        }
        self.store.begin_checkpoint_of(part, trees, metas)
    }

    /// Turns a checkpoint that still waits for syncs into an empty one, and asks for another. A machine
    /// that has failed in the middle of a batch can no longer be synced.
    pub(super) fn cancel_unsynced_checkpoint(&mut self) {
        let Some(job) = self.syncs.job.take_if(|_| !self.syncs.groups.is_empty()) else { return };
        probe("managed/checkpoint-cancelled");
        self.syncs.groups.clear();
        self.await_syncs(job.without_trees());
        let cancelled =
            self.running.replace(Running::default()).expect("the job has its checkpoint");
        self.scope.changed.extend(cancelled.groups);
        self.quarantines.has_unsaved_groups |= cancelled.has_unsaved_groups;
        self.checkpoint_wanted = true;
    }

    /// Completes a checkpoint after its job has made the frozen state durable.
    pub fn finish_checkpoint(
        &mut self,
        done: &CheckpointDone,
    ) -> Result<CheckpointOutcome, StorageError> {
        self.end_checkpoint(done).map(|(outcome, _)| outcome)
    }

    /// Like `finish_checkpoint`, but also returns the groups whose views should be published again.
    pub(crate) fn end_checkpoint(
        &mut self,
        done: &CheckpointDone,
    ) -> Result<(CheckpointOutcome, BTreeSet<GroupId>), StorageError> {
        self.assert_nothing_is_lent();
        assert!(self.syncs.groups.is_empty(), "a checkpoint is ahead of a store");

        let running = self.running.take().expect("a checkpoint is finished once");
        let visited = self.groups_to_visit(running.groups, done);
        for group in &visited {
            let Some(state) = self.groups.get_mut(group) else { continue };
            adopt_checkpoint(&mut state.machine, done);
        }

        self.root_tree.adopt(done);
        self.unsaved_bytes -= running.bytes;
        self.unsaved_entries -= running.entries;
        self.pending_background_steps -= running.background_steps;
        self.checkpoints += 1;

        debug_assert!(
            self.pending_snapshots[..running.pending_snapshots].iter().all(|(group, snapshot)| {
                let stored = self.store.metas_of(*group).0;
                let stored = stored.and_then(|stored| GroupMeta::decode(&stored, &self.path).ok());
                stored.is_some_and(|meta| meta.applied >= snapshot.index)
            }),
            "a snapshot is reported as durable, but is not in the checkpoint"
        );
        let durable = self.pending_snapshots.drain(..running.pending_snapshots).collect();
        if !self.pending_snapshots.is_empty() {
            probe("raft/snapshot-waits-for-next-checkpoint");
        }
        // If a Raft snapshot was installed while this checkpoint was running, another checkpoint is
        // needed to make that snapshot durable.
        self.checkpoint_wanted |= !self.pending_snapshots.is_empty();

        self.measure_disk();
        self.defragment_if_worth_it();

        let mut held = Vec::new();
        for &group in &visited {
            match self.store.metas_of(group) {
                (_, Some(older)) => {
                    held.push((group, GroupMeta::decode(&older, &self.path)?.applied))
                }
                // The group is only in the newer of the store's two checkpoints. A recovery from
                // the older checkpoint would need the group's whole Raft log, so allow no trimming.
                // List the group even if it has since been destroyed, so that the core keeps its
                // log.
                (Some(_), None) => held.push((group, LogIndex::ZERO)),
                (None, None) => {}
            }
        }

        self.root_checkpointed = root_held(&held);
        self.checkpoint_if_replica_left();
        self.delete_unused_records(&visited)?;
        let written = running.dirty.share(done.written_bytes);
        Ok((CheckpointOutcome { held, durable, written }, visited))
    }

    /// Requests a checkpoint if a replica has moved away from this member, but is still in one of
    /// the two checkpoints that the store keeps. The local data counts as deleted only once new
    /// checkpoints have replaced both.
    pub(super) fn checkpoint_if_replica_left(&mut self) {
        let mut left = self.root.catalogue.left_by(self.store.identity().node);
        self.checkpoint_wanted |= left.any(|(_, at)| at > self.root_checkpointed);
    }

    /// If the group has installed a Raft snapshot that no checkpoint has begun to write, removes
    /// that snapshot from `pending_snapshots` and returns its metadata.
    pub(super) fn take_unsaved_snapshot(&mut self, group: GroupId) -> Option<SnapshotMeta> {
        let begun = self.running.as_ref().map_or(0, |running| running.pending_snapshots);
        let at = self.pending_snapshots.iter().position(|(other, _)| *other == group)?;
        (at >= begun).then(|| self.pending_snapshots.remove(at).1)
    }

    /// Removes the group from `pending_snapshots`, the list of installed Raft snapshots that are
    /// waiting to be checkpointed. Does nothing if the group is not listed.
    pub(super) fn forget_pending_snapshot(&mut self, group: GroupId) {
        if let Some(at) = self.pending_snapshots.iter().position(|(other, _)| *other == group) {
            probe("raft/unsaved-snapshot-forgotten");
            self.pending_snapshots.remove(at);
            if let Some(running) = &mut self.running
                && at < running.pending_snapshots
            {
                running.pending_snapshots -= 1;
            }
        }
    }

    /// Forces a new cluster: makes `node` the only member, and the only voter of every group.
    ///
    /// Returns the index and term of each group's last applied entry. The group's Raft log must
    /// restart after that entry. So the caller must first write a checkpoint, and then record each
    /// log's new start in the WAL. If the process crashes between those two steps, the next startup
    /// reads the new starts from `GroupMeta::installed`.
    pub fn stand_alone(
        &mut self,
        node: NodeId,
    ) -> Result<Vec<(GroupId, LogIndex, Term)>, StorageError> {
        self.stand_alone_after(0, node)
    }

    /// Like `stand_alone`, but each log skips `gap` indexes.
    pub(crate) fn stand_alone_after(
        &mut self,
        gap: u64,
        node: NodeId,
    ) -> Result<Vec<(GroupId, LogIndex, Term)>, StorageError> {
        assert!(self.root.members.contains_key(&node), "the remaining node must be a member");
        assert!(self.eviction.evicted.is_empty(), "a stopped member has no evicted groups");

        let kept =
            self.root.catalogue.groups.keys().copied().filter(|group| self.has_state(*group));
        let kept = BTreeSet::from_iter(kept);
        let root = Arc::make_mut(&mut self.root);
        root.keep_only(&mut self.root_tree, node)?;
        root.keep_only_on(&mut self.root_tree, node, |group| kept.contains(&group))?;
        self.follow_catalogue(BTreeMap::new())?;

        Ok(self.restart_alone(gap, node, |_| true))
    }

    /// Returns whether this member has a replica of the group that is not empty, even if it has failed.
    pub(crate) fn has_state(&self, group: GroupId) -> bool {
        let applied = self.meta(group).map(|meta| meta.applied);
        applied.or(self.quarantines.published(group)).is_some_and(|index| index > LogIndex::ZERO)
    }

    /// Makes `node` the only voter of the chosen groups that have not failed. See `stand_alone`.
    pub(crate) fn restart_alone(
        &mut self,
        gap: u64,
        node: NodeId,
        is_chosen: impl Fn(GroupId) -> bool,
    ) -> Vec<(GroupId, LogIndex, Term)> {
        self.unsaved_entries += 1;
        self.scope.changed.extend(self.groups.keys());
        let alone = |(&group, state): (&GroupId, &mut Box<GroupState<M>>)| {
            let meta = &mut state.meta;
            meta.conf = ConfState::of_voters(vec![node]);
            if !meta.is_empty() {
                meta.applied.0 += gap;
            }
            meta.installed = (meta.applied, meta.term);
            (group, meta.applied, meta.term)
        };
        self.groups.iter_mut().filter(|(group, _)| is_chosen(**group)).map(alone).collect()
    }
}
