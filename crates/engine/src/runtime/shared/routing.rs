//! Which member should serve a group's request. The etcd server and `Node` both forward by these answers.
//!
//! They are hints. A wrong one can delay a request, but makes no response wrong.

use super::{Shared, lock};
use crate::cluster::state::ClusterState;
use crate::runtime::Frontend;
use crate::transport::Peers;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, NodeId};
use std::sync::Arc;

/// Why a member cannot serve a group's writes and linearizable reads, although another may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    NoLeader,
    /// The leader, or the member to which the requests are forwarded, does not get them.
    CutOff,
    /// It has not caught up since its start.
    CatchingUp,
    /// Its applying does not keep up with the commit index.
    Behind,
    /// Its disk hangs, or is about to stop its applying.
    Disk,
}

impl Outage {
    /// The value of the `cause` label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Outage::NoLeader => "no_leader",
            Outage::CutOff => "cut_off",
            Outage::CatchingUp => "catching_up",
            Outage::Behind => "behind",
            Outage::Disk => "disk",
        }
    }

    pub fn reason(self) -> &'static str {
        match self {
            Outage::NoLeader => "it has no leader",
            Outage::CutOff => "it is cut off from other members",
            Outage::CatchingUp => "it is catching up",
            Outage::Behind => "it does not keep up with the other members' writes",
            Outage::Disk => "its disk does not keep up",
        }
    }
}

impl<F: Frontend> Shared<F> {
    pub(crate) fn transport(&self) -> Option<&Peers> {
        self.streams.get()?.peers()
    }

    fn cluster_state(&self) -> Arc<ClusterState> {
        lock(&self.root).clone()
    }

    /// Returns whether `member` is this member or a connected peer.
    pub fn reaches(&self, member: NodeId) -> bool {
        member == self.node || self.transport().is_some_and(|peers| peers.is_up(member))
    }

    fn stays(&self, member: NodeId) -> bool {
        self.streams.get().is_some_and(|streams| !streams.is_stopping(member))
    }

    /// Returns whether messages get through between this member and `member`, in both directions.
    pub fn is_heard(&self, member: NodeId) -> bool {
        let is_silent = self.adverse_verdicts().is_some_and(|it| it.silent_peers.contains(&member));
        self.reaches(member) && !is_silent
    }

    /// Returns whether `peer` is reached, stays, and says that it can serve the group.
    pub fn is_served_by(&self, group: GroupId, peer: NodeId) -> bool {
        let serves = self.adverse_verdicts().is_none_or(|it| it.serves(peer, group));
        peer != self.node && self.reaches(peer) && self.stays(peer) && serves
    }

    /// Returns why this member's replica, which follows `leader`, cannot serve, unless it is catching up.
    #[inline]
    pub fn outage(&self, group: GroupId, leader: NodeId) -> Option<Outage> {
        if leader.is_none() {
            return Some(Outage::NoLeader);
        }

        match self.adverse_verdicts() {
            Some(it) if it.silent_peers.contains(&leader) => Some(Outage::CutOff),
            Some(it) if it.blocking_disk.is_some() => Some(Outage::Disk),
            Some(it) if it.lagging.contains(&group) => Some(Outage::Behind),
            _ => None,
        }
    }

    /// Returns the voters that have a replica of the group.
    pub fn voters_of(&self, group: GroupId) -> Vec<NodeId> {
        let cluster = self.cluster_state();
        let homes = cluster.catalogue.placement(group).map(|placement| &placement.homes);
        let voters = cluster.voters().map(|voter| voter.id);
        voters.filter(|id| homes.is_none_or(|homes| homes.contains(id))).collect()
    }

    /// Returns the member to forward to if this one has no replica of the group.
    pub fn host_of(&self, group: GroupId) -> Option<NodeId> {
        let is_up = |id| self.reaches(id) && self.stays(id);
        let verdicts = self.adverse_verdicts();
        let works = |id| is_up(id) && verdicts.as_ref().is_none_or(|it| it.works(id));
        let serves = |id| is_up(id) && verdicts.as_ref().is_none_or(|it| it.serves(id, group));
        let is_fit =
            |id| serves(id) && verdicts.as_ref().is_none_or(|it| !it.impaired_peers.contains(&id));

        // Each choice falls back on any host, so the next, wider one is tried if that has happened.
        let state = self.cluster_state();
        let choose =
            |accepts: &dyn Fn(NodeId) -> bool| state.catalogue.home_for(group, self.node, accepts);
        let best = choose(&is_fit)?;
        if is_fit(best) {
            return Some(best);
        }
        let among =
            |accepts: &dyn Fn(NodeId) -> bool| choose(accepts).filter(|host| accepts(*host));
        among(&serves).or_else(|| among(&works)).or_else(|| choose(&is_up))
    }

    /// Returns whether the other members say what they can serve, and take this one's tunnels.
    pub(crate) fn may_forward(&self) -> bool {
        let cluster = lock(&self.root);
        let is_published =
            cluster.members.get(&self.node).is_some_and(|it| it.incarnation.is_some());
        cluster.version >= ClusterVersion::V6 && is_published
    }

    /// Returns the best other member to serve a group that follows `leader`, apart from those `tried`.
    pub fn substitute(&self, group: GroupId, leader: NodeId, tried: &[NodeId]) -> Option<NodeId> {
        if !self.may_forward() {
            return None;
        }

        let verdicts = self.verdicts();
        let voters = self.voters_of(group).into_iter();
        let able = voters.filter(|id| !tried.contains(id) && self.is_served_by(group, *id));
        able.min_by_key(|id| (verdicts.impaired_peers.contains(id), *id != leader))
    }
}
