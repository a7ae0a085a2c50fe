//! Raft log entries, the hard state and group configurations.

use super::ids::{LogIndex, NodeId, Term};
use bytes::Bytes;
use std::sync::Arc;

/// The type of an entry's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A new leader's first entry. It has no data, and commits the entries of earlier terms (Raft
    /// paper, section 5.4.2).
    Empty,
    /// A proposal, as the host encoded it.
    Command,
    /// A `ConfChange`, as encoded by `Config::encode_conf_change`.
    ConfChange,
}

/// One entry of a group's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Entry {
    /// The term in which the leader appended the entry.
    pub term: Term,
    /// The entry's position in the log.
    pub index: LogIndex,
    /// How to interpret `data`.
    pub kind: EntryKind,
    /// The payload. It is shared, never copied: the bytes that the proposer encoded go into the
    /// log, to the peers and into the WAL.
    pub data: Bytes,
}

impl Entry {
    /// Returns the bytes that the entry counts for in size limits: its data plus a fixed overhead.
    pub fn cost(&self) -> usize {
        self.data.len() + 32
    }
}

/// A replica's persistent term, vote and commit index. A change must be durable before any message
/// that depends on it is sent (Raft paper, figure 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// The latest term that the replica has seen.
    pub term: Term,
    /// The candidate that the replica voted for in `term`, or `NodeId::NONE`.
    pub vote: NodeId,
    /// The commit index as of the last WAL write. After a restart it may be behind the group's real
    /// commit index.
    pub commit: LogIndex,
}

/// The voters and learners of a group. All lists are sorted and free of duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ConfState {
    /// The voters; in a joint configuration, those of the incoming configuration.
    pub voters: Vec<NodeId>,
    /// Members that receive entries but do not vote.
    pub learners: Vec<NodeId>,
    /// The voters of the outgoing configuration. Non-empty only in a joint configuration.
    pub voters_outgoing: Vec<NodeId>,
    /// Outgoing voters that become learners when the joint configuration ends.
    pub learners_next: Vec<NodeId>,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl ConfState {
    /// Creates a configuration with these voters and no learners.
    pub fn of_voters(mut voters: Vec<NodeId>) -> ConfState {
        voters.sort_unstable();
        voters.dedup();
        ConfState { voters, ..ConfState::default() }
    }

    /// Returns the voters as a shared slice, so that thousands of groups with the same voters need
    /// only one copy. `last` caches the previous result: it is reused if it holds the same voters,
    /// and replaced otherwise.
    pub fn shared_voters(&self, last: &mut Arc<[NodeId]>) -> Arc<[NodeId]> {
        if **last != *self.voters {
            *last = self.voters.as_slice().into();
        }
        last.clone()
    }

    /// Returns whether the configuration is not joint and has no learners.
    pub fn has_only_voters(&self) -> bool {
        !self.is_joint() && self.learners.is_empty()
    }

    /// Returns whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Returns all voters and learners in ascending order, without duplicates.
    pub fn members(&self) -> Vec<NodeId> {
        let mut all: Vec<NodeId> = self
            .voters
            .iter()
            .chain(&self.learners)
            .chain(&self.voters_outgoing)
            .chain(&self.learners_next)
            .copied()
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}

/// What a configuration change does to one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConfChangeKind {
    /// Adds the member as a voter, or promotes a learner.
    AddVoter,
    /// Adds the member as a learner, or demotes a voter.
    AddLearner,
    /// Removes the member.
    Remove,
}

/// A configuration change. More than one change at once goes through a joint configuration (Raft
/// paper, section 6).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct ConfChange {
    /// The changes, one per member. An empty list means "leave the joint configuration".
    pub changes: Vec<(ConfChangeKind, NodeId)>,
    /// Use a joint configuration even for a single change.
    pub joint: bool,
    /// Leave the joint configuration automatically once it is in force.
    pub auto_leave: bool,
    /// Data from the host that Raft does not interpret. In the root group it is the encoded cluster
    /// membership change, with the member's name and URLs. May be empty.
    pub context: Bytes,
}

crate::numbered!(EntryKind { 0 => Empty, 1 => Command, 2 => ConfChange });
crate::numbered!(ConfChangeKind { 0 => AddVoter, 1 => AddLearner, 2 => Remove });
