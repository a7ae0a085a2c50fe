//! The clients inside a member process, and its side of the line protocol that `main.rs` describes. The members
//! on the engine and on the other Rust libraries share this file, so their loads cost the same.

use crate::Result;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// How long a group may go without applying a command from here, at the start and for a total.
const PATIENCE: Duration = Duration::from_secs(300);
/// Number of tasks that visit the groups concurrently.
pub const SETUP_TASKS: usize = 64;
/// A command of the key-value store is a key of this length, and then its value.
pub const KEY_BYTES: usize = 8;
/// The number of keys in all groups of the key-value store together.
const KEYS: u64 = 200_000;
/// Values are slices of a random text of this size, so that no store gains by compressing them together.
const TEXT_BYTES: usize = 4 << 20;

/// A member, as its clients see it. The groups are numbered from 0.
pub trait Member: Send + Sync + 'static {
    /// Waits until this member has applied the command, and returns the group's counter.
    fn propose(&self, group: usize, command: String) -> impl Future<Output = Option<u64>> + Send;

    /// Returns the size of a key's value in the key-value store, or 0, from a linearizable read.
    fn read(&self, _group: usize, _key: &str) -> impl Future<Output = Option<usize>> + Send {
        async { None }
    }

    fn leads(&self, group: usize) -> bool;
}

pub struct Arguments {
    pub dir: String,
    pub groups: usize,
    pub index: usize,
    pub addresses: Vec<String>,
    pub is_batched: bool,
    pub is_store: bool,
}

impl Arguments {
    pub fn parse(args: &[String]) -> Result<Arguments> {
        let [dir, groups, index, addresses @ ..] = args else {
            return Err("too few arguments".into());
        };
        Ok(Arguments {
            dir: dir.clone(),
            groups: groups.parse()?,
            index: index.parse()?,
            addresses: addresses.to_vec(),
            is_batched: std::env::var_os("UNBATCHED").is_none(),
            is_store: std::env::var_os("STORE").is_some(),
        })
    }
}

/// The command counts and latencies of one client, or of all clients of this member together.
#[derive(Default)]
struct Tally {
    acknowledged: u64,
    failed: u64,
    /// The latencies of the commands and reads that were answered in the measured period.
    latencies_us: Vec<u32>,
}

#[derive(Clone)]
struct Load {
    groups: Arc<[usize]>,
    bytes: usize,
    /// What commands are cut from.
    text: Arc<str>,
    is_store: bool,
    from: Instant,
    until: Instant,
}

/// Leaves Tokio's I/O driver disabled, because the clients do no I/O. With that driver, a single-threaded
/// runtime would need a system call for each response that wakes one of its tasks.
pub fn runtime() -> Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_time().build()?)
}

/// Obeys the driver until it closes the standard input.
pub fn serve(runtime: &Runtime, member: impl Member, arguments: &Arguments) -> Result<()> {
    let member = Arc::new(member);
    let mut groups: Arc<[usize]> = (0..arguments.groups).collect();
    let mut random = arguments.index as u64;
    let text: String = (0..TEXT_BYTES).map(|_| char::from(next(&mut random) as u8 / 2)).collect();
    let text: Arc<str> = text.into();
    println!("{}", runtime.block_on(total(&member, arguments.groups))?);

    for line in std::io::stdin().lines() {
        match line?.split(' ').collect::<Vec<_>>()[..] {
            ["run", bytes, clients, warmup_ms, measure_ms] => {
                let from = Instant::now() + Duration::from_millis(warmup_ms.parse()?);
                let until = from + Duration::from_millis(measure_ms.parse()?);
                let (groups, text, is_store) = (groups.clone(), text.clone(), arguments.is_store);
                let load = Load { groups, bytes: bytes.parse()?, text, is_store, from, until };

                let clients = run_clients(&member, load, arguments.index, clients.parse()?);
                let Tally { acknowledged, failed, mut latencies_us } = runtime.block_on(clients);
                latencies_us.sort_unstable();
                let p99 = latencies_us.get(latencies_us.len() * 99 / 100).unwrap_or(&0);
                println!("{} {acknowledged} {failed} {p99}", latencies_us.len());
            }
            ["led"] => {
                groups = (0..arguments.groups).filter(|group| member.leads(*group)).collect();
                println!("{}", groups.len());
            }
            ["total"] => println!("{}", runtime.block_on(total(&member, arguments.groups))?),
            _ => return Err("unknown request".into()),
        }
    }
    Ok(())
}

async fn run_clients(member: &Arc<impl Member>, load: Load, index: usize, clients: usize) -> Tally {
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let seed = (index << 32 | client) as u64;
        tasks.spawn(run_client(member.clone(), load.clone(), seed));
    }

    let mut sum = Tally::default();
    for tally in tasks.join_all().await {
        sum.acknowledged += tally.acknowledged;
        sum.failed += tally.failed;
        sum.latencies_us.extend(tally.latencies_us);
    }
    sum
}

fn next(random: &mut u64) -> u64 {
    *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    *random >> 33
}

/// Sends one request at a time, each to a pseudo-random group. In the key-value store, every second one reads
/// what the client has just written.
async fn run_client(member: Arc<impl Member>, load: Load, mut random: u64) -> Tally {
    let (mut tally, mut began) = (Tally::default(), Instant::now());
    let mut written: Option<(usize, String)> = None;

    while began < load.until {
        let is_answered = if let Some((group, key)) = written.take() {
            let bytes = member.read(group, &key).await;
            assert_ne!(bytes, Some(0), "a read misses an acknowledged write");
            bytes.is_some()
        } else {
            let number = next(&mut random) % KEYS;
            let group = load.groups[number as usize % load.groups.len()];
            let key = load.is_store.then(|| format!("{number:0KEY_BYTES$}"));
            let command = match &key {
                Some(key) => {
                    let at = next(&mut random) as usize % (TEXT_BYTES - load.bytes);
                    [key, &load.text[at..at + load.bytes]].concat()
                }
                None => load.text[..load.bytes].to_string(),
            };

            let is_applied = member.propose(group, command).await.is_some();
            tally.acknowledged += u64::from(is_applied);
            written = key.filter(|_| is_applied).map(|key| (group, key));
            is_applied
        };

        if !is_answered {
            tally.failed += 1;
            tokio::time::sleep(Duration::from_millis(10)).await;
            began = Instant::now();
            continue;
        }

        let now = Instant::now();
        if (load.from..load.until).contains(&now) {
            tally.latencies_us.push((now - began).as_micros() as u32);
        }
        began = now;
    }
    tally
}

/// Sums the groups' counters. An empty command reads one without changing it.
async fn total(member: &Arc<impl Member>, groups: usize) -> Result<u64> {
    let mut tasks = JoinSet::new();
    for first in 0..SETUP_TASKS {
        let member = member.clone();
        tasks.spawn(async move {
            let mut sum = 0;
            for group in (first..groups).step_by(SETUP_TASKS) {
                sum += counter(&*member, group).await?;
            }
            Some(sum)
        });
    }

    let sum: Option<u64> = tasks.join_all().await.into_iter().sum();
    Ok(sum.ok_or("a group applies no commands")?)
}

async fn counter(member: &impl Member, group: usize) -> Option<u64> {
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        if let Some(counter) = member.propose(group, String::new()).await {
            return Some(counter);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    None
}
