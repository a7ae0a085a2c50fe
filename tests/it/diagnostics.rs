//! Tests the diagnostic commands and metrics that etcd does not have.

mod failures;
mod hosts;
mod operations;
pub mod verdict;

use crate::harness::{Cluster, Member, http_get};
use crate::keyspaces::{ctl, ok, tool};
use quorate::kv::mvcc::incompressible_text;

#[test]
fn history_and_du_report_in_the_requested_format() {
    let cluster = Cluster::start("diagnostics", 1, &[]);
    let member = &cluster.members[0];
    for (key, value) in [("a", "old"), ("a", "kept"), ("b", "other"), ("a", "new")] {
        ok(member, &["put", key, value]);
    }
    ok(member, &["compaction", "4"]);
    let history = ok(member, &["history", "a"]);
    let values: Vec<_> = history.lines().filter_map(|line| line.split('"').nth(1)).collect();
    assert_eq!(values, ["kept", "new"], "{history}");
    let du: serde_json::Value = ok(member, &["du", "-w", "json"]).parse().expect("JSON");
    assert_eq!((&du["bytes"], &du["prefixes"][0]["prefix"]), (&10.into(), &"a".into()));
    assert_eq!(du["history_bytes"], 5);
    assert_eq!(ctl(member, &["history", "a", "-w", "protobuf"]).code, 4);
}

#[test]
fn top_and_diagnose_write_nothing_and_report_unreachable_members() {
    let mut cluster = Cluster::start("diagnose", 3, &[]);
    let index = |member: &Member| {
        let status: serde_json::Value =
            ok(member, &["endpoint", "status", "-w", "json"]).parse().expect("JSON");
        status[0]["Status"]["raftIndex"].as_u64().expect("a number")
    };
    let first = &cluster.members[0];
    ok(first, &["put", "all", "are there"]);
    let before = index(first);
    assert!(ok(first, &["top", "--once", "--interval=10ms"]).contains("leader"));
    // `top` must not append to the Raft log. If it called the Alarm RPC, it would append six
    // entries, two per member. Allow up to five, because starting members may still append entries
    // to publish their names.
    assert!(index(first) < before + 6);

    cluster.members[2].kill();
    let name = cluster.members[2].name.clone();
    let top = ok(&cluster.members[0], &["top", "--once", "--interval=10ms"]);
    assert!(top.lines().any(|line| line.contains(&name) && line.contains("unreachable")), "{top}");
    let diagnosis = ctl(&cluster.members[0], &["diagnose"]).stdout;
    assert!(diagnosis.contains(&format!("{name} is unreachable")), "{diagnosis}");
}

#[test]
fn written_bytes_are_counted_by_cause_and_verify_reads_the_wal() {
    let mut cluster = Cluster::start("causes", 1, &[]);
    let member = &mut cluster.members[0];
    member.wait_for_log(&["raised the cluster version"]);
    let address = member.client();
    let written = |cause: &str| -> u64 {
        let name = format!("quorate_disk_written_bytes_total{{cause=\"{cause}\"}} ");
        let (_, page) = http_get(&address, "/metrics").expect("a page");
        page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok()).expect("a line")
    };
    (0..10).for_each(|_| drop(ok(member, &["put", "key", &incompressible_text(100_000)])));
    // Add small keys, so that the compaction below has something to write. They share a B+tree
    // page. After the compaction removes the first version of `a`, that page is still in use and
    // must be rewritten.
    for key in ["a", "b", "a"] {
        ok(member, &["put", key, "v"]);
    }
    // Use `defrag` to force a checkpoint: it returns only once all writes are in the store file.
    ok(member, &["defrag", "--command-timeout=60s"]);
    assert!((1_000_000..1_100_000).contains(&written("log")));
    assert!(written("requests") >= 1_000_000 && written("compaction") == 0);
    ok(member, &["compaction", "14"]);
    ok(member, &["defrag", "--command-timeout=60s"]);
    assert!(written("compaction") > 0 && written("defragmentation") > 0);

    member.kill();
    let verify = || tool("quorateutl", &["verify", &member.data_dir.display().to_string()]);
    assert!(verify().stdout.ends_with("no damage found\n"));
    for file in std::fs::read_dir(member.data_dir.join("member/wal")).expect("a log").flatten() {
        let mut bytes = std::fs::read(file.path()).expect("a file");
        bytes.iter_mut().skip(50_000).take(8).for_each(|byte| *byte ^= 1);
        std::fs::write(file.path(), bytes).expect("it is ours");
    }

    // A single member stores its entries twice.
    verify().fails(".wal: one of two copies of a WAL record is damaged");
}
