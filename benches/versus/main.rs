//! Benchmarks Quorate against etcd. One run alternates between the two servers and reports ratios.
//!
//! ```text
//! benches/get-etcd.sh /tmp/etcd35
//! cargo bench --features inside --bench versus -- --etcd /tmp/etcd35/usr/bin/etcd
//! ```
//!
//! `--help` lists the options. The servers listen only on 127.0.0.1 and run with fsync enabled.
//! Every load is bounded, and the data is kept in a temporary directory that is removed at the end.
//! Absolute figures are unreliable on a shared machine, so read the ratios, which are medians over
//! the alternating rounds.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "benchmarks use the real clock and real files"
)]

mod age;
mod cluster;
mod compaction;
mod counters;
mod delay;
mod delete;
mod failover;
mod figures;
mod floor;
mod grey;
mod incidents;
mod keyspaces;
mod kubernetes;
mod large;
mod leases;
mod loads;
mod lone;
mod migration;
mod mix;
mod nodes;
mod objects;
mod plot;
mod shrink;
mod steady;
mod threads;
mod throughput;
mod tls;
mod updates;

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use cluster::{Cluster, Kind};
use quorate_test_support::{grpc, harness, pki};
use std::path::PathBuf;

/// Measures Quorate and etcd alternately in one run, and reports the ratios. The servers keep
/// their data in $TMPDIR, so put that on the disk to be measured.
#[derive(Parser)]
struct Options {
    /// Path of the etcd server. Without it, only Quorate is measured.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Path of the Quorate server.
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    quorate: PathBuf,
    /// Cluster sizes for the put and get cases.
    #[arg(long, value_delimiter = ',', default_value = "1,3")]
    members: Vec<usize>,
    /// Numbers of concurrent clients for the put and get cases.
    #[arg(long, value_delimiter = ',', default_value = "1,100,1000")]
    clients: Vec<usize>,
    /// Duration of each case in each round, in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = positive)]
    seconds: f64,
    /// How often each case is measured, in the benchmarks that alternate between servers.
    #[arg(long, default_value_t = 3, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    rounds: usize,
    /// Also run the 100-client cases over TLS.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    tls: bool,
    /// Number of keys for the large-store cases. 0 skips them.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Only count the work per put, and compare it with benches/counters.txt or write it there.
    #[arg(long, value_parser = ["compare", "write"], group = "mode")]
    counters: Option<String>,
    /// Only count the system calls, wake-ups and peer messages of a lone request on three members.
    /// Needs ss, perf, and the privilege to trace system calls.
    #[arg(long, group = "mode")]
    lone: bool,
    /// Only run a Kubernetes-like load for this many minutes, on etcd if --etcd is given.
    #[arg(long, group = "mode")]
    mix: Option<u64>,
    /// Only measure this many keyspaces on three members, one of which holds --keys keys. With
    /// --etcd, also measure 100 etcd servers.
    #[arg(long, group = "mode")]
    keyspaces: Option<u64>,
    /// Only measure a store with this many GB of Kubernetes objects, half of which is history. Needs
    /// about twice that much disk space.
    #[arg(long, group = "mode", value_parser = positive)]
    kubernetes: Option<f64>,
    /// Only run the load of a Kubernetes cluster with this many nodes. With FIRST,LAST, finds the
    /// server's limit in that range by bisection.
    #[arg(long, value_delimiter = ',', value_name = "FIRST,LAST", group = "mode")]
    nodes: Vec<std::num::NonZeroUsize>,
    /// Only measure each thread's CPU time per put, with each of these values of --apply-threads.
    /// Compares --builds if they are given.
    #[arg(long, value_delimiter = ',', group = "mode", value_parser = RangedU64ValueParser::<usize>::new().range(..=8))]
    threads: Vec<usize>,
    /// Only measure the bytes written for 200 puts of 2 kB a second.
    #[arg(long, group = "mode")]
    steady: bool,
    /// Only measure overwrites during a compaction, in a store with this many GB of 15 kB values.
    /// Needs three times that much disk space.
    #[arg(long, group = "mode", value_parser = positive)]
    compaction: Option<f64>,
    /// Only measure a migration from --etcd: the lag, the latency of forwarding and the pause of a
    /// switch for each of --members, and then the copy of a source with this many GB. 0 skips the
    /// copy, which needs four times that much disk space.
    #[arg(long, group = "mode", requires = "etcd", value_name = "GB")]
    migration: Option<u32>,
    /// Only keep this many leases of 20 s alive with etcd's Go client, on three members with auth and
    /// a round trip of 30 ms between them. Fails if Quorate loses a lease. Needs Go.
    #[arg(long, group = "mode")]
    leases: Option<u64>,
    /// How long --leases keeps them alive after the last grant, in seconds.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    lease_seconds: u64,
    /// The member to which the client of --leases connects. Each value is one case.
    #[arg(long, value_delimiter = ',', default_value = "leader,follower", value_parser = ["leader", "follower"])]
    lease_at: Vec<String>,
    /// Run --leases only on this server.
    #[arg(long, value_parser = ["etcd", "quorate"], requires_if("etcd", "etcd"))]
    lease_server: Option<String>,
    /// Only measure what clients see when the leader goes away, --rounds times for each of these
    /// events. `rolling` needs Go. Fails if a request to Quorate does.
    #[arg(long, group = "mode", value_delimiter = ',', value_name = "EVENTS")]
    failover: Vec<failover::Event>,
    /// Only measure what etcd's Go client sees while one of three members has each of these faults for
    /// --seconds. Needs Go.
    #[arg(long, group = "mode", value_delimiter = ',', value_name = "FAULTS")]
    grey: Vec<grey::Fault>,
    /// Run --grey under half of the puts that each server can take from 100 clients.
    #[arg(long, requires = "grey")]
    grey_half_load: bool,
    /// Plot the latencies during the last fault of --grey into this SVG file.
    #[arg(long, requires = "grey", value_name = "FILE")]
    grey_plot: Option<PathBuf>,
    /// Only measure the deletion of --keys keys in one request.
    #[arg(long, group = "mode")]
    delete: bool,
    /// Only measure the cost of recording authors, a list of 10,000 clients, a polite client beside a
    /// flood, and a revert of --keys keys.
    #[arg(long, group = "mode")]
    incidents: bool,
    /// Only measure puts while a store file with --keys keys shrinks.
    #[arg(long, group = "mode")]
    shrink: bool,
    /// Only measure the age of the store file and the bytes written per put, at 1,000 puts per
    /// second and at saturation, with --keys keys. Compares --builds if they are given.
    #[arg(long, group = "mode")]
    age: bool,
    /// Only measure TLS throughput and handshakes per second, including each of --builds.
    #[arg(long, group = "mode")]
    tls_only: bool,
    /// Only measure writes, on each of these Quorate binaries in turn.
    #[arg(long, value_delimiter = ',')]
    builds: Vec<PathBuf>,
    /// File to which --mix writes its figures, one line per minute.
    #[arg(long, default_value = "mix.csv")]
    csv: PathBuf,
    /// Only plot the results of --mix runs, each given as NAME=CSV, into mix.svg.
    #[arg(long, value_delimiter = ',')]
    plot: Vec<String>,
    /// Passed by `cargo bench`, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

fn positive(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0);
    number.ok_or("expected a positive number")
}

