//! Measures the CPU time that each thread of a member spends on a put, with one keyspace and with many.
//! The busiest thread that cannot be multiplied limits a member of any size.

use crate::cluster::{Cluster, Kind};
use crate::harness::Member;
use crate::keyspaces::{clients, connect, create, name, round_robin_puts};
use crate::loads::wait_ready;
use crate::{Options, builds};
use std::collections::BTreeMap;

const KEYSPACES: u64 = 100;
const CLIENTS: u64 = 1_000;
const CONNECTIONS: u64 = 10;

/// The CPU time in nanoseconds and the number of waits of each thread, by its name and ID.
type Threads = BTreeMap<(String, String), (u64, u64)>;

fn threads(member: &Member) -> Threads {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", member.pid()));
    let of_task = |task: std::fs::DirEntry| {
        let read = |file| std::fs::read_to_string(task.path().join(file)).ok();
        let nanoseconds = read("schedstat")?.split(' ').next()?.parse().ok()?;
        let status = read("status")?;
        let waits = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"))?;
        let key = (read("comm")?.trim().to_owned(), task.file_name().into_string().ok()?);
        Some((key, (nanoseconds, waits.trim().parse().ok()?)))
    };
    tasks.expect("a running member").flatten().filter_map(of_task).collect()
}

/// Runs the load on three members, once for each of `counts`, which are values of
/// `--apply-threads`.
pub async fn run(options: &Options, counts: &[usize]) {
    println!(
        "| build | threads | keyspaces | puts/s | the busiest member's threads: µs of CPU per put (waits per 1,000 puts) |"
    );
    println!("|---|---|---|---|---|");
    for (build, count) in counts.iter().flat_map(|n| builds(options).iter().map(move |it| (it, n)))
    {
        // A release without these flags runs with its defaults.
        let help = std::process::Command::new(build).arg("--help").output().expect("the server");
        let help = String::from_utf8_lossy(&help.stdout);
        let known = ["--apply-threads"].into_iter().filter(|it| help.contains(it));
        let flags = Vec::from_iter(known.map(|flag| format!("{flag}={count}")));
        let flags = &Vec::from_iter(flags.iter().map(String::as_str));
        let cluster = Cluster::start_with(Kind::Quorate, build, 3, false, flags);
        wait_ready(&cluster).await;
        let member = connect(&cluster, 0).await;
        for number in 0..KEYSPACES {
            create(&member, &name(number), 0).await;
        }
        for keyspaces in [1, KEYSPACES] {
            let clients = clients(&cluster, CLIENTS, CONNECTIONS, keyspaces).await;
            let before: Vec<Threads> = cluster.members().iter().map(threads).collect();
            let rate = round_robin_puts(clients, CLIENTS as usize, options.seconds).await;
            let used = cluster.members().iter().zip(before).map(|(member, before)| {
                let mut after = threads(member);
                for (thread, (nanoseconds, waits)) in &mut after {
                    let earlier = before.get(thread).copied().unwrap_or_default();
                    (*nanoseconds, *waits) = (*nanoseconds - earlier.0, *waits - earlier.1);
                }
                after
            });
            let busiest = used.max_by_key(|it| it.values().map(|used| used.0).sum::<u64>());
            let thousands = rate * options.seconds / 1e3;
            let each =
                busiest.into_iter().flatten().filter_map(|((name, _), (nanoseconds, waits))| {
                    let us = nanoseconds as f64 / thousands / 1e6;
                    (us >= 0.05)
                        .then(|| format!("{name} {us:.1} ({:.0})", waits as f64 / thousands))
                });
            let (build, each) = (build.display(), Vec::from_iter(each).join(", "));
            println!("| {build} | {count} | {keyspaces} | {rate:.0} | {each} |");
        }
    }
}
