//! Tests that the numbers of threads change nothing that a client sees.

use crate::harness::{Cluster, http};
use quorate::api::proto::etcdserverpb as pb;
use quorate_test_support::grpc::Connection;
use std::time::Duration;
use tokio::task::JoinSet;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const ROUNDS: usize = 20;

#[tokio::test]
async fn keyspaces_that_several_threads_apply_keep_every_write() {
    const KEYSPACES: usize = 16;
    const CLIENTS: usize = 8 * KEYSPACES;
    let mut cluster = Cluster::prepare("apply-threads", 3, &[]);
    for (member, threads) in cluster.members.iter_mut().zip([1, 3, 8]) {
        member.add_flag(&format!("--apply-threads={threads}"));
        member.start();
    }
    cluster.wait_ready();
    for keyspace in 0..KEYSPACES {
        let create = format!(r#"{{"name":"k{keyspace}"}}"#);
        let made = http(&cluster.members[0].client(), "POST", "/v3/keyspace/create", &create);
        assert!(matches!(made, Ok((200, _))), "{made:?}");
    }
    let connect = async |cluster: &Cluster, member: usize| {
        Connection::open(&format!("http://{}", cluster.members[member].client()))
            .await
            .expect("a connection")
    };
    let mut writers = JoinSet::new();
    for client in 0..CLIENTS {
        let keyspace = format!("k{}", client % KEYSPACES);
        let connection = connect(&cluster, client % 3).await.for_keyspace(&keyspace);
        writers.spawn(async move {
            for round in 0..ROUNDS {
                let key = format!("{client:03}/{round:02}").into();
                let put = pb::PutRequest { key, ..Default::default() };
                // A new keyspace may not have reached this member yet.
                for attempt in 0.. {
                    let answer = connection.call::<_, pb::PutResponse>(PUT, &put).await;
                    let Err(error) = answer else { break };
                    assert!(attempt < 50, "{error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        });
    }
    writers.join_all().await;
    cluster.members.iter_mut().for_each(|member| member.kill());
    cluster.members.iter_mut().for_each(|member| member.start());
    cluster.wait_ready();
    let all = pb::RangeRequest { key: "0".into(), range_end: "9".into(), ..Default::default() };
    for (member, keyspace) in (0..3).flat_map(|m| (0..KEYSPACES).map(move |k| (m, k))) {
        let connection = connect(&cluster, member).await.for_keyspace(&format!("k{keyspace}"));
        let found: pb::RangeResponse = connection.call(RANGE, &all).await.expect("a range");
        let keys = |client| (0..ROUNDS).map(move |round| format!("{client:03}/{round:02}"));
        let expected = (keyspace..CLIENTS).step_by(KEYSPACES).flat_map(keys);
        assert!(found.kvs.into_iter().map(|kv| kv.key).eq(expected), "{member}, k{keyspace}");
    }
}

#[test]
fn a_wrong_number_of_threads_is_refused_before_any_file_is_created() {
    for (flag, problem) in [
        ("--apply-threads=65", "is too large: it must be at most 64"),
        ("--leader-priority=101", "is too large: it must be at most 100"),
        ("--apply-threads=-1", "is too small: it must be at least 0"),
    ] {
        let mut cluster = Cluster::prepare("threads-flag", 1, &[flag]);
        let member = &mut cluster.members[0];
        member.start();
        assert!(!member.wait_for_exit(Duration::from_secs(30)).success());
        let log = member.log_text();
        assert!(log.contains(&format!("{flag} {problem}")), "{log}");
        assert!(!member.data_dir.exists());
    }
}