#[global_allocator]
static ALLOCATOR: quorate_cli::allocator::Mimalloc = quorate_cli::allocator::Mimalloc;

fn main() {
    floor::serve_if_member();
    // Cargo runs the benchmark in cli/, but relative paths should refer to the repository root.
    std::env::set_current_dir(harness::repository()).expect("the repository is there");
    let options = Options::parse();
    if !options.plot.is_empty() {
        return plot::draw(&options.plot);
    }
    let local = tokio::task::LocalSet::new();
    let has_regression = local.block_on(&harness::runtime(), run(&options));
    if has_regression {
        std::process::exit(1);
    }
}

/// Runs the selected benchmarks. Returns true if `--counters` found a regression, or if Quorate lost
/// one of the `--leases` or failed a request of `--failover`.
async fn run(options: &Options) -> bool {
    if let Some(what) = &options.counters {
        return counters::run(options, what == "write").await;
    }
    if options.lone {
        lone::run(options).await;
        return false;
    }
    if let Some(count) = options.leases {
        return leases::run(options, count).await;
    }
    if !options.failover.is_empty() {
        return failover::run(options).await;
    }
    if !options.grey.is_empty() {
        grey::run(options).await;
        return false;
    }
    if let Some(count) = options.keyspaces {
        keyspaces::run(options, count).await;
        return false;
    }
    if let Some(gigabytes) = options.kubernetes {
        kubernetes::run(options, gigabytes).await;
        return false;
    }
    if let (Some(first), Some(last)) = (options.nodes.iter().min(), options.nodes.iter().max()) {
        nodes::run(options, first.get(), last.get()).await;
        return false;
    }
    if !options.threads.is_empty() {
        threads::run(options, &options.threads).await;
        return false;
    }
    if options.steady {
        steady::run(options).await;
        return false;
    }
    if let Some(gigabytes) = options.compaction {
        compaction::run(options, gigabytes).await;
        return false;
    }
    if let Some(gigabytes) = options.migration {
        migration::run(options, gigabytes).await;
        return false;
    }
    if options.delete {
        delete::run(options).await;
        return false;
    }
    if options.incidents {
        incidents::run(options).await;
        return false;
    }
    if options.shrink {
        shrink::run(options).await;
        return false;
    }
    if options.age {
        age::run(options).await;
        return false;
    }
    if options.tls_only {
        tls::run(options).await;
        return false;
    }
    if !options.builds.is_empty() {
        throughput::compare_builds(options).await;
        return false;
    }
    if let Some(minutes) = options.mix {
        mix::run(options, minutes).await;
        return false;
    }
    for &members in &options.members {
        throughput::run(options, members, &options.clients, false).await;
        if options.tls {
            throughput::run(options, members, &[100], true).await;
        }
    }
    if options.keys > 0 {
        large::run(options).await;
    }
    false
}

