//! Measures a migration from etcd: the lag, the cost of forwarding, the pause of a switch, and the
//! copy of a large source.

mod large;

use crate::cluster::{Cluster, Kind};
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::loads::{self, Load, VALUE_BYTES, random_value, request, wait_ready};
use crate::{Options, median};
use futures_util::future::join;
use quorate::api::proto::etcdserverpb as etcd;
use quorate::api::proto::quorate::{self as pb, MigrationPhase, MigrationStatus};
use quorate_engine::io::biased_select;
use quorate_raft::types::prng::Prng;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

const SWITCHES: usize = 20;
const PUTS_PER_SECOND: u32 = 1_000;
const SATURATING_CLIENTS: usize = 1_000;

/// An etcd cluster, and a Quorate cluster that can follow it.
struct Pair {
    // Dropped first, so that it does not log the loss of its source.
    new: Cluster,
    old: Cluster,
}

async fn connect(cluster: &Cluster) -> Connection {
    Connection::open(&cluster.addresses()[0]).await.expect("a connection")
}

impl Pair {
    async fn start(options: &Options, members: usize) -> Pair {
        let etcd = options.etcd.as_ref().expect("--migration requires --etcd");
        // etcd keeps this many entries in memory.
        let old = Cluster::start_with(
            Kind::Etcd,
            etcd,
            members,
            false,
            &["--snapshot-count=10000", "--bcrypt-cost=4"],
        );
        let new = Cluster::start(Kind::Quorate, &options.quorate, members, false);
        wait_ready(&old).await;
        wait_ready(&new).await;
        Pair { new, old }
    }

    async fn step(&self, name: &str, request: &impl prost::Message) -> MigrationStatus {
        let path = format!("/quorate.Migration/{name}");
        connect(&self.new).await.call(&path, request).await.expect("a step of the migration")
    }

    async fn status(&self) -> MigrationStatus {
        self.step("Status", &pb::MigrationRequest::default()).await
    }

