//! Finds the largest Kubernetes cluster that a server sustains.
//!
//! | writes | size | rate per node |
//! |---|---|---|
//! | the node's Lease object | 0.9 kB | one in 10 s |
//! | the node's status | 10 to 55 kB | one in 300 s |
//! | a new pod: three versions and two events | 4 kB and 0.7 kB | one pod in 200 s |
//!
//! Each write is a conditional txn, sent on schedule whether or not earlier ones have completed. Three
//! API servers share the writes. Each watches all keys with `prev_kv`, and asks for progress every
//! 100 ms. Each trial starts a new cluster, and runs the load twice. The second run is measured, and
//! compacts the history of the first in its middle.
//!
//! A trial passes if no request fails, the p99 latency is below 100 ms, and no watcher falls a second
//! behind. The limit is found by bisection, to within a tenth.

use crate::cluster::{Cluster, Kind, Usage};
use crate::grpc::{Connection, Outcome};
use crate::loads::{compact, revision, update_if, wait_ready};
use crate::{Options, kinds, objects};
use bytes::Bytes;
use prost::Message as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const API_SERVERS: usize = 3;
const LEASE_PERIOD_S: f64 = 10.0;
const STATUS_PERIOD_S: f64 = 300.0;
const POD_PERIOD_S: f64 = 200.0;
const POD_BYTES: usize = 4_000;
const P99_MAX: Duration = Duration::from_millis(100);
const LAG_MAX: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const STEP: Duration = Duration::from_millis(5);
/// A trial ends early once the unanswered requests amount to this many seconds of its load.
const BACKLOG_MAX_S: f64 = 2.0;
const FILLING_CLIENTS: usize = 48;

#[derive(Clone, Copy)]
enum Object {
    Lease,
    Node,
}

/// What the API servers know of the cluster.
#[derive(Default)]
struct Control {
    connections: Vec<Connection>,
    /// The mod revision and the version of each node's Lease and Node object.
    seen: RefCell<Vec<[(i64, u64); 2]>>,
    /// The number of Lease updates, status updates and pods that have been started.
    started: [Cell<u64>; 3],
    /// The highest revision that a write has returned.
    newest: Cell<i64>,
    latencies: RefCell<Vec<Duration>>,
    failure: RefCell<Option<String>>,
}

struct Trial {
    writes_per_second: f64,
    p99: Duration,
    lag: Duration,
    failure: Option<String>,
}

impl Trial {
    fn has_passed(&self) -> bool {
        self.failure.is_none() && self.p99 < P99_MAX && self.lag < LAG_MAX
    }
}

