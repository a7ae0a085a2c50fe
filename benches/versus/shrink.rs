//! Measures put throughput and latency while the store file shrinks automatically. There is no
//! comparison with etcd, whose file never shrinks by itself.

use crate::Options;
use crate::cluster::{Cluster, Kind};
use crate::grpc::Connection;
use crate::loads::{self, KEY_SPACE, Load, Metrics, compact, puts, revision, wait_ready};
use quorate::api::proto::etcdserverpb as pb;
use std::time::{Duration, Instant};

/// Number of concurrent clients. It is low, because many clients would refill the store file's free
/// space before the file could shrink.
const CLIENTS: usize = 10;
const DELETED_AT_ONCE: u64 = 10_000;

pub async fn run(options: &Options) {
    let cluster = Cluster::start(Kind::Quorate, &options.quorate, 1, false);
    wait_ready(&cluster).await;
    puts(&cluster, options.keys, |n| KEY_SPACE + n).await;
    println!(
        "\n== puts by {CLIENTS} clients; the oldest two thirds of {} keys are removed",
        options.keys
    );
    let print_row = |when: &str, figures: Metrics| {
        let Metrics { per_second, p50_ms, p99_ms, .. } = figures;
        let file = cluster.store_mb();
        println!(
            "{when:<28} {per_second:>7.0}/s  p50 {p50_ms:.2} ms  p99 {p99_ms:.2} ms  file {file:.0} MB"
        );
    };
    print_row("before", loads::run(&cluster, Load::Put, CLIENTS, options.seconds).await);

    let connection = Connection::open(&cluster.addresses()[0]).await.expect("a connection");
    let key = |n: u64| format!("key-{:012}", KEY_SPACE + n).into();
    for from in (0..options.keys * 2 / 3).step_by(DELETED_AT_ONCE as usize) {
        let (key, range_end) = (key(from), key(from + DELETED_AT_ONCE));
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let path = "/etcdserverpb.KV/DeleteRange";
        connection.call::<_, pb::DeleteRangeResponse>(path, &delete).await.expect("a delete");
    }
    compact(&connection, revision(&connection).await, true).await;

    let (begun, initial_mb) = (Instant::now(), cluster.store_mb());
    let shrunk = async {
        while cluster.store_mb() > initial_mb * 0.7 && begun.elapsed() < Duration::from_secs(60) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let during = loads::run_until(&cluster, Load::Put, CLIENTS, Duration::ZERO, shrunk).await;
    print_row(&format!("while shrinking, {:.1} s", begun.elapsed().as_secs_f64()), during);
    print_row("after", loads::run(&cluster, Load::Put, CLIENTS, options.seconds).await);
}
