//! A member whose WAL hangs serves its clients, but nothing may count on it.

use super::{get, hang, kv, roles, write};
use crate::client::{Client, refused};
use crate::harness::{Cluster, http_get, runtime};
use crate::keyspaces::{ctl, ctl_until, ok, tool};
use quorate_requires::requires;
use quorate_test_support::wait::{self, Wait};
use tonic::Code;

#[requires(strace)]
#[test]
fn a_member_with_a_hung_wal_fails_every_health_check_and_safety_check() {
    let cluster = Cluster::start("outage-health", 3, &[]);
    ok(&cluster.members[0], &["keyspace", "create", "team"]);

    runtime().block_on(async {
        let [leader, hung, healthy] = roles(&cluster).await.map(|at| &cluster.members[at]);
        let id = async |member: &crate::harness::Member| {
            let status = Client::new(&member.client()).status().await.expect("a status");
            status.header.expect("a header").member_id
        };
        let (hung_id, healthy_id) = (id(hung).await, id(healthy).await);

        // A change of the membership is refused anyway in the first seconds of a connection.
        tokio::time::sleep(std::time::Duration::from_secs(6)).await;
        let tracer = hang(hung, "fsync,fdatasync");
        write(leader, &[], "k").await;

        let status = |path| http_get(&hung.client(), path).expect("an answer");
        Wait::seconds(20).until("the member is not ready", || status("/readyz").0 == 503);
        assert!(status("/health").1.contains("does not count towards the quorum"));
        assert_eq!(status("/livez").0, 200, "a restart would not help");
        assert_ne!(ctl(hung, &["endpoint", "health"]).code, 0);
        let peer_port = format!("--endpoints=127.0.0.1:{}", hung.peer_port);
        assert_ne!(tool("quoratectl", &[&peer_port, "endpoint", "health"]).code, 0);

        let series = format!("quorate_member_counts_towards_quorum{{Remote=\"{hung_id:x}\"}} 0");
        wait::until("the leader knows", || {
            http_get(&leader.client(), "/metrics").unwrap().1.contains(&series)
        });
        let metrics = http_get(&leader.client(), "/metrics").expect("a page").1;
        assert!(metrics.contains(r#"{keyspace="team",state="under-replicated"} 1"#));
        assert!(ctl(leader, &["diagnose"]).stdout.contains("does not count towards the quorum"));

        let removal = Client::new(&leader.client()).remove(healthy_id).await;
        refused(removal, Code::Unavailable, "etcdserver: unhealthy cluster");
        write(hung, &[], "k").await;
        kv(hung).range(get("k")).await.expect("its clients are served");

        drop(tracer);
        ctl_until(hung, &["endpoint", "health"], |ran| ran.code == 0);
    });
}
