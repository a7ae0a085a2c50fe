//! Tests connection handling: limits under thousands of idle connections, dead clients, and what
//! each port serves.

mod networks;

use crate::harness::{Cluster, free_port, http_get};
use crate::http_client::{HttpClient, b64};
use quorate_test_support::wait::Wait;
use std::net::TcpStream;
use std::time::Duration;

/// Raises the test process's open-file limit, because it holds the client end of every connection.
fn raise_own_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .expect("up to the hard limit");
}

/// Makes `count` connection attempts, without retrying refused ones, and returns the open
/// connections.
fn idle(address: &str, count: usize) -> Vec<TcpStream> {
    let address = address.parse().expect("an address");
    let connect = |_| TcpStream::connect_timeout(&address, Duration::from_secs(5)).ok();
    (0..count).filter_map(connect).collect()
}

#[test]
fn idle_connections_do_not_starve_the_wal_or_stop_the_member() {
    raise_own_limit();
    let mut cluster = Cluster::prepare("idle", 1, &[]);
    cluster.members[0].files_max = Some(400);
    cluster.members[0].start();
    cluster.wait_ready();
    let member = &mut cluster.members[0];
    let web = HttpClient::new(&member.client());
    let peers = format!("127.0.0.1:{}", member.peer_port);
    let clients = idle(&member.client(), 1_100);
    let peer_connections = idle(&peers, 300);
    // The server keeps its oldest connections, so close them to let a new client in.
    drop(clients);
    member.wait_until_serving();
    let again = idle(&member.client(), 200);
    // Write enough that the member must open new WAL segments and store files.
    let value = b64(&"x".repeat(1_000_000));
    for _ in 0..80 {
        let (status, text) =
            web.post("/v3/kv/put", &format!("{{\"key\":\"YQ==\",\"value\":\"{value}\"}}"));
        assert_eq!(status, 200, "{text}\n{}", member.log_text());
    }
    drop((again, peer_connections));
    let (_, metrics) = http_get(&member.client(), "/metrics").expect("it serves");
    let refused = metrics
        .lines()
        .find(|line| line.starts_with("quorate_connections_refused_total{port=\"client\"}"));
    let refused = refused.and_then(|line| line.split(' ').next_back()).expect("a metric");
    assert_ne!(refused, "0");
    let log = member.log_text();
    assert!(log.contains("too many open client connections"), "{log}");
    assert!(log.matches("too many open").count() < 10, "one line in a while:\n{log}");
    assert!(!log.contains("Too many open files"), "{log}");
    let (status, _) = member.terminate();
    assert!(status.success(), "{status}");
}

/// Checks which paths the metrics port serves, and that clients can connect over IPv6 and a Unix
/// socket.
#[test]
fn ports_serve_what_they_are_for() {
    use std::io::{Read as _, Write as _};
    let metrics = free_port();
    let flag = format!("--listen-metrics-urls=http://127.0.0.1:{metrics}");
    let mut cluster = Cluster::prepare("ports", 1, &[&flag]);
    let file = cluster.dir.path().join("clients.sock");
    let member = &mut cluster.members[0];
    let port = member.client_port;
    let both = format!("http://0.0.0.0:{port},unix://{}", file.display());
    member.set_flag("--listen-client-urls", &both);
    member.start();
    cluster.wait_ready();
    let metrics = format!("127.0.0.1:{metrics}");
    for path in ["/metrics", "/health", "/livez", "/readyz"] {
        assert_eq!(http_get(&metrics, path).expect(path).0, 200);
    }
    assert_eq!(http_get(&metrics, "/version").expect("answered").0, 404);
    assert_eq!(HttpClient::new(&metrics).post("/v3/kv/range", "{}").0, 404);
    // As in Go, listening on 0.0.0.0 includes IPv6 if the machine has it.
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        assert_eq!(http_get(&format!("[::1]:{port}"), "/version").expect("answered").0, 200);
    }
    let mut socket = std::os::unix::net::UnixStream::connect(&file).expect("it listens");
    socket.write_all(b"GET /version HTTP/1.0\r\n\r\n").expect("sent");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("answered, then closed");
    assert!(answer.contains(" 200 "), "{answer}");
}

/// A client that vanishes is detected by TCP keepalive. The kernel's timer for an idle connection,
/// read from `/proc/net/tcp`, must be at most 20 s.
#[test]
fn idle_connections_use_tcp_keepalive() {
    let cluster = Cluster::start("keepalive", 1, &[]);
    for port in [cluster.members[0].client_port, cluster.members[0].peer_port] {
        let own = TcpStream::connect(("127.0.0.1", port)).expect("it listens");
        // Find the connection in `/proc/net/tcp` by both of its ports. The local port alone is
        // ambiguous, because a recent connection to another server may have used it too.
        let ends = [port, own.local_addr().expect("connected").port()]
            .map(|port| format!("0100007F:{port:04X}"));
        // A row is `local remote state queues timer:when ...`. Timer 2 is the keepalive, and `when`
        // is in hundredths of a second.
        let timer = Wait::seconds(10).until("the keepalive timer runs", || {
            let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux");
            let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            let row = rows.find(|row| row.get(1..3).is_some_and(|row| row == ends));
            match row.and_then(|row| row[5].split_once(':')) {
                Some(("02", when)) => Ok(u32::from_str_radix(when, 16)),
                other => Err(format!("{other:?}\n{table}")),
            }
        });
        assert!(timer.expect("hexadecimal") <= 2_000);
    }
}

/// `--max-concurrent-streams` limits the total number of in-flight JSON requests, across all
/// connections. Further requests wait. This matches etcd, whose gateway forwards all JSON requests
/// over one gRPC connection.
#[test]
fn json_requests_wait_at_the_stream_limit() {
    let cluster = Cluster::start("streams", 1, &["--max-concurrent-streams=2"]);
    let web = HttpClient::new(&cluster.members[0].client());
    let watch = || {
        let create = r#"{"create_request":{"key":"YQ=="}}"#;
        let mut stream = web.open("POST", "/v3/watch", create);
        stream.line().expect("it is created");
        stream
    };
    let (first, _second) = (watch(), watch());
    let request = std::thread::spawn({
        let address = cluster.members[0].client();
        move || HttpClient::new(&address).post("/v3/kv/range", r#"{"key":"YQ=="}"#).0
    });
    std::thread::sleep(Duration::from_millis(300));
    assert!(!request.is_finished(), "the request exceeded the stream limit");
    drop(first);
    assert_eq!(request.join().expect("no panic"), 200);
}
