//! Benchmarks many keyspaces on three members: their cost when idle and under load, and how a busy
//! keyspace affects the latency of another.

use crate::Options;
use crate::cluster::{Cluster, Kind};
use crate::grpc::Connection;
use crate::harness::http_get;
use crate::loads::{self, Load, VALUE_BYTES};
use bytes::Bytes;
use quorate::api::proto::{etcdserverpb as pb, quorate as quoratepb};
use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const IN_USE: &[&str] = &["awake", "in_memory"];
const ETCDS: usize = 100;

pub async fn run(options: &Options, count: u64) {
    println!("\n== {count} keyspaces on 3 members; CPU and memory are per member");
    let mut cluster = Cluster::start(Kind::Quorate, &options.quorate, 3, false);
    loads::wait_ready(&cluster).await;
    let alone = cluster.heap_bytes();
    let member = connect(&cluster, 0).await;
    let mut makers = JoinSet::new();
    for first in 0..100 {
        let member = member.clone();
        makers.spawn_local(async move {
            for n in (first..count).step_by(100) {
                create(&member, &name(n), 0).await;
            }
        });
    }
    makers.join_all().await;
    wait_until_idle(&cluster, IN_USE).await;
    let mut took = Vec::new();
    for n in count..count + 21 {
        let began = Instant::now();
        create(&member, &name(n), 0).await;
        took.push(began.elapsed().as_secs_f64() * 1e3);
    }
    println!("time to create one more keyspace: {:.0} ms", crate::median(took));
    wait_until_idle(&cluster, IN_USE).await;
    let before = cluster.cpu_time();
    tokio::time::sleep(Duration::from_secs(5)).await;
    println!(
        "idle CPU: {:.2} % of a core",
        (cluster.cpu_time() - before).as_secs_f64() / 15.0 * 100.0
    );
    measure_failover(&mut cluster).await;
    // Wait for leadership to be rebalanced to the restarted member.
    tokio::time::sleep(Duration::from_secs(10)).await;
    wait_until_idle(&cluster, IN_USE).await;
    let each = cluster.heap_bytes().saturating_sub(alone) as f64 / count as f64;
    println!("memory after the restart: {each:.0} B per keyspace");
    let many = count.min(1_000);
    // Measure two cases. With `many` connections, each client has its own, which is typical. With
    // 10, the clients share connections, as they would behind a proxy.
    for connections in [many, 10] {
        for &writers in &options.clients {
            let mut rates = [Vec::new(), Vec::new()];
            for at in (0..options.rounds).flat_map(|round| crate::order(2, round)) {
                let clients = clients(&cluster, many, connections, [1, many][at]).await;
                rates[at].push(round_robin_puts(clients, writers, options.seconds).await);
                wait_until_idle(&cluster, &["awake"]).await;
            }
            let share = crate::ratio(&rates[1], &rates[0], |rate| *rate);
            let [one, all] = rates.map(crate::median);
            println!(
                "{writers} writers on {connections} connections: {one:.0} puts/s to one keyspace, {all:.0} to {many} keyspaces round-robin, ratio {share:.2}"
            );
        }
    }
    if options.keys > 0 {
        measure_noisy_neighbour(&cluster, options).await;
    }
    drop(cluster);
    if let Some(etcd) = &options.etcd {
        measure_etcd_per_tenant(etcd).await;
    }
}

/// For comparison, measures the cost of running one etcd per tenant. Each etcd is a single member
/// with no peer traffic, which favours etcd.
async fn measure_etcd_per_tenant(binary: &Path) {
    println!("\n== {ETCDS} single-member etcd clusters");
    let (mut all, mut took) = (Vec::new(), Vec::new());
    for _ in 0..ETCDS {
        let began = Instant::now();
        let one = Cluster::start(Kind::Etcd, binary, 1, false);
        loads::wait_ready(&one).await;
        took.push(began.elapsed().as_secs_f64() * 1e3);
        all.push(one);
    }
    println!("time to start one more etcd: {:.0} ms", crate::median(took));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let cpu_time = |all: &[Cluster]| all.iter().map(Cluster::cpu_time).sum::<Duration>();
    let before = cpu_time(&all);
    tokio::time::sleep(Duration::from_secs(5)).await;
    println!("idle CPU: {:.1} % of a core", (cpu_time(&all) - before).as_secs_f64() / 5.0 * 100.0);
    println!("memory: {} MB", all.iter().map(Cluster::heap_bytes).sum::<u64>() / 1_000_000);
    all.iter_mut().for_each(|one| one.members_mut()[0].kill());
    let began = Instant::now();
    all.iter_mut().for_each(|one| one.members_mut()[0].start());
    for one in &all {
        loads::wait_ready(one).await;
    }
    println!("restart of all, until each has served a linearizable get: {:.2?}", began.elapsed());
}

