//! Operations that outlast the command timeout: commands wait for them, and `diagnose` reports them.

use super::verdict::{FLAGS, Verdict};
use crate::harness::Cluster;
use crate::keyspaces::{ctl, ctl_until_ok, ok};
use crate::placement::health::create_on;
use quorate_test_support::process::Signal;
use std::time::{Duration, Instant};

#[test]
fn member_replace_waits_for_a_removal_that_diagnose_reports() {
    let mut cluster = Cluster::start("pending-removal", 5, &FLAGS);
    cluster.members.iter().for_each(|it| ctl_until_ok(it, &["put", "k", "v"]));
    let [first, _, _, fourth, fifth] = &mut cluster.members[..] else { unreachable!("five") };
    create_on(first, "shop", "m3,m4,m5");
    // Without a quorum, the keyspace cannot give up its replica on m5.
    fourth.kill();
    fifth.kill();
    first.wait_until_serving();
    Verdict::expect(&first.client(), &[], "unreachable keyspace-unhealthy");
    let replace =
        ["member", "replace", "m5", "--peer-urls", &fifth.peer_url(), "--command-timeout=5s"];
    std::thread::scope(|scope| {
        // The request ends after one timeout, and the command gives up after a second one without a quorum.
        let restart_at = Instant::now() + Duration::from_secs(6);
        let replacing = scope.spawn(|| ctl(first, &replace));
        Verdict::expect(&first.client(), &[], "unreachable keyspace-unhealthy operation-pending")
            .says("the removal of m5 is not finished");
        std::thread::sleep(restart_at.saturating_duration_since(Instant::now()));
        fourth.start();
        let ran = replacing.join().expect("no panic");
        assert!(ran.code == 0 && ran.stderr.contains("Waiting for the keyspaces"), "{ran:?}");
    });
    Verdict::expect(&first.client(), &[], "member-not-started");
}

#[test]
fn maintenance_outlasts_the_default_timeout_but_not_a_chosen_one() {
    let cluster = Cluster::start("long-maintenance", 1, &[]);
    let member = &cluster.members[0];
    ok(member, &["put", "k", "v"]);
    member.signal(Signal::STOP);
    std::thread::scope(|scope| {
        for args in [&["defrag"][..], &["compaction", "--physical", "2"], &["endpoint", "hashkv"]] {
            scope.spawn(move || ok(member, args));
        }
        let limited = ctl(member, &["endpoint", "hashkv", "--command-timeout=6s"]);
        member.signal(Signal::CONT);
        limited.fails("deadline exceeded");
    });
}

#[test]
fn an_unfinished_drain_and_downgrade_are_reported_until_they_are_cancelled() {
    let cluster = Cluster::start("pending-drain", 1, &[]);
    let member = &cluster.members[0];
    create_on(member, "shop", "m1");
    let list: serde_json::Value =
        ok(member, &["member", "list", "-w", "json"]).parse().expect("JSON");
    let drain = format!(r#"{{"member":"{}","drained":true}}"#, list["members"][0]["ID"]);
    crate::http_client::HttpClient::new(&member.client()).ok("/v3/keyspace/sites", &drain);
    ok(member, &["downgrade", "enable", "3.5"]);
    let verdict = Verdict::expect(&member.client(), &[], "operation-pending");
    verdict.says("the drain of m1 is not finished");
    verdict.says("downgrade cancel");
    ok(member, &["downgrade", "cancel"]);
    ok(member, &["keyspace", "drain", "m1", "--undo"]);
    Verdict::expect(&member.client(), &[], "");
}
