//! The health of each keyspace, as one member sees it.
//!
//! Health is derived from the list of keyspaces (the catalogue), this member's peer connections,
//! and the last leader that a replica reported. No request goes to a keyspace's Raft group. A
//! health check therefore does not wake a quiesced keyspace or load an evicted one, and it also
//! works on a member without a replica.

use crate::member::NodeHandle;
use crate::telemetry::metrics::{Page, Type};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::types::placement::Members;
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::KeyspaceState as State;
use quorate_kv::types::{GroupId, NodeId, Phase};
use std::cmp::Reverse;
use std::sync::Arc;

/// The metric with the number of keyspaces in each state.
pub const COUNT_METRIC: &str = "quorate_keyspaces";
/// The metric with one series per unhealthy keyspace, up to `LABELLED_MAX`.
pub const UNHEALTHY_METRIC: &str = "quorate_keyspace_unhealthy";
/// Maximum number of per-keyspace series. One lost member can degrade thousands of keyspaces at
/// once.
const LABELLED_MAX: usize = 100;
/// Maximum number of keyspaces named in one error. The message travels in an HTTP/2 header, whose
/// size clients limit.
const NAMED_IN_ERROR_MAX: usize = 10;

/// Every state, from best to worst.
pub const STATES: [State; 5] =
    [State::Healthy, State::UnderReplicated, State::NoLeader, State::NoQuorum, State::NoReplicas];

/// Returns the state's name in metrics and in the output of `quorate ctl`.
pub fn label(state: State) -> &'static str {
    match state {
        State::Healthy => "healthy",
        State::UnderReplicated => "under-replicated",
        State::NoLeader => "no-leader",
        State::NoQuorum => "no-quorum",
        State::NoReplicas => "no-replicas",
    }
}

/// One member's view of the cluster at one moment.
pub(in crate::api) struct Observer {
    pub root: Arc<ClusterState>,
    member: NodeId,
    /// The cluster's voting members. They are also the voters of each keyspace that is replicated
    /// on every member.
    voters: Members,
    /// The members that this member is connected to, including itself, if they count towards the quorum.
    reachable: Members,
}

impl Observer {
    pub fn of(node: &NodeHandle) -> Observer {
        let root = node.cluster_state();
        let reachable = root.members.keys().copied().filter(|id| node.can_rely_on(*id)).collect();
        let voters = root.voters().map(|member| member.id).collect();
        Observer { root, member: node.member_id(), voters, reachable }
    }

    fn voters_of(&self, group: GroupId) -> &Members {
        self.root.catalogue.placement(group).map_or(&self.voters, |placement| &placement.homes)
    }

    /// Returns the keyspace's health, using the local replica's view of the leader if that replica
    /// is a voter.
    pub fn health(&self, node: &NodeHandle, group: GroupId) -> pb::KeyspaceHealth {
        let votes = self.voters_of(group).contains(&self.member);
        let replica = node.stats(group).filter(|stats| votes && stats.applied.0 > 0);
        self.assess(group, replica.map(|stats| stats.leader))
    }

    /// Computes a keyspace's health. `leader` is the leader that a voting replica reports
    /// (`NodeId::NONE` if it knows none), or `None` if no replica was asked.
    pub fn assess(&self, group: GroupId, leader: Option<NodeId>) -> pb::KeyspaceHealth {
        let voters = self.voters_of(group);
        let placement = self.root.catalogue.placement(group);
        let replicas = placement.map_or(voters.len() as u64, |placement| placement.copies);
        let reachable = voters.intersection(&self.reachable).count();

        // A leader steps down when it loses its quorum. So a live remote leader implies a quorum,
        // even if this member cannot reach those voters.
        let has_remote_leader =
            leader.is_some_and(|id| id != self.member && self.reachable.contains(&id));
        let state = if reachable == 0 {
            State::NoReplicas
        } else if reachable <= voters.len() / 2 && !has_remote_leader {
            State::NoQuorum
        } else if leader.is_some_and(|id| id.is_none()) {
            State::NoLeader
        } else if (reachable as u64) < replicas {
            State::UnderReplicated
        } else {
            State::Healthy
        };

        pb::KeyspaceHealth {
            state: state as i32,
            replicas,
            reachable: reachable as u64,
            unreachable: voters.difference(&self.reachable).map(|id| id.0).collect(),
        }
    }

