//! The events that the core and the workers report. The frontend logs and counts them, and the
//! simulator inspects them. No logic depends on them.
//!
//! Every member reports these events for itself: a leader change when its Raft replica observes it,
//! and a change of membership or alarms when it applies the entry.

use super::disk_report::DiskReport;
use crate::apply::reports::{Causes, Compacted, Defragmented};
use crate::cluster::state::ClusterState;
use crate::repair::RepairEvent;
use crate::types::health::{Resource, Verdicts};
use crate::types::placement::{Members, Reason};
use crate::types::transfer::{TransferDelay, TransferReason};
use crate::types::version::ClusterVersion;
use crate::types::{AlarmKind, GroupId, LogIndex, Member, NodeId, Term};
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::Sizes;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// An event that is reported in logs and metrics, and has no other effect.
#[derive(Debug)]
pub enum Event {
    /// This member has observed a leader change. `NodeId::NONE` means no leader.
    LeaderChanged {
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
        /// The voters that this member is not connected to. It cannot win an election if the
        /// remaining voters are not a quorum.
        unreachable: Vec<NodeId>,
    },
    /// This leader has begun to hand the group to another voter.
    LeaderTransferBegun {
        /// The group that is handed over.
        group: GroupId,
        /// The voter that is to lead.
        to: NodeId,
        /// Why it is to lead.
        reason: TransferReason,
    },
    /// Another voter should lead the group, but this leader keeps it for now.
    LeaderTransferPostponed {
        /// The group that is kept.
        group: GroupId,
        /// The voter that should lead.
        to: NodeId,
        /// Milliseconds until the leader decides again.
        for_ms: u64,
        /// Why the voter has to wait.
        delay: TransferDelay,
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
    MemberUrlsChanged(Member),
    /// A member has started and published its name, client URLs and data directory ID.
    MemberPublished(Member),
    /// A group's replicas have been assigned to a new set of members (the target), or have finished
    /// moving there.
    ReplicasMoving {
        /// The group's name.
        name: String,
        /// The members that are to host the group.
        to: Members,
        /// Why the group is moving to these members.
        reason: Reason,
        /// Whether the move has finished.
        is_done: bool,
        /// Total number of replicas, of any group, that remain on the members that this group is
        /// moving away from.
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
    ClusterVersionRaised(ClusterVersion),
    /// This member dropped a proposal that a peer had forwarded, because the proposal cannot be
    /// decoded or needs a newer cluster version.
    ProposalDropped {
        /// The peer that forwarded the proposal.
        from: NodeId,
    },
    /// An event of a group's Raft replica.
    Raft(GroupId, quorate_raft::Note),
    /// The replicas of a group have different state hashes.
    HashMismatch(GroupId, HashMismatch),
    /// Space is available again, and the NOSPACE alarm is about to be disarmed.
    SpaceRecovered(GroupId),
    /// The free space of the disks, or what the member does about it, has changed.
    DiskChanged(DiskReport),
    /// A snapshot that was being fetched does not fit on the disk. It is tried again later.
    SnapshotTooLarge(GroupId),
    /// A Raft snapshot is being held ready for a follower to fetch.
    SnapshotOffered {
        /// The snapshot's group.
        group: GroupId,
        /// The follower that needs the snapshot.
        to: NodeId,
        /// The snapshot's index, term and configuration.
        meta: SnapshotMeta,
    },
    /// A fetched Raft snapshot has replaced the group's state.
    SnapshotInstalled {
        /// The snapshot's group.
        group: GroupId,
        /// The snapshot's index, term and configuration.
        meta: SnapshotMeta,
    },
    /// A checkpoint is durable. Carries the bytes that it wrote, by cause.
    Checkpointed(Causes),
    /// A background compaction has finished.
    Compacted(Compacted),
    /// Damage was found or repaired. The runtime logs this itself, and frontends never see it.
    Repair(RepairEvent),
    /// A defragmentation has begun.
    DefragmentationStarted {
        /// The store file.
        path: PathBuf,
        /// The store's sizes at the start.
        sizes: Sizes,
    },
    /// A defragmentation has finished.
    Defragmented {
        /// The store file.
        path: PathBuf,
        /// The defragmentation's result.
        done: Defragmented,
        /// The duration in milliseconds.
        took_ms: u64,
    },
    /// The application's store has failed to produce or restore a snapshot. It is tried again later.
    TransferFailed(GroupId, String),
    /// This member has become clearly slower than another because of this resource, or no longer is.
    Impaired(Option<Resource>),
    /// An operation on this disk has been running for a second.
    DiskStalled(Resource),
    /// This disk has begun to keep the member from following the cluster, or none does any longer.
    Blocked(Option<Resource>),
    VerdictsChanged(Box<Verdicts>),
}

impl Event {
    /// Returns a short name for the event, for use in counters. The simulator's coverage reports use
    /// these names, so some differ from the variant's.
    #[cfg(any(test, feature = "inside"))]
    pub fn name(&self) -> &'static str {
        match self {
            Event::LeaderChanged { leader, .. } if leader.is_none() => "LostLeader",
            Event::LeaderChanged { .. } => "Leader",
            Event::NoLeader { .. } => "NoLeader",
            Event::LeaderTransferBegun { .. } => "LeaderTransferBegun",
            Event::LeaderTransferPostponed { .. } => "LeaderTransferPostponed",
            Event::MemberAdded(_) => "MemberAdded",
            Event::MemberRemoved(_) => "MemberRemoved",
            Event::MemberPromoted(_) => "MemberPromoted",
            Event::MemberDemoted(_) => "MemberDemoted",
            Event::MemberUrlsChanged(_) => "MemberMoved",
            Event::MemberPublished(_) => "MemberPublished",
            Event::ReplicasMoving { .. } => "KeyspaceMoves",
            Event::AlarmRaised { .. } => "AlarmRaised",
            Event::AlarmDisarmed { .. } => "AlarmDisarmed",
            Event::ClusterVersionRaised(_) => "ClusterVersion",
            Event::ProposalDropped { .. } => "ProposalDropped",
            Event::Raft { .. } => "Raft",
            Event::HashMismatch { .. } => "HashMismatch",
            Event::SpaceRecovered { .. } => "SpaceRecovered",
            Event::DiskChanged { .. } => "DiskChanged",
            Event::SnapshotTooLarge { .. } => "SnapshotTooLarge",
            Event::TransferFailed(..) => "TransferFailed",
            Event::Impaired(Some(_)) => "Impaired",
            Event::Impaired(None) => "Recovered",
            Event::DiskStalled(_) => "DiskStalled",
            Event::Blocked(Some(_)) => "Blocked",
            Event::Blocked(None) => "Unblocked",
            Event::VerdictsChanged(_) => "VerdictsChanged",
            Event::SnapshotOffered { .. } => "SnapshotOffered",
            Event::SnapshotInstalled { .. } => "SnapshotInstalled",
            Event::Checkpointed { .. } => "Checkpointed",
            Event::Compacted { .. } => "Compacted",
            Event::Repair(event) => event.name(),
            Event::DefragmentationStarted { .. } => "DefragmentationStarted",
            Event::Defragmented { .. } => "Defragmented",
        }
    }
}

pub(crate) fn of_moves(before: &ClusterState, now: &ClusterState) -> Vec<Event> {
    let (before, now) = (&before.catalogue, &now.catalogue);
    let events = now.placements().filter_map(|(group, is)| {
        let was = before.placement(group)?;
        ((was.moves, was.is_moving()) != (is.moves, is.is_moving())).then(|| {
            let leaves = &was.holders - &is.target;
            let copies = now.placements().map(|(_, it)| it.holders.intersection(&leaves).count());
            Event::ReplicasMoving {
                name: now.groups[&group].keyspace.name.clone(),
                to: is.target.clone(),
                reason: is.reason,
                is_done: !is.is_moving(),
                remaining: copies.sum(),
            }
        })
    });
    events.collect()
}

/// Returns the events for the membership and version changes between two cluster states.
pub(crate) fn of_members(before: &ClusterState, after: &ClusterState) -> Vec<Event> {
    let mut events = Vec::new();
    if after.version != before.version {
        events.push(Event::ClusterVersionRaised(after.version));
    }
    for (id, was) in &before.members {
        if !after.members.contains_key(id) {
            events.push(Event::MemberRemoved(was.clone()));
        }
    }
    for (id, is) in &after.members {
        let member = is.clone();
        let Some(was) = before.members.get(id) else {
            events.push(Event::MemberAdded(member));
            continue;
        };
        if was.is_learner != is.is_learner {
            let event = if is.is_learner { Event::MemberDemoted } else { Event::MemberPromoted };
            events.push(event(member.clone()));
        }
        if was.peer_urls != is.peer_urls {
            events.push(Event::MemberUrlsChanged(member.clone()));
        }
        if (&was.name, &was.client_urls, was.incarnation)
            != (&is.name, &is.client_urls, is.incarnation)
        {
            events.push(Event::MemberPublished(member));
        }
    }
    events
}

/// Returns the events for the differences between two sets of alarms.
pub(crate) fn of_alarms(
    group: GroupId,
    before: &[(NodeId, AlarmKind)],
    after: &[(NodeId, AlarmKind)],
) -> Vec<Event> {
    let (before, after): (BTreeSet<_>, BTreeSet<_>) =
        (before.iter().copied().collect(), after.iter().copied().collect());
    let raised = after.difference(&before);
    let raised = raised.map(|&(member, alarm)| Event::AlarmRaised { group, member, alarm });
    let disarmed = before.difference(&after);
    let disarmed = disarmed.map(|&(member, alarm)| Event::AlarmDisarmed { group, member, alarm });
    raised.chain(disarmed).collect()
}

/// A hash mismatch between the replicas of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashMismatch {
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
    fn every_change_of_the_membership_is_reported_once() {
        let before = root(&[(1, "a", false, true), (2, "b", true, true), (3, "c", false, true)]);
        let after = root(&[(1, "x", false, true), (2, "b", false, true), (4, "d", true, false)]);
        let names = |before, after| -> Vec<(u64, &str)> {
            let id = |event: &Event| match event {
                Event::MemberAdded(m) | Event::MemberRemoved(m) | Event::MemberPromoted(m) => {
                    m.id.0
                }
                Event::MemberUrlsChanged(m) | Event::MemberPublished(m) => m.id.0,
                other => panic!("{other:?}"),
            };
            of_members(before, after).iter().map(|event| (id(event), event.name())).collect()
        };
        let expected =
            [(3, "MemberRemoved"), (1, "MemberMoved"), (2, "MemberPromoted"), (4, "MemberAdded")];
        assert_eq!(names(&before, &after), expected);
        assert_eq!(names(&after, &after), []);
        let started = root(&[(1, "x", false, true), (2, "b", false, true), (4, "d", true, true)]);
        assert_eq!(names(&after, &started), [(4, "MemberPublished")]);
    }

    #[test]
    fn alarms_are_reported_when_they_change() {
        let alarm = (NodeId(1), AlarmKind::NoSpace);
        let names = |before: &[_], after: &[_]| -> Vec<&'static str> {
            of_alarms(GroupId::ROOT, before, after).iter().map(Event::name).collect()
        };
        assert_eq!(names(&[], &[alarm]), ["AlarmRaised"]);
        assert_eq!(names(&[alarm], &[alarm]), [""; 0]);
        assert_eq!(names(&[alarm], &[]), ["AlarmDisarmed"]);
    }
}
