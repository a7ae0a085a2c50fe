//! Tests of whole members that need etcd's state machine, in the simulated world. The others are in
//! crates/engine/tests/members.

mod backups;
mod command_batches;
mod compressed_writes;
mod divergence;
mod eviction;
mod full_disk;
mod idle_keyspaces;
mod large_commands;
mod lease_transfers;
mod quarantine;
mod races;
mod range_repair;
mod restores;
mod retention;
mod runtime;
mod salvage;
mod scenarios;
mod space;
mod store_damage;
mod stores;
mod suspension;
mod unknown_trees;
mod upgrade;

use bytes::Bytes;
use quorate::kv::mvcc::Keyspace;
use quorate::kv::mvcc::{KeyspaceView, incompressible_text};
use quorate::kv::types::command::{
    AlarmKind, CompactRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use quorate::kv::types::{ApiError, ClusterCommand, Command, GroupId, KeyRange, LeaseId, NodeId};
use quorate::kv::{Action, BootConfig, Request};
use quorate::member::restore::{RestoreError, StoreSource};
use quorate_dst::world::cluster::applier::GROUP;
use quorate_dst::world::cluster::{KeyValue, TestCluster, dyn_disk, group_ids};
use quorate_dst::world::live_member::STORE;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use quorate_engine::multiraft::wire::NodeMessage;
use std::path::Path;

type Cluster = TestCluster<Etcd>;

const ROOT: GroupId = GroupId::ROOT;

struct Etcd;

impl KeyValue for Etcd {
    type Machine = Keyspace;

    fn put(key: &str, value: &str) -> Request {
        let (key, value) = (key.to_string().into(), value.to_string().into());
        Command::Put(PutRequest { key, value, ..PutRequest::default() }).into()
    }

    fn get(view: &KeyspaceView, key: &str) -> Option<Bytes> {
        let request =
            RangeRequest { range: KeyRange::single(key.to_string()), ..Default::default() };
        view.range(&request).unwrap().kvs.pop().map(|kv| kv.value)
    }
}

/// Returns the members whose NOSPACE alarm member `id` has applied.
fn alarmed(cluster: &Cluster, id: NodeId) -> Vec<NodeId> {
    let alarms = cluster.view(id, ROOT).alarms(Some(AlarmKind::NoSpace));
    alarms.into_iter().map(|(member, _)| member).collect()
}

/// Keeps the leader from applying, and leaves it no better member to hand over to.
fn hold_all_applies(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.hold_applies(id);
    }
}

fn release_all_applies(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.release_applies(id);
    }
}