    /// Returns an error message that says which keyspaces block the removal of `member`, and what
    /// to do about them. Returns `None` if no keyspace blocks it. Also returns `None` if the
    /// removal would leave the cluster without a quorum: clients expect etcd's exact error text for
    /// that case.
    pub fn removal_blockers(&self, member: NodeId) -> Option<String> {
        let remaining = self.voters.iter().filter(|id| **id != member);
        let reachable = remaining.clone().filter(|id| self.reachable.contains(id)).count();
        if reachable <= remaining.count() / 2 {
            return None;
        }

        let removed = Members::from([member]);
        let mut last_replica = Vec::new();
        let mut no_quorum = Vec::new();
        for (group, placement) in self.root.catalogue.placements() {
            if placement.blocks_removal(&removed, &self.reachable) {
                let name = self.root.catalogue.groups[&group].keyspace.name.as_str();
                let can_move = placement.has_quorum(&self.reachable);
                if can_move { last_replica.push(name) } else { no_quorum.push(name) }
            }
        }

        let mut reasons = Vec::new();
        if !last_replica.is_empty() {
            reasons.push(format!(
                "member {member} holds the last replica of {}: run `quorate ctl keyspace drain \
                 {member}` to move the data to other members, then remove the member",
                list(&last_replica)
            ));
        }
        if !no_quorum.is_empty() {
            reasons.push(format!(
                "member {member} cannot be removed: it holds replicas of {}, and those replicas \
                 have no quorum. Restart the unreachable members. If those members are permanently \
                 lost, restore each keyspace from a surviving replica (see docs/keyspaces/placement.md)",
                list(&no_quorum)
            ));
        }
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }
}

fn list(names: &[&str]) -> String {
    let quoted: Vec<_> =
        names.iter().take(NAMED_IN_ERROR_MAX).map(|it| format!("{it:?}")).collect();
    let noun = if names.len() == 1 { "keyspace" } else { "keyspaces" };
    match names.len() - quoted.len() {
        0 => format!("{noun} {}", quoted.join(", ")),
        more => format!("{noun} {} and {more} more", quoted.join(", ")),
    }
}

/// Writes the health metrics. The default keyspace reports all named keyspaces, and a named
/// keyspace reports only itself.
pub(in crate::api) fn metrics(page: &mut Page, node: &NodeHandle) {
    let observer = Observer::of(node);
    let groups = &observer.root.catalogue.groups;
    let visible = if node.is_default() {
        groups.range(..)
    } else {
        groups.range(node.group()..=node.group())
    };
    // Omit deleted keyspaces, so that an operator can end the alerts for a lost keyspace by
    // deleting it.
    let states = visible
        .filter(|(_, it)| it.keyspace.phase != Phase::Deleted)
        .map(|(group, it)| (it.keyspace.name.as_str(), observer.health(node, *group).state()));
    write_metrics(page, states.collect(), node.is_default());
}

