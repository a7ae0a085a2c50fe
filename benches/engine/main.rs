//! Measures the engine alone beside other Raft libraries: three processes each, on loopback, with fsync.
//! README.md describes the load and the options.
//!
//! This file is the driver. The members are `member.rs`, `rust/` and `dragonboat/`. They take the same
//! arguments, and speak the same line protocol on standard input and output:
//!
//! ```text
//! arguments: SYSTEM DATA_DIR GROUPS OWN_INDEX ADDRESS ADDRESS ADDRESS
//! (start)                                  -> 0, once every group has applied a command from here
//! run BYTES CLIENTS WARMUP_MS MEASURE_MS   -> MEASURED ACKNOWLEDGED FAILED P99_MICROSECONDS
//! total                                    -> the number of non-empty commands applied in all groups
//! led                                      -> the number of groups led here, which later loads keep to
//! ```
//!
//! With `UNBATCHED` in its environment, a member puts one command in each entry. The dragonboat member
//! always does, and lacks `led`. With `STORE`, the engine and raft-rs run the key-value store.

mod clients;
mod counter;
mod member;
mod processes;
mod store;

use processes::{Cluster, System, is_dragonboat};
use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const USAGE: &str = "options: --groups N,... --bytes N,... --clients N --total-clients N,... \
                     --machine counter|store --runs N --other-build PATH \
                     --seconds N --dir PATH --at all|leaders --batches true|false \
                     --peer raft-rs|openraft|pebble|tan|none,...";
const PEERS: [&str; 4] = ["raft-rs", "openraft", "pebble", "tan"];

struct Options {
    groups: Vec<u64>,
    bytes: Vec<u64>,
    /// Numbers of concurrent clients in the three processes together.
    clients: Vec<u64>,
    seconds: u64,
    runs: u64,
    is_store: bool,
    other_build: Option<PathBuf>,
    dir: PathBuf,
    is_at_leaders: bool,
    is_batched: bool,
    peers: Vec<String>,
}

impl Options {
    fn parse(args: &[String]) -> Result<Options> {
        let mut options = Options {
            groups: vec![1, 48, 1024, 4096],
            bytes: vec![16, 256],
            clients: vec![3072],
            seconds: 10,
            runs: 1,
            is_store: false,
            other_build: None,
            dir: env!("CARGO_TARGET_TMPDIR").into(),
            is_at_leaders: false,
            is_batched: true,
            peers: vec!["raft-rs".into(), "openraft".into()],
        };

        // Cargo passes `--bench` to every benchmark.
        let mut args = args.iter().map(String::as_str).filter(|arg| *arg != "--bench");
        while let Some(flag) = args.next() {
            match (flag, args.next().ok_or(USAGE)?) {
                ("--groups", value) => options.groups = positives(value)?,
                ("--bytes", value) => options.bytes = positives(value)?,
                ("--clients", value) => options.clients = vec![3 * positive(value)?],
                ("--total-clients", value) => options.clients = positives(value)?,
                ("--seconds", value) => options.seconds = positive(value)?,
                ("--runs", value) => options.runs = positive(value)?,
                ("--machine", value @ ("counter" | "store")) => options.is_store = value == "store",
                ("--other-build", value) => options.other_build = Some(value.into()),
                ("--dir", value) => options.dir = value.into(),
                ("--at", value @ ("all" | "leaders")) => options.is_at_leaders = value == "leaders",
                ("--batches", value @ ("true" | "false")) => options.is_batched = value == "true",
                ("--peer", "none") => options.peers.clear(),
                ("--peer", value) if value.split(',').all(|name| PEERS.contains(&name)) => {
                    options.peers = value.split(',').map(String::from).collect()
                }
                _ => return Err(USAGE.into()),
            }
        }

        if options.is_at_leaders && options.peers.iter().any(|name| is_dragonboat(name)) {
            return Err("the dragonboat member does not support `--at leaders`".into());
        }
        if options.is_store && options.peers.iter().any(|name| name != "raft-rs") {
            return Err("the key-value store needs `--peer raft-rs` or `--peer none`".into());
        }
        if options.bytes.iter().any(|bytes| *bytes > 1 << 20) {
            return Err("a command has at most 1 MiB".into());
        }
        Ok(options)
    }

    /// Returns each combination of a command size and a number of clients.
    fn loads(&self) -> impl Iterator<Item = (u64, u64)> {
        self.bytes.iter().flat_map(|bytes| self.clients.iter().map(|clients| (*bytes, *clients)))
    }
}

fn positive(text: &str) -> Result<u64> {
    let number = text.parse().ok().filter(|number| *number > 0);
    Ok(number.ok_or_else(|| format!("{text:?} is not a positive number"))?)
}

fn positives(text: &str) -> Result<Vec<u64>> {
    text.split(',').map(positive).collect()
}

/// A figure that the system cannot supply is NaN.
struct Measurement {
    per_second: f64,
    /// The highest of the three members' 99th percentiles.
    p99_ms: f64,
    /// Of all three processes, including their clients and their reads.
    cpu_us_per_command: f64,
    /// What a member writes for each byte of a command.
    amplification: f64,
    failed: u64,
}

