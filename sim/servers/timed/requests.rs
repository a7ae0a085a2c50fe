//! Writes and reads at one member, at a steady pace however long each of them takes.

use super::TimedRun;
use crate::servers::rpc::Channel;
use crate::servers::tasks;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::request_op::Request as Operation;
use quorate::kv::types::GroupId;
use quorate_dst::timed::Demand;
use quorate_raft::types::prng::Prng;
use std::sync::Arc;
use tonic::Status;

/// The key that all writes change, and all watchers watch.
pub const KEY: &str = "timed";

pub(super) async fn send(run: Arc<TimedRun>, host: usize) {
    let (world, plan) = (&run.world, &run.world.plan);
    let mut rng = plan.stream(&format!("timed-requests-{host}"));

    // All members together get the load of three clients.
    let pause_us = plan.think_us * plan.members as u64 / 3;
    while !world.is_quiet() {
        world.sleep_us(rng.below(2 * pause_us)).await;
        tasks::spawn(send_one(run.clone(), host, Prng::new(rng.next_u64())));
    }
}

async fn send_one(run: Arc<TimedRun>, host: usize, mut rng: Prng) {
    let channel = run.channel(host);
    match rng.below(12) {
        0..6 => write(&run, host, &mut rng).await,
        6 => {
            let mut kv = KvClient::new(channel);
            let range = pb::RangeRequest { serializable: true, ..range() };
            run.call(("a serializable read", host, run.local_demands(host)), kv.range(range)).await;
        }
        7 => {
            let mut cluster = ClusterClient::new(run.client.channel(host));
            let list = cluster.member_list(pb::MemberListRequest { linearizable: true });
            run.call_in(GroupId::ROOT, ("a member list", host, &[Demand::Read]), list).await;
        }
        8 => {
            let mut leases = LeaseClient::new(channel);
            let query = leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys: true });
            run.call(("a query for a TTL", host, &[Demand::Renewal, Demand::Read]), query).await;
        }
        _ => _ = run.call(("a read", host, &[Demand::Read]), read(channel)).await,
    }
}

/// Changes the key with a put, or with a transaction that also reads it.
async fn write(run: &TimedRun, host: usize, rng: &mut Prng) {
    let bytes = rng.below(run.world.plan.value_bytes_max as u64);
    let value = Vec::from_iter((0..bytes).map(|_| rng.next_u64() as u8)).into();
    let put =
        pb::PutRequest { key: KEY.into(), value, prev_kv: rng.chance(1, 4), ..Default::default() };

    let mut kv = KvClient::new(run.channel(host));
    let header = if rng.chance(1, 3) {
        let operations = [Operation::RequestRange(range()), Operation::RequestPut(put)];
        let success = operations.map(|it| pb::RequestOp { request: Some(it) }).into();
        let txn = kv.txn(pb::TxnRequest { success, ..Default::default() });
        let response =
            run.call(("a transaction", host, &[Demand::Write, Demand::Local]), txn).await;
        response.and_then(|it| it.into_inner().header)
    } else {
        let response = run.call(("a put", host, &[Demand::Write]), kv.put(put)).await;
        response.and_then(|it| it.into_inner().header)
    };

    header.inspect(|header| run.watches.on_write(header.revision, run.now_us()));
}

fn range() -> pb::RangeRequest {
    pb::RangeRequest { key: KEY.into(), ..Default::default() }
}

pub async fn read(channel: Channel) -> Result<(), Status> {
    KvClient::new(channel).range(range()).await.map(drop)
}
