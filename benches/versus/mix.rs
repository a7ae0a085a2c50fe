//! Runs the workload of a medium-sized Kubernetes cluster on one server, for any number of minutes.
//! The workload has compare-and-put updates of 2 KB objects, node lease renewals, expiring events,
//! gets, lists, watchers, and a compaction every five minutes. The request rates are fixed, so
//! servers differ in latency and resource use. The results go to a CSV file, one line per minute.
//!
//! To run two servers at the same time, each on its own device, and plot both results:
//!
//! ```text
//! TMPDIR=/mnt/a cargo bench --features inside --bench versus -- --mix 16 --csv quorate.csv &
//! TMPDIR=/mnt/b cargo bench --features inside --bench versus -- --mix 16 --csv etcd.csv --etcd PATH_TO_ETCD
//! cargo bench --features inside --bench versus -- --plot quorate=quorate.csv,etcd=etcd.csv
//! ```

use crate::cluster::Cluster;
use crate::grpc::{Connection, Outcome};
use crate::loads::{compact, revision, update_if, wait_ready};
use crate::{Options, kinds, written_mb};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use std::cell::RefCell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A kind of Kubernetes object: its key prefix, count, value size and update rate.
struct ObjectKind {
    key_prefix: &'static str,
    count: usize,
    value_bytes: usize,
    per_second: u64,
}

const OBJECTS: ObjectKind = ObjectKind {
    key_prefix: "/registry/pods/",
    count: 20_000,
    value_bytes: 2_000,
    per_second: 100,
};
const LEASES: ObjectKind =
    ObjectKind { key_prefix: "/registry/leases/", count: 1_000, value_bytes: 300, per_second: 100 };
const EVENTS_PER_SECOND: u64 = 20;
const EVENT_TTL: Duration = Duration::from_secs(15 * 60);
const GETS_PER_SECOND: u64 = 100;
const LISTS_PER_SECOND: u64 = 1;
const LIST_LIMIT: i64 = 500;
const WATCHERS: usize = 10;
const COMPACTED_EVERY_MINUTES: u64 = 5;
const STEP: Duration = Duration::from_millis(10);

/// Column names of the CSV file.
pub const COLUMNS: [&str; 8] = [
    "minute",
    "requests/s",
    "write p99, ms",
    "get p99, ms",
    "store, MB",
    "memory, MB",
    "written to the disk, MB/min",
    "CPU, % of a core",
];

/// Request latencies of the current minute, in microseconds.
#[derive(Default)]
struct Minute {
    writes: Vec<u32>,
    gets: Vec<u32>,
    lists: Vec<u32>,
}

struct Client {
    connections: Vec<Connection>,
    /// The mod revision of each Kubernetes object, as this client last saw it.
    objects: RefCell<Vec<i64>>,
    leases: RefCell<Vec<i64>>,
    minute: RefCell<Minute>,
}

pub async fn run(options: &Options, minutes: u64) {
    let (kind, binary) = kinds(options).remove(0);
    let cluster = Cluster::start(kind, &binary, 1, false);
    wait_ready(&cluster).await;
    let mut connections = Vec::new();
    for _ in 0..4 {
        let connection = Connection::open(&cluster.addresses()[0]).await;
        connections.push(connection.expect("the server accepts connections"));
    }
    let client = Rc::new(Client {
        connections,
        objects: RefCell::new(vec![0; OBJECTS.count]),
        leases: RefCell::new(vec![0; LEASES.count]),
        minute: RefCell::default(),
    });
    for at in 0..OBJECTS.count {
        client.update(&OBJECTS, &client.objects, at).await.expect("a first object");
    }
    for _ in 0..WATCHERS {
        tokio::task::spawn_local(watch(client.connections[0].clone()));
    }
    client.minute.take();

    let mut text = COLUMNS.join(";") + "\n";
    let mut compacted_next = revision(client.connection(0)).await;
    let mut at = (written_mb(cluster.dir()), cluster.cpu_seconds());
    for minute in 1..=minutes {
        let begun = Instant::now();
        if minute % COMPACTED_EVERY_MINUTES == 0 {
            let connection = client.connection(0).clone();
            let at = std::mem::replace(&mut compacted_next, revision(&connection).await);
            tokio::task::spawn_local(async move { compact(&connection, at, false).await });
        }
        client.work(minute).await;
        let now = (written_mb(cluster.dir()), cluster.cpu_seconds());
        let took = begun.elapsed().as_secs_f64();
        let Minute { writes, gets, lists } = client.minute.take();
        let figures = [
            (writes.len() + gets.len() + lists.len()) as f64 / took,
            p99_ms(writes),
            p99_ms(gets),
            cluster.store_mb(),
            cluster.memory().0 as f64 / 1e6,
            now.0 - at.0,
            (now.1 - at.1) / took * 100.0,
        ];
        at = now;
        write!(text, "{minute}").expect("a string takes text");
        figures.iter().for_each(|n| write!(text, ";{n:.2}").expect("a string takes text"));
        text.push('\n');
        std::fs::write(&options.csv, &text).expect("the file can be written");
    }
    println!("{text}");
}

fn p99_ms(mut took: Vec<u32>) -> f64 {
    took.sort_unstable();
    took.get(took.len() * 99 / 100).map_or(f64::NAN, |micros| f64::from(*micros) / 1e3)
}

