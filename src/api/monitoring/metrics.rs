//! Renders the `/metrics` page.
//!
//! Names, types and labels match etcd's, including its oddities (several `*_total` metrics are
//! gauges), because dashboards and alerts depend on them. A metric that this server does not
//! measure is omitted instead of being reported as zero, unless its absence would fire an alert.

use crate::api::health_checks::HealthCounts;
use crate::api::rpc_latency;
use crate::api::rpc_table;
use crate::api::rpc_table::{CODE_NAMES, Counters, RPCS, Rpc, RpcCounts};
use crate::member::GroupStats;
use crate::member::NodeHandle;
use crate::member::handle::MemberStatus;
use crate::telemetry::metrics::{Page, Type};
use quorate_engine::runtime::readiness::Cause;
use quorate_kv::types::command::AlarmKind;
use quorate_kv::types::etcd_version::{API_VERSION, ETCD_VERSION};
use quorate_kv::types::{KeyspaceInfo, NodeId, Phase};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Writes the metrics of this member and its default keyspace.
pub fn node(page: &mut Page, node: &NodeHandle) {
    let now = node.status();
    let view = node.view();
    member(page, &now, view.alarms(None));
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    for (name, help, value) in [
        ("etcd_debugging_mvcc_current_revision", "The current revision of store.", view.revision()),
        (
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction in store.",
            view.compact_revision(),
        ),
        ("etcd_debugging_mvcc_keys_total", "Total number of keys.", signed(view.live_keys())),
        (
            "quorate_uncompressed_bytes",
            "Size that the default keyspace would have in the store without compression.",
            signed(view.uncompressed_bytes()),
        ),
        (
            "quorate_uncompressed_limit_bytes",
            "Limit on the uncompressed size of the default keyspace; 0 if there is none.",
            signed(node.uncompressed_limit(0)),
        ),
        (
            "etcd_debugging_auth_revision",
            "The current revision of auth store.",
            signed(view.auth().revision()),
        ),
    ] {
        page.one(name, Type::Gauge, help, value);
    }
    let watches = node.watch_counts();
    for (name, help, value) in [
        (
            "etcd_debugging_mvcc_watch_stream_total",
            "Total number of watch streams.",
            watches.streams,
        ),
        ("etcd_debugging_mvcc_watcher_total", "Total number of watchers.", watches.watchers),
        (
            "etcd_debugging_mvcc_slow_watcher_total",
            "Total number of unsynced slow watchers.",
            watches.unsynced,
        ),
        (
            "etcd_debugging_mvcc_pending_events_total",
            "Total number of pending events to be sent.",
            watches.pending_events,
        ),
        (
            "quorate_watch_buffer_bytes",
            "Bytes of events that are buffered for sending to watchers of the default keyspace.",
            watches.buffered_bytes,
        ),
    ] {
        page.one(name, Type::Gauge, help, value);
    }
    page.one(
        "etcd_debugging_mvcc_events_total",
        Type::Counter,
        "Total number of events sent by this member.",
        watches.events_sent,
    );
    let name = "quorate_replicas_catching_up";
    page.family(
        name,
        Type::Gauge,
        "Number of keyspaces that this member cannot serve yet because it is still catching up. \
         The cause label is unclean_shutdown if the member did not stop gracefully, or new_replica \
         if its replica of the keyspace is new.",
    );
    for cause in Cause::ALL {
        page.value(name, &[("cause", cause.label())], node.replicas_catching_up(cause));
    }
    page.one(
        "quorate_server_is_current",
        Type::Gauge,
        "1 if this member has caught up with the cluster since it started, otherwise 0. The \
         member serves no keyspace until it has caught up.",
        u64::from(node.is_current()),
    );
    node.metrics(page);
}

/// Maximum number of keyspaces that get their own metric series, to limit the size of `/metrics`.
/// If there are more keyspaces, those with the most bytes of data are reported.
const REPORTED_KEYSPACES_MAX: usize = 500;

