//! What can make a member slower than its peers, and what a member concludes from that.

use super::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// A member's verdicts on itself and on its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// What makes this member clearly slower than another.
    pub impairment: Option<Resource>,
    /// The disks on which an operation has stalled, and the core's time at which it began.
    pub stalled_since_ms: BTreeMap<Resource, u64>,
    /// The disk that keeps this member from following the cluster, or is about to, unlike another voter's.
    pub blocking_disk: Option<Resource>,
    /// The groups whose applying does not keep up with their commit index.
    pub lagging: BTreeSet<GroupId>,
    /// Whether the root group's writes have made no progress on this member for some time.
    pub are_writes_stuck: bool,
    /// The members that do not count towards the quorum, because they have not synced what they should.
    /// This member can be among them.
    pub unsynced: BTreeSet<NodeId>,
    /// The peers that are not heard, or do not hear this member.
    pub silent_peers: BTreeSet<NodeId>,
    /// The peers that have a hung disk.
    pub hung_peers: BTreeSet<NodeId>,
    pub impaired_peers: BTreeSet<NodeId>,
    /// What the peers say that they cannot serve.
    pub unserved: BTreeMap<NodeId, Unserved>,
    pub recurring: BTreeSet<Symptom>,
}

/// The groups whose clients a member cannot serve by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unserved {
    pub all: bool,
    /// In ascending order.
    pub groups: Vec<GroupId>,
}

/// Something that a healthy member seldom sees. A wait counts from its resource's threshold on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    Wait(Resource),
    LateMessage(NodeId),
    ClosedConnection(NodeId),
}

impl Verdicts {
    /// Returns whether the peer can be given a replica.
    pub fn works(&self, peer: NodeId) -> bool {
        !self.silent_peers.contains(&peer) && !self.hung_peers.contains(&peer)
    }

    /// Returns whether the peer is heard, and can serve the group's clients if it has a replica.
    pub fn serves(&self, peer: NodeId, group: GroupId) -> bool {
        let fails = |it: &Unserved| it.all || it.groups.binary_search(&group).is_ok();
        !self.silent_peers.contains(&peer) && !self.unserved.get(&peer).is_some_and(fails)
    }
}

/// Something that a member waits for. The order is from the most to the least harmful to a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Cpu,
    Links,
    Store,
    Wal,
}

impl Resource {
    pub const ALL: [Resource; 4] = [Resource::Cpu, Resource::Links, Resource::Store, Resource::Wal];

    /// The value of the `cause` label in metrics, and of that field in the log output.
    pub fn label(self) -> &'static str {
        match self {
            Resource::Cpu => "cpu",
            Resource::Links => "links",
            Resource::Store => "store",
            Resource::Wal => "wal",
        }
    }

    pub fn is_disk(self) -> bool {
        matches!(self, Resource::Store | Resource::Wal)
    }

    /// Returns the shortest delay that is worth a change of leader, with the default election timeout.
    pub fn threshold_ms(self) -> u64 {
        match self {
            Resource::Cpu => 50,
            // TCP repeats a lost segment after 200 ms or more.
            Resource::Links => 100,
            // No request waits for a single operation on the store.
            Resource::Store => 250,
            Resource::Wal => 40,
        }
    }
}

/// A driver need not report shorter delays. No comparison of members depends on them.
pub const DELAY_MS_MIN: u64 = 10;
