//! Measures what etcd's Go client sees while one of three members is neither well nor down.

mod network;
mod samples;

use crate::cluster::{Cluster, Kind};
use crate::delay::Condition;
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::loads::{self, KEY_SPACE, Load, VALUE_BYTES, leader_among, wait_ready};
use crate::{Options, keyspaces, kinds, leases, plot};
use bytes::Bytes;
use futures_util::future::{Either, select};
use network::Network;
use rustix::process::Signal;
use samples::Samples;
use std::fs::File;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);
/// How long the clients run before the fault. The second half gives the normal latencies.
const LEAD_IN: Duration = Duration::from_secs(6);
const HUNG_MS: u64 = 3_600_000;
/// The background load skips a member that has this many of its puts unanswered.
const UNANSWERED_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Fault {
    /// Each of the leader's syncs takes 50 ms.
    LeaderDisk50,
    LeaderDisk300,
    LeaderDisk600,
    /// The leader's syncs stall for 0.7 s in every 3 s.
    LeaderDiskStutters,
    FollowerDisk300,
    /// The leader runs for 20 ms in every 400 ms.
    LeaderStarved,
    /// 5 % of the leader's messages wait for a retransmission.
    LeaderLossy,
    /// The link between the leader and one follower is cut.
    FollowerCutOff,
    /// None of the leader's syncs returns.
    LeaderHung,
    FollowerHung,
    /// Only clients reach the leader.
    LeaderIsolated,
    FollowerIsolated,
    /// All syncs take 10 ms, under 200 more puts a second.
    AllDisks10,
    /// 2,000 more clients put as fast as they can.
    Overload,
    /// The round trips between the members take 30, 80 and 140 ms.
    DistantSites,
}

impl Fault {
    fn is_at_follower(self) -> bool {
        use Fault::*;
        matches!(
            self,
            FollowerDisk300 | FollowerCutOff | FollowerHung | FollowerIsolated | AllDisks10
        )
    }

    fn needs_relays(self) -> bool {
        use Fault::*;
        matches!(
            self,
            LeaderLossy | FollowerCutOff | LeaderIsolated | FollowerIsolated | DistantSites
        )
    }

    /// Returns how long the cluster may take to work around the fault. The figures begin after that.
    fn allowance(self) -> Duration {
        use Fault::*;
        Duration::from_secs(match self {
            LeaderStarved | LeaderLossy | FollowerCutOff => 5,
            LeaderHung | FollowerHung | LeaderIsolated | FollowerIsolated => 3,
            _ => 0,
        })
    }
}

/// The programs in `clients/`.
struct Programs {
    client: PathBuf,
    slow_disk: PathBuf,
}

/// A cluster with the means to make it fail.
struct Scene {
    cluster: Cluster,
    network: Network,
    leader: usize,
    /// The member that has the fault. If all have it, this is the one that is reported separately.
    victim: usize,
}

pub async fn run(options: &Options) {
    let programs = Programs {
        client: leases::build_client("grey"),
        slow_disk: leases::build_client("slowsync"),
    };

    for &fault in &options.grey {
        let mut columns = Vec::new();
        let mut curves = Vec::new();
        for (kind, binary) in kinds(options) {
            eprintln!("{}, {fault:?}:", kind.name());
            let scene = Scene::start(kind, &binary, fault, &programs).await;
            let (figures, samples) = scene.measure(fault, options, &programs).await;
            columns.push((kind.name(), figures));
            curves.push((kind.name(), samples.put_latencies()));
        }

        figures::print(&format!("{fault:?} for {} s", options.seconds), &columns);
        if let Some(file) = &options.grey_plot {
            plot::draw_latencies(file, &curves);
        }
    }
}

impl Scene {
    async fn start(kind: Kind, binary: &Path, fault: Fault, programs: &Programs) -> Scene {
        // The history of a long overload would fill the disk.
        let compaction = ["--auto-compaction-retention=10s"];
        let flags = if fault == Fault::Overload { &compaction[..] } else { &[] };
        let mut cluster = Cluster::prepare(kind, binary, 3, false, flags);

        for at in 0..3 {
            let wrapper = [&programs.slow_disk, &delay_file(&cluster, at)];
            cluster.members_mut()[at].wrapper = wrapper.map(|it| it.display().to_string()).into();
        }

        let mut network = Network::default();
        if fault.needs_relays() {
            network.insert_relays(&mut cluster).await;
        }
        cluster.restart();
        network.learn_processes(&cluster);
        wait_ready(&cluster).await;

        Scene { cluster, network, leader: 0, victim: 0 }
    }

