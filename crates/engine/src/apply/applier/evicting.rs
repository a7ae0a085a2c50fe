//! Drops the groups that `eviction` chooses from memory, and loads them again.

use super::Applier;
use crate::StateMachine;
use crate::apply::eviction::Verdict;
use crate::apply::groups::Group;
use crate::apply::loan::Load;
use crate::apply::meta::GroupMeta;
use crate::apply::opening::stored_trees;
use crate::extension::ApplyHooks;
use crate::extension::opener::Source;
use crate::types::{GroupId, StorageError};
use quorate_storage::btree::Tree;

impl<M: StateMachine> Applier<M> {
    /// Returns whether the group's state machine is evicted.
    pub fn is_evicted(&self, group: GroupId) -> bool {
        self.groups.is_evicted(group)
    }

    /// Returns whether `evict` has groups to examine.
    pub fn is_eviction_due(&self, now_ms: u64) -> bool {
        !self.checkpoints.is_running() && self.eviction.is_due(self.groups.loaded_count(), now_ms)
    }

    pub(crate) fn is_in_eviction_round(&self) -> bool {
        self.eviction.is_in_round()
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

        if !self.eviction.is_in_round() {
            let loaded = self.groups.all_loaded().map(|state| state.group);
            self.eviction.begin_round(loaded, now_ms.saturating_add(self.policy.fold_ms));
        }

        for group in self.eviction.groups_to_examine() {
            let Some(state) = self.groups.loaded_mut(group) else { continue };
            let was_used = std::mem::take(&mut state.is_used);
            let is_busy = self.compactions.is_pending(group) || state.has_unfinished_command();
            if was_used || is_busy || !M::Extension::may_evict(&state.machine) {
                continue;
            }

            match self.eviction.judge_unused(state.is_stored(&self.store)) {
                Verdict::Evict if try_release(group) => self.evict_group(group),
                Verdict::Checkpoint => self.checkpoints.want(),
                Verdict::Evict | Verdict::Wait => {}
            }
        }
    }

    fn evict_group(&mut self, group: GroupId) {
        let state = self.groups.loaded_mut(group).expect("the group is loaded");
        state.machine.trees().iter().for_each(|tree| tree.evict_from_cache());
        self.groups.set(group, Group::Evicted);

        // It gets no more turns, so the next checkpoint must let its log be trimmed. That goes only up to the
        // older checkpoint, so there must be a next one if the two differ.
        self.checkpoints.scope.add(group);
        let (newest, older) = self.store.metas_of(group);
        self.checkpoints.count_background_steps(u64::from(newest != older));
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

    pub(crate) fn begin_load(&mut self, group: GroupId) -> Result<Load<M>, StorageError> {
        let meta = self.store.metas_of(group).0.expect("an evicted group is in the store");
        let meta = GroupMeta::decode(&meta, self.store.path())?;

        let before = self.groups.set(group, Group::Loading);
        assert!(matches!(before, Some(Group::Evicted)), "a group is loaded twice");
        Ok(self.new_load(
            group,
            meta,
            Source::Store,
            stored_trees(self.trees(), group, &self.store),
        ))
    }

    pub(super) fn new_load(
        &self,
        group: GroupId,
        meta: GroupMeta,
        source: Source,
        trees: Vec<Tree>,
    ) -> Load<M> {
        let root = self.root.clone();
        let store = self.store.clone();
        let opener = self.opener.clone();
        Load { group, meta, source, trees, root, store, opener, result: None }
    }

    pub(crate) fn end_load(&mut self, load: Load<M>) -> Result<(), StorageError> {
        let Load { group, meta, source, result, .. } = load;
        let result = result.expect("the load has run");
        if source == Source::Snapshot {
            self.opened_snapshots.insert(group, (meta.applied, result));
            return Ok(());
        }

        if let Some(failure) = self.quarantines.failure_in(group, &result) {
            return self.fail_to_load(group, &meta, failure);
        }
        if let Some(machine) = self.guard(group, meta.applied, result)? {
            self.add_group(group, machine, meta);
        }
        Ok(())
    }
}
