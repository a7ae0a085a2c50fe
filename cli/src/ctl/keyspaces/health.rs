//! Fetches keyspace health, even during an outage, and describes it for `keyspace list`.

use super::super::{Ctl, Failure};
use crate::client::connection::ClientChannel;
use quorate::api::diagnosis::keyspaces::{Unhealthy, labelled};
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::{KeyspacePhase as Phase, KeyspaceState as State};
use quorate::api::services::keyspaces::health::label;
use quorate::telemetry::series::Series;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tonic::Status;

/// Maximum time that `keyspace list` spends on looking for alarms. That needs no disk and no
/// quorum, and only adds a warning. It grows with `--command-timeout`.
const ALARMS_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls the `Keyspaces.Status` RPC.
pub async fn status(
    client: &mut KeyspacesClient<ClientChannel>,
    name: &str,
) -> Result<pb::KeyspaceStatusResponse, Status> {
    let request = pb::KeyspaceStatusRequest { name: name.to_string(), serializable: false };
    Ok(client.status(request).await?.into_inner())
}

pub fn state(keyspace: &pb::Keyspace) -> State {
    keyspace.health.as_ref().map_or(State::Healthy, pb::KeyspaceHealth::state)
}

/// Returns the value of the PHASE column in `keyspace list`. An under-replicated keyspace is still
/// shown as `serving`, because scripts filter on that word.
pub fn phase(keyspace: &pb::Keyspace) -> String {
    match (keyspace.phase(), state(keyspace)) {
        (Phase::Serving, State::Healthy | State::UnderReplicated) => "serving".to_string(),
        (Phase::Serving, state) => label(state).to_string(),
        (phase, _) => phase.as_str_name().to_lowercase(),
    }
}

/// Prints the warnings that accompany `keyspace list`. Warns that the list may be out of date if it
/// was read without a quorum, and describes the unhealthy keyspaces.
pub fn warn(status: &pb::KeyspaceStatusResponse) {
    for keyspace in status.keyspaces.iter().filter(|keyspace| keyspace.alarms > 0) {
        eprintln!("Warning: keyspace {} has an alarm. Run `diagnose`", keyspace.name);
    }
    if !status.linearizable {
        eprintln!(
            "Warning: the list of keyspaces may be out of date. The list is stored in the default \
             keyspace, and the member that answered reports that the default keyspace has no \
             quorum"
        );
    }
    for (problem, _) in Unhealthy::from_status(status).findings() {
        eprintln!("Warning: {problem}");
    }
}

/// Prints a warning for each of `keyspaces` that has an active alarm.
///
/// The alarms are read from the endpoints' `/metrics`. The Alarm RPC is not used, because it would
/// wake each idle keyspace and need that keyspace's credentials. As a result, a keyspace is checked
/// only if one of the endpoints hosts a replica of it.
pub async fn warn_of_alarms(ctl: &Ctl, keyspaces: &[pb::Keyspace]) {
    let mut names: BTreeSet<String> = BTreeSet::new();
    let collect = async {
        for endpoint in ctl.connection.resolve_endpoints().await.unwrap_or_default() {
            let page = ctl.connection.metrics(&endpoint).await.unwrap_or_default();
            names.extend(alarmed_keyspaces(&page));
        }
    };
    // Ignore a timeout: the keyspace list is still useful without the alarms of a slow member.
    let _ = tokio::time::timeout(ctl.connection.scaled(ALARMS_TIMEOUT), collect).await;
    for keyspace in keyspaces {
        let name = &keyspace.name;
        if keyspace.phase() != Phase::Deleted && names.contains(name) {
            eprintln!(
                "Warning: keyspace {name} has an active alarm and rejects writes, for example \
                 because it reached its quota. Run `quorate ctl --keyspace={name} alarm list` to \
                 see the alarm"
            );
        }
    }
}

/// Returns the keyspaces for which a `/metrics` page reports an active alarm.
fn alarmed_keyspaces(page: &str) -> impl Iterator<Item = String> {
    let active = Series::named(page, "quorate_keyspace_alarms").filter(|series| series.value > 0.0);
    active.map(|series| series.label("keyspace").to_string())
}

/// Returns the unhealthy keyspaces according to the first endpoint that serves `/metrics`.
pub async fn from_any_metrics(ctl: &Ctl) -> Result<Vec<pb::Keyspace>, Failure> {
    for endpoint in ctl.connection.resolve_endpoints().await? {
        if let Ok(page) = ctl.connection.metrics(&endpoint).await {
            let keyspace = |(name, state): (String, State)| pb::Keyspace {
                name,
                health: Some(pb::KeyspaceHealth { state: state as i32, ..Default::default() }),
                ..Default::default()
            };
            let by_name: BTreeMap<String, State> = labelled(&page).collect();
            return Ok(by_name.into_iter().map(keyspace).collect());
        }
    }
    Ok(Vec::new())
}
