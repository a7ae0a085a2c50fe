//! Tests a three-member cluster under `kill -9`, with a member that returns far behind, and without
//! a quorum. `kill -9` preserves the page cache, so these tests cover recovery but not fsync. The
//! simulator covers durability.

use crate::client::Client;
use crate::harness::{Cluster, runtime};
use quorate::api::proto::etcdserverpb as pb;
use quorate_test_support::wait::Wait;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Returns how many seconds to keep killing leaders. The default is short; set
/// `QUORATE_CHAOS_SECONDS=30` for a demonstration.
fn chaos_seconds() -> u64 {
    std::env::var("QUORATE_CHAOS_SECONDS").ok().and_then(|s| s.parse().ok()).unwrap_or(12)
}

/// Returns the index of the member that reports itself as the leader.
pub async fn leader(clients: &[Client]) -> Option<usize> {
    for (at, client) in clients.iter().enumerate() {
        if client.is_leader().await {
            return Some(at);
        }
    }
    None
}

#[test]
fn no_acknowledged_write_is_lost_while_leaders_are_killed() {
    let mut cluster = Cluster::start("chaos", 3, &["--snapshot-count=2000"]);
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime(), async {
        let clients = Client::of(&cluster);
        let stop = Arc::new(AtomicBool::new(false));
        let failures = Arc::new(AtomicU64::new(0));
        let mut writers = Vec::new();
        for writer in 0..8_u64 {
            let (clients, stop, failures) = (clients.clone(), stop.clone(), failures.clone());
            writers.push(tokio::task::spawn_local(async move {
                let mut acknowledged: Vec<(String, String, i64)> = Vec::new();
                let mut at = writer as usize;
                let mut number = 0_u64;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    let key = format!("chaos/{writer}/{number:06}");
                    let value = format!("{writer}-{number}");
                    match clients[at % clients.len()].put(&key, &value).await {
                        Ok(response) => {
                            let revision = response.header.map_or(0, |h| h.revision);
                            acknowledged.push((key, value, revision));
                        }
                        Err(_) => {
                            failures.fetch_add(1, Ordering::Relaxed);
                            at += 1;
                            tokio::time::sleep(Duration::from_millis(20)).await;
                        }
                    }
                }
                acknowledged
            }));
        }

        let begun = Instant::now();
        let mut kills = 0;
        while begun.elapsed() < Duration::from_secs(chaos_seconds()) {
            tokio::time::sleep(Duration::from_secs(3)).await;
            if let Some(at) = leader(&clients).await {
                cluster.members[at].kill();
                kills += 1;
                tokio::time::sleep(Duration::from_secs(2)).await;
                cluster.members[at].start();
            }
        }
        stop.store(true, Ordering::Relaxed);
        let mut acknowledged = Vec::new();
        for writer in writers {
            acknowledged.extend(writer.await.expect("a writer ends by itself"));
        }
        cluster.wait_ready();
        assert!(kills >= 2, "the leader was killed only {kills} times");
        assert!(acknowledged.len() > 100, "only {} writes", acknowledged.len());

        // No acknowledged write is lost, and no two writes share a revision.
        let newest = clients[0].all("chaos/").await.expect("a linearizable read");
        let revision = newest.header.map_or(0, |h| h.revision);
        let stored: BTreeMap<String, (String, i64)> = newest
            .kvs
            .iter()
            .map(|kv| {
                let text = |bytes: &bytes::Bytes| String::from_utf8_lossy(bytes).into_owned();
                (text(&kv.key), (text(&kv.value), kv.mod_revision))
            })
            .collect();
        let mut revisions = BTreeMap::new();
        for (key, value, revision) in &acknowledged {
            assert_eq!(stored.get(key), Some(&(value.clone(), *revision)), "{key} is lost");
            let earlier = revisions.insert(*revision, key.clone());
            assert_eq!(earlier, None, "revision {revision} was given twice");
        }
        // No revision is skipped: each one from the first to the last write belongs to a key.
        let mut all: Vec<i64> = newest.kvs.iter().map(|kv| kv.mod_revision).collect();
        all.sort_unstable();
        for pair in all.windows(2) {
            assert_eq!(pair[0] + 1, pair[1], "a revision is missing");
        }
        // All members have the same hash at the same revision.
        let mut hashes = Vec::new();
        for client in &clients {
            client.all("chaos/").await.expect("a linearizable read catches the member up");
            hashes.push(client.hash_kv(revision).await.expect("a hash").hash);
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
        println!(
            "{} acknowledged, {} failed, {kills} leaders killed, revision {revision}",
            acknowledged.len(),
            failures.load(Ordering::Relaxed)
        );
    });
}

