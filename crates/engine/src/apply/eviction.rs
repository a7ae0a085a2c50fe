//! Evicts unused groups from the applier's memory, so that they exist only in the store.
//!
//! The applier periodically examines all loaded groups; one such pass is an eviction round. It
//! evicts a group that is fully checkpointed, has no readers, and has applied nothing since the
//! previous round. The root group is never evicted.
//!
//! Any operation that needs an evicted group loads it first, which reads a few pages. Readers get a
//! view of the loaded state before they see that operation's effects.

use super::meta::GroupMeta;
use super::{Applier, GroupState, known_trees, stored_trees};
use crate::StateMachine;
use crate::cluster::state::ClusterState;
use crate::extension::ApplyHooks;
use crate::extension::opener::{Opener, Source};
use crate::types::{GroupId, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::{Store, Tree};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Groups examined for eviction between two apply jobs. This takes a fraction of a millisecond.
const GROUPS_PER_STEP: usize = 32;
/// An unused group cannot be evicted from memory until its changes are checkpointed. So eviction
/// requests a checkpoint if none has begun during this many passes over the loaded groups.
const ROUNDS_WITHOUT_CHECKPOINT_MAX: u32 = 12;

#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// The evicted groups.
    pub evicted: BTreeSet<GroupId>,
    /// The groups that the current eviction round (a pass over all loaded groups) has yet to
    /// examine. The next round starts at `due_ms`.
    round: Vec<GroupId>,
    due_ms: u64,
    /// Number of eviction rounds (passes over the loaded groups) since the last checkpoint began.
    pub rounds: u32,
}

/// The opening of an evicted group or of a snapshot. It waits for the disk, and so runs without the applier.
#[derive(Debug)]
pub(crate) struct Load<M> {
    pub group: GroupId,
    pub meta: GroupMeta,
    source: Source,
    trees: Vec<Tree>,
    root: Arc<ClusterState>,
    store: Store,
    opener: Arc<dyn Opener<M>>,
    result: Option<Result<M, StorageError>>,
}

impl<M: StateMachine> Load<M> {
    pub fn run(&mut self) {
        let trees = std::mem::take(&mut self.trees);
        let Load { group, meta, root, store, opener, source, .. } = &*self;
        let replica = super::replica(root, store, *group, meta, *source);
        self.result = Some(known_trees::open(&**opener, store.path(), replica, trees));
    }
}

impl<M: StateMachine> Applier<M> {
    /// Changes the size of the store's cache, and the limits that are derived from it.
    pub(crate) fn resize_cache(&mut self, bytes: usize) {
        self.cache_bytes_max = bytes as u64;
        self.policy.buffer_bytes = crate::types::limits::buffer_bytes(bytes);
        self.store.resize_cache(bytes);
    }

    /// Returns whether the group's state machine is evicted.
    pub fn is_evicted(&self, group: GroupId) -> bool {
        self.eviction.evicted.contains(&group)
    }

    /// Returns whether `evict` has groups to examine.
    pub fn is_eviction_due(&self, now_ms: u64) -> bool {
        let is_round_due = self.groups.len() > 1 && now_ms >= self.eviction.due_ms;
        self.running.is_none() && (is_round_due || self.is_in_eviction_round())
    }

    pub(crate) fn is_in_eviction_round(&self) -> bool {
        !self.eviction.round.is_empty()
    }

