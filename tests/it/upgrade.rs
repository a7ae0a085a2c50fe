//! Tests the cluster version as an operator sees it. The tests that run the previous release's
//! binary are in tests/upgrade/.

use crate::harness::{Cluster, Member, http_get};
use crate::keyspaces::{ctl, ok, tool, wait_for_output};
use quorate_engine::types::version::QUORATE_VERSION;
use serde_json::Value;

fn status(member: &Member) -> Value {
    ok(member, &["upgrade", "status", "-w", "json"]).parse().expect("JSON")
}

fn wait_for_status(member: &Member, text: &str) {
    wait_for_output(member, &["upgrade", "status"], text);
}

fn store_format(member: &Member) -> Option<u32> {
    let store = std::fs::read(member.data_dir.join("member/snap/db")).expect("a store");
    quorate_storage::btree::format_of(&store)
}

#[test]
fn a_new_or_restored_cluster_has_the_newest_version() {
    let cluster = Cluster::start("version-new", 3, &[]);
    let member = &cluster.members[0];
    wait_for_status(member, "Cluster version 6 (finalized).");
    member.wait_for_log(&["raised the cluster version"]);
    wait_for_output(member, &["diagnose"], &format!("Releases: {QUORATE_VERSION} (m"));
    let (_, metrics) = http_get(&member.client(), "/metrics").expect("a page");
    assert!(metrics.contains("\nquorate_cluster_version 6\n"));
    assert_eq!(metrics.matches(&format!("release=\"{QUORATE_VERSION}\"}} 6\n")).count(), 3);

    let file = cluster.dir.path().join("backup.db").display().to_string();
    ok(member, &["snapshot", "save", &file]);
    let mut restored = Cluster::prepare("version-restored", 1, &[]);
    let member = &mut restored.members[0];
    let (dir, initial) = (member.data_dir.display().to_string(), member.initial());
    let peer_url = member.peer_url();
    let restore = ["snapshot", "restore", &file, "--data-dir", &dir, "--name", "m1"];
    let place = ["--initial-cluster", &initial, "--initial-advertise-peer-urls", &peer_url];
    let token = ["--initial-cluster-token", "it"];
    assert_eq!(tool("quorateutl", &[&restore[..], &place, &token].concat()).code, 0);
    member.start();
    member.wait_until_serving();
    wait_for_status(member, "Cluster version 6 (finalized).");
}

#[test]
fn a_held_version_rises_only_by_the_command_and_with_all_members() {
    let flags = ["--hold-cluster-version", "--finalize-upgrade-after=1s"];
    let mut cluster = Cluster::start("version-held", 3, &flags);
    wait_for_status(
        &cluster.members[0],
        "Any member can be rolled back. The upgrade to cluster version 6 will not be finalized",
    );
    cluster.members.iter().for_each(|it| it.wait_for_log(&["raised the cluster version"]));
    ok(&cluster.members[0], &["put", "k", "v"]);
    cluster.members[2].kill();
    wait_for_status(&cluster.members[0], "still run an older release: m3.");
    wait_for_output(&cluster.members[0], &["upgrade", "finalize"], "upgrade: m3 (not connected)");
    assert!(cluster.members.iter().all(|member| store_format(member) == Some(8)));

    cluster.members[2].start();
    cluster.wait_ready();
    let member = &cluster.members[1];
    wait_for_status(member, "will not be finalized automatically");
    ctl(member, &["upgrade", "finalize", "-w", "fields"]).fails("not supported");
    ok(member, &["keyspace", "create", "tenant"]);
    ctl(member, &["--keyspace=tenant", "upgrade", "finalize"]).fails("default keyspace");
    for user in ["root", "reader"] {
        ok(member, &["user", "add", &format!("{user}:secret")]);
    }
    ok(member, &["auth", "enable"]);
    ctl(member, &["--user=reader:secret", "upgrade", "finalize"]).fails("permission denied");
    ok(member, &["--user=root:secret", "auth", "disable"]);
    assert_eq!(status(member)["cluster_version"], 5);
    for _ in 0..2 {
        assert!(ok(member, &["upgrade", "finalize"]).starts_with("Cluster version 6 (finalized)."));
    }
    assert!(cluster.members.iter().all(|member| store_format(member) == Some(9)));
}

#[test]
fn the_version_rises_after_the_delay_once_no_member_holds_it() {
    let mut cluster = Cluster::start("version-automatic", 1, &["--hold-cluster-version"]);
    let member = &mut cluster.members[0];
    ok(member, &["put", "k", "v"]);
    member.kill();
    member.add_flag("--hold-cluster-version=false");
    member.start();
    member.wait_until_serving();
    wait_for_status(member, "version 6 will be finalized automatically after a delay of 24h 0m");
    member.kill();
    member.add_flag("--finalize-upgrade-after=1s");
    member.start();
    wait_for_status(member, "Cluster version 6 (finalized).");
}

#[test]
fn a_restore_writes_the_previous_format_if_it_holds_the_cluster_version() {
    use crate::keyspaces::{ok, tool};
    let mut cluster = Cluster::start("restore-compressed", 1, &[]);
    let dir = cluster.dir.path().display().to_string();
    let (member, snapshot) = (&mut cluster.members[0], format!("{dir}/snapshot"));
    member.wait_for_log(&["raised the cluster version"]);
    let value = "some text ".repeat(10_000);
    (0..20).for_each(|_| drop(ok(member, &["put", "key", &value])));
    ok(member, &["snapshot", "save", &snapshot]);
    member.terminate();
    let restore = |source: &str, name: &str, flags: &[&str]| {
        let target = format!("--data-dir={dir}/{name}");
        tool("quorateutl", &[&["snapshot", "restore", source, &target], flags].concat())
    };
    let restored = |name: &str| {
        let bytes = std::fs::read(format!("{dir}/{name}/member/snap/db")).expect("a store");
        let formats = [0, 4096].map(|at| quorate_storage::btree::format_of(&bytes[at..]));
        (formats, bytes.len() > 2_000_000)
    };
    assert_eq!(restore(&snapshot, "new", &[]).code, 0);
    assert_eq!(restored("new"), ([Some(9); 2], false));
    assert_eq!(tool("quorateutl", &["defrag", &format!("--data-dir={dir}/new")]).code, 0);
    assert_eq!(restored("new"), ([Some(9); 2], false));
    assert_eq!(restore(&snapshot, "held", &["--hold-cluster-version"]).code, 0);
    assert_eq!(restored("held"), ([Some(8); 2], false));
    let store = format!("{}/member/snap/db", member.data_dir.display());
    restore(&store, "refused", &["--hold-cluster-version", "--skip-hash-check"])
        .fails("the previous release cannot read");
}
