//! The command line of a simulated member. `sim/findings.md` lists the flags that no run varies.

use super::connections::authority;
use super::net::address;
use super::plan::DAMAGES;
use super::world::Role;
use crate::plan::{MS, Plan, pick};
use quorate_cli::server::config::Config;
use quorate_cli::server_config;
use std::collections::BTreeMap;

type Flags = BTreeMap<&'static str, String>;

/// In runs with `Fault::Settings`, each member of the workload's cluster draws these flags once, and keeps
/// them for the whole run. It leaves half of them at their defaults.
///
/// Other settings change with every start: `Plan::of_process` draws the cache's size, the Raft log's
/// length and pre-vote, and `process_io` the number of apply threads.
const DRAWN: &[(&str, &[&str])] = &[
    // The member.
    ("wal-dir", &["/wal"]),
    ("max-learners", &["3"]),
    ("strict-reconfig-check", &["false"]),
    ("feature-gates", &["LeaseCheckpoint=true", "InitialCorruptCheck=true"]),
    ("client-threads", &["2", "3"]),
    ("keyspace-lost-after", &["1s", "4s"]),
    ("hold-cluster-version", &["true"]),
    ("finalize-upgrade-after", &["1s"]),
    // Clients.
    ("max-request-bytes", &["524288", "8388608"]),
    ("max-txn-ops", &["6", "1024"]),
    ("max-concurrent-streams", &["3", "100"]),
    ("grpc-keepalive-interval", &["0s", "1s"]),
    ("grpc-keepalive-timeout", &["0s", "1s"]),
    ("enable-grpc-gateway", &["false"]),
    ("enable-console", &["false"]),
    ("watch-progress-notify-interval", &["300ms", "2s"]),
    ("auth-token-ttl", &["2", "10"]),
    ("bcrypt-cost", &["5"]),
    // Logs and metrics.
    ("warning-apply-duration", &["1ms"]),
    ("warning-unary-request-duration", &["1ms"]),
    ("metrics", &["extensive"]),
    // Storage.
    ("quota-backend-bytes", &["-1", "1073741824"]),
    ("auto-compaction-retention", &["1s", "4s"]),
    ("scrub-interval", &["0s", "5s"]),
    ("scrub-bytes-per-second", &["65536", "1073741824"]),
    ("bootstrap-defrag-threshold-megabytes", &["1"]),
];

pub fn peer_url(host: usize) -> String {
    format!("http://{}", address(host))
}

/// The `--initial-cluster-token` of the cluster under test.
pub const TOKEN: &str = "ours";

/// Returns the value of `--initial-cluster` for the first `members` machines.
pub fn initial_cluster(members: usize) -> String {
    let each = (0..members).map(|host| format!("m{host}={}", peer_url(host)));
    each.collect::<Vec<_>>().join(",")
}

/// Builds and parses the command line of process `number` on `host`. `extra` overrides the other flags.
pub fn parse(plan: &Plan, (host, number): (usize, u64), role: Role, extra: Flags) -> Config {
    let client_url = format!("http://{}", authority(host));
    let token = if role == Role::Foreign { "another" } else { TOKEN };
    let mut flags = Flags::from([
        ("name", format!("m{host}")),
        ("data-dir", "/data".to_string()),
        ("listen-peer-urls", peer_url(host)),
        ("initial-advertise-peer-urls", peer_url(host)),
        ("listen-client-urls", client_url.clone()),
        ("advertise-client-urls", client_url),
        ("initial-cluster", initial_cluster(plan.members)),
        ("initial-cluster-token", token.to_string()),
        ("heartbeat-interval", (plan.tick_us / MS).to_string()),
        ("election-timeout", (plan.election_us() / MS).to_string()),
        ("leader-priority", plan.leader_priority(number).to_string()),
        ("learner-serves-clients", serves_as_learner(plan, host).to_string()),
        ("client-threads", "1".to_string()),
        // The minimum keeps runs fast.
        ("bcrypt-cost", "4".to_string()),
        ("cache-bytes", plan.cache_bytes.max(1 << 20).to_string()),
        ("snapshot-count", plan.tail_entries.min(100_000).to_string()),
    ]);

    // The scenarios that operate a cluster choose its flags themselves.
    if role != Role::Operated {
        flags.extend(drawn(plan, host));
    }
    if role != Role::Foreign {
        flags.extend(extra);
    }

    let args = flags.iter().map(|(name, value)| format!("--{name}={value}").into());
    match server_config(args, []) {
        Ok((config, _)) => config,
        Err(exit) => panic!("invalid server flags: {}", exit.err),
    }
}

/// Returns the flags of `DRAWN` that the member on `host` sets.
pub fn drawn(plan: &Plan, host: usize) -> Flags {
    let draw = |&(name, values): &(&'static str, &[&str])| {
        let mut rng = plan.setting_of(host as u64, name)?;
        rng.chance(1, 2).then(|| (name, pick(&mut rng, values).to_owned()))
    };
    let mut flags: Flags = DRAWN.iter().filter_map(draw).collect();

    // `damage` looks for the WAL in the data directory.
    if DAMAGES.iter().any(|fault| plan.on(*fault)) {
        flags.remove("wal-dir");
    }
    flags
}

/// Returns whether the member on `host` has `--learner-serves-clients`.
pub fn serves_as_learner(plan: &Plan, host: usize) -> bool {
    plan.stream(&format!("learner-serves-{host}")).chance(1, 2)
}
