//! A Raft snapshot from a peer. The input's parts are, in turn, an item's tree, liveness and key,
//! and its value. The harness sorts the items and computes the chunks' checksums.
//!
//! The snapshot may be refused at any step, up to a read that finds its trees inconsistent.

use crate::input::{join, parts};
use crate::server::fixture::{TERM, create_store, exercise, populated};
use bytes::Bytes;
use quorate::kv::mvcc::Keyspace;
use quorate_engine::apply::snapshots::{
    InstallOutcome, InstallStep, Installer, Pin, checksum, read_chunk,
};
use quorate_engine::cluster::state::{ClusterState, ROOT_TREE};
use quorate_engine::io::MemDisk;
use quorate_engine::multiraft::wire::{SnapshotChunk, SnapshotItem};
use quorate_engine::{GroupId, LogIndex, Member, NodeId, StorageError, TreeKind};
use quorate_raft::types::ConfState;
use quorate_raft::types::message::SnapshotMeta;

const GROUP: GroupId = GroupId::ROOT;
const ITEMS_PER_CHUNK: usize = 5;

fn meta() -> SnapshotMeta {
    SnapshotMeta { index: LogIndex(11), term: TERM, conf: ConfState::of_voters(vec![NodeId(1)]) }
}

pub fn run(data: &[u8]) -> bool {
    let item = |pair: &[&[u8]]| {
        let [[kind, live, key @ ..], value] = pair else { return None };
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Some(SnapshotItem { kind: *kind, live: live & 1 == 1, key, value })
    };
    let mut items: Vec<SnapshotItem> = parts(data).chunks(2).filter_map(item).collect();
    items.sort_by_key(|item| (item.kind, item.key.clone()));
    install(&items).unwrap_or(false)
}

fn install(items: &[SnapshotItem]) -> Result<bool, StorageError> {
    let mut installer = Installer::new::<Keyspace>(create_store(&MemDisk::new(1)));
    installer.step(InstallStep::Begin { group: GROUP, meta: meta() })?;
    let mut after = None;
    for items in items.chunks(ITEMS_PER_CHUNK) {
        let (meta_index, crc, items) = (meta().index, checksum(items), items.to_vec());
        let chunk =
            SnapshotChunk { group: GROUP, id: 1, meta_index, after, crc, items, last: false };
        match installer.step(InstallStep::Chunk(chunk))? {
            InstallOutcome::Taken(taken) if taken.ok => after = taken.cursor,
            _ => return Ok(false),
        }
    }
    let InstallOutcome::Ready(mut ready) = installer.step(InstallStep::Finish { group: GROUP })?
    else {
        panic!("a snapshot whose chunks were all accepted is not ready");
    };
    let trees = ready.trees.iter().map(|(kind, tree)| (*kind, tree.view())).collect();
    let pin = Pin { group: GROUP, id: 1, meta: meta(), trees };
    assert_eq!(read_chunk(&pin, None, usize::MAX)?.0, items, "the trees hold what was sent");
    ClusterState::load(&ready.trees.remove(&TreeKind(ROOT_TREE)).expect("the root group has it"))?;
    let mut keyspace = Keyspace::from_trees(GROUP, ready.trees)?;
    exercise(&mut keyspace)?;
    Ok(true)
}

pub fn seeds() -> Vec<Vec<u8>> {
    let store = create_store(&MemDisk::new(1));
    let mut trees = populated(&store, GROUP).trees_to_send().expect("a healthy disk");
    let mut cluster = store.tree(GROUP, TreeKind(ROOT_TREE));
    let member = Member { id: NodeId(1), name: "m1".to_string(), ..Member::default() };
    ClusterState::founded([member]).store_all(&mut cluster).expect("a healthy disk");
    trees.push((cluster.kind(), cluster.view()));
    let pin = Pin { group: GROUP, id: 1, meta: meta(), trees };
    let (items, _) = read_chunk(&pin, None, usize::MAX).expect("a healthy disk");
    let pair = |item: SnapshotItem| {
        [[&[item.kind, u8::from(item.live)], &item.key[..]].concat(), item.value.to_vec()]
    };
    vec![join(items.into_iter().flat_map(pair))]
}
