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
//! always does, and lacks `led`.

mod clients;
mod counter;
mod member;
mod processes;

use processes::{Cluster, System, is_dragonboat};
use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const USAGE: &str = "options: --groups N,... --bytes N,... --clients N --total-clients N,... \
                     --seconds N --dir PATH --at all|leaders --batches true|false \
                     --peer raft-rs|openraft|pebble|tan|none,...";
const PEERS: [&str; 4] = ["raft-rs", "openraft", "pebble", "tan"];

struct Options {
    groups: Vec<u64>,
    bytes: Vec<u64>,
    /// Numbers of concurrent clients in the three processes together.
    clients: Vec<u64>,
    seconds: u64,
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

struct Measurement {
    per_second: f64,
    /// The highest of the three members' 99th percentiles.
    p99_ms: f64,
    /// Of all three processes, including their clients.
    cpu_us_per_command: Option<f64>,
    failed: u64,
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

    let cpu_before_us = cluster.cpu_us();
    let replies = cluster.ask::<4>(run)?;
    let cpu_us = cluster.cpu_us().zip(cpu_before_us).map(|(after, before)| after - before);

    let [measured, acknowledged, failed] =
        [0, 1, 2].map(|column| replies.iter().map(|reply| reply[column]).sum::<u64>());
    cluster.acknowledged += acknowledged;
    cluster.failed += failed;
    check_totals(cluster)?;

    let p99_us = replies.iter().map(|reply| reply[3]).max().unwrap_or(0);
    Ok(Measurement {
        per_second: measured as f64 / options.seconds as f64,
        p99_ms: p99_us as f64 / 1000.0,
        cpu_us_per_command: cpu_us.map(|cpu_us| cpu_us as f64 / acknowledged as f64),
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
    let mut cluster = Cluster::start(system, groups, options.is_batched, &options.dir)?;
    options.loads().map(|load| measure(&mut cluster, load, options)).collect()
}

fn compare(options: &Options) -> Result<()> {
    let mut systems = vec![System::engine()?];
    for name in &options.peers {
        systems.push(System::peer(name)?);
    }

    println!(
        "| groups | bytes | clients | system | commands/s | p99 ms | CPU µs | failed | quorate ÷ it |"
    );
    println!("|--:|--:|--:|---|--:|--:|--:|--:|--:|");
    for &groups in &options.groups {
        let results = systems.iter().map(|system| measure_all(system, groups, options));
        let results: Vec<_> = results.collect::<Result<_>>()?;

        for (at, (bytes, clients)) in options.loads().enumerate() {
            for (System { name, .. }, result) in systems.iter().zip(&results) {
                let Measurement { per_second, p99_ms, cpu_us_per_command, failed } = result[at];
                let cpu = cpu_us_per_command.map_or("-".into(), |us| format!("{us:.1}"));
                let ratio = results[0][at].per_second / per_second;

                print!("| {groups} | {bytes} | {clients} | {name} ");
                println!("| {per_second:.0} | {p99_ms:.1} | {cpu} | {failed} | {ratio:.2} |");
            }
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.split_first() {
        Some((first, rest)) if first == "quorate" => member::run(rest),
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
