//! Measures the engine alone beside dragonboat: three processes each, on loopback, with fsync.
//! README.md describes the load and the options.
//!
//! This file is the driver. `member.rs` and `dragonboat/main.go` are the two kinds of member, which
//! take the same arguments and speak the same line protocol on standard input and output:
//!
//! ```text
//! arguments: DATA_DIR GROUPS OWN_INDEX ADDRESS ADDRESS ADDRESS
//! (start)                                  -> 0, once every group has applied a command from here
//! run BYTES CLIENTS WARMUP_MS MEASURE_MS   -> MEASURED ACKNOWLEDGED FAILED P99_MICROSECONDS
//! total                                    -> the number of non-empty commands applied in all groups
//! ```

mod counter;
mod member;

use std::error::Error;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitCode, Stdio};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const USAGE: &str = "options: --groups N,... --bytes N,... --clients N --seconds N --dir PATH \
                     --peer pebble|tan|none";
/// Number of Raft groups in the baseline run. The throughput with more groups is reported as a
/// fraction of the baseline's.
const BASELINE_GROUPS: u64 = 48;

struct Options {
    groups: Vec<u64>,
    bytes: Vec<u64>,
    /// Number of concurrent clients in each of the three member processes.
    clients: u64,
    seconds: u64,
    dir: PathBuf,
    /// The log store of dragonboat, the Go Raft library to compare with. `none` skips dragonboat.
    peer: String,
}

impl Options {
    fn parse(args: &[String]) -> Result<Options> {
        let mut options = Options {
            groups: vec![1, BASELINE_GROUPS, 1024, 4096],
            bytes: vec![16, 256],
            clients: 1024,
            seconds: 10,
            dir: env!("CARGO_TARGET_TMPDIR").into(),
            peer: "pebble".into(),
        };
        let positive = |text: &str| -> Result<u64> {
            let number = text.parse().ok().filter(|number| *number > 0);
            Ok(number.ok_or_else(|| format!("{text:?} is not a positive number"))?)
        };
        let list = |text: &str| text.split(',').map(positive).collect::<Result<Vec<_>>>();
        // Cargo passes `--bench` to every benchmark.
        let mut args = args.iter().map(String::as_str).filter(|arg| *arg != "--bench");
        while let Some(flag) = args.next() {
            match (flag, args.next().ok_or(USAGE)?) {
                ("--groups", value) => options.groups = list(value)?,
                ("--bytes", value) => options.bytes = list(value)?,
                ("--clients", value) => options.clients = positive(value)?,
                ("--seconds", value) => options.seconds = positive(value)?,
                ("--dir", value) => options.dir = value.into(),
                ("--peer", value @ ("pebble" | "tan" | "none")) => options.peer = value.into(),
                _ => return Err(USAGE.into()),
            }
        }
        Ok(options)
    }
}

/// Three member processes. Dropping the cluster kills them and removes their data.
struct Cluster {
    members: Vec<(Child, BufReader<ChildStdout>)>,
    dir: PathBuf,
    /// Numbers of acknowledged and failed commands in all loads so far.
    acknowledged: u64,
    failed: u64,
}

impl Cluster {
    fn start(program: &Path, first_arg: &str, groups: u64, parent: &Path) -> Result<Cluster> {
        let dir = parent.join(format!("engine-bench-{}", std::process::id()));
        std::fs::create_dir_all(&dir)?;
        let mut cluster = Cluster { members: Vec::new(), dir, acknowledged: 0, failed: 0 };
        let mut addresses = Vec::new();
        for listener in [(); 3].map(|()| TcpListener::bind("127.0.0.1:0")) {
            addresses.push(listener?.local_addr()?.to_string());
        }
        for index in 0..3 {
            let mut command = Command::new(program);
            command.arg(first_arg).arg(cluster.dir.join(index.to_string()));
            command.args([groups.to_string(), index.to_string()]).args(&addresses);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let output = BufReader::new(child.stdout.take().expect("it is piped"));
            cluster.members.push((child, output));
        }
        cluster.replies::<1>()?;
        Ok(cluster)
    }

    /// Sends a line to all members at once, and returns their replies.
    fn ask<const N: usize>(&mut self, line: &str) -> Result<Vec<[u64; N]>> {
        for (child, _) in &mut self.members {
            writeln!(child.stdin.as_mut().expect("it is piped"), "{line}")?;
        }
        self.replies()
    }

