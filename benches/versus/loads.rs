//! Client workloads: single requests and concurrent load.

use crate::cluster::Cluster;
use crate::grpc::{Connection, Outcome};
use crate::updates::Updates;
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use quorate_raft::types::prng::Prng;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

pub const VALUE_BYTES: usize = 256;
pub const KEY_SPACE: u64 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    Put,
    /// Kubernetes' write: see `updates`.
    Update,
    Get {
        serializable: bool,
    },
}

impl Load {
    pub fn name(self) -> &'static str {
        match self {
            Load::Put => "put",
            Load::Update => "update of a pod",
            Load::Get { serializable: false } => "get (linearizable)",
            Load::Get { serializable: true } => "get (serializable)",
        }
    }
}

/// The results of one load on one server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Metrics {
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub cpu_us: f64,
}

/// Runs a closed-loop load for `seconds`: each client sends its next request when it receives the
/// previous response. At most 100 clients share a connection.
pub async fn run(cluster: &Cluster, load: Load, clients: usize, seconds: f64) -> Metrics {
    let all = Duration::from_secs_f64(seconds);
    run_until(cluster, load, clients, all / 10, tokio::time::sleep(all)).await
}

/// Runs a closed-loop load until `end` resolves. Requests that start during the initial warm-up
/// period `warm_up` are not counted.
pub async fn run_until(
    cluster: &Cluster,
    load: Load,
    clients: usize,
    warm_up: Duration,
    end: impl Future<Output = ()>,
) -> Metrics {
    let mut addresses = cluster.addresses();
    // A single client is much faster on the leader than on a follower, so always give it the leader.
    let leader = leader_among(&addresses).await;
    addresses.rotate_left(leader);
    let mut connections = Vec::new();
    for at in 0..clients.div_ceil(100).max(addresses.len().min(clients)) {
        let address = &addresses[at % addresses.len()];
        connections.push(Connection::open(address).await.expect("the server accepts connections"));
    }
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let updates = match load {
        Load::Update => Some(Updates::begin(&connections[0], clients).await),
        _ => None,
    };
    let latencies = Rc::new(RefCell::new(Vec::<u32>::with_capacity(1 << 20)));
    let failures = Rc::new(Cell::new(0_u64));
    let counted_from = Instant::now() + warm_up;
    let should_stop = Rc::new(Cell::new(false));
    let mut tasks = Vec::new();
    for client in 0..clients {
        let connection = connections[client % connections.len()].clone();
        let (value, latencies, failures) = (value.clone(), latencies.clone(), failures.clone());
        let should_stop = should_stop.clone();
        let mut updater = updates.as_ref().map(|updates| updates.updater(client));
        let mut state = 0x9e37_79b9_u64.wrapping_mul(client as u64 + 1) | 1;
        tasks.push(tokio::task::spawn_local(async move {
            while !should_stop.get() {
                let start = Instant::now();
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                let key = Bytes::from(format!("key-{:012}", state % KEY_SPACE));
                let outcome = match &mut updater {
                    Some(updater) => updater.update_next(&connection).await,
                    None => request(&connection, load, key, value.clone()).await,
                };
                if let Err(text) = outcome {
                    if failures.replace(failures.get() + 1) == 0 {
                        eprintln!("first failure: {text}");
                    }
                } else if start >= counted_from {
                    latencies
                        .borrow_mut()
                        .push(start.elapsed().as_micros().min(u32::MAX as u128) as u32);
                }
            }
        }));
    }
    tokio::time::sleep_until(counted_from.into()).await;
    let cpu = cluster.cpu_seconds();
    end.await;
    should_stop.set(true);
    for task in tasks {
        let _ = task.await;
    }
    let used = cluster.cpu_seconds() - cpu;
    let took = counted_from.elapsed().as_secs_f64();
    if let Some(updates) = updates {
        updates.end(&connections[0]).await;
    }

    let mut latencies = latencies.take();
    latencies.sort_unstable();
    let at = |share: f64| {
        latencies.get(((latencies.len() as f64) * share) as usize).copied().unwrap_or(0) as f64
            / 1e3
    };
    if failures.get() > 0 {
        eprintln!("{} failures of {} at {}", failures.get(), load.name(), cluster.kind.name());
    }
    Metrics {
        per_second: latencies.len() as f64 / took,
        p50_ms: at(0.5),
        p99_ms: at(0.99),
        cpu_us: used * 1e6 / latencies.len().max(1) as f64,
    }
}

