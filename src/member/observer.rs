//! Turns what the engine's runtime observes into log output and metrics.

use crate::member::{KvFrontend, Shared};
use quorate_engine::apply::snapshots::InstallStep;
use quorate_engine::core::events::Event;
use quorate_engine::multiraft::wire::NodeMessage;
use quorate_engine::repair::RepairEvent;
use quorate_engine::runtime::Observation;
use quorate_engine::runtime::shared::lock;
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::NodeId;
use quorate_raft::Note;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
/// Logs and counts one observation.
pub(crate) fn observe(shared: &Shared, observation: Observation<'_, Keyspace>) {
    let KvFrontend { metrics, logger, .. } = &shared.frontend;
    let count = |counter: &AtomicU64| _ = counter.fetch_add(1, Ordering::Relaxed);
    match observation {
        Observation::Event(event) => report_event(shared, event),
        Observation::ClusterChanged(root) => logger.follow(root.clone()),
        Observation::Ticked(awake) => {
            metrics.awake_groups.store(awake as u64, Ordering::Relaxed);
            super::audit::follow_wall_clock(shared);
        }
        Observation::HeartbeatLate(interval, since) => {
            count(&metrics.late_heartbeats);
            logger.heartbeat_late(interval, since);
        }
        Observation::WalWritten(took, bytes) => {
            metrics.wal_write.observe(took);
            metrics.wal_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        Observation::WalSynced(took) => {
            metrics.wal_fsync.observe(took);
            lock(&metrics.recent).synced(shared.io.clock.now(), took);
            logger.synced(took);
        }
        Observation::Applied(batch, took) => {
            metrics.count_batch(batch, took);
            for (author, change) in &batch.changes.audited {
                logger.admin_change(batch.group, author, change);
            }

            let expired = batch.changes.leases_expired;
            if expired > 0 && shared.leader(batch.group) == Some(shared.node) {
                metrics.count_expired_leases(expired);
            }
        }
        Observation::Published(job, took) if logger.applied(job, took) => {
            count(&metrics.slow_applies)
        }
        Observation::StoreBehindSince(since) => metrics.set_file_behind_since(since),
        Observation::CheckpointChunk(took) => metrics.backend_commit.observe(took),
        Observation::Installing(step) => record_install_step(shared, step),
        Observation::ChunkSent(to, message) => record_chunk_sent(shared, to, message),
        Observation::Evicted => count(&metrics.folds),
        Observation::CatchingUp { count, names, first } => tracing::warn!(
            count,
            keyspaces = names.join(", "),
            reason = %first.describe("keyspace"),
            "keyspaces are not served until they have caught up with the rest of the cluster"
        ),
        Observation::DirectoryRefused(peer) => tracing::error!(
            "remote-peer-id" = %peer,
            "local-member-id" = %shared.node,
            "this member's data directory is not the one registered with the cluster, so its disk \
             was wiped or replaced. Remove the member, add it again, and start it with an empty \
             data directory and --initial-cluster-state existing"
        ),
        Observation::PeerDown(peer) => metrics.disconnected(peer),
        Observation::PeerRemoved(peer) => metrics.forget(peer),
        Observation::RoundTrip(peer, took, clock_apart) => {
            metrics.round_trip(peer, took);
            lock(&metrics.recent).round_trip(peer, took, clock_apart);
            logger.round_trip(peer, took, clock_apart);
        }
        _ => {}
    }
}

fn report_event(shared: &Shared, event: Event) {
    if let Event::Repair(event @ (RepairEvent::FileDeleted(_) | RepairEvent::FileRestored(_))) =
        &event
    {
        let is_deleted = matches!(event, RepairEvent::FileDeleted(_));
        lock(&shared.frontend.metrics.recent).file_deleted_at =
            is_deleted.then(|| shared.io.clock.now());
    }

    if let Event::Raft(group, Note::ToldToLead { .. } | Note::NewerTerm { is_transfer: true, .. }) =
        event
    {
        lock(&shared.frontend.metrics.recent).transfer_seen(shared.io.clock.now(), group);
    }
    if let Event::LeaderChanged { group, term, leader, .. } = event
        && !leader.is_none()
    {
        lock(&shared.frontend.metrics.recent).leader_seen(shared.io.clock.now(), group, term);
    }

    let metrics = &shared.frontend.metrics;
    let logger = &shared.frontend.logger;
    match event {
        Event::Raft(group, note) => logger.raft_event(group, &note),
        Event::HashMismatch(group, found) => logger.difference(group, &found),
        Event::SpaceRecovered(group) => {
            tracing::info!(
                keyspace = logger.keyspace(group),
                "space is available again; disarming the NOSPACE alarm"
            );
        }
        Event::DiskChanged(report) => match metrics.set_disk(report) {
            before if before.condition() == report.condition() => {}
            _ if report.is_full() => tracing::warn!(
                "store-free-bytes" = report.store_free_bytes,
                "wal-free-bytes" = report.wal_free_bytes,
                "{report}"
            ),
            _ => tracing::info!("disk space is available again; this member accepts writes"),
        },
        Event::SnapshotTooLarge(group) => tracing::warn!(
            keyspace = logger.keyspace(group),
            "not enough disk space for the leader's snapshot: this member needs space for a \
             second copy of the keyspace. Free up space on the disk that holds --data-dir; the \
             transfer is retried automatically"
        ),
        Event::SnapshotOffered { group, to, meta } => {
            metrics.snapshot_send_begun(group, to, shared.io.clock.now());
            logger.snapshot_offered(group, to, &meta);
        }
        Event::SnapshotInstalled { group, meta } => logger.snapshot_applied(group, &meta),
        Event::Checkpointed(written) => {
            metrics.count_checkpoint_bytes(written);
            tracing::debug!(?written, "checkpoint completed");
        }
        Event::Compacted(done) => {
            metrics.versions_compacted.fetch_add(done.removed, Ordering::Relaxed);
            let now_seconds = shared.io.clock.wall_ms() / 1000;
            metrics.compacted_at.store(now_seconds, Ordering::Relaxed);
            logger.log_compaction(&done);
        }
        Event::DefragmentationStarted { path, sizes } => {
            metrics.defragments.store(1, Ordering::Relaxed);
            logger.defragment_started(&path, sizes);
        }
        Event::Defragmented { path, done, took_ms } => {
            let took = Duration::from_millis(took_ms);
            if done.asked {
                metrics.defragment.observe(took);
                metrics.defragments.store(0, Ordering::Relaxed);
            }
            logger.defragmented(&path, &done, took);
        }
        event => logger.cluster_event(&event),
    }
}

/// Records a step of receiving a Raft snapshot.
fn record_install_step(shared: &Shared, step: &InstallStep) {
    let metrics = &shared.frontend.metrics;
    let now = shared.io.clock.now();
    match step {
        InstallStep::Begin { group, .. } => {
            // Assume that the snapshot comes from the current leader. If an earlier leader sent it,
            // the only harm is a wrong sender in the metrics and the log output.
            let from = shared.leader(*group);
            metrics.snapshot_receive_begun(*group, from.unwrap_or_default(), now);
        }
        InstallStep::Abort { group } | InstallStep::Finish { group } => {
            let is_ok = matches!(step, InstallStep::Finish { .. });
            if let Some((from, took)) = metrics.snapshot_receive_ended(*group, now, is_ok) {
                shared.frontend.logger.snapshot_received(*group, from, took, is_ok);
            }
        }
        InstallStep::Chunk(_) => {}
    }
}

/// If `message` ends the transfer of a Raft snapshot to `to`, logs and counts that. The last chunk
/// ends a transfer successfully, and `SnapshotGone` ends it with a failure.
fn record_chunk_sent(shared: &Shared, to: NodeId, message: &NodeMessage) {
    let (group, is_ok) = match message {
        NodeMessage::SnapshotChunk(chunk) if chunk.last => (chunk.group, true),
        NodeMessage::SnapshotGone { group, .. } => (*group, false),
        _ => return,
    };
    let now = shared.io.clock.now();
    if let Some(took) = shared.frontend.metrics.snapshot_send_ended(group, to, now, is_ok) {
        shared.frontend.logger.snapshot_sent(group, to, took, is_ok);
    }
}
