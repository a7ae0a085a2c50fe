//! Measures what the commands for an incident cost, on three members.

use crate::cluster::{Cluster, Kind};
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::loads::{self, Load};
use crate::{Options, large, objects, order, ratio};
use bytes::Bytes;
use futures_util::future::join_all;
use quorate::api::proto::etcdserverpb as pb;
use quorate_raft::types::prng::Prng;
use std::cell::Cell;
use std::time::{Duration, Instant};

const CONNECTIONS: usize = 10_000;
const FLOODING_REQUESTS: usize = 1_000;
const STORED_PUTS: u64 = 20_000;

pub async fn run(options: &Options) {
    let mut figures = Figures::default();
    recording(options, &mut figures).await;

    let cluster = start(options, &[]).await;
    client_list(options, &cluster, &mut figures).await;
    flood(options, &cluster, &mut figures).await;
    revert(options, &cluster, &mut figures).await;
    figures::print("incidents", &[("quorate", figures)]);
}

async fn start(options: &Options, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(Kind::Quorate, &options.quorate, 3, false, flags);
    loads::wait_ready(&cluster).await;
    cluster
}

async fn connect(cluster: &Cluster, member: usize) -> Connection {
    Connection::open(&cluster.addresses()[member % 3]).await.expect("a connection")
}

