//! The log messages for startup and shutdown: the version and settings, and the reason for exiting.
//! The wording and field names are etcd's.

use super::config::Config;
use super::memory_limit::Memory;
use quorate::kv::types::etcd_version::ETCD_VERSION;
use quorate::startup::{InitialClusterState, joined};
use quorate_engine::types::version::QUORATE_VERSION;
use std::time::Duration;

/// Logs the version and the settings at startup. `initialized` is true if the data directory
/// already belongs to a member, in which case the stored identity overrides the `--initial-*`
/// flags.
pub fn starting(config: &Config, apply_threads: usize, initialized: bool) {
    let members: Vec<String> = config
        .initial_cluster
        .iter()
        .flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)))
        .collect();
    let state = match config.cluster_state {
        InitialClusterState::New => "new",
        InitialClusterState::Existing => "existing",
    };

    tracing::info!(
        "quorate-version" = QUORATE_VERSION,
        "etcd-version" = ETCD_VERSION,
        arch = std::env::consts::ARCH,
        "max-cpu-available" = std::thread::available_parallelism().map_or(0, usize::from),
        "member-initialized" = initialized,
        name = config.name,
        "data-dir" = %config.data_dir.display(),
        "heartbeat-interval" = ?Duration::from_millis(config.heartbeat_ms),
        "election-timeout" = ?Duration::from_millis(config.election_ms),
        "snapshot-count" = config.snapshot_count,
        "initial-advertise-peer-urls" = joined(&config.advertise_peer_urls),
        "listen-peer-urls" = joined(&config.listen_peer_urls),
        "advertise-client-urls" = joined(&config.advertise_client_urls),
        "listen-client-urls" = joined(&config.listen_client_urls),
        "initial-cluster" = members.join(","),
        "initial-cluster-state" = state,
        "initial-cluster-token" = config.cluster_token,
        "quota-backend-bytes" = config.quota_bytes.unwrap_or(0),
        "max-request-bytes" = config.request_bytes_max,
        "max-txn-ops" = config.txn_ops_max,
        "cgroup-memory-limit" = Memory::of_this_process().limit_bytes.unwrap_or(0),
        "cache-bytes" = config.cache_bytes,
        "client-threads" = config.client_threads,
        "apply-threads" = apply_threads,
        "leader-priority" = config.leader_priority,
        "learner-serves-clients" = config.learner_serves_clients,
        "starting an etcd server"
    );
}

pub fn closing(config: &Config) {
    tracing::info!(
        name = config.name,
        "data-dir" = %config.data_dir.display(),
        "closing etcd server"
    );
}

/// Logs the only message at the level `fatal`. See `failure` for when that is allowed.
pub fn must_be_replaced(cause: &str) {
    tracing::error!(target: super::logging::FATAL, cause, "this member must be replaced");
}

/// Logs the final message. `cause` is the error, or `None` after a graceful shutdown.
pub fn closed(config: &Config, cause: Option<&str>) {
    let name = &config.name;
    let dir = config.data_dir.display();
    match cause {
        None => tracing::info!(name, "data-dir" = %dir, "closed etcd server"),
        Some(cause) => tracing::error!(name, "data-dir" = %dir, cause, "closed etcd server"),
    }
}
