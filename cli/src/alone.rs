//! `--force-new-cluster` as a step of its own. The server does it as part of `quorate::startup::start`.

use quorate::io::Io;
use quorate::node::BootConfig;
use quorate::startup;

/// Makes the member of the data directory the only one of its cluster, if no other member answers.
pub async fn stand_alone(config: &BootConfig, io: &Io) -> Result<(), String> {
    let forced = startup::force_new_cluster(io, config).await;
    forced.map_err(|error| format!("--force-new-cluster: {error}"))
}
