//! Tests that one abusive client cannot starve the others. Each attack runs against its own server,
//! while a bystander client sends puts and keeps leases alive. The test prints a table of the
//! bystander's latencies and the server's peak memory.
//!
//! By default the attacks are small, and the assertions do not depend on speed: no lease is lost,
//! no put fails, and memory stays bounded. To run the long form, optionally against etcd:
//!
//! ```text
//! QUORATE_ATTACKS=long cargo test --release --features sim --test it attacks -- --nocapture --test-threads 1
//! QUORATE_TEST_SERVER=/path/to/etcd QUORATE_ATTACKS=long cargo test ...
//! ```

use crate::grpc::{framed, rpc};
use crate::harness::{Cluster, is_quorate, runtime};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};

/// Number of leases that the bystander (the well-behaved client) keeps alive during an attack.
const LEASES: usize = 8;

/// The size and duration of an attack.
#[derive(Clone, Copy)]
struct Scale {
    keys: usize,
    /// Number of concurrent attacking clients.
    clients: usize,
    watchers: usize,
    seconds: u64,
    lease_seconds: i64,
    is_long: bool,
}

const SHORT: Scale = Scale {
    keys: 20_000,
    clients: 8,
    watchers: 3_000,
    seconds: 2,
    lease_seconds: 60,
    is_long: false,
};
const LONG: Scale = Scale {
    keys: 500_000,
    clients: 20,
    watchers: 100_000,
    seconds: 15,
    lease_seconds: 5,
    is_long: true,
};

/// What the bystander (the well-behaved client) observed during an attack: put latencies, put
/// errors and the number of lost leases.
#[derive(Debug, Default)]
struct BystanderReport {
    puts: Vec<Duration>,
    failed: Vec<String>,
    lost: usize,
}

fn channel(address: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("our own address");
    // With small flow-control windows, the client would be the bottleneck.
    endpoint
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(8 << 20)
        .connect_lazy()
}

fn kv(address: &str) -> KvClient<Channel> {
    KvClient::new(channel(address))
}

fn everything() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

