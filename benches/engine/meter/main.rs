//! Counts what a command costs three members, by layer. README.md describes the loads.

#[path = "../../../cli/src/allocator.rs"]
#[expect(dead_code, reason = "only the server releases memory")]
mod allocator;
mod cluster;
#[path = "../counter.rs"]
mod counter;
mod loads;
#[path = "../../versus/objects.rs"]
#[expect(dead_code, reason = "the meter writes only small pods")]
mod objects;

use allocator::Mimalloc;
use cluster::{Cluster, LAYERS, Load};
use quorate_engine::StateMachine;
use quorate_storage::io::MemDisk;
use stats_alloc::StatsAlloc;
use std::process::{Command, ExitCode};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[global_allocator]
static ALLOCATOR: StatsAlloc<Mimalloc> = StatsAlloc::new(Mimalloc);

const USAGE: &str =
    "usage: meter [--allocations] [GROUPS[+IDLE]|put|(text|update)[-watched-everywhere]]...";
/// Makes the program measure one load, and print its raw counts.
const CHILD: &str = "--child";
const WARMUP_MS: u64 = 3_000;
const MEASURED_MS: u64 = 1_200;
/// Fixed, so that the misses do not depend on the machine. The last level is as small as a core's own.
const CACHES: [&str; 3] = ["--I1=32768,8,64", "--D1=32768,8,64", "--LL=2097152,16,64"];

fn main() -> ExitCode {
    // Cargo passes `--bench` to every benchmark.
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let result = match &Vec::from_iter(args.iter().map(String::as_str))[..] {
        [CHILD, load] => measure(load),
        ["--allocations", loads @ ..] => report_all(loads, false),
        loads => report_all(loads, true),
    };
    result.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| 0.into())
}

fn measure(load: &str) -> Result<()> {
    match load {
        "put" => count(loads::puts()),
        "text" => count(loads::text_puts(1)),
        "text-watched-everywhere" => count(loads::text_puts(3)),
        "update" => count(loads::updates(1)),
        "update-watched-everywhere" => count(loads::updates(3)),
        groups => count(loads::commands(groups).ok_or(USAGE)?),
    }
    Ok(())
}

/// Prints the commands, the bytes that a member holds per group, and each layer's allocations.
fn count<M: StateMachine>(load: Load<M>) {
    let (disks, groups) = ([1, 2, 3].map(MemDisk::new), (load.groups + load.idle) as usize);
    let mut cluster = Cluster::start(load, &disks);
    cluster.run_for(WARMUP_MS);
    (cluster.answered, cluster.allocations) = Default::default();
    crabgrind::callgrind::start_instrumentation();
    cluster.run_for(MEASURED_MS);
    crabgrind::callgrind::stop_instrumentation();
    let (commands, allocations) = (cluster.answered, cluster.allocations.map(|it| it.to_string()));
    let before = ALLOCATOR.stats().bytes_deallocated;
    drop(cluster);
    let held = (ALLOCATOR.stats().bytes_deallocated - before) / disks.len() / groups;
    println!("{commands} {held} {}", allocations.join(" "));
}

fn report_all(loads: &[&str], has_callgrind: bool) -> Result<()> {
    let loads =
        if loads.is_empty() { &["1", "1+4095", "48", "4096", "put", "update"] } else { loads };
    loads.iter().try_for_each(|load| report(load, has_callgrind))
}

fn report(load: &str, has_callgrind: bool) -> Result<()> {
    let profile = format!("{}/callgrind.{load}", env!("CARGO_TARGET_TMPDIR"));
    let mut child = Command::new(std::env::current_exe()?);
    if has_callgrind {
        child = Command::new("valgrind");
        child.args(["-q", "--tool=callgrind", "--instr-atstart=no", "--cache-sim=yes"]);
        child.args(CACHES).arg(format!("--callgrind-out-file={profile}"));
        child.arg(std::env::current_exe()?);
    }
    let counts = numbers(&output(child.args([CHILD, load]))?);
    let [commands, held, allocations @ ..] = &counts[..] else { return Err("no counts".into()) };
    let events = if has_callgrind { read_profile(&profile)? } else { Vec::new() };
    println!("\nload {load}: {commands} commands; a member holds {held} bytes per group");
    println!("{:8} {:>12} {:>12} {:>12}", "layer", "allocations", "instructions", "cache misses");
    let rows = LAYERS.iter().enumerate().map(|(at, layer)| (*layer, at..at + 1));
    for (layer, range) in rows.chain([("total", 0..LAYERS.len())]) {
        print!("{layer:8} {:12.2}", allocations[range.clone()].iter().sum::<f64>() / commands);
        if let Some(events) = events.get(range) {
            let sum = |event: usize| events.iter().map(|it| it[event]).sum::<f64>() / commands;
            print!(" {:12.0} {:12.1}", sum(0), sum(1));
        }
        println!();
    }
    Ok(())
}

/// Returns each layer's instructions, and its misses of the last cache level.
fn read_profile(path: &str) -> Result<Vec<[f64; 2]>> {
    let options = ["--inclusive=yes", "--threshold=100", "--show=Ir,ILmr,DLmr,DLmw", "--auto=no"];
    let text =
        output(Command::new("callgrind_annotate").args(options).args(["--show-percs=no", path]))?;
    let of_layer = |layer: &&str| {
        let line = text.lines().find(|line| line.contains(&format!("Cluster<M>::{layer} ")));
        let counts = numbers(line.ok_or("nothing was counted; add --features crabgrind/valgrind")?);
        Ok([counts[0], counts[1..].iter().sum()])
    };
    LAYERS.iter().map(of_layer).collect()
}

fn numbers(line: &str) -> Vec<f64> {
    line.split_whitespace().filter_map(|word| word.replace(',', "").parse().ok()).collect()
}

fn output(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.output();
    let output = output.map_err(|error| format!("cannot run {name}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{name} failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}
