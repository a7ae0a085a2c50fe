//! Members that lose their disks and restart with the flags of their first start.

use crate::harness::{Cluster, CommandOutput, Member, WAIT_TIMEOUT, server_binary};
use quorate_test_support::ca::{CertificateAuthority, Subject};
use quorate_test_support::process::Signal;
use quorate_test_support::wait;
use std::net::TcpListener;
use std::process::Command;

fn quorate(args: &[&str]) -> String {
    let ran = CommandOutput::from(Command::new(server_binary()).args(args).output().expect("ran"));
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
    ran.stdout
}

fn ctl(member: &Member, args: &[&str]) -> String {
    quorate(&[&["ctl", "--command-timeout=30s", "--endpoints", &member.client()], args].concat())
}

fn keys(member: &Member) -> String {
    member.wait_until_serving();
    ctl(member, &["get", "", "--prefix", "--keys-only"]).trim().to_string()
}

fn url(member: &Member, scheme: &str) -> String {
    member.peer_url().replace("http", scheme)
}

/// Grows a cluster from one member, with the `--initial-cluster` values that kubeadm writes. Keeps a
/// copy of the first member's directory, with the extension `alone`.
fn grown(scheme: &str, count: usize) -> Cluster {
    let mut cluster = Cluster::prepare("lost-disk", count, &["--strict-reconfig-check=false"]);
    let authority = CertificateAuthority::new(cluster.dir.path(), "peers");
    let pair = authority.issue(&Subject::new("peer", 1));
    let mut initial = Vec::new();
    for at in 0..count {
        let (name, url) = (cluster.members[at].name.clone(), url(&cluster.members[at], scheme));
        if at > 0 {
            ctl(&cluster.members[0], &["member", "add", &name, "--peer-urls", &url]);
            cluster.members[at].set_flag("--initial-cluster-state", "existing");
        }
        let member = &mut cluster.members[at];
        initial.push(format!("{name}={url}"));
        member.set_flag("--initial-cluster", &initial.join(","));
        member.set_peer_url(&url);
        let files =
            [("cert", &pair.certificate), ("key", &pair.key), ("trusted-ca", &authority.file)];
        for (flag, file) in files.iter().filter(|_| scheme == "https") {
            member.add_flag(&format!("--peer-{flag}-file={}", file.display()));
        }
        member.start();
        member.wait_for_log(&["ready to serve client requests"]);
        if at == 0 {
            member.terminate();
            let copy = member.data_dir.with_extension("alone");
            assert!(
                Command::new("cp")
                    .arg("-a")
                    .args([&member.data_dir, &copy])
                    .status()
                    .expect("ran")
                    .success()
            );
            member.start();
            member.wait_until_serving();
        }
    }
    ctl(&cluster.members[0], &["put", "first", "v"]);
    cluster
}

fn wipe(member: &mut Member) {
    member.kill();
    let _ = std::fs::remove_dir_all(&member.data_dir);
}

fn replace(cluster: &mut Cluster, at: usize, scheme: &str) {
    let (member, other) = (&cluster.members[at], &cluster.members[2]);
    other.wait_until_serving();
    ctl(other, &["member", "replace", &member.name, "--peer-urls", &url(member, scheme)]);
    cluster.members[at].start();
    let joined = || ctl(&cluster.members[2], &["member", "list"]).matches(" started").count() == 3;
    wait::until("the member has joined", || {
        wait::require(joined(), || cluster.members[at].log_text())
    });
    assert_eq!(keys(&cluster.members[at]), "first");
}

/// Wipes the first member while its peers are paused, and writes to the cluster that it starts.
fn start_second_cluster(cluster: &mut Cluster) {
    cluster.members[1..].iter().for_each(|member| member.signal(Signal::STOP));
    let first = &mut cluster.members[0];
    wipe(first);
    first.start();
    first.wait_until_serving();
    ctl(first, &["put", "second", "v"]);
}

