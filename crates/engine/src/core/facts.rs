//! What every part of the core may know about this member and its cluster. Only `dispatch` changes it.

use super::action::NotAdmitted;
use super::config::CoreConfig;
use super::group_state::GroupState;
use super::peers::Peers;
use crate::apply::Pressure;
use crate::cluster::state::ClusterState;
use crate::multiraft::host::Host;
use crate::multiraft::wire::NodeMessage;
use crate::repair::RepairMessage;
use crate::types::health::Verdicts;
use crate::types::version::ClusterVersion;
use crate::types::{ConfState, GroupId, Incarnation, NodeId};
use quorate_raft::{Replica, Status, quorum};
use std::sync::Arc;

#[derive(Debug)]
pub struct Facts {
    pub config: CoreConfig,
    pub now_ms: u64,
    /// The membership and the catalogue of groups, as of this member's applied index in the root group.
    pub cluster: Arc<ClusterState>,
    pub peers: Peers,
    /// The Raft replicas of all groups.
    pub host: Host,
    /// The store's disk and memory usage, as last reported.
    pub pressure: Pressure,
    pub verdicts: Verdicts,
}

impl Facts {
    pub fn new(config: CoreConfig, cluster: Arc<ClusterState>) -> Facts {
        let host = Host::new(config.node, config.trim, config.election_ticks);
        Facts {
            config,
            now_ms: 0,
            cluster,
            peers: Peers::default(),
            host,
            pressure: Pressure::default(),
            verdicts: Verdicts::default(),
        }
    }

    pub fn node(&self) -> NodeId {
        self.config.node
    }

    pub fn election_ms(&self) -> u64 {
        self.config.election_ms()
    }

    /// Returns the replica of a group that this member hosts. Panics for any other group.
    pub fn replica(&self, group: GroupId) -> &Replica {
        self.host.replica(group).expect("every group has a replica")
    }

    pub fn status(&self, group: GroupId) -> Option<Status> {
        self.host.replica(group).map(Replica::status)
    }

    /// Returns whether `member` is this one, or has sent a message within the last election timeout.
    pub fn is_present(&self, member: NodeId) -> bool {
        member == self.node() || self.host.silence.is_present(member)
    }

    /// Returns whether `member` is present, and can store what it is sent.
    pub fn works(&self, member: NodeId) -> bool {
        self.is_present(member) && self.verdicts.works(member)
    }

    /// Returns whether `member` is this one, or the connection to it is known to be up.
    pub fn is_connected(&self, member: NodeId) -> bool {
        member == self.node() || self.peers.connected_since(member).is_some()
    }

    pub fn has_connected_quorum(&self, conf: &ConfState) -> bool {
        quorum::holds(conf, |id| self.is_connected(id))
    }

    pub fn other_members(&self) -> Vec<NodeId> {
        self.cluster.members.keys().copied().filter(|id| *id != self.node()).collect()
    }

    /// Returns the other members that may have a replica of the group.
    pub fn other_replicas(&self, group: &GroupState) -> Vec<NodeId> {
        let is_host = |id: &NodeId| self.cluster.catalogue.is_on(group.id(), *id);
        let mut peers = group.conf.members();
        peers.extend(self.cluster.members.keys().copied().filter(is_host));

        peers.sort_unstable();
        peers.dedup();
        peers.retain(|id| *id != self.node() && !self.cluster.removed.contains(id));
        peers
    }

    /// Returns the ID of the data directory that `member` has published, if any.
    pub fn incarnation_of(&self, member: NodeId) -> Option<Incarnation> {
        self.cluster.members.get(&member)?.incarnation
    }

    /// Returns whether the membership has the ID of this member's data directory.
    pub fn is_registered(&self) -> bool {
        self.incarnation_of(self.node()) == Some(self.config.incarnation)
    }

    /// Returns whether the membership has another data directory under this member's ID.
    pub fn is_superseded(&self) -> bool {
        self.incarnation_of(self.node()).is_some_and(|id| id != self.config.incarnation)
    }

    /// See `Core::admit`.
    pub fn admit(&self, from: NodeId, incarnation: Incarnation) -> Result<(), NotAdmitted> {
        if self.cluster.removed.contains(&from) {
            return Err(NotAdmitted::RemovedMember);
        }
        match self.incarnation_of(from) {
            Some(registered) if !incarnation.is_none() && registered != incarnation => {
                Err(NotAdmitted::IncarnationMismatch)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether writes must wait for a checkpoint, or for the WAL.
    pub fn is_disk_behind(&self) -> bool {
        self.is_store_behind() || self.is_wal_behind()
    }

    /// Returns whether the writes that wait for a checkpoint take all the memory that they may.
    pub fn is_store_behind(&self) -> bool {
        self.pressure.unsaved_bytes >= self.unsaved_bytes_max()
    }

    /// Returns whether the entries that wait for the WAL take all the memory that they may.
    pub fn is_wal_behind(&self) -> bool {
        self.host.unsynced_bytes() >= self.unsynced_bytes_max()
    }

    /// Returns how near its disks are to keeping this member from taking more entries, which they do at 100.
    pub fn disk_backlog_percent(&self) -> u64 {
        let store =
            self.pressure.unsaved_bytes.saturating_mul(100) / self.unsaved_bytes_max().max(1);
        let wal = self.host.unsynced_bytes() as u64 * 100 / self.unsynced_bytes_max() as u64;
        store.max(wal).max(self.host.window_percent(&self.config.bounds))
    }

    fn unsaved_bytes_max(&self) -> u64 {
        self.config.tail_bytes.saturating_mul(2)
    }

    fn unsynced_bytes_max(&self) -> usize {
        // One group must always be able to fill its window.
        let least_bytes = self.config.bounds.inflight_bytes_max.saturating_mul(2);
        (self.config.waiting_bytes_max / 4).max(least_bytes)
    }

    /// Returns whether the WAL has yet to sync an entry that was handed out for applying.
    pub fn is_ahead_of_wal(&self) -> bool {
        self.host.applied_batch() > self.host.synced_batch()
    }

    /// Returns the bytes of the store's trees that the member's quota counts.
    pub fn used_bytes(&self) -> u64 {
        self.pressure.in_use_bytes
    }

    /// Returns the newest cluster version that `member` supports, as of its last connection.
    pub fn supported_version(&self, member: NodeId) -> Option<ClusterVersion> {
        if member == self.node() {
            return Some(self.config.upgrade.supported);
        }
        self.peers.supported_version(member)
    }

    /// Returns whether the peer `to` is known to be able to decode `message`.
    pub fn may_send(&self, to: NodeId, message: &NodeMessage) -> bool {
        let needed = message.min_version();
        let is_supported = || self.supported_version(to) >= Some(needed);

        match message {
            // These negotiate an upgrade, so they are sent before the cluster version rises.
            NodeMessage::VersionReport(_) | NodeMessage::PrepareVersion { .. } => is_supported(),
            // Damage or a full disk may keep a member from applying the cluster version, and the
            // messages about who should lead are only hints.
            NodeMessage::Repair(_)
            | NodeMessage::Needed { .. }
            | NodeMessage::Candidacy(_)
            | NodeMessage::LeaderChosen { .. }
                if needed > self.cluster.version =>
            {
                is_supported() && needed <= self.config.upgrade.supported
            }
            _ => needed <= self.cluster.version,
        }
    }

    pub fn may_send_repair(&self, to: NodeId, message: &RepairMessage) -> bool {
        self.may_send(to, &NodeMessage::Repair(Box::new(message.clone())))
    }
}
