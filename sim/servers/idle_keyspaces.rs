//! Creates many keyspaces that hold one key each and then stay idle.
//!
//! With so many trees, the store's catalogue no longer fits in one node. Each start and each new
//! member must also handle many groups at once.

use super::retry::Client;
use super::rpc::Channel;
use super::world::World;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::{PutRequest, RangeRequest};
use quorate::api::proto::quorate::KeyspaceCreateRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use std::sync::Arc;

const KEYSPACES: usize = 40;
const KEY: &str = "name";

fn names(world: &World) -> impl Iterator<Item = String> {
    let count = if world.plan.on(Fault::ManyGroups) { KEYSPACES } else { 0 };
    (0..count).map(|number| format!("idle-{number}"))
}

/// Retries until all keyspaces exist, so the caller must enforce a timeout.
pub async fn create(world: Arc<World>) {
    let client = Client::impatient(world.clone(), "idle-keyspaces");
    for name in names(&world) {
        world.recorder.fired(Fault::ManyGroups);
        let name = &name;
        let create = |channel: Channel| async move {
            let create =
                KeyspaceCreateRequest { name: name.clone(), open: true, ..Default::default() };
            KeyspacesClient::new(channel.clone()).create(create).await?;
            let put =
                PutRequest { key: KEY.into(), value: name.clone().into(), ..Default::default() };
            KvClient::new(channel.within(name)).put(put).await
        };
        client.retry_anywhere("create an idle keyspace", create).await;
    }
}

/// Checks that each keyspace still has its own key. The caller must enforce a timeout.
pub async fn check(world: &Arc<World>) -> Checked {
    let client = Client::impatient(world.clone(), "idle-keyspace-reads");
    for name in names(world) {
        let read = |channel: Channel| async {
            let range = RangeRequest { key: KEY.into(), ..Default::default() };
            KvClient::new(channel.within(&name)).range(range).await
        };
        let kvs = client.retry_anywhere("read an idle keyspace", read).await.0.into_inner().kvs;
        let values: Vec<_> = kvs.into_iter().map(|kv| kv.value).collect();
        ensure!(values == [name.clone()], "tenant-content", "keyspace {name} holds {values:?}");
        world.recorder.mattered(Fault::ManyGroups);
    }
    Ok(())
}
