//! One member process of the Quorate cluster, which also runs a third of the benchmark's clients.
//! `main.rs` describes the line protocol that controls it.

use crate::Result;
use crate::counter::Counter;
use quorate_engine::{Config, Error, Group, InMemory, Node, RequestError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long the creation of the groups may take.
const SETUP_LIMIT: Duration = Duration::from_secs(300);
/// Number of tasks that create groups concurrently.
const SETUP_TASKS: usize = 64;

type Groups = Arc<[Group<InMemory<Counter>>]>;

/// The command counts and latencies of one client, or of all clients of this member together.
#[derive(Default)]
struct Tally {
    acknowledged: u64,
    failed: u64,
    /// The latencies of the commands that were acknowledged in the measured period.
    latencies_us: Vec<u32>,
}

pub fn run(args: &[String]) -> Result<()> {
    let [dir, groups, index, addresses @ ..] = args else { return Err("too few arguments".into()) };
    let (count, index): (usize, usize) = (groups.parse()?, index.parse()?);
    let urls: Vec<String> = addresses.iter().map(|address| format!("http://{address}")).collect();
    // Leave Tokio's I/O driver disabled, because the clients do no I/O. With that driver, a
    // single-threaded runtime would need a system call for each response that wakes one of its
    // tasks.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let node = runtime.block_on(Node::start(Config::new("bench", dir, &urls[index], &urls)))?;
    let groups = runtime.block_on(open_groups(&node, count, index == 0))?;
    println!("0");
    for line in std::io::stdin().lines() {
        match line?.split(' ').collect::<Vec<_>>()[..] {
            ["run", bytes, clients, warmup_ms, measure_ms] => {
                let from = Instant::now() + Duration::from_millis(warmup_ms.parse()?);
                let until = from + Duration::from_millis(measure_ms.parse()?);
                let load = load(&groups, index, bytes.parse()?, clients.parse()?, from, until);
                let Tally { acknowledged, failed, mut latencies_us } = runtime.block_on(load);
                latencies_us.sort_unstable();
                let p99 = latencies_us.get(latencies_us.len() * 99 / 100).unwrap_or(&0);
                println!("{} {acknowledged} {failed} {p99}", latencies_us.len());
            }
            ["total"] => println!("{}", runtime.block_on(total(&groups))?),
            _ => return Err("unknown request".into()),
        }
    }
    Ok(())
}

/// Waits until every group exists and has applied an empty command from this member.
async fn open_groups(
    node: &Node<InMemory<Counter>>,
    count: usize,
    creates: bool,
) -> Result<Groups> {
    let (deadline, mut tasks) = (Instant::now() + SETUP_LIMIT, JoinSet::new());
    for first in 0..SETUP_TASKS {
        let node = node.clone();
        tasks.spawn(async move {
            let mut groups = Vec::new();
            for name in (first..count).step_by(SETUP_TASKS).map(|number| format!("g{number}")) {
                groups.push(loop {
                    match open_group(&node, &name, creates).await {
                        Err(error) if Instant::now() < deadline && is_early(&error) => {
                            tokio::time::sleep(Duration::from_millis(50)).await;
                        }
                        result => break result,
                    }
                });
            }
            groups
        });
    }
    Ok(tasks.join_all().await.into_iter().flatten().collect::<std::result::Result<_, _>>()?)
}

fn is_early(error: &RequestError) -> bool {
    error.is_transient() || *error == Error::GroupNotFound.into()
}

async fn open_group(
    node: &Node<InMemory<Counter>>,
    name: &str,
    creates: bool,
) -> std::result::Result<Group<InMemory<Counter>>, RequestError> {
    if creates {
        node.create_group(name).await?;
    }
    let group = node.group(name).await?;
    group.propose(String::new()).await?;
    Ok(group)
}

/// Runs closed-loop clients until `until`. Each sends every command to a pseudo-random group.
async fn load(
    groups: &Groups,
    index: usize,
    bytes: usize,
    clients: usize,
    from: Instant,
    until: Instant,
) -> Tally {
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let (groups, command) = (groups.clone(), "x".repeat(bytes));
        let mut random = (index * clients + client) as u64;
        tasks.spawn(async move {
            let (mut tally, mut began) = (Tally::default(), Instant::now());
            while began < until {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let group = &groups[(random >> 33) as usize % groups.len()];
                let is_acknowledged = group.propose(command.clone()).await.is_ok();
                let now = Instant::now();
                if is_acknowledged {
                    tally.acknowledged += 1;
                    if (from..until).contains(&now) {
                        tally.latencies_us.push((now - began).as_micros() as u32);
                    }
                    began = now;
                } else {
                    tally.failed += 1;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    began = Instant::now();
                }
            }
            tally
        });
    }
    tasks.join_all().await.into_iter().fold(Tally::default(), |mut sum, tally| {
        sum.acknowledged += tally.acknowledged;
        sum.failed += tally.failed;
        sum.latencies_us.extend(tally.latencies_us);
        sum
    })
}

/// Sums the groups' counters with linearizable reads.
async fn total(groups: &Groups) -> Result<u64> {
    let mut tasks = JoinSet::new();
    for first in 0..SETUP_TASKS {
        let groups = groups.clone();
        tasks.spawn(async move {
            let mut sum = 0;
            for group in groups.iter().skip(first).step_by(SETUP_TASKS) {
                sum += group.read().await?.read(|counter| counter.0);
            }
            Ok::<u64, RequestError>(sum)
        });
    }
    Ok(tasks.join_all().await.into_iter().sum::<std::result::Result<u64, _>>()?)
}
