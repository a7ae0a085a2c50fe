//! Opens a group's state machine from its trees.

use super::known_trees;
use super::meta::GroupMeta;
use crate::StateMachine;
use crate::cluster::state::ClusterState;
use crate::extension::opener::{FromTrees, Replica, Source};
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::{GroupId, StorageError};
use quorate_storage::btree::{Store, Tree, TreeKind};

/// Opens a group's state machine as of the store's latest checkpoint.
pub fn open_machine<M: StateMachine>(group: GroupId, store: &Store) -> Result<M, StorageError> {
    let meta = &GroupMeta::default();
    let member = store.identity();
    let replica = Replica {
        group,
        name: "",
        member,
        applied: meta.applied,
        installed: meta.installed.0,
        source: Source::Store,
    };
    known_trees::open(&FromTrees, store.path(), replica, stored_trees(M::TREES, group, store))
}

pub(super) fn replica<'a>(
    root: &'a ClusterState,
    store: &Store,
    group: GroupId,
    meta: &GroupMeta,
    source: Source,
) -> Replica<'a> {
    let listed = root.catalogue.groups.get(&group);
    let name = listed.map_or(ROOT_GROUP_NAME, |entry| &entry.keyspace.name);
    let member = store.identity();
    Replica { group, name, member, applied: meta.applied, installed: meta.installed.0, source }
}

/// Returns a group's trees as of the store's latest checkpoint.
pub(crate) fn stored_trees(kinds: &[TreeKind], group: GroupId, store: &Store) -> Vec<Tree> {
    kinds.iter().map(|kind| store.tree(group, *kind)).collect()
}
