//! Measures the throughput of writes and gets at increasing numbers of clients, and compares it with etcd and
//! with the minimal server in `floor`.

use crate::cluster::{Cluster, Kind};
use crate::loads::{self, KEY_SPACE, Load, Metrics, VALUE_BYTES};
use crate::{Options, median, order, ratio, servers};
use std::path::PathBuf;

pub async fn run(options: &Options, members: usize, clients: &[usize], secure: bool) {
    let tls = if secure { ", clients with TLS" } else { "" };
    println!("\n== {members} member(s), {VALUE_BYTES} B values, {KEY_SPACE} keys, fsync on{tls}");
    println!(
        "{:<20} {:>7} | {:>9} {:>8} {:>8} {:>7} | {:>9} {:>8} {:>8} {:>7} | {:>6} {:>6} {:>6} {:>6} | {:>9} {:>8}",
        "load",
        "clients",
        "etcd/s",
        "p50 ms",
        "p99 ms",
        "cpu us",
        "quor/s",
        "p50 ms",
        "p99 ms",
        "cpu us",
        "x/s",
        "x p50",
        "x p99",
        "x cpu",
        "floor/s",
        "share"
    );
    let has_floor = members == 1 && !secure;
    let clusters = servers(options, members, secure, has_floor).await;
    let gets = [false, true].map(|serializable| Load::Get { serializable });

    for load in [Load::Update, Load::Put].into_iter().chain(gets) {
        // The minimal server, which is last, has neither txns nor watches.
        let count = clusters.len() - usize::from(has_floor && load == Load::Update);
        let clusters = &clusters[..count];
        for &clients in clients {
            report(load, clients, clusters, &run_rounds(options, clusters, load, clients).await);
        }
    }
}

/// Compares the write throughput of the Quorate binaries in `--builds`, for example before and after
/// a change.
pub async fn compare_builds(options: &Options) {
    for &members in &options.members {
        let start = |build: &PathBuf| Cluster::start(Kind::Quorate, build, members, false);
        let clusters: Vec<Cluster> = options.builds.iter().map(start).collect();
        for cluster in &clusters {
            loads::wait_ready(cluster).await;
        }
        let cases = |load| options.clients.iter().map(move |clients| (load, *clients));
        for (load, clients) in [Load::Update, Load::Put].into_iter().flat_map(cases) {
            let name = load.name();
            println!(
                "== {members} member(s), {clients} clients, {name}: 1/s, p50 ms, p99 ms, cpu us"
            );
            let all = run_rounds(options, &clusters, load, clients).await;
            for (build, rounds) in options.builds.iter().zip(all) {
                let Metrics { per_second, p50_ms, p99_ms, cpu_us } = medians(&rounds);
                let build = build.display();
                println!("{per_second:>9.0} {p50_ms:>8.2} {p99_ms:>8.2} {cpu_us:>7.1}  {build}");
            }
        }
    }
}

/// Runs `load` on the clusters in alternating order. Returns each cluster's results per round.
async fn run_rounds(
    options: &Options,
    clusters: &[Cluster],
    load: Load,
    clients: usize,
) -> Vec<Vec<Metrics>> {
    let mut all = vec![Vec::new(); clusters.len()];
    for round in 0..options.rounds {
        for at in order(clusters.len(), round) {
            all[at].push(loads::run(&clusters[at], load, clients, options.seconds).await);
        }
    }
    all
}

fn medians(rounds: &[Metrics]) -> Metrics {
    let of = |pick: fn(&Metrics) -> f64| median(rounds.iter().map(pick).collect());
    Metrics {
        per_second: of(|f| f.per_second),
        p50_ms: of(|f| f.p50_ms),
        p99_ms: of(|f| f.p99_ms),
        cpu_us: of(|f| f.cpu_us),
    }
}

fn report(load: Load, clients: usize, clusters: &[Cluster], all: &[Vec<Metrics>]) {
    let of = |kind: Kind| {
        let at = clusters.iter().position(|cluster| cluster.kind == kind);
        at.map_or(&[][..], |at| &all[at])
    };
    let (etcd, quorate, floor) = (of(Kind::Etcd), of(Kind::Quorate), of(Kind::Floor));
    print!("{:<20} {clients:>7} |", load.name());
    for Metrics { per_second, p50_ms, p99_ms, cpu_us } in [medians(etcd), medians(quorate)] {
        print!(" {per_second:>9.0} {p50_ms:>8.2} {p99_ms:>8.2} {cpu_us:>7.1} |");
    }
    println!(
        " {:>6.2} {:>6.2} {:>6.2} {:>6.2} | {:>9.0} {:>8.2}",
        ratio(quorate, etcd, |f| f.per_second),
        ratio(quorate, etcd, |f| f.p50_ms),
        ratio(quorate, etcd, |f| f.p99_ms),
        ratio(quorate, etcd, |f| f.cpu_us),
        medians(floor).per_second,
        ratio(quorate, floor, |f| f.per_second),
    );
}