/// Watches all objects and discards the events, to model a controller.
async fn watch(connection: Connection) {
    let (key, range_end) = prefix(OBJECTS.key_prefix);
    let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let create = pb::WatchRequest { request_union: Some(create) };
    let responses = connection.stream("/etcdserverpb.Watch/Watch", &[create]).await;
    let mut responses = responses.expect("a stream");
    while let Ok(Some(_)) = responses.next().await {}
}

fn prefix(key_prefix: &str) -> (Bytes, Bytes) {
    let mut end = key_prefix.as_bytes().to_vec();
    *end.last_mut().expect("a folder has a name") += 1;
    (key_prefix.to_owned().into(), end.into())
}

impl Client {
    /// Sends one minute of open-loop load: each request is sent on schedule, whether or not earlier
    /// requests have completed.
    async fn work(self: &Rc<Client>, minute: u64) {
        let granted = self.grant().await.expect("a lease");
        let begun = tokio::time::Instant::now();
        let steps = 60_000 / STEP.as_millis() as u64;
        for step in 0..steps {
            tokio::time::sleep_until(begun + STEP * step as u32).await;
            // `due` returns one pseudo-random number for each request of type `kind` to send in
            // this time step. The number selects the request's key.
            let due = |kind: u64, per_second: u64| {
                let until = |step: u64| step * per_second * STEP.as_millis() as u64 / 1000;
                (until(step)..until(step + 1)).map(move |n| {
                    let n = minute * 60 * per_second + n;
                    (n ^ kind << 60).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32) as usize
                })
            };
            for n in due(0, OBJECTS.per_second) {
                self.write(move |me| async move {
                    me.update(&OBJECTS, &me.objects, n % OBJECTS.count).await
                });
            }
            for n in due(1, LEASES.per_second) {
                self.write(move |me| async move {
                    me.update(&LEASES, &me.leases, n % LEASES.count).await
                });
            }
            for n in due(2, EVENTS_PER_SECOND) {
                self.write(move |me| async move { me.event(n, granted).await });
            }
            for n in due(3, GETS_PER_SECOND) {
                let get = move |me: Rc<Client>| async move { me.get(n % OBJECTS.count, 1).await };
                self.timed(get, |minute| &mut minute.gets);
            }
            for n in due(4, LISTS_PER_SECOND) {
                let list = move |me: Rc<Client>| async move {
                    me.get(n % OBJECTS.count, LIST_LIMIT).await
                };
                self.timed(list, |minute| &mut minute.lists);
            }
        }
    }

    fn write<F: Future<Output = Outcome<()>>>(
        self: &Rc<Client>,
        call: impl FnOnce(Rc<Client>) -> F + 'static,
    ) {
        self.timed(call, |minute| &mut minute.writes);
    }
    fn timed<F: Future<Output = Outcome<()>>>(
        self: &Rc<Client>,
        call: impl FnOnce(Rc<Client>) -> F + 'static,
        kind: fn(&mut Minute) -> &mut Vec<u32>,
    ) {
        let me = self.clone();
        tokio::task::spawn_local(async move {
            let begun = Instant::now();
            match call(me.clone()).await {
                Ok(()) => {
                    let took = u32::try_from(begun.elapsed().as_micros()).unwrap_or(u32::MAX);
                    kind(&mut me.minute.borrow_mut()).push(took);
                }
                Err(error) => eprintln!("a request failed: {error}"),
            }
        });
    }

    fn connection(&self, at: usize) -> &Connection {
        &self.connections[at % self.connections.len()]
    }

    /// Updates object `at`.
    async fn update(
        &self,
        object_kind: &ObjectKind,
        seen: &RefCell<Vec<i64>>,
        at: usize,
    ) -> Outcome<()> {
        let key = Bytes::from(format!("{}{at:06}", object_kind.key_prefix));
        let value = vec![b'v'; object_kind.value_bytes].into();
        let before = seen.borrow()[at];
        let revision = update_if(self.connection(at), key, value, before).await?;
        seen.borrow_mut()[at] = revision;
        Ok(())
    }

    async fn grant(&self) -> Outcome<i64> {
        let grant = pb::LeaseGrantRequest { ttl: EVENT_TTL.as_secs() as i64, id: 0 };
        let granted: pb::LeaseGrantResponse =
            self.connection(0).call("/etcdserverpb.Lease/LeaseGrant", &grant).await?;
        Ok(granted.id)
    }

    async fn event(&self, n: usize, lease: i64) -> Outcome<()> {
        let key = format!("/registry/events/{n:016x}").into();
        let put =
            pb::PutRequest { key, value: vec![b'e'; 600].into(), lease, ..Default::default() };
        self.connection(n).call::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &put).await?;
        Ok(())
    }

    async fn get(&self, at: usize, limit: i64) -> Outcome<()> {
        let key = format!("{}{at:06}", OBJECTS.key_prefix).into();
        let range_end = if limit == 1 { Bytes::new() } else { prefix(OBJECTS.key_prefix).1 };
        let get = pb::RangeRequest { key, range_end, limit, ..Default::default() };
        self.connection(at).measure("/etcdserverpb.KV/Range", &get).await?;
        Ok(())
    }
}
