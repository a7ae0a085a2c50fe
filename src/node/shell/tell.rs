//! Turns the events of a member's tasks into log output and metrics.

use super::Router;
use crate::multiraft::snapshots::InstallStep;
use crate::multiraft::wire::NodeMessage;
use crate::node::effect::LogEvent;
use crate::types::NodeId;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Router {
    pub(super) fn report_event(&self, event: LogEvent) {
        let (metrics, telling) = (&self.shared.metrics, &self.shared.telling);
        match event {
            LogEvent::Note(group, note) => telling.note(group, &note),
            LogEvent::Difference(group, found) => telling.difference(group, &found),
            LogEvent::ClusterEvent(news) => telling.news(&news),
            LogEvent::Compacts(group, progress) => {
                let (revision, took_ms) = (progress.revision, progress.took_ms);
                tracing::info!(keyspace = telling.keyspace(group), revision, took_ms, "{progress}");
            }
            LogEvent::Room(group) => {
                tracing::info!(
                    keyspace = telling.keyspace(group),
                    "space is available again; disarming the NOSPACE alarm"
                );
            }
            LogEvent::Disk(report) => match metrics.set_disk(report) {
                before if before.condition() == report.condition() => {}
                _ if report.is_full() => tracing::warn!(
                    "store-free-bytes" = report.store_free_bytes,
                    "wal-free-bytes" = report.wal_free_bytes,
                    "{report}"
                ),
                _ => tracing::info!("disk space is available again; this member accepts writes"),
            },
            LogEvent::SnapshotTooLarge(group) => tracing::warn!(
                keyspace = telling.keyspace(group),
                "not enough disk space for the leader's snapshot: installing the snapshot needs \
                 room for a second copy of the keyspace. Free space on the store's disk; the \
                 transfer is retried automatically"
            ),
            LogEvent::Offered { group, to, meta } => {
                metrics.snapshot_send_begun(group, to, self.shared.io.clock.now());
                telling.snapshot_offered(group, to, &meta);
            }
            LogEvent::Installed { group, meta } => telling.snapshot_applied(group, &meta),
            LogEvent::Saved(written) => {
                metrics.saved(written);
                tracing::debug!(?written, "checkpoint completed");
            }
            LogEvent::Compacted(done) => {
                metrics.versions_compacted.fetch_add(done.removed, Ordering::Relaxed);
                let now_seconds = self.shared.io.clock.wall_ms() / 1000;
                metrics.compacted_at.store(now_seconds, Ordering::Relaxed);
                telling.compacted(&done);
            }
            LogEvent::Defragments { path, sizes } => {
                metrics.defragments.store(1, Ordering::Relaxed);
                telling.defragments(&path, sizes);
            }
            LogEvent::Defragmented { path, done, took_ms } => {
                let took = Duration::from_millis(took_ms);
                if done.asked {
                    metrics.defragment.observe(took);
                    metrics.defragments.store(0, Ordering::Relaxed);
                }
                telling.defragmented(&path, &done, took);
            }
        }
    }

    /// Records a step of receiving a Raft snapshot.
    pub(super) fn record_install_step(&self, step: &InstallStep) {
        let (metrics, now) = (&self.shared.metrics, self.shared.io.clock.now());
        match step {
            InstallStep::Begin { group, .. } => {
                // Assume that the snapshot comes from the current leader. If the leader has changed
                // since the offer, only a metric is mislabelled.
                let from = self.shared.stats(*group).map(|stats| stats.leader);
                metrics.snapshot_receive_begun(*group, from.unwrap_or_default(), now);
            }
            InstallStep::Abort { group } | InstallStep::Finish { group } => {
                let is_ok = matches!(step, InstallStep::Finish { .. });
                if let Some((from, took)) = metrics.snapshot_receive_ended(*group, now, is_ok) {
                    self.shared.telling.snapshot_received(*group, from, took, is_ok);
                }
            }
            InstallStep::Chunk(_) => {}
        }
    }

    /// Records the end of a snapshot transfer, if `message` is its last chunk or reports that the
    /// snapshot is gone.
    pub(super) fn record_chunk_sent(&self, to: NodeId, message: &NodeMessage) {
        let (group, is_ok) = match message {
            NodeMessage::SnapshotChunk(chunk) if chunk.last => (chunk.group, true),
            NodeMessage::SnapshotGone { group, .. } => (*group, false),
            _ => return,
        };
        let now = self.shared.io.clock.now();
        if let Some(took) = self.shared.metrics.snapshot_send_ended(group, to, now, is_ok) {
            self.shared.telling.snapshot_sent(group, to, took, is_ok);
        }
    }
}
