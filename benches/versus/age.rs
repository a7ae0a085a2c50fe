//! Measures how far the store file lags behind the acknowledged writes, and the bytes written to
//! the device per put.
//!
//! The lag is measured from outside the server, so it works with any build. Every 20 ms, a probe
//! writes a key and records the response's revision and time. It then opens the first member's
//! store file to see which revision the file has reached.

use crate::cluster::{Cluster, Kind};
use crate::grpc::Connection;
use crate::loads::{self, Load, VALUE_BYTES};
use crate::{Options, median, order, written_mb};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use quorate::kv::mvcc::Keyspace;
use quorate::kv::types::GroupId;
use quorate_engine::io::OsDisk;
use quorate_storage::btree::{Store, StoreOptions};
use std::cell::Cell;
use std::collections::VecDeque;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

const STEADY_PER_SECOND: u32 = 1_000;
const SATURATING_CLIENTS: u32 = 500;
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
struct Round {
    per_second: f64,
    age_seconds: f64,
    device_bytes: f64,
}

pub async fn run(options: &Options) {
    let builds = crate::builds(options);
    let keys = options.keys.max(1);
    for &members in &options.members {
        let mut clusters = Vec::new();
        for build in builds {
            let cluster = Cluster::start(Kind::Quorate, build, members, false);
            loads::wait_ready(&cluster).await;
            loads::puts(&cluster, keys, |n| n).await;
            clusters.push(cluster);
        }
        for is_steady in [true, false] {
            let load = if is_steady { "1,000 puts a second" } else { "saturation" };
            println!("== {members} member(s), {keys} keys, {load}");
            println!("{:>9} {:>10} {:>17}", "puts/s", "max age s", "device bytes/put");
            let mut all = vec![Vec::new(); clusters.len()];
            for round in 0..options.rounds {
                for at in order(clusters.len(), round) {
                    all[at].push(measure(&clusters[at], keys, is_steady, options.seconds).await);
                }
            }
            for (build, rounds) in builds.iter().zip(all) {
                let of = |pick: fn(&Round) -> f64| median(rounds.iter().map(pick).collect());
                let (rate, bytes) = (of(|it| it.per_second), of(|it| it.device_bytes));
                let age = rounds.iter().map(|it| it.age_seconds).fold(0.0, f64::max);
                println!("{rate:>9.0} {age:>10.2} {bytes:>17.0}  {}", build.display());
            }
        }
    }
}

/// Overwrites random keys for `seconds`, and measures the store file's lag and the bytes written to
/// the device. The byte count includes the checkpoint that follows the last put.
async fn measure(cluster: &Cluster, keys: u64, is_steady: bool, seconds: f64) -> Round {
    let address = &cluster.addresses()[0];
    let file = cluster.members()[0].data_dir.join("member/snap/db");
    let probe = Connection::open(address).await.expect("a connection");
    wait_until_checkpointed(&probe, &file).await;
    let before_mb = written_mb(cluster.dir());
    let (began, puts) = (Instant::now(), Rc::new(Cell::new(0_u64)));
    let end = began + Duration::from_secs_f64(seconds);
    // The probe that measures the store file's lag also sends puts. Lower the clients' rate by the
    // probe's, so that the total is `STEADY_PER_SECOND`.
    let steady = f64::from(STEADY_PER_SECOND) - 1.0 / PROBE_INTERVAL.as_secs_f64();
    let clients = if is_steady { 50 } else { SATURATING_CLIENTS };
    let (mut tasks, mut connection) = (Vec::new(), probe.clone());
    let first_revision = loads::revision(&probe).await as u64;
    for client in 0..clients {
        if client % 100 == 0 {
            connection = Connection::open(address).await.expect("a connection");
        }
        let (connection, puts) = (connection.clone(), puts.clone());
        let mut prng =
            quorate_raft::types::prng::Prng::stream(first_revision + u64::from(client), "keys");
        let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
        tasks.push(tokio::task::spawn_local(async move {
            let mut slot = f64::from(client);
            while Instant::now() < end {
                if is_steady {
                    let at = began + Duration::from_secs_f64(slot / steady);
                    tokio::time::sleep_until(at.into()).await;
                    slot += f64::from(clients);
                }
                let key = Bytes::from(format!("key-{:012}", prng.below(keys)));
                let put = loads::request(&connection, Load::Put, key, value.clone()).await;
                puts.set(puts.get() + u64::from(put.is_ok()));
            }
        }));
    }
    let (mut missing, mut age) = (VecDeque::new(), Duration::ZERO);
    while Instant::now() < end {
        let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
        if let Ok(reply) = probe.call::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &put).await {
            missing.push_back((reply.header.map_or(0, |header| header.revision), Instant::now()));
            puts.set(puts.get() + 1);
        }
        if let Some(stored) = stored_revision(&file) {
            missing.retain(|(revision, _)| *revision > stored);
            age = age.max(missing.front().map_or(Duration::ZERO, |(_, at)| at.elapsed()));
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    for task in tasks {
        task.await.expect("a client ends by itself");
    }
    let per_second = puts.get() as f64 / began.elapsed().as_secs_f64();
    wait_until_checkpointed(&probe, &file).await;
    let device_bytes = (written_mb(cluster.dir()) - before_mb) * 1e6 / puts.get() as f64;
    Round { per_second, age_seconds: age.as_secs_f64(), device_bytes }
}

/// Returns the revision in the store file, or `None` if a concurrent checkpoint made the read fail.
fn stored_revision(file: &Path) -> Option<i64> {
    let store = Store::open_to_read(Arc::new(OsDisk), file, StoreOptions::default()).ok()?;
    Some(Keyspace::open(GroupId::ROOT, &store).ok()?.revision())
}

async fn wait_until_checkpointed(connection: &Connection, file: &Path) {
    let (revision, began) = (loads::revision(connection).await, Instant::now());
    while stored_revision(file) < Some(revision) {
        assert!(began.elapsed() < Duration::from_secs(60), "an idle member saves its writes");
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}
