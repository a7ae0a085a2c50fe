//! Fetches keyspace health, even during an outage, and describes it for `keyspace list` and
//! `diagnose`.

use super::super::{Ctl, Failure};
use crate::ctl::connection::ClientChannel;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::{KeyspacePhase as Phase, KeyspaceState as State};
use quorate::api::services::keyspaces::health::{COUNT_METRIC, STATES, UNHEALTHY_METRIC, label};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tonic::{Code, Status};

/// Maximum number of keyspaces that one finding lists by name. The rest are only counted.
const NAMED_MAX: usize = 20;

/// Maximum time that `keyspace list` spends on looking for alarms.
const ALARMS_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls the `Keyspaces.Status` RPC. If the member's release lacks that RPC, builds the response
/// from the member's lists of keyspaces and members.
pub async fn status(
    client: &mut KeyspacesClient<ClientChannel>,
    name: &str,
) -> Result<pb::KeyspaceStatusResponse, Status> {
    let request = pb::KeyspaceStatusRequest { name: name.to_string(), serializable: false };
    match client.status(request).await {
        Err(error) if error.code() == Code::Unimplemented => {
            let list = client.list(pb::KeyspaceListRequest { name: name.to_string() }).await?;
            let members = client.sites(pb::SitesRequest::default()).await?.into_inner().sites;
            let keyspaces = list.into_inner().keyspaces;
            Ok(pb::KeyspaceStatusResponse { keyspaces, linearizable: true, members })
        }
        reply => Ok(reply?.into_inner()),
    }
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
            let page = ctl.connection.http_get(&endpoint, "/metrics").await.unwrap_or_default();
            names.extend(page.lines().filter_map(alarmed_keyspace));
        }
    };
    // Ignore a timeout: the keyspace list is still useful without the alarms of a slow member.
    let _ = tokio::time::timeout(ALARMS_TIMEOUT, collect).await;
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

/// Returns the keyspace for which a line of `/metrics` reports an active alarm.
pub fn alarmed_keyspace(line: &str) -> Option<String> {
    let labels = line.strip_prefix("quorate_keyspace_alarms{keyspace=\"")?;
    let (name, count) = labels.split_once("\"} ")?;
    (count != "0").then(|| name.to_string())
}

/// Returns the unhealthy keyspaces according to the first endpoint that serves `/metrics`.
pub async fn from_any_metrics(ctl: &Ctl) -> Result<Vec<pb::Keyspace>, Failure> {
    for endpoint in ctl.connection.resolve_endpoints().await? {
        if let Ok(page) = ctl.connection.http_get(&endpoint, "/metrics").await {
            let keyspace = |(name, state): (&str, State)| pb::Keyspace {
                name: name.to_string(),
                health: Some(pb::KeyspaceHealth { state: state as i32, ..Default::default() }),
                ..Default::default()
            };
            let by_name: BTreeMap<&str, State> = labelled(&page).collect();
            return Ok(by_name.into_iter().map(keyspace).collect());
        }
    }
    Ok(Vec::new())
}

fn labelled(page: &str) -> impl Iterator<Item = (&str, State)> {
    page.lines().filter_map(|line| {
        let labels = line.strip_prefix(UNHEALTHY_METRIC)?.strip_prefix("{keyspace=\"")?;
        let (name, state) = labels.strip_suffix("\"} 1")?.split_once("\",state=\"")?;
        Some((name, STATES.into_iter().find(|it| label(*it) == state)?))
    })
}

/// The keyspaces that are not healthy, grouped by state and cause.
#[derive(Default)]
pub struct Unhealthy(BTreeMap<(State, Cause), Group>);

/// Why a keyspace is unhealthy: how many of its replicas are reachable, and which members are
/// unreachable. The cause is unknown if the health was read from `/metrics`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Unknown,
    Known { reachable: u64, replicas: u64, unreachable: Vec<String> },
}

#[derive(Default)]
struct Group {
    names: Vec<String>,
    /// Number of keyspaces with this state and cause. It can exceed the length of `names`, because
    /// `/metrics` names only a limited number of keyspaces.
    count: usize,
}

impl Unhealthy {
    pub fn from_status(status: &pb::KeyspaceStatusResponse) -> Unhealthy {
        let member_name = |id: &u64| {
            let member = status.members.iter().find(|it| it.id == *id && !it.name.is_empty());
            member.map_or_else(|| format!("{id:x}"), |it| it.name.escape_debug().to_string())
        };
        let mut all = Unhealthy::default();
        for keyspace in status.keyspaces.iter().filter(|it| it.phase() != Phase::Deleted) {
            if let Some(health) = keyspace.health.as_ref().filter(|it| it.state() != State::Healthy)
            {
                let mut unreachable: Vec<_> = health.unreachable.iter().map(member_name).collect();
                unreachable.sort();
                let (reachable, replicas) = (health.reachable, health.replicas);
                all.add(
                    &keyspace.name,
                    health.state(),
                    Cause::Known { reachable, replicas, unreachable },
                );
            }
        }
        all
    }

