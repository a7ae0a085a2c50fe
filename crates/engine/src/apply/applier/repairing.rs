//! Sets a group aside when `quarantine` says so, and opens it again after a repair.

use super::Applier;
use crate::StateMachine;
use crate::apply::group::{GroupState, Membership};
use crate::apply::groups::{Group, Quarantined, Replay};
use crate::apply::meta::GroupMeta;
use crate::apply::{AppliedBatch, BatchBuilder, QuarantineChange};
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::extension::ApplyHooks;
use crate::extension::opener::Source;
use crate::types::{Entry, GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{Tree, TreeKind};
use std::collections::BTreeMap;
use std::sync::Arc;

impl<M: StateMachine> Applier<M> {
    /// Returns whether the group's state machine was dropped because of a damaged page or a failure.
    pub fn is_quarantined(&self, group: GroupId) -> bool {
        self.groups.all_quarantined().contains(&group)
    }

    /// Returns why each quarantined group was set aside.
    pub(crate) fn quarantine_causes(&self) -> BTreeMap<GroupId, String> {
        let cause =
            |&group| Some((group, self.groups.quarantined(group)?.quarantine.cause.clone()));
        self.groups.all_quarantined().iter().filter_map(cause).collect()
    }

    /// Returns whether all groups and checkpoints must wait until the root group is repaired. They
    /// must if the root group is quarantined, and has created or dropped a group since it was last
    /// checkpointed.
    pub fn is_frozen(&self) -> bool {
        self.checkpoints.has_unsaved_catalogue() && self.is_quarantined(GroupId::ROOT)
    }

    /// Returns the empty view that stands in for a group that could not be opened at startup.
    pub fn placeholder_view(&self, group: GroupId) -> Option<M::View> {
        Some(self.groups.quarantined(group)?.placeholder.as_ref()?.machine.view())
    }

    /// Removes and returns the quarantine events, such as a quarantine beginning or ending, that
    /// have occurred since the last call.
    pub fn take_quarantine_changes(&mut self) -> Vec<QuarantineChange> {
        self.quarantines.take_changes()
    }

    /// Checks `result`, the result of an operation on the group's state machine. If the operation
    /// met a damaged page or failed, quarantines the group and returns `None`. `published` is the group's
    /// applied index before the operation.
    pub(super) fn guard<T>(
        &mut self,
        group: GroupId,
        published: LogIndex,
        result: Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        if let Some(failure) = self.quarantines.failure_in(group, &result) {
            self.fail(group, published, failure);
            return Ok(None);
        }

        let result = self.quarantines.unless_damaged(result)?;
        if result.is_none() {
            probe("repair/quarantine-begun");
            self.quarantine(group, published, None);
            self.report_damage(group);
        }
        Ok(result)
    }

    /// Quarantines a group whose state cannot be opened at startup.
    pub(super) fn quarantine_unopened(
        &mut self,
        group: GroupId,
        meta: &GroupMeta,
    ) -> Result<(), StorageError> {
        probe("repair/quarantined-at-start");
        let machine =
            self.open_from(group, &GroupMeta::default(), Source::Store, self.empty_trees(group))?;
        let placeholder = GroupState::new(group, machine, GroupMeta::default());
        self.quarantine(group, meta.applied, Some(placeholder));
        self.report_damage(group);
        Ok(())
    }

    pub(super) fn empty_trees(&self, group: GroupId) -> Vec<Tree> {
        self.trees().iter().map(|kind| self.store.empty_tree(group, *kind)).collect()
    }

    fn report_damage(&mut self, group: GroupId) {
        let quarantined = self.groups.quarantined(group).expect("the group is quarantined");
        self.quarantines.report_damage(group, &quarantined.quarantine);
    }

    /// Returns the machine that the group has had.
    pub(super) fn quarantine(
        &mut self,
        group: GroupId,
        published: LogIndex,
        placeholder: Option<Box<GroupState<M>>>,
    ) -> Option<M> {
        self.checkpoints.cancel_if_unsynced();
        self.compactions.suspend(group);
        let (machine, mut deferred) = match self.groups.remove(group) {
            Some(Group::Loaded(state)) => (Some(state.machine), state.deferred),
            _ => (None, Vec::new()),
        };
        deferred.retain(|entry| entry.index <= published);

        let lost = self.checkpoints.take_unsaved_snapshot(group);
        if lost.is_some() {
            probe("repair/unsaved-snapshot-lost");
        }
        if self.checkpoints.is_running() {
            probe("repair/quarantined-during-checkpoint");
        }

        let reopen_after = self.checkpoints.finished() + u64::from(self.checkpoints.is_running());
        let quarantine = self.quarantines.begin(group, published, lost, reopen_after);
        let quarantined = Quarantined { quarantine, placeholder, deferred, replay: None };
        self.groups.set(group, Group::Quarantined(Box::new(quarantined)));

        if self.is_frozen() {
            probe("repair/all-groups-wait-for-root");
        }
        machine
    }

    /// Gives a loaded or quarantined group a new state, which inherits the replies that wait for a compaction.
    /// Returns the machine that the group has had.
    pub(super) fn replace_state(&mut self, state: Box<GroupState<M>>) -> Option<M> {
        let group = state.group;
        self.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&state.machine));
        self.compactions.schedule(group);

        let (machine, deferred) = match self.insert(state) {
            Some(Group::Loaded(old)) => (Some(old.machine), old.deferred),
            Some(Group::Quarantined(old)) => {
                self.quarantines.end(group);
                (None, old.deferred)
            }
            _ => unreachable!("the group is loaded or quarantined"),
        };
        self.groups.loaded_mut(group).expect("it was just inserted").deferred = deferred;
        machine
    }

    /// Restores a quarantined group. The first call opens the group from its last checkpoint, and
    /// each call replays those of `entries` that the group has not applied again yet.
    ///
    /// Usually returns `None`. The exception is a group that could not be opened at startup, whose
    /// readers have only an empty placeholder. The call that ends such a group's quarantine returns
    /// a batch with the real state.
    pub fn reopen(
        &mut self,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<Option<AppliedBatch<M>>, StorageError> {
        let finished = self.checkpoints.finished();
        let quarantined = self.groups.quarantined_mut(group);
        let Some(quarantined) = quarantined.filter(|it| it.quarantine.may_reopen(finished)) else {
            probe("repair/reopening-refused");
            return Ok(None);
        };

        let replay = quarantined.replay.take();
        let published = quarantined.quarantine.published;
        let has_placeholder = quarantined.placeholder.is_some();
        let result = self.replay(group, replay, entries, published).and_then(|replay| {
            // If the group could not be opened at startup, its readers have only an empty
            // placeholder, and need a description of the real state. Building that description may
            // meet another damaged page, so build it before ending the quarantine.
            let describe = || {
                M::Extension::describe(&replay.state.machine, published, self.store.path(), true)
            };
            let changes = has_placeholder.then(describe).transpose()?;
            Ok((replay, changes))
        });

        if let Some(failure) = self.quarantines.failure_in(group, &result) {
            self.fail(group, published, failure);
            return Ok(None);
        }
        let Some((replay, changes)) = self.quarantines.unless_damaged(result)? else {
            probe("repair/reopening-meets-damage");
            self.report_damage(group);
            return Ok(None);
        };

        let applied = replay.state.meta.applied;
        let quarantined = self.groups.quarantined_mut(group).expect("the group is quarantined");
        if self.quarantines.continue_replay(group, &quarantined.quarantine, applied) {
            probe("repair/replay-requested");
            quarantined.replay = Some(replay);
            return Ok(None);
        }

        probe("repair/group-reopened");
        let Replay { mut state, root } = replay;
        if let Some((_, tree)) = root {
            self.root_tree = tree;
        }
        state.used_bytes = M::bytes_in_trees(&mut state.machine);

        let GroupMeta { term, conf, .. } = state.meta.clone();
        if changes.is_none() {
            self.opened.push((group, applied, state.machine.view()));
        }
        self.replace_state(state);
        self.checkpoints.count_change();

        Ok(changes.map(|changes| {
            let batch = self.batch(group, BatchBuilder::new(changes), LogIndex::ZERO);
            AppliedBatch { replaced: Some(SnapshotMeta { index: applied, term, conf }), ..batch }
        }))
    }

    fn replay(
        &self,
        group: GroupId,
        replay: Option<Replay<M>>,
        entries: &[Entry],
        until: LogIndex,
    ) -> Result<Replay<M>, StorageError> {
        let mut replay = replay.map_or_else(|| self.open_checkpoint(group), Ok)?;
        let Replay { state, root } = &mut replay;
        let mut root = root.as_mut().map(|(root, tree)| Membership { root, tree });

        M::Extension::begin_batch(&mut state.machine, &self.policy);
        for entry in entries {
            if entry.index == state.meta.applied.next() && entry.index <= until {
                self.apply_again(state, entry, root.as_mut())?;
            }
        }
        M::Extension::on_applied(&mut state.machine, state.meta.applied)?;
        Ok(replay)
    }

    fn open_checkpoint(&self, group: GroupId) -> Result<Replay<M>, StorageError> {
        let meta = match (self.store.metas_of(group).0, self.root.catalogue.groups.get(&group)) {
            (Some(meta), _) => GroupMeta::decode(&meta, self.store.path())?,
            (None, Some(listed)) => GroupMeta::born(listed, self.store.identity().node),
            (None, None) => unreachable!("the root group is in every checkpoint"),
        };

        let open_root = || {
            let tree = self.store.tree(group, TreeKind(ROOT_TREE));
            Ok::<_, StorageError>((Arc::new(ClusterState::load(&tree)?), tree))
        };
        let root = (group == GroupId::ROOT).then(open_root).transpose()?;
        Ok(Replay { state: GroupState::new(group, self.open_stored(group, &meta)?, meta), root })
    }
}