    fn replies<const N: usize>(&mut self) -> Result<Vec<[u64; N]>> {
        let mut replies = Vec::new();
        for (_, output) in &mut self.members {
            let mut line = String::new();
            output.read_line(&mut line)?;
            let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
            replies.push(numbers.try_into().map_err(|_| format!("a member failed: {line:?}"))?);
        }
        Ok(replies)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (child, _) in &mut self.members {
            let _ = child.kill().and_then(|()| child.wait());
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

struct Measurement {
    per_second: f64,
    /// The highest of the three members' 99th percentiles.
    p99_ms: f64,
    failed: u64,
}

impl Measurement {
    fn columns(&self) -> String {
        format!("{:.0} | {:.1} | {}", self.per_second, self.p99_ms, self.failed)
    }
}

/// Runs one load on the cluster, and checks that the replicas applied what was acknowledged.
fn measure(cluster: &mut Cluster, bytes: u64, options: &Options) -> Result<Measurement> {
    let (clients, measure_ms) = (options.clients, options.seconds * 1000);
    let run = format!("run {bytes} {clients} {} {measure_ms}", measure_ms / 5);
    let replies = cluster.ask::<4>(&run)?;
    let [measured, acknowledged, failed] =
        [0, 1, 2].map(|column| replies.iter().map(|reply| reply[column]).sum::<u64>());
    cluster.acknowledged += acknowledged;
    cluster.failed += failed;
    for [applied] in cluster.ask("total")? {
        let Cluster { acknowledged, failed, .. } = *cluster;
        if !(acknowledged..=acknowledged + failed).contains(&applied) {
            let counts = format!("{acknowledged} were acknowledged and {failed} failed");
            return Err(format!("a member applied {applied} commands, but {counts}").into());
        }
    }
    let p99_us = replies.iter().map(|reply| reply[3]).max().unwrap_or(0);
    let per_second = measured as f64 / options.seconds as f64;
    Ok(Measurement { per_second, p99_ms: p99_us as f64 / 1000.0, failed })
}

fn build_dragonboat() -> Result<PathBuf> {
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("dragonboat-member");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("dragonboat");
    let built = Command::new("go").args(["build", "-o"]).arg(&program).current_dir(source).status();
    match built.is_ok_and(|status| status.success()) {
        true => Ok(program),
        false => Err("`go build` failed; install Go, or pass `--peer none`".into()),
    }
}

fn compare(options: &Options) -> Result<()> {
    let (ours, dir) = (std::env::current_exe()?, &options.dir);
    let theirs = (options.peer != "none").then(build_dragonboat).transpose()?;
    let Options { clients, seconds, peer, .. } = options;
    println!("3 x {clients} clients, {seconds} s per load, dragonboat's log store: {peer}\n");
    println!(
        "| bytes | groups | quorate/s | p99 ms | failed | dragonboat/s | p99 ms | failed | ratio |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    let mut rates = Vec::new();
    for &groups in &options.groups {
        // Creating thousands of groups can take minutes, so start one cluster and measure all
        // command sizes on it.
        let measure_sizes = |program: &Path, first_arg: &str| -> Result<Vec<Measurement>> {
            let mut cluster = Cluster::start(program, first_arg, groups, dir)?;
            options.bytes.iter().map(|&bytes| measure(&mut cluster, bytes, options)).collect()
        };
        let own = measure_sizes(&ours, "member")?;
        let others = theirs.as_ref().map(|program| measure_sizes(program, peer)).transpose()?;
        for (at, (&bytes, own)) in options.bytes.iter().zip(own).enumerate() {
            let mut rest = "- | - | - | -".to_string();
            if let Some(other) = others.as_ref().map(|all| &all[at]) {
                rest = format!("{} | {:.2}", other.columns(), own.per_second / other.per_second);
            }
            println!("| {bytes} | {groups} | {} | {rest} |", own.columns());
            rates.push((bytes, groups, own.per_second));
        }
    }
    println!();
    for &(bytes, groups, rate) in rates.iter().filter(|it| it.1 > BASELINE_GROUPS) {
        if let Some(baseline) = rates.iter().find(|it| (it.0, it.1) == (bytes, BASELINE_GROUPS)) {
            let share = rate / baseline.2;
            println!(
                "quorate, {bytes} B, {groups} groups: {share:.2} of the {BASELINE_GROUPS}-group rate"
            );
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.split_first() {
        Some((first, rest)) if first == "member" => member::run(rest),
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
