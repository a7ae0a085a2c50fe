//! Clients that send the random workload (`workload`) over gRPC, with occasional administrative
//! RPCs.
//!
//! A client has one outstanding call, gives up after a timeout, and switches to another member when
//! a call fails. It never learns the result of a call that it gave up on. The checker uses the Raft
//! log to find out whether that call took effect.

use super::checker::Response;
use super::rpc::Channel;
use super::select::{First, race};
use super::world::{World, member_ids};
use crate::checkers::call::Call;
use crate::checkers::raft::{Checked, ensure};
use crate::faults::Fault;
use crate::isolation::lock;
use crate::plan::{SECOND, everything};
use crate::workload::Client;
use quorate::api::convert;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::kv::mvcc::is_read_only;
use quorate::kv::types::command::RangeRequest;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::kv::types::{Command, GroupId};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use tonic::Status;

/// One in this many successful calls is followed by an administrative RPC.
const ADMIN_ONE_IN: u64 = 12;
/// One in this many responses is dropped, if the plan enables `LostAnswer`.
const LOST_ANSWER_ONE_IN: u64 = 60;

/// Runs one client until `World::is_quiet` is true.
pub async fn run(world: Arc<World>, id: u64) {
    let plan = world.plan.clone();
    let mut client = Client::new(&plan, id);
    let hosts: Vec<usize> = world.hosts().collect();
    let mut rng = plan.stream(&format!("whims-{id}"));
    let delays = Arc::new(Mutex::new(plan.stream(&format!("line-{id}"))));
    loop {
        client.reseed_for_next(None, true);
        world.sleep_us(client.think_us(&plan)).await;
        if world.is_quiet() {
            return;
        }
        let (_, call) = client.next_call(&plan, &[GroupId::ROOT], None);
        let host = client.member;
        let channel = Channel::new(world.clone(), host, delays.clone());
        let lost = rng.chance(1, LOST_ANSWER_ONE_IN) && plan.on(Fault::LostAnswer);
        if !send_call(&world, &mut client, channel.clone(), call, lost).await {
            client.switch_member(&hosts);
        } else if rng.chance(1, ADMIN_ONE_IN) {
            let checked = admin_call(&world, host, channel, rng.below(6)).await;
            world.recorder.check(checked);
        }
    }
}

/// Sends a call and checks its response. Returns false if the client should switch members.
async fn send_call(
    world: &Arc<World>,
    client: &mut Client,
    channel: Channel,
    call: Call,
    lost: bool,
) -> bool {
    let call = match call {
        Call::Write(Command::Txn(txn)) if is_read_only(&txn) => Call::ReadTxn(txn),
        other => other,
    };
    let recorder = &world.recorder;
    let host = client.member;
    let id = lock(&world.checker).history.begin(recorder.now_us(), GroupId::ROOT, call.clone());
    recorder.event(0xc0, id, &[host as u8]);
    recorder.note(|| format!("client {} call {id} to {host}: {call:?}", client.id));
    let timeout = world.sleep_us(world.plan.timeout_us);
    let result = match race(perform(channel, call.clone()), timeout).await {
        First::A(result) if !lost => result,
        outcome => {
            if matches!(outcome, First::A(Ok(_))) {
                recorder.fired(Fault::LostAnswer);
                recorder.mattered(Fault::LostAnswer);
            }
            recorder.note(|| format!("client {} abandons call {id}", client.id));
            lock(&world.checker).history.abandon(id);
            return false;
        }
    };
    let now_us = recorder.now_us();
    recorder.note(|| format!("client {} call {id}: {result:?}", client.id));
    match result {
        Ok(response) => {
            recorder.event(0xc1, id, format!("{response:?}").as_bytes());
            let revision = response.header().map_or(0, |header| header.revision);
            world.note_served(host, DEFAULT_KEYSPACE, |it| it.revision = it.revision.max(revision));
            let answer = lock(&world.checker).check_response(now_us, id, &call, &response);
            match answer {
                Ok(answer) => client.record_answer(GroupId::ROOT, &answer),
                Err(violation) => recorder.check(Err(violation)),
            }
            true
        }
        Err(status) => {
            recorder.event(0xc2, id, status.message().as_bytes());
            let checked = lock(&world.checker).check_error(now_us, id, &status);
            recorder.check(checked);
            false
        }
    }
}

/// Sends `call` as the corresponding RPC.
pub async fn perform(channel: Channel, call: Call) -> Result<Response, Status> {
    let (kv, lease) = (|| KvClient::new(channel.clone()), || LeaseClient::new(channel.clone()));
    Ok(match call {
        Call::Range(r) => {
            Response::Range(kv().range(convert::range_to_proto(r)).await?.into_inner())
        }
        Call::ReadTxn(r) | Call::Write(Command::Txn(r)) => {
            Response::Txn(kv().txn(convert::txn_to_proto(r)).await?.into_inner())
        }
        Call::Write(Command::Put(r)) => {
            Response::Put(kv().put(convert::put_to_proto(r)).await?.into_inner())
        }
        Call::Write(Command::DeleteRange(r)) => {
            Response::Delete(kv().delete_range(convert::delete_to_proto(r)).await?.into_inner())
        }
        Call::Write(Command::Compact(r)) => {
            let request = pb::CompactionRequest { revision: r.revision, physical: r.physical };
            Response::Compact(kv().compact(request).await?.into_inner())
        }
        Call::Write(Command::LeaseGrant { id, ttl_seconds }) => {
            let request = pb::LeaseGrantRequest { id: id.0, ttl: ttl_seconds };
            Response::Grant(lease().lease_grant(request).await?.into_inner())
        }
        Call::Write(Command::LeaseRevoke { ids, .. }) => {
            let request = pb::LeaseRevokeRequest { id: ids[0].0 };
            Response::Revoke(lease().lease_revoke(request).await?.into_inner())
        }
        Call::KeepAlive(id) => {
            let request = pb::LeaseKeepAliveRequest { id: id.0 };
            let requests = tokio_stream::once(request);
            let mut answers = lease().lease_keep_alive(requests).await?.into_inner();
            let answer = answers.message().await?;
            Response::KeepAlive(answer.ok_or_else(|| Status::unknown("the stream ended"))?)
        }
        other => unreachable!("this tier's plan has no {other:?}"),
    })
}