    pub fn from_metrics(page: &str) -> Unhealthy {
        let mut all = Unhealthy::default();
        labelled(page).for_each(|(name, state)| all.add(name, state, Cause::Unknown));
        for state in STATES.into_iter().filter(|state| *state != State::Healthy) {
            let series = format!("{COUNT_METRIC}{{state=\"{}\"}} ", label(state));
            let count = page.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok());
            if let Some(count @ 1..) = count {
                let group = all.0.entry((state, Cause::Unknown)).or_default();
                group.count = group.count.max(count);
            }
        }
        all
    }

    fn add(&mut self, name: &str, state: State, cause: Cause) {
        let group = self.0.entry((state, cause)).or_default();
        group.names.push(name.to_string());
        group.count += 1;
    }

    pub fn has(&self, state: State) -> bool {
        self.0.keys().any(|(it, _)| *it == state)
    }

    /// Returns each problem with its remedy, worst first.
    pub fn findings(&self) -> Vec<(String, String)> {
        let finding = |((state, cause), group): (&(State, Cause), &Group)| {
            let (has, is) = if group.count == 1 { ("has", "is") } else { ("have", "are") };
            let problem = match state {
                State::NoReplicas => format!("{has} no reachable replica"),
                State::NoQuorum => format!("{has} no quorum"),
                State::NoLeader => format!("{has} no leader"),
                State::UnderReplicated | State::Healthy => format!("{is} under-replicated"),
            };
            (
                format!("{} {problem}{}", group.subject(), cause.detail()),
                remedy(*state, cause).to_string(),
            )
        };
        self.0.iter().rev().map(finding).collect()
    }
}

impl Group {
    fn subject(&self) -> String {
        let named = &self.names[..self.names.len().min(NAMED_MAX)];
        let noun = if self.count == 1 { "keyspace" } else { "keyspaces" };
        match self.count - named.len() {
            0 => format!("{noun} {}", named.join(", ")),
            more if named.is_empty() => format!("{more} more {noun}"),
            more => format!("{noun} {} and {more} more", named.join(", ")),
        }
    }
}

impl Cause {
    fn detail(&self) -> String {
        let Cause::Known { reachable, replicas, unreachable } = self else { return String::new() };
        let down = match unreachable.is_empty() {
            true => String::new(),
            false => format!("; unreachable: {}", unreachable.join(", ")),
        };
        format!(" ({reachable} of {replicas} replicas reachable{down})")
    }
}

fn remedy(state: State, cause: &Cause) -> &'static str {
    match (state, cause) {
        (State::NoReplicas, _) => {
            "requests to the keyspace fail. Run `keyspace placement` to see which members host \
             it, and restart or reconnect a majority of \
             them. If those members are lost, run `keyspace \
             delete NAME --now`, then run `keyspace restore` to re-create the keyspace from a \
             backup. See docs/placement.md"
        }
        (State::NoQuorum, _) => {
            "writes and linearizable reads fail. Run `keyspace placement` to see which members \
             host the keyspace, and restart or reconnect them. If \
             those members are lost, restore the \
             keyspace from a surviving replica or a backup. See docs/placement.md"
        }
        (State::NoLeader, _) => {
            "writes and linearizable reads fail. Check that the members that host the keyspace \
             can reach each other's peer URLs. If `keyspace placement` shows that a replica is \
             being moved, check that its destination member is running"
        }
        (_, Cause::Known { unreachable, .. }) if unreachable.is_empty() => {
            "the keyspace still serves requests. Run `keyspace placement` to see whether a \
             replica is being moved. If not, add a member to host the missing replica, or run \
             `keyspace place NAME --replicas=N` to lower the replica count"
        }
        _ => {
            "the keyspace still serves requests, but tolerates fewer failures. Bring the \
             unreachable members back, or replace them"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_beyond_the_label_limit_are_counted() {
        let page = "quorate_keyspaces{state=\"healthy\"} 9\nquorate_keyspaces{state=\"under-replicated\"} 700\n\
                    quorate_keyspaces{state=\"no-quorum\"} 150\nquorate_keyspaces{state=\"no-replicas\"} 0\n\
                    quorate_keyspace_unhealthy{keyspace=\"a\",state=\"no-quorum\"} 1\n";
        let problems: Vec<_> =
            Unhealthy::from_metrics(page).findings().into_iter().map(|it| it.0).collect();
        assert_eq!(
            problems,
            ["keyspaces a and 149 more have no quorum", "700 more keyspaces are under-replicated"]
        );
    }

    #[test]
    fn suspended_and_loading_keyspaces_are_reported_and_deleted_ones_are_not() {
        let keyspace = |(name, phase): (&str, Phase)| pb::Keyspace {
            name: name.to_string(),
            phase: phase as i32,
            health: Some(pb::KeyspaceHealth {
                state: State::NoQuorum as i32,
                replicas: 3,
                reachable: 1,
                ..Default::default()
            }),
            ..Default::default()
        };
        let phases = [("a", Phase::Suspended), ("b", Phase::Loading), ("c", Phase::Deleted)];
        let keyspaces = phases.map(keyspace).into();
        let status = pb::KeyspaceStatusResponse { keyspaces, ..Default::default() };
        let problems: Vec<_> =
            Unhealthy::from_status(&status).findings().into_iter().map(|it| it.0).collect();
        assert_eq!(problems, ["keyspaces a, b have no quorum (1 of 3 replicas reachable)"]);
    }
}
