//! Tests that keyspaces that have lost replicas or their quorum are reported by name. They must
//! appear in `keyspace list`, in `diagnose`, in `/metrics`, and in the error of a refused `member
//! remove`. This must work on any member and during any outage.

use crate::harness::{Cluster, CommandOutput, Member, WAIT_TIMEOUT, http_get};
use crate::keyspaces::{ctl, ctl_until, ctl_until_ok, ok};
use quorate_test_support::wait::Wait;
use rustix::process::Signal;
use std::time::Duration;

/// Waits until `keyspace list` shows exactly the `expected` keyspaces, each given as its name and
/// its state. Also asserts that every row has eight columns.
#[track_caller]
fn lists(member: &Member, flags: &[&str], expected: &[&str]) -> CommandOutput {
    ctl_until(member, &[flags, &["keyspace", "list"]].concat(), |ran| {
        let rows = ran.stdout.lines().map(|line| line.split(", ").collect::<Vec<_>>());
        let rows = rows.inspect(|row| assert_eq!(row.len(), 8, "{ran:?}"));
        rows.map(|row| row[..2].join(" ")).eq(expected.iter().copied())
    })
}

#[track_caller]
fn diagnoses(member: &Member, flags: &[&str], texts: &[&str]) {
    let args = [flags, &["diagnose"]].concat();
    let ran = ctl_until(member, &args, |ran| texts.iter().all(|text| ran.stdout.contains(text)));
    assert_eq!(ran.code, 1, "{ran:?}");
}

