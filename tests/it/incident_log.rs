//! Stages an incident and checks that the log output alone explains it. The messages are etcd's,
//! because runbooks and alerts search for them. `docs/reference/log.md` explains each one.

use crate::client::Client;
use crate::harness::{Cluster, Member, free_port, runtime};
use crate::http_client::HttpClient;
use quorate::kv::mvcc::incompressible_text;
use quorate_test_support::wait;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// How long to wait for a log line, long enough for the slowest machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn lines(log: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    // The last line may be only partly written.
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Reads one member's log output in order. `at` is the number of lines already consumed.
#[derive(Clone)]
struct LogReader<'a> {
    log: &'a Path,
    at: usize,
}

impl LogReader<'_> {
    /// Waits for a line, after the previous match, that has this level and contains all of `words`
    /// in its message or fields.
    fn expect_line(&mut self, level: &str, words: &[&str]) -> Value {
        let is_it = |line: &Value| {
            let text = line.to_string();
            line["level"] == level && words.iter().all(|word| text.contains(word))
        };
        let (ahead, line) = wait::until(&format!("a line at {level} with {words:?}"), || {
            let rest: Vec<Value> = lines(self.log).into_iter().skip(self.at).collect();
            match rest.iter().position(is_it) {
                Some(ahead) => Ok((ahead, rest[ahead].clone())),
                None => Err(rest.iter().map(Value::to_string).collect::<Vec<_>>().join("\n")),
            }
        });

        self.at += ahead + 1;
        line
    }
}

fn assert_fields(line: &Value, fields: &[&str]) {
    for field in fields {
        assert!(line.get(field).is_some(), "{line} lacks {field}");
    }
}

