//! Benchmarks a large store of Kubernetes objects (`objects`), half of which is history.

use crate::cluster::{Cluster, Kind, Usage};
use crate::figures::{self, Figures};
use crate::grpc::{Connection, Outcome};
use crate::harness::{self, Member};
use crate::loads::{compact, first_get, revision, wait_ready};
use crate::{Options, kinds, median, objects};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use std::cell::{Cell, RefCell};
use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of objects from which the average size and zstd's own ratio are computed.
const SAMPLE: u64 = 5_000;
/// Number of Lease objects that are updated, as in a cluster with this many nodes.
const LEASES: u64 = 10_000;
const CLIENTS: u64 = 100;
const PATIENCE: Duration = Duration::from_secs(3_600);

pub async fn run(options: &Options, gigabytes: f64) {
    let sample: Vec<Bytes> = (0..SAMPLE).map(|n| objects::object(n, 0).1).collect();
    let raw: usize = sample.iter().map(Bytes::len).sum();
    let zstd =
        |value: &[u8]| zstd::bulk::compress(value, 3).expect("zstd works").len().min(value.len());
    let each: usize = sample.iter().map(|value| zstd(value)).sum();
    println!(
        "The data's own zstd ratio (level 3): {:.3} value by value, {:.3} as one stream.",
        each as f64 / raw as f64,
        zstd(&sample.concat()) as f64 / raw as f64
    );
    println!("With each old version as a delta against the next: {:.3}.", delta_ratio());
    let count = (gigabytes * 1e9 / 2.0 / (raw as f64 / SAMPLE as f64)) as u64;
    let mut all = Vec::new();
    for (kind, binary) in kinds(options) {
        eprintln!("{}:", kind.name());
        let mut cluster = Cluster::start(kind, &binary, 1, false);
        wait_ready(&cluster).await;
        all.push((kind.name(), measure(&mut cluster, count, options).await));
    }
    figures::print(&format!("{gigabytes} GB of Kubernetes objects, one member"), &all);
}

/// Returns the share of their size that two versions of each object take, if zstd compresses the
/// current one alone, and the old one with the current one as its dictionary.
fn delta_ratio() -> f64 {
    let (mut raw, mut compressed) = (0, 0);
    for number in 0..SAMPLE {
        let [old, current] = [0, 1].map(|version| objects::object(number, version).1);
        for (value, dictionary) in [(&current, &[][..]), (&old, &current[..])] {
            let zstd = zstd::bulk::Compressor::with_dictionary(3, dictionary);
            let frame = zstd.and_then(|mut zstd| zstd.compress(value)).expect("zstd works");
            raw += value.len();
            compressed += frame.len().min(value.len());
        }
    }
    compressed as f64 / raw as f64
}

async fn connect(cluster: &Cluster) -> Connection {
    Connection::open(&cluster.addresses()[0]).await.expect("a connection")
}

