//! Formats a member's metrics for Prometheus.

use super::{Histogram, Metrics, Page, PeerMetrics, Snapshots, Type};
use quorate_engine::runtime::peers::PeerStatus;
use quorate_engine::runtime::shared::lock;
use quorate_engine::types::health::{Resource, Symptom, Verdicts};
use quorate_kv::types::NodeId;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Writes a metric family with one sample per peer. `label` is the name of the label that holds the
/// peer's ID: "To", "From" or "Remote". With "Remote", each sample also gets a "Local" label with
/// this member's ID.
fn by_peer<T>(
    page: &mut Page,
    (name, kind, help, label): (&str, Type, &str, &str),
    local: NodeId,
    peers: &BTreeMap<NodeId, T>,
    value: impl Fn(&T) -> u64,
) {
    let name = format!("etcd_network_{name}");
    page.family(&name, kind, help);
    for (id, peer) in peers {
        let both = [("Local", &*local.to_string()), (label, &*id.to_string())];
        page.value(&name, if label == "Remote" { &both } else { &both[1..] }, value(peer));
    }
}

/// Writes a family that consists of one histogram without labels.
fn histogram(page: &mut Page, name: &str, help: &str, histogram: &Histogram) {
    page.family(name, Type::Histogram, help);
    page.histogram(name, &[], histogram);
}

pub(crate) fn write_disk_stalls(
    page: &mut Page,
    stalled_for: impl Fn(Resource) -> Option<Duration>,
) {
    let name = "quorate_disk_stalled_seconds";
    let help = "How long an operation on the disk of the store or the WAL has not returned; 0 unless \
                it has taken over a second.";
    page.family(name, Type::Gauge, help);

    for file in [Resource::Store, Resource::Wal] {
        let seconds = stalled_for(file).unwrap_or_default().as_secs_f64();
        page.value(name, &[("file", file.label())], seconds);
    }
}

pub(crate) fn write_outage(page: &mut Page, outage: Option<&str>) {
    let name = "quorate_out_of_service";
    let help = "Present, with the cause, while this member cannot serve the default keyspace by itself \
                although another member may.";
    page.family(name, Type::Gauge, help);
    if let Some(cause) = outage {
        page.value(name, &[("cause", cause)], 1);
    }
}

pub(crate) fn write_verdicts(page: &mut Page, verdicts: &Verdicts) {
    let name = "quorate_impaired";
    let help = "Whether this member is clearly slower than another, by the cause.";
    page.family(name, Type::Gauge, help);

    for cause in Resource::ALL {
        page.value(name, &[("cause", cause.label())], u8::from(verdicts.impairment == Some(cause)));
    }

    let name = "quorate_recurring_delay";
    let help = "Present for each kind of delay that this member has had more than once in the last 15 \
                election timeouts.";
    page.family(name, Type::Gauge, help);

    for symptom in &verdicts.recurring {
        let (cause, peer) = match symptom {
            Symptom::Wait(resource) => (resource.label(), String::new()),
            Symptom::LateMessage(peer) => (Resource::Links.label(), peer.to_string()),
            Symptom::ClosedConnection(peer) => ("connection", peer.to_string()),
        };
        page.value(name, &[("cause", cause), ("peer", &peer)], 1);
    }
}

impl Metrics {
    /// Writes all of the member's metrics, including the transport's counters, to `page`. `local`
    /// is this member's ID.
    pub(crate) fn write_to(
        &self,
        page: &mut Page,
        local: NodeId,
        now: &BTreeMap<NodeId, PeerStatus>,
    ) {
        self.disk(page);
        self.disk_space(page);
        self.member(page);
        self.totals(page);
        self.peers(page, local, now);
    }

    fn disk_space(&self, page: &mut Page) {
        let report = self.disk_report();
        let files = [
            ("store", report.store_free_bytes, report.store_lacks_bytes),
            ("wal", report.wal_free_bytes, report.wal_lacks_bytes),
        ];
        let name = "quorate_disk_available_bytes";
        page.family(
            name,
            Type::Gauge,
            "Bytes of disk space available, reported separately for the store file and the WAL.",
        );
        for (file, free, _) in files {
            page.value(name, &[("file", file)], free);
        }

        let name = "quorate_disk_full";
        page.family(
            name,
            Type::Gauge,
            "1 while this member refuses writes because the disk of its store or WAL is full.",
        );
        for (file, _, lacks) in files {
            page.value(name, &[("file", file)], u8::from(lacks > 0));
        }
        page.one(
            "quorate_checkpoint_missing_bytes",
            Type::Gauge,
            "Bytes of disk space that must be freed before this member can flush its pending \
             writes to the store file; 0 if there is enough space.",
            report.checkpoint_lacks_bytes,
        );
    }

