//! The replicated state that says which members host each group. `cluster::placement` describes how
//! it changes.

use super::group::LoadId;
use super::{GroupId, LogIndex, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum replica count of a group that is not replicated on every member. More voters than this
/// make a group slower, but no safer.
pub const REPLICAS_MAX: u64 = 7;

/// A set of members.
pub type Members = BTreeSet<NodeId>;

/// The placement of a group that is not replicated on every member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The desired number of replicas.
    pub copies: u64,
    /// The members that the operator has pinned the replicas to. Empty means any members.
    pub pins: Members,
    /// The members that currently serve the group's clients.
    pub homes: Members,
    /// The members that should become the group's voters.
    pub target: Members,
    /// Why `target` was chosen.
    pub reason: Reason,
    /// All members that have a replica: the members that serve the group (`homes`), the members
    /// that the group is moving to (`target`), and any others that may still be in the group's Raft
    /// configuration.
    pub holders: Members,
    /// The members that have held a replica continuously since the group was created. Their
    /// replicas start from the group's initial state. A replica on any other member starts empty,
    /// and is filled by the leader.
    pub natives: Members,
    /// Members that the group has moved away from, but that may still have the old replica on disk.
    /// The group cannot move back to them while they are listed here. Each value is the index of
    /// the root group's entry that removed the member's replica.
    pub left: BTreeMap<NodeId, LogIndex>,
    /// The number of times that `target` has changed. Commands use this counter to identify the
    /// current move.
    pub moves: u64,
    /// The term of the leader that is in charge of moving the group: the highest term in any
    /// `Stage::Taken` report. Only the group's leader of that term may change the group's Raft
    /// configuration.
    pub mover: Term,
    /// The index and term of a committed entry in this group's own Raft log. By that entry, every
    /// former host listed in `left` had been removed from the group's Raft configuration.
    pub cleared: (LogIndex, Term),
    /// An estimate of how much more load one replica of this group puts on its member than a
    /// replica of an empty group. `core::placement` derives it from the group's size and write rate.
    pub weight: u16,
}

impl Placement {
    /// Returns whether the group is moving away from `member`, or has moved away and `member` has
    /// not yet deleted its replica from disk. While this is true, the group cannot move back to
    /// `member`.
    pub fn is_left_by(&self, member: NodeId) -> bool {
        let stays = self.homes.contains(&member) || self.target.contains(&member);
        self.left.contains_key(&member) || self.holders.contains(&member) && !stays
    }

    /// Returns the load that one replica puts on its member, for balancing.
    pub fn load(&self) -> usize {
        1 + usize::from(self.weight)
    }

    /// Returns whether a move to `target` is in progress.
    pub fn is_moving(&self) -> bool {
        self.homes != self.target || self.holders != self.target
    }

    /// Returns whether the members in `up` form a majority of both `homes` and `holders`. Both are
    /// checked because the group's Raft configuration changes during a move.
    pub fn has_quorum(&self, up: &Members) -> bool {
        [&self.homes, &self.holders].iter().all(|of| of.intersection(up).count() > of.len() / 2)
    }

    /// Returns whether this group prevents the members in `removed` from leaving the cluster. It
    /// does if one of them has a replica, and either of these holds:
    ///
    /// - The members in `up` are not a quorum, so the group cannot commit the removal of that
    ///   replica.
    /// - `removed` includes every member that serves the group, so no member may be left to serve
    ///   it.
    pub fn blocks_removal(&self, removed: &Members, up: &Members) -> bool {
        !self.holders.is_disjoint(removed)
            && (!self.has_quorum(up) || self.homes.is_subset(removed))
    }
}

/// Why the members in `Placement::target` were chosen to host a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reason {
    /// The group still has its initial placement.
    #[default]
    Created,
    /// A member that hosts the group was unreachable for too long.
    Lost,
    /// A member that hosts the group is being removed from the cluster.
    Departs,
    /// The operator drained a member that hosts the group.
    Drained,
    /// The move brings the group's number of replicas to the desired count.
    Copies,
    /// The operator pinned the group to members other than its current hosts.
    Pinned,
    /// The move spreads the replicas over more zones.
    Zones,
    /// The move balances the load between members.
    Balance,
}

