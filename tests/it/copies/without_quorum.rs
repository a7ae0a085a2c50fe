//! Wiped members that are left without a quorum on either side. Each must stop on the word of the one
//! intact member, and give advice that works.

use super::{
    assert_stays_stopped, assert_survivor_has, ctl, prepare_replacement, put, registered_cluster,
    replace, stop, wait_for_output, wipe, wipe_majority,
};
use crate::harness::{Cluster, Member, WAIT_TIMEOUT, free_port};
use quorate_test_support::process::Signal;
use std::time::Duration;

const FLAGS: &[&str] = &["--strict-reconfig-check=false"];

/// Checks that the member exits for good, and names the procedure for a lost majority.
fn assert_exits_with_advice(member: &mut Member) {
    let status = member.wait_for_exit(WAIT_TIMEOUT);
    let log = member.log_text();

    assert_eq!(status.code(), Some(78), "{log}");
    assert!(log.contains("docs/recovery/majority.md") && !log.contains("fatal"), "{log}");
}

/// Starts a wiped member that no peer answers, so that it bootstraps.
fn bootstrap(member: &mut Member) {
    member.start();
    member.wait_for_log(&["opened the data directory"]);
}

/// `m3` is replaced, and then wiped together with `m2`. Only `early` starts before `m1` is back.
fn wiped_members_start_in_turn(early: usize, late: usize) {
    let mut cluster = registered_cluster(FLAGS);
    replace(&mut cluster, 2);
    stop(&mut cluster.members);
    cluster.members[1..].iter_mut().for_each(wipe);

    bootstrap(&mut cluster.members[early]);
    cluster.members[0].start();
    assert_exits_with_advice(&mut cluster.members[early]);

    cluster.members[late].start();
    assert_exits_with_advice(&mut cluster.members[late]);

    // A supervisor restarts the member on the files of its bootstrap.
    cluster.members[early].start();
    assert_exits_with_advice(&mut cluster.members[early]);

    assert_survivor_has(&mut cluster.members[0], "replaced");
}

#[test]
fn a_replaced_member_that_bootstraps_alone_stops() {
    wiped_members_start_in_turn(2, 1);
}

#[test]
fn an_initial_member_that_bootstraps_alone_stops() {
    wiped_members_start_in_turn(1, 2);
}

/// `m2` and `m3` start an empty cluster. Only `last` still runs when `m1` returns.
fn last_of_the_second_cluster_stops(replaced: &[usize], last: usize) {
    let mut cluster = registered_cluster(FLAGS);
    replaced.iter().for_each(|index| replace(&mut cluster, *index));
    wipe_majority(&mut cluster);
    cluster.wait_ready();
    cluster.members[3 - last].kill();

    cluster.members[0].start();
    assert_stays_stopped(&mut cluster.members[last], "has run a second cluster");
    assert_survivor_has(&mut cluster.members[0], "replaced");
}

#[test]
fn a_replaced_member_stops_after_the_rest_of_its_second_cluster() {
    last_of_the_second_cluster_stops(&[2], 2);
}

#[test]
fn a_member_recognizes_a_replaced_survivor_without_a_quorum() {
    last_of_the_second_cluster_stops(&[0], 1);
}

#[test]
fn a_member_recognizes_a_cluster_whose_members_were_all_replaced() {
    last_of_the_second_cluster_stops(&[0, 1, 2], 1);
}

#[test]
fn a_removed_member_that_bootstraps_alone_stops() {
    let mut cluster = registered_cluster(FLAGS);
    let list = ctl(&cluster.members[0], &["member", "list"]).stdout;
    let row = list.lines().find(|row| row.contains(", m3,")).expect("m3 is listed");
    let (id, _) = row.split_once(',').expect("the ID comes first");

    cluster.members[2].terminate();
    put(&cluster.members[0], "before");
    wait_for_output(&cluster.members[0], &["member", "remove", id], "removed");
    stop(&mut cluster.members[..2]);
    wipe(&mut cluster.members[2]);

    bootstrap(&mut cluster.members[2]);
    cluster.members[0].start();
    assert_exits_with_advice(&mut cluster.members[2]);
    assert_survivor_has(&mut cluster.members[0], "before");
}

