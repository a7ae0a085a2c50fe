//! Tests that one event in a cluster is counted as often as etcd counts it. Dashboards and alerts
//! sum these counters over the members, and compare them with thresholds.

use crate::harness::{Cluster, Member, http, http_get, is_quorate};
use quorate_test_support::wait;
use serde_json::{Value, json};

/// Long enough that a busy machine causes no election.
const FLAGS: [&str; 1] = ["--election-timeout=3000"];

fn call(member: &Member, path: &str, request: Value) -> Value {
    let answer = http(&member.client(), "POST", &format!("/v3/{path}"), &request.to_string());
    let (status, body) = answer.expect("an answer");
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).expect("JSON")
}

/// Returns the sum of all series of a metric.
fn count(member: &Member, metric: &str) -> u64 {
    let (_, page) = http_get(&member.client(), "/metrics").expect("a page");
    let series = page.lines().filter(|line| line.split([' ', '{']).next() == Some(metric));
    series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

fn leads(member: &Member) -> bool {
    count(member, "etcd_server_is_leader") == 1
}

#[test]
fn a_change_of_leader_counts_once_on_each_member() {
    let cluster = Cluster::start("count-leaders", 3, &FLAGS);
    let changes = |member| count(member, "etcd_server_leader_changes_seen_total");
    let before: Vec<u64> = cluster.members.iter().map(changes).collect();

    for _ in 0..3 {
        let leader = cluster.members.iter().find(|it| leads(it)).expect("a leader");
        let next = cluster.members.iter().find(|it| !leads(it)).expect("a follower");
        let id = call(next, "maintenance/status", json!({}))["header"]["member_id"].clone();
        call(leader, "maintenance/transfer-leadership", json!({"targetID": id}));
        cluster.wait_ready();
    }

    for (member, before) in cluster.members.iter().zip(before) {
        assert_eq!(changes(member) - before, 3, "{}", member.name);
    }
}

#[test]
fn a_renewal_and_an_expiry_count_once_in_the_cluster() {
    let cluster = Cluster::start("count-leases", 3, &FLAGS);
    let follower = cluster.members.iter().find(|it| !leads(it)).expect("a follower");
    call(follower, "lease/grant", json!({"ID": 7, "TTL": 5}));
    call(follower, "lease/keepalive", json!({"ID": 7}));

    let total = |metric| cluster.members.iter().map(|member| count(member, metric)).sum::<u64>();
    let expired = "etcd_debugging_server_lease_expired_total";
    wait::until("every member has revoked the lease", || {
        total("etcd_debugging_lease_revoked_total") == 3 && total(expired) > 0
    });
    // A linearizable read waits until the revocation has been applied and counted.
    cluster.wait_ready();

    assert_eq!(total("etcd_debugging_lease_granted_total"), 3);
    assert_eq!(total("etcd_debugging_lease_renewed_total"), 1);
    assert_eq!(total(expired), 1);
}

#[test]
fn a_value_is_counted_whole_but_logged_compressed() {
    const PUTS: u64 = 20;
    let cluster = Cluster::start("count-compressed", 3, &FLAGS);
    let follower = cluster.members.iter().find(|it| !leads(it)).expect("a follower");

    // In base64, a key of 3 bytes and a value of 600,000.
    let put = json!({"key": "a2V5", "value": "dGV4".repeat(200_000)});
    let log_bytes = |member| count(member, "etcd_disk_wal_write_bytes_total");
    let before: Vec<u64> = cluster.members.iter().map(log_bytes).collect();
    for _ in 0..PUTS {
        call(follower, "kv/put", put.clone());
    }

    for (member, before) in cluster.members.iter().zip(before) {
        let read = call(member, "kv/range", json!({"key": "a2V5"}));
        assert_eq!(read["kvs"][0]["value"], put["value"]);

        let put_bytes = count(member, "etcd_debugging_mvcc_total_put_size_in_bytes");
        assert_eq!(put_bytes, PUTS * 600_003);
        assert!(!is_quorate() || log_bytes(member) - before < put_bytes / 2);
    }
}
