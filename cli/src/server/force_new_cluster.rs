//! Lets a library user run `--force-new-cluster` as a separate step. The server does not use this
//! module, because `quorate::startup::start` includes that step.

use quorate::kv::BootConfig;
use quorate::startup;
use quorate_engine::io::Io;

/// Rewrites the membership in the data directory so that this member is the cluster's only member.
/// Changes nothing if another member is still reachable.
pub async fn stand_alone(config: &BootConfig, io: &Io) -> Result<(), String> {
    let forced = startup::force_new_cluster(io, config).await;
    forced.map_err(|error| format!("--force-new-cluster: {error}"))
}