/// Runs the well-behaved client, which sends puts and lease keepalives on separate connections
/// until `stop` is set. Signals `ready` once its leases are granted, and sends at least one put
/// after that.
async fn run_bystander(
    address: String,
    ttl: i64,
    ready: Sender<()>,
    stop: Arc<AtomicBool>,
) -> BystanderReport {
    let mut seen = BystanderReport::default();
    let mut leases = LeaseClient::new(channel(&address));
    let mut ids = Vec::new();
    for _ in 0..LEASES {
        let grant = pb::LeaseGrantRequest { ttl, id: 0 };
        ids.push(leases.lease_grant(grant).await.expect("a lease").into_inner().id);
    }
    let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
    let renew = |ids: &[i64]| {
        for &id in ids {
            // A send fails only if the keepalive stream has ended. The task that reads the
            // responses notices that.
            let _ = sender.send(pb::LeaseKeepAliveRequest { id });
        }
    };
    // Queue the first keepalives before opening the stream, because etcd sends the response headers
    // only after the first request.
    renew(&ids);
    let requests = UnboundedReceiverStream::new(requests);
    let mut responses = leases.lease_keep_alive(requests).await.expect("a stream").into_inner();
    let lost = tokio::spawn(async move {
        let mut lost = std::collections::BTreeSet::new();
        while let Ok(Some(answer)) = responses.message().await {
            if answer.ttl <= 0 {
                lost.insert(answer.id);
            }
        }
        lost.len()
    });
    let mut kv = kv(&address);
    let mut renewed = Instant::now() - Duration::from_secs(1);
    ready.send(()).expect("the test waits for the bystander");
    loop {
        if renewed.elapsed() >= Duration::from_secs(1) {
            renewed = Instant::now();
            renew(&ids);
        }
        let put =
            pb::PutRequest { key: "bystander".into(), value: "v".into(), ..Default::default() };
        let begun = Instant::now();
        match kv.put(put).await {
            Ok(_) => seen.puts.push(begun.elapsed()),
            Err(status) => seen.failed.push(status.to_string()),
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    renew(&ids);
    drop(sender);
    seen.lost = lost.await.expect("no panic");
    seen
}

type Attack = fn(String, Scale) -> Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs `scale.clients` instances of `work` concurrently for up to `scale.seconds`.
async fn run_concurrently<F>(scale: Scale, work: impl Fn() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut clients = JoinSet::new();
    (0..scale.clients).for_each(|_| drop(clients.spawn(work())));
    let time = Duration::from_secs(scale.seconds);
    let _ =
        tokio::time::timeout(time, async { while clients.join_next().await.is_some() {} }).await;
}

async fn ranges(address: String, scale: Scale, request: pb::RangeRequest) {
    run_concurrently(scale, || {
        let (mut kv, request) = (kv(&address), request.clone());
        async move {
            loop {
                // The server may refuse an attacker's request.
                let _ = kv.range(request.clone()).await;
            }
        }
    })
    .await;
}

/// Requests all keys and never reads the responses.
async fn unread_ranges(address: String, scale: Scale) {
    run_concurrently(scale, || {
        let address = address.clone();
        async move {
            let socket = tokio::net::TcpStream::connect(&address).await.expect("accepted");
            let mut builder = h2::client::Builder::new();
            builder.initial_window_size(16 << 20).initial_connection_window_size(64 << 20);
            let (mut send, connection) =
                builder.handshake::<_, bytes::Bytes>(socket).await.expect("HTTP/2");
            let mut answers = Vec::new();
            for _ in 0..4 {
                let request = rpc(&format!("http://{address}/etcdserverpb.KV/Range"));
                let (answer, mut body) = send.send_request(request, false).expect("sent");
                body.send_data(framed(&everything()), true).expect("sent");
                answers.push(answer);
            }
            // Drive the connection long enough to send the requests, then stop reading.
            let mut connection = Box::pin(connection);
            let _ = tokio::time::timeout(Duration::from_millis(50), &mut connection).await;
            std::future::pending::<()>().await;
            drop((connection, answers));
        }
    })
    .await;
}

/// Sends txns with the maximum number of operations: one put, and 127 reads of all keys.
async fn txns(address: String, scale: Scale) {
    use pb::request_op::Request;
    let op = |request| pb::RequestOp { request: Some(request) };
    let put = pb::PutRequest { key: "attacker".into(), ..Default::default() };
    let mut success = vec![op(Request::RequestPut(put))];
    success.extend((0..127).map(|_| op(Request::RequestRange(everything()))));
    let txn = pb::TxnRequest { success, ..Default::default() };
    run_concurrently(Scale { clients: 2, ..scale }, || {
        let (mut kv, txn) = (kv(&address), txn.clone());
        async move {
            loop {
                let _ = kv.txn(txn.clone()).await;
            }
        }
    })
    .await;
}

/// Creates many watchers on one stream, all for the key that the well-behaved client writes, and
/// then stops reading the stream.
async fn watchers(address: String, scale: Scale) {
    let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
    let create = pb::WatchCreateRequest { key: "bystander".into(), ..Default::default() };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    let create = pb::WatchRequest { request_union: Some(union) };
    for _ in 0..scale.watchers {
        sender.send(create.clone()).expect("the stream takes them");
    }
    let requests = UnboundedReceiverStream::new(requests);
    let stream = WatchClient::new(channel(&address)).watch(requests).await;
    let mut stream = stream.expect("a stream").into_inner();
    let begun = Instant::now();
    let time = Duration::from_secs(scale.seconds);
    // Read responses during the first half of the attack, so that the server creates all the
    // watchers. Then stop reading.
    let _ =
        tokio::time::timeout(time / 2, async { while let Ok(Some(_)) = stream.message().await {} })
            .await;
    tokio::time::sleep(time.saturating_sub(begun.elapsed())).await;
}

async fn hashes(address: String, scale: Scale) {
    run_concurrently(scale, || {
        let mut maintenance = MaintenanceClient::new(channel(&address));
        async move {
            loop {
                let _ = maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await;
            }
        }
    })
    .await;
}

/// Opens watch streams as fast as possible and never sends a request on them.
async fn idle_streams(address: String, scale: Scale) {
    let socket = tokio::net::TcpStream::connect(&address).await.expect("accepted");
    let (mut send, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    let connection = tokio::spawn(connection);
    let mut streams = Vec::new();
    let begun = Instant::now();
    for _ in 0..scale.watchers {
        let Ok(ready) = send.ready().await else { break };
        send = ready;
        let request = rpc(&format!("http://{address}/etcdserverpb.Watch/Watch"));
        match send.send_request(request, false) {
            Ok(stream) => streams.push(stream),
            Err(_) => break,
        }
        if streams.len() % 100 == 0 {
            tokio::task::yield_now().await;
        }
    }
    let time = Duration::from_secs(scale.seconds);
    tokio::time::sleep(time.saturating_sub(begun.elapsed())).await;
    connection.abort();
}

/// Pipelines many requests for `/metrics` and reads none of the responses.
async fn unread_metrics(address: String, scale: Scale) {
    run_concurrently(Scale { clients: 15 * scale.clients, ..scale }, || {
        let address = address.clone();
        async move {
            use tokio::io::AsyncWriteExt as _;
            let mut socket = tokio::net::TcpStream::connect(&address).await.expect("accepted");
            let all = "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(1000);
            // The write may fail if the server stops reading.
            let _ = socket.write_all(all.as_bytes()).await;
            std::future::pending::<()>().await;
        }
    })
    .await;
}

const ATTACKS: [(&str, Attack); 10] = [
    ("nothing", |_, scale| {
        Box::pin(async move { tokio::time::sleep(Duration::from_secs(scale.seconds)).await })
    }),
    ("full ranges", |address, scale| Box::pin(ranges(address, scale, everything()))),
    ("full ranges by value", |address, scale| {
        let request = pb::RangeRequest { sort_order: 2, sort_target: 4, ..everything() };
        Box::pin(ranges(address, scale, request))
    }),
    ("counts in the past", |address, scale| {
        let request = pb::RangeRequest { count_only: true, revision: 3, ..everything() };
        Box::pin(ranges(address, scale, request))
    }),
    ("answers that nobody reads", |address, scale| Box::pin(unread_ranges(address, scale))),
    ("a put with 127 full ranges", |address, scale| Box::pin(txns(address, scale))),
    ("watchers that nobody reads", |address, scale| Box::pin(watchers(address, scale))),
    ("streams that say nothing", |address, scale| Box::pin(idle_streams(address, scale))),
    ("metrics that nobody reads", |address, scale| Box::pin(unread_metrics(address, scale))),
    ("hashes of everything", |address, scale| Box::pin(hashes(address, scale))),
];

/// Fills the server with key-value pairs of 100 bytes each.
async fn fill(address: String, keys: usize) {
    use pb::request_op::Request;
    let mut writers = JoinSet::new();
    let batches: Vec<usize> = (0..keys).step_by(100).collect();
    for part in batches.chunks(batches.len().div_ceil(16)) {
        let (mut kv, part) = (kv(&address), part.to_vec());
        writers.spawn(async move {
            for first in part {
                let put = |number: usize| pb::PutRequest {
                    key: format!("key/{number:08}").into(),
                    value: vec![b'a' + (number % 26) as u8; 88].into(),
                    ..Default::default()
                };
                let op = |n| pb::RequestOp { request: Some(Request::RequestPut(put(n))) };
                let success = (first..first + 100).map(op).collect();
                kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("put");
            }
        });
    }
    while let Some(done) = writers.join_next().await {
        done.expect("no panic");
    }
}

/// Returns the field `name` of `/proc/PID/status`, in MiB.
fn memory(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kb| kb.parse::<u64>().ok()).unwrap_or(0) / 1024
}

#[test]
fn an_abusive_client_does_not_starve_the_others() {
    let is_long = std::env::var("QUORATE_ATTACKS").is_ok_and(|how| how == "long");
    let scale = if is_long { LONG } else { SHORT };
    println!(
        "{:<30} {:>10} {:>10} {:>8} {:>8} {:>7}",
        "attack", "memory MB", "put p99", "max", "puts", "leases"
    );
    for (name, attack) in ATTACKS {
        let cluster = Cluster::start("attacks", 1, &[]);
        let address = cluster.members[0].client();
        let pid = cluster.members[0].pid();
        runtime().block_on(fill(address.clone(), scale.keys));
        // Reset the server's peak RSS, so that it does not include the memory used to write the
        // keys.
        let _ = std::fs::write(format!("/proc/{pid}/clear_refs"), "5");
        let stop = Arc::new(AtomicBool::new(false));
        let (ready, is_ready) = std::sync::mpsc::channel();
        let bystander = run_bystander(address.clone(), scale.lease_seconds, ready, stop.clone());
        let bystander = std::thread::spawn(move || runtime().block_on(bystander));
        is_ready.recv().expect("the bystander has its leases");
        runtime().block_on(attack(address, scale));
        stop.store(true, Ordering::Relaxed);
        let Ok(seen) = bystander.join() else {
            assert!(!is_quorate(), "{name}: the bystander was not served");
            println!("{name:<30} the bystander was not served");
            continue;
        };
        let mut puts = seen.puts;
        puts.sort_unstable();
        let at = |percentile: usize| puts.get(puts.len() * percentile / 100);
        let peak = memory(pid, "VmHWM");
        println!(
            "{name:<30} {peak:>10} {:>10.1?} {:>8.0?} {:>8} {:>7}",
            at(99).copied().unwrap_or_default(),
            puts.last().copied().unwrap_or_default(),
            puts.len(),
            format!("-{}", seen.lost),
        );
        if is_quorate() {
            assert_eq!((seen.lost, &seen.failed), (0, &Vec::new()), "{name}");
            assert!(!puts.is_empty(), "{name}: the bystander got nowhere");
            assert!(peak < if scale.is_long { 600 } else { 300 }, "{name}: {peak} MB");
        }
    }
}
