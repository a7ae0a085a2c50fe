//! A store on a simulated disk.

use quorate_raft::types::{ClusterId, Incarnation, NodeId};
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use quorate_storage::io::mem_disk::MemDisk;
use std::path::Path;
use std::sync::Arc;

const STORE_PATH: &str = "/store";
/// A cache so small that pages must be read back from the disk.
const OPTIONS: StoreOptions = StoreOptions { cache_bytes: 64 << 10 };

pub fn create_store(disk: &MemDisk) -> Store {
    let identity =
        StoreIdentity { cluster: ClusterId(1), node: NodeId(1), incarnation: Incarnation(1) };
    Store::create(Arc::new(disk.clone()), Path::new(STORE_PATH), identity, OPTIONS)
        .expect("a new store")
}

pub fn open_store(disk: &MemDisk) -> Store {
    Store::open(Arc::new(disk.clone()), Path::new(STORE_PATH), OPTIONS).expect("an intact store")
}
