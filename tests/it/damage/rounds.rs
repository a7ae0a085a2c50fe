//! Rounds of random damage to a cluster under writes. `QUORATE_DAMAGE_ROUNDS` sets the number of
//! rounds for each kind of damage; run with `--nocapture` to see the table of outcomes.

use super::{FLAGS, segments, store};
use crate::client::Client;
use crate::harness::{Cluster, Member, runtime, wait_serving};
use crate::keyspaces::{ctl, ok, wait_for_output};
use quorate_raft::types::prng::Prng;
use quorate_test_support::wait;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const BLOCK: usize = 4096;
/// The part of each end of a WAL segment that is searched for written blocks.
const SEGMENT_END_BYTES: u64 = 2 << 20;
/// The number of rounds after which a new cluster is started, to keep the checks quick.
const ROUNDS_PER_CLUSTER: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    BitFlip,
    CopiedBlock,
    RevertedBlock,
}

/// The blocks of a member's store or WAL that are not all zeros, by file and offset.
type Blocks = BTreeMap<(PathBuf, u64), Vec<u8>>;

fn blocks(member: &Member, in_wal: bool) -> Blocks {
    let mut blocks = Blocks::new();
    for path in if in_wal { segments(member) } else { vec![store(member)] } {
        let Ok(file) = std::fs::File::open(&path) else { continue };
        let length = file.metadata().expect("a file").len();
        let is_near_end = |at: &u64| *at < SEGMENT_END_BYTES || length - at <= SEGMENT_END_BYTES;
        for at in (0..length).step_by(BLOCK).filter(|at| !in_wal || is_near_end(at)) {
            let mut block = vec![0; BLOCK];
            if file.read_exact_at(&mut block, at).is_ok() && block != [0; BLOCK] {
                blocks.insert((path.clone(), at), block);
            }
        }
    }
    blocks
}

/// Splits the member's blocks into `parts` equal ranges, and damages one block in range `part`.
fn damage(
    now: &Blocks,
    earlier: &Blocks,
    kind: Kind,
    (part, parts): (usize, usize),
    rng: &mut Prng,
) {
    let mut places: Vec<_> = now.keys().collect();
    places.retain(|it| kind != Kind::RevertedBlock || earlier.get(it) != now.get(it));
    assert!(!places.is_empty(), "nothing was written");
    let (from, to) = (places.len() * part / parts, places.len() * (part + 1) / parts);
    let place = places[from + rng.below((to - from).max(1) as u64) as usize];
    let mut block = now[place].clone();
    match kind {
        Kind::BitFlip => block[rng.below(BLOCK as u64) as usize] ^= 1 << rng.below(8),
        Kind::CopiedBlock => {
            let others: Vec<_> = now.values().filter(|it| **it != block).collect();
            block = others[rng.below(others.len() as u64) as usize].clone();
        }
        Kind::RevertedBlock => block = earlier.get(place).cloned().unwrap_or(vec![0; BLOCK]),
    }
    let file = std::fs::File::options().write(true).open(&place.0).expect("a file");
    file.write_all_at(&block, place.1).expect("a write");
}