pub fn name(n: u64) -> String {
    format!("tenant-{n}")
}

pub async fn connect(cluster: &Cluster, member: usize) -> Connection {
    Connection::open(&cluster.addresses()[member]).await.expect("the server accepts connections")
}

pub async fn create(member: &Connection, name: &str, quota_bytes: u64) {
    let request =
        quoratepb::KeyspaceCreateRequest { name: name.into(), quota_bytes, ..Default::default() };
    let made = member.call::<_, quoratepb::Keyspace>("/quorate.Keyspaces/Create", &request);
    made.await.expect("a keyspace");
}

pub async fn status(of: &Connection) -> pb::StatusResponse {
    of.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await.expect("a status")
}

/// Puts key number `n`, and returns whether the put succeeded.
async fn put(keyspace: &Connection, n: u64) -> bool {
    let value = Bytes::from_static(&[b'v'; VALUE_BYTES]);
    loads::request(keyspace, Load::Put, format!("key-{n:012}").into(), value).await.is_ok()
}

/// Waits until no named keyspace is in any of `states`. The gauges `quorate_keyspaces_<state>` then
/// read 1, because they still count the default keyspace.
async fn wait_until_idle(cluster: &Cluster, states: &[&str]) {
    let limit = Instant::now() + Duration::from_secs(60);
    for member in cluster.members().iter().filter(|member| member.is_running()) {
        let page = || http_get(&member.client(), "/metrics").expect("a page").1;
        while !states.iter().all(|it| page().contains(&format!("\nquorate_keyspaces_{it} 1\n"))) {
            assert!(Instant::now() < limit, "the keyspaces did not become idle");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
    tokio::time::sleep(Duration::from_secs(states.len() as u64)).await;
}

/// Kills a member that leads some keyspaces, and measures the failover and the member's restart. As
/// a side effect, it rotates the members of `cluster` so that the killed one is first.
async fn measure_failover(cluster: &mut Cluster) {
    let leaders = async |member: &Connection| {
        let all = quoratepb::KeyspaceListRequest::default();
        let response = member
            .call::<_, quoratepb::KeyspaceListResponse>("/quorate.Keyspaces/List", &all)
            .await;
        response.map(|response| response.keyspaces.iter().map(|one| one.leader).collect::<Vec<_>>())
    };
    let (id, led) = loop {
        cluster.members_mut().rotate_left(1);
        let member = connect(cluster, 0).await;
        let id = status(&member).await.header.expect("a header").member_id;
        let led = leaders(&member).await.expect("a list").iter().filter(|it| **it == id).count();
        if led > 0 {
            break (id, led);
        }
    };
    let (other, began) = (connect(cluster, 1).await, Instant::now());
    cluster.members_mut()[0].kill();
    while !leaders(&other).await.is_ok_and(|all| !all.contains(&id) && !all.contains(&0)) {
        assert!(began.elapsed() < Duration::from_secs(60), "some keyspaces have no leader");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    println!("failover after killing the leader of {led} keyspaces: {:.1?}", began.elapsed());
    wait_until_idle(cluster, IN_USE).await;
    let began = Instant::now();
    cluster.members_mut()[0].start();
    loads::wait_ready(cluster).await;
    println!("restart of that member, until it serves a linearizable get: {:.2?}", began.elapsed());
    wait_until_idle(cluster, IN_USE).await;
}

/// Creates `count` clients, spread over the members and over `keyspaces` keyspaces. Each client
/// writes once, so that its keyspace is loaded.
pub async fn clients(
    cluster: &Cluster,
    count: u64,
    connections: u64,
    keyspaces: u64,
) -> Rc<[Connection]> {
    let mut open = Vec::new();
    for n in 0..connections as usize {
        // Spread the connections over the three members. With plain `n % 3`, a client's member
        // would correlate with the leader of its keyspace, and bias the result.
        open.push(connect(cluster, (n + n / 3) % 3).await);
    }
    let client = |n: u64| open[(n % connections) as usize].for_keyspace(&name(n % keyspaces));
    let clients: Rc<[Connection]> = (0..count).map(client).collect();
    let mut first = JoinSet::new();
    for (n, client) in (0..).zip(clients.iter().cloned()) {
        first.spawn_local(async move { put(&client, n).await });
    }
    assert!(!first.join_all().await.contains(&false), "a client is refused");
    clients
}

/// Returns the puts per second when `clients` take turns to write, with `concurrency` puts in
/// flight. Each client overwrites its own key.
pub async fn round_robin_puts(clients: Rc<[Connection]>, concurrency: usize, seconds: f64) -> f64 {
    let end = Instant::now() + Duration::from_secs_f64(seconds);
    let next_client = Rc::new(Cell::new(0));
    let mut writers = JoinSet::new();
    for _ in 0..concurrency {
        let (clients, next_client) = (clients.clone(), next_client.clone());
        writers.spawn_local(async move {
            let mut done = 0;
            while Instant::now() < end {
                let n = next_client.replace((next_client.get() + 1) % clients.len());
                done += u64::from(put(&clients[n], n as u64).await);
            }
            done
        });
    }
    writers.join_all().await.iter().sum::<u64>() as f64 / seconds
}

/// Returns the p99 put latency of a client that writes 200 times per second from its own thread.
async fn bystander_p99_ms(cluster: &Cluster, seconds: f64) -> f64 {
    let address = cluster.addresses().remove(0);
    let puts = async move {
        let keyspace =
            Connection::open(&address).await.expect("a connection").for_keyspace(&name(0));
        let mut took = Vec::new();
        for n in 0..(seconds * 200.0) as u64 {
            let began = Instant::now();
            assert!(put(&keyspace, n).await, "a bystander is refused");
            took.push(began.elapsed());
            tokio::time::sleep_until((began + Duration::from_millis(5)).into()).await;
        }
        took.sort_unstable();
        took[took.len() * 99 / 100].as_secs_f64() * 1e3
    };
    tokio::task::spawn_blocking(|| crate::harness::runtime().block_on(puts))
        .await
        .expect("no panic")
}

async fn measure_noisy_neighbour(cluster: &Cluster, options: &Options) {
    let (member, keys) = (connect(cluster, 0).await, options.keys);
    create(&member, "heavy", keys * 450).await;
    let heavy = member.for_keyspace("heavy");
    crate::large::fill(&heavy, 0..keys).await;
    wait_until_idle(cluster, IN_USE).await;
    // A meaningful p99 needs a few thousand puts.
    let seconds = options.seconds.max(10.0);
    println!(
        "put p99 without a noisy neighbour: {:.1} ms",
        bystander_p99_ms(cluster, seconds).await
    );
    for (requests, bytes) in [(500, 20_000_000), (0, 0)] {
        let (requests_per_second, bytes_per_second) = (Some(requests), Some(bytes));
        let limits = Some(quoratepb::KeyspaceLimits {
            requests_per_second,
            bytes_per_second,
            ..Default::default()
        });
        // Set a quota that the keyspace reaches after a second or two.
        let held = status(&heavy).await.db_size_in_use as u64;
        let quota_bytes = Some(held + if requests > 0 { 200_000 } else { 8_000_000 });
        let name = "heavy".into();
        let change =
            quoratepb::KeyspaceChangeRequest { name, limits, quota_bytes, ..Default::default() };
        member
            .call::<_, quoratepb::Keyspace>("/quorate.Keyspaces/Change", &change)
            .await
            .expect("limits");
        let heavy_load = heavy_load(&heavy, keys);
        let p99 = bystander_p99_ms(cluster, seconds).await;
        drop(heavy_load);
        // The heavy load has used up the keyspace's rate limits. Wait for them to refill, so that
        // the status request is not refused.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let alarms = status(&heavy).await.errors;
        println!(
            "put p99 with a noisy neighbour limited to {requests} requests/s and {bytes} B/s (0 is unlimited): {p99:.1} ms; the neighbour's alarms: {alarms:?}"
        );
    }
}

/// Puts load on the keyspace `heavy` until the returned tasks are dropped: 100 clients write new
/// keys, one client lists all keys repeatedly, and 10,000 watchers stay open.
fn heavy_load(heavy: &Connection, keys: u64) -> JoinSet<()> {
    let mut heavy_load = JoinSet::new();
    for first in 0..100 {
        let heavy = heavy.clone();
        heavy_load.spawn_local(async move {
            let watch = |n| {
                let key = format!("key-{:012}", keys + first * 100 + n).into();
                let create = pb::WatchCreateRequest { key, ..Default::default() };
                pb::WatchRequest {
                    request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
                }
            };
            let watches: Vec<_> = (0..100).map(watch).collect();
            let _open =
                heavy.stream("/etcdserverpb.Watch/Watch", &watches).await.expect("a stream");
            for n in (keys + first..).step_by(100) {
                put(&heavy, n).await;
            }
        });
    }
    let heavy = heavy.clone();
    heavy_load.spawn_local(async move {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        loop {
            let _ = heavy.measure("/etcdserverpb.KV/Range", &all).await;
        }
    });
    heavy_load
}
