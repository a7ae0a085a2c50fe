//! Clients that send the random workload (`workload`) over gRPC, with occasional administrative
//! RPCs.
//!
//! A client has one outstanding call, gives up at its deadline, and switches to another member when
//! a call fails. It never learns the result of a call that it gave up on. The checker uses the Raft
//! log to find out whether that call took effect.

use super::auth::user_of;
use super::checker::Response;
use super::plan::changes_members;
use super::rpc::Channel;
use super::select::{First, race};
use super::session::{Session, perform};
use super::tasks;
use super::world::{World, member_ids};
use crate::checkers::call::{Answer, Call};
use crate::isolation::lock;
use crate::plan::{SECOND, everything};
use crate::workload::{Client, LEASES_EACH};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::kv::types::GroupId;
use quorate::kv::types::command::RangeRequest;
use quorate::kv::types::{Command, LeaseId};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::progress::CALL_INTERVAL_US;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::CallKind;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// One in this many successful calls is followed by an administrative RPC.
const ADMIN_ONE_IN: u64 = 12;

/// Runs one client until `World::is_quiet` is true.
pub async fn run(world: Arc<World>, id: u64) {
    let plan = &world.plan;
    let mut client = Client::new(plan, id);
    let hosts: Vec<usize> = world.hosts().collect();
    let session = Session::varied(world.clone(), user_of(id), &format!("session-{id}"));
    loop {
        client.reseed_for_next(None, true);
        let pause_us = match world.liveness.is_required.load(Ordering::Relaxed) {
            true => session.draw(2 * CALL_INTERVAL_US * plan.clients as u64),
            false => client.think_us(plan),
        };
        world.sleep_us(pause_us).await;
        if world.is_quiet() {
            return;
        }
        let Some(keyspace) = world.keyspace() else { continue };
        let (group, call) = client.next_call(plan, &[keyspace.group], None);
        let (host, began_us) = (client.member, world.recorder.now_us());
        client.before_send(group, &call, &mut lock(&world.checker).programs);
        let answer = session.call(&keyspace, host, call.clone()).await;
        client.record_answer(group, &answer);
        let checked = {
            let (now_us, programs) = (world.recorder.now_us(), &mut lock(&world.checker).programs);
            client.advance_program(began_us, now_us, &call, &answer, programs)
        };
        world.recorder.check(checked);
        if matches!(answer, Answer::Failed { .. }) {
            client.switch_member(&hosts);
        } else if session.draw(ADMIN_ONE_IN) == 0 {
            let channel = session.channel(&keyspace, host);
            let checked = check_admin_call(&world, group, host, channel, session.draw(6));
            if let First::A(checked) = race(checked, world.sleep_us(plan.timeout_us)).await {
                world.recorder.check(checked);
            }
        }
    }
}

/// Sends conflicting calls through different members, and reads after each.
pub async fn burst(world: Arc<World>, draw: u64, calls: u64) {
    let Some(keyspace) = world.keyspace() else { return };
    world.recorder.fired(Fault::Burst);
    let session = Arc::new(Session::varied(world.clone(), "root", &format!("burst-{draw}")));
    let mut client = Client::new(&world.plan, 0);
    if draw.is_multiple_of(2) {
        let grant = Command::LeaseGrant {
            id: LeaseId(((draw >> 32) * LEASES_EACH) as i64),
            ttl_seconds: 2,
        };
        let granted = session.call(&keyspace, session.any_host(), Call::Write(grant)).await;
        client.record_answer(keyspace.group, &granted);
    }
    for _ in (0..calls).take_while(|_| !world.is_quiet()) {
        let first = if session.draw(3) == 0 { CallKind::Read } else { CallKind::Write };
        let pair = [first, CallKind::Read].map(|kind| {
            client.racing_call(&world.plan, keyspace.group, kind, Prng::new(session.draw(u64::MAX)))
        });
        let gap_us = session.draw(world.round_trips_us(draw) / 4);
        let (session, keyspace, recorder) =
            (session.clone(), keyspace.clone(), world.recorder.clone());
        lock(&world.racers).push(tasks::spawn(async move {
            for call in pair {
                if let Answer::Wrote { .. } =
                    session.call(&keyspace, session.any_host(), call).await
                {
                    recorder.mattered(Fault::Burst);
                }
            }
        }));
        world.sleep_us(gap_us).await;
    }
}

/// Sends an administrative RPC and checks its response directly, without adding the call to the
/// linearizability history. Errors are allowed.
async fn check_admin_call(
    world: &Arc<World>,
    group: GroupId,
    host: usize,
    channel: Channel,
    which: u64,
) -> Checked {
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let mut lease = LeaseClient::new(channel.clone());
    let before = lock(&world.checker).revision(group);
    match which {
        0 => {
            let Ok(response) = maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await else {
                return Ok(());
            };
            let response = response.into_inner();
            world.recorder.note(|| format!("{host} returns the hash {response:?}"));
            lock(&world.checker).hash_kv(group, host, &response)
        }
        1 => {
            let Ok(response) = maintenance.status(pb::StatusRequest {}).await else {
                return Ok(());
            };
            let response = response.into_inner();
            let known = member_ids(world).filter(|_| !changes_members(&world.plan));
            ensure!(
                response.leader == 0
                    || known.is_none_or(|ids| ids.iter().any(|id| id.0 == response.leader)),
                "strange-address",
                "member {host} reports leader {}, which is not a member",
                response.leader
            );
            ensure!(
                response.raft_applied_index <= lock(&world.checker).committed(group).0,
                "read-uncommitted",
                "member {host} reports applied index {}, but the commit index is {}",
                response.raft_applied_index,
                lock(&world.checker).committed(group)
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
            // One member at a time is out of the cluster.
            let fewest = ours.len() - usize::from(changes_members(&world.plan));
            ensure!(
                (fewest..=ours.len()).contains(&count)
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
            let now = lock(&world.checker).revision(group);
            ensure!(
                revision <= now,
                "read-uncommitted",
                "member {host} hashed revision {revision}, but the committed revision is {now}"
            );
            Ok(())
        }
        _ => {
            let count = RangeRequest { count_only: true, ..everything() };
            let response = perform(channel, Call::Range(count.clone())).await;
            if let Ok(Response::Range(response)) = response {
                let revision = response.header.map_or(0, |header| header.revision);
                let checker = lock(&world.checker);
                let now = checker.revision(group);
                // A member has applied revision `before`, so every later read index includes it.
                ensure!(
                    (before..=now).contains(&revision),
                    "linearizable-read",
                    "member {host} returned revision {revision}, but the committed revision is {now}, and was {before} before the call"
                );
                let expected = checker.history.model(group).range_at(&count, revision).count;
                ensure!(
                    response.count == expected,
                    "wrong-read",
                    "member {host} counts {} keys at revision {revision}, not {expected}",
                    response.count
                );
            }
            Ok(())
        }
    }
}
