//! Runs an operator's commands with Debian's `etcdctl` against clusters of one and three members,
//! and checks the exact output.

use crate::harness::{Cluster, Etcdctl};
use quorate_requires::requires;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::Duration;

#[requires(etcdctl)]
#[test]
fn one_member() {
    every_command(&Cluster::start("one", 1, &[]));
}

/// Tests `get --count-only`. etcdctl 3.4 lacks that flag, so the test uses the etcdctl in the same
/// directory as `QUORATE_ETCD`.
#[requires(etcd)]
#[test]
fn count_only() {
    let cluster = Cluster::start("count", 1, &[]);
    let ctl = |args: &[&str]| {
        let mut command =
            std::process::Command::new(crate::harness::etcd_server().with_file_name("etcdctl"));
        let output = command
            .arg("--endpoints")
            .arg(cluster.endpoints())
            .args(args)
            .output()
            .expect("etcdctl starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    for key in ["r/a", "r/b", "r/c", "s"] {
        ctl(&["put", key, "1"]);
    }
    let fields = ctl(&["get", "r/", "--prefix", "--count-only", "-w", "fields"]);
    assert!(fields.contains("\"Count\" : 3\n"), "{fields}");
}

#[requires(etcdctl)]
#[test]
fn three_members() {
    every_command(&Cluster::start("three", 3, &[]));
}

fn every_command(cluster: &Cluster) {
    let ctl = Etcdctl { endpoints: cluster.endpoints() };
    assert!(ctl.ok(&["version"]).starts_with("etcdctl version: "));
    put_get_del(&ctl);
    ranges(&ctl);
    transactions(&ctl);
    watches(&ctl);
    leases(&ctl);
    compaction(&ctl);
    maintenance(cluster, &ctl);
    errors(&ctl);
}

fn put_get_del(ctl: &Etcdctl) {
    assert_eq!(ctl.ok(&["put", "foo", "hello world"]), "OK\n");
    assert_eq!(ctl.ok(&["get", "foo"]), "foo\nhello world\n");
    assert_eq!(ctl.ok(&["get", "foo", "--print-value-only"]), "hello world\n");
    assert_eq!(ctl.ok(&["get", "missing"]), "");
    assert_eq!(ctl.ok(&["put", "foo", "again", "--prev-kv"]), "OK\nfoo\nhello world\n");
    assert_eq!(ctl.ok(&["put", "foo", "--ignore-value"]), "OK\n");
    assert_eq!(ctl.ok(&["get", "foo", "--consistency=s"]), "foo\nagain\n");
    assert_eq!(ctl.ok(&["del", "foo", "--prev-kv"]), "1\nfoo\nagain\n");
    assert_eq!(ctl.ok(&["del", "foo"]), "0\n");
    for key in ["d/1", "d/2", "d/3"] {
        ctl.ok(&["put", key, "x"]);
    }
    assert_eq!(ctl.ok(&["del", "d/", "--prefix"]), "3\n");
}

fn ranges(ctl: &Etcdctl) {
    for (key, value) in [("r/a", "3"), ("r/b", "1"), ("r/c", "2")] {
        ctl.ok(&["put", key, value]);
    }
    let all = "r/a\n3\nr/b\n1\nr/c\n2\n";
    assert_eq!(ctl.ok(&["get", "r/", "--prefix"]), all);
    assert_eq!(ctl.ok(&["get", "r/a", "r/c"]), "r/a\n3\nr/b\n1\n");
    assert_eq!(ctl.ok(&["get", "r/b", "--from-key", "--limit=2"]), "r/b\n1\nr/c\n2\n");
    assert_eq!(ctl.ok(&["get", "r/", "--prefix", "--limit=2"]), "r/a\n3\nr/b\n1\n");
    assert_eq!(ctl.ok(&["get", "r/", "--prefix", "--keys-only"]), "r/a\n\nr/b\n\nr/c\n\n");
    assert_eq!(
        ctl.ok(&["get", "r/", "--prefix", "--sort-by=value", "--order=ASCEND"]),
        "r/b\n1\nr/c\n2\nr/a\n3\n"
    );
    assert_eq!(
        ctl.ok(&["get", "r/", "--prefix", "--sort-by=key", "--order=DESCEND"]),
        "r/c\n2\nr/b\n1\nr/a\n3\n"
    );
    // Read at a past revision, from before `r/a` changed.
    let revision = revision_of(ctl, "r/a");
    ctl.ok(&["put", "r/a", "new"]);
    assert_eq!(ctl.ok(&["get", "r/a"]), "r/a\nnew\n");
    assert_eq!(ctl.ok(&["get", "r/a", &format!("--rev={revision}")]), "r/a\n3\n");
    let json = ctl.ok(&["get", "r/a", "-w", "json"]);
    assert!(json.contains(&format!("\"create_revision\":{revision}")), "{json}");
    assert!(json.contains("\"version\":2"), "{json}");
}

/// Returns the mod revision of `key`, parsed from etcdctl's `fields` output.
fn revision_of(ctl: &Etcdctl, key: &str) -> i64 {
    field(&ctl.ok(&["get", key, "-w", "fields"]), "ModRevision")
}

fn field(text: &str, name: &str) -> i64 {
    text.lines()
        .find_map(|line| line.strip_prefix(&format!("\"{name}\" : ")))
        .and_then(|value| value.trim().parse().ok())
        .unwrap_or_else(|| panic!("no field {name} in {text}"))
}

fn transactions(ctl: &Etcdctl) {
    ctl.ok(&["put", "t/key", "before"]);
    let script = "value(\"t/key\") = \"before\"\n\nput t/key after\nget t/key\n\nget t/key\n\n";
    let ran = ctl.run_with_input(&["txn"], script);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(ran.stdout, "SUCCESS\n\nOK\n\nt/key\nafter\n");
    let ran = ctl.run_with_input(&["txn"], script);
    assert_eq!(ran.stdout, "FAILURE\n\nt/key\nafter\n");
    let script = "mod(\"t/none\") = \"0\"\nversion(\"t/key\") > \"1\"\n\ndel t/key\n\n\n";
    let ran = ctl.run_with_input(&["txn"], script);
    assert_eq!(ran.stdout, "SUCCESS\n\n1\n");
}

/// A running `etcdctl watch` whose lines arrive on a channel.
struct WatchProcess {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl WatchProcess {
    fn start(ctl: &Etcdctl, args: &[&str]) -> WatchProcess {
        let mut child = ctl
            .command(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("etcdctl starts");
        let out = child.stdout.take().expect("stdout is piped");
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        WatchProcess { child, lines }
    }
    fn expect(&self, lines: &[&str]) {
        for &line in lines {
            let got = self.lines.recv_timeout(Duration::from_secs(10));
            assert_eq!(got.as_deref(), Ok(line));
        }
    }
}

impl Drop for WatchProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn watches(ctl: &Etcdctl) {
    ctl.ok(&["put", "w/a", "1"]);
    let first = revision_of(ctl, "w/a");
    // This watch starts at a past revision, so its startup cannot race with the puts.
    let past = WatchProcess::start(ctl, &["watch", "w/", "--prefix", &format!("--rev={first}")]);
    past.expect(&["PUT", "w/a", "1"]);
    let with_previous =
        WatchProcess::start(ctl, &["watch", "w/a", "--prev-kv", &format!("--rev={}", first + 1)]);
    ctl.ok(&["put", "w/b", "2"]);
    past.expect(&["PUT", "w/b", "2"]);
    ctl.ok(&["put", "w/a", "3"]);
    past.expect(&["PUT", "w/a", "3"]);
    with_previous.expect(&["PUT", "w/a", "1", "w/a", "3"]);
    ctl.ok(&["del", "w/a"]);
    past.expect(&["DELETE", "w/a", ""]);
    with_previous.expect(&["DELETE", "w/a", "3", "w/a", ""]);
    // This watch has no start revision, so it misses puts made before it is established. Repeat the
    // put until the watch reports one.
    let now = WatchProcess::start(ctl, &["watch", "w/now"]);
    for attempt in 0.. {
        assert!(attempt < 100, "the watch never saw a put");
        ctl.ok(&["put", "w/now", "marker"]);
        if now.lines.recv_timeout(Duration::from_millis(200)).is_ok() {
            break;
        }
    }
}

fn leases(ctl: &Etcdctl) {
    let granted = ctl.ok(&["lease", "grant", "100"]);
    let id = granted
        .strip_prefix("lease ")
        .and_then(|rest| rest.strip_suffix(" granted with TTL(100s)\n"))
        .unwrap_or_else(|| panic!("{granted}"))
        .to_string();
    ctl.ok(&["put", "l/key", "leased", &format!("--lease={id}")]);
    let ttl = ctl.ok(&["lease", "timetolive", &id, "--keys"]);
    let expected = format!("lease {id} granted with TTL(100s), remaining(");
    assert!(ttl.starts_with(&expected), "{ttl}");
    assert!(ttl.ends_with("s), attached keys([l/key])\n"), "{ttl}");
    assert_eq!(
        ctl.ok(&["lease", "keep-alive", &id, "--once"]),
        format!("lease {id} keepalived with TTL(100)\n")
    );
    assert_eq!(ctl.ok(&["lease", "list"]), format!("found 1 leases\n{id}\n"));
    assert_eq!(ctl.ok(&["lease", "revoke", &id]), format!("lease {id} revoked\n"));
    assert_eq!(ctl.ok(&["get", "l/key"]), "");
    assert_eq!(ctl.ok(&["lease", "timetolive", &id]), format!("lease {id} already expired\n"));
    assert_eq!(ctl.ok(&["lease", "list"]), "found 0 leases\n");
    ctl.run(&["lease", "revoke", &id]).fails("etcdserver: requested lease not found");
    ctl.run(&["put", "l/key", "x", "--lease=1234"]).fails("etcdserver: requested lease not found");
    // A lease that expires deletes its key.
    let granted = ctl.ok(&["lease", "grant", "2"]);
    let id = granted.split_whitespace().nth(1).unwrap_or_default().to_string();
    ctl.ok(&["put", "l/short", "gone soon", &format!("--lease={id}")]);
    assert_eq!(ctl.ok(&["get", "l/short", "--print-value-only"]), "gone soon\n");
    for attempt in 0.. {
        if ctl.ok(&["get", "l/short"]).is_empty() {
            break;
        }
        assert!(attempt < 100, "the lease did not expire");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn compaction(ctl: &Etcdctl) {
    for value in ["1", "2", "3"] {
        ctl.ok(&["put", "c/key", value]);
    }
    let revision = revision_of(ctl, "c/key");
    assert_eq!(
        ctl.ok(&["compaction", &revision.to_string()]),
        format!("compacted revision {revision}\n")
    );
    assert_eq!(ctl.ok(&["get", "c/key", &format!("--rev={revision}")]), "c/key\n3\n");
    let refused = ctl.run(&["get", "c/key", &format!("--rev={}", revision - 1)]);
    refused.fails("etcdserver: mvcc: required revision has been compacted");
    let refused = ctl.run(&["compaction", &revision.to_string()]);
    refused.fails("etcdserver: mvcc: required revision has been compacted");
    ctl.ok(&["put", "c/key", "4"]);
    let physical = ctl.ok(&["compaction", "--physical", &(revision + 1).to_string()]);
    assert_eq!(physical, format!("compacted revision {}\n", revision + 1));
}

fn maintenance(cluster: &Cluster, ctl: &Etcdctl) {
    let table = ctl.ok(&["member", "list", "-w", "table"]);
    let header = cells(table.lines().nth(1).unwrap_or_default());
    assert_eq!(
        header,
        ["", "ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER", ""],
        "{table}"
    );
    for member in &cluster.members {
        let row = table
            .lines()
            .find(|line| line.contains(&format!(" {} ", member.name)))
            .unwrap_or_else(|| panic!("no row for {} in {table}", member.name));
        assert!(row.contains("started"), "{row}");
        assert!(row.contains(&format!("http://127.0.0.1:{}", member.peer_port)), "{row}");
        assert!(row.contains(&format!("http://127.0.0.1:{}", member.client_port)), "{row}");
        assert!(row.contains("false"), "{row}");
    }
    let plain = ctl.ok(&["member", "list"]);
    assert_eq!(plain.lines().count(), cluster.members.len(), "{plain}");

    let status = ctl.ok(&["endpoint", "status", "-w", "table"]);
    let header = cells(status.lines().nth(1).unwrap_or_default());
    assert_eq!(
        header,
        [
            "",
            "ENDPOINT",
            "ID",
            "VERSION",
            "DB SIZE",
            "IS LEADER",
            "IS LEARNER",
            "RAFT TERM",
            "RAFT INDEX",
            "RAFT APPLIED INDEX",
            "ERRORS",
            ""
        ],
        "{status}"
    );
    let leaders = status.lines().filter(|line| cells(line).get(5) == Some(&"true")).count();
    assert_eq!(leaders, 1, "{status}");

    // etcdctl writes health to stderr or stdout depending on its version.
    let health = ctl.run(&["endpoint", "health"]);
    let text = format!("{}{}", health.stdout, health.stderr);
    assert_eq!(health.code, 0, "{health:?}");
    for member in &cluster.members {
        let line = format!("{} is healthy: successfully committed proposal: took", member.client());
        assert!(text.contains(&line), "{text}");
    }

    let hashes = ctl.ok(&["endpoint", "hashkv"]);
    let values: Vec<&str> =
        hashes.lines().map(|line| line.rsplit(", ").next().unwrap_or_default()).collect();
    assert_eq!(values.len(), cluster.members.len(), "{hashes}");
    assert!(values.iter().all(|value| *value == values[0]), "{hashes}");

    assert_eq!(ctl.ok(&["alarm", "list"]), "");
}

/// Splits a table row into cells. etcdctl draws tables with ASCII or with box characters.
fn cells(line: &str) -> Vec<&str> {
    line.split(['|', '│']).map(str::trim).collect()
}

fn errors(ctl: &Etcdctl) {
    ctl.run(&["put", "", "value"]).fails("etcdserver: key is not provided");
    let future = revision_of_store(ctl) + 1_000;
    let refused = ctl.run(&["get", "foo", &format!("--rev={future}")]);
    refused.fails("etcdserver: mvcc: required revision is a future revision");
    let refused = ctl.run(&["compaction", &future.to_string()]);
    refused.fails("etcdserver: mvcc: required revision is a future revision");
    let ran = ctl.run_with_input(&["txn"], "\nput a 1\nput a 2\n\n\n");
    ran.fails("etcdserver: duplicate key given in txn request");
    let many: String = (0..129).map(|n| format!("put many/{n} x\n")).collect();
    let ran = ctl.run_with_input(&["txn"], &format!("\n{many}\n\n"));
    ran.fails("etcdserver: too many operations in txn request");
    // The value exceeds the maximum request size, but not gRPC's maximum message size.
    let large = "x".repeat(1_600_000);
    let ran = ctl.run_with_input(&["put", "large"], &large);
    ran.fails("etcdserver: request is too large");
    ctl.run(&["put", "missing", "--ignore-value"]).fails("etcdserver: key not found");
}

fn revision_of_store(ctl: &Etcdctl) -> i64 {
    field(&ctl.ok(&["get", "any", "-w", "fields"]), "Revision")
}
