//! Lets a loan of the root group change the cluster's state, while other groups are applied.

use crate::StateMachine;
use crate::apply::known_trees;
use crate::apply::meta::GroupMeta;
use crate::apply::opening::{replica, stored_trees};
use crate::cluster::state::ClusterState;
use crate::extension::ApplyHooks;
use crate::extension::opener::{Opener, Source};
use crate::types::placement::PlaceCommand;
use crate::types::{ClusterCommand, Entry, EntryKind, GroupId, Payload, StorageError};
use quorate_storage::btree::{Store, Tree};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(in crate::apply) type Created<M> = BTreeMap<GroupId, Result<M, StorageError>>;

/// The cluster's state in a loan of the root group.
#[derive(Debug)]
pub(in crate::apply) struct LentCluster<M> {
    pub root: Arc<ClusterState>,
    pub tree: Tree,
    before: Arc<ClusterState>,
    opener: Arc<dyn Opener<M>>,
    /// The state machines of the replicas that the loan has added.
    pub created: Created<M>,
}

impl<M: StateMachine> LentCluster<M> {
    pub fn new(root: Arc<ClusterState>, tree: Tree, opener: Arc<dyn Opener<M>>) -> LentCluster<M> {
        LentCluster { before: root.clone(), root, tree, opener, created: BTreeMap::new() }
    }

    pub(super) fn open_new_replicas(&mut self, store: &Store) {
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