/// Writes until `is_done`, and records the acknowledged keys.
fn write(endpoints: &[String], acknowledged: &Mutex<Vec<String>>, is_done: &AtomicBool) {
    runtime().block_on(async {
        let clients: Vec<Client> = endpoints.iter().map(|it| Client::new(it)).collect();
        for n in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let key = format!("key/{n:07}");
            let value = key.repeat(60);
            let put = clients[n % clients.len()].put(&key, &value);
            if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_millis(500), put).await {
                acknowledged.lock().expect("a lock").push(key);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
}

fn wait_for_writes(acknowledged: &Mutex<Vec<String>>, count: usize) {
    let written = || acknowledged.lock().expect("a lock").len();
    let goal = written() + count;
    wait::until("the cluster accepts writes", || written() >= goal);
}

/// Checks that the member has every acknowledged key, and no wrong value.
fn check(member: &Member, acknowledged: &Mutex<Vec<String>>) {
    let expected = acknowledged.lock().expect("a lock").clone();
    member.wait_until_serving();
    let all = runtime().block_on(async { Client::new(&member.client()).all("key/").await });
    let kvs = all.unwrap_or_else(|error| panic!("{error}\n{}", member.log_text())).kvs;
    assert!(kvs.iter().all(|it| it.value == it.key.repeat(60)), "a wrong value");
    for key in expected {
        assert!(kvs.binary_search_by(|it| it.key[..].cmp(key.as_bytes())).is_ok(), "{key} is lost");
    }
}

/// Waits until the members serve again. Replaces any that refuses to start, and returns the outcome.
fn recover(cluster: &mut Cluster, log_lengths: &[usize]) -> &'static str {
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut refused = Vec::new();
    for (at, member) in cluster.members.iter_mut().enumerate() {
        while wait_serving(&member.client(), Duration::from_millis(100)).is_err() {
            assert!(Instant::now() < deadline, "{}", member.log_text());
            if member.exits_within(Duration::from_millis(10)).is_some() {
                eprintln!("{}", member.log_text().lines().last().unwrap_or_default());
                refused.push(at);
                break;
            }
        }
    }
    for &at in &refused {
        let (lost, healthy) = (&cluster.members[at], &cluster.members[(at + 1) % 3]);
        let urls = format!("--peer-urls={}", lost.peer_url());
        wait_for_output(healthy, &["member", "replace", &lost.name, &urls], "ETCD_NAME");
        let lost = &mut cluster.members[at];
        std::fs::remove_dir_all(&lost.data_dir).expect("a directory");
        lost.set_flag("--initial-cluster-state", "existing");
        lost.start();
        lost.wait_until_serving();
    }
    let scrub = ctl(&cluster.members[0], &["scrub", "--cluster"]);
    let logs: String = cluster
        .members
        .iter()
        .zip(log_lengths)
        .map(|(it, from)| it.log_text().split_off(*from))
        .collect();
    assert_eq!(scrub.code, 0, "{scrub:?}\n{logs}");
    match (
        refused.is_empty(),
        logs.contains("Check the disk") || logs.contains("fail their checksums"),
    ) {
        (false, _) => "refused to start; replaced",
        (true, true) => "repaired",
        (true, false) => "no damage reported",
    }
}

#[test]
fn no_acknowledged_write_is_lost_to_random_damage() {
    let rounds =
        std::env::var("QUORATE_DAMAGE_ROUNDS").map_or(1, |it| it.parse().expect("a number"));
    let kinds = [Kind::BitFlip, Kind::CopiedBlock, Kind::RevertedBlock];
    let plan: Vec<_> = (0..3 * rounds).map(|n| (kinds[n % 3], n % 2 == 1, n % 4 >= 2)).collect();
    let (mut rng, mut outcomes) = (Prng::new(1), BTreeMap::new());
    for plan in plan.chunks(ROUNDS_PER_CLUSTER) {
        let mut cluster =
            Cluster::start("damage-rounds", 3, &[&FLAGS[..], &["--snapshot-count=40"]].concat());
        cluster.members.iter().for_each(|it| it.wait_for_log(&["raised the cluster version"]));
        ok(&cluster.members[0], &["put", "first", "value"]);
        let endpoints: Vec<String> = cluster.members.iter().map(Member::client).collect();
        let (acknowledged, is_done) = (Mutex::default(), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| write(&endpoints, &acknowledged, &is_done));
            let _stop_writer = SetOnDrop(&is_done);
            wait_for_writes(&acknowledged, 100);
            for &(kind, in_wal, on_all) in plan {
                let victims = if on_all { vec![0, 1, 2] } else { vec![rng.below(3) as usize] };
                let earlier: Vec<Blocks> =
                    victims.iter().map(|at| blocks(&cluster.members[*at], in_wal)).collect();
                wait_for_writes(&acknowledged, 100);
                victims.iter().for_each(|at| cluster.members[*at].kill());
                let log_lengths: Vec<usize> =
                    cluster.members.iter().map(|it| it.log_text().len()).collect();
                for (part, at) in victims.iter().enumerate() {
                    let member = &mut cluster.members[*at];
                    damage(
                        &blocks(member, in_wal),
                        &earlier[part],
                        kind,
                        (part, victims.len()),
                        &mut rng,
                    );
                    member.start();
                }
                let outcome = recover(&mut cluster, &log_lengths);
                cluster.members.iter().for_each(|member| check(member, &acknowledged));
                *outcomes.entry((kind, in_wal, victims.len(), outcome)).or_insert(0) += 1;
            }
        });
    }
    for ((kind, in_wal, members, outcome), count) in outcomes {
        println!(
            "{kind:?}, {}, on {members}: {count} {outcome}",
            if in_wal { "WAL" } else { "store" }
        );
    }
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
