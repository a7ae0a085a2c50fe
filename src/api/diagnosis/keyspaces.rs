//! Describes the unhealthy keyspaces, for a diagnosis and for `keyspace list`.

use super::facts::Cluster;
use super::report::EndpointReport;
use super::{Diagnosis, list, printable};
use crate::api::monitoring::keyspace_series::are_withheld;
use crate::api::services::keyspaces::health::{COUNT_METRIC, STATES, UNHEALTHY_METRIC, label};
use crate::telemetry::series::Series;
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::{KeyspacePhase as Phase, KeyspaceState as State};
use std::collections::BTreeMap;

/// Maximum number of keyspaces that one finding lists by name. The rest are only counted.
const NAMED_MAX: usize = 20;

pub(super) fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    if cluster.responding.iter().any(|member| are_withheld(&member.report.metrics)) {
        let note = "The alarms, quotas and sources of named keyspaces were not checked, because only \
                    root may see them.";
        found.notes.push(note.to_string());
    }

    let views = cluster.responding.iter().map(|member| (member, Unhealthy::of(member.report)));
    let best = views.max_by_key(|(view, unhealthy)| {
        // A member's metrics may be out of reach, and only a replica can report a missing leader.
        let has_details = view.report.keyspaces.is_some();
        let has_health = has_details || view.report.gauge(COUNT_METRIC).is_some();
        (view.is_led(), has_health, view.rank(), unhealthy.has(State::NoLeader), has_details)
    });
    let Some((observer, unhealthy)) = best else { return };
    let is_partition = cluster.absent().all(|id| cluster.unstarted.contains(&id))
        && observer.disconnected().any(|id| cluster.running.contains(&id));
    for (problem, remedy) in unhealthy.findings() {
        let reconnect = "the members are running, so restore the connections between them";
        found.add("keyspace-unhealthy", problem, if is_partition { reconnect } else { remedy });
    }
}

/// Returns the unhealthy keyspaces that a `/metrics` page names.
pub fn labelled(page: &str) -> impl Iterator<Item = (String, State)> {
    Series::named(page, UNHEALTHY_METRIC)
        .filter_map(|series| Some((printable(series.label("keyspace")), state_of(&series)?)))
}

fn state_of(series: &Series) -> Option<State> {
    STATES.into_iter().find(|state| label(*state) == series.label("state"))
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
    /// `Keyspaces.Status` fails if the user lacks the root role, or if the member has not caught
    /// up. The metrics work in both cases.
    pub fn of(report: &EndpointReport) -> Unhealthy {
        match &report.keyspaces {
            Some(status) => Unhealthy::from_status(status),
            None => Unhealthy::from_metrics(&report.metrics),
        }
    }

    pub fn from_status(status: &pb::KeyspaceStatusResponse) -> Unhealthy {
        let named = status.members.iter().filter(|site| !site.name.is_empty());
        let names: BTreeMap<u64, String> =
            named.map(|site| (site.id, printable(&site.name))).collect();
        let member_name = |id: &u64| names.get(id).cloned().unwrap_or_else(|| format!("{id:x}"));
        let mut all = Unhealthy::default();
        for keyspace in
            status.keyspaces.iter().filter(|keyspace| keyspace.phase() != Phase::Deleted)
        {
            if let Some(health) =
                keyspace.health.as_ref().filter(|health| health.state() != State::Healthy)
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

    fn from_metrics(page: &str) -> Unhealthy {
        let mut all = Unhealthy::default();
        for (name, state) in labelled(page) {
            all.add(&name, state, Cause::Unknown);
        }

        for series in Series::named(page, COUNT_METRIC) {
            let count = series.value as usize;
            if let Some(state) = state_of(&series)
                && state != State::Healthy
                && count > 0
            {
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
    pub fn findings(&self) -> Vec<(String, &'static str)> {
        let finding = |((state, cause), group): (&(State, Cause), &Group)| {
            let (has, is) = if group.count == 1 { ("has", "is") } else { ("have", "are") };
            let problem = match state {
                State::NoReplicas => format!("{has} no reachable replica"),
                State::NoQuorum => format!("{has} no quorum"),
                State::NoLeader => format!("{has} no leader"),
                State::UnderReplicated | State::Healthy => format!("{is} under-replicated"),
            };
            (format!("{} {problem}{}", group.subject(), cause.detail()), remedy(*state, cause))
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
            false => format!("; unreachable: {}", list(unreachable)),
        };
        format!(" ({reachable} of {replicas} replicas reachable{down})")
    }
}

fn remedy(state: State, cause: &Cause) -> &'static str {
    match (state, cause) {
        (State::NoReplicas, _) => {
            "requests to the keyspace fail. Run `keyspace placement` to see which members host \
             it, and bring a majority of them back. Only if their data is permanently lost, see \
             docs/keyspaces/placement.md"
        }
        (State::NoQuorum, _) => {
            "writes and linearizable reads fail. Run `keyspace placement` to see which members \
             host the keyspace, and bring them back. Only if their data is permanently lost, see \
             docs/keyspaces/placement.md"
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
        (_, Cause::Unknown) => {
            "the keyspace still serves requests, but tolerates fewer failures. Run `keyspace \
             placement` to see which replica is missing"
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
