//! Measures the deletion of many keys in one request, while a client writes to another keyspace.

use crate::cluster::{Cluster, Kind};
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::loads::{self, Load};
use crate::{Options, large};
use quorate::api::proto::etcdserverpb as pb;
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

pub async fn run(options: &Options) {
    let cluster = Cluster::start(Kind::Quorate, &options.quorate, 1, false);
    loads::wait_ready(&cluster).await;
    let address = cluster.addresses().remove(0);
    let created = std::process::Command::new(&options.quorate)
        .args(["ctl", "--endpoints", &address, "keyspace", "create", "other"])
        .output();
    assert!(created.expect("the binary runs").status.success(), "a keyspace is created");
    let connection = Connection::open(&address).await.expect("a connection");
    large::fill(&connection, 0..options.keys).await;
    let (mut figures, revision) = (Figures::default(), loads::revision(&connection).await);
    figures.add_megabytes("memory before", cluster.memory().0);
    cluster.reset_peak_memory();

    let (begun, is_done) = (Instant::now(), Rc::new(Cell::new(false)));
    let writer = tokio::task::spawn_local(write(connection.for_keyspace("other"), is_done.clone()));
    let all =
        pb::DeleteRangeRequest { key: "key-".into(), range_end: "key.".into(), prev_kv: false };
    let path = "/etcdserverpb.KV/DeleteRange";
    if let Err(error) = connection.call::<_, pb::DeleteRangeResponse>(path, &all).await {
        eprintln!("  the request failed ({error}); waiting for the deletion itself");
    }
    let get = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let get = || connection.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", &get);
    while get().await.expect("a get").header.is_none_or(|header| header.revision == revision) {
        assert!(begun.elapsed() < Duration::from_secs(600), "the keys are never deleted");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    is_done.set(true);
    let slowest = writer.await.expect("the writer ends by itself");
    figures.add_seconds("deletion", begun);
    figures.add_megabytes("peak memory", cluster.memory().1);
    figures.add("slowest put in another keyspace, ms", slowest.as_secs_f64() * 1e3);
    assert_eq!(loads::revision(&connection).await, revision + 1, "the deletion is one revision");
    figures::print(&format!("deleting {} keys", options.keys), &[("quorate", figures)]);
}

/// Sends one put after another until `is_done` is set, and returns the longest latency.
async fn write(connection: Connection, is_done: Rc<Cell<bool>>) -> Duration {
    let mut slowest = Duration::ZERO;
    while !is_done.get() {
        let sent = Instant::now();
        loads::request(&connection, Load::Put, "k".into(), "v".into()).await.expect("a put");
        slowest = slowest.max(sent.elapsed());
    }
    slowest
}