/// Writes the per-keyspace metrics. The default keyspace reports all named keyspaces, and a named
/// keyspace reports only itself.
pub fn keyspaces(page: &mut Page, node: &NodeHandle) {
    super::cluster_metrics::long_commands(page, node);
    let root = node.cluster_state();
    if node.is_default() {
        placements(page, node);
        crate::api::services::upgrade::metrics(page, node);
        crate::api::services::storage::metrics(page, node);
        super::cluster_metrics::write(page, node);
        crate::migration::report::metrics(page, node);
        let (in_memory, evictions) = node.eviction_counts();
        page.one(
            "quorate_keyspaces_in_memory",
            Type::Gauge,
            "Number of keyspaces that this member has loaded into memory, including the default \
             keyspace.",
            in_memory as u64,
        );
        page.one(
            "quorate_keyspace_evictions_total",
            Type::Counter,
            "Number of times that this member evicted an idle keyspace from memory.",
            evictions,
        );
    }
    crate::api::services::keyspaces::health::metrics(page, node);
    let visible = match node.is_default() {
        true => root.catalogue.groups.range(..),
        false => root.catalogue.groups.range(node.group()..=node.group()),
    };
    let mut rows: Vec<_> = visible
        .filter_map(|(group, listed)| Some((&listed.keyspace, node.stats(*group)?, *group)))
        .collect();
    rows.sort_by_key(|(_, stats, _)| Reverse((stats.alarms > 0, stats.bytes)));
    rows.truncate(REPORTED_KEYSPACES_MAX);
    type Getter = fn(&KeyspaceInfo, &GroupStats) -> u64;
    let families: [(&str, &str, Getter); 9] = [
        ("bytes", "Bytes that the keyspace uses in this member's store.", |_, stats| stats.bytes),
        ("quota_bytes", "Storage quota of the keyspace in bytes; 0 if it has none.", |info, _| {
            info.quota_bytes
        }),
        ("keys", "Number of keys in the keyspace.", |_, stats| stats.keys),
        ("revision", "Current revision of the keyspace on this member.", |_, stats| {
            stats.revision.unsigned_abs()
        }),
        ("watchers", "Number of the keyspace's watchers on this member.", |_, stats| {
            stats.watchers
        }),
        ("alarms", "Number of active alarms in the keyspace.", |_, stats| stats.alarms),
        (
            "refused_total",
            "Number of requests that this member refused because of the keyspace's limits.",
            |_, stats| stats.refused,
        ),
        (
            "has_leader",
            "1 if this member knows a leader of the keyspace, otherwise 0.",
            |_, stats| u64::from(!stats.leader.is_none()),
        ),
        (
            "is_suspended",
            "1 if the keyspace refuses clients because it is suspended, deleted or being restored.",
            |info, _| u64::from(info.phase != Phase::Serving),
        ),
    ];
    for (name, help, value_of) in families {
        let name = format!("quorate_keyspace_{name}");
        page.family(
            &name,
            if name.ends_with("_total") { Type::Counter } else { Type::Gauge },
            help,
        );
        for (info, stats, _) in &rows {
            page.value(&name, &[("keyspace", &info.name)], value_of(info, stats));
        }
    }
    let name = "quorate_keyspace_uncompressed_bytes";
    page.family(
        name,
        Type::Gauge,
        "Size that the keyspace would have in the store without compression.",
    );
    for (info, _, group) in &rows {
        page.value(name, &[("keyspace", &info.name)], node.uncompressed_bytes_of(*group));
    }
    let name = "quorate_keyspace_uncompressed_limit_bytes";
    page.family(
        name,
        Type::Gauge,
        "Limit on the keyspace's uncompressed size; 0 if there is none.",
    );
    for (info, ..) in &rows {
        page.value(name, &[("keyspace", &info.name)], node.uncompressed_limit(info.quota_bytes));
    }
}

fn placements(page: &mut Page, node: &NodeHandle) {
    let root = node.cluster_state();
    let up = root.members.keys().copied().filter(|id| node.can_rely_on(*id)).collect();
    let placed = || root.catalogue.placements().map(|(_, it)| it);
    let short = placed()
        .filter(|placement| (placement.homes.intersection(&up).count() as u64) < placement.copies);
    let moving = placed().filter(|placement| placement.is_moving());
    page.one(
        "quorate_keyspaces_moving",
        Type::Gauge,
        "Number of keyspaces whose replicas are being moved between members.",
        moving.count(),
    );
    page.one(
        "quorate_keyspaces_missing_replicas",
        Type::Gauge,
        "Number of keyspaces that have fewer reachable replicas than their --replicas setting.",
        short.count() as u64,
    );
}