#[test]
fn without_a_quorum_writes_fail_clearly_and_come_back_by_themselves() {
    let mut cluster = Cluster::start("quorum", 3, &[]);
    runtime().block_on(async {
        let client = Client::new(&cluster.members[0].client());
        client.put("q/before", "1").await.expect("a put with a quorum");
        cluster.members[1].kill();
        cluster.members[2].kill();
        let begun = Instant::now();
        let refused = client.put("q/lost", "2").await.expect_err("there is no quorum");
        assert!(begun.elapsed() < Duration::from_secs(9), "{:?}", begun.elapsed());
        assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused:?}");
        assert!(refused.message().starts_with("etcdserver: "), "{refused:?}");
        println!("a put without a quorum: {:?} after {:?}", refused.message(), begun.elapsed());
        let serializable =
            pb::RangeRequest { key: "q/before".into(), serializable: true, ..Default::default() };
        let read = client.range(serializable).await.expect("a serializable read goes on");
        assert_eq!(read.kvs.first().map(|kv| kv.value.as_ref()), Some(b"1".as_slice()));

        cluster.members[1].start();
        let put = async || client.put("q/after", "3").await.map_err(|error| format!("{error:?}"));
        Wait::seconds(20).until_async("service resumes", put).await;
    });
}

#[test]
fn a_member_far_behind_catches_up_by_snapshot_while_writes_go_on() {
    let count: u64 =
        std::env::var("QUORATE_CATCHUP_KEYS").ok().and_then(|s| s.parse().ok()).unwrap_or(20_000);
    let mut cluster = Cluster::start("catchup", 3, &["--snapshot-count=1000"]);
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime(), async {
        let clients = Client::of(&cluster);
        let leader_index = leader(&clients).await.expect("a leader");
        let lagging = (leader_index + 1) % 3;
        cluster.members[lagging].kill();
        // Batch 100 puts per txn, to fill the store with few Raft log entries.
        let value = "v".repeat(100);
        for chunk in 0..count / 100 {
            let puts = (0..100).map(|n| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                    key: format!("big/{chunk:06}/{n:03}").into(),
                    value: value.clone().into(),
                    ..Default::default()
                })),
            });
            let request = pb::TxnRequest { success: puts.collect(), ..Default::default() };
            clients[leader_index].txn(request).await.expect("a txn with a quorum");
        }
        // Write more entries than the leader keeps for slow followers, so that the stopped member
        // needs a Raft snapshot. The Raft log is trimmed only up to the second-newest checkpoint,
        // and checkpoints are a second apart. So spread the writes over several rounds.
        for round in 0..4 {
            let mut tasks = Vec::new();
            for writer in 0..32 {
                let client = clients[leader_index].clone();
                tasks.push(tokio::task::spawn_local(async move {
                    for n in 0..100 {
                        let key = format!("small/{round}/{writer}/{n}");
                        // A put with `prev_kv` shares its entry with no other.
                        let put = pb::PutRequest {
                            key: key.into(),
                            value: "x".into(),
                            prev_kv: true,
                            ..Default::default()
                        };
                        let request = Some(pb::request_op::Request::RequestPut(put));
                        let success = vec![pb::RequestOp { request }];
                        client
                            .txn(pb::TxnRequest { success, ..Default::default() })
                            .await
                            .expect("a put");
                    }
                }));
            }
            for task in tasks {
                task.await.expect("the writers end");
            }
            tokio::time::sleep(Duration::from_millis(1_200)).await;
        }
        let background_writes = tokio::task::spawn_local({
            let client = clients[leader_index].clone();
            async move {
                for n in 0..300 {
                    client.put(&format!("meanwhile/{n}"), "x").await.expect("a put");
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        });
        cluster.members[lagging].start();
        cluster.members[lagging].wait_until_serving();
        background_writes.await.expect("writes go on meanwhile");
        let newest = clients[lagging].all("meanwhile/").await.expect("a linearizable read");
        assert_eq!(newest.count, 300);
        let revision = newest.header.map_or(0, |h| h.revision);
        let here = clients[lagging].hash_kv(revision).await.expect("a hash");
        let there = clients[leader_index].hash_kv(revision).await.expect("a hash");
        assert_eq!(here.hash, there.hash);
        if crate::harness::is_quorate() {
            let log = cluster.members[lagging].log_text();
            assert!(log.contains("applied snapshot"), "no snapshot was needed: {log}");
        }
    });
}