fn median(figures: impl Iterator<Item = f64>) -> f64 {
    let mut figures = Vec::from_iter(figures);
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

fn growth(before: Option<u64>, after: Option<u64>) -> f64 {
    before.zip(after).map_or(f64::NAN, |(before, after)| (after - before) as f64)
}

/// Divides the clients among the members: equally, or by the groups that each leads.
fn share_clients(cluster: &mut Cluster, clients: u64, options: &Options) -> Result<Vec<u64>> {
    let weights = match options.is_at_leaders {
        true => cluster.ask::<1>(|_| "led".into())?.concat(),
        false => vec![1; 3],
    };
    let whole: u64 = weights.iter().sum();
    if whole == 0 {
        return Err("no group has a leader".into());
    }

    // Rounding the running sum gives every client to exactly one member.
    let up_to = |member| (clients * weights[..member].iter().sum::<u64>()).div_ceil(whole);
    Ok((0..3).map(|member| up_to(member + 1) - up_to(member)).collect())
}

/// Runs one load on the cluster.
fn measure(cluster: &mut Cluster, load: (u64, u64), options: &Options) -> Result<Measurement> {
    let (bytes, clients) = load;
    let shares = share_clients(cluster, clients, options)?;
    let measure_ms = options.seconds * 1000;
    let run = |member| format!("run {bytes} {} {} {measure_ms}", shares[member], measure_ms / 5);

    let (cpu_before_us, written_before) = (cluster.cpu_us(), cluster.written_bytes());
    let replies = cluster.ask::<4>(run)?;
    let cpu_us = growth(cpu_before_us, cluster.cpu_us());
    let written = growth(written_before, cluster.written_bytes());

    let [measured, acknowledged, failed] =
        [0, 1, 2].map(|column| replies.iter().map(|reply| reply[column]).sum::<u64>());
    cluster.acknowledged += acknowledged;
    cluster.failed += failed;
    check_totals(cluster)?;

    let p99_us = replies.iter().map(|reply| reply[3]).max().unwrap_or(0);
    Ok(Measurement {
        per_second: measured as f64 / options.seconds as f64,
        p99_ms: p99_us as f64 / 1000.0,
        cpu_us_per_command: cpu_us / acknowledged as f64,
        amplification: written / (3 * acknowledged * bytes) as f64,
        failed,
    })
}

/// Checks that every member has applied what was acknowledged.
fn check_totals(cluster: &mut Cluster) -> Result<()> {
    let Cluster { acknowledged, failed, .. } = *cluster;
    for [applied] in cluster.ask(|_| "total".into())? {
        if !(acknowledged..=acknowledged + failed).contains(&applied) {
            let counts = format!("{acknowledged} were acknowledged and {failed} failed");
            return Err(format!("a member applied {applied} commands, but {counts}").into());
        }
    }
    Ok(())
}

/// Runs all loads on one cluster, because creating thousands of groups can take minutes.
fn measure_all(system: &System, groups: u64, options: &Options) -> Result<Vec<Measurement>> {
    let variables = [("UNBATCHED", !options.is_batched), ("STORE", options.is_store)];
    let mut cluster = Cluster::start(system, groups, &variables, &options.dir)?;
    let results = options.loads().map(|load| measure(&mut cluster, load, options));
    let results = results.collect::<Result<_>>()?;

    if options.is_store {
        cluster.restart()?;
        check_totals(&mut cluster)?;
    }
    Ok(results)
}

fn compare(options: &Options) -> Result<()> {
    let mut systems = vec![System::engine()?];
    systems.extend(options.other_build.clone().map(System::other_build));
    for name in &options.peers {
        systems.push(System::peer(name)?);
    }

    print!("| groups | bytes | clients | system | requests/s | p99 ms | CPU µs ");
    println!("| written | failed | quorate ÷ it |");
    println!("|--:|--:|--:|---|--:|--:|--:|--:|--:|--:|");
    for &groups in &options.groups {
        // By run, system and load.
        let mut runs: Vec<Vec<Vec<Measurement>>> = Vec::new();
        for _ in 0..options.runs {
            let results = systems.iter().map(|system| measure_all(system, groups, options));
            runs.push(results.collect::<Result<_>>()?);
        }

        for (load, (bytes, clients)) in options.loads().enumerate() {
            for (system, System { name, .. }) in systems.iter().enumerate() {
                let results = || runs.iter().map(|run| &run[system][load]);
                let rate = median(results().map(|it| it.per_second));
                let p99_ms = median(results().map(|it| it.p99_ms));
                let cpu_us = median(results().map(|it| it.cpu_us_per_command));
                let written = median(results().map(|it| it.amplification));
                let failed: u64 = results().map(|it| it.failed).sum();
                let ratio = median(
                    runs.iter().map(|run| run[0][load].per_second / run[system][load].per_second),
                );

                print!("| {groups} | {bytes} | {clients} | {name} | {rate:.0} | {p99_ms:.1} ");
                println!("| {cpu_us:.1} | {written:.1} | {failed} | {ratio:.2} |");
            }
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.split_first() {
        Some((first, rest)) if first == "quorate" || first == "other-build" => member::run(rest),
        _ => Options::parse(&args).and_then(|options| compare(&options)),
    };
    result.map_or_else(
        |error| {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