fn member(page: &mut Page, now: &MemberStatus, alarms: Vec<(NodeId, AlarmKind)>) {
    let leads = now.leader == now.member_id;
    let id = now.member_id.to_string();
    for (name, kind, help, value) in [
        (
            "etcd_server_has_leader",
            Type::Gauge,
            "Whether or not a leader exists. 1 is existence, 0 is not.",
            u64::from(!now.leader.is_none()),
        ),
        (
            "etcd_server_is_leader",
            Type::Gauge,
            "Whether or not this member is a leader. 1 if is, 0 otherwise.",
            u64::from(leads),
        ),
        (
            "etcd_server_is_learner",
            Type::Gauge,
            "Whether or not this member is a learner. 1 if is, 0 otherwise.",
            u64::from(now.is_learner),
        ),
        (
            "etcd_server_leader_changes_seen_total",
            Type::Counter,
            "The number of leader changes seen.",
            now.leader_changes,
        ),
        (
            "etcd_server_proposals_committed_total",
            Type::Gauge,
            "The total number of consensus proposals committed.",
            now.commit_index,
        ),
        (
            "etcd_server_proposals_applied_total",
            Type::Gauge,
            "The total number of consensus proposals applied.",
            now.applied_index,
        ),
        (
            "etcd_server_proposals_pending",
            Type::Gauge,
            "The current number of pending proposals to commit.",
            now.proposals_pending,
        ),
        (
            "etcd_server_proposals_failed_total",
            Type::Counter,
            "The total number of failed proposals seen.",
            now.proposals_failed,
        ),
        (
            "etcd_mvcc_db_total_size_in_bytes",
            Type::Gauge,
            "Total size of the underlying database physically allocated in bytes.",
            now.db_bytes,
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            Type::Gauge,
            "Total size of the underlying database logically in use in bytes.",
            now.db_bytes_in_use,
        ),
        (
            "etcd_server_quota_backend_bytes",
            Type::Gauge,
            "Current backend storage quota size in bytes.",
            now.quota_bytes,
        ),
    ] {
        page.one(name, kind, help, value);
    }
    for (name, label, meaning, value) in [
        ("etcd_server_id", "server_id", "this member's ID in hexadecimal", id.as_str()),
        (
            "etcd_server_version",
            "server_version",
            "the etcd version that clients see",
            ETCD_VERSION,
        ),
        ("etcd_cluster_version", "cluster_version", "the etcd API version", API_VERSION),
    ] {
        page.family(name, Type::Gauge, &format!("Always 1. The label holds {meaning}."));
        page.value(name, &[(label, value)], 1);
    }
    let name = "etcd_debugging_server_alarms";
    page.family(name, Type::Gauge, "1 for each active alarm in the default keyspace.");
    for (member, kind) in alarms {
        let member = member.to_string();
        page.value(name, &[("alarm_type", kind.name()), ("server_id", &member)], 1);
    }
}

/// Writes the gRPC request metrics, under grpc-prometheus' names.
pub fn grpc(page: &mut Page, shards: &[Arc<Counters>]) {
    let sum = |rpc: usize, of: fn(&RpcCounts) -> &AtomicU64| -> u64 {
        shards.iter().map(|shard| of(&shard.rpcs[rpc]).load(Ordering::Relaxed)).sum()
    };
    type Of = fn(&RpcCounts) -> &AtomicU64;
    let families: [(&str, &str, Of); 3] = [
        ("grpc_server_started_total", "Total number of RPCs started on the server.", |counts| {
            &counts.started
        }),
        (
            "grpc_server_msg_received_total",
            "Total number of RPC stream messages received on the server.",
            |counts| &counts.received,
        ),
        (
            "grpc_server_msg_sent_total",
            "Total number of gRPC stream messages sent by the server.",
            |counts| &counts.sent,
        ),
    ];
    for (name, help, of) in families {
        page.family(name, Type::Counter, help);
        for (at, rpc) in RPCS.iter().enumerate() {
            page.value(name, &labels(rpc), sum(at, of));
        }
    }
    let name = "grpc_server_handled_total";
    let help = "Total number of RPCs completed on the server, regardless of success or failure.";
    page.family(name, Type::Counter, help);
    for (at, rpc) in RPCS.iter().enumerate() {
        for (code, code_name) in CODE_NAMES.iter().enumerate() {
            let count: u64 =
                shards.iter().map(|s| s.rpcs[at].handled[code].load(Ordering::Relaxed)).sum();
            let [method, service, kind] = labels(rpc);
            page.value(name, &[("grpc_code", *code_name), method, service, kind], count);
        }
    }
    latency_histograms(page, shards);
    clients(page, shards);
    let succeeded = |path: &str| -> u64 {
        let rpc = rpc_table::find(path).expect("an RPC of the table");
        shards.iter().map(|s| s.rpcs[rpc].handled[0].load(Ordering::Relaxed)).sum()
    };
    page.one(
        "etcd_mvcc_range_total",
        Type::Counter,
        "Total number of ranges seen by this member.",
        succeeded("/etcdserverpb.KV/Range") + succeeded("/etcdserverpb.KV/RangeStream"),
    );
    page.one(
        "etcd_server_learner_promote_successes",
        Type::Counter,
        "The total number of successful learner promotions requested through this member.",
        succeeded("/etcdserverpb.Cluster/MemberPromote"),
    );
    let bytes = |of: fn(&Counters) -> &AtomicU64| -> u64 {
        shards.iter().map(|shard| of(shard).load(Ordering::Relaxed)).sum()
    };
    page.one(
        "etcd_network_client_grpc_received_bytes_total",
        Type::Counter,
        "The total number of bytes received from grpc clients.",
        bytes(|c| &c.bytes_received),
    );
    page.one(
        "etcd_network_client_grpc_sent_bytes_total",
        Type::Counter,
        "The total number of bytes sent to grpc clients.",
        bytes(|c| &c.bytes_sent),
    );
    page.one(
        "quorate_answer_bytes_unsent",
        Type::Gauge,
        "Bytes of large responses that clients have not read yet.",
        bytes(|c| &c.bytes_unsent),
    );
    page.one(
        "quorate_requests_open",
        Type::Gauge,
        "Number of client requests in flight, including open streams.",
        bytes(|c| &c.requests_open),
    );
    page.one(
        "quorate_request_bytes_unfinished",
        Type::Gauge,
        "Bytes of memory held by client requests that are still being received.",
        bytes(|c| &c.bytes_unfinished),
    );
}

