//! Sets a group aside when applying meets a damaged page or fails (`failures`), so that the other groups
//! can continue.
//!
//! A command that fails halfway leaves its state machine unusable, so the machine is dropped.
//! Readers keep the last published view, and checkpoints skip the group, which keeps its last
//! checkpoint in the store. The quarantine ends in one of two ways:
//!
//! - The page is repaired. The machine is opened from that checkpoint, and the entries since then
//!   are replayed without publishing anything, until the state is again what readers have seen.
//! - A snapshot is installed.
//!
//! The root group lists the other groups, so a checkpoint without it must not create or drop any.
//! If the root group is quarantined with such a change still unsaved, all groups and checkpoints
//! wait for its repair.

use super::meta::GroupMeta;
use super::{AppliedBatch, AppliedEntry, Applier, BatchBuilder, GroupState, Membership};
use crate::StateMachine;
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::extension::ApplyHooks;
use crate::extension::opener::Source;
use crate::types::failure::{FailureKind, ReplicaFailure};
use crate::types::{Entry, GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{Tree, TreeKind};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An event in a group's quarantine that the apply worker reports to the core.
#[derive(Debug)]
pub enum QuarantineChange {
    /// The group was quarantined, or an attempt to reopen it has failed.
    Began {
        /// The affected group.
        group: GroupId,
        /// Whether the group can be restored by opening its last checkpoint and replaying the log.
        /// If not, the group needs a Raft snapshot.
        can_reopen: bool,
    },
    /// The group's state machine has failed, or has failed again.
    Failed(GroupId, ReplicaFailure),
    /// The group had installed this Raft snapshot, but was quarantined before a checkpoint could
    /// save it. The snapshot is therefore lost.
    SnapshotLost(GroupId, SnapshotMeta),
    /// The group has been reopened from its last checkpoint, and needs to replay the log entries in
    /// this inclusive range.
    ReplayWanted(GroupId, LogIndex, LogIndex),
    /// The group is no longer quarantined.
    Ended(GroupId),
}

#[derive(Debug)]
pub(super) struct Quarantines<M: StateMachine> {
    /// Whether a damaged page quarantines its group, that is, stops only that group until it is
    /// repaired. If false, a damaged page is an error. Offline tools need the error, because they
    /// have no peers that could supply a repair.
    pub is_enabled: bool,
    /// Whether a group was created or dropped since the root group was last checkpointed.
    pub has_unsaved_groups: bool,
    groups: BTreeMap<GroupId, Quarantined<M>>,
    changes: Vec<QuarantineChange>,
}

#[derive(Debug)]
struct Quarantined<M: StateMachine> {
    /// The applied index of the last view that was published to readers before the quarantine.
    published: LogIndex,
    /// An empty state that stands in for the group's real state, if the real state could not be
    /// opened at startup. Like the empty state of a new replica, it is never served to clients.
    placeholder: Option<Box<GroupState<M>>>,
    can_reopen: bool,
    /// `None` if a damaged page is the only cause.
    failure: Option<FailureKind>,
    cause: String,
    /// The group may be reopened once `Applier::checkpoints` has reached this value. By then, any
    /// checkpoint that was running when the quarantine began has finished.
    reopen_after: u64,
    deferred: Vec<AppliedEntry<M>>,
    replay: Option<Replay<M>>,
}

#[derive(Debug)]
struct Replay<M: StateMachine> {
    state: Box<GroupState<M>>,
    /// The cluster-wide state (the membership and the list of groups) and the B+tree that stores
    /// it. Set only when the root group is being replayed.
    root: Option<(Arc<ClusterState>, Tree)>,
}

impl<M: StateMachine> Quarantines<M> {
    pub fn new(is_enabled: bool) -> Quarantines<M> {
        Quarantines {
            is_enabled,
            has_unsaved_groups: false,
            groups: BTreeMap::new(),
            changes: Vec::new(),
        }
    }

    pub fn groups(&self) -> impl Iterator<Item = &GroupId> {
        self.groups.keys()
    }

    pub fn placeholder(&self, group: GroupId) -> Option<&GroupState<M>> {
        self.groups.get(&group)?.placeholder.as_deref()
    }

    /// If the group is quarantined, returns the applied index of the last view that was published
    /// to its readers.
    pub fn published(&self, group: GroupId) -> Option<LogIndex> {
        self.groups.get(&group).map(|quarantined| quarantined.published)
    }

    pub fn report(&mut self, change: QuarantineChange) {
        self.changes.push(change);
    }

    pub fn set_failure(&mut self, group: GroupId, failure: &ReplicaFailure) {
        let quarantined = self.groups.get_mut(&group).expect("the group is quarantined");
        quarantined.failure = Some(failure.kind);
        quarantined.cause.clone_from(&failure.cause);
        quarantined.replay = None;
    }

    pub fn may_resume_after_hang(&self, group: GroupId) -> bool {
        let quarantined = self.groups.get(&group);
        quarantined.is_some_and(|it| it.failure == Some(FailureKind::Hang) && it.can_reopen)
    }

    /// Ends the group's quarantine. Returns the replies that the group was holding back until its
    /// background compaction finishes.
    pub fn end(&mut self, group: GroupId) -> Option<Vec<AppliedEntry<M>>> {
        let ended = self.groups.remove(&group)?;
        self.changes.push(QuarantineChange::Ended(group));
        Some(ended.deferred)
    }
}

impl<M: StateMachine> Applier<M> {
    /// Returns whether the group's state machine was dropped because of a damaged page or a failure.
    pub fn is_quarantined(&self, group: GroupId) -> bool {
        self.quarantines.groups.contains_key(&group)
    }

    /// Returns why each quarantined group was set aside.
    pub(crate) fn quarantine_causes(&self) -> BTreeMap<GroupId, String> {
        self.quarantines.groups.iter().map(|(group, it)| (*group, it.cause.clone())).collect()
    }

    /// Returns whether all groups and checkpoints must wait until the root group is repaired. They
    /// must if the root group is quarantined, and has created or dropped a group since it was last
    /// checkpointed.
    pub fn is_frozen(&self) -> bool {
        self.quarantines.has_unsaved_groups && self.is_quarantined(GroupId::ROOT)
    }

    /// Returns the empty view that stands in for a group that could not be opened at startup.
    pub fn placeholder_view(&self, group: GroupId) -> Option<M::View> {
        self.quarantines.placeholder(group).map(|state| state.machine.view())
    }

    /// Returns whether `take_quarantine_changes` has anything to return.
    pub(crate) fn has_quarantine_changes(&self) -> bool {
        !self.quarantines.changes.is_empty()
    }

    /// Removes and returns the quarantine events, such as a quarantine beginning or ending, that
    /// have occurred since the last call.
    pub fn take_quarantine_changes(&mut self) -> Vec<QuarantineChange> {
        std::mem::take(&mut self.quarantines.changes)
    }

    /// Turns a damaged-page error in `result` into `Ok(None)`, provided that quarantines are
    /// enabled. A success becomes `Ok(Some(_))`, and any other error is returned unchanged.
    pub(super) fn unless_damaged<T>(
        &self,
        result: Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        match result {
            Err(error) if self.quarantines.is_enabled && error.is_damaged_page() => Ok(None),
            result => result.map(Some),
        }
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
        if let Some(failure) = self.failure_in(group, &result) {
            self.fail(group, published, failure);
            return Ok(None);
        }

        let result = self.unless_damaged(result)?;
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
        let trees = self.trees().iter().map(|kind| self.store.empty_tree(group, *kind)).collect();
        let machine = self.open_from(group, &GroupMeta::default(), Source::Store, trees)?;
        let placeholder = GroupState::new(group, machine, GroupMeta::default());
        self.quarantine(group, meta.applied, Some(placeholder));
        self.report_damage(group);
        Ok(())
    }

    fn report_damage(&mut self, group: GroupId) {
        let can_reopen = self.quarantines.groups[&group].can_reopen;
        self.quarantines.report(QuarantineChange::Began { group, can_reopen });
    }

    /// Returns the state that the group has had.
    pub(super) fn quarantine(
        &mut self,
        group: GroupId,
        published: LogIndex,
        placeholder: Option<Box<GroupState<M>>>,
    ) -> Option<Box<GroupState<M>>> {
        self.cancel_unsynced_checkpoint();
        let mut state = self.groups.remove(&group);
        let mut deferred =
            state.as_mut().map(|state| std::mem::take(&mut state.deferred)).unwrap_or_default();
        deferred.retain(|entry| entry.index <= published);
        self.compacting.remove(&group);

        // If the group has installed a Raft snapshot that is not checkpointed yet, that snapshot is
        // now lost. Replaying the log from the last checkpoint cannot restore the state, so the
        // group needs another snapshot.
        let lost = self.take_unsaved_snapshot(group);
        let can_reopen = lost.is_none();
        if !can_reopen {
            probe("repair/unsaved-snapshot-lost");
        }
        if self.running.is_some() {
            probe("repair/quarantined-during-checkpoint");
        }

        let reopen_after = self.checkpoints + u64::from(self.running.is_some());
        let Quarantines { groups, changes, .. } = &mut self.quarantines;
        groups.insert(
            group,
            Quarantined {
                published,
                placeholder,
                can_reopen,
                failure: None,
                cause: "a page of its state is damaged".into(),
                reopen_after,
                deferred,
                replay: None,
            },
        );

        changes.extend(lost.map(|meta| QuarantineChange::SnapshotLost(group, meta)));
        if self.is_frozen() {
            probe("repair/all-groups-wait-for-root");
        }
        state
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
        let is_possible = |quarantined: &&mut Quarantined<M>| {
            quarantined.can_reopen
                && self.checkpoints >= quarantined.reopen_after
                && quarantined.failure.is_none_or(FailureKind::is_reopened)
        };
        let Some(quarantined) = self.quarantines.groups.get_mut(&group).filter(is_possible) else {
            probe("repair/reopening-refused");
            return Ok(None);
        };

        let replay = quarantined.replay.take();
        let published = quarantined.published;
        let has_placeholder = quarantined.placeholder.is_some();
        let result = self.replay(group, replay, entries, published).and_then(|replay| {
            // If the group could not be opened at startup, its readers have only an empty
            // placeholder, and need a description of the real state. Building that description may
            // meet another damaged page, so build it before ending the quarantine.
            let describe =
                || M::Extension::describe(&replay.state.machine, published, &self.path, true);
            let changes = has_placeholder.then(describe).transpose()?;
            Ok((replay, changes))
        });
        if let Some(failure) = self.failure_in(group, &result) {
            self.fail(group, published, failure);
            return Ok(None);
        }
        let Some((replay, changes)) = self.unless_damaged(result)? else {
            probe("repair/reopening-meets-damage");
            self.quarantines.changes.push(QuarantineChange::Began { group, can_reopen: true });
            return Ok(None);
        };

        let applied = replay.state.meta.applied;
        if applied < published {
            probe("repair/replay-requested");
            self.quarantines.changes.push(QuarantineChange::ReplayWanted(
                group,
                applied.next(),
                published,
            ));
            self.quarantines
                .groups
                .entry(group)
                .and_modify(|quarantined| quarantined.replay = Some(replay));
            return Ok(None);
        }

        debug_assert_eq!(
            applied, published,
            "group {group} reopens at another index than readers saw"
        );
        probe("repair/group-reopened");

        let Replay { mut state, root } = replay;
        if let Some((_, tree)) = root {
            self.root_tree = tree;
        }
        state.deferred = self.quarantines.end(group).unwrap_or_default();
        state.used_bytes = M::bytes_in_trees(&mut state.machine);
        self.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&state.machine));

        let GroupMeta { term, conf, .. } = state.meta.clone();
        if changes.is_none() {
            self.opened.push((group, applied, state.machine.view()));
        }
        self.insert(state);
        self.compacting.insert(group);
        self.unsaved_entries += 1;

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
            (Some(meta), _) => GroupMeta::decode(&meta, &self.path)?,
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