#[test]
fn the_log_output_explains_an_incident() {
    let runtime = runtime();
    let mut cluster = Cluster::start("incident", 3, &[]);
    let log = cluster.members[0].log.clone();
    let mut reader = LogReader { log: &log, at: 0 };
    let address = cluster.members[0].client();
    let web = HttpClient::new(&address);
    let client = {
        let _inside = runtime.enter();
        Client::new(&address)
    };

    let first = reader.expect_line("info", &["starting an etcd server"]);
    assert_fields(
        &first,
        &["quorate-version", "etcd-version", "data-dir", "initial-cluster", "name"],
    );
    let elected = reader.expect_line("info", &["elected leader"]);
    assert!(elected["msg"].as_str().is_some_and(|msg| msg.starts_with("raft.node: ")), "{elected}");
    reader.expect_line("info", &["ready to serve client requests"]);

    for value in 0..5 {
        runtime.block_on(client.put("k", &value.to_string())).expect("a put");
    }
    web.ok("/v3/kv/compaction", r#"{"revision":"5"}"#);
    let compacted = reader.expect_line("info", &["finished scheduled compaction"]);
    assert_eq!(
        (&compacted["compact-revision"], &compacted["removed-versions"]),
        (&5.into(), &3.into())
    );
    assert_fields(&compacted, &["took", "current-db-size-bytes", "current-db-size-in-use-bytes"]);

    let ids = web.ok("/v3/maintenance/status", "{}");
    let id: u64 = ids["header"]["member_id"].as_str().expect("an id").parse().expect("a number");
    let alarm = |action: &str| {
        let body = format!(r#"{{"action":"{action}","memberID":"{id}","alarm":"NOSPACE"}}"#);
        web.ok("/v3/maintenance/alarm", &body);
    };
    alarm("ACTIVATE");
    let raised = reader.expect_line("warn", &["alarm raised", "NOSPACE"]);
    assert_eq!(raised["from"], format!("{id:x}"));
    alarm("DEACTIVATE");
    reader.expect_line("info", &["alarm disarmed", "NOSPACE"]);

    // One member dies. A warning names the peer, and a second one gives its address and the
    // connection error.
    let mut since_first_death = reader.clone();
    cluster.members[1].kill();
    reader.expect_line("warn", &["peer became inactive", "remote-peer-id"]);
    let unreached = reader.expect_line("warn", &["prober detected unhealthy status", "refused"]);
    assert_fields(&unreached, &["remote-peer-id", "remote-peer-addr", "unreachable-for", "error"]);

    // A second member dies, so the quorum is lost.
    cluster.members[2].kill();
    // If the first member was the leader, this line may precede the warnings about that member, and
    // a "no leader" warning may name only that member.
    since_first_death.expect_line("info", &["lost leader"]);
    let leaderless = loop {
        let line = reader.expect_line("warn", &["no leader", "leaderless-for"]);
        if line["unreachable-voters"].as_str().expect("a list").split(',').count() == 2 {
            break line;
        }
        assert!(reader.at < 200, "no warning names both members; the last is {line}");
    };
    // The warning repeats, with an updated duration.
    let again = reader.expect_line("warn", &["no leader", "leaderless-for"]);
    assert_ne!(again["leaderless-for"], leaderless["leaderless-for"]);

    cluster.members[1].start();
    cluster.members[2].start();
    reader.expect_line("info", &["elected leader"]);
    cluster.wait_ready();

    grow_and_shrink(&mut cluster, &runtime, &client, &mut reader);

    cluster.members[0].terminate();
    reader.expect_line("info", &["received signal; shutting down", "terminated"]);
    reader.expect_line("info", &["closed etcd server"]);

    // The log output for the whole incident must stay short enough to read, despite the repeated
    // elections.
    let count = lines(&log).len();
    assert!(count < 200, "{count} lines for one incident");
}

fn grow_and_shrink(
    cluster: &mut Cluster,
    runtime: &tokio::runtime::Runtime,
    client: &Client,
    reader: &mut LogReader<'_>,
) {
    let port = free_port();
    let url = format!("http://127.0.0.1:{port}");
    // Retry, because the cluster refuses a new member until the existing ones have been connected
    // for a while.
    wait::until("the learner is added", || runtime.block_on(client.add(&[&url], true)));
    let added = reader.expect_line("info", &["added member", &url]);
    assert_eq!(added["added-peer-is-learner"], true);
    let id = u64::from_str_radix(added["added-peer-id"].as_str().expect("an id"), 16).expect("hex");

    let known: Vec<String> = cluster.members.iter().map(Member::initial).collect();
    let initial = format!("{},late={url}", known.join(","));
    let ports = (free_port(), port);
    let mut late = Member::new(cluster.dir.path(), "late", ports, &initial, "existing", &[]);
    late.start();
    late.wait_until_serving();
    // The sending side is logged by the leader, whichever member that is.
    let sent = cluster.members.iter().any(|m| m.log_text().contains("sending merged snapshot"));
    assert!(sent, "no member logged sending a Raft snapshot");
    let late_log = late.log.clone();
    let mut late_reader = LogReader { log: &late_log, at: 0 };
    late_reader.expect_line("info", &["received and saved database snapshot"]);
    late_reader.expect_line("info", &["applied snapshot"]);

    runtime.block_on(client.remove(id)).expect("a learner may always go");
    reader.expect_line("info", &["removed member", &format!("{id:x}")]);
    late.wait_for_exit(WAIT_TIMEOUT);
    late_reader.expect_line("error", &["closed etcd server", "removed from the cluster"]);
}

#[test]
fn slow_requests_are_logged_and_counted() {
    // With these thresholds, every request counts as slow.
    let flags = [
        "--warning-apply-duration=0s",
        "--warning-unary-request-duration=1ns",
        "--metrics=extensive",
    ];
    let cluster = Cluster::start("slow", 1, &flags);
    let web = HttpClient::new(&cluster.members[0].client());
    let mut reader = LogReader { log: &cluster.members[0].log, at: 0 };
    runtime().block_on(async {
        let client = Client::new(&cluster.members[0].client());
        // Use a large value: the slow-request threshold is rounded up to a millisecond, and a small
        // put may finish faster than that.
        client.put("night/key", &incompressible_text(1_400_000)).await.expect("a put");
        client.all("night/").await.expect("a read");
    });
    let read = reader.expect_line("warn", &["apply request took too long", "read-only range "]);
    assert_fields(&read, &["took", "expected-duration", "request"]);
    let slow =
        LogReader { log: &cluster.members[0].log, at: 0 }.expect_line("warn", &["request stats"]);
    assert_fields(&slow, &["time spent", "response type"]);
    let (_, page) = web.get("/metrics");
    for line in [
        "# TYPE grpc_server_handling_seconds histogram",
        "grpc_server_handling_seconds_bucket{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",\
         grpc_type=\"unary\",le=\"+Inf\"} 1",
        "grpc_server_handling_seconds_count{grpc_method=\"Range\",\
         grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
    ] {
        assert!(page.contains(line), "{line} is not in {page}");
    }
}