async fn measure(cluster: &mut Cluster, count: u64, options: &Options) -> Figures {
    let (mut figures, mut tools) = (Figures::default(), Figures::default());
    let begun = Instant::now();
    let raw = fill(&connect(cluster).await, count).await;
    figures.add("fill, MB/s", raw as f64 / 1e6 / begun.elapsed().as_secs_f64());
    figures.add_megabytes("peak memory during the fill", cluster.memory().1);
    cluster.stop();
    figures.add("store file / raw bytes", cluster.store_mb() * 1e6 / raw as f64);
    if cluster.kind == Kind::Quorate {
        // Measure the scrubber's work rather than its rate limit.
        cluster.members_mut()[0].add_flag("--scrub-bytes-per-second=10000000000");
    }
    let begun = cluster.restart();
    while first_get(&cluster.addresses()[0]).await.is_err() {
        assert!(begun.elapsed() < PATIENCE, "no read after a restart");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    figures.add_seconds("start until the first get", begun);
    figures.add_megabytes("memory after the start", cluster.memory().0);
    let connection = connect(cluster).await;
    let history_end = revision(&connection).await;
    if cluster.kind == Kind::Quorate {
        run_tools(cluster, &mut tools);
    }
    let begun = Instant::now();
    add_learner(cluster, &connection, history_end).await;
    figures.add_seconds("a new member catches up", begun);

    cluster.reset_peak_memory();
    update_leases(&connection, 1.0).await;
    // Each round compacts a further part of the history, and measures the updates before that and
    // during it. The rounds together cover half of the obsolete versions.
    let rounds = options.rounds as i64;
    let (mut rates, mut rate_ratios, mut p99_ratios) = (Vec::new(), Vec::new(), Vec::new());
    let mut target = 0;
    for round in 1..=rounds {
        let (rate, p99) = update_leases(&connection, options.seconds).await;
        target = history_end / 2 + history_end / 4 * round / rounds;
        compact(&connection, target, false).await;
        let (rate_during, p99_during) = update_leases(&connection, options.seconds).await;
        compact(&connection, target + 1, true).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        rates.push(rate);
        rate_ratios.push(rate_during / rate);
        p99_ratios.push(p99_during / p99);
    }
    figures.add("Lease updates/s", median(rates));
    figures.add("update rate during a compaction / without", median(rate_ratios));
    figures.add("p99 during a compaction / without", median(p99_ratios));
    let (begun, before) = (Instant::now(), cluster.usage());
    compact(&connection, history_end.max(target + 2), true).await;
    figures.add_seconds("compacting half of the history, without load", begun);
    figures.add_usage("that compaction", cluster.usage().since(before));
    figures.add_megabytes("peak memory during updates and compactions", cluster.memory().1);
    figures.append(tools);
    figures
}

/// Writes two versions of `count` objects, and returns the size of their keys and values.
async fn fill(connection: &Connection, count: u64) -> u64 {
    let (next, raw) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
    let mut clients = JoinSet::new();
    for _ in 0..16 {
        let (connection, next, raw) = (connection.clone(), next.clone(), raw.clone());
        clients.spawn_local(async move {
            while next.get() < 2 * count {
                let first = next.replace(next.get() + 20);
                let put = |n: u64| {
                    let (key, value) = objects::object(n % count, n / count);
                    raw.set(raw.get() + (key.len() + value.len()) as u64);
                    put_op(key, value)
                };
                let success = (first..next.get().min(2 * count)).map(put).collect();
                let txn = pb::TxnRequest { success, ..Default::default() };
                while let Err(error) = send(&connection, &txn).await {
                    assert!(error.contains("too many requests"), "{error}");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        });
    }
    clients.join_all().await;
    raw.get()
}

fn put_op(key: String, value: Bytes) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

async fn send(connection: &Connection, txn: &pb::TxnRequest) -> Outcome<pb::TxnResponse> {
    connection.call("/etcdserverpb.KV/Txn", txn).await
}

/// Updates Lease objects as the API server does, with a txn that compares the key's revision.
/// Returns the updates per second and their p99 latency.
async fn update_leases(connection: &Connection, seconds: f64) -> (f64, f64) {
    let (begun, latencies) = (Instant::now(), Rc::new(RefCell::new(Vec::new())));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let (connection, latencies) = (connection.clone(), latencies.clone());
        clients.spawn_local(async move {
            for n in (client..).step_by(CLIENTS as usize) {
                if begun.elapsed().as_secs_f64() > seconds {
                    return;
                }
                let (key, value) = objects::lease(n % LEASES, n);
                let compare = pb::Compare {
                    key: key.clone().into(),
                    result: pb::compare::CompareResult::Less.into(),
                    target: pb::compare::CompareTarget::Mod.into(),
                    target_union: Some(pb::compare::TargetUnion::ModRevision(i64::MAX)),
                    ..Default::default()
                };
                let (compare, success) = (vec![compare], vec![put_op(key, value)]);
                let sent = Instant::now();
                let txn = pb::TxnRequest { compare, success, failure: Vec::new() };
                assert!(send(&connection, &txn).await.expect("an update").succeeded);
                latencies.borrow_mut().push(sent.elapsed());
            }
        });
    }
    clients.join_all().await;
    let mut latencies = latencies.take();
    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100].as_secs_f64();
    (latencies.len() as f64 / begun.elapsed().as_secs_f64(), p99)
}

/// Adds a learner, waits until it serves `revision`, and removes it.
async fn add_learner(cluster: &Cluster, connection: &Connection, revision: i64) {
    let (first, ports) = (&cluster.members()[0], (harness::free_port(), harness::free_port()));
    let url = format!("http://127.0.0.1:{}", ports.1);
    let initial = format!("{},new={url}", first.initial());
    let add = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
    let added =
        connection.call::<_, pb::MemberAddResponse>("/etcdserverpb.Cluster/MemberAdd", &add);
    let id = added.await.expect("a learner is added").member.expect("the new member").id;
    let mut new = Member::new(cluster.dir(), "new", ports, &initial, "existing", Cluster::FLAGS);
    new.binary = first.binary.clone();
    new.start();
    let (begun, address) = (Instant::now(), format!("http://{}", new.client()));
    let get = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let served = async || {
        let connection = Connection::open(&address).await.ok()?;
        let response: pb::RangeResponse =
            connection.call("/etcdserverpb.KV/Range", &get).await.ok()?;
        Some(response.header?.revision)
    };
    while tokio::time::timeout(Duration::from_millis(500), served()).await != Ok(Some(revision)) {
        assert!(begun.elapsed() < PATIENCE, "the new member does not catch up");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    new.kill();
    let (path, remove) = ("/etcdserverpb.Cluster/MemberRemove", pb::MemberRemoveRequest { id });
    connection.call::<_, pb::MemberRemoveResponse>(path, &remove).await.expect("it is removed");
    std::fs::remove_dir_all(&new.data_dir).expect("its directory is ours");
}

/// Measures a scrub, a snapshot and the restore of that snapshot.
fn run_tools(cluster: &Cluster, figures: &mut Figures) {
    let (member, address) = (&cluster.members()[0], cluster.addresses().remove(0));
    let (file, restored) = (cluster.dir().join("snapshot"), cluster.dir().join("restored"));
    let ctl = ["ctl", "--endpoints", &address, "--command-timeout=1h"].map(OsStr::new);
    let save = ["snapshot".as_ref(), "save".as_ref(), file.as_os_str()];
    for (name, command) in [("scrub", &[OsStr::new("scrub")][..]), ("snapshot", &save)] {
        cluster.reset_peak_memory();
        let (begun, before) = (Instant::now(), cluster.usage());
        run_tool(&member.binary, &[&ctl, command].concat());
        figures.add_seconds(name, begun);
        figures.add_usage(&format!("{name}, the server"), cluster.usage().since(before));
        figures.add_megabytes(&format!("{name}, peak memory of the server"), cluster.memory().1);
    }
    let restore = ["utl", "snapshot", "restore", "--data-dir"].map(OsStr::new);
    let (begun, paths) = (Instant::now(), [restored.as_os_str(), file.as_os_str()]);
    let (peak, usage) = run_tool(&member.binary, &[&restore[..], &paths].concat());
    figures.add_seconds("restore", begun);
    figures.add_usage("restore", usage);
    figures.add_megabytes("restore, peak memory", peak);
    std::fs::remove_file(file).and_then(|()| std::fs::remove_dir_all(restored)).expect("ours");
}

/// Runs a command to its successful end, and returns its peak resident memory in bytes and its usage.
fn run_tool(binary: &Path, args: &[&OsStr]) -> (u64, Usage) {
    let child = Command::new(binary).args(args).stdout(Stdio::null()).spawn();
    let (mut child, mut peak) = (child.expect("the binary runs"), 0);
    loop {
        peak = peak.max(crate::cluster::status_bytes(child.id(), "VmHWM:"));
        // An exited process keeps its usage until it is waited for.
        let usage = Usage::of(child.id());
        if let Some(status) = child.try_wait().expect("the child is ours") {
            assert!(status.success(), "{args:?} failed");
            return (peak, usage);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}