    fn disk(&self, page: &mut Page) {
        histogram(
            page,
            "etcd_disk_wal_fsync_duration_seconds",
            "The latency distributions of fsync called by WAL.",
            &self.wal_fsync,
        );
        histogram(
            page,
            "etcd_disk_wal_write_duration_seconds",
            "The latency distributions of write called by WAL.",
            &self.wal_write,
        );
        page.one(
            "etcd_disk_wal_write_bytes_total",
            Type::Gauge,
            "Total number of bytes written in WAL.",
            self.wal_bytes.load(Ordering::Relaxed),
        );
        let (name, saved) = ("quorate_disk_written_bytes_total", *lock(&self.saved));
        page.family(
            name,
            Type::Counter,
            "Bytes written to disk. The cause label is log for writes to the WAL. For writes to \
             the store file, it is requests, compaction or defragmentation.",
        );
        for (cause, bytes) in [
            ("log", self.wal_bytes.load(Ordering::Relaxed)),
            ("requests", saved.requests),
            ("compaction", saved.compaction),
            ("defragmentation", saved.defragmentation),
        ] {
            page.value(name, &[("cause", cause)], bytes);
        }
        histogram(
            page,
            "etcd_disk_backend_commit_duration_seconds",
            "Time taken to write and fsync one batch of changes to the store file.",
            &self.backend_commit,
        );
        histogram(
            page,
            "etcd_disk_backend_defrag_duration_seconds",
            "The latency distribution of backend defragmentation.",
            &self.defragment,
        );
        page.one(
            "etcd_disk_defrag_inflight",
            Type::Gauge,
            "Whether or not defrag is active on the member. 1 means active, 0 means not.",
            self.defragments.load(Ordering::Relaxed),
        );
    }

    fn member(&self, page: &mut Page) {
        for (name, kind, help, value) in [
            (
                "etcd_server_slow_apply_total",
                Type::Counter,
                "Number of times that this member was slow to apply committed requests.",
                &self.slow_applies,
            ),
            (
                "etcd_server_heartbeat_send_failures_total",
                Type::Counter,
                "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
                &self.late_heartbeats,
            ),
            (
                "quorate_keyspaces_awake",
                Type::Gauge,
                "Number of keyspaces on this member that are not idle (quiesced). Includes the \
                 default keyspace.",
                &self.awake_groups,
            ),
            (
                "etcd_server_slow_read_indexes_total",
                Type::Counter,
                "The total number of ReadIndex requests that took longer than 500 ms.",
                &self.slow_read_indexes,
            ),
            (
                "etcd_server_read_indexes_failed_total",
                Type::Counter,
                "The total number of failed ReadIndex requests.",
                &self.read_indexes_failed,
            ),
            (
                "etcd_server_snapshot_apply_in_progress_total",
                Type::Gauge,
                "1 while this member is installing a Raft snapshot that it received.",
                &self.snapshot_applies,
            ),
            (
                "etcd_debugging_mvcc_db_compaction_keys_total",
                Type::Counter,
                "Total number of db keys compacted.",
                &self.versions_compacted,
            ),
            (
                "etcd_debugging_mvcc_db_compaction_last",
                Type::Gauge,
                "The unix time of the last db compaction. Resets to 0 on start.",
                &self.compacted_at,
            ),
            (
                "etcd_debugging_lease_renewed_total",
                Type::Counter,
                "The number of successful lease renewals that clients requested through this member.",
                &self.leases_renewed,
            ),
        ] {
            page.one(name, kind, help, value.load(Ordering::Relaxed));
        }
    }