/// Returns the position of the leader in `addresses`, or 0 if none reports that it leads.
pub async fn leader_among(addresses: &[String]) -> usize {
    for (at, address) in addresses.iter().enumerate().skip(1) {
        let connection = Connection::open(address).await.expect("the server accepts connections");
        let status: Outcome<pb::StatusResponse> =
            connection.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
        if status.is_ok_and(|it| it.header.is_some_and(|header| header.member_id == it.leader)) {
            return at;
        }
    }
    0
}

pub async fn request(connection: &Connection, load: Load, key: Bytes, value: Bytes) -> Outcome<()> {
    match load {
        Load::Put => {
            let put = pb::PutRequest { key, value, ..Default::default() };
            connection.call::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &put).await?;
        }
        Load::Update => unreachable!("an update needs the key's revision, which `Updater` keeps"),
        Load::Get { serializable } => {
            let get = pb::RangeRequest { key, serializable, ..Default::default() };
            connection.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", &get).await?;
        }
    }
    Ok(())
}

/// Returns a value that cannot be compressed.
pub fn random_value(prng: &mut Prng, bytes: usize) -> Bytes {
    std::iter::repeat_with(|| prng.next_u64().to_le_bytes()).flatten().take(bytes).collect()
}

/// Waits until every member serves a linearizable get.
pub async fn wait_ready(cluster: &Cluster) {
    let limit = Instant::now() + Duration::from_secs(60);
    for address in cluster.addresses() {
        loop {
            if first_get(&address).await.is_ok() {
                break;
            }
            assert!(Instant::now() < limit, "{} at {address} is not ready", cluster.kind.name());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Sends one linearizable get on a new connection.
pub async fn first_get(address: &str) -> Outcome<()> {
    let connection = Connection::open(address).await?;
    let key = Bytes::from_static(b"key-000000000000");
    request(&connection, Load::Get { serializable: false }, key, Bytes::new()).await
}

/// Sends `count` puts from 500 concurrent clients. Put `n` writes the key with number `key_of(n)`.
pub async fn puts(cluster: &Cluster, count: u64, key_of: impl Fn(u64) -> u64 + Copy + 'static) {
    let mut connections = Vec::new();
    let address = &cluster.addresses()[0];
    for _ in 0..5 {
        connections.push(Connection::open(address).await.expect("the server accepts connections"));
    }
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let next = Rc::new(Cell::new(0_u64));
    let mut tasks = Vec::new();
    for client in 0..500 {
        let connection = connections[client % connections.len()].clone();
        let (value, next) = (value.clone(), next.clone());
        tasks.push(tokio::task::spawn_local(async move {
            loop {
                let at = next.get();
                if at >= count {
                    return;
                }
                next.set(at + 1);
                let key = Bytes::from(format!("key-{:012}", key_of(at)));
                request(&connection, Load::Put, key, value.clone()).await.expect("a put");
            }
        }));
    }
    for task in tasks {
        task.await.expect("a client of the fill ends by itself");
    }
}

/// Returns the current revision.
pub async fn revision(connection: &Connection) -> i64 {
    let get = pb::RangeRequest { key: "\0".into(), limit: 1, ..Default::default() };
    let got = connection.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", &get);
    got.await.expect("a get").header.map_or(0, |header| header.revision)
}

/// Compacts the history before `revision`. With `physical`, waits until the old versions are
/// removed.
pub async fn compact(connection: &Connection, revision: i64, physical: bool) {
    let compact = pb::CompactionRequest { revision, physical };
    let done = connection.call::<_, pb::CompactionResponse>("/etcdserverpb.KV/Compact", &compact);
    done.await.expect("a compaction");
}

/// Sends a Kubernetes-style txn: puts `value` if the key's mod revision is still `seen`, and otherwise
/// reads the key. Returns the key's mod revision afterwards.
pub async fn update_if(
    connection: &Connection,
    key: Bytes,
    value: Bytes,
    seen: i64,
) -> Outcome<i64> {
    let compare = pb::Compare {
        key: key.clone(),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(seen)),
        ..Default::default()
    };
    let operation = |request| vec![pb::RequestOp { request: Some(request) }];
    let put = pb::PutRequest { key: key.clone(), value, ..Default::default() };
    let get = pb::RangeRequest { key, ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: operation(pb::request_op::Request::RequestPut(put)),
        failure: operation(pb::request_op::Request::RequestRange(get)),
    };
    let done: pb::TxnResponse = connection.call("/etcdserverpb.KV/Txn", &txn).await?;
    Ok(match done.responses.into_iter().next().and_then(|one| one.response) {
        Some(pb::response_op::Response::ResponseRange(got)) => {
            got.kvs.first().map_or(0, |kv| kv.mod_revision)
        }
        _ => done.header.map_or(0, |header| header.revision),
    })
}