/// Runs a command of `quorate ctl`, and returns its output.
async fn ctl(options: &Options, cluster: &Cluster, words: &str) -> String {
    let mut command = std::process::Command::new(&options.quorate);
    command.args(["ctl", "--endpoints", &cluster.addresses()[0]]).args(words.split(' '));

    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.expect("no panic").expect("the binary runs");
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Compares a cluster with one that stays at the previous cluster version, and so records nothing.
async fn recording(options: &Options, figures: &mut Figures) {
    let clusters = [start(options, &[]).await, start(options, &["--hold-cluster-version"]).await];

    // These values are too short to be compressed, which the two versions do differently.
    let short =
        |number: u64| (format!("short/{number}"), loads::random_value(&mut Prng::new(number), 100));
    let with = bytes_per_put(&clusters[0], short).await;
    let origin_bytes = with - bytes_per_put(&clusters[1], short).await;
    let pod_bytes = bytes_per_put(&clusters[0], |number| objects::pod(number, 1)).await;
    bytes_per_put(&clusters[1], |number| objects::pod(number, 1)).await;

    figures.add("bytes stored for a time and an author", origin_bytes);
    figures.add("  as % of a value of 100 bytes", 100.0 * origin_bytes / (with - origin_bytes));
    figures.add("  as % of a pod", 100.0 * origin_bytes / (pod_bytes - origin_bytes));

    let mut rounds = [Vec::new(), Vec::new()];
    for at in (0..options.rounds).flat_map(|round| order(2, round)) {
        rounds[at].push(loads::run(&clusters[at], Load::Put, 100, options.seconds).await);
    }
    figures.add(
        "put rate, % of that without recording",
        100.0 * ratio(&rounds[0], &rounds[1], |it| it.per_second),
    );
    figures
        .add("CPU time per put, % of that", 100.0 * ratio(&rounds[0], &rounds[1], |it| it.cpu_us));
}

/// Returns by how much the store grows for each put, when 30 connections write at once.
async fn bytes_per_put(cluster: &Cluster, object: impl Fn(u64) -> (String, Bytes)) -> f64 {
    let connections = join_all((0..30).map(|number| connect(cluster, number))).await;
    let used = async || {
        // The size is that of the last checkpoint.
        tokio::time::sleep(Duration::from_secs(7)).await;
        let status =
            connections[0].call::<_, pb::StatusResponse>("/etcdserverpb.Maintenance/Status", &());
        status.await.expect("a status").db_size_in_use as f64
    };
    let before = used().await;

    let write = async |(first, connection): (u64, &Connection)| {
        for (key, value) in (first..STORED_PUTS).step_by(connections.len()).map(&object) {
            loads::request(connection, Load::Put, key.into(), value).await.expect("a put");
        }
    };
    join_all((0..).zip(&connections).map(write)).await;
    (used().await - before) / STORED_PUTS as f64
}

async fn client_list(options: &Options, cluster: &Cluster, figures: &mut Figures) {
    let mut connections = Vec::new();
    for number in 0..CONNECTIONS {
        let connection = connect(cluster, number).await;
        let get =
            loads::request(&connection, Load::Get { serializable: true }, "k".into(), Bytes::new());
        get.await.expect("a get");
        connections.push(connection);
    }

    let begun = Instant::now();
    let list = ctl(options, cluster, "client list").await;
    figures.add_seconds("list of 10,000 clients", begun);
    assert!(list.lines().count() > CONNECTIONS, "all are listed");
}

/// Sends a put every 10 ms until `end`. Returns the sorted latencies in ms, and the number of failures.
async fn polite_puts(connection: &Connection, end: impl Future<Output = ()>) -> (Vec<f64>, u64) {
    let (mut latencies, mut failures, has_ended) = (Vec::new(), 0, Cell::new(false));
    let write = async {
        while !has_ended.get() {
            let sent = Instant::now();
            let put = loads::request(connection, Load::Put, "polite".into(), "v".into()).await;
            failures += u64::from(put.is_err());
            latencies.push(sent.elapsed().as_secs_f64() * 1e3);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    futures_util::join!(write, async {
        end.await;
        has_ended.set(true);
    });

    latencies.sort_by(f64::total_cmp);
    (latencies, failures)
}

async fn flood(options: &Options, cluster: &Cluster, figures: &mut Figures) {
    ctl(options, cluster, "keyspace create shop").await;
    let polite = connect(cluster, 0).await.for_keyspace("shop");
    let duration = Duration::from_secs_f64(options.seconds);
    let p99 = |latencies: &[f64]| latencies[latencies.len() * 99 / 100];

    let normal = p99(&polite_puts(&polite, tokio::time::sleep(duration)).await.0);
    figures.add("a polite client's p99, ms", normal);

    for (case, limit) in [("without a limit", 0), ("at the keyspace's limit", 500)] {
        ctl(options, cluster, &format!("keyspace limit shop --requests-per-second={limit}")).await;

        // The flood has a thread of its own, so that the polite client does not wait for this one.
        let until = Instant::now() + duration;
        let write = move |connection: Connection| async move {
            while Instant::now() < until {
                _ = loads::request(&connection, Load::Put, "flood".into(), "v".into()).await;
            }
        };
        let address = cluster.addresses().remove(0);
        let flood = tokio::task::spawn_blocking(move || {
            crate::harness::runtime().block_on(async {
                let connection =
                    Connection::open(&address).await.expect("a connection").for_keyspace("shop");
                join_all((0..FLOODING_REQUESTS).map(|_| write(connection.clone()))).await;
            })
        });

        let (latencies, failures) =
            polite_puts(&polite, async { flood.await.expect("no panic") }).await;
        figures.add(&format!("  beside a flood {case}, times that"), p99(&latencies) / normal);
        figures.add(&format!("  failures {case}"), failures as f64);
    }
}

async fn revert(options: &Options, cluster: &Cluster, figures: &mut Figures) {
    let connection = connect(cluster, 0).await;
    large::fill(&connection, 0..options.keys).await;
    let before = loads::revision(&connection).await;
    ctl(options, cluster, "del key- --prefix --command-timeout=60s").await;

    let begun = Instant::now();
    let revert = async {
        let report = ctl(options, cluster, &format!("revert key- --to={before} --yes")).await;
        assert!(report.ends_with(&format!("Keys reverted: {}\n", options.keys)), "{report}");
    };
    let (latencies, failures) = polite_puts(&connection, revert).await;

    assert_eq!(failures, 0, "no put fails during a revert");
    figures.add_seconds(&format!("revert of {} keys", options.keys), begun);
    figures.add("  slowest put meanwhile, ms", latencies[latencies.len() - 1]);
}
