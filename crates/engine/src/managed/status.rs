//! The state of a member's replicas, for operators.

use super::Managed;
use crate::core::Core;
use crate::extension::CoreHooks;
use crate::types::{GroupId, LogIndex, NodeId, ReplicaFailure, Term};

/// The state of this member's replica of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The group's ID.
    pub id: GroupId,
    /// The group's name.
    pub name: String,
    /// The leader, if this member knows of one.
    pub leader: Option<NodeId>,
    /// The Raft term.
    pub term: Term,
    /// The index of the last entry that was trimmed from the log.
    pub trimmed: LogIndex,
    /// The index of the last applied entry.
    pub applied: LogIndex,
    /// The index of the last entry that this member knows to be committed.
    pub committed: LogIndex,
    /// The index of the last entry in the log.
    pub last: LogIndex,
    /// The size of the group's trees. It does not include a store of the application's own.
    pub bytes: u64,
    /// The size of the files of the application's own store, with any other copies that snapshots have made.
    pub store_bytes: u64,
    /// The number of commands that the group has sent to other groups, and not yet seen applied.
    pub outbox: u64,
    /// The application version to which the group has been migrated.
    pub version: u32,
    /// The progress of the other replicas. It is empty unless this member is the leader.
    pub peers: Vec<PeerProgress>,
    /// The members that vote in this group. A new replica lists none until its snapshot is checkpointed.
    pub voters: Vec<NodeId>,
    /// The members whose state's hash differs from the majority's, or all that were compared if there is
    /// no majority. Only the leader knows them all, and a member that differs lists itself.
    pub diverged: Vec<NodeId>,
    /// Why this member has stopped its replica, if it has.
    pub failure: Option<ReplicaFailure>,
}

/// How far a follower has got, as its leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerProgress {
    /// The follower.
    pub id: NodeId,
    /// The number of the leader's entries that the follower has not acknowledged.
    pub lag: u64,
    /// Whether the follower needs a snapshot.
    pub needs_snapshot: bool,
}

pub(super) fn of_groups(core: &Core<Managed>) -> Vec<GroupStatus> {
    let status = |id| {
        let raft = core.status(id)?;
        let group = core.group(id)?;
        let progress = |peer: &quorate_raft::PeerStatus| PeerProgress {
            id: peer.id,
            lag: raft.last.0.saturating_sub(peer.matched.0),
            needs_snapshot: peer.state == quorate_raft::PeerState::Snapshot,
        };

        // Raft learns of an installed snapshot only once it is checkpointed.
        let applied = raft.applied.max(group.applied());
        Some(GroupStatus {
            id,
            name: core.root().catalogue.name_of(id),
            leader: Some(raft.leader).filter(|leader| !leader.is_none()),
            term: raft.term,
            trimmed: raft.start,
            applied,
            committed: raft.commit.max(applied),
            last: raft.last.max(applied),
            bytes: group.used_bytes(),
            store_bytes: 0,
            outbox: core.extension.outbox_messages(id),
            voters: raft.conf.voters.clone(),
            diverged: if core.extension.is_diverged(id) {
                vec![core.config().node]
            } else {
                group.diverged().to_vec()
            },
            failure: core.failure(id).cloned(),
            version: core.extension.version(id, applied),
            peers: raft.progress.iter().map(progress).collect(),
        })
    };
    core.group_ids().filter_map(status).collect()
}
