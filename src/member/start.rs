//! Starts and stops a member from a validated configuration. The server and the simulator both use
//! this entry point.
//!
//! No task runs until the data directory and then the peer listeners have been opened. So if either
//! fails to open, the member has not yet done any work. Flags, signals and client connections are
//! handled elsewhere.

use super::frontend::computing_max;
use super::handle::RequestLimits;
use super::lost_writes::{self, LostWrites};
use super::{KvFrontend, NodeHandle, initial_state};
use crate::telemetry::logger::{EventLogger, SlowThresholds};
use quorate_engine::io::{BoxFutureRef, Clock, Io};
use quorate_engine::runtime::shared::ExitReason;
use quorate_engine::runtime::{OpenError, PeerConfig};
use quorate_engine::types::version::QUORATE_VERSION;
use quorate_engine::{boot, runtime};
use quorate_kv::BootConfig;
use std::sync::Mutex;
use tokio::sync::Semaphore;

/// The settings for starting a member that are not in `BootConfig`.
#[derive(Clone)]
pub struct StartConfig {
    /// The `host:port` addresses on which to listen for peers.
    pub listen_peers: Vec<String>,
    /// The peer URLs that this member advertises.
    pub peer_urls: Vec<String>,
    /// The `host:port` addresses of the peers that this member asks for the member list. The member
    /// stops asking once the cluster has recorded the random ID of the member's data directory.
    pub ask_peers: Vec<String>,
    pub limits: RequestLimits,
    /// Number of applied entries that triggers a checkpoint (etcd's `--snapshot-count`).
    pub checkpoint_entries: u64,
    /// Interval between progress notifications for watchers that requested them.
    pub progress_interval_ms: u64,
    /// Thresholds above which operations are logged as slow.
    pub expected: SlowThresholds,
}

/// Opens the data directory, listens for peers and starts the member's tasks.
pub fn open(
    io: &Io,
    boot_config: BootConfig,
    config: StartConfig,
) -> BoxFutureRef<'_, Result<Running, OpenError>> {
    // Box the future, so that its code is compiled in this crate. Otherwise it would be compiled in
    // the caller's crate, which may be built without optimization.
    Box::pin(opening(io, boot_config, config))
}

async fn opening(
    io: &Io,
    boot_config: BootConfig,
    config: StartConfig,
) -> Result<Running, OpenError> {
    let cluster = boot_config.core.cluster;
    let node = boot_config.core.node;
    let data_dir = boot_config.data_dir.clone();
    let store = boot_config.store_path();
    let quota_bytes = boot_config.core.quota_bytes;
    let eviction_delay_ms = boot_config.checkpoint.fold_ms;

    lost_writes::skip_if_alone(io, &boot_config).map_err(OpenError::Boot)?;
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
    let server_version = fingerprint
        .map_or(QUORATE_VERSION.to_string(), |fingerprint| fingerprint.append_to(QUORATE_VERSION));
    member.state.bounds.save_entries = config.checkpoint_entries.max(1);
    member.core.extension.has_reader = true;

    let incarnation = member.state.applier.store().identity().incarnation;
    let lost_writes = LostWrites::read(&*io.disk, &data_dir, incarnation)
        .map_err(|error| OpenError::Boot(error.into()))?;

    let logger = EventLogger::new(io.clock.clone(), config.expected, cluster, node);
    let frontend = KvFrontend {
        initial_state: fingerprint,
        lost_writes: Mutex::new(Some(lost_writes)),
        eviction_delay_ms,
        computing: Semaphore::new(computing_max(io.tasks.cores())),
        watch_bytes_max: member.core.extension.config.watch_bytes_max.into(),
        ..KvFrontend::new(config.limits, quota_bytes, config.progress_interval_ms, logger)
    };

    let peers = PeerConfig {
        listen: config.listen_peers,
        peer_urls: config.peer_urls,
        ask: config.ask_peers,
        server_version,
    };
    Ok(runtime::start(io, member, frontend, &data_dir, peers).await?.into())
}

/// A member whose tasks are running.
pub struct Running {
    /// The handle of the default keyspace.
    pub handle: NodeHandle,
    tasks: runtime::tasks::Running<KvFrontend>,
}

impl From<runtime::tasks::Running<KvFrontend>> for Running {
    fn from(tasks: runtime::tasks::Running<KvFrontend>) -> Running {
        Running { handle: NodeHandle::new(tasks.shared.clone()), tasks }
    }
}

impl Running {
    /// Begins a graceful shutdown.
    pub fn stop(&self) {
        self.tasks.stop();
    }

    /// Waits for the member's tasks to end, and returns why they did.
    pub async fn ended(&self) -> ExitReason {
        self.tasks.ended().await
    }

    /// Returns the reason why the member is stopping, and clears it. A second call returns
    /// `ExitReason::Asked`.
    pub fn why(&self) -> ExitReason {
        self.tasks.why()
    }
}

/// Shuts a member down gracefully, waiting a limited time for it.
pub async fn close(running: &Running, clock: &dyn Clock) -> ExitReason {
    running.tasks.close(clock).await
}
