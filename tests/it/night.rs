//! Three in the morning: an incident is played, and the log alone must tell it. The phrases are the
//! ones that runbooks and alerts search for (etcd's); `docs/log.md` explains each.

use crate::client::Client;
use crate::harness::{Cluster, Member, free_port, runtime};
use crate::web::Web;
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

/// The slowest of machines has told it by then.
const PATIENCE: Duration = Duration::from_secs(60);

fn lines(log: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    // The last line may be in the middle of being written.
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// One member's log, read on from where the story stands.
struct Story<'a> {
    log: &'a Path,
    at: usize,
}

impl Story<'_> {
    /// Waits for a line after the ones already told that has this level and all of these words
    /// in its message or fields.
    fn tells(&mut self, level: &str, words: &[&str]) -> Value {
        let begun = Instant::now();
        loop {
            let lines = lines(self.log);
            let is_it = |line: &Value| {
                let text = line.to_string();
                line["level"] == level && words.iter().all(|word| text.contains(word))
            };
            if let Some(ahead) = lines.iter().skip(self.at).position(is_it) {
                self.at += ahead + 1;
                return lines[self.at - 1].clone();
            }
            if begun.elapsed() > PATIENCE {
                let rest: Vec<String> = lines.iter().skip(self.at).map(Value::to_string).collect();
                panic!("no {level} line with {words:?} in\n{}", rest.join("\n"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

fn has(line: &Value, fields: &[&str]) {
    for field in fields {
        assert!(line.get(field).is_some(), "{line} lacks {field}");
    }
}

#[test]
fn an_incident_is_told_by_the_log_alone() {
    let runtime = runtime();
    let mut cluster = Cluster::start("night", 3, &[]);
    let log = cluster.members[0].log.clone();
    let mut story = Story { log: &log, at: 0 };
    let address = cluster.members[0].client();
    let web = Web::new(&address);
    let client = {
        let _inside = runtime.enter();
        Client::new(&address)
    };

    let first = story.tells("info", &["starting an etcd server"]);
    has(&first, &["quorate-version", "etcd-version", "data-dir", "initial-cluster", "name"]);
    let elected = story.tells("info", &["elected leader"]);
    assert!(elected["msg"].as_str().is_some_and(|msg| msg.starts_with("raft.node: ")), "{elected}");
    story.tells("info", &["ready to serve client requests"]);

    for value in 0..5 {
        runtime.block_on(client.put("k", &value.to_string())).expect("a put");
    }
    web.ok("/v3/kv/compaction", r#"{"revision":"5"}"#);
    let compacted = story.tells("info", &["finished scheduled compaction"]);
    assert_eq!(
        (&compacted["compact-revision"], &compacted["removed-versions"]),
        (&5.into(), &3.into())
    );
    has(&compacted, &["took", "current-db-size-bytes", "current-db-size-in-use-bytes"]);

    let ids = web.ok("/v3/maintenance/status", "{}");
    let id: u64 = ids["header"]["member_id"].as_str().expect("an id").parse().expect("a number");
    let alarm = |action: &str| {
        let body = format!(r#"{{"action":"{action}","memberID":"{id}","alarm":"NOSPACE"}}"#);
        web.ok("/v3/maintenance/alarm", &body);
    };
    alarm("ACTIVATE");
    let raised = story.tells("warn", &["alarm raised", "NOSPACE"]);
    assert_eq!(raised["from"], format!("{id:x}"));
    alarm("DEACTIVATE");
    story.tells("info", &["alarm disarmed", "NOSPACE"]);

    // One goes: a warning says who, then where it was looked for, and why in vain.
    cluster.members[1].kill();
    story.tells("warn", &["peer became inactive", "remote-peer-id"]);
    let unreached = story.tells("warn", &["prober detected unhealthy status", "refused"]);
    has(&unreached, &["remote-peer-id", "remote-peer-addr", "unreachable-for", "error"]);

    // Two are gone, and with them the quorum.
    cluster.members[2].kill();
    story.tells("info", &["lost leader"]);
    let leaderless = story.tells("warn", &["no leader", "leaderless-for"]);
    let away = leaderless["unreachable-voters"].as_str().expect("a list");
    assert_eq!(away.split(',').count(), 2, "{leaderless}");
    // It is said again, and says for how long.
    let again = story.tells("warn", &["no leader", "leaderless-for"]);
    assert_ne!(again["leaderless-for"], leaderless["leaderless-for"]);

    cluster.members[1].start();
    cluster.members[2].start();
    story.tells("info", &["elected leader"]);
    cluster.wait_ready();

    grow_and_shrink(&mut cluster, &runtime, &client, &mut story);

    cluster.members[0].terminate();
    story.tells("info", &["received signal; shutting down", "terminated"]);
    story.tells("info", &["closed etcd server"]);

    // The whole of it, campaigns without an end included, is a log that a person can read.
    let count = lines(&log).len();
    assert!(count < 200, "{count} lines for one incident");
}

fn grow_and_shrink(
    cluster: &mut Cluster,
    runtime: &tokio::runtime::Runtime,
    client: &Client,
    story: &mut Story<'_>,
) {
    let port = free_port();
    let url = format!("http://127.0.0.1:{port}");
    // Members count as healthy once they have been connected for a while.
    let begun = Instant::now();
    while let Err(status) = runtime.block_on(client.add(&[&url], true)) {
        assert!(begun.elapsed() < PATIENCE, "{status:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
    let added = story.tells("info", &["added member", &url]);
    assert_eq!(added["added-peer-is-learner"], true);
    let id = u64::from_str_radix(added["added-peer-id"].as_str().expect("an id"), 16).expect("hex");

    let known: Vec<String> = cluster.members.iter().map(Member::initial).collect();
    let initial = format!("{},late={url}", known.join(","));
    let ports = (free_port(), port);
    let mut late = Member::new(cluster.dir.path(), "late", ports, &initial, "existing", &[]);
    late.start();
    late.serves();
    // The leader's log has the other half, whoever that is.
    let sent = cluster.members.iter().any(|m| m.log_text().contains("sending merged snapshot"));
    assert!(sent, "nobody says that it sends the state");
    let its_log = late.log.clone();
    let mut its_story = Story { log: &its_log, at: 0 };
    its_story.tells("info", &["received and saved database snapshot"]);
    its_story.tells("info", &["applied snapshot"]);

    runtime.block_on(client.remove(id)).expect("a learner may always go");
    story.tells("info", &["removed member", &format!("{id:x}")]);
    late.wait_end(PATIENCE);
    its_story.tells("error", &["closed etcd server", "removed from the cluster"]);
}

#[test]
fn what_took_long_is_named_and_counted() {
    // Nothing is fast enough for these.
    let flags = [
        "--warning-apply-duration=0s",
        "--warning-unary-request-duration=1ns",
        "--metrics=extensive",
    ];
    let cluster = Cluster::start("slow", 1, &flags);
    let web = Web::new(&cluster.members[0].client());
    let mut story = Story { log: &cluster.members[0].log, at: 0 };
    runtime().block_on(async {
        let client = Client::new(&cluster.members[0].client());
        // The request threshold is rounded up to a millisecond, which a small put may beat.
        client.put("night/key", &"v".repeat(1_400_000)).await.expect("a put");
        client.all("night/").await.expect("a read");
    });
    let read = story.tells("warn", &["apply request took too long", "read-only range "]);
    has(&read, &["took", "expected-duration", "request"]);
    let slow = Story { log: &cluster.members[0].log, at: 0 }.tells("warn", &["request stats"]);
    has(&slow, &["time spent", "response type"]);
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
