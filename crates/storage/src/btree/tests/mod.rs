//! Tests of the store against a `BTreeMap` model, and on a disk that loses power.

mod buffered;
mod cold;
mod crash;
mod inline;
mod layout;
mod model;
mod ranges;
mod real_disks;
mod repair;
mod reserve;
mod space;
mod spill;

use super::node::Shape;
use super::{CheckpointDone, Store, StoreIdentity, StoreOptions, Tree, TreeKind};
use crate::io::{Disk, MemDisk};
use crate::types::{ClusterId, GroupId, Incarnation, NodeId, StorageError};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

pub const PATH: &str = "/store";
pub const OPTIONS: StoreOptions = StoreOptions { cache_bytes: 64 << 10 };
pub const KIND: TreeKind = TreeKind(1);
pub const GROUP: GroupId = GroupId(1);

pub fn identity() -> StoreIdentity {
    StoreIdentity { cluster: ClusterId(1), node: NodeId(2), incarnation: Incarnation(3) }
}

pub fn create(disk: &MemDisk, shape: Shape) -> Store {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    Store::create_shaped(disk, Path::new(PATH), identity(), OPTIONS, shape).unwrap()
}

pub fn open(disk: &MemDisk, shape: Shape) -> Store {
    try_open(disk, shape).unwrap()
}

pub fn try_open(disk: &MemDisk, shape: Shape) -> Result<Store, StorageError> {
    Store::open_shaped(Arc::new(disk.clone()), Path::new(PATH), OPTIONS, shape)
}

pub fn assert_clean(store: &Store) {
    let report = store.verify().unwrap();
    assert!(report.is_clean(), "{report:#?}");
}

/// Runs a checkpoint of `trees` to completion, and calls `Tree::adopt` on each.
pub fn checkpoint(store: &Store, trees: &mut [&mut Tree]) -> CheckpointDone {
    checkpoint_with(store, trees, BTreeMap::new())
}

pub fn checkpoint_with(
    store: &Store,
    trees: &mut [&mut Tree],
    metas: BTreeMap<GroupId, Bytes>,
) -> CheckpointDone {
    let views = trees.iter().map(|tree| (tree.group(), tree.kind(), tree.view())).collect();
    let done = store.begin_checkpoint(views, metas).run().unwrap();
    for tree in trees {
        tree.adopt(&done);
    }
    done
}

pub type Model = BTreeMap<Vec<u8>, (Vec<u8>, bool)>;

/// Returns all entries of a view, read with a cursor.
pub fn contents(view: &super::View) -> Model {
    try_contents(view).unwrap()
}

pub fn try_contents(view: &super::View) -> Result<Model, StorageError> {
    let mut cursor = view.cursor();
    cursor.seek_first()?;
    let mut all = Model::new();
    while let Some((key, value, live)) = cursor.next()? {
        all.insert(key.to_vec(), (value.to_vec(), live));
    }
    Ok(all)
}
