//! Counts the messages and syncs of each kind of request, through the gRPC services of a quiet cluster.

use super::retry::Client;
use super::rpc::Channel;
use super::world::{Keyspace, Role, World};
use super::{keyspaces, lasting};
use crate::isolation::lock;
use crate::plan::{Plan, SECOND, pick};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::request_op::Request as Operation;
use quorate_dst::broken;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::Demand;
use quorate_dst::timed::cost::{self, ATTEMPTS, Cost, PAUSE_US};
use std::sync::Arc;
use tonic::Status;

const KEY: &str = "cost";
const LEASE: i64 = 7;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Put,
    Get,
    Renewal,
    Transaction,
    SerializableGet,
}

const KINDS: [(Kind, Demand); 5] = [
    (Kind::Put, Demand::Write),
    (Kind::Get, Demand::Read),
    (Kind::Renewal, Demand::Renewal),
    (Kind::Transaction, Demand::Write),
    (Kind::SerializableGet, Demand::Local),
];

pub fn plan(seed_plan: &Plan) -> Plan {
    let mut plan = seed_plan.clone();
    plan.faults.clear();
    plan.make_timed();
    plan.faults.clear();

    plan.members = pick(&mut plan.stream("cost-members"), &[3, 3, 5]);
    plan.tick_us = SECOND / u64::from(plan.election_ticks);
    cost::set_prices(&mut plan);
    plan
}

pub async fn run(world: &Arc<World>) -> Checked {
    let checked = world.run_scenario("the count of costs", Box::pin(check_costs(world))).await;
    lasting::end(world);
    checked
}

async fn check_costs(world: &Arc<World>) -> Checked {
    world.hosts().for_each(|host| world.start(host, Role::Operated));
    let client = Client::new(world.clone(), "cost");
    let keyspace = match client.draw(2) {
        0 => Keyspace::default(),
        _ => keyspaces::create(&client, "cost".to_owned(), 0, None).await.0,
    };

    // This also connects the client to each member.
    let channel = |host| Channel::without_delay(world.clone(), host).in_keyspace(&keyspace);
    let grant = || async {
        let request = pb::LeaseGrantRequest { id: LEASE, ttl: 600 };
        let granted = LeaseClient::new(channel(0)).lease_grant(request).await;
        super::retry::done_or(granted, &quorate::kv::types::ApiError::LeaseExists)
    };
    client.retry("grant", &[0], |_| grant()).await;
    for host in world.hosts() {
        client.retry("put", &[host], |_| send(Kind::Put, channel(host))).await;
    }
    *lock(&world.recorder.lasting_faults) = cost::set_prices(&mut world.plan.clone());

    let leads = |host| {
        let node = world.node(host).and_then(|it| it.of_group(keyspace.group));
        node.is_some_and(|it| it.status().leader == it.member_id())
    };
    let leader = world.hosts().find(|host| leads(*host)).unwrap_or(0);
    for host in [leader, (leader + 1) % world.plan.members] {
        for (kind, demand) in KINDS {
            let role = if leads(host) { "the leader" } else { "a follower" };
            let what = format!("group {}: a {kind:?} at member {host}, {role},", keyspace.group);
            let needed = || Cost::needed(demand, world.plan.members, leads(host));
            check_alone(world, &what, demand, needed, || send(kind, channel(host))).await?;
            world.recorder.count("exact costs", 1);
            world.liveness.step_done();
        }
    }
    Ok(())
}

/// Repeats the call until nothing else has used the WALs meanwhile, and checks its cost.
async fn check_alone<F: Future<Output = Result<(), Status>>>(
    world: &World,
    what: &str,
    demand: Demand,
    needed: impl Fn() -> Cost,
    call: impl Fn() -> F,
) -> Checked {
    let mut checked = broken!(
        "request-cost",
        format!(
            "{what} needs {}, but an additional log entry or sync came with each of {ATTEMPTS} attempts",
            needed()
        )
    );
    for _ in 0..ATTEMPTS {
        let own_uses = lock(&world.checkers).wal_uses + u64::from(demand == Demand::Write);
        world.sleep_us(PAUSE_US).await;

        let began_us = world.recorder.now_us();
        if let Err(status) = call().await {
            return broken!("request-cost", format!("{what} fails with {status:?}"));
        }

        let checkers = lock(&world.checkers);
        if checkers.wal_uses == own_uses {
            checked = needed().check(what, world.recorder.now_us() - began_us);
            if checked.is_ok() || !cost::may_have_queued(checkers.bare_batch_us, began_us) {
                break;
            }
        }
    }
    checked
}

async fn send(kind: Kind, channel: Channel) -> Result<(), Status> {
    let mut kv = KvClient::new(channel.clone());
    let put = pb::PutRequest { key: KEY.into(), value: KEY.into(), ..Default::default() };
    let range = pb::RangeRequest { key: KEY.into(), ..Default::default() };

    match kind {
        Kind::Put => kv.put(put).await.map(drop),
        Kind::Get => kv.range(range).await.map(drop),
        Kind::SerializableGet => {
            kv.range(pb::RangeRequest { serializable: true, ..range }).await.map(drop)
        }
        Kind::Transaction => {
            let operations = [Operation::RequestRange(range), Operation::RequestPut(put)];
            let success = operations.map(|it| pb::RequestOp { request: Some(it) }).into();
            kv.txn(pb::TxnRequest { success, ..Default::default() }).await.map(drop)
        }
        Kind::Renewal => {
            let renewals = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: LEASE }]);
            let responses = LeaseClient::new(channel).lease_keep_alive(renewals).await?;
            responses.into_inner().message().await.map(drop)
        }
    }
}
