//! Members that are cloned, wiped or reverted to images, beside one that has the acknowledged writes.

mod without_quorum;

use crate::harness::{
    Cluster, CommandOutput, Member, WAIT_TIMEOUT, free_port, http_get, server_binary,
};
use quorate_test_support::wait;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

fn ctl(member: &Member, args: &[&str]) -> CommandOutput {
    let mut command = Command::new(server_binary());
    command.args(["ctl", "--endpoints", &member.client()]).args(args);
    CommandOutput::from(command.output().expect("ran"))
}

fn wait_for_output(member: &Member, args: &[&str], text: &str) {
    wait::until(&format!("{args:?} prints {text:?}"), || {
        wait::require(ctl(member, args).stdout.contains(text), || member.log_text())
    });
}

fn put(member: &Member, key: &str) {
    wait_for_output(member, &["put", key, "data"], "OK");
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("ran").success());
}

/// Starts a cluster in which every member has registered its data directory.
fn registered_cluster(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start("copies", 3, flags);
    cluster.members.iter().for_each(|member| put(member, "first"));
    cluster.wait_ready();
    cluster
}

fn stop(members: &mut [Member]) {
    for member in members {
        member.terminate();
    }
}

/// Checks that the member exits with `text`, now and at its next start.
fn assert_stays_stopped(member: &mut Member, text: &str) {
    for is_restart in [false, true] {
        if is_restart {
            fs::write(&member.log, "").expect("emptied");
            member.start();
        }
        assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
        let log = member.log_text();
        assert!(log.contains(text) && !log.contains("fatal"), "{log}");
    }
}

fn assert_survivor_has(member: &mut Member, key: &str) {
    assert!(member.terminate().0.success(), "{}", member.log_text());
    member.add_flag("--force-new-cluster");
    member.start();
    wait_for_output(member, &["get", key], "data");
}

#[test]
fn a_clone_is_reported_and_stops_instead_of_the_member() {
    let mut cluster = registered_cluster(&[]);
    let original = &mut cluster.members[2];
    let ports = (free_port(), free_port());
    let mut clone =
        Member::new(cluster.dir.path(), "clone", ports, &original.initial(), "new", &[]);
    clone.set_flag("--name", &original.name);
    clone.set_flag("--initial-advertise-peer-urls", &original.peer_url());
    original.terminate();
    copy(&original.data_dir, &clone.data_dir);
    original.start();
    let is_connected = |member: &Member| {
        let (_, page) = http_get(&member.client(), "/metrics").unwrap_or_default();
        let peers = page.lines().filter(|line| line.starts_with("etcd_network_active_peers"));
        peers.filter(|line| line.ends_with(" 1")).count() == 2
    };
    wait::until("all members are connected", || {
        wait::require(cluster.members.iter().all(is_connected), || cluster.members[2].log_text())
    });
    clone.start();
    assert_stays_stopped(&mut clone, "two processes have run as this member");
    wait_for_output(&cluster.members[0], &["diagnose"], "two processes have run as m3");
    cluster.members.iter().for_each(|member| put(member, "after"));
}

fn wipe(member: &mut Member) {
    member.kill();
    fs::remove_dir_all(&member.data_dir).expect("removed");
    fs::write(&member.log, "").expect("emptied");
}

/// Wipes a member, and adds a new one in its place without starting it.
fn prepare_replacement(cluster: &mut Cluster, index: usize) {
    cluster.members[index].terminate();
    wipe(&mut cluster.members[index]);

    let old = &cluster.members[index];
    let peer = &cluster.members[(index + 1) % cluster.members.len()];
    let replaced = ctl(peer, &["member", "replace", &old.name, "--peer-urls", &old.peer_url()]);
    assert_eq!(replaced.code, 0, "{}", replaced.stderr);
}

/// Replaces a member, which keeps the flags of its first start, and writes the key "replaced".
fn replace(cluster: &mut Cluster, index: usize) {
    prepare_replacement(cluster, index);
    cluster.members[index].start();
    cluster.wait_ready();

    put(&cluster.members[index], "replaced");
    put(&cluster.members[0], "replaced");
}

/// Stops the first member, and lets the others start an empty cluster.
fn wipe_majority(cluster: &mut Cluster) -> (&mut Member, &mut [Member]) {
    stop(&mut cluster.members);
    let (intact, wiped) = cluster.members.split_first_mut().expect("three members");
    for member in wiped.iter_mut() {
        fs::remove_dir_all(&member.data_dir).expect("removed");
        member.start();
    }
    wiped.iter().for_each(|member| put(member, "second"));
    (intact, wiped)
}

#[test]
fn a_wiped_majority_stops_although_it_has_added_a_member() {
    let mut cluster = registered_cluster(&["--strict-reconfig-check=false"]);
    let (intact, wiped) = wipe_majority(&mut cluster);
    let urls = format!("--peer-urls=http://127.0.0.1:{}", free_port());
    wait_for_output(&wiped[0], &["member", "add", "m4", "--learner", &urls], "added");
    intact.start();
    wiped.iter_mut().for_each(|member| assert_stays_stopped(member, "has run a second cluster"));
    assert_survivor_has(intact, "first");
}