#[test]
fn a_member_that_was_added_to_the_second_cluster_stops_after_the_others() {
    let mut cluster = registered_cluster(FLAGS);
    let ports = (free_port(), free_port());
    let url = format!("http://127.0.0.1:{}", ports.1);
    let initial = Vec::from_iter(cluster.members.iter().map(Member::initial)).join(",");
    let initial = format!("{initial},m4={url}");
    let mut added = Member::new(cluster.dir.path(), "m4", ports, &initial, "existing", FLAGS);

    let (intact, wiped) = wipe_majority(&mut cluster);
    wait_for_output(&wiped[0], &["member", "add", "m4", "--learner", "--peer-urls", &url], "added");
    added.start();
    added.wait_for_log(&["published local member"]);
    wiped.iter_mut().for_each(Member::kill);

    intact.start();
    assert_exits_with_advice(&mut added);
    assert_survivor_has(intact, "first");
}

/// The member that is behind also finds a list in which a member has run that it has never seen.
#[test]
fn a_member_that_has_missed_the_replacement_of_an_unseen_member_catches_up() {
    let mut cluster = Cluster::prepare("copies", 3, FLAGS);
    cluster.members[..2].iter_mut().for_each(Member::start);
    cluster.wait_ready();
    put(&cluster.members[1], "first");
    cluster.members[1].terminate();

    // Replacing `m3` while `m2` is down needs a fourth member for the quorum.
    cluster.members[2].start();
    cluster.wait_ready();
    let ports = (free_port(), free_port());
    let url = format!("http://127.0.0.1:{}", ports.1);
    let initial = format!("{},m4={url}", cluster.members[0].initial());
    let mut added = Member::new(cluster.dir.path(), "m4", ports, &initial, "existing", FLAGS);
    wait_for_output(&cluster.members[0], &["member", "add", "m4", "--peer-urls", &url], "added");
    added.start();
    added.wait_until_serving();

    let list = ctl(&added, &["member", "list"]).stdout;
    let row = list.lines().find(|row| row.contains(", m3,")).expect("m3 is listed");
    let (id, _) = row.split_once(',').expect("the ID comes first");
    wait_for_output(&added, &["member", "remove", id], "removed");
    cluster.members[2].wait_for_exit(WAIT_TIMEOUT);
    wipe(&mut cluster.members[2]);

    let url = cluster.members[2].peer_url();
    wait_for_output(&added, &["member", "add", "m3", "--learner", "--peer-urls", &url], "added");
    cluster.members[2].start();
    cluster.members[2].wait_for_log(&["published local member"]);

    // `m2` now reaches only the new `m3`.
    cluster.members[0].kill();
    added.kill();
    cluster.members[1].start();
    let exit = cluster.members[1].exits_within(Duration::from_secs(3));
    assert_eq!(exit, None, "{}", cluster.members[1].log_text());

    cluster.members[0].start();
    added.start();
    put(&cluster.members[1], "caught up");
}

#[test]
fn a_refused_start_names_the_procedure_for_a_lost_majority() {
    let mut cluster = registered_cluster(FLAGS);
    put(&cluster.members[0], "before");
    cluster.members[1..].iter_mut().for_each(wipe);

    cluster.members[1].start();
    assert_exits_with_advice(&mut cluster.members[1]);
    assert!(cluster.members[1].log_text().contains("docs/deploy/helm.md"));

    let joining = &mut cluster.members[2];
    joining.set_flag("--initial-cluster-state", "existing");
    joining.start();
    assert!(!joining.wait_for_exit(WAIT_TIMEOUT).success());
    joining.wait_for_log(&["has already been bootstrapped", "docs/recovery/majority.md"]);

    assert_survivor_has(&mut cluster.members[0], "before");
}

#[test]
fn a_replacement_that_has_bootstrapped_by_mistake_waits_for_slow_member_lists() {
    let mut cluster = registered_cluster(FLAGS);
    prepare_replacement(&mut cluster, 2);
    let (peers, [new]) = cluster.members.split_at_mut(2) else { panic!("three members") };

    peers.iter().for_each(|member| member.signal(Signal::STOP));
    bootstrap(new);
    new.kill();

    // The lists arrive later than a first start would wait.
    new.start();
    std::thread::sleep(Duration::from_secs(2));
    peers.iter().for_each(|member| member.signal(Signal::CONT));

    new.wait_for_log(&["joining a running cluster instead of starting a new one"]);
    wait_for_output(new, &["get", "first"], "data");
}
