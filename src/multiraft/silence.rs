//! How long each peer has been silent. One count for each pair of nodes stands in for the heartbeats of all
//! groups that rest. It is in ticks, as their timers are: a node that was paused holds that against nobody.

use crate::types::NodeId;
use std::collections::BTreeMap;

#[derive(Debug)]
pub struct Silence {
    /// Of the peers that are present.
    ticks: BTreeMap<NodeId, u32>,
    /// After so many a peer is absent: an election timeout.
    ticks_max: u32,
}

impl Silence {
    /// Everybody is absent at first.
    pub fn new(ticks_max: u32) -> Silence {
        Silence { ticks: BTreeMap::new(), ticks_max }
    }

    /// Something has come from the peer. True if it was absent.
    pub fn heard(&mut self, peer: NodeId) -> bool {
        self.ticks.insert(peer, 0).is_none()
    }

    /// True if somebody is absent from now on.
    pub fn tick(&mut self) -> bool {
        let before = self.ticks.len();
        self.ticks.values_mut().for_each(|ticks| *ticks += 1);
        self.ticks.retain(|_, ticks| *ticks < self.ticks_max);
        self.ticks.len() < before
    }

    pub fn is_present(&self, peer: NodeId) -> bool {
        self.ticks.contains_key(&peer)
    }

    /// An election timeout at most.
    pub fn ticks(&self, peer: NodeId) -> u32 {
        self.ticks.get(&peer).copied().unwrap_or(self.ticks_max)
    }
}
