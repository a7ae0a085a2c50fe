//! Writes and reads at one member, at a steady pace however long each of them takes.

use super::TimedRun;
use crate::servers::rpc::Channel;
use crate::servers::tasks;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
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
    match rng.below(8) {
        0..4 => {
            let bytes = rng.below(run.world.plan.value_bytes_max as u64);
            let value = Vec::from_iter((0..bytes).map(|_| rng.next_u64() as u8)).into();
            let put = pb::PutRequest { key: KEY.into(), value, ..Default::default() };

            let mut kv = KvClient::new(channel);
            let response = run.call(("a put", host, &[Demand::Write]), kv.put(put)).await;
            if let Some(header) = response.and_then(|it| it.into_inner().header) {
                run.watches.on_write(header.revision, run.now_us());
            }
        }
        4 => {
            let range =
                pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
            let mut kv = KvClient::new(channel);
            run.call(("a serializable read", host, &[Demand::Local]), kv.range(range)).await;
        }
        _ => _ = run.call(("a read", host, &[Demand::Read]), read(channel)).await,
    }
}

pub async fn read(channel: Channel) -> Result<(), Status> {
    let range = pb::RangeRequest { key: KEY.into(), ..Default::default() };
    KvClient::new(channel).range(range).await.map(drop)
}
