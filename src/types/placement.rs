//! What the cluster agrees on about where keyspaces live. `multiraft::placement` says how it changes.

use super::keyspace::LoadId;
use super::{GroupId, LogIndex, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// More voters make a group slower and no safer.
pub const COPIES_MAX: u64 = 7;

pub type Members = BTreeSet<NodeId>;

/// Where a keyspace is that does not live on every member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    pub copies: u64,
    /// Where the operator wants them; empty is anywhere.
    pub pins: Members,
    /// Who serves its clients.
    pub homes: Members,
    /// Who is to be its voters, and why.
    pub target: Members,
    pub reason: Reason,
    /// Who has a replica: both of these, and whoever else may still be in the group's configuration.
    pub holders: Members,
    /// Holders since its birth. All others begin with nothing.
    pub natives: Members,
    /// Former holders whose disks may not have forgotten it yet, each with the entry of group 1 that ended
    /// its replica. They are not chosen again.
    pub left: BTreeMap<NodeId, LogIndex>,
    /// How many targets it has had.
    pub moves: u64,
    /// The term of the group's leader that may change its configuration.
    pub mover: Term,
    /// An entry of the group, committed, by which every former holder was out of its configuration.
    pub cleared: (LogIndex, Term),
    /// What a copy counts for beyond that of an empty keyspace, for its size and its writes (`node::weights`).
    pub weight: u16,
}

impl Placement {
    /// Whether the member is on its way out, from which there is no turning back before it has forgotten.
    pub fn is_left_by(&self, member: NodeId) -> bool {
        let stays = self.homes.contains(&member) || self.target.contains(&member);
        self.left.contains_key(&member) || self.holders.contains(&member) && !stays
    }

    /// What a copy counts for.
    pub fn load(&self) -> usize {
        1 + usize::from(self.weight)
    }

    pub fn is_moving(&self) -> bool {
        self.homes != self.target || self.holders != self.target
    }

    /// Whether the members that are `up` form a majority in every configuration that the group may be in.
    pub fn has_quorum(&self, up: &Members) -> bool {
        [&self.homes, &self.holders].iter().all(|of| of.intersection(up).count() > of.len() / 2)
    }

    /// Whether the keyspace prevents the removal of these members. Without a quorum it could never drop their
    /// replicas, and there may be no member that can take its last replica.
    pub fn blocks_removal(&self, removed: &Members, up: &Members) -> bool {
        !self.holders.is_disjoint(removed)
            && (!self.has_quorum(up) || self.homes.is_subset(removed))
    }
}

/// Why a keyspace has the target that it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reason {
    #[default]
    Created,
    Lost,
    Departs,
    Drained,
    Copies,
    Pinned,
    Zones,
    Balance,
}

impl Reason {
    pub fn words(self) -> &'static str {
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

/// A member as a place for keyspaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    /// Members of one zone fail together. Without a name it is in one of its own.
    pub zone: String,
    /// It is to have no copies, and to lead no further group.
    pub is_drained: bool,
    /// By its own word: it gets no more copies.
    pub is_full: bool,
}

/// The commands of group 1 about all this. Those that come late or twice change nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlaceCommand {
    /// As `CreateKeyspace` or `CreateToLoad`, on some members; not on those that its proposer finds `away`.
    Create { name: String, quota_bytes: u64, load: Option<LoadId>, copies: u64, away: Members },
    /// The operator's wish.
    Want { group: GroupId, copies: u64, pins: Members },
    /// What is not named stays as it is.
    Mark { member: NodeId, zone: Option<String>, is_drained: Option<bool>, is_full: Option<bool> },
    /// The next target after so many `moves`.
    Move { group: GroupId, moves: u64, target: Members, reason: Reason },
    /// The group's leader in `term`, which has applied `index`, says how far the move is.
    Report { group: GroupId, moves: u64, term: Term, index: LogIndex, stage: Stage },
    /// Nothing is left on the member's disk of the replica that ended `at` that entry.
    Forgotten { group: GroupId, member: NodeId, at: LogIndex },
    /// By the group's leader.
    Weigh { group: GroupId, weight: u16 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It takes the move over.
    Taken,
    /// The target's members are the voters.
    Arrived,
    /// And nobody else is in the configuration.
    Cleared,
}
