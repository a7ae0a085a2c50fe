//! Tests clients and networks that etcd works with, although they are unusual.

use crate::harness::{Cluster, WAIT_TIMEOUT};
use crate::http_client::HttpClient;
use crate::keyspaces::ok;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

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
        let begun = Instant::now();
        while web.ok("/v3/kv/range", r#"{"key":"bA==","range_end":"bQ=="}"#)["count"] != count {
            assert!(begun.elapsed() < WAIT_TIMEOUT, "the lock never had {count} keys");
            std::thread::sleep(Duration::from_millis(10));
        }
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