/// Writes the RPC latency histograms, if timing is enabled.
fn latency_histograms(page: &mut Page, shards: &[Arc<Counters>]) {
    let threads = || shards.iter().filter_map(|shard| shard.timing());
    if threads().next().is_none() {
        return;
    }
    let name = "grpc_server_handling_seconds";
    let help = "Histogram of response latency (seconds) of gRPC that had been application-level \
                handled by the server.";
    page.family(name, Type::Histogram, help);
    for (at, rpc) in RPCS.iter().enumerate() {
        let sum = rpc_latency::sum(threads(), at);
        if sum.count == 0 {
            continue;
        }
        page.buckets(name, &labels(rpc), sum.buckets, sum.seconds, sum.count);
    }
}

/// Writes the request counts by client API version.
fn clients(page: &mut Page, shards: &[Arc<Counters>]) {
    let name = "etcd_server_client_requests_total";
    page.family(name, Type::Counter, "The total number of client requests per client version.");
    for (at, kind) in ["unary", "stream"].into_iter().enumerate() {
        let mut sum: BTreeMap<String, u64> = BTreeMap::new();
        for shard in shards {
            for (version, count) in &shard.versions()[at] {
                *sum.entry(version.clone()).or_default() += count;
            }
        }
        for (version, count) in sum {
            page.value(name, &[("type", kind), ("client_api_version", &version)], count);
        }
    }
}

/// Writes the result counters of `/health`, `/livez` and `/readyz`.
pub fn checks(page: &mut Page, found: &HealthCounts) {
    page.one(
        "etcd_server_health_success",
        Type::Counter,
        "The total number of successful health checks.",
        found.healthy,
    );
    page.one(
        "etcd_server_health_failures",
        Type::Counter,
        "The total number of failed health checks.",
        found.unhealthy,
    );
    let name = "etcd_server_healthcheck";
    page.family(
        name,
        Type::Gauge,
        "The latest result of each health check: 1 if it passed, 0 if it failed.",
    );
    for ((of, check), counts) in &found.checks {
        page.value(name, &[("type", of), ("name", check)], u8::from(counts.is_good));
    }
    let name = "etcd_server_healthchecks_total";
    page.family(
        name,
        Type::Counter,
        "The total number of times that each health check has run, by result.",
    );
    for ((of, check), counts) in &found.checks {
        for (status, count) in [("success", counts.passed), ("error", counts.failed)] {
            page.value(name, &[("type", of), ("name", check), ("status", status)], count);
        }
    }
}

fn labels(rpc: &Rpc) -> [(&'static str, &'static str); 3] {
    [
        ("grpc_method", rpc.method()),
        ("grpc_service", rpc.service()),
        ("grpc_type", rpc.kind.label()),
    ]
}

