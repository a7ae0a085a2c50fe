//! Cluster events that the core reports: changes of leader, membership and alarms. The frontend
//! logs them, and the simulator inspects them.
//!
//! Each member reports an event when it has applied the change or its Raft replica has observed it.
//! No logic depends on these events.

use crate::cluster::state::ClusterState;
use crate::types::placement::{Members, Reason};
use crate::types::version::ClusterVersion;
use crate::types::{AlarmKind, GroupId, LogIndex, Member, NodeId, Term};
use std::collections::BTreeSet;

/// A cluster event that is worth logging.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterEvent {
    /// This member has observed a leader change. `NodeId::NONE` means no leader.
    Leader {
        /// The group whose leader changed.
        group: GroupId,
        /// The group's current term.
        term: Term,
        /// The new leader.
        leader: NodeId,
        /// The previous leader.
        before: NodeId,
    },
    /// The group still has no leader, so writes and linearizable reads are blocked.
    NoLeader {
        /// The group without a leader.
        group: GroupId,
        /// The group's current term.
        term: Term,
        /// Milliseconds without a leader so far.
        for_ms: u64,
        /// The voters that this member is not connected to. If they include a quorum, no leader can
        /// be elected here.
        away: Vec<NodeId>,
    },
    /// A member was added to the cluster.
    MemberAdded(Member),
    /// A member was removed from the cluster.
    MemberRemoved(Member),
    /// A learner became a voter.
    MemberPromoted(Member),
    /// A voter became a learner.
    MemberDemoted(Member),
    /// A member's peer URLs changed.
    MemberMoved(Member),
    /// A member has started and published its name, client URLs and data directory ID.
    MemberPublished(Member),
    /// A group's replicas have been assigned to a new set of members (the target), or have finished
    /// moving there.
    GroupMoves {
        /// The group's name.
        name: String,
        /// The members that are to host the group.
        to: Members,
        /// Why the group is moving to these members.
        reason: Reason,
        /// Whether the move has finished.
        is_done: bool,
        /// How many replicas the members that this group is leaving still host, counting all
        /// groups.
        remaining: usize,
    },
    /// An alarm became active.
    AlarmRaised {
        /// The group that stores the alarm.
        group: GroupId,
        /// The member that the alarm is about.
        member: NodeId,
        /// The kind of alarm.
        alarm: AlarmKind,
    },
    /// An alarm was cleared.
    AlarmDisarmed {
        /// The group that stores the alarm.
        group: GroupId,
        /// The member that the alarm is about.
        member: NodeId,
        /// The kind of alarm.
        alarm: AlarmKind,
    },
    /// The cluster version was raised.
    ClusterVersion(ClusterVersion),
    /// This member dropped a proposal that a peer had forwarded, because it would be unable to
    /// apply it.
    ProposalDropped {
        /// The peer that forwarded the proposal.
        from: NodeId,
    },
}

impl ClusterEvent {
    /// Returns a short name for the event, for use in counters.
    #[cfg(any(test, feature = "inside"))]
    pub fn name(&self) -> &'static str {
        match self {
            ClusterEvent::Leader { leader, .. } if leader.is_none() => "LostLeader",
            ClusterEvent::Leader { .. } => "Leader",
            ClusterEvent::NoLeader { .. } => "NoLeader",
            ClusterEvent::MemberAdded(_) => "MemberAdded",
            ClusterEvent::MemberRemoved(_) => "MemberRemoved",
            ClusterEvent::MemberPromoted(_) => "MemberPromoted",
            ClusterEvent::MemberDemoted(_) => "MemberDemoted",
            ClusterEvent::MemberMoved(_) => "MemberMoved",
            ClusterEvent::MemberPublished(_) => "MemberPublished",
            ClusterEvent::GroupMoves { .. } => "KeyspaceMoves",
            ClusterEvent::AlarmRaised { .. } => "AlarmRaised",
            ClusterEvent::AlarmDisarmed { .. } => "AlarmDisarmed",
            ClusterEvent::ClusterVersion(_) => "ClusterVersion",
            ClusterEvent::ProposalDropped { .. } => "ProposalDropped",
        }
    }
}

pub(super) fn of_moves(before: &ClusterState, now: &ClusterState) -> Vec<ClusterEvent> {
    let (before, now) = (&before.catalogue, &now.catalogue);
    let news = now.placements().filter_map(|(group, is)| {
        let was = before.placement(group)?;
        ((was.moves, was.is_moving()) != (is.moves, is.is_moving())).then(|| {
            let leaves = &was.holders - &is.target;
            let copies = now.placements().map(|(_, it)| it.holders.intersection(&leaves).count());
            ClusterEvent::GroupMoves {
                name: now.groups[&group].keyspace.name.clone(),
                to: is.target.clone(),
                reason: is.reason,
                is_done: !is.is_moving(),
                remaining: copies.sum(),
            }
        })
    });
    news.collect()
}