#[test]
fn a_wiped_majority_stops_although_the_member_with_the_data_was_once_replaced() {
    let mut cluster = registered_cluster(&["--strict-reconfig-check=false"]);
    replace(&mut cluster, 0);
    let (intact, wiped) = wipe_majority(&mut cluster);
    intact.start();
    wiped.iter_mut().for_each(|member| assert_stays_stopped(member, "has run a second cluster"));
    assert_survivor_has(intact, "replaced");
}

#[test]
fn a_wiped_majority_stops_when_the_member_with_the_data_returns() {
    let mut cluster = registered_cluster(&[]);
    let (intact, wiped) = wipe_majority(&mut cluster);
    intact.start();
    wiped.iter_mut().for_each(|member| assert_stays_stopped(member, "has run a second cluster"));
    wait_for_output(intact, &["diagnose"], "m2 was refused by m1");
    assert_survivor_has(intact, "first");
}

#[test]
fn a_restored_majority_serves_beside_a_member_that_is_not_restored_yet() {
    let mut cluster = registered_cluster(&[]);
    let file = cluster.dir.path().join("snapshot.db").display().to_string();
    assert_eq!(ctl(&cluster.members[0], &["snapshot", "save", &file]).code, 0);
    let initial = Vec::from_iter(cluster.members.iter().map(Member::initial)).join(",");
    stop(&mut cluster.members[1..]);
    for member in &mut cluster.members[1..] {
        fs::remove_dir_all(&member.data_dir).expect("removed");
        let mut restore = Command::new(server_binary());
        restore.args(["utl", "snapshot", "restore", &file, "--name", &member.name]);
        restore.args(["--initial-cluster", &initial, "--initial-cluster-token=it"]);
        restore.args(["--initial-advertise-peer-urls", &member.peer_url(), "--data-dir"]);
        assert!(restore.arg(&member.data_dir).output().expect("ran").status.success());
        member.start();
    }
    let member = &cluster.members[1];
    put(member, "restored");
    let refusals = || member.log_text().matches("ignored by remote peer").count();
    let before = refusals();
    wait::until("another refusal", || wait::require(refusals() > before, || member.log_text()));
    put(member, "still");
}

/// Lets all members acknowledge the key "precious", and then runs all but the first on earlier images.
/// All are killed once the first has recorded the WAL positions of `reporters` members.
fn revert_majority(cluster: &mut Cluster, reporters: usize) -> (&mut Member, &mut [Member]) {
    stop(&mut cluster.members);
    let image = |member: &Member| member.data_dir.with_extension("image");
    cluster.members[1..].iter().for_each(|member| copy(&member.data_dir, &image(member)));
    let history = cluster.members[0].data_dir.join("member/history");
    let records = || fs::read(&history).unwrap_or_default().len() / 40;
    let before = records();
    cluster.members.iter_mut().for_each(Member::start);
    put(&cluster.members[0], "precious");
    wait::until("each report is recorded", || {
        wait::require(records() >= before + reporters, || cluster.members[0].log_text())
    });
    cluster.members.iter_mut().for_each(Member::kill);

    let (intact, reverted) = cluster.members.split_first_mut().expect("three members");
    for member in reverted.iter_mut() {
        fs::remove_dir_all(&member.data_dir).expect("removed");
        fs::rename(image(member), &member.data_dir).expect("moved");
        member.start();
    }
    (0..10).for_each(|_| put(&reverted[0], "other"));
    (intact, reverted)
}

/// The images use the same term again, so Raft cannot tell their entries from the lost ones.
#[test]
fn a_majority_that_is_reverted_right_after_an_election_loses_its_quorum() {
    let mut cluster = registered_cluster(&[]);
    let (intact, reverted) = revert_majority(&mut cluster, 0);
    intact.start();
    wait_for_output(intact, &["diagnose"], "keep every data directory");
    let has_exited = |member: &mut Member| member.exits_within(Duration::from_secs(5)).is_some();
    assert!(reverted.iter_mut().any(has_exited));
    // The other member may still run, and --force-new-cluster would then be ignored.
    reverted.iter_mut().for_each(Member::kill);
    assert_survivor_has(intact, "precious");
    assert_eq!(ctl(intact, &["get", "other"]).stdout, "");
}

#[test]
fn a_reverted_majority_stops_instead_of_overwriting_the_last_good_copy() {
    let mut cluster = registered_cluster(&["--snapshot-count=2", "--snapshot-catchup-entries=1"]);
    let (intact, reverted) = revert_majority(&mut cluster, 3);
    intact.start();
    reverted.iter_mut().for_each(|member| assert_stays_stopped(member, "is an older copy"));
    wait_for_output(intact, &["diagnose"], "m2 was started on an older copy");
    let (status, reasons) = http_get(&intact.client(), "/readyz").expect("it runs");
    assert!(status == 503 && reasons.contains("is an older copy"), "{reasons}");
    assert_survivor_has(intact, "precious");

    // The operator may choose the other side instead.
    intact.kill();
    for member in reverted.iter_mut() {
        fs::remove_file(member.data_dir.join("member/outdated")).expect("removed");
        member.start();
    }
    wait_for_output(&reverted[0], &["get", "other"], "data");
}