    /// Starts the migration, and returns the seconds until the copy has ended and until Quorate has
    /// caught up.
    async fn follow(&self) -> (f64, f64) {
        let (begun, endpoints) = (Instant::now(), self.old.addresses());
        self.step("Start", &pb::MigrationStartRequest { endpoints, ..Default::default() }).await;
        let mut copied = None;
        loop {
            let status = self.status().await;
            assert!(status.phase() != MigrationPhase::Diverged, "{status:?}");
            if status.phase() == MigrationPhase::Following {
                let copied = *copied.get_or_insert(begun.elapsed().as_secs_f64());
                if status.caught_up && status.lag_ms < 500 {
                    return (copied, begun.elapsed().as_secs_f64());
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn forward(&self) {
        self.step("Forward", &pb::MigrationRequest::default()).await;
    }

    /// Measures for `seconds` how long Quorate takes to reach a revision that etcd has reported.
    async fn lags_ms(&self, seconds: f64) -> Vec<f64> {
        let (old, new) = (connect(&self.old).await, connect(&self.new).await);
        let get = etcd::RangeRequest { key: "\0".into(), serializable: true, ..Default::default() };
        let local = async |connection: &Connection| {
            let got = connection.call::<_, etcd::RangeResponse>("/etcdserverpb.KV/Range", &get);
            got.await.expect("a get").header.unwrap_or_default().revision
        };
        let (begun, mut lags) = (Instant::now(), Vec::new());
        while begun.elapsed().as_secs_f64() < seconds {
            let (revision, seen) = (local(&old).await, Instant::now());
            while local(&new).await < revision {
                sleep(Duration::from_millis(2)).await;
            }
            lags.push(seen.elapsed().as_secs_f64() * 1e3);
            sleep(Duration::from_millis(50)).await;
        }
        lags
    }
}

/// Sends puts at a fixed rate to all members until `work` ends. Returns its result, and the longest
/// time in milliseconds from when a put was due until its response. A put that fails is counted in
/// the last value.
async fn under_puts<T>(cluster: &Cluster, work: impl Future<Output = T>) -> (T, f64, usize) {
    let (mut connections, mut puts) = (Vec::new(), JoinSet::new());
    for address in cluster.addresses() {
        connections.push(Connection::open(&address).await.expect("a connection"));
    }
    let (begun, value) = (Instant::now(), random_value(&mut Prng::new(1), VALUE_BYTES));
    let send = async {
        for n in 0_u32.. {
            let due = begun + Duration::from_secs(n.into()) / PUTS_PER_SECOND;
            sleep_until(due.into()).await;
            let connection = connections[n as usize % connections.len()].clone();
            let (key, value) = (format!("steady-{}", n % 1_000).into(), value.clone());
            puts.spawn_local(async move {
                let has_failed = request(&connection, Load::Put, key, value).await.is_err();
                (due.elapsed().as_secs_f64() * 1e3, usize::from(has_failed))
            });
        }
    };
    let result = biased_select! {
        result = work => result,
        () = send => unreachable!("the puts do not end"),
    };
    let (times, failures): (Vec<_>, Vec<_>) = puts.join_all().await.into_iter().unzip();
    (result, max(&times), failures.iter().sum())
}

fn max(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

pub async fn run(options: &Options, gigabytes: u32) {
    for &members in options.members.iter().filter(|members| **members > 0) {
        forwarding(options, members).await;
        let mut figures = lag(options, members).await;
        figures.append(switches(options, members).await);
        figures::print(&format!("migration, {members} + {members} members"), &[("", figures)]);
    }
    if gigabytes > 0 {
        large::run(options, gigabytes).await;
    }
}

async fn forwarding(options: &Options, members: usize) {
    let pair = Pair::start(options, members).await;
    pair.follow().await;
    pair.forward().await;
    let mut all = [("etcd", Figures::default()), ("forwarded", Figures::default())];
    for load in [Load::Put, Load::Get { serializable: false }] {
        for clients in [1, 100] {
            for (cluster, (_, figures)) in [&pair.old, &pair.new].into_iter().zip(&mut all) {
                let found = loads::run(cluster, load, clients, options.seconds).await;
                let name = format!("{}, {clients} clients", load.name());
                figures.add(&format!("{name}, median ms"), found.p50_ms);
                figures.add(&format!("{name}, per second"), found.per_second);
            }
        }
    }
    figures::print(&format!("forwarding, {members} + {members} members"), &all);
}

async fn lag(options: &Options, members: usize) -> Figures {
    let (pair, mut figures) = (Pair::start(options, members).await, Figures::default());
    let seconds = 5.0 * options.seconds;
    let saturate = |seconds| loads::run(&pair.old, Load::Put, SATURATING_CLIENTS, seconds);
    figures.add("etcd's puts per second, not followed", saturate(options.seconds).await.per_second);
    pair.follow().await;
    let (found, lags) = join(saturate(seconds), pair.lags_ms(seconds)).await;
    figures.add("etcd's puts per second, followed", found.per_second);
    figures.add("lag, highest ms", max(&lags));
    figures.add("lag, median ms", median(lags));
    figures
}

async fn switches(options: &Options, members: usize) -> Figures {
    let (mut pauses, mut slowest) = (Vec::new(), Vec::new());
    for _ in 0..SWITCHES {
        let pair = Pair::start(options, members).await;
        pair.follow().await;
        pair.forward().await;
        let switch = async {
            let status = pair.step("Switch", &pb::MigrationSwitchRequest::default()).await;
            sleep(Duration::from_millis(500)).await;
            status
        };
        let (status, slowest_ms, failed) = under_puts(&pair.new, switch).await;
        assert_eq!(failed, 0, "puts have failed");
        assert!(status.verified_revision == status.source_revision, "{status:?}");
        pauses.push(status.pause_us as f64 / 1e3);
        slowest.push(slowest_ms);
    }
    let mut figures = Figures::default();
    for (name, values) in [("pause", pauses), ("slowest put", slowest)] {
        figures.add(&format!("{name} of a switch, highest of {SWITCHES}, ms"), max(&values));
        figures.add(&format!("{name} of a switch, median ms"), median(values));
    }
    figures
}