    /// Examines a few loaded groups, and evicts those that are unused.
    ///
    /// `try_release` is called just before a group is evicted. If the group has readers, it must
    /// return false, which keeps the group loaded. Otherwise it must drop the group's published
    /// read-only view and return true.
    pub fn evict(&mut self, now_ms: u64, mut try_release: impl FnMut(GroupId) -> bool) {
        if !self.is_eviction_due(now_ms) {
            return;
        }

        if self.eviction.round.is_empty() {
            self.eviction.round = self.groups().filter(|group| *group != GroupId::ROOT).collect();
            self.eviction.due_ms = now_ms.saturating_add(self.policy.fold_ms);
            self.eviction.rounds = self.eviction.rounds.saturating_add(1);
        }

        let step_groups = buggify::limit("eviction-step", GROUPS_PER_STEP, 1);
        let rest = self.eviction.round.len().saturating_sub(step_groups);
        let step = self.eviction.round.split_off(rest);
        self.eviction.round.shrink_to(2 * rest);

        for group in step {
            let Some(state) = self.groups.get_mut(&group) else { continue };
            let is_busy = self.compacting.contains(&group) || state.unfinished.is_some();
            if std::mem::take(&mut state.is_used)
                || is_busy
                || !M::Extension::may_evict(&state.machine)
            {
                continue;
            }

            let is_stored = state.is_stored(&self.store);
            self.checkpoint_wanted |=
                !is_stored && self.eviction.rounds > ROUNDS_WITHOUT_CHECKPOINT_MAX;
            if is_stored && try_release(group) {
                state.machine.trees().iter().for_each(|tree| tree.evict_from_cache());
                self.groups.remove(&group);
                self.eviction.evicted.insert(group);
                // It gets no more turns, so the next checkpoint must let its log be trimmed.
                self.scope.changed.insert(group);
                let (newest, older) = self.store.metas_of(group);
                // The store keeps two checkpoints, and the group's Raft log can be trimmed only up
                // to the older checkpoint. If the older checkpoint lacks the group's latest state,
                // make another checkpoint run and replace it. Counting a pending step has that
                // effect.
                self.pending_background_steps += u64::from(newest != older);
            }
        }
    }

    /// Loads the group's state machine into memory if it is evicted. If loading meets a damaged
    /// page, the group is quarantined: it applies no entries until it is repaired.
    pub fn load(&mut self, group: GroupId) -> Result<(), StorageError> {
        if !self.is_evicted(group) {
            return Ok(());
        }
        let mut load = self.begin_load(group)?;
        load.run();
        self.end_load(load)
    }

    /// The group counts as both evicted and lent until `end_load`.
    pub(crate) fn begin_load(&mut self, group: GroupId) -> Result<Load<M>, StorageError> {
        let meta = self.store.metas_of(group).0.expect("an evicted group is in the store");
        let meta = GroupMeta::decode(&meta, &self.path)?;
        Ok(self.new_load(
            group,
            meta,
            Source::Store,
            stored_trees(self.trees(), group, &self.store),
        ))
    }

    pub(super) fn new_load(
        &mut self,
        group: GroupId,
        meta: GroupMeta,
        source: Source,
        trees: Vec<Tree>,
    ) -> Load<M> {
        self.lent.push(group);
        let root = self.root.clone();
        let store = self.store.clone();
        let opener = self.opener.clone();
        Load { group, meta, source, trees, root, store, opener, result: None }
    }

    pub(crate) fn end_load(&mut self, load: Load<M>) -> Result<(), StorageError> {
        let Load { group, meta, source, result, .. } = load;
        let result = result.expect("the load has run");
        self.lent.retain(|other| *other != group);
        if source == Source::Snapshot {
            self.opened_snapshots.insert(group, (meta.applied, result));
            return Ok(());
        }
        assert!(self.eviction.evicted.remove(&group), "a group is loaded twice");
        if let Some(failure) = self.failure_in(group, &result) {
            return self.fail_to_load(group, &meta, failure);
        }
        if let Some(machine) = self.guard(group, meta.applied, result)? {
            self.add_group(group, machine, meta);
        }
        Ok(())
    }

    /// Adds a state machine that has just been opened, and queues a read-only view of it. The apply
    /// worker collects that view with `take_opened` and publishes it to readers.
    pub(super) fn add_group(&mut self, group: GroupId, machine: M, meta: GroupMeta) {
        self.opened.push((group, meta.applied, machine.view()));
        self.insert(GroupState::new(group, machine, meta));
    }
}
