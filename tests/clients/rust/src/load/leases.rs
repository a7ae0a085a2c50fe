//! Keeps 100,000 leases alive across leader changes, then lets them expire and checks the timing.
//!
//! A lease expired early if a keep-alive response reports it as gone, or if it disappears from the
//! lease list too soon. Too soon means within one TTL of when the client sent its last acknowledged
//! keep-alive; the server cannot have restarted the TTL before that time.
//!
//! A lease expired late if it still exists one TTL plus `--bound` seconds after the last keep-alive
//! response.

use super::Options;
use super::cluster::{Cluster, mib};
use super::messages::*;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The first lease ID. Lease `i` has the ID `FIRST + i`.
const FIRST: i64 = 1_000_000;

#[derive(Clone, Copy)]
struct Kept {
    /// When the last acknowledged keep-alive or grant was sent. `answered` is when its response
    /// arrived.
    sent: Instant,
    answered: Instant,
}

struct Shared {
    kept: Mutex<Vec<Option<Kept>>>,
    early: AtomicU64,
    responses: AtomicU64,
    reopened: AtomicU64,
    stop: AtomicBool,
}

pub async fn run(cluster: Arc<Cluster>, options: &Options) -> bool {
    let count = options.number("count", 100_000) as usize;
    let ttl = options.number("ttl", 60);
    let connections = options.number("connections", 30) as usize;
    let kills = options.number("kills", 2);
    let seconds = options.number("seconds", ttl + 10);
    // `bound` is the longest allowed delay of a lease's expiry, in seconds. Its default grows with
    // the number of leases, because etcd and Quorate revoke only 1,000 expired leases per second.
    let bound = options.number("bound", count as u64 / 800 + 5);
    cluster.leader().await;
    let shared = Arc::new(Shared {
        kept: Mutex::new(vec![None; count]),
        early: AtomicU64::new(0),
        responses: AtomicU64::new(0),
        reopened: AtomicU64::new(0),
        stop: AtomicBool::new(false),
    });
    let idle = cluster.sample();
    let begun = Instant::now();

    let mut keepers = Vec::new();
    for s in 0..connections {
        let (cluster, shared) = (cluster.clone(), shared.clone());
        keepers.push(tokio::spawn(run_keep_alives(cluster, shared, s, connections, count, ttl)));
    }
    let next = Arc::new(AtomicU64::new(0));
    let mut granters = Vec::new();
    for g in 0..192 {
        let (next, shared, to) = (next.clone(), shared.clone(), channel(&cluster.address(g)));
        granters.push(tokio::spawn(async move {
            loop {
                let i = next.fetch_add(1, Ordering::Relaxed) as usize;
                if i >= count {
                    return 0u64;
                }
                let mut tries = 0;
                loop {
                    let sent = Instant::now();
                    let request = Grant { ttl: ttl as i64, id: FIRST + i as i64 };
                    match call::<_, Granted>(&to, GRANT, request, 10).await {
                        Ok(granted) => {
                            assert_eq!((granted.id, granted.ttl), (FIRST + i as i64, ttl as i64));
                            shared.kept.lock().unwrap()[i] = Some(Kept { sent, answered: Instant::now() });
                            break;
                        }
                        // If the response to an earlier attempt was lost, the retry finds that the
                        // lease already exists.
                        Err(status) if status.code() == tonic::Code::FailedPrecondition && tries > 0 => {
                            shared.kept.lock().unwrap()[i] = Some(Kept { sent, answered: Instant::now() });
                            break;
                        }
                        Err(status) => {
                            tries += 1;
                            assert!(tries < 20, "a grant fails: {status}");
                            tokio::time::sleep(Duration::from_millis(200)).await;
                        }
                    }
                }
            }
        }));
    }
    for granter in granters {
        granter.await.expect("a granter does not panic");
    }
    let granted = begun.elapsed();
    println!("{count} leases of {ttl} s granted in {:.1} s ({:.0} a second); RSS idle {}, now {}",
        granted.as_secs_f64(), count as f64 / granted.as_secs_f64(), mib(&idle), mib(&cluster.sample()));

    // Kill the leader repeatedly while the keep-alives run. By default this lasts longer than the
    // TTL, so a lease would expire if its keep-alives had no effect.
    let (asked, since) = (shared.responses.load(Ordering::Relaxed), Instant::now());
    for k in 1..=kills {
        let at = since + Duration::from_millis(seconds * 1000 * k / (kills + 1));
        while Instant::now() < at {
            cluster.sample();
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        let n = cluster.leader().await;
        println!("  {:5.1} s: kill -9 of the leader, m{n}", since.elapsed().as_secs_f64());
        cluster.kill_and_restart(n).await;
    }
    while since.elapsed() < Duration::from_secs(seconds) {
        cluster.sample();
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    let rate = (shared.responses.load(Ordering::Relaxed) - asked) as f64 / since.elapsed().as_secs_f64();
    let (there, _) = list(&cluster).await;
    let alive = there.len();
    shared.stop.store(true, Ordering::Relaxed);
    for keeper in keepers {
        keeper.await.expect("a keeper does not panic");
    }
    let stopped = Instant::now();
    println!("kept for {seconds} s over {kills} kills: {rate:.0} keepalives answered a second, {} streams opened anew; {alive} of {count} leases alive at the end",
        shared.reopened.load(Ordering::Relaxed));

    // The keep-alives have stopped. Poll the lease list until all leases have expired.
    let kept: Vec<Kept> = shared.kept.lock().unwrap().iter().map(|kept| kept.expect("all were granted")).collect();
    let ttl = Duration::from_secs(ttl);
    let mut open: BTreeSet<usize> = (0..count).collect();
    let mut late = Duration::ZERO;
    let mut soon = 0u64;
    let (mut first_gone, mut half_gone) = (None, None);
    while !open.is_empty() && stopped.elapsed() < ttl + Duration::from_secs(bound * 2) {
        let asked = Instant::now();
        let (there, answered) = list(&cluster).await;
        let gone: Vec<usize> = open.iter().copied().filter(|i| !there.contains(&(FIRST + *i as i64))).collect();
        for i in gone {
            open.remove(&i);
            first_gone.get_or_insert(answered - stopped);
            if answered < kept[i].sent + ttl {
                soon += 1;
            }
            // The lease disappeared at some time since the previous poll. Using the time of this
            // poll overestimates the delay by up to one poll interval.
            late = late.max(asked.saturating_duration_since(kept[i].answered + ttl));
        }
        if open.len() * 2 <= count {
            half_gone.get_or_insert(answered - stopped);
        }
        cluster.sample();
        tokio::time::sleep(Duration::from_millis(if open.len() == count { 1000 } else { 500 })).await;
    }
    let shown = |at: Option<Duration>| at.map_or("never".to_string(), |at| format!("{:.1} s", at.as_secs_f64()));
    println!("after the clients stopped: first gone after {}, half after {}, {} after {:.1} s; the latest {:.1} s beyond its time to live",
        shown(first_gone), shown(half_gone), if open.is_empty() { "all".to_string() } else { format!("{} still there", open.len()) },
        stopped.elapsed().as_secs_f64(), late.as_secs_f64());
    let early = shared.early.load(Ordering::Relaxed) + soon + (count - alive) as u64;
    println!("ended early {early}, beyond the bound of {bound} s {}; RSS largest {}",
        if late > Duration::from_secs(bound) || !open.is_empty() { "yes" } else { "none" }, mib(&cluster.rss_max()));
    early == 0 && open.is_empty() && late <= Duration::from_secs(bound)
}

/// Returns the IDs of all leases, and the time at which the response arrived.
async fn list(cluster: &Cluster) -> (BTreeSet<i64>, Instant) {
    let limit = Instant::now() + Duration::from_secs(30);
    loop {
        let to = channel(&cluster.address(cluster.leader().await));
        match call::<_, LeasesResponse>(&to, LEASES, LeasesRequest {}, 15).await {
            Ok(response) => return (response.leases.into_iter().map(|lease| lease.id).collect(), Instant::now()),
            Err(status) => assert!(Instant::now() < limit, "no list of leases: {status}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Renews every `step`-th lease, starting with lease number `s`. Each lease gets three keep-alives
/// per TTL.
async fn run_keep_alives(cluster: Arc<Cluster>, shared: Arc<Shared>, s: usize, step: usize, count: usize, ttl: u64) {
    let mine: Vec<usize> = (s..count).step_by(step).collect();
    let mut member = s;
    while !shared.stop.load(Ordering::Relaxed) {
        let to = channel(&cluster.address(member));
        member += 1;
        let (requests, receiver) = mpsc::channel::<KeepAlive>(256);
        let Ok(mut responses) = stream::<_, KeptAlive>(&to, KEEP_ALIVE, receiver).await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let sent: Arc<Mutex<Vec<Option<Instant>>>> = Arc::new(Mutex::new(vec![None; mine.len()]));
        let sender = tokio::spawn({
            let (sent, shared, mine) = (sent.clone(), shared.clone(), mine.clone());
            async move {
                let round = Duration::from_millis(ttl * 1000 / 3);
                let mut round_start = Instant::now();
                loop {
                    for (at, &i) in mine.iter().enumerate() {
                        // Pause after every 50 leases, to spread the keep-alives evenly over a
                        // third of the TTL.
                        if at % 50 == 0 {
                            let due = round_start + round.mul_f64(at as f64 / mine.len() as f64);
                            tokio::time::sleep_until(due.into()).await;
                        }
                        if shared.kept.lock().unwrap()[i].is_none() {
                            continue;
                        }
                        sent.lock().unwrap()[at] = Some(Instant::now());
                        if requests.send(KeepAlive { id: FIRST + i as i64 }).await.is_err() {
                            return;
                        }
                    }
                    round_start += round;
                }
            }
        });
        loop {
            match tokio::time::timeout(Duration::from_millis(500), responses.message()).await {
                _ if shared.stop.load(Ordering::Relaxed) => break,
                Err(_) => continue,
                Ok(Ok(Some(response))) => {
                    let i = (response.id - FIRST) as usize;
                    if response.ttl <= 0 {
                        shared.early.fetch_add(1, Ordering::Relaxed);
                        continue;
                    }
                    shared.responses.fetch_add(1, Ordering::Relaxed);
                    if let Some(sent) = sent.lock().unwrap()[i / step] {
                        shared.kept.lock().unwrap()[i] = Some(Kept { sent, answered: Instant::now() });
                    }
                }
                Ok(_) => break,
            }
        }
        sender.abort();
        if !shared.stop.load(Ordering::Relaxed) {
            shared.reopened.fetch_add(1, Ordering::Relaxed);
        }
    }
}
