//! At most one cluster accepts writes, and Quorate says so if that has failed.

use super::*;
use rustix::process::Signal;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

#[requires(quorate)]
#[test]
fn of_two_standbys_at_most_one_takes_over() {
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
    wait_for_output(winner, "migrate promote", "primary");

    ctl(winner, "migrate finish").fails("still answers");
    ok(winner, "migrate finish --force");
    ok(old, "alarm disarm");
    promote(usize::from(!won[1])).fails("another follower");
    ctl(&standbys[usize::from(!won[1])].members[0], "migrate forward").fails("another follower");
}

#[requires(quorate, etcd)]
#[test]
fn only_a_source_that_does_not_answer_is_lost() {
    let mut source = etcd_with_users(&[]);
    let target = follower(&source.members[0], "--source-user=admin:p");
    let (old, new) = (&mut source.members[0], &target.members[0]);
    let promote = "--user=root:p migrate promote --source-lost --last-revision=1";
    ok(old, "--user=root:p user delete admin");
    ctl(new, promote).fails("not lost");
    wait_for_output(new, "--user=root:p migrate status", "authentication failed");
    assert!(!ok(new, "--user=root:p migrate status").contains("--source-lost"));
    ok(new, "--user=root:p migrate stop");
    ctl(new, promote).fails("not lost");
    old.kill();
    ok(new, promote);
    old.start();
    wait_for_output(new, "--user=root:p migrate status", "cannot be checked");
    let start = format!("migrate start --source-user=root:p --source-endpoints={}", old.client());
    wait_for_output(new, &format!("--user=root:p {start}"), "primary");
    wait_for_output(old, "--user=root:p alarm list", "CORRUPT");
}

#[requires(quorate, etcd)]
#[test]
fn a_lifted_fence_is_restored_and_a_write_is_reported() {
    let mut source = started(etcd(&[]));
    let mut target = follower(&source.members[0], "");
    let (old, new) = (&mut source.members[0], &mut target.members[0]);
    ok(new, "migrate switch --ignore-other-clients");
    // In etcd 3.4 and 3.5, this ends the fence's effect.
    raise(old, "NOSPACE");
    wait::until("the source is fenced again", || {
        ctl(old, "del nothing").stderr.contains("corrupt")
    });
    new.kill();
    ok(old, "alarm disarm");
    ok(old, "put lost write");
    new.start();
    wait_for_output(new, "diagnose -w json", "migration-two-writers");
    ctl(old, "put next write").fails("corrupt");
    ctl(new, "migrate switch").fails("lacks its writes after revision 1");
    old.kill();
    new.kill();
    new.start();
    wait_for_output(new, "migrate finish", "lacks its writes");
    assert!(!http_get(&new.client(), "/metrics").unwrap().1.contains("migration_source{"));
}

#[requires(quorate, etcd)]
#[test]
fn a_source_that_returns_is_fenced_unless_it_is_a_new_cluster() {
    let mut source = started(etcd(&[]));
    for _ in 0..20 {
        ok(&source.members[0], "alarm list");
    }
    let target = follower(&source.members[0], "");
    let (old, new) = (&mut source.members[0], &target.members[0]);
    old.kill();
    ok(new, "migrate promote --source-lost --last-revision=1");
    wait_for_output(new, "migrate status", "did not answer");
    old.start();
    wait_for_output(old, "alarm list", "CORRUPT");
    old.kill();
    std::fs::remove_dir_all(&old.data_dir).unwrap();
    old.start();
    wait_for_output(new, "migrate status", "another history");
    ok(old, "put own write");
}

#[requires(quorate, etcd, etcdctl)]
#[test]
fn a_lease_holder_that_stays_behind_is_reported() {
    for source in [started(etcd(&[])), Cluster::start("source", 1, &[])] {
        let target = follower(&source.members[0], "");
        let (old, new) = (&source.members[0], &target.members[0]);
        post(old, "lease/grant", r#"{"ID":7,"TTL":600}"#);
        let mut command = old.ctl().command(&["lease", "keep-alive", "7"]);
        let mut holder = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let refused = ctl(new, "migrate switch");
        ok(new, "migrate switch --ignore-other-clients");
        wait_for_output(new, "migrate status", "still had clients");
        holder.kill().and_then(|()| holder.wait()).unwrap();
        refused.fails("has other clients");
    }
}

#[requires(quorate, etcd, etcd_35)]
#[test]
fn keys_of_the_v2_api_are_not_left_behind_unreported() {
    let source = started(etcd(&["--enable-v2"]));
    let target = follower(&source.members[0], "");
    let (old, new) = (&source.members[0], &target.members[0]);
    assert_eq!(http(&old.client(), "PUT", "/v2/keys/network?value=1", "").unwrap().0, 201);
    assert!(ok(new, &format!("migrate check --source-endpoints={}", old.client())).contains("v2"));
    ctl(new, "migrate switch").fails("v2");
    assert!(ok(new, "migrate switch --ignore-other-clients").contains("v2"));
}

#[requires(quorate, etcd)]
#[test]
fn a_repeated_switch_reports_the_comparison_without_credentials() {
    let source = etcd_with_users(&[]);
    let target = follower(&source.members[0], "--source-user=admin:p");
    let (old, new) = (&source.members[0], &target.members[0]);
    let switch = "--user=root:p migrate switch --ignore-other-clients";
    ok(new, &format!("{switch} --forget-credentials"));
    assert!(ok(new, switch).contains("equal at revision 1"));
    wait_for_output(new, "--user=root:p migrate status", "cannot be checked");
    ok(old, "--user=root:p alarm disarm");
    ok(old, "--user=root:p put lost write");
    wait_for_output(new, "--user=root:p migrate status", "lacks its writes");
}

#[requires(quorate, etcd)]
#[test]
fn a_restored_source_that_compacts_the_evidence_is_not_adopted() {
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
    wait_for_output(old, "put other 1", "OK");
    for line in ["put other 2", "put other 3", "compaction 4 --physical"] {
        ok(old, line);
    }
    new.start();
    wait_for_output(new, "migrate status", "Raft index");
    assert!(ok(new, "get only --consistency=s").contains("copy"));
}

/// Starts a proxy that leads to `member` while its status is 200, and returns its address.
fn proxy(member: String, status: Arc<Mutex<u16>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();

    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let _ = BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
            let status = *status.lock().unwrap();
            let _ = client.write_all(format!("HTTP/1.1 {status} Status\r\n\r\n").as_bytes());

            if status == 200
                && let Ok(server) = TcpStream::connect(&member)
            {
                slow_source::splice(&client, &server, &Arc::default());
            }
        }
    });
    address
}

