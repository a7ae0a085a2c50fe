//! Runs `diagnose`, and builds clusters for it to examine.

use crate::harness::{Cluster, Member, free_port};
use crate::keyspaces::{ctl_until_ok, ok, tool};
use quorate_test_support::wait;
use serde_json::Value;
use std::collections::BTreeSet;

pub const FLAGS: [&str; 4] = [
    "--heartbeat-interval=50",
    "--election-timeout=500",
    "--bcrypt-cost=4",
    "--strict-reconfig-check=false",
];
pub const ROOT: &str = "--user=root:secret";
/// These findings depend on the test machine's disk and load.
pub const IGNORED: &str = "slow-fsync impaired";
/// Advice that can lose data, and causes that a client cannot establish.
const UNSAFE: [&str; 7] =
    ["majority.md", "force-new", "salvage", "backup", "--now", "crash", "stopped member"];

#[derive(Debug)]
pub struct Verdict {
    /// The kind, text and remedy of each problem.
    pub problems: Vec<[String; 3]>,
    pub output: String,
}

impl Verdict {
    pub fn of(endpoints: &str, flags: &[&str]) -> Verdict {
        let args = ["--endpoints", endpoints, "--command-timeout=1s", "diagnose", "-w", "json"];
        let ran = tool("quoratectl", &[&args, flags].concat());
        let json: Value = ran.stdout.parse().unwrap_or_else(|_| panic!("{ran:?}"));
        let problems = json["problems"].as_array().expect("a list");
        assert_eq!(ran.code, i32::from(!problems.is_empty()), "{ran:?}");
        let texts = |it: &Value| {
            ["kind", "problem", "remedy"].map(|key| it[key].as_str().expect("text").to_string())
        };
        let counts = |it: &&Value| IGNORED.split(' ').all(|kind| it["kind"] != kind);
        let problems = problems.iter().filter(counts).map(texts).collect();
        Verdict { problems, output: ran.stdout }
    }

    /// Waits until `diagnose` reports exactly the space-separated `kinds`, apart from those that
    /// end in `?`, which are optional. No run on the way may give unsafe advice.
    #[track_caller]
    pub fn expect(endpoints: &str, flags: &[&str], kinds: &str) -> Verdict {
        wait::until(&format!("{endpoints} {flags:?} reports {kinds:?}"), || {
            let verdict = Verdict::of(endpoints, flags);
            assert!(!UNSAFE.iter().any(|it| verdict.output.contains(it)), "{verdict:#?}");
            let mut found: BTreeSet<&str> = verdict.problems.iter().map(|it| &*it[0]).collect();
            let take = |kind: &str| found.remove(kind.trim_end_matches('?')) || kind.ends_with('?');
            let is_expected = kinds.split_whitespace().all(take) && found.is_empty();
            if is_expected { Ok(verdict) } else { Err(format!("{:#?}", verdict.problems)) }
        })
    }

    #[track_caller]
    pub fn says(&self, text: &str) {
        assert!(self.output.contains(text), "not {text:?}: {self:#?}");
    }
}

pub fn enable_auth(member: &Member) {
    ok(member, &["user", "add", "root:secret"]);
    ok(member, &["auth", "enable"]);
}

/// Grows a cluster from one member, and restarts that member without its data where its peers
/// cannot reach it. It then leads a second cluster with the same IDs.
pub fn two_leaders() -> Cluster {
    let mut cluster = Cluster::prepare("two-leaders", 3, &FLAGS);
    let initial: Vec<String> = cluster.members.iter().map(Member::initial).collect();
    for at in 0..3 {
        if at > 0 {
            let new = &cluster.members[at];
            ctl_until_ok(
                &cluster.members[0],
                &["member", "add", &new.name, "--peer-urls", &new.peer_url()],
            );
            cluster.members[at].set_flag("--initial-cluster-state", "existing");
        }
        cluster.members[at].set_flag("--initial-cluster", &initial[..=at].join(","));
        cluster.members[at].start();
        ctl_until_ok(&cluster.members[at], &["put", "precious", "data"]);
    }
    let first = &mut cluster.members[0];
    first.kill();
    std::fs::remove_dir_all(&first.data_dir).expect("a directory");
    first.set_flag("--listen-peer-urls", &format!("http://127.0.0.1:{}", free_port()));
    first.start();
    cluster.wait_ready();
    cluster
}
