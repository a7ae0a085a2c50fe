//! What etcd gets from Go's libraries or from its order of start-up, and its users rely on.

use crate::harness::{Cluster, CommandOutput, Member, http_get, quorate};
use crate::http_client::{HttpClient, Stream, b64};
use crate::placement::health::create_on;
use quorate_requires::requires;
use quorate_test_support::wait;
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

const WATCH: &str = r#"{"create_request":{"key":"YQ=="}}"#;

fn next_chunk(stream: &mut Stream) -> Value {
    serde_json::from_slice(&stream.chunk()).expect("the chunk is one JSON value")
}

/// Waits until the member has counted one Watch in a series that begins with `prefix`.
fn wait_for_counted_watch(member: &Member, prefix: &str) {
    let is_counted = |line: &str| {
        line.starts_with(prefix) && line.contains("etcdserverpb.Watch") && line.ends_with(" 1")
    };
    wait::until(prefix, || {
        http_get(&member.client(), "/metrics").expect("metrics").1.lines().any(is_counted)
    });
}

/// Listens on a free port until the process ends, and returns the address.
fn mock(serve: impl Fn(TcpStream) -> std::io::Result<()> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        listener.incoming().for_each(|client| drop(client.and_then(&serve)))
    });
    address
}

#[requires(quorate)]
#[test]
fn each_json_response_of_a_stream_is_one_chunk_also_through_another_member() {
    let cluster = Cluster::start("whole-lines", 2, &[]);
    create_on(&cluster.members[0], "remote", "m2");
    let value = b64(&"v".repeat(500_000));
    for keyspace in ["default", "remote"] {
        let web = HttpClient::new(&cluster.members[0].client()).with("Quorate-Keyspace", keyspace);
        let mut watch = web.open("POST", "/v3/watch", WATCH);
        assert_eq!(next_chunk(&mut watch)["result"]["created"], true);
        web.ok("/v3/kv/put", &json!({ "key": b64("a"), "value": value }).to_string());
        assert!(next_chunk(&mut watch)["result"]["events"][0]["kv"]["value"] == value);

        web.ok("/v3/lease/grant", r#"{"ID":1,"TTL":600}"#);
        let campaign = json!({ "name": b64("e"), "lease": 1, "value": value });
        web.ok("/v3/election/campaign", &campaign.to_string());
        let mut observe = web.open("POST", "/v3/election/observe", r#"{"name":"ZQ=="}"#);
        assert!(next_chunk(&mut observe)["result"]["kv"]["value"] == value);
    }
}

#[requires(quorate)]
#[test]
fn a_watch_that_requires_a_leader_waits_for_the_first_one_after_a_start() {
    let mut cluster = Cluster::start("first-leader", 2, &[]);
    for is_graceful in [true, false] {
        let [first, second] = &mut cluster.members[..] else { unreachable!("there are two") };
        if is_graceful {
            first.terminate();
        } else {
            first.kill();
        }
        second.kill();
        first.start();
        while http_get(&first.client(), "/version").is_err() {
            assert_eq!(first.exits_within(Duration::from_millis(20)), None);
        }
        let web = HttpClient::new(&first.client()).with("Grpc-Metadata-Hasleader", "true");
        let watch = std::thread::spawn(move || web.open("POST", "/v3/watch", WATCH).line());
        wait_for_counted_watch(first, "grpc_server_started_total");
        second.start();
        let line = watch.join().expect("a response").expect("a line");
        assert_eq!(line["result"]["created"], true, "{line}");
    }
}

#[requires(quorate)]
#[test]
fn a_watch_that_reaches_its_deadline_counts_as_cancelled() {
    let cluster = Cluster::start("watch-deadline", 1, &[]);
    let web = HttpClient::new(&cluster.endpoints()).with("Grpc-Timeout", "50m");
    assert!(web.post("/v3/watch", WATCH).1.contains("context deadline exceeded"));
    wait_for_counted_watch(&cluster.members[0], "grpc_server_handled_total{grpc_code=\"Canceled\"");
}

#[requires(quorate)]
#[test]
fn the_log_names_an_http_proxy_between_members() {
    let clusters = ["HTTP/1.1 400 Bad Request\r\n\r\n", ""].map(|answer| {
        let proxy = mock(move |mut peer| {
            peer.write_all(answer.as_bytes())?;
            peer.shutdown(Shutdown::Write)?;
            peer.read_to_end(&mut Vec::new()).map(drop)
        });
        let mut cluster = Cluster::prepare("peer-proxy", 1, &[]);
        let member = &mut cluster.members[0];
        member.add_flag(&format!("--initial-cluster={},m2=http://{proxy}", member.initial()));
        member.start();
        cluster
    });
    for cluster in &clusters {
        cluster.members[0].wait_for_log(&["proxy", "TCP mode"]);
    }
}

/// Starts a forward proxy that knows `member` as `store.test:2379`, and requires a password.
fn forward_proxy(member: String) -> String {
    mock(move |mut client| {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let login = format!("Proxy-Authorization: Basic {}", b64("me:p@ss"));
        if !head.contains(&login) || head[0] != "CONNECT store.test:2379 HTTP/1.1" {
            return client.write_all(b"HTTP/1.1 407 Login Required\r\n\r\n");
        }
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let member = TcpStream::connect(&member)?;
        for (mut from, mut to) in [(client.try_clone()?, member.try_clone()?), (member, client)] {
            std::thread::spawn(move || {
                std::io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Write))
            });
        }
        Ok(())
    })
}

#[requires(quorate)]
#[test]
fn the_tools_and_a_migration_use_https_proxy() {
    let source = Cluster::start("forward-proxy", 1, &[]);
    let proxy = forward_proxy(source.endpoints());
    let url = format!("http://me:p%40ss@{proxy}");
    let mut new = Cluster::prepare("behind-proxy", 1, &[]);
    new.members[0].env = Some(vec![("https_proxy", url.clone())]);
    new.members[0].start();
    new.wait_ready();
    let run = |url: &str, line: &str| {
        let mut command = Command::new(quorate());
        command.env_clear().env("HTTPS_PROXY", url).current_dir(source.dir.path());
        CommandOutput::from(command.args(line.split(' ')).output().expect("it runs"))
    };
    let direct = new.endpoints();
    for line in [
        "ctl --endpoints=store.test:2379 put a b",
        "utl backup run kept --once --endpoints=store.test:2379",
        &format!("ctl --endpoints={direct} migrate check --source-endpoints=store.test:2379"),
    ] {
        let ran = run(&url, line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
    }
    let get = "ctl --endpoints=store.test:2379 --command-timeout=100ms get a";
    let refused = run(&format!("me:secret@{proxy}"), get);
    refused.fails("407 Login Required");
    assert!(!refused.stderr.contains("secret"));
}

#[requires(quorate)]
#[test]
fn unclean_paths_are_redirected_as_in_go() {
    let cluster = Cluster::start("unclean-path", 1, &[]);
    let web = HttpClient::new(&cluster.endpoints());
    for (path, clean) in
        [("//v3/kv/put", "/v3/kv/put"), ("/a/.././health?b", "/health?b"), ("//", "/")]
    {
        let response = web.request("GET", path, "");
        assert_eq!((response.status, response.header("location")), (307, Some(clean)));
    }
    for path in ["/", "/health/", "//\\host"] {
        assert_eq!(web.get(path).0, 404, "{path}");
    }
}
