//! Tests that a restarted member never serves data older than it served before the restart. If it
//! must refuse a request to ensure this, its error says why.

use crate::harness::{Cluster, Member, WAIT_TIMEOUT, free_port, http, http_get};
use crate::http_client::{HttpClient, b64};
use crate::keyspaces::ok;
use serde_json::Value;
use std::time::Instant;

/// A serializable read of the key `k`, which needs no quorum.
const LOCAL_READ: &str = r#"{"key":"aw==","serializable":true}"#;

fn web(member: &Member, keyspace: &str) -> HttpClient {
    HttpClient::new(&member.client()).with("quorate-keyspace", keyspace)
}

fn revision(answer: &Value) -> u64 {
    answer["header"]["revision"].as_str().expect("a revision").parse().expect("a number")
}

/// Writes enough that replaying the WAL after a crash takes a while. Returns the last revision.
fn write(member: &Member, keyspace: &str) -> u64 {
    let put = format!(r#"{{"key":"aw==","value":"{}"}}"#, b64(&"v".repeat(2_000)));
    let web = web(member, keyspace);
    (0..100).map(|_| revision(&web.ok("/v3/kv/put", &put))).max().expect("it wrote")
}

/// Connects as soon as the port accepts, and returns the first answer that is not UNAVAILABLE.
fn first_answer(member: &Member, keyspace: &str, path: &str, body: &str) -> (u16, Value) {
    let began = Instant::now();
    while began.elapsed() < WAIT_TIMEOUT {
        if std::net::TcpStream::connect(member.client()).is_ok() {
            let mut stream = web(member, keyspace).open("POST", path, body);
            if stream.status == 200 && path == "/v3/watch" {
                return (200, stream.line().expect("the watch is created")["result"].take());
            }
            if stream.status != 503 {
                return (stream.status, stream.whole().json());
            }
        }
    }
    panic!("{} does not answer\n{}", member.name, member.log_text());
}

#[test]
fn the_first_answer_after_a_crash_is_current() {
    let mut cluster = Cluster::start("crash-current", 1, &[]);
    let member = &mut cluster.members[0];
    ok(member, &["keyspace", "create", "shop"]);
    for (keyspace, path, body) in [
        ("default", "/v3/kv/range", LOCAL_READ),
        ("default", "/v3/watch", r#"{"create_request":{"key":"aw=="}}"#),
        ("default", "/v3/maintenance/status", "{}"),
        ("default", "/v3/lease/leases", "{}"),
        ("shop", "/v3/kv/range", LOCAL_READ),
        ("shop", "/v3/maintenance/status", "{}"),
    ] {
        let last = write(member, keyspace);
        member.kill();
        member.start();
        let (status, answer) = first_answer(member, keyspace, path, body);
        assert_eq!((status, revision(&answer)), (200, last), "{keyspace} {path}");
    }
}

#[test]
fn auth_that_was_enabled_just_before_a_crash_applies_to_the_first_request() {
    for keyspace in ["default", "shop"] {
        let mut cluster = Cluster::start("crash-auth", 1, &["--bcrypt-cost=4"]);
        let member = &mut cluster.members[0];
        ok(member, &["keyspace", "create", "shop"]);
        write(member, keyspace);
        let web = web(member, keyspace);
        web.ok("/v3/auth/user/add", r#"{"name":"root","password":"p"}"#);
        web.ok("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#);
        web.ok("/v3/auth/enable", "{}");
        member.kill();
        member.start();
        let (_, answer) = first_answer(member, keyspace, "/v3/kv/range", LOCAL_READ);
        assert_eq!(answer["message"], "etcdserver: user name is empty", "{keyspace}");
    }
}

#[test]
fn a_member_that_has_just_joined_does_not_answer_from_its_empty_store() {
    let cluster = Cluster::start("join-current", 1, &[]);
    let first = &cluster.members[0];
    let last = write(first, "default");
    let ports = (free_port(), free_port());
    let url = format!("http://127.0.0.1:{}", ports.1);
    ok(first, &["member", "add", "m2", "--peer-urls", &url]);
    let initial = format!("{},m2={url}", first.initial());
    let mut joiner = Member::new(cluster.dir.path(), "m2", ports, &initial, "existing", &[]);
    joiner.start();
    let (status, answer) = first_answer(&joiner, "default", "/v3/kv/range", LOCAL_READ);
    assert_eq!((status, revision(&answer)), (200, last));
}

#[test]
fn without_a_quorum_a_crashed_member_refuses_and_says_why() {
    let mut cluster = Cluster::start("crash-no-quorum", 3, &[]);
    let last = write(&cluster.members[0], "default");
    cluster.members.iter_mut().for_each(Member::kill);
    let member = &mut cluster.members[0];
    // Start the member after the crash, then stop it gracefully and start it again. It must refuse
    // reads both times, because it has had no quorum with which to catch up since the crash.
    for _ in 0..2 {
        if member.is_running() {
            assert!(member.terminate().0.success());
        }
        member.start();
        let began = Instant::now();
        while !matches!(http_get(&member.client(), "/livez"), Ok((200, _))) {
            assert!(began.elapsed() < WAIT_TIMEOUT, "{}", member.log_text());
        }
        let why = "its last shutdown was not clean: it has no leader";
        let (status, text) = http(&member.client(), "POST", "/v3/kv/range", LOCAL_READ).unwrap();
        assert!(status == 503 && text.contains(why), "{status} {text}");
        let (status, text) = http_get(&member.client(), "/readyz").unwrap();
        assert!(status == 503 && text.contains(why), "{status} {text}");
        let metrics = http_get(&member.client(), "/metrics").unwrap().1;
        assert!(metrics.contains("\nquorate_server_is_current 0\n"));
        assert!(metrics.contains("quorate_replicas_catching_up{cause=\"unclean_shutdown\"} 1\n"));
    }
    member
        .wait_for_log(&["keyspaces are not served until they have caught up", "it has no leader"]);
    cluster.members[1].start();
    let (_, answer) = first_answer(&cluster.members[0], "default", "/v3/kv/range", LOCAL_READ);
    assert_eq!(revision(&answer), last);
}

#[test]
fn after_a_graceful_stop_serializable_reads_need_no_quorum() {
    let mut cluster = Cluster::start("stop-no-quorum", 3, &[]);
    ok(&cluster.members[0], &["keyspace", "create", "shop"]);
    let last = ["default", "shop"].map(|keyspace| (keyspace, write(&cluster.members[0], keyspace)));
    for member in &cluster.members {
        for (keyspace, _) in last {
            web(member, keyspace).ok("/v3/kv/range", r#"{"key":"aw=="}"#);
        }
    }
    // Stop all members at the same time, so that no leader can hand its leadership over while it
    // shuts down.
    cluster.members.iter().for_each(Member::send_sigterm);
    cluster
        .members
        .iter_mut()
        .for_each(|member| assert!(member.wait_for_exit(WAIT_TIMEOUT).success()));
    for member in &mut cluster.members {
        for _ in 0..2 {
            member.start();
            for (keyspace, last) in last {
                let (_, answer) = first_answer(member, keyspace, "/v3/kv/range", LOCAL_READ);
                assert_eq!(revision(&answer), last, "{} {keyspace}", member.name);
            }
            assert!(member.terminate().0.success());
        }
    }
}