/// Starts a cluster of Quorate, one of etcd if `--etcd` was given, and one of the minimal server
/// (see `floor`) if `has_floor` is set.
async fn servers(options: &Options, members: usize, secure: bool, has_floor: bool) -> Vec<Cluster> {
    let mut clusters = Vec::new();
    for (kind, binary) in kinds(options) {
        clusters.push(Cluster::start(kind, &binary, members, secure));
    }
    if has_floor {
        let this = std::env::current_exe().expect("a running program");
        clusters.push(Cluster::start(Kind::Floor, &this, members, secure));
    }
    for cluster in &clusters {
        loads::wait_ready(cluster).await;
    }
    clusters
}

/// Returns the Quorate binaries to compare.
fn builds(options: &Options) -> &[PathBuf] {
    match options.builds.is_empty() {
        true => std::slice::from_ref(&options.quorate),
        false => &options.builds,
    }
}

fn kinds(options: &Options) -> Vec<(Kind, PathBuf)> {
    let etcd = options.etcd.iter().map(|path| (Kind::Etcd, path.clone()));
    etcd.chain([(Kind::Quorate, options.quorate.clone())]).collect()
}

/// Returns the order in which the servers run in `round`. The order alternates (A B, B A, ...), so
/// that no server always gets the warmer machine.
fn order(count: usize, round: usize) -> Vec<usize> {
    if round.is_multiple_of(2) { (0..count).collect() } else { (0..count).rev().collect() }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// Returns the median of the per-round ratios `pick(rounds[i]) / pick(to[i])`, or NaN if `to` is
/// empty.
fn ratio<T>(rounds: &[T], to: &[T], pick: fn(&T) -> f64) -> f64 {
    if to.is_empty() {
        return f64::NAN;
    }
    median(rounds.iter().zip(to).map(|(one, other)| pick(one) / pick(other)).collect())
}

/// Returns the MB written so far to the block device that holds `dir`. The count includes the
/// writes of other processes.
fn written_mb(dir: &std::path::Path) -> f64 {
    use std::os::unix::fs::MetadataExt as _;
    let _ = std::process::Command::new("sync").arg("-f").arg(dir).status();
    let device = std::fs::metadata(dir).map_or(0, |meta| meta.dev());
    let (major, minor) = ((device >> 8) & 0xfff, (device & 0xff) | ((device >> 12) & 0xfff00));
    let path = format!("/sys/dev/block/{major}:{minor}/stat");
    let stat = std::fs::read_to_string(path).unwrap_or_default();
    let sectors = stat.split_whitespace().nth(6).and_then(|field| field.parse::<f64>().ok());
    sectors.unwrap_or(0.0) * 512.0 / 1e6
}
