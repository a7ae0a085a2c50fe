//! Makes a stopped member the only one of a new cluster.

use super::Applier;
use crate::StateMachine;
use crate::apply::group::GroupState;
use crate::types::{ConfState, GroupId, LogIndex, NodeId, StorageError, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl<M: StateMachine> Applier<M> {
    /// Forces a new cluster: makes `node` the only member, and the only voter of every group.
    ///
    /// Each log skips `gap` indexes.
    ///
    /// Returns the index and term of each group's last applied entry. The group's Raft log must
    /// restart after that entry. So the caller must first write a checkpoint, and then record each
    /// log's new start in the WAL. If the process crashes between those two steps, the next startup
    /// reads the new starts from `GroupMeta::installed`.
    pub fn stand_alone(
        &mut self,
        gap: u64,
        node: NodeId,
    ) -> Result<Vec<(GroupId, LogIndex, Term)>, StorageError> {
        assert!(self.root.members.contains_key(&node), "the remaining node must be a member");
        let has_evicted = self.groups.iter().any(|(group, _)| self.is_evicted(group));
        assert!(!has_evicted, "a stopped member has no evicted groups");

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
        self.groups.published(group).is_some_and(|index| index > LogIndex::ZERO)
    }

    /// Makes `node` the only voter of the chosen groups that have not failed. See `stand_alone`.
    pub(crate) fn restart_alone(
        &mut self,
        gap: u64,
        node: NodeId,
        is_chosen: impl Fn(GroupId) -> bool,
    ) -> Vec<(GroupId, LogIndex, Term)> {
        self.checkpoints.count_change();
        self.checkpoints.scope.extend(self.groups.in_memory().iter().copied());

        let alone = |state: &mut GroupState<M>| {
            let meta = &mut state.meta;
            meta.conf = ConfState::of_voters(vec![node]);
            if !meta.is_empty() {
                meta.applied.0 += gap;
            }
            meta.installed = (meta.applied, meta.term);
            (state.group, meta.applied, meta.term)
        };
        self.groups.all_loaded_mut().filter(|state| is_chosen(state.group)).map(alone).collect()
    }
}
