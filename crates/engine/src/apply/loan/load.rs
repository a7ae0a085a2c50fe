//! Opens an evicted group or a snapshot, which waits for the disk.

use crate::StateMachine;
use crate::apply::meta::GroupMeta;
use crate::apply::{known_trees, opening};
use crate::cluster::state::ClusterState;
use crate::extension::opener::{Opener, Source};
use crate::types::{GroupId, StorageError};
use quorate_storage::btree::{Store, Tree};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Load<M> {
    pub group: GroupId,
    pub meta: GroupMeta,
    pub(in crate::apply) source: Source,
    pub(in crate::apply) trees: Vec<Tree>,
    pub(in crate::apply) root: Arc<ClusterState>,
    pub(in crate::apply) store: Store,
    pub(in crate::apply) opener: Arc<dyn Opener<M>>,
    pub(in crate::apply) result: Option<Result<M, StorageError>>,
}

impl<M: StateMachine> Load<M> {
    pub fn run(&mut self) {
        let trees = std::mem::take(&mut self.trees);
        let Load { group, meta, root, store, opener, source, .. } = &*self;
        let replica = opening::replica(root, store, *group, meta, *source);
        self.result = Some(known_trees::open(&**opener, store.path(), replica, trees));
    }
}
