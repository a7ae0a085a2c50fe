//! Limits on disk space and memory.

use super::*;
use quorate_engine::core::effect::Effect;
use quorate_engine::workers::store::StoreJob;

fn put(cluster: &mut Cluster, id: NodeId, key: &str, bytes: usize) -> Result<Answer, Error> {
    cluster.write(id, ROOT, key, &"x".repeat(bytes))
}

#[test]
fn disk_space_is_reserved_for_writes_not_yet_checkpointed() {
    const RESERVE: u64 = 8 << 20;
    let mut cluster = Cluster::new(1, 1, |config| config.core.disk_reserve_bytes = RESERVE);
    let id = cluster.ids()[0];
    let disk = cluster.disk(id);
    let capacity = disk.used_bytes() + 2 * RESERVE;
    disk.set_capacity(Some(capacity));
    let fits = |n: &i32| put(&mut cluster, id, &format!("k{n:03}"), 100_000).is_ok();
    let taken = (0..500).take_while(fits).count();
    assert!((10..500).contains(&taken), "{taken} of 100 KB each into 8 MB");
    // Let the store checkpoint the accepted writes.
    cluster.run(3_000);
    let free = capacity - disk.used_bytes() + cluster.applier(id).store().reserve_file_bytes();
    assert!(free >= RESERVE / 4 * 3, "{free} left of a reserve of {RESERVE}");
}

/// After a restart, a member replays many log entries in one apply job. Each entry may dirty a
/// different page, so the job must be split to bound memory use.
#[test]
fn a_long_apply_job_is_split_to_bound_memory() {
    const KEYS: usize = 4_000;
    let mut cluster = Cluster::new(1, 1, |_| {});
    let id = cluster.ids()[0];
    let mut other = Cluster::new(1, 1, |config| config.store.cache_bytes = 1 << 20);
    let applied = |cluster: &Cluster| cluster.applier(id).meta(ROOT).expect("it is there").applied;
    let first = applied(&other).next();
    // Scatter the writes, so that adjacent keys are written far apart in time.
    let key = |n: usize| format!("{:05}", n * 1_237 % KEYS);
    for round in 0..2 {
        let value = format!("{round}").repeat(300);
        cluster.write_many(id, ROOT, KEYS, key, &value);
    }
    let last = applied(&cluster);
    let log = &cluster.member(id).log.wal;
    let entries = log.read(ROOT, first, last, usize::MAX).expect("all of it is there");
    let lane = &mut other.member_mut(id).state;
    lane.add(ApplyWorkerJob::Apply(ApplyJob { group: ROOT, entries }));
    let mut parts = 0;
    while lane.waiting() > 0 {
        let dirty = lane.applier.pressure().dirty_bytes;
        let effects = lane.step(0).expect("no faults");
        let grown = lane.applier.pressure().dirty_bytes.saturating_sub(dirty);
        assert!(grown < 512 << 10, "one step has added {grown} bytes");
        for effect in effects {
            match effect {
                Effect::Publish(_) => parts += 1,
                Effect::Store(StoreJob::Checkpoint(mut job)) => {
                    lane.add(ApplyWorkerJob::Saved(Box::new(job.run().expect("no faults"))));
                }
                _ => {}
            }
        }
    }
    assert!(parts > 5, "{parts} parts");
    assert_eq!(applied(&other), last);
    assert_eq!(other.applier(id).state_hash(ROOT), cluster.applier(id).state_hash(ROOT));
}

#[test]
fn pending_commands_count_against_the_quota() {
    let mut cluster = Cluster::settled(1, 1, |config| config.core.quota_bytes = 1_000_000);
    let (id, value) = (cluster.ids()[0], "x".repeat(100_000));
    let tokens: Vec<_> = (0..30).map(|n| cluster.put(id, ROOT, &format!("k{n}"), &value)).collect();
    assert_eq!(tokens.into_iter().filter(|token| cluster.wait(*token).is_ok()).count(), 9);
}
