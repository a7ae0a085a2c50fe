//! At most one cluster accepts writes, and Quorate says so if that has failed.

use super::*;

#[test]
fn of_two_standbys_at_most_one_takes_over() {
    if !is_quorate() {
        return;
    }
    let source = Cluster::start("source", 1, &[]);
    let old = &source.members[0];
    let standbys = [(), ()].map(|()| follower(old, ""));
    let promote = |at: usize| ctl(&standbys[at].members[0], "migrate promote");
    // Both then watch the clients for the same two seconds.
    ok(old, "put recent request");
    let won = std::thread::scope(|scope| {
        [0, 1].map(|at| scope.spawn(move || promote(at))).map(|ran| ran.join().unwrap().code == 0)
    });
    assert_ne!(won, [true, true]);
    let winner = &standbys[usize::from(won[1])].members[0];
    until(winner, "migrate promote", "primary");

    ok(winner, "migrate finish");
    ok(old, "alarm disarm");
    promote(usize::from(!won[1])).fails("another follower");
}

#[requires(etcd)]
#[test]
fn only_a_source_that_does_not_answer_is_lost() {
    if !is_quorate() {
        return;
    }
    let mut source = etcd_with_users(&[]);
    let target = follower(&source.members[0], "--source-user=admin:p");
    let (old, new) = (&mut source.members[0], &target.members[0]);
    let promote = "--user=root:p migrate promote --source-lost --last-revision=1";
    ok(old, "--user=root:p user delete admin");
    ctl(new, promote).fails("not lost");
    until(new, "--user=root:p migrate status", "authentication failed");
    assert!(!ok(new, "--user=root:p migrate status").contains("--source-lost"));
    ok(new, "--user=root:p migrate stop");
    ctl(new, promote).fails("not lost");
    old.kill();
    ok(new, promote);
    old.start();
    until(new, "--user=root:p migrate status", "cannot be checked");
    let start = format!("migrate start --source-user=root:p --source-endpoints={}", old.client());
    until(new, &format!("--user=root:p {start}"), "primary");
    until(old, "--user=root:p alarm list", "CORRUPT");
}

#[requires(etcd)]
#[test]
fn a_lifted_fence_is_restored_and_a_write_is_reported() {
    if !is_quorate() {
        return;
    }
    let mut source = started(etcd(&[]));
    let mut target = follower(&source.members[0], "");
    let (old, new) = (&mut source.members[0], &mut target.members[0]);
    ok(new, "migrate switch --ignore-other-clients");
    // In etcd 3.4 and 3.5, this ends the fence's effect.
    raise(old, "NOSPACE");
    let begun = Instant::now();
    while !ctl(old, "del nothing").stderr.contains("corrupt") {
        assert!(begun.elapsed() < WAIT_TIMEOUT);
    }
    new.kill();
    ok(old, "alarm disarm");
    ok(old, "put lost write");
    new.start();
    until(new, "diagnose -w json", "migration-two-writers");
    ctl(old, "put next write").fails("corrupt");
    ctl(new, "migrate switch").fails("lacks its writes after revision 1");
    old.kill();
    new.kill();
    new.start();
    until(new, "migrate finish", "lacks its writes");
    assert!(!http_get(&new.client(), "/metrics").unwrap().1.contains("migration_source{"));
}

#[requires(etcd)]
#[test]
fn a_source_that_returns_is_fenced_unless_it_is_a_new_cluster() {
    if !is_quorate() {
        return;
    }
    let mut source = started(etcd(&[]));
    for _ in 0..20 {
        ok(&source.members[0], "alarm list");
    }
    let target = follower(&source.members[0], "");
    let (old, new) = (&mut source.members[0], &target.members[0]);
    old.kill();
    ok(new, "migrate promote --source-lost --last-revision=1");
    until(new, "migrate status", "did not answer");
    old.start();
    until(old, "alarm list", "CORRUPT");
    old.kill();
    std::fs::remove_dir_all(&old.data_dir).unwrap();
    old.start();
    until(new, "migrate status", "another history");
    ok(old, "put own write");
}

#[requires(etcd, etcdctl)]
#[test]
fn a_lease_holder_that_stays_behind_is_reported() {
    if !is_quorate() {
        return;
    }
    for source in [started(etcd(&[])), Cluster::start("source", 1, &[])] {
        let target = follower(&source.members[0], "");
        let (old, new) = (&source.members[0], &target.members[0]);
        post(old, "lease/grant", r#"{"ID":7,"TTL":600}"#);
        let mut command = old.ctl().command(&["lease", "keep-alive", "7"]);
        let mut holder = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let refused = ctl(new, "migrate switch");
        ok(new, "migrate switch --ignore-other-clients");
        until(new, "migrate status", "still had clients");
        holder.kill().and_then(|()| holder.wait()).unwrap();
        refused.fails("has other clients");
    }
}

#[requires(etcd_35)]
#[test]
fn keys_of_the_v2_api_are_not_left_behind_unreported() {
    if !is_quorate() {
        return;
    }
    let source = started(etcd(&["--enable-v2"]));
    let target = follower(&source.members[0], "");
    let (old, new) = (&source.members[0], &target.members[0]);
    assert_eq!(http(&old.client(), "PUT", "/v2/keys/network?value=1", "").unwrap().0, 201);
    assert!(ok(new, &format!("migrate check --source-endpoints={}", old.client())).contains("v2"));
    ctl(new, "migrate switch").fails("v2");
    assert!(ok(new, "migrate switch --ignore-other-clients").contains("v2"));
}

#[requires(etcd)]
#[test]
fn a_repeated_switch_reports_the_comparison_without_credentials() {
    if !is_quorate() {
        return;
    }
    let source = etcd_with_users(&[]);
    let target = follower(&source.members[0], "--source-user=admin:p");
    let (old, new) = (&source.members[0], &target.members[0]);
    let switch = "--user=root:p migrate switch --ignore-other-clients";
    ok(new, &format!("{switch} --forget-credentials"));
    assert!(ok(new, switch).contains("equal at revision 1"));
    until(new, "--user=root:p migrate status", "cannot be checked");
    ok(old, "--user=root:p alarm disarm");
    ok(old, "--user=root:p put lost write");
    until(new, "--user=root:p migrate status", "lacks its writes");
}

#[requires(etcd)]
#[test]
fn a_restored_source_that_compacts_the_evidence_is_not_adopted() {
    if !is_quorate() {
        return;
    }
    let mut source = started(etcd(&[]));
    for _ in 0..30 {
        ok(&source.members[0], "alarm list");
    }
    ok(&source.members[0], "put only copy");
    let mut target = follower(&source.members[0], "");
    let (old, new) = (&mut source.members[0], &mut target.members[0]);
    new.kill();
    old.kill();
    std::fs::remove_dir_all(&old.data_dir).unwrap();
    old.start();
    until(old, "put other 1", "OK");
    for line in ["put other 2", "put other 3", "compaction 4 --physical"] {
        ok(old, line);
    }
    new.start();
    until(new, "migrate status", "Raft index");
    assert!(ok(new, "get only --consistency=s").contains("copy"));
}
