//! Measures what clients see when the leader of three members goes away. They never retry.

use crate::cluster::{Cluster, Kind};
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::harness::Member;
use crate::loads::{Load, VALUE_BYTES, leader_among, request, wait_ready};
use crate::{Options, keyspaces, leases, median};
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use std::cell::Cell;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

const KEYSPACES: usize = 1_000;
const MS: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Event {
    /// SIGTERM.
    Stop,
    /// SIGKILL.
    Kill,
    /// SIGSTOP, which closes no connection.
    Freeze,
    /// SIGKILL, with a writer in each of 1,000 keyspaces.
    Keyspaces,
    /// A restart of each member in turn, under etcd's Go client with all endpoints.
    Rolling,
}

/// Returns whether a request to Quorate has failed.
pub async fn run(options: &Options) -> bool {
    let (events, mut own) = (&options.failover, Vec::new());
    for event in events {
        own.push(measure(Kind::Quorate, &options.quorate, *event, options.rounds).await);
    }
    // etcd's rounds mostly wait for its request timeout, so its clusters run side by side.
    let of_etcd = async |event: &Event| {
        let binary = options.etcd.as_ref().filter(|_| *event != Event::Keyspaces)?;
        Some(("etcd", measure(Kind::Etcd, binary, *event, options.rounds).await.0))
    };
    let theirs = join_all(events.iter().map(of_etcd)).await;
    let has_failed = own.iter().any(|(_, failed)| *failed > 0);
    for ((event, (own, _)), theirs) in events.iter().zip(own).zip(theirs) {
        let columns = Vec::from_iter(theirs.into_iter().chain([("quorate", own)]));
        figures::print(&format!("{event:?}, {} rounds", options.rounds), &columns);
    }
    has_failed
}

async fn measure(kind: Kind, binary: &Path, event: Event, rounds: usize) -> (Figures, u64) {
    let mut cluster = Cluster::start_with(kind, binary, 3, false, &["--snapshot-count=10000"]);
    wait_ready(&cluster).await;
    if event == Event::Rolling {
        return roll(&mut cluster, rounds).await;
    } else if event == Event::Keyspaces {
        let first = Connection::open(&cluster.addresses()[0]).await.expect("a connection");
        for n in 0..KEYSPACES {
            keyspaces::create(&first, &format!("k{n}"), 0).await;
        }
    }
    let (mut stalls, mut failed, mut figures) = (Vec::new(), 0, Figures::default());
    for _ in 0..rounds {
        let clients = round(&mut cluster, event).await;
        stalls.push(clients.iter().map(|it| it.0.as_secs_f64() * 1e3).fold(0.0, f64::max));
        failed += clients.iter().map(|it| it.1).sum::<u64>();
    }
    eprintln!("{}, {event:?}:", kind.name());
    figures.add("longest stall, ms", stalls.iter().copied().fold(0.0, f64::max));
    figures.add("median stall, ms", median(stalls));
    figures.add("failed requests", failed as f64);
    (figures, failed)
}

fn signal(member: &Member, signal: Signal) {
    let pid = Pid::from_raw(member.pid() as i32).expect("a process");
    kill_process(pid, signal).expect("the process is ours");
}

async fn start_again(member: &mut Member) {
    while member.exits_within(MS).is_none() {
        sleep(5 * MS).await;
    }
    member.start();
}

/// Returns the slowest request and the failures of each client of the surviving members.
async fn round(cluster: &mut Cluster, event: Event) -> Vec<(Duration, u64)> {
    let (clients, pause, warm_up) = match event {
        Event::Keyspaces => (KEYSPACES, 200 * MS, 1_000 * MS),
        _ => (10, 2 * MS, 300 * MS),
    };
    if event == Event::Keyspaces {
        // The member that was killed gets its third of the keyspaces back.
        sleep(6_000 * MS).await;
    }
    let mut addresses = cluster.addresses();
    let leader = leader_among(&addresses).await;
    addresses.remove(leader);
    let survivors = join_all(addresses.iter().map(|address| Connection::open(address))).await;
    let (signalled, mut tasks) = (Rc::new(Cell::new(None::<Instant>)), JoinSet::new());
    for n in 0..clients {
        let connection = survivors[n % 2].clone().expect("a connection");
        let (connection, load) = match event {
            Event::Keyspaces => (connection.for_keyspace(&format!("k{n}")), Load::Put),
            _ if n < 2 => (connection, Load::Get { serializable: false }),
            _ => (connection, Load::Put),
        };
        let signalled = signalled.clone();
        tasks.spawn_local(async move {
            let (mut slowest, mut failed) = (Duration::ZERO, 0);
            sleep(pause * n as u32 / clients as u32).await;
            // Each client sends at least one request well after the signal.
            let mut is_last = false;
            while !is_last {
                is_last = signalled.get().is_some_and(|at| at.elapsed() > 200 * MS);
                let (begun, value) = (Instant::now(), Bytes::from_static(&[b'v'; VALUE_BYTES]));
                failed += u64::from(request(&connection, load, "key".into(), value).await.is_err());
                if signalled.get().is_some() {
                    slowest = slowest.max(begun.elapsed());
                }
                sleep(pause).await;
            }
            (slowest, failed)
        });
    }
    sleep(warm_up).await;
    let member = &mut cluster.members_mut()[leader];
    signalled.set(Some(Instant::now()));
    match event {
        Event::Stop => signal(member, Signal::TERM),
        Event::Freeze => signal(member, Signal::STOP),
        _ => signal(member, Signal::KILL),
    }
    let results = tasks.join_all().await;
    match event {
        Event::Freeze => signal(member, Signal::CONT),
        _ => start_again(member).await,
    }
    sleep(100 * MS).await;
    wait_ready(cluster).await;
    results
}

async fn roll(cluster: &mut Cluster, rounds: usize) -> (Figures, u64) {
    let mut command = Command::new(leases::build_client("rolling"));
    command.args(cluster.addresses()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let client = command.spawn().expect("the client starts");
    for at in (0..3).cycle().take(3 * rounds) {
        // gRPC waits a second before it dials a member again.
        sleep(1_300 * MS).await;
        let member = &mut cluster.members_mut()[at];
        signal(member, Signal::TERM);
        start_again(member).await;
        wait_ready(cluster).await;
    }
    let ended = tokio::task::spawn_blocking(|| client.wait_with_output().expect("the client ends"));
    let output = String::from_utf8(ended.await.expect("no panic").stdout).expect("numbers");
    let numbers: Vec<u64> = output.split_whitespace().flat_map(str::parse).collect();
    let [requests, failed, slowest_ms] = numbers[..] else { panic!("the client has failed") };
    let mut figures = Figures::default();
    figures.add("requests", requests as f64);
    figures.add("failed requests", failed as f64);
    figures.add("slowest request, ms", slowest_ms as f64);
    (figures, failed)
}
