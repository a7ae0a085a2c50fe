//! Clients that connect at the first instant at which a member accepts requests.
//!
//! Each machine remembers the newest revision that its member has served in each keyspace. After a
//! restart, the member's first responses must be no older, and must require a token if auth was
//! enabled before.

use super::rpc::Channel;
use super::tasks;
use super::world::{Served, World};
use crate::checkers::invariants::control::control;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::sync::Arc;
use tokio_stream::StreamExt as _;
use tonic::Status;

#[derive(Clone, Copy, Debug)]
enum Request {
    SerializableRange,
    Status,
    Leases,
    WatchFromNow,
}

/// Sends requests to the member that has just started on `host`: a serializable range, a status, a
/// lease list and a watch. They go to each keyspace that the member served before its restart, and
/// carry no auth token.
pub fn connect(world: &Arc<World>, host: usize) {
    for (keyspace, before) in world.with(host, |machine| machine.served.clone()) {
        use Request::*;
        for request in [SerializableRange, Status, Leases, WatchFromNow] {
            let channel = Channel::without_delay(world.clone(), host).within(&keyspace);
            let (world, keyspace) = (world.clone(), keyspace.clone());
            tasks::spawn(async move {
                let Ok(Some(header)) = send(channel, request).await else { return };
                // Check only if the keyspace is still on record. It may have been deleted in the
                // meantime, and the response may come from a new keyspace of the same name.
                if world.with(host, |machine| machine.served.contains_key(&keyspace)) {
                    let what = format!("{request:?} in {keyspace} at member {host}");
                    world.recorder.check(is_not_older(&what, before, header.revision));
                }
            });
        }
    }
}

async fn send(channel: Channel, request: Request) -> Result<Option<pb::ResponseHeader>, Status> {
    Ok(match request {
        Request::SerializableRange => {
            let range =
                pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
            KvClient::new(channel).range(range).await?.into_inner().header
        }
        Request::Status => {
            MaintenanceClient::new(channel).status(pb::StatusRequest {}).await?.into_inner().header
        }
        Request::Leases => {
            LeaseClient::new(channel)
                .lease_leases(pb::LeaseLeasesRequest {})
                .await?
                .into_inner()
                .header
        }
        Request::WatchFromNow => {
            let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            let requests = tokio_stream::once(pb::WatchRequest { request_union });
            let mut client = WatchClient::new(channel);
            let mut answers = client.watch(requests.chain(tokio_stream::pending())).await?;
            let created = answers.get_mut().message().await?;
            created.filter(|it| !it.canceled).and_then(|it| it.header)
        }
    })
}

fn is_not_older(what: &str, before: Served, revision: i64) -> Checked {
    ensure!(
        revision >= before.revision && !before.has_auth,
        "served-stale",
        "{what} was served at revision {revision} without a token, but before the restart the \
         member had served {before:?}"
    );
    Ok(())
}

/// Checker self-tests.
pub fn self_check() {
    let before = Served { revision: 7, has_auth: false };
    control("served-stale", |corrupt| is_not_older("a read", before, if corrupt { 6 } else { 7 }));
    control("served-stale", |has_auth| is_not_older("a read", Served { has_auth, ..before }, 7));
}