/// Writes the process metrics from `/proc`. Values that cannot be read are omitted.
pub fn process(page: &mut Page) {
    let facts = Process::read();
    let mut put = |name: &str, kind: Type, help: &str, value: Option<f64>| {
        if let Some(value) = value {
            page.one(name, kind, help, value);
        }
    };
    put(
        "process_cpu_seconds_total",
        Type::Counter,
        "Total user and system CPU time spent in seconds.",
        facts.cpu_seconds,
    );
    put(
        "process_resident_memory_bytes",
        Type::Gauge,
        "Resident memory size in bytes.",
        facts.resident_bytes,
    );
    put(
        "process_virtual_memory_bytes",
        Type::Gauge,
        "Virtual memory size in bytes.",
        facts.virtual_bytes,
    );
    put(
        "process_start_time_seconds",
        Type::Gauge,
        "Start time of the process since unix epoch in seconds.",
        facts.start_seconds,
    );
    put("process_open_fds", Type::Gauge, "Number of open file descriptors.", facts.open_files);
    put(
        "process_max_fds",
        Type::Gauge,
        "Maximum number of open file descriptors.",
        facts.open_files_max,
    );
    put("os_fd_used", Type::Gauge, "The number of used file descriptors.", facts.open_files);
    put("os_fd_limit", Type::Gauge, "The file descriptor limit.", facts.open_files_max);
}

/// Returns the process's limit on open files, if the system reports one.
pub fn descriptors_max() -> Option<f64> {
    Process::read().open_files_max
}

/// The unit of CPU times and start times in `/proc` (`USER_HZ`). It is 100 on every architecture
/// that Rust servers run on.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Process {
    cpu_seconds: Option<f64>,
    resident_bytes: Option<f64>,
    virtual_bytes: Option<f64>,
    start_seconds: Option<f64>,
    open_files: Option<f64>,
    open_files_max: Option<f64>,
}

impl Process {
    #[expect(
        clippy::disallowed_methods,
        reason = "/proc is the kernel's counters, not storage: no simulated disk could answer"
    )]
    fn read() -> Process {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let open = std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
        Process {
            open_files: open,
            ..Process::parse(
                &text("/proc/self/stat"),
                &text("/proc/self/status"),
                &text("/proc/self/limits"),
                &text("/proc/stat"),
            )
        }
    }

    fn parse(stat: &str, status: &str, limits: &str, system: &str) -> Process {
        // The command name is in parentheses and may contain any character, so parsing starts after
        // it, at field 3 (the state).
        let fields: Vec<&str> =
            stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3).and_then(|f| f.parse::<f64>().ok());
        let line = |text: &str, head: &str, word: usize| {
            let rest = text.lines().find_map(|line| line.strip_prefix(head))?;
            rest.split_whitespace().nth(word)?.parse::<f64>().ok()
        };
        let ticks = |number| field(number).map(|ticks| ticks / TICKS_PER_SECOND);
        let both = |a: Option<f64>, b: Option<f64>| Some(a? + b?);
        Process {
            cpu_seconds: both(ticks(14), ticks(15)),
            start_seconds: both(ticks(22), line(system, "btime", 0)),
            resident_bytes: line(status, "VmRSS:", 0).map(|kib| kib * 1024.0),
            virtual_bytes: line(status, "VmSize:", 0).map(|kib| kib * 1024.0),
            open_files: None,
            open_files_max: line(limits, "Max open files", 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn grpc_counters_are_summed_over_threads_and_begin_at_zero() {
        let shards = Counters::shards(2);
        for shard in shards.iter() {
            shard.start(0);
            shard.end(0, Code::Unavailable);
        }
        let mut page = Page::new();
        grpc(&mut page, &shards);
        let text = page.finish();
        let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}";
        for line in [
            format!("grpc_server_started_total{{{put} 2\n"),
            format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{put} 2\n"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{put} 0\n"),
            "grpc_server_msg_sent_total{grpc_method=\"Watch\",\
             grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 0\n"
                .to_string(),
            "etcd_network_client_grpc_sent_bytes_total 0\n".to_string(),
        ] {
            assert!(text.contains(&line), "{line}");
        }
    }

    #[test]
    fn proc_is_read_as_it_is_written() {
        let facts = Process::parse(
            "42 (odd ) name) S 1 1 1 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 4 0 1000 9 9 9",
            "Name:\tx\nVmSize:\t  2048 kB\nVmRSS:\t    1024 kB\n",
            "Limit                     Soft Limit           Hard Limit           Units\n\
             Max open files            1024                 524288               files\n",
            "cpu 1 2 3\nbtime 1700000000\n",
        );
        assert_eq!(facts.cpu_seconds, Some(2.0));
        assert_eq!(facts.start_seconds, Some(1_700_000_010.0));
        assert_eq!(facts.resident_bytes, Some(1_048_576.0));
        assert_eq!(facts.virtual_bytes, Some(2_097_152.0));
        assert_eq!(facts.open_files_max, Some(1024.0));
        assert_eq!(Process::parse("", "", "", ""), Process::default());
        let mut page = Page::new();
        process(&mut page);
        assert!(page.finish().contains("\nprocess_open_fds "));
    }
}