#[requires(quorate)]
#[test]
fn a_failing_proxy_says_nothing_about_the_source() {
    let source = Cluster::start("source", 1, &[]);
    let status = Arc::new(Mutex::new(200));
    let working = proxy(source.endpoints(), status.clone());
    let mut target = Cluster::prepare("target", 1, &[]);
    target.members[0].env = Some(vec![("HTTPS_PROXY", working)]);
    let mut target = started(target);
    let new = &mut target.members[0];
    ok(new, "migrate start --source-endpoints=source.test:2379");
    ok(new, "migrate status --wait");

    let promote = "migrate promote --source-lost --last-revision=1";
    for refusal in [407, 403, 502, 503] {
        *status.lock().unwrap() = refusal;
        ctl(new, promote).fails(&format!("HTTP/1.1 {refusal}"));
    }
    *status.lock().unwrap() = 200;
    ctl(new, &format!("{promote} --force")).fails("not lost");

    for broken in ["http://[".to_string(), format!("127.0.0.1:{}", crate::harness::free_port())] {
        new.kill();
        new.env = Some(vec![("HTTPS_PROXY", broken)]);
        new.start();
        wait_for_output(new, "migrate status", "check the proxy");
        ctl(new, promote).fails("cannot tell whether the source is running");
    }

    ok(new, &format!("{promote} --force"));
    wait_for_output(new, "diagnose -w json", "migration-source-running");
    ctl(new, "migrate finish").fails("cannot tell whether the source is running");
}

#[requires(quorate)]
#[test]
fn a_paused_source_is_not_lost() {
    let source = Cluster::start("source", 1, &[]);
    let target = follower(&source.members[0], "");

    source.members[0].signal(Signal::STOP);
    ctl(&target.members[0], "migrate promote --source-lost --last-revision=1")
        .fails("it accepts connections");
}

#[requires(quorate, etcd)]
#[test]
fn no_member_of_a_second_follower_forwards_to_a_disarmed_source() {
    let source = started(etcd(&[]));
    let old = &source.members[0];
    post(old, "lease/grant", r#"{"ID":7,"TTL":600}"#);
    let mut second = Cluster::start("second", 3, &[]);
    ok(&second.members[0], &format!("migrate start --source-endpoints={}", old.client()));
    ok(&second.members[0], "migrate forward");
    second.members[2].kill();

    let first = follower(old, "");
    ok(&first.members[0], "migrate switch --ignore-other-clients");
    drop(first);
    ok(old, "alarm disarm");

    // This member has never seen the fence.
    second.members[2].start();
    let refuses_reads = |member: &Member| ctl(member, "get a").stderr.contains("corrupt");
    wait::until("no member serves stale data", || second.members.iter().all(refuses_reads));
    for member in &second.members {
        ctl(member, "put a 1").fails("corrupt");
        ctl(member, "lease keep-alive --once 7").fails("corrupt");
    }

    for lease in ok(old, "lease list").lines().skip(1) {
        ok(old, &format!("lease revoke {lease}"));
    }
    second.members.iter().for_each(|member| wait_for_output(member, "put a 1", "OK"));
}

#[requires(quorate)]
#[test]
fn a_rare_client_stays_reported_until_the_source_stops() {
    let mut source = Cluster::start("source", 1, &[]);
    let target = follower(&source.members[0], "");
    let old = &mut source.members[0];
    let new = &target.members[0];
    ok(new, "migrate switch --ignore-other-clients");

    let evidence_age = || {
        let status = ok(new, "migrate status");
        status.split_once("still had clients ")?.1.split(' ').next()?.parse::<f64>().ok()
    };
    let begun = Instant::now();
    while evidence_age().is_none() {
        assert!(begun.elapsed() < WAIT_TIMEOUT);
        ok(old, "get a");
    }

    // That outlasts the next searches, which find no client.
    while evidence_age().expect("the client is still reported") < 10.0 {
        std::thread::sleep(Duration::from_millis(500));
    }

    old.kill();
    wait_for_output(new, "migrate status", "did not answer");
    assert_eq!(evidence_age(), None);
}
