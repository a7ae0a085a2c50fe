//! What a put costs in things that can be counted. They depend less on the machine than seconds do, so they
//! stand in a file, and a change that makes puts dearer is seen where it is made.
//!
//!   cargo bench --features inside --bench versus -- --counters compare
//!   cargo bench --features inside --bench versus -- --counters write      # after a change that was meant

use crate::cluster::{Cluster, Kind};
use crate::loads::{puts, wait_ready};
use crate::{Options, harness, written_mb};
use std::collections::BTreeMap;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/counters.txt");
const PUTS: u64 = 60_000;
/// Of these the cheapest counts.
const ROUNDS: usize = 5;

/// By how much a counter differs from one run to the next. Most hang on how many puts share a sync, and
/// that on what else the machine does.
fn noise(name: &str) -> f64 {
    if name == "log-bytes" { 1.05 } else { 1.5 }
}

/// Counts of one kind, of all members together.
type Counts = BTreeMap<&'static str, f64>;

/// Everything that was counted, by the number of members and the counter's name.
type Costs = BTreeMap<(usize, String), f64>;

/// Returns whether something has become dearer than the file says.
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
    compare(&costs, &known())
}

/// What the file says.
fn known() -> Costs {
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

fn compare(costs: &Costs, known: &Costs) -> bool {
    println!("\n== for each put, by 500 clients, all members together");
    println!("{:>7}  {:<18} {:>10} {:>10} {:>6}", "members", "of", "file", "now", "x");
    let mut dearer = Vec::new();
    for ((members, name), now) in costs {
        let before = known.get(&(*members, name.clone()));
        let before =
            *before.expect("benches/counters.txt knows every counter after `--counters write`");
        if *now == 0.0 || before == 0.0 {
            println!("{members:>7}  {name:<18} not measured: its device has no count");
            continue;
        }
        let ratio = now / before;
        println!("{members:>7}  {name:<18} {before:>10.4} {now:>10.4} {ratio:>6.2}");
        if ratio > noise(name) {
            dearer.push(format!("{name} with {members}"));
        }
    }
    if !dearer.is_empty() {
        println!("dearer than the file says: {}", dearer.join(", "));
    }
    !dearer.is_empty()
}

fn counts(cluster: &Cluster) -> Counts {
    let mut counts = Counts::from([
        ("cpu-us", cluster.cpu_seconds() * 1e6),
        ("device-bytes", written_mb(cluster.folder()) * 1e6),
    ]);
    let mut add = |name, count: f64| *counts.entry(name).or_default() += count;
    for member in cluster.members() {
        let proc = format!("/proc/{}", member.pid());
        let io = std::fs::read_to_string(format!("{proc}/io")).unwrap_or_default();
        add("write-calls", field(&io, "syscw:"));
        for task in std::fs::read_dir(format!("{proc}/task")).expect("a running member").flatten() {
            let status = std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
            add("waits", field(&status, "voluntary_ctxt_switches:"));
        }
        let (_, metrics) =
            harness::http_get(&member.client(), "/metrics").expect("a running member");
        add("log-syncs", field(&metrics, "etcd_disk_wal_fsync_duration_seconds_count"));
        add("log-bytes", field(&metrics, "etcd_disk_wal_write_bytes_total"));
    }
    counts
}

/// The number that follows `name` at a line's beginning.
fn field(text: &str, name: &str) -> f64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|rest| rest.trim().parse().ok()).unwrap_or_else(|| panic!("no {name}"))
}