fn write_metrics(page: &mut Page, mut keyspaces: Vec<(&str, State)>, with_counts: bool) {
    if with_counts {
        page.family(
            COUNT_METRIC,
            Type::Gauge,
            "Number of keyspaces in each health state. The \
                                                default keyspace is not counted.",
        );
        for state in STATES {
            let count = keyspaces.iter().filter(|(_, it)| *it == state).count();
            page.value(COUNT_METRIC, &[("state", label(state))], count);
        }
    }

    keyspaces.retain(|(_, state)| *state != State::Healthy);
    // Sort worst first, then by name, so that all members pick the same `LABELLED_MAX` keyspaces to
    // report. Prometheus then sees at most that many keyspaces across the whole cluster.
    keyspaces.sort_unstable_by_key(|(name, state)| (Reverse(*state), *name));

    let help = format!(
        "1 for each unhealthy keyspace. At most {LABELLED_MAX} keyspaces are reported, worst first."
    );
    page.family(UNHEALTHY_METRIC, Type::Gauge, &help);
    for (name, state) in keyspaces.into_iter().take(LABELLED_MAX) {
        page.value(UNHEALTHY_METRIC, &[("keyspace", name), ("state", label(state))], 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_engine::cluster::catalogue::CatalogueEntry;
    use quorate_engine::types::placement::Placement;
    use quorate_kv::types::{KeyspaceInfo, Member};

    const GROUP: GroupId = GroupId(2);

    fn ids(digits: &str) -> Members {
        digits.bytes().map(|digit| NodeId(u64::from(digit - b'0'))).collect()
    }

    /// Returns an `Observer` for member 1 of a five-member cluster. Member IDs are given as strings
    /// of digits. Keyspace `k<n>` is on the members in `hosts[n]`, or on all if that string is
    /// empty.
    fn observer(hosts: &[&str], reachable: &str) -> Observer {
        let voters = ids("12345");
        let mut root =
            ClusterState::founded(voters.iter().map(|&id| Member { id, ..Member::default() }));
        root.catalogue.has_placed = true;
        for (at, hosts) in hosts.iter().enumerate() {
            let placement = (!hosts.is_empty()).then(|| Placement {
                copies: hosts.len() as u64,
                homes: ids(hosts),
                target: ids(hosts),
                holders: ids(hosts),
                ..Placement::default()
            });
            let keyspace = KeyspaceInfo { name: format!("k{at}"), ..KeyspaceInfo::default() };
            let listed = CatalogueEntry {
                keyspace,
                placement: placement.map(Box::new),
                ..CatalogueEntry::default()
            };
            root.catalogue.groups.insert(GroupId(GROUP.0 + at as u64), Arc::new(listed));
        }
        Observer { root: Arc::new(root), member: NodeId(1), voters, reachable: ids(reachable) }
    }

    #[test]
    fn the_state_follows_reachable_voters_and_the_leader() {
        for (hosts, reachable, leader, expected) in [
            ("", "12345", Some(2), State::Healthy),
            ("", "123", Some(2), State::UnderReplicated),
            ("", "123", Some(0), State::NoLeader),
            ("", "12", Some(0), State::NoQuorum),
            // The quorum is lost, but the replica still reports a leader: first an unreachable
            // member, then this member itself.
            ("", "12", Some(3), State::NoQuorum),
            ("", "12", Some(1), State::NoQuorum),
            // This member reaches only member 2, but that is the leader. A live leader implies a
            // quorum.
            ("", "12", Some(2), State::UnderReplicated),
            ("234", "1234", None, State::Healthy),
            ("234", "123", None, State::UnderReplicated),
            ("234", "125", None, State::NoQuorum),
            ("23", "1245", None, State::NoQuorum),
            ("2", "1345", None, State::NoReplicas),
            ("1", "1", Some(1), State::Healthy),
        ] {
            let health = observer(&[hosts], reachable).assess(GROUP, leader.map(NodeId));
            assert_eq!(health.state(), expected, "on {hosts:?}, reaching {reachable}, {leader:?}");
        }
        let health = observer(&["234"], "125").assess(GROUP, None);
        assert_eq!((health.replicas, health.reachable, health.unreachable), (3, 1, vec![3, 4]));
    }

    #[test]
    fn a_refused_removal_names_only_the_keyspaces_that_block_it() {
        let blockers =
            |hosts: &[&str], reachable| observer(hosts, reachable).removal_blockers(NodeId(2));
        assert_eq!(blockers(&["", "234", "3"], "1245"), None);
        let text = blockers(&["2", "23", "124"], "1245").expect("two block it");
        assert!(text.contains("last replica of keyspace \"k0\":"), "{text}");
        assert!(
            text.contains("keyspace \"k1\", and those replicas have no quorum")
                && !text.contains("k2"),
            "{text}"
        );
        assert_eq!(blockers(&["2"], "123"), None, "etcd refuses this too");
        let text = blockers(&["2"; 5_000], "1345").expect("all block it");
        assert!(text.contains("and 4990 more") && text.len() < 1_000, "{text}");
    }

    #[test]
    fn metrics_count_all_keyspaces_and_label_only_the_worst() {
        let names: Vec<String> = (0..3_000).map(|n| format!("k{n}")).collect();
        let state = |n| if n < 1_000 { State::Healthy } else { State::UnderReplicated };
        let mut states: Vec<_> =
            names.iter().enumerate().map(|(n, it)| (&**it, state(n))).collect();
        states.push(("zz", State::NoQuorum));
        let mut page = Page::new();
        write_metrics(&mut page, states, true);
        let text = page.finish();
        assert_eq!(text.matches("quorate_keyspace_unhealthy{").count(), LABELLED_MAX);
        for line in [
            "quorate_keyspace_unhealthy{keyspace=\"zz\",state=\"no-quorum\"} 1\n",
            "quorate_keyspaces{state=\"healthy\"} 1000\n",
            "quorate_keyspaces{state=\"under-replicated\"} 2000\n",
            "quorate_keyspaces{state=\"no-replicas\"} 0\n",
        ] {
            assert!(text.contains(line), "{line}");
        }
    }
}
