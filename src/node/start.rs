//! Starts and stops a member from a validated configuration. The server and the simulator both use
//! this entry point.
//!
//! The data directory is opened first, then the peer listeners, and only then do any tasks run, so
//! a refused start has no side effects. Flags, signals and client connections are handled
//! elsewhere.

use super::boot::{self, BootConfig, BootError};
use super::clean_shutdown::Marker;
use super::handle::RequestLimits;
use super::initial_state;
use super::shared::{ExitReason, Observer, Shared};
use super::shell::{self, Running};
use super::streams::Streams;
use super::telling::SlowThresholds;
use crate::io::{BoxFutureRef, Clock, Io, until};
use crate::multiraft::turn::BOOT_INDEX;
use crate::transport::{LocalIdentity, StartError};
use crate::types::GroupId;
use crate::types::version::QUORATE_VERSION;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time allowed for the final checkpoint of a graceful shutdown. After that, the process exits
/// without it.
const STOP_LIMIT: Duration = Duration::from_millis(1_800);

/// The settings for starting a member that are not in `BootConfig`.
#[derive(Clone)]
pub struct StartConfig {
    /// The `host:port` addresses on which to listen for peers.
    pub listen_peers: Vec<String>,
    /// The peer URLs that this member advertises.
    pub peer_urls: Vec<String>,
    /// The `host:port` addresses that this member asks for the member list until the cluster has
    /// registered its data directory.
    pub ask_peers: Vec<String>,
    pub limits: RequestLimits,
    /// Number of applied entries that triggers a checkpoint (etcd's `--snapshot-count`).
    pub checkpoint_entries: u64,
    /// Interval between progress notifications for watchers that requested them.
    pub progress_interval_ms: u64,
    /// Thresholds above which operations are logged as slow.
    pub expected: SlowThresholds,
    /// A hook that sees entries before they are applied. `None` in production.
    pub observer: Option<Arc<dyn Observer>>,
}

/// An error from starting a member.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Boot(BootError),
    #[error(transparent)]
    Peers(StartError),
}

/// Opens the data directory, listens for peers and starts the member's tasks.
pub fn open(
    io: &Io,
    boot_config: BootConfig,
    config: StartConfig,
) -> BoxFutureRef<'_, Result<Running, OpenError>> {
    // Boxed so that the tasks are compiled in this crate, not in the caller's, which may be
    // unoptimized.
    Box::pin(opening(io, boot_config, config))
}

async fn opening(
    io: &Io,
    boot_config: BootConfig,
    config: StartConfig,
) -> Result<Running, OpenError> {
    let (cluster, node) = (boot_config.core.cluster, boot_config.core.node);
    let (data_dir, store) = (boot_config.data_dir.clone(), boot_config.store_path());
    let (quota_bytes, fold_ms) = (boot_config.core.quota_bytes, boot_config.checkpoint.fold_ms);
    let mut member = boot::boot(io.disk.clone(), boot_config).map_err(OpenError::Boot)?;
    tracing::info!(
        "local-member-id" = %node,
        "cluster-id" = %cluster,
        "data-dir" = %data_dir.display(),
        store = %store.display(),
        "opened the data directory"
    );
    let fingerprint = initial_state::load_or_compute(&*io.disk, &data_dir, &member.state.applier)
        .map_err(|error| OpenError::Boot(error.into()))?;
    let server_version =
        fingerprint.map_or(QUORATE_VERSION.to_string(), |it| it.append_to(QUORATE_VERSION));
    let local = LocalIdentity {
        cluster,
        node,
        incarnation: member.core.config().incarnation,
        server_version,
        peer_urls: config.peer_urls,
    };
    member.state.bounds.save_entries = config.checkpoint_entries.max(1);
    let applier = &member.state.applier;
    let mut shared = Shared::new(
        io.clone(),
        cluster,
        node,
        config.limits,
        quota_bytes,
        config.progress_interval_ms,
        applier.root(),
        applier.pressure(),
        config.expected,
    );
    (shared.observer, shared.fold_ms) = (config.observer, fold_ms);
    shared.watch_bytes_max = member.core.config().watch_bytes_max;
    for group in applier.groups() {
        let view = applier.view(group).expect("the applier named the group");
        // Publish the stored state now, because there may be nothing to apply for a long time.
        shared.show(group, member.core.applied_index(group).unwrap_or_default(), view);
    }
    shared.telling.follow(applier.root());
    let shared = Arc::new(shared);
    let streams = Streams::new(node);
    streams
        .start(io.clone(), local, config.listen_peers, config.ask_peers, &shared)
        .await
        .map_err(OpenError::Peers)?;
    let _ = shared.streams.set(streams.clone());
    // Do this last, so that a refused start leaves the marker in place.
    let marker = Marker::new(&data_dir, member.core.config().incarnation);
    let positions = marker.take(&*io.disk).map_err(|error| {
        streams.stop();
        OpenError::Boot(error.into())
    })?;
    for position in positions.iter().filter(|position| position.matches(&member.core)) {
        shared.readiness.remove(position.group);
    }
    if member.core.logged(GroupId::ROOT).is_some_and(|(_, last)| last <= BOOT_INDEX) {
        shared.readiness.mark_all_new();
    }
    let mut running = shell::start(shared, member, streams);
    running.marker = Some(marker);
    Ok(running)
}

/// Shuts the member down gracefully: transfers leadership, writes a final checkpoint and waits for
/// every task. Returns early if that takes too long.
pub async fn close(running: &Running, clock: &dyn Clock) -> ExitReason {
    running.stop();
    let shared = &running.handle.shared;
    // The core gives up handing over leadership after two election timeouts.
    let handover = 2 * Duration::from_millis(shared.election_ms.load(Ordering::Relaxed));
    until(clock, clock.now() + handover, shared.stopping()).await;
    let Some(ended) = until(clock, clock.now() + STOP_LIMIT, running.ended()).await else {
        tracing::warn!("graceful shutdown timed out; acknowledged writes are safe in the WAL");
        return running.why();
    };
    if let (ExitReason::Asked, Some(marker)) = (&ended, &running.marker)
        && let Err(error) = marker.write(&*shared.io.disk, &running.final_positions())
    {
        tracing::warn!(
            %error,
            "cannot record the clean shutdown. No data is lost, but after the next start this \
             member must reach a quorum before it serves clients"
        );
    }
    ended
}