#[test]
fn a_second_cluster_stops_keeps_its_writes_and_joins_once_replaced() {
    for scheme in ["http", "https"] {
        let mut cluster = grown(scheme, 3);
        start_second_cluster(&mut cluster);
        cluster.members[1..].iter().for_each(|member| member.signal(Signal::CONT));
        let first = &mut cluster.members[0];
        assert!(!first.wait_for_exit(WAIT_TIMEOUT).success());
        first.wait_for_log(&["quorate ctl member replace m1", "second cluster"]);
        first.start();
        assert!(!first.wait_for_exit(WAIT_TIMEOUT).success());
        assert!(!first.log_text().contains("fatal"), "some supervisors then delete the data");
        replace(&mut cluster, 0, scheme);

        let kept = cluster.members[0].data_dir.join("superseded/member/snap/db");
        ctl(&cluster.members[1], &["keyspace", "restore", "kept", kept.to_str().expect("UTF-8")]);
        assert_eq!(ctl(&cluster.members[1], &["--keyspace=kept", "get", "second"]), "second\nv\n");
    }
}

#[test]
fn a_caller_that_cannot_be_dialed_does_not_keep_a_second_cluster_running() {
    let mut cluster = grown("http", 3);
    // Each of the third member's calls costs four timeouts, because these ports never answer.
    let silent = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let urls = silent.each_ref().map(|it| format!("http://{}", it.local_addr().expect("bound")));
    let third = &mut cluster.members[2];
    third.terminate();
    third.set_flag("--initial-advertise-peer-urls", &urls.join(","));
    third.start();
    third.wait_until_serving();
    start_second_cluster(&mut cluster);
    cluster.members[2..].iter().for_each(|member| member.signal(Signal::CONT));
    cluster.members[0].wait_for_log(&["refused a remote peer"]);
    // Let it call several times before the second member does.
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.members[1..2].iter().for_each(|member| member.signal(Signal::CONT));
    assert!(!cluster.members[0].wait_for_exit(WAIT_TIMEOUT).success());
}

#[test]
fn a_replaced_member_joins_with_the_flags_of_its_first_start() {
    let all_initial = Cluster::start("lost-disk", 3, &["--strict-reconfig-check=false"]);
    all_initial.members.iter().for_each(|it| it.wait_for_log(&["ready to serve client requests"]));
    ctl(&all_initial.members[0], &["put", "first", "v"]);
    for mut cluster in [all_initial, grown("http", 3)] {
        for at in [0, 1] {
            let member = &mut cluster.members[at];
            wipe(member);
            member.start();
            assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
            wipe(member);
            replace(&mut cluster, at, "http");
        }
    }
}

#[test]
fn a_caller_without_a_certificate_cannot_stop_an_established_member() {
    for has_auth in [false, true] {
        let mut cluster = grown("http", 2);
        start_second_cluster(&mut cluster);
        let first = &mut cluster.members[0];
        if has_auth {
            ctl(first, &["user", "add", "root:secret"]);
            ctl(first, &["auth", "enable"]);
        } else {
            // Date the first start back to 1970.
            first.kill();
            let file = first.data_dir.join("member/probation");
            let line = std::fs::read_to_string(&file).expect("written at the first start");
            let (head, _) = line.rsplit_once(' ').expect("it ends with the time");
            std::fs::write(file, format!("{head} 0\n")).expect("written");
            first.start();
        }
        cluster.members[1..].iter().for_each(|member| member.signal(Signal::CONT));
        cluster.members[0].wait_for_log(&["an unauthenticated caller claims"]);
        cluster.members[0].wait_until_serving();
    }
}

#[test]
fn a_copy_from_before_the_cluster_grew_stops_and_stays_stopped() {
    let mut cluster = grown("http", 2);
    cluster.members[1..].iter().for_each(|member| member.signal(Signal::STOP));
    let first = &mut cluster.members[0];
    wipe(first);
    std::fs::rename(first.data_dir.with_extension("alone"), &first.data_dir).expect("moved");
    // The member's age does not matter.
    std::fs::remove_file(first.data_dir.join("member/probation")).expect("removed");
    first.start();
    first.wait_until_serving();
    cluster.members[1..].iter().for_each(|member| member.signal(Signal::CONT));
    assert!(!cluster.members[0].wait_for_exit(WAIT_TIMEOUT).success());
    cluster.members[1].kill();
    cluster.members[0].start();
    assert!(!cluster.members[0].wait_for_exit(WAIT_TIMEOUT).success());
    cluster.members[0].wait_for_log(&["has run a second cluster"]);
}
