//! Tests clients and networks that etcd works with, although they are unusual.

use crate::harness::{Cluster, Member, WAIT_TIMEOUT, etcd_server, server_binary};
use crate::http_client::HttpClient;
use crate::keyspaces::{ok, tool};
use quorate_requires::requires;
use quorate_test_support::wait;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

fn post(path: &str, body: &str) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn send(port: u16, request: &str) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("it listens");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a socket");
    socket.write_all(request.as_bytes()).expect("sent");
    socket
}

#[test]
fn a_half_closed_request_is_answered_but_a_closed_one_stops_waiting() {
    let cluster = Cluster::start("half-close", 1, &[]);
    let member = &cluster.members[0];
    let put = post("/v3/kv/put", r#"{"key":"YQ=="}"#);
    for (port, request, responses) in [
        (member.client_port, "GET /health HTTP/1.0\r\n\r\n", 1),
        (member.peer_port, "GET /version HTTP/1.0\r\n\r\n", 1),
        (member.client_port, &put.repeat(3), 3),
        (member.client_port, &put[..put.len() - 1], 0),
    ] {
        let (mut socket, mut text) = (send(port, request), String::new());
        socket.shutdown(Shutdown::Write).expect("connected");
        socket.read_to_string(&mut text).expect("answered, then closed");
        assert_eq!(text.matches(" 200 OK").count(), responses, "{request}\n{text}");
    }

    let web = HttpClient::new(&member.client());
    let [holder, waiter] = [1, 2].map(|lease| {
        web.ok("/v3/lease/grant", &format!(r#"{{"ID":{lease},"TTL":600}}"#));
        format!(r#"{{"name":"bA==","lease":{lease}}}"#)
    });
    web.ok("/v3/lock/lock", &holder);
    let wait_for_contenders = |count: &str| {
        wait::until(&format!("the lock has {count} keys"), || {
            web.ok("/v3/kv/range", r#"{"key":"bA==","range_end":"bQ=="}"#)["count"] == count
        });
    };
    let waiting = send(member.client_port, &post("/v3/lock/lock", &waiter));
    wait_for_contenders("2");
    drop(waiting);
    wait_for_contenders("1");
}

#[test]
fn peers_move_to_tls_one_at_a_time() {
    let mut cluster = Cluster::start("peers-to-tls", 3, &["--peer-auto-tls"]);
    let list = ok(&cluster.members[0], &["member", "list"]);
    for at in 0..3 {
        let url = cluster.members[at].peer_url();
        let row = list.lines().find(|row| row.contains(&url)).expect("a member");
        let (id, url) = (row.split(',').next().expect("an ID"), url.replace("http:", "https:"));
        ok(&cluster.members[(at + 1) % 3], &["member", "update", id, "--peer-urls", &url]);
        let member = &mut cluster.members[at];
        member.terminate();
        member.set_peer_url(&url);
        member.start();
        cluster.wait_ready();
        cluster.members[(at + 1) % 3].wait_for_log(&["starting with peer TLS"]);
    }
}

/// Patroni rejects a server that has a known cluster ID and a lower term.
#[test]
fn the_term_does_not_fall_when_a_restore_keeps_the_cluster_id() {
    let mut cluster = Cluster::start("restored-term", 1, &[]);
    let [snapshot, old] = ["db", "old"].map(|it| cluster.dir.path().join(it).display().to_string());
    let member = &mut cluster.members[0];
    for source in [&snapshot, &format!("{old}/member/snap/db"), &snapshot] {
        ok(member, &["snapshot", "save", &snapshot]);
        // An election that the snapshot does not know of.
        member.terminate();
        member.start();
        assert_term_continues(member, |member| {
            let _ = std::fs::remove_dir_all(&old);
            std::fs::rename(&member.data_dir, &old).expect("moved");
            let ran = tool(
                "quorateutl",
                &[
                    "snapshot",
                    "restore",
                    source,
                    "--skip-hash-check",
                    "--name=m1",
                    "--initial-cluster-token=it",
                    &format!("--data-dir={}", member.data_dir.display()),
                    &format!("--initial-cluster={}", member.initial()),
                    &format!("--initial-advertise-peer-urls={}", member.peer_url()),
                ],
            );
            assert_eq!(ran.code, 0, "{ran:?}");
        });
    }
}

#[requires(etcd)]
#[test]
fn the_term_does_not_fall_when_etcds_directory_is_taken_over() {
    let mut cluster = Cluster::prepare("takeover-term", 1, &[]);
    let member = &mut cluster.members[0];
    member.binary = etcd_server();
    member.start();
    assert_term_continues(member, |member| member.binary = server_binary());
}

/// Restarts the member, and calls `change` while it is stopped.
fn assert_term_continues(member: &mut Member, change: impl FnOnce(&mut Member)) {
    let id_and_term = |member: &Member| {
        member.wait_until_serving();
        let put = HttpClient::new(&member.client()).ok("/v3/kv/put", r#"{"key":"YQ=="}"#);
        ["cluster_id", "raft_term"]
            .map(|name| put["header"][name].as_str().expect(name).parse::<u64>().expect(name))
    };
    let before = id_and_term(member);
    member.terminate();
    change(member);
    member.start();
    let after = id_and_term(member);
    assert!(after[0] == before[0] && after[1] > before[1], "{before:?}, then {after:?}");
}
