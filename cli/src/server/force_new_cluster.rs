//! Runs `--force-new-cluster` as a separate step. The server itself does this as part of
//! `quorate::startup::start`.

use quorate::kv::BootConfig;
use quorate::startup;
use quorate_engine::io::Io;

/// Makes the data directory's member the only member of its cluster, unless another member
/// responds.
pub async fn stand_alone(config: &BootConfig, io: &Io) -> Result<(), String> {
    let forced = startup::force_new_cluster(io, config).await;
    forced.map_err(|error| format!("--force-new-cluster: {error}"))
}