/// Returns the events for the membership and version changes between two cluster states.
pub(super) fn of_members(before: &ClusterState, after: &ClusterState) -> Vec<ClusterEvent> {
    let mut news = Vec::new();
    if after.version != before.version {
        news.push(ClusterEvent::ClusterVersion(after.version));
    }
    for (id, was) in &before.members {
        if !after.members.contains_key(id) {
            news.push(ClusterEvent::MemberRemoved(was.clone()));
        }
    }
    for (id, is) in &after.members {
        let member = is.clone();
        let Some(was) = before.members.get(id) else {
            news.push(ClusterEvent::MemberAdded(member));
            continue;
        };
        if was.is_learner != is.is_learner {
            let event = if is.is_learner {
                ClusterEvent::MemberDemoted
            } else {
                ClusterEvent::MemberPromoted
            };
            news.push(event(member.clone()));
        }
        if was.peer_urls != is.peer_urls {
            news.push(ClusterEvent::MemberMoved(member.clone()));
        }
        if (&was.name, &was.client_urls, was.incarnation)
            != (&is.name, &is.client_urls, is.incarnation)
        {
            news.push(ClusterEvent::MemberPublished(member));
        }
    }
    news
}

/// Returns the events for the differences between two sets of alarms.
pub(super) fn of_alarms(
    group: GroupId,
    before: &[(NodeId, AlarmKind)],
    after: &[(NodeId, AlarmKind)],
) -> Vec<ClusterEvent> {
    let (before, after): (BTreeSet<_>, BTreeSet<_>) =
        (before.iter().copied().collect(), after.iter().copied().collect());
    let raised = after.difference(&before);
    let raised = raised.map(|&(member, alarm)| ClusterEvent::AlarmRaised { group, member, alarm });
    let disarmed = before.difference(&after);
    let disarmed =
        disarmed.map(|&(member, alarm)| ClusterEvent::AlarmDisarmed { group, member, alarm });
    raised.chain(disarmed).collect()
}

/// A hash mismatch between the replicas of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The log index at which the hashes were compared.
    pub index: LogIndex,
    /// The members that were compared, each with its hash at `index`.
    pub hashes: Vec<(NodeId, u64)>,
    /// The members whose hash differs from the majority's. Empty if there is no majority.
    pub wrong: BTreeSet<NodeId>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    fn root(members: &[(u64, &str, bool, bool)]) -> ClusterState {
        let row = |&(id, url, is_learner, started): &(u64, &str, bool, bool)| {
            let incarnation = started.then_some(Incarnation(id));
            let peer_urls = vec![url.to_string()];
            let member = Member { id: NodeId(id), peer_urls, is_learner, ..Member::default() };
            (NodeId(id), Member { incarnation, ..member })
        };
        ClusterState { members: members.iter().map(row).collect(), ..ClusterState::default() }
    }

    #[test]
    fn every_change_of_the_membership_is_told_once() {
        let before = root(&[(1, "a", false, true), (2, "b", true, true), (3, "c", false, true)]);
        let after = root(&[(1, "x", false, true), (2, "b", false, true), (4, "d", true, false)]);
        let names = |before, after| -> Vec<(u64, &str)> {
            let id = |news: &ClusterEvent| match news {
                ClusterEvent::MemberAdded(m)
                | ClusterEvent::MemberRemoved(m)
                | ClusterEvent::MemberPromoted(m) => m.id.0,
                ClusterEvent::MemberMoved(m) | ClusterEvent::MemberPublished(m) => m.id.0,
                other => panic!("{other:?}"),
            };
            of_members(before, after).iter().map(|news| (id(news), news.name())).collect()
        };
        let expected =
            [(3, "MemberRemoved"), (1, "MemberMoved"), (2, "MemberPromoted"), (4, "MemberAdded")];
        assert_eq!(names(&before, &after), expected);
        assert_eq!(names(&after, &after), []);
        let started = root(&[(1, "x", false, true), (2, "b", false, true), (4, "d", true, true)]);
        assert_eq!(names(&after, &started), [(4, "MemberPublished")]);
    }

    #[test]
    fn alarms_are_told_when_they_change() {
        let alarm = (NodeId(1), AlarmKind::NoSpace);
        let names = |before: &[_], after: &[_]| -> Vec<&'static str> {
            of_alarms(GroupId::ROOT, before, after).iter().map(ClusterEvent::name).collect()
        };
        assert_eq!(names(&[], &[alarm]), ["AlarmRaised"]);
        assert_eq!(names(&[alarm], &[alarm]), [""; 0]);
        assert_eq!(names(&[alarm], &[]), ["AlarmDisarmed"]);
    }
}