/// Runs trials from `first` nodes up to `last`, on each server and cluster size.
pub async fn run(options: &Options, first: usize, last: usize) {
    println!(
        "| server | members | nodes | writes/s | p99 ms | lag ms | cores: server, load | result |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    let mut summary = Vec::new();
    for &members in &options.members {
        let mut most = Vec::new();
        for (kind, binary) in kinds(options) {
            let passes = async |nodes| {
                let cluster = Cluster::start(kind, &binary, members, false);
                wait_ready(&cluster).await;
                sustains(&cluster, nodes, Duration::from_secs_f64(options.seconds)).await
            };
            most.push((kind, most_nodes(first, last, passes).await));
        }
        let each = most.iter().map(|&(kind, nodes)| match nodes {
            0 => format!("{} fewer than {first}", kind.name()),
            _ if nodes == last => format!("{} at least {last}", kind.name()),
            _ => format!("{} {nodes}", kind.name()),
        });
        let mut line =
            format!("{members} member(s), nodes sustained: {}", Vec::from_iter(each).join(", "));
        if let [(Kind::Etcd, theirs @ 1..), (_, ours @ 1..)] = most[..]
            && theirs.max(ours) < last
        {
            line += &format!(", ratio {:.1}", ours as f64 / theirs as f64);
        }
        summary.push(line);
    }
    println!("\n{}", summary.join("\n"));
}

/// Returns the most nodes that have passed, or 0 if even `first` fails.
async fn most_nodes(first: usize, last: usize, passes: impl AsyncFn(usize) -> bool) -> usize {
    let (mut low, mut high) = (first, last);
    while high > low + low.div_ceil(10) {
        let middle = (low * high).isqrt().max(low + 1);
        if passes(middle).await { low = middle } else { high = middle }
    }
    // The ends of the range have not been tried.
    if high == last && last > low && passes(last).await {
        return last;
    }
    if low > first || passes(first).await { low } else { 0 }
}

async fn sustains(cluster: &Cluster, nodes: usize, length: Duration) -> bool {
    let mut control = Control::default();
    for address in cluster.addresses().iter().cycle().take(API_SERVERS) {
        control
            .connections
            .push(Connection::open(address).await.expect("the server accepts connections"));
    }
    let control = Rc::new(control);
    control.register(nodes).await;
    // Every trial compacts the same stretch of its own load, without the registrations.
    compact(&control.connections[0], revision(&control.connections[0]).await, true).await;
    let used = || (cluster.cpu_seconds(), Usage::of(std::process::id()).cpu_seconds);
    let (mut began, mut before) = (Instant::now(), used());
    let mut trial = control.trial(length, 0).await;
    if trial.failure.is_none() {
        (began, before) = (Instant::now(), used());
        trial = control.trial(length, revision(&control.connections[0]).await).await;
    }
    let (took, after) = (began.elapsed().as_secs_f64(), used());
    println!(
        "| {} | {} | {nodes} | {:.0} | {} | {} | {:.2}, {:.2} | {} |",
        cluster.kind.name(),
        cluster.members().len(),
        trial.writes_per_second,
        trial.p99.as_millis(),
        trial.lag.as_millis(),
        (after.0 - before.0) / took,
        (after.1 - before.1) / took,
        trial.failure.as_deref().unwrap_or(if trial.has_passed() { "passed" } else { "too slow" }),
    );
    trial.has_passed()
}

impl Control {
    async fn register(self: &Rc<Control>, nodes: usize) {
        self.seen.borrow_mut().resize(nodes, Default::default());
        let mut clients = JoinSet::new();
        for client in 0..FILLING_CLIENTS {
            let me = self.clone();
            clients.spawn_local(async move {
                for node in (client..nodes).step_by(FILLING_CLIENTS) {
                    for object in [Object::Node, Object::Lease] {
                        me.update(object, node, Instant::now())
                            .await
                            .expect("a node is registered");
                    }
                }
            });
        }
        clients.join_all().await;
    }

    async fn trial(self: &Rc<Control>, length: Duration, compact_at: i64) -> Trial {
        let from = revision(&self.connections[0]).await;
        self.newest.set(from);
        self.latencies.take();
        let watched = [(); API_SERVERS].map(|()| Rc::new(Cell::new(from)));
        let mut background = JoinSet::new();
        for (connection, watched) in self.connections.iter().zip(&watched) {
            let (me, watch) = (self.clone(), watch(connection.clone(), watched.clone()));
            background.spawn_local(async move { me.note(watch.await) });
        }
        let connection = self.connections[0].clone();
        background.spawn_local(async move {
            if compact_at > 0 {
                tokio::time::sleep(length / 2).await;
                compact(&connection, compact_at, false).await;
            }
        });

        let (nodes, began) = (self.seen.borrow().len(), Instant::now());
        let rates =
            [LEASE_PERIOD_S, STATUS_PERIOD_S, POD_PERIOD_S].map(|period| nodes as f64 / period);
        let backlog_max = (rates.iter().sum::<f64>() * BACKLOG_MAX_S) as usize + 1;
        let (mut writes, mut sent) = (JoinSet::new(), [0_u64; 3]);
        // When the writes had reached each revision, for those that a watcher may not have seen.
        let (mut reached, mut lag) = (std::collections::VecDeque::new(), Duration::ZERO);
        for step in 1.. {
            let at = began + STEP * step;
            tokio::time::sleep_until(at.into()).await;
            while writes.try_join_next().is_some() {}
            reached.push_back((self.newest.get(), Instant::now()));
            let slowest = watched.iter().map(|it| it.get()).min().unwrap_or(from);
            while reached.pop_front_if(|(revision, _)| *revision <= slowest).is_some() {}
            lag = lag.max(reached.front().map_or(Duration::ZERO, |(_, at)| at.elapsed()));
            if writes.len() > backlog_max {
                self.note(Err("overloaded".into()));
            }
            let is_over = at > began + length || self.failure.borrow().is_some();
            if is_over && (lag >= LAG_MAX || writes.is_empty() && reached.is_empty()) {
                break;
            }
            for (kind, sent) in sent.iter_mut().enumerate().filter(|_| !is_over) {
                let due = (rates[kind] * (at - began).as_secs_f64()) as u64;
                for _ in std::mem::replace(sent, due)..due {
                    writes.spawn_local(self.clone().write(kind, at));
                }
            }
        }
        let mut latencies = self.latencies.take();
        latencies.sort_unstable();
        Trial {
            writes_per_second: latencies.len() as f64 / began.elapsed().as_secs_f64(),
            p99: latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(Duration::MAX),
            lag,
            failure: self.failure.take(),
        }
    }

    fn note(&self, outcome: Outcome<()>) {
        if let Err(error) = outcome {
            self.failure.borrow_mut().get_or_insert(error);
        }
    }

    /// Makes the next write of a kind, which was due `at` that time.
    async fn write(self: Rc<Control>, kind: usize, at: Instant) {
        let number = self.started[kind].replace(self.started[kind].get() + 1);
        let node = number as usize % self.seen.borrow().len();
        let outcome = match kind {
            0 => self.update(Object::Lease, node, at).await,
            1 => self.update(Object::Node, node, at).await,
            _ => self.start_pod(number, at).await,
        };
        self.note(outcome);
    }

    async fn update(&self, object: Object, node: usize, at: Instant) -> Outcome<()> {
        let (revision, version) = self.seen.borrow()[node][object as usize];
        let (prefix, value) = match object {
            Object::Lease => ("leases/kube-node-lease", objects::long_lease(node as u64, version)),
            Object::Node => ("minions", objects::large_node(node as u64, version)),
        };
        // Multiplying by an odd number scatters the names without collisions.
        let key =
            format!("/registry/{prefix}/node-{:08x}", (node as u32).wrapping_mul(0x9e37_79b1));
        let revision = self.put(node, key, value, revision, at).await?;
        self.seen.borrow_mut()[node][object as usize] = (revision, version + 1);
        Ok(())
    }

    /// Creates, schedules and starts a pod.
    async fn start_pod(&self, number: u64, at: Instant) -> Outcome<()> {
        let (server, mut revision) = (number as usize, 0);
        for version in 0..3 {
            let (key, value) = objects::pod(number, version);
            let value = value.slice(value.len().saturating_sub(POD_BYTES)..);
            let at = if version == 0 { at } else { Instant::now() };
            revision = self.put(server, key, value, revision, at).await?;
        }
        for event in [2 * number, 2 * number + 1] {
            let (key, value) = objects::event(event, 0);
            self.put(server, key, value, 0, Instant::now()).await?;
        }
        Ok(())
    }

    async fn put(
        &self,
        server: usize,
        key: String,
        value: Bytes,
        seen: i64,
        at: Instant,
    ) -> Outcome<i64> {
        let revision =
            update_if(&self.connections[server % API_SERVERS], key.into(), value, seen).await?;
        self.latencies.borrow_mut().push(at.elapsed());
        self.newest.set(self.newest.get().max(revision));
        Ok(revision)
    }
}

/// Watches all keys after the revision in `watched`, and advances that. Fails if an event is missing.
async fn watch(connection: Connection, watched: Rc<Cell<i64>>) -> Outcome<()> {
    let request = |request| pb::WatchRequest { request_union: Some(request) };
    let create = request(RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "/registry/".into(),
        range_end: "/registry0".into(),
        start_revision: watched.get() + 1,
        prev_kv: true,
        ..Default::default()
    }));
    let mut responses = connection.stream("/etcdserverpb.Watch/Watch", &[create]).await?;
    let mut ask_at = Instant::now();
    loop {
        if Instant::now() >= ask_at {
            responses.send(&request(RequestUnion::ProgressRequest(Default::default())))?;
            ask_at = Instant::now() + PROGRESS_INTERVAL;
        }
        let Ok(message) = tokio::time::timeout_at(ask_at.into(), responses.next()).await else {
            continue;
        };
        let response = pb::WatchResponse::decode(message?.ok_or("the watch has ended")?);
        let response = response.map_err(|error| error.to_string())?;
        if response.canceled {
            return Err(format!("the watch was cancelled: {}", response.cancel_reason));
        }
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            if watched.replace(kv.mod_revision) + 1 != kv.mod_revision {
                return Err(format!("the watch skipped to revision {}", kv.mod_revision));
            }
        }
    }
}
