//! Changes the cluster's state and this member's list of groups, while other groups are applied.

use super::meta::GroupMeta;
use super::{Applier, known_trees, replica, stored_trees};
use crate::StateMachine;
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::extension::ApplyHooks;
use crate::extension::opener::{Opener, Source};
use crate::types::placement::PlaceCommand;
use crate::types::{ClusterCommand, Entry, EntryKind, GroupId, Payload, StorageError};
use quorate_storage::btree::{Store, Tree, TreeKind};
use std::collections::BTreeMap;
use std::sync::Arc;

type Created<M> = BTreeMap<GroupId, Result<M, StorageError>>;

/// The cluster's state in a loan of the root group.
#[derive(Debug)]
pub(super) struct LentCluster<M> {
    pub root: Arc<ClusterState>,
    pub tree: Tree,
    before: Arc<ClusterState>,
    opener: Arc<dyn Opener<M>>,
    /// The state machines of the replicas that the loan has added.
    pub created: Created<M>,
}

impl<M: StateMachine> LentCluster<M> {
    pub fn open_new_replicas(&mut self, store: &Store) {
        let now = &self.root.catalogue;
        let before = &self.before.catalogue;
        let node = store.identity().node;
        for group in now.changed_since(before) {
            if now.is_on(group, node) && !before.is_on(group, node) {
                let meta = GroupMeta::born(&now.groups[&group], node);
                let replica = replica(&self.root, store, group, &meta, Source::Store);
                let trees = stored_trees(self.opener.trees(), group, store);
                self.created
                    .insert(group, known_trees::open(&*self.opener, store.path(), replica, trees));
            }
        }
    }
}

/// Returns the groups whose replicas these entries of the root group may remove.
pub(crate) fn removable_groups<M: StateMachine>(entries: &[Entry]) -> Vec<GroupId> {
    let removable = |entry: &Entry| match M::Extension::decode(&entry.data).ok()?.payload {
        Payload::Cluster(
            ClusterCommand::DestroyGroup { group, .. }
            | ClusterCommand::Place(
                PlaceCommand::Report { group, .. } | PlaceCommand::Replace { old: group, .. },
            ),
        ) => Some(group),
        _ => None,
    };
    entries.iter().filter(|entry| entry.kind == EntryKind::Command).filter_map(removable).collect()
}

impl<M: StateMachine> Applier<M> {
    pub(super) fn take_cluster_state(&mut self) -> LentCluster<M> {
        let empty = self.store.empty_tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        LentCluster {
            root: self.root.clone(),
            tree: std::mem::replace(&mut self.root_tree, empty),
            before: self.root.clone(),
            opener: self.opener.clone(),
            created: BTreeMap::new(),
        }
    }

    /// Creates and removes this member's replicas, to match the cluster's replicated list of groups
    /// (the catalogue).
    pub(super) fn follow_catalogue(&mut self, mut created: Created<M>) -> Result<(), StorageError> {
        let node = self.store.identity().node;
        let root = self.root.clone();
        assert!(
            self.lent.iter().all(|group| root.catalogue.is_on(*group, node)),
            "a lent group is removed"
        );

        let gone: Vec<GroupId> = self
            .groups
            .keys()
            .chain(&self.eviction.evicted)
            .chain(self.quarantines.groups())
            .copied()
            .filter(|group| !root.catalogue.is_on(*group, node))
            .collect();
        for group in gone {
            self.sync_if_awaited(group)?;
            if let Some(state) = self.groups.remove(&group) {
                self.opener.retire(group, state.machine);
            }
            self.eviction.evicted.remove(&group);
            self.quarantines.end(group);
            self.quarantines.has_unsaved_groups = true;
            self.space.set_reserved_bytes(group, 0);
            self.scope.changed.insert(group);
            self.compacting.remove(&group);
            self.awaited.remove(&group);
            self.forget_pending_snapshot(group);
            // Count the removal as a change, so that a checkpoint runs. That checkpoint omits the
            // group and thereby frees its pages.
            self.unsaved_entries += 1;
        }

        for (&group, listed) in &root.catalogue.groups {
            let exists = self.groups.contains_key(&group)
                || self.lent.contains(&group)
                || self.is_evicted(group)
                || self.is_quarantined(group);
            if exists || !listed.is_on(node) {
                continue;
            }

            self.quarantines.has_unsaved_groups = true;
            let meta = GroupMeta::born(listed, node);
            let opened = created.remove(&group).unwrap_or_else(|| self.open_stored(group, &meta));
            match self.failure_in(group, &opened) {
                Some(failure) => self.fail_to_load(group, &meta, failure)?,
                None => self.add_group(group, opened?, meta),
            }
            self.unsaved_entries += 1;
        }

        self.checkpoint_if_replica_left();
        Ok(())
    }
}
