//! Counts the leases that are lost although etcd's Go client (`clients/`) renews them. Each case has a
//! new cluster of three members, with auth and with latency between the peers.

use crate::cluster::{Cluster, Kind, status_bytes};
use crate::delay::{Condition, Link};
use crate::figures::{self, Figures};
use crate::loads::wait_ready;
use crate::{Options, delay, harness, kinds};
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

const PEER_ROUND_TRIP: Duration = Duration::from_millis(30);

/// Returns whether Quorate has lost a lease.
pub async fn run(options: &Options, leases: u64) -> bool {
    let client = build_client("keepalive");
    let mut servers = kinds(options);
    if let Some(only) = &options.lease_server {
        servers.retain(|(kind, _)| kind.name() == only);
    }
    let (seconds, mut has_lost) = (options.lease_seconds, false);
    for role in &options.lease_at {
        let mut columns = Vec::new();
        for (kind, binary) in &servers {
            eprintln!("{}, at the {role}:", kind.name());
            let (cluster, _relays) = start(*kind, binary).await;
            let mut command = Command::new(&client);
            command.arg(format!("-endpoint={}", endpoint(&cluster, role == "leader")));
            command.args([format!("-leases={leases}"), format!("-duration={seconds}s")]);
            // This thread must keep running the relays.
            let measuring =
                tokio::task::spawn_blocking(move || measure(&cluster, command, seconds));
            let outcome = measuring.await.expect("the measurement ends");
            let (lost, figures) = outcome.unwrap_or_else(|| {
                eprintln!("  the client has failed");
                (leases, Figures::default())
            });
            has_lost |= *kind == Kind::Quorate && lost > 0;
            columns.push((kind.name(), figures));
        }
        figures::print(&format!("{leases} leases for {seconds} s, at the {role}"), &columns);
    }
    has_lost
}

/// Builds one of the Go programs in `clients/`.
pub fn build_client(name: &str) -> PathBuf {
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let mut go = Command::new("go");
    go.args(["build", "-buildvcs=false", "-o"]).arg(&program);
    let status = go.current_dir(format!("benches/versus/clients/{name}")).status();
    assert!(status.expect("Go is installed").success(), "`go build` failed");
    program
}

/// Starts a cluster whose advertised peer URLs lead through the returned relays.
async fn start(kind: Kind, binary: &Path) -> (Cluster, JoinSet<()>) {
    let mut cluster = Cluster::prepare(kind, binary, 3, false, &[]);
    let mut relays = JoinSet::new();
    for member in cluster.members_mut() {
        let advertised = TcpListener::bind(("127.0.0.1", member.peer_port)).await;
        let port = harness::free_port();
        member.set_flag("--listen-peer-urls", &format!("http://127.0.0.1:{port}"));
        let link = Link::new(Condition { delay: PEER_ROUND_TRIP / 2, loss_percent: 0 }.into());
        relays.spawn(delay::relay(advertised.expect("a free port"), port, move |_| link.clone()));
    }
    cluster.restart();
    wait_ready(&cluster).await;
    (cluster, relays)
}

fn metric(member: &harness::Member, name: &str) -> f64 {
    let (_, page) = harness::http_get(&member.client(), "/metrics").unwrap_or_default();
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or(f64::NAN)
}

/// Returns the address of the leader, or of a follower.
fn endpoint(cluster: &Cluster, is_leader: bool) -> String {
    let mut members = cluster.members().iter();
    let found =
        members.find(|member| metric(member, "etcd_server_is_leader") == f64::from(is_leader));
    found.expect("a leader and two followers").client()
}

/// Runs the client. Returns the number of lost leases and all figures, or `None` if it fails.
fn measure(cluster: &Cluster, mut command: Command, seconds: u64) -> Option<(u64, Figures)> {
    let leaders = || metric(&cluster.members()[0], "etcd_server_leader_changes_seen_total");
    let (mut figures, leaders_before, begun) = (Figures::default(), leaders(), Instant::now());
    let mut client = command.stdout(Stdio::piped()).spawn().expect("the client starts");
    let mut lines = BufReader::new(client.stdout.take().expect("a pipe")).lines();
    let _granted = lines.next();
    figures.add_seconds("granting the leases", begun);

    let (cpu_before, begun) = (cluster.cpu_seconds(), Instant::now());
    let results = lines.next();
    let cores = (cluster.cpu_seconds() - cpu_before) / begun.elapsed().as_secs_f64();
    client.wait().expect("the client ends");
    let results: Value = results?.ok()?.parse().ok()?;
    let lost = results["lost"].as_u64()?;
    figures.add("lost leases", lost as f64);
    figures.add("renewals per second", results["renewals"].as_f64()? / seconds as f64);
    figures.add("CPU of all members while renewing, cores", cores);
    let peaks = cluster.members().iter().map(|member| status_bytes(member.pid(), "VmHWM:"));
    figures.add_megabytes("peak memory of the largest member", peaks.max()?);
    figures.add("leader changes", leaders() - leaders_before);
    Some((lost, figures))
}
