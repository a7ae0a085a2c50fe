//! Tests that the number of apply threads changes nothing that a client sees.

use crate::client::Client;
use crate::harness::Cluster;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const WRITERS: usize = 32;
const ROUNDS: usize = 20;

/// A value of 16 kB that compresses well. Many have the same length, so they are easy to confuse.
fn value(writer: usize, round: usize) -> String {
    format!("round {round:02} of {writer:02}; ").repeat(1_000)
}

#[tokio::test]
async fn values_that_idle_threads_compress_are_stored_under_their_own_keys() {
    let mut cluster = Cluster::prepare("apply-threads", 3, &[]);
    for (member, threads) in cluster.members.iter_mut().zip([1, 2, 4]) {
        member.add_flag(&format!("--apply-threads={threads}"));
        member.start();
    }
    cluster.wait_ready();
    let (clients, mut writers) = (Arc::new(Client::of(&cluster)), JoinSet::new());
    for writer in 0..WRITERS {
        let clients = clients.clone();
        writers.spawn(async move {
            for round in 0..ROUNDS {
                let key = format!("k/{writer:02}/{round:02}");
                // A busy machine may cause an election.
                for attempt in 0.. {
                    let Err(error) = clients[writer % 3].put(&key, &value(writer, round)).await
                    else {
                        break;
                    };
                    assert!(attempt < 5, "{error}");
                }
            }
        });
    }
    writers.join_all().await;
    // A restarted member replays many entries at once, so most of them wait for earlier ones.
    cluster.members[2].kill();
    cluster.members[2].start();
    cluster.wait_ready();
    for client in Client::of(&cluster) {
        for writer in 0..WRITERS {
            let found = client.all(&format!("k/{writer:02}/")).await.expect("a range").kvs;
            let expected = (0..ROUNDS).map(|round| value(writer, round));
            assert!(found.into_iter().map(|kv| kv.value).eq(expected), "writer {writer}");
        }
    }
}

#[test]
fn too_many_apply_threads_are_refused_before_any_file_is_created() {
    let mut cluster = Cluster::prepare("apply-threads-flag", 1, &["--apply-threads=65"]);
    let member = &mut cluster.members[0];
    member.start();
    assert!(!member.wait_for_exit(Duration::from_secs(30)).success());
    let log = member.log_text();
    assert!(log.contains("--apply-threads=65 is too large: it must be at most 64"), "{log}");
    assert!(!member.data_dir.exists());
}
