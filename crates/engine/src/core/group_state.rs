//! What every part of the core may know about one group. Only `dispatch` changes it.

use crate::multiraft::output::SoftState;
use crate::types::{AlarmKind, ConfState, GroupId, LogIndex, NodeId, Term};
use quorate_raft::Role;

/// How a replica's state compares with its leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// That includes a state machine without a hash.
    Matches,
    Differs,
    /// The replica is new, or has failed.
    Empty,
    Unknown,
}

#[derive(Debug)]
pub struct GroupState {
    pub soft: SoftState,
    /// When this member learned of the current leader.
    pub led_since_ms: u64,
    /// When this member last became a candidate.
    pub campaign_began_ms: u64,
    /// The votes that have split since this member last knew a leader.
    pub split_votes: u8,
    /// Counts down the ticks after this member has stopped leading. Until it reaches zero, node
    /// heartbeats report the leader as missing, to wake quiesced followers that still believe that
    /// this member leads.
    pub deposed_ticks: u32,
    pub conf: ConfState,
    /// The commit index at the time when `conf` took effect.
    pub commit_at_reconfiguration: LogIndex,
    /// The index that is applied on this member and visible to readers.
    pub applied: LogIndex,
    /// The term of that entry, or 0 before this process has applied one.
    pub applied_term: Term,
    /// Index of the last Raft snapshot that replaced the applied state.
    pub replaced: LogIndex,
    pub alarms: Vec<(NodeId, AlarmKind)>,
    /// Bytes that the group's trees use in the store.
    pub used_bytes: u64,
}

impl GroupState {
    /// Creates the state of a group with no leader, alarms or data yet.
    pub fn new(group: GroupId, boot: &quorate_raft::Boot) -> GroupState {
        GroupState {
            soft: SoftState {
                group,
                leader: NodeId::NONE,
                role: Role::Follower,
                term: boot.hard.term,
            },
            led_since_ms: 0,
            campaign_began_ms: 0,
            split_votes: 0,
            deposed_ticks: 0,
            conf: boot.conf.clone(),
            commit_at_reconfiguration: LogIndex::ZERO,
            applied: boot.applied,
            applied_term: Term::ZERO,
            replaced: LogIndex::ZERO,
            alarms: Vec::new(),
            used_bytes: 0,
        }
    }

    pub fn id(&self) -> GroupId {
        self.soft.group
    }

    pub fn is_root(&self) -> bool {
        self.id() == GroupId::ROOT
    }

    pub fn leader(&self) -> NodeId {
        self.soft.leader
    }

    pub fn has_leader(&self) -> bool {
        !self.soft.leader.is_none()
    }

    pub fn leads(&self) -> bool {
        self.soft.role == Role::Leader
    }

    /// Returns whether any member has an active alarm of this kind.
    pub fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|(_, active)| *active == kind)
    }

    pub fn has_alarm_for(&self, member: NodeId, kind: AlarmKind) -> bool {
        self.alarms.contains(&(member, kind))
    }
}