/// Sends an administrative RPC and checks its response directly, without adding the call to the
/// linearizability history. Errors and timeouts are allowed.
async fn admin_call(world: &Arc<World>, host: usize, channel: Channel, which: u64) -> Checked {
    let timeout = world.sleep_us(world.plan.timeout_us);
    match race(check_admin_call(world, host, channel, which), timeout).await {
        First::A(checked) => checked,
        First::B(()) => Ok(()),
    }
}

async fn check_admin_call(
    world: &Arc<World>,
    host: usize,
    channel: Channel,
    which: u64,
) -> Checked {
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let mut lease = LeaseClient::new(channel.clone());
    let before = lock(&world.checker).revision();
    match which {
        0 => {
            let Ok(response) = maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await else {
                return Ok(());
            };
            let response = response.into_inner();
            world.recorder.note(|| format!("{host} returns the hash {response:?}"));
            lock(&world.checker).hash_kv(host, &response)
        }
        1 => {
            let Ok(response) = maintenance.status(pb::StatusRequest {}).await else {
                return Ok(());
            };
            let response = response.into_inner();
            let known = member_ids(world).unwrap_or_default();
            ensure!(
                response.leader == 0 || known.iter().any(|id| id.0 == response.leader),
                "strange-address",
                "member {host} reports leader {}, which is not a member",
                response.leader
            );
            ensure!(
                response.raft_applied_index <= lock(&world.checker).committed().0,
                "read-uncommitted",
                "member {host} reports applied index {}, but the commit index is {}",
                response.raft_applied_index,
                lock(&world.checker).committed()
            );
            Ok(())
        }
        2 => {
            let request = pb::MemberListRequest { linearizable: true };
            let Ok(response) = ClusterClient::new(channel).member_list(request).await else {
                return Ok(());
            };
            // As in etcd, a member has no name until it has published its attributes.
            let mut members = response.into_inner().members;
            let count = members.len();
            members.retain(|member| !member.name.is_empty());
            let named: BTreeSet<&str> = members.iter().map(|m| m.name.as_str()).collect();
            let ours: BTreeSet<String> = world.hosts().map(|host| format!("m{host}")).collect();
            ensure!(
                count == ours.len()
                    && named.len() == members.len()
                    && named.iter().all(|name| ours.contains(*name)),
                "wrong-read",
                "member {host} returned a wrong list of {count} members: {members:?}"
            );
            Ok(())
        }
        3 => {
            let Ok(response) = lease.lease_leases(pb::LeaseLeasesRequest {}).await else {
                return Ok(());
            };
            let response = response.into_inner();
            for status in response.leases {
                let Ok(left) = lease
                    .lease_time_to_live(pb::LeaseTimeToLiveRequest { id: status.id, keys: true })
                    .await
                else {
                    continue;
                };
                let left = left.into_inner();
                // The remaining TTL may exceed the granted TTL by one election timeout. A new
                // leader adds that much to every lease, because the old leader may have renewed the
                // lease during that time.
                let grace = world.plan.election_us().div_ceil(SECOND) as i64;
                ensure!(
                    left.id == status.id && left.ttl <= left.granted_ttl + grace,
                    "wrong-read",
                    "member {host} returned a wrong time to live for lease {}: {left:?}",
                    status.id
                );
            }
            Ok(())
        }
        4 => {
            // The hash's revision must not be ahead of the committed revision.
            let Ok(response) = maintenance.hash(pb::HashRequest {}).await else { return Ok(()) };
            let revision = response.into_inner().header.map_or(0, |header| header.revision);
            let now = lock(&world.checker).revision();
            ensure!(
                revision <= now,
                "read-uncommitted",
                "member {host} hashed revision {revision}, but the committed revision is {now}"
            );
            Ok(())
        }
        _ => {
            let count = RangeRequest { count_only: true, ..everything() };
            let response = perform(channel, Call::Range(count)).await;
            if let Ok(Response::Range(response)) = response {
                let revision = response.header.map_or(0, |header| header.revision);
                // Check only that the response's revision is committed. It may be lower than
                // `before`, the newest committed revision when the call began, because possibly no
                // client has seen that revision yet. Linearizability then allows an older one.
                let now = lock(&world.checker).revision();
                ensure!(
                    revision <= now,
                    "read-uncommitted",
                    "member {host} returned revision {revision}, but the committed revision is \
                     {now}, and was {before} before the call"
                );
            }
            Ok(())
        }
    }
}