    fn totals(&self, page: &mut Page) {
        let totals = lock(&self.applied);
        for (name, kind, help, value) in [
            ("etcd_mvcc_put_total", Type::Counter, "Total number of keys put.", totals.puts),
            (
                "etcd_mvcc_delete_total",
                Type::Counter,
                "Total number of keys deleted.",
                totals.deletes,
            ),
            (
                "etcd_mvcc_txn_total",
                Type::Counter,
                "Total number of revisions that changed more than one key.",
                totals.txns,
            ),
            (
                "etcd_debugging_mvcc_total_put_size_in_bytes",
                Type::Gauge,
                "Total bytes of the keys and values written by puts.",
                totals.put_bytes,
            ),
            (
                "etcd_debugging_lease_granted_total",
                Type::Counter,
                "The total number of granted leases.",
                totals.leases_granted,
            ),
            (
                "etcd_debugging_lease_revoked_total",
                Type::Counter,
                "The total number of revoked leases.",
                totals.leases_revoked,
            ),
            (
                "etcd_debugging_server_lease_expired_total",
                Type::Counter,
                "The total number of expired leases.",
                totals.leases_expired,
            ),
        ] {
            page.one(name, kind, help, value);
        }
        histogram(
            page,
            "etcd_debugging_lease_ttl_total",
            "Bucketed histogram of lease TTLs.",
            &totals.lease_ttls,
        );
        let name = "etcd_server_apply_duration_seconds";
        page.family(name, Type::Histogram, "The latency distributions of applied commands.");
        for ((op, is_ok), histogram) in &totals.durations {
            let success = if *is_ok { "true" } else { "false" };
            let labels = [("version", "v3"), ("op", op), ("success", success)];
            page.histogram(name, &labels, histogram);
        }
    }

    fn peers(&self, page: &mut Page, local: NodeId, now: &BTreeMap<NodeId, PeerStatus>) {
        use Type::{Counter, Gauge};
        type Value = fn(&PeerStatus) -> u64;
        let families: [(&str, Type, &str, &str, Value); 6] = [
            ("known_peers", Gauge, "The current number of known peers.", "Remote", |_| 1),
            (
                "active_peers",
                Gauge,
                "The current number of active peer connections.",
                "Remote",
                |peer| u64::from(peer.is_up),
            ),
            (
                "peer_sent_bytes_total",
                Counter,
                "The total number of bytes sent to peers.",
                "To",
                |peer| peer.counters.sent_bytes,
            ),
            (
                "peer_received_bytes_total",
                Counter,
                "The total number of bytes received from peers.",
                "From",
                |peer| peer.counters.received_bytes,
            ),
            (
                "peer_sent_failures_total",
                Counter,
                "The total number of send failures to peers.",
                "To",
                |peer| peer.counters.send_failures,
            ),
            (
                "peer_received_failures_total",
                Counter,
                "The total number of receive failures from peers.",
                "From",
                |peer| peer.counters.receive_failures,
            ),
        ];
        for (name, kind, help, label, value) in families {
            by_peer(page, (name, kind, help, label), local, now, value);
        }
        let peers = lock(&self.peers);
        let gone = "The total number of disconnected peers.";
        let head = ("disconnected_peers_total", Counter, gone, "Remote");
        by_peer(page, head, local, &peers, |peer| peer.disconnected);
        let name = "etcd_network_peer_round_trip_time_seconds";
        page.family(name, Type::Histogram, "Round-trip time of pings between peers.");
        for (id, peer) in &*peers {
            page.histogram(name, &[("To", &id.to_string())], &peer.round_trips);
        }
        snapshots(page, &peers, ("send", "To"), |peer| &peer.snapshots_sent);
        snapshots(page, &peers, ("receive", "From"), |peer| &peer.snapshots_received);
    }
}

/// Writes the metrics of Raft snapshot transfers in one direction.
fn snapshots(
    page: &mut Page,
    peers: &BTreeMap<NodeId, PeerMetrics>,
    (direction, label): (&str, &str),
    of: fn(&PeerMetrics) -> &Snapshots,
) {
    type Value = fn(&Snapshots) -> u64;
    let families: [(&str, Type, &str, Value); 3] = [
        ("success", Type::Counter, "Number of completed Raft snapshot transfers.", |snapshots| {
            snapshots.succeeded
        }),
        ("failures", Type::Counter, "Number of failed Raft snapshot transfers.", |snapshots| {
            snapshots.failed
        }),
        (
            "inflights_total",
            Type::Gauge,
            "Number of Raft snapshot transfers in progress.",
            |snapshots| snapshots.under_way.len() as u64,
        ),
    ];
    for (what, kind, help, value) in families {
        let name = format!("snapshot_{direction}_{what}");
        let head = (&*name, kind, help, label);
        by_peer(page, head, NodeId::NONE, peers, |peer| value(of(peer)));
    }
    let name = format!("etcd_network_snapshot_{direction}_total_duration_seconds");
    page.family(&name, Type::Histogram, "Duration of completed Raft snapshot transfers.");
    for (id, peer) in peers {
        page.histogram(&name, &[(label, &id.to_string())], &of(peer).durations);
    }
}
