//! Follows the cluster's state: its version, its list of groups, and this member's promotion.

use super::Applier;
use crate::StateMachine;
use crate::apply::groups::Group;
use crate::apply::loan::Created;
use crate::apply::meta::GroupMeta;
use crate::cluster::state::ClusterState;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, StorageError};

impl<M: StateMachine> Applier<M> {
    /// Raises the store's format to match the cluster version that this member has applied.
    /// `before` is the previous cluster version. If the version has risen, also schedules a
    /// compaction step for every group, so that the group can begin to convert its data to the new
    /// format.
    pub(super) fn follow_version(&mut self, before: ClusterVersion) {
        self.prepare_version(self.root.version);
        if self.root.version > before {
            let usable = self.groups.iter().filter(|(_, it)| !matches!(it, Group::Quarantined(_)));
            usable.for_each(|(group, _)| self.compactions.schedule(group));
        }
    }

    /// Creates and removes this member's replicas, to match the cluster's replicated list of groups
    /// (the catalogue).
    pub(super) fn follow_catalogue(&mut self, mut created: Created<M>) -> Result<(), StorageError> {
        let node = self.store.identity().node;
        let root = self.root.clone();

        let groups = self.groups.iter().map(|(group, _)| group);
        for group in Vec::from_iter(groups.filter(|group| !root.catalogue.is_on(*group, node))) {
            self.remove_replica(group)?;
        }

        for (&group, listed) in &root.catalogue.groups {
            if self.groups.get(group).is_some() || !listed.is_on(node) {
                continue;
            }

            self.checkpoints.count_catalogue_change();
            let meta = GroupMeta::born(listed, node);
            let opened = created.remove(&group).unwrap_or_else(|| self.open_stored(group, &meta));
            match self.quarantines.failure_in(group, &opened) {
                Some(failure) => self.fail_to_load(group, &meta, failure)?,
                None => self.add_group(group, opened?, meta),
            }
        }

        self.checkpoint_if_replica_left();
        Ok(())
    }

    fn remove_replica(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.sync_if_awaited(group)?;
        match self.groups.remove(group) {
            Some(Group::Loaded(state)) => self.opener.retire(group, state.machine),
            Some(Group::Quarantined(_)) => self.quarantines.end(group),
            Some(Group::Evicted) | None => {}
            Some(Group::Lent | Group::Loading) => panic!("a lent group is removed"),
        }

        self.space.set_reserved_bytes(group, 0);
        self.compactions.end(group);
        self.large_commands.end(group);
        self.checkpoints.forget_snapshot(group);

        // The next checkpoint omits the group, and thereby frees its pages.
        self.checkpoints.scope.add(group);
        self.checkpoints.count_catalogue_change();
        Ok(())
    }

    /// Requests a checkpoint if a replica has moved away from this member, but is still in one of
    /// the two checkpoints that the store keeps. The local data counts as deleted only once new
    /// checkpoints have replaced both.
    pub(super) fn checkpoint_if_replica_left(&mut self) {
        for (_, left_at) in self.root.catalogue.left_by(self.store.identity().node) {
            self.checkpoints.want_both_to_reach(left_at);
        }
    }

    /// Returns whether this member is a learner that is to be promoted once it has caught up. If a damaged
    /// page hides the answer, it is no.
    pub(crate) fn awaits_promotion(&self) -> Result<bool, StorageError> {
        let node = self.store.identity().node;
        if !self.root.members.get(&node).is_some_and(|member| member.is_learner) {
            return Ok(false);
        }
        let found = ClusterState::awaits_promotion(&self.root_tree, node);
        Ok(self.quarantines.unless_damaged(found)?.unwrap_or(false))
    }
}