impl Reason {
    /// Returns a description for operators.
    pub fn description(self) -> &'static str {
        match self {
            Reason::Created => "initial placement",
            Reason::Lost => "a member was lost",
            Reason::Departs => "a member was removed",
            Reason::Drained => "a member was drained",
            Reason::Copies => "to match the replica count",
            Reason::Pinned => "pinned",
            Reason::Zones => "to spread across zones",
            Reason::Balance => "to balance the members",
        }
    }
}

/// The attributes of a member that affect placement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    /// The member's failure domain. If empty, the member counts as a zone of its own.
    pub zone: String,
    /// Whether the operator has drained the member, that is, asked to move work off it. A drained
    /// member should lead no group except the root group, and host only the groups that are
    /// replicated on every member.
    pub is_drained: bool,
    /// Whether the member has reported that it is close to its storage quota or to a full disk.
    /// Such a member gets no new replicas.
    pub is_full: bool,
}

/// The root group's placement commands. A stale or repeated command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlaceCommand {
    /// Creates a group with replicas on only some members. Otherwise like
    /// `ClusterCommand::CreateGroup` or `CreateToLoad`.
    Create {
        /// The group's name.
        name: String,
        /// The group's storage quota, or 0 for none.
        quota_bytes: u64,
        /// Set if the group will be restored from a backup.
        load: Option<LoadId>,
        /// The number of replicas.
        copies: u64,
        /// Members that the proposer cannot reach, which get no replica.
        away: Members,
    },
    /// Sets the replica count and pinned members that the operator wants.
    Want {
        /// The group's ID.
        group: GroupId,
        /// The desired number of replicas.
        copies: u64,
        /// The members to pin the replicas to. The set has exactly `copies` members, or is empty to
        /// allow any members.
        pins: Members,
    },
    /// Updates a member's placement attributes (`Site`). A field that is `None` is left unchanged.
    Mark {
        /// The member to update.
        member: NodeId,
        /// The member's new failure domain.
        zone: Option<String>,
        /// The new value of `Site::is_drained`: whether the operator wants work moved off the
        /// member.
        is_drained: Option<bool>,
        /// The new value of `Site::is_full`: whether the member is low on storage space.
        is_full: Option<bool>,
    },
    /// Starts moving a group's replicas to a new set of members.
    Move {
        /// The group's ID.
        group: GroupId,
        /// The group's move counter (`Placement::moves`) when this move was planned. The command is
        /// ignored if the counter has changed since.
        moves: u64,
        /// The members that should become the group's voters.
        target: Members,
        /// Why the move is made.
        reason: Reason,
    },
    /// Reports the progress of a move. The group's leader proposes it.
    Report {
        /// The group's ID.
        group: GroupId,
        /// Identifies the move being reported: the value of the group's move counter,
        /// `Placement::moves`.
        moves: u64,
        /// The reporting leader's term.
        term: Term,
        /// The reporting leader's applied index in the log of the group that is moving.
        index: LogIndex,
        /// How far the move has come.
        stage: Stage,
    },
    /// Reports that a former host of the group has deleted its replica from disk.
    Forgotten {
        /// The group's ID.
        group: GroupId,
        /// The member that deleted its replica.
        member: NodeId,
        /// The index of the root group's entry that removed the replica, as recorded in
        /// `Placement::left`.
        at: LogIndex,
    },
    /// Updates the group's load estimate for balancing (`Placement::weight`). The group's leader
    /// proposes it.
    Weigh {
        /// The group's ID.
        group: GroupId,
        /// The new weight.
        weight: u16,
    },
    /// Creates a group with one replica and the name of another, in `Phase::Loading`. The name refers to
    /// the other group until `Replace`.
    CreateReplacement {
        /// The group that is to be replaced.
        old: GroupId,
        /// Identifies the import.
        load: Option<LoadId>,
        /// Members that get no replica.
        away: Members,
    },
    /// Destroys a group, and lets its loaded replacement serve. It does both or neither.
    Replace {
        /// The group to destroy.
        old: GroupId,
        /// The group from `CreateReplacement`.
        new: GroupId,
    },
}

/// The progress of a move, as reported by the group's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The group's leader has taken charge of the move. From now on, leaders of earlier terms may
    /// not change the group's Raft configuration.
    Taken,
    /// The members that the group is moving to have become its voters.
    Arrived,
    /// The group's old hosts have been removed from its Raft configuration.
    Cleared,
}
