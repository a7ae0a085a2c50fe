//! Benchmarks a store that can be far larger than its cache: fill, restart, list, random overwrites
//! and compaction.

use crate::cluster::Cluster;
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::loads::{VALUE_BYTES, compact, first_get, puts, revision, wait_ready};
use crate::{Options, kinds, written_mb};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const OVERWRITES: u64 = 300_000;
/// Maximum number of keys that the fill phase writes with one put each. The remaining keys are
/// written in txns, because ten million individual puts would take 15 minutes.
const FILLED_SINGLY: u64 = 1_000_000;
/// Key length: `key-` and twelve digits.
const KEY_BYTES: usize = 16;
/// Maximum number of keys in the list request, because gRPC limits a message to 2 GiB.
const LISTED_MAX: i64 = 1_000_000;
const IDLE: Duration = Duration::from_secs(20);

pub async fn run(options: &Options) {
    let mut all = Vec::new();
    for (kind, binary) in kinds(options) {
        let mut cluster = Cluster::start(kind, &binary, 1, false);
        wait_ready(&cluster).await;
        all.push((kind.name(), measure(&mut cluster, options.keys).await));
    }
    figures::print(&format!("{} keys of {VALUE_BYTES} B, one member", options.keys), &all);
}

/// Puts the keys with the numbers in `keys`, 100 per txn.
pub async fn fill(connection: &Connection, keys: Range<u64>) {
    let put = |n: u64| {
        let (key, value) =
            (format!("key-{n:012}").into(), Bytes::from_static(&[b'v'; VALUE_BYTES]));
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    for first in keys.clone().step_by(1_000) {
        let mut txns = JoinSet::new();
        for from in (first..keys.end).step_by(100).take(10) {
            let success = (from..keys.end).take(100).map(put).collect();
            let (txn, to) = (pb::TxnRequest { success, ..Default::default() }, connection.clone());
            txns.spawn_local(async move {
                to.call::<_, pb::TxnResponse>("/etcdserverpb.KV/Txn", &txn).await.expect("a txn")
            });
        }
        txns.join_all().await;
    }
}

async fn measure(cluster: &mut Cluster, keys: u64) -> Figures {
    let mut figures = Figures::default();
    let raw_mb = (keys as usize * (KEY_BYTES + VALUE_BYTES)) as f64 / 1e6;
    let mb = |bytes: u64| bytes as f64 / 1e6;

    let begun = Instant::now();
    let singly = keys.min(FILLED_SINGLY);
    puts(cluster, singly, |n| n).await;
    figures.add("fill, puts/s of the first 1M", singly as f64 / begun.elapsed().as_secs_f64());
    fill(&Connection::open(&cluster.addresses()[0]).await.expect("a connection"), singly..keys)
        .await;
    figures.add("RSS after the fill, MB", mb(cluster.memory().0));

    cluster.stop();
    let begun = cluster.restart();
    let address = cluster.addresses()[0].clone();
    while first_get(&address).await.is_err() {
        assert!(begun.elapsed() < Duration::from_secs(300), "no read after a restart");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    figures.add("restart until the first get, s", begun.elapsed().as_secs_f64());
    figures.add("store size / raw data size", cluster.store_mb() / raw_mb);

    tokio::time::sleep(Duration::from_secs(2)).await;
    let (begun, cpu_time) = (Instant::now(), cluster.cpu_time());
    tokio::time::sleep(IDLE).await;
    let share =
        cluster.cpu_time().saturating_sub(cpu_time).as_secs_f64() / begun.elapsed().as_secs_f64();
    figures.add("idle CPU, % of a core", share * 100.0);

    let connection = Connection::open(&address).await.expect("a connection");
    let idle = cluster.memory().0;
    cluster.reset_peak_memory();
    let all = Bytes::from_static(b"\0");
    let all = pb::RangeRequest {
        key: all.clone(),
        range_end: all,
        limit: LISTED_MAX,
        ..Default::default()
    };
    let begun = Instant::now();
    let length = connection.measure("/etcdserverpb.KV/Range", &all).await.expect("a list");
    figures.add("up to 1M keys listed, MB/s", length as f64 / 1e6 / begun.elapsed().as_secs_f64());
    figures.add("peak RSS above idle during the list, MB", mb(cluster.memory().1) - mb(idle));

    let mut at = (written_mb(cluster.dir()), cluster.cpu_seconds());
    let mut since = |cluster: &Cluster| {
        let now = (written_mb(cluster.dir()), cluster.cpu_seconds());
        let spent = (now.0 - at.0, now.1 - at.1);
        at = now;
        spent
    };
    let begun = Instant::now();
    // Scatter the overwrites over the whole store, so that consecutive puts hit different B+tree
    // pages.
    let scattered = move |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15) % keys;
    puts(cluster, OVERWRITES, scattered).await;
    figures
        .add("300k random overwrites, puts/s", OVERWRITES as f64 / begun.elapsed().as_secs_f64());
    let (disk, cpu) = since(cluster);
    figures.add("overwrites, CPU us/put", cpu * 1e6 / OVERWRITES as f64);
    figures.add("written to the device, MB", disk);

    compact(&connection, revision(&connection).await, true).await;
    // Wait for the server to finish its background writes.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let (disk, cpu) = since(cluster);
    figures.add("compaction, CPU s", cpu);
    figures.add("written to the device, MB", disk);
    figures.add("store size / raw data size", cluster.store_mb() / raw_mb);

    // Overwrite an eighth of all keys. With this many puts, the server cannot postpone its
    // background work until the measurement is over.
    let (begun, more) = (Instant::now(), keys / 8);
    puts(cluster, more, move |n| scattered(OVERWRITES + n)).await;
    let rate = more as f64 / begun.elapsed().as_secs_f64();
    figures.add("overwriting 1/8 of the keys, puts/s", rate);
    figures.add("written to the device, B/put", since(cluster).0 * 1e6 / more as f64);
    figures.add("store size / raw data size", cluster.store_mb() / raw_mb);
    figures
}
