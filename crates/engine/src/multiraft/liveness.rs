//! Tracks how long each peer has been silent. Quiesced groups exchange no Raft heartbeats, so they
//! rely on these per-peer counters to detect a failed member.
//!
//! Silence is measured in ticks, like Raft's timers, and not by the clock. A node that was paused
//! has missed its ticks, so it does not conclude on resuming that its peers are down.

use crate::types::NodeId;
use std::collections::BTreeMap;

/// A failure detector that counts the ticks since each peer was last heard from.
#[derive(Debug)]
pub struct Liveness {
    /// Ticks since the last message from each peer that is present.
    ticks: BTreeMap<NodeId, u32>,
    /// Ticks of silence after which a peer counts as absent: one election timeout.
    ticks_max: u32,
}

impl Liveness {
    /// Creates a failure detector in which every peer counts as absent until its first message.
    pub fn new(ticks_max: u32) -> Liveness {
        Liveness { ticks: BTreeMap::new(), ticks_max }
    }

    /// Records a message from `peer`. Returns true if the peer counted as absent until now, because
    /// it had been silent for an election timeout or had never been heard from.
    pub fn heard(&mut self, peer: NodeId) -> bool {
        self.ticks.insert(peer, 0).is_none()
    }

    /// Counts `peer` as absent until its next message.
    pub(crate) fn lose(&mut self, peer: NodeId) {
        self.ticks.remove(&peer);
    }

    /// Advances time by one tick. Returns true if any peer has become absent.
    pub fn tick(&mut self) -> bool {
        let before = self.ticks.len();
        self.ticks.values_mut().for_each(|ticks| *ticks += 1);
        self.ticks.retain(|_, ticks| *ticks < self.ticks_max);
        self.ticks.len() < before
    }

    /// Returns whether `peer` was heard from within the last election timeout.
    pub fn is_present(&self, peer: NodeId) -> bool {
        self.ticks.contains_key(&peer)
    }

    /// Returns the ticks since `peer` was last heard from, capped at one election timeout.
    pub fn ticks(&self, peer: NodeId) -> u32 {
        self.ticks.get(&peer).copied().unwrap_or(self.ticks_max)
    }
}
