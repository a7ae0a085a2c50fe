//! Counts the resources that a put uses, such as syncs, write calls and bytes. These counts depend
//! less on the machine than timings do, so benches/counters.txt holds a baseline that reveals a
//! regression in the change that causes it.
//!
//! ```text
//! cargo bench --features inside --bench versus -- --counters compare
//! cargo bench --features inside --bench versus -- --counters write   # after an intended change
//! ```

use crate::cluster::{Cluster, Kind};
use crate::loads::{puts, wait_ready};
use crate::{Options, harness, written_mb};
use std::collections::BTreeMap;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/counters.txt");
const PUTS: u64 = 60_000;
/// Number of times that the measurement is repeated. The lowest value of each counter is reported.
const ROUNDS: usize = 5;

/// Returns the factor by which a counter may vary between runs. Most counters need a wide margin,
/// because they depend on how many puts share an fsync, and that varies with other load on the
/// machine.
fn tolerance(name: &str) -> f64 {
    if name == "log-bytes" { 1.05 } else { 1.5 }
}

/// Counter values by name, summed over all members.
type Counts = BTreeMap<&'static str, f64>;

/// Cost per put, by cluster size and counter name.
type Costs = BTreeMap<(usize, String), f64>;

/// Measures the counters, and returns whether any of them has regressed from the baseline. If
/// `is_write` is set, overwrites the baseline first.
pub async fn run(options: &Options, is_write: bool) -> bool {
    let mut costs = Costs::new();
    for members in [1, 3] {
        let cluster = Cluster::start(Kind::Quorate, &options.quorate, members, false);
        wait_ready(&cluster).await;
        puts(&cluster, PUTS, |n| n).await;
        for _ in 0..ROUNDS {
            let before = counts(&cluster);
            puts(&cluster, PUTS, |n| n).await;
            for (name, after) in counts(&cluster) {
                let per_put = (after - before[name]) / PUTS as f64;
                let cost = costs.entry((members, name.to_string())).or_insert(f64::MAX);
                *cost = cost.min(per_put);
            }
        }
    }
    if is_write {
        let line = |((members, name), cost): (&(usize, String), &f64)| {
            format!("{members} {name} {cost:.4}\n")
        };
        let text: String = costs.iter().map(line).collect();
        std::fs::write(FILE, text).expect("benches/ is writable");
    }
    compare(&costs, &baseline())
}

/// Reads the baseline from benches/counters.txt.
fn baseline() -> Costs {
    let text = std::fs::read_to_string(FILE).expect("benches/counters.txt is there");
    let line = |line: &str| {
        let mut fields = line.split(' ');
        let mut next = || fields.next().expect("members, name and number in each line");
        let (members, name, cost) = (next(), next(), next());
        let key = (members.parse().expect("a number of members"), name.to_string());
        (key, cost.parse::<f64>().expect("a number"))
    };
    text.lines().map(line).collect()
}

fn compare(costs: &Costs, baseline: &Costs) -> bool {
    println!("\n== cost per put with 500 clients, summed over all members");
    println!("{:>7}  {:<18} {:>10} {:>10} {:>6}", "members", "counter", "baseline", "now", "ratio");
    let mut regressions = Vec::new();
    for ((members, name), now) in costs {
        let before = baseline.get(&(*members, name.clone()));
        let before =
            *before.expect("benches/counters.txt knows every counter after `--counters write`");
        if *now == 0.0 || before == 0.0 {
            println!("{members:>7}  {name:<18} not measured: the device has no counter");
            continue;
        }
        let ratio = now / before;
        println!("{members:>7}  {name:<18} {before:>10.4} {now:>10.4} {ratio:>6.2}");
        if ratio > tolerance(name) {
            regressions.push(format!("{name} with {members} member(s)"));
        }
    }
    if !regressions.is_empty() {
        println!("regressions against benches/counters.txt: {}", regressions.join(", "));
    }
    !regressions.is_empty()
}

fn counts(cluster: &Cluster) -> Counts {
    let mut counts = Counts::from([
        ("cpu-us", cluster.cpu_seconds() * 1e6),
        ("device-bytes", written_mb(cluster.dir()) * 1e6),
    ]);
    let mut add = |name, count: f64| *counts.entry(name).or_default() += count;
    for member in cluster.members() {
        let io = std::fs::read_to_string(format!("/proc/{}/io", member.pid())).unwrap_or_default();
        add("write-calls", field(&io, "syscw:"));
        add("waits", waits(member.pid()));
        let (_, metrics) =
            harness::http_get(&member.client(), "/metrics").expect("a running member");
        add("log-syncs", field(&metrics, "etcd_disk_wal_fsync_duration_seconds_count"));
        add("log-bytes", field(&metrics, "etcd_disk_wal_write_bytes_total"));
    }
    counts
}

/// Returns how often the threads of a process have gone to sleep.
pub fn waits(pid: u32) -> f64 {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a running member").flatten();
    let statuses =
        tasks.filter_map(|task| std::fs::read_to_string(task.path().join("status")).ok());
    statuses.map(|status| field(&status, "voluntary_ctxt_switches:")).sum()
}

/// Parses the number on the first line of `text` that starts with `name`.
fn field(text: &str, name: &str) -> f64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|rest| rest.trim().parse().ok()).unwrap_or_else(|| panic!("no {name}"))
}