    async fn measure(
        mut self,
        fault: Fault,
        options: &Options,
        programs: &Programs,
    ) -> (Figures, Samples) {
        let mut figures = Figures::default();
        let rate = match fault {
            Fault::AllDisks10 => 200.0,
            _ if !options.grey_half_load => 0.0,
            _ => loads::run(&self.cluster, Load::Put, 100, 3.0).await.per_second / 2.0,
        };
        figures.add("background puts per second", rate);
        let background = tokio::task::spawn_local(put_steadily(self.cluster.addresses(), rate));

        let output = self.cluster.dir().join("samples");
        let mut client = Command::new(&programs.client);
        client.args(self.cluster.addresses()).stdin(Stdio::piped());
        let client = client.stdout(File::create(&output).expect("a new file")).spawn();
        let mut client = client.expect("the client starts");
        sleep(LEAD_IN).await;

        self.leader = leader_among(&self.cluster.addresses()).await;
        self.victim = (self.leader + usize::from(fault.is_at_follower())) % 3;
        let (first_term, began) = (self.term().await, samples::now());

        // The fault lasts until the client's last requests have ended.
        let client_ends = async {
            sleep(Duration::from_secs_f64(options.seconds)).await;
            let waiting = tokio::task::spawn_blocking(move || client.wait());
            waiting.await.expect("no panic").expect("the client ends")
        };
        let status = self.inject_until(fault, client_ends).await;
        assert!(status.success(), "the client has failed");

        background.abort();
        self.signal_victim(Signal::CONT);
        (0..3).for_each(|at| self.delay_syncs(at, 0));
        figures.add("elections", (self.term().await - first_term) as f64);

        let samples = Samples::read(&output, began);
        samples.summarise(self.victim, fault.allowance(), &mut figures);
        (figures, samples)
    }

    /// Returns the highest term of the members that do not have the fault.
    async fn term(&self) -> u64 {
        let mut highest = 0;
        for at in self.others() {
            let connection = Connection::open(&self.cluster.addresses()[at]).await;
            let status = keyspaces::status(&connection.expect("a connection")).await;
            highest = status.raft_term.max(highest);
        }
        highest
    }

    fn others(&self) -> [usize; 2] {
        [(self.victim + 1) % 3, (self.victim + 2) % 3]
    }

    async fn inject_until<T>(&self, fault: Fault, end: impl Future<Output = T>) -> T {
        if fault != Fault::Overload {
            let (end, injection) = (pin!(end), pin!(self.inject(fault)));
            let Either::Left((output, _)) = select(end, injection).await else { unreachable!() };
            return output;
        }

        let mut output = None;
        let end = async { output = Some(end.await) };
        loads::run_until(&self.cluster, Load::Put, 2_000, MS, end).await;
        output.expect("the load has waited for it")
    }

    /// Begins the fault, and keeps it up for as long as it is polled.
    async fn inject(&self, fault: Fault) {
        use Fault::*;
        let lose = |loss_percent, peers: &[usize]| {
            let condition = Condition { loss_percent, ..Condition::default() };
            peers.iter().for_each(|peer| self.network.set(self.victim, *peer, condition));
        };

        match fault {
            LeaderDisk50 => self.delay_syncs(self.victim, 50),
            LeaderDisk300 | FollowerDisk300 => self.delay_syncs(self.victim, 300),
            LeaderDisk600 => self.delay_syncs(self.victim, 600),
            LeaderHung | FollowerHung => self.delay_syncs(self.victim, HUNG_MS),
            AllDisks10 => (0..3).for_each(|at| self.delay_syncs(at, 10)),
            LeaderDiskStutters => loop {
                self.delay_syncs(self.victim, HUNG_MS);
                sleep(700 * MS).await;
                self.delay_syncs(self.victim, 0);
                sleep(2_300 * MS).await;
            },
            LeaderStarved => loop {
                self.signal_victim(Signal::STOP);
                sleep(380 * MS).await;
                self.signal_victim(Signal::CONT);
                sleep(20 * MS).await;
            },
            LeaderLossy => lose(5, &self.others()),
            FollowerCutOff => lose(100, &[self.leader]),
            LeaderIsolated | FollowerIsolated => lose(100, &self.others()),
            Overload => unreachable!("its clients must be stopped, and not only dropped"),
            DistantSites => {
                for (one, other, round_trip_ms) in [(0, 1, 30), (1, 2, 80), (0, 2, 140)] {
                    let delay = round_trip_ms * MS / 2;
                    self.network.set(one, other, Condition { delay, ..Condition::default() });
                }
            }
        }
        pending().await
    }

    fn delay_syncs(&self, member: usize, ms: u64) {
        // The file is replaced, because an empty one would end a running delay.
        let file = delay_file(&self.cluster, member);
        let new = file.with_extension("new");
        std::fs::write(&new, ms.to_string()).expect("a new file");
        std::fs::rename(new, file).expect("the file exists");
    }

    fn signal_victim(&self, signal: Signal) {
        self.cluster.members()[self.victim].signal(signal);
    }
}

fn delay_file(cluster: &Cluster, member: usize) -> PathBuf {
    cluster.dir().join(format!("sync-ms-{member}"))
}

/// Sends `rate` puts a second to the members in turn, however long they take.
async fn put_steadily(addresses: Vec<String>, rate: f64) {
    if rate == 0.0 {
        return;
    }

    let mut members = Vec::new();
    for address in addresses {
        let connection = Connection::open(&address).await.expect("a connection");
        members.push((connection, Arc::new(Semaphore::new(UNANSWERED_MAX))));
    }

    let (began, mut sent) = (Instant::now(), 0);
    loop {
        sleep(MS).await;
        while (sent as f64) < rate * began.elapsed().as_secs_f64() {
            sent += 1;
            let (connection, unanswered) = members[sent % members.len()].clone();
            let Ok(permit) = unanswered.try_acquire_owned() else { continue };

            let key = Bytes::from(format!("key-{:012}", sent as u64 % KEY_SPACE));
            let value = Bytes::from_static(&[b'v'; VALUE_BYTES]);
            tokio::task::spawn_local(async move {
                let _ = loads::request(&connection, Load::Put, key, value).await;
                drop(permit);
            });
        }
    }
}
