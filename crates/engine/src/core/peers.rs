//! What the transport has reported about the other members.

use crate::types::NodeId;
use crate::types::version::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug)]
struct Connection {
    is_up: bool,
    /// When the connection last went up or down.
    since_ms: u64,
}

#[derive(Debug, Default)]
pub struct Peers {
    connections: BTreeMap<NodeId, Connection>,
    supported_versions: BTreeMap<NodeId, ClusterVersion>,
    /// For each member that has been absent, the time of its first message since then.
    returned_ms: BTreeMap<NodeId, u64>,
    just_returned: BTreeSet<NodeId>,
    /// Those of `just_returned` whose process had stood still.
    just_resumed: BTreeSet<NodeId>,
}

impl Peers {
    /// Records the state of the connection to `peer`, and returns whether it has changed.
    pub fn set_connected(&mut self, peer: NodeId, is_up: bool, now_ms: u64) -> bool {
        let has_changed = self.connections.get(&peer).is_none_or(|known| known.is_up != is_up);
        if has_changed {
            self.connections.insert(peer, Connection { is_up, since_ms: now_ms });
        }
        has_changed
    }

    /// Returns whether the connection is known to be broken. Returns false if the transport has not
    /// reported on it yet.
    pub fn is_down(&self, peer: NodeId) -> bool {
        self.connections.get(&peer).is_some_and(|connection| !connection.is_up)
    }

    /// Returns the peers whose connection has been broken since `since_ms` or longer.
    pub fn down_since(&self, since_ms: u64) -> Vec<NodeId> {
        let down = self.connections.iter().filter(|(_, it)| !it.is_up && it.since_ms <= since_ms);
        down.map(|(id, _)| *id).collect()
    }

    /// Returns since when the connection has been up without interruption.
    pub fn connected_since(&self, peer: NodeId) -> Option<u64> {
        let connection = self.connections.get(&peer)?;
        connection.is_up.then_some(connection.since_ms)
    }

    pub fn supported_version(&self, peer: NodeId) -> Option<ClusterVersion> {
        self.supported_versions.get(&peer).copied()
    }

    pub fn set_supported_version(&mut self, peer: NodeId, version: ClusterVersion) {
        self.supported_versions.insert(peer, version);
    }

    pub fn forget_versions(&mut self, removed: &BTreeSet<NodeId>) {
        self.supported_versions.retain(|id, _| !removed.contains(id));
    }

    pub fn on_return(&mut self, peer: NodeId, now_ms: u64) {
        self.returned_ms.insert(peer, now_ms);
        self.just_returned.insert(peer);
    }

    pub fn on_standstill_ended(&mut self, peer: NodeId, now_ms: u64) {
        self.on_return(peer, now_ms);
        self.just_resumed.insert(peer);
    }

    /// Returns when the peer last came back, or 0 if it was never absent.
    pub fn last_return_ms(&self, peer: NodeId) -> u64 {
        self.returned_ms.get(&peer).copied().unwrap_or(0)
    }

    pub fn has_just_returned(&self, peer: NodeId) -> bool {
        self.just_returned.contains(&peer)
    }

    pub fn has_just_stood_still(&self, peer: NodeId) -> bool {
        self.just_resumed.contains(&peer)
    }

    /// Stops counting the returns that are `healthy_ms` old as recent, and returns whether there were any.
    pub fn forget_old_returns(&mut self, now_ms: u64, healthy_ms: u64) -> bool {
        let before = self.just_returned.len();
        self.just_returned.retain(|peer| now_ms < self.returned_ms[peer] + healthy_ms);
        self.just_resumed.retain(|peer| self.just_returned.contains(peer));
        self.just_returned.len() < before
    }
}