fn metric(member: &Member, series: &str) -> Option<u64> {
    let (_, page) = http_get(&member.client(), "/metrics").expect("a page");
    page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// Creates a keyspace with one key on the members named in `hosts`.
pub fn create_on(member: &Member, name: &str, hosts: &str) {
    ok(member, &["keyspace", "create", name, "--replicas=1", "--quota=5MB"]);
    ok(member, &["keyspace", "place", name, "--members", hosts]);
    ctl_until(member, &["--keyspace", name, "put", "k", "v"], |ran| ran.code == 0);
}

fn member_id(member: &Member, name: &str) -> String {
    let list = ok(member, &["member", "list"]);
    let row = list.lines().find(|row| row.contains(&format!(", {name}, "))).expect("a member");
    row.split(',').next().expect("an ID").to_string()
}

#[test]
fn a_member_without_a_replica_names_what_is_lost() {
    let mut cluster = Cluster::start("health-lost", 3, &[]);
    let [first, _, third] = &mut cluster.members[..] else { unreachable!("there are three") };
    ok(first, &["keyspace", "create", "all"]);
    for (name, hosts) in [("fine", "m2"), ("pair", "m2,m3"), ("single", "m3")] {
        create_on(first, name, hosts);
    }
    let healthy = ["all serving", "fine serving", "pair serving", "single serving"];
    assert_eq!(lists(first, &[], &healthy).stderr, "");
    let remove = ["member", "remove", &member_id(first, "m3")];
    ctl_until(first, &remove, |ran| ran.stderr.contains("last replica of keyspace \"single\""))
        .fails("keyspace drain");

    third.kill();
    let lost = ["all serving", "fine serving", "pair no-quorum", "single no-replicas"];
    let list = lists(first, &[], &lost);
    assert!(list.code == 0 && list.stdout.contains("fine, serving, 1, "), "{list:?}");
    assert!(ok(first, &["keyspace", "list", "single"]).starts_with("single, no-replicas, -, "));
    let json = ok(first, &["keyspace", "list", "pair", "-w", "json"]);
    assert!(json.contains(r#""health":{"#), "{json}");
    assert!(ok(first, &["keyspace", "quota", "single", "9MB"]).starts_with("single, no-replicas"));
    let findings = [
        "keyspace single has no reachable replica (0 of 1 replicas reachable; unreachable: m3)",
        "keyspace pair has no quorum (1 of 2 replicas reachable; unreachable: m3)",
        "keyspace all is under-replicated",
        "docs/keyspaces/placement.md",
    ];
    diagnoses(first, &[], &findings);
    let labelled = |name: &str, state: &str| {
        metric(
            first,
            &format!("quorate_keyspace_unhealthy{{keyspace=\"{name}\",state=\"{state}\"}}"),
        )
    };
    assert_eq!([labelled("single", "no-replicas"), labelled("pair", "no-quorum")], [Some(1); 2]);
    assert_eq!(labelled("fine", "healthy"), None);
    assert_eq!(metric(first, "quorate_keyspaces{state=\"healthy\"}"), Some(1));
    ctl(first, &remove).fails("keyspaces \"pair\", \"single\", and those replicas have no quorum");

    // This removal would cost the cluster its quorum, so it fails with etcd's standard error,
    // regardless of which keyspaces the member hosts.
    let refused = ctl(first, &["member", "remove", &member_id(first, "m2")]);
    assert_eq!(refused.stderr.trim(), "Error: etcdserver: unhealthy cluster");

    third.start();
    lists(first, &[], &healthy);
    assert_eq!(labelled("single", "no-replicas"), None);

    // The refused `member remove` advised deleting the keyspaces that depend on the member. Check
    // that the removal succeeds after following that advice.
    third.kill();
    ctl_until_ok(first, &["keyspace", "delete", "single"]);
    assert_eq!(labelled("single", "no-replicas"), None, "a deleted keyspace raises no alert");
    for name in ["single", "pair"] {
        ok(first, &["keyspace", "delete", name, "--now"]);
    }
    ctl_until_ok(first, &remove);
    lists(first, &[], &["all serving", "fine serving"]);
}

#[test]
fn keyspaces_are_named_while_the_default_keyspace_has_no_quorum() {
    let mut cluster = Cluster::start("health-no-quorum", 3, &["--bcrypt-cost=4"]);
    let [first, second, third] = &mut cluster.members[..] else { unreachable!("there are three") };
    ok(first, &["keyspace", "create", "all"]);
    create_on(first, "own", "m1");
    create_on(first, "single", "m3");
    let findings = ["keyspace all has no quorum", "keyspace single has no reachable replica"];

    second.kill();
    third.kill();
    let list = lists(first, &[], &["all no-quorum", "own serving", "single no-replicas"]);
    assert!(
        list.code == 0 && list.stderr.contains("the default keyspace has no quorum"),
        "{list:?}"
    );
    assert!(ok(first, &["keyspace", "placement", "single"]).starts_with("single, 1, m3, "));
    diagnoses(first, &[], &findings);

    // After a crash the member serves no RPC until it has a quorum again.
    first.kill();
    first.start();
    let partial = ["all no-quorum", "single no-replicas"];
    lists(first, &["--command-timeout=1s"], &partial).fails("the list is partial");
    diagnoses(first, &[], &[&findings[..], &["is catching up"]].concat());

    // Repeat the checks with auth enabled. The commands must still report the unhealthy keyspaces,
    // although they cannot authenticate with a password while there is no quorum.
    second.start();
    first.wait_until_serving();
    ctl_until_ok(first, &["user", "add", "root:secret"]);
    ok(first, &["auth", "enable"]);
    let refused = ctl(first, &["--user=root:wrong", "keyspace", "list"]);
    assert!(refused.code != 0 && refused.stdout.is_empty(), "{refused:?}");
    ctl(first, &["keyspace", "list"]).fails("user name is empty");
    second.kill();
    let root = ["--user=root:secret", "--command-timeout=1s"];
    lists(first, &root, &partial).fails("the list is partial");
    diagnoses(first, &root, &findings);
}

#[test]
fn an_evicted_keyspace_is_reported_without_loading_it() {
    let mut cluster = Cluster::start("health-evicted", 3, &[]);
    let [first, second, third] = &mut cluster.members[..] else { unreachable!("there are three") };
    create_on(first, "idle", "m2");
    create_on(first, "pair", "m2,m3");
    // Wait until the idle keyspaces are evicted, so that only the default keyspace is in memory.
    let is_evicted = || metric(second, "quorate_keyspaces_in_memory") == Some(1);
    Wait::within(2 * WAIT_TIMEOUT).until("the keyspaces are evicted", is_evicted);
    let activity = |member: &Member| {
        [
            "quorate_keyspaces_in_memory",
            "quorate_keyspace_evictions_total",
            "quorate_keyspaces_awake",
        ]
        .map(|name| metric(member, name).expect("a metric"))
    };
    let before = activity(second);
    for member in [&*first, &*second] {
        let list = lists(member, &[], &["idle serving", "pair serving"]);
        assert!(list.stdout.starts_with("idle, serving, 1, "), "{list:?}");
        assert!(!ctl(member, &["diagnose"]).stdout.contains("keyspace"));
    }
    assert_eq!(activity(second), before);

    third.kill();
    for member in [&*first, &*second] {
        lists(member, &[], &["idle serving", "pair no-quorum"]);
    }
    assert_eq!(activity(second)[..2], before[..2], "neither keyspace was loaded");
}

#[test]
fn a_wait_for_replicas_names_the_keyspace_that_has_just_lost_its_quorum() {
    let cluster = Cluster::start("health-blocked", 4, &[]);
    let first = &cluster.members[0];
    create_on(first, "pair", "m2,m3");
    let all = format!("--endpoints={}", cluster.endpoints());
    ctl_until_ok(first, &[&all, "move-leader", &member_id(first, "m1")]);
    let remove = ["member", "remove", &member_id(first, "m2")];

    // A removal needs members that have been connected for five seconds. A paused one still is.
    std::thread::sleep(Duration::from_secs(6));
    cluster.members[2].signal(Signal::STOP);

    // On a busy machine, the leader notices first, and refuses the removal with the same words.
    for args in [&remove[..], &["keyspace", "drain", "m3"]] {
        let ran = ctl(first, args);
        ran.fails("pair");
        ran.fails("no quorum");
    }
}
