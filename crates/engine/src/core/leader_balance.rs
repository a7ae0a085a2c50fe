//! Leader balancing for non-root groups. Leadership is transferred to the group's preferred leader
//! (`Catalogue::leader_among`) when that member becomes reachable again, after the group's replicas
//! have moved, and when a member starts or stops being drained. Otherwise it stays where an
//! election or an operator put it.
//!
//! Transfers do not fail client requests: proposals that followers forward during a transfer are
//! buffered for the next leader.

use super::Core;
use crate::StateMachine;
use crate::types::{GroupId, LogIndex, NodeId};
use bytes::Bytes;
use quorate_raft::Input;
use quorate_raft::buggify;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of groups considered for a leadership transfer per tick.
const TRANSFERS_PER_TICK: usize = 64;
const BUFFERED_BYTES_MAX: usize = 16 << 20;
/// Memory overhead of a buffered proposal, in addition to its data.
const BUFFERED_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Leaders {
    /// For each member that was absent and has come back, the time of its first new message. A
    /// member is removed from this map after `CoreConfig::healthy_ms`, and only then may leadership
    /// move back to it.
    pub returned_ms: BTreeMap<NodeId, u64>,
    pub to_rebalance: BTreeSet<GroupId>,
    /// Groups whose leadership transfer waits for the preferred leader to catch up. Each maps to
    /// the index that the preferred leader must reach: the commit index one tick ago.
    waiting: BTreeMap<GroupId, LogIndex>,
    /// Buffered proposals from followers, with their arrival times.
    buffered: VecDeque<(GroupId, Bytes, u64)>,
    buffered_bytes: usize,
}

impl<M: StateMachine> Core<M> {
    pub(super) fn tick_leaders(&mut self) {
        let is_healthy =
            |_: &NodeId, since: &mut u64| self.now_ms >= *since + self.config.healthy_ms;
        if self.leaders.returned_ms.extract_if(.., is_healthy).count() > 0 {
            self.review_leaders();
            self.trim_again();
        }
        while self.leaders.waiting.len()
            < buggify::limit("transfers-per-tick", TRANSFERS_PER_TICK, 1)
            && let Some(group) = self.leaders.to_rebalance.pop_first()
        {
            if self.successor(group).is_some() {
                self.leaders.waiting.insert(group, self.groups[&group].applied);
            }
        }
        for (group, commit) in std::mem::take(&mut self.leaders.waiting) {
            let Some((to, status)) = self.successor(group).zip(self.status(group)) else {
                continue;
            };
            // Transfer only to a member that has caught up, because writes are blocked until it has
            // the whole log.
            if status.progress.iter().any(|peer| peer.id == to && peer.matched >= commit) {
                self.host.step(group, Input::Transfer(to));
            } else {
                self.leaders.waiting.insert(group, status.commit);
            }
        }
        self.forward_buffered();
    }

    pub(super) fn review_leaders(&mut self) {
        let leads =
            |group: &&GroupId| self.groups.peek(**group, |entry| entry.leads()) == Some(true);
        self.leaders.to_rebalance.extend(self.groups.keys().filter(leads));
    }

    /// Returns the member to which this member should transfer leadership of a non-root group, if
    /// any.
    fn successor(&self, group: GroupId) -> Option<NodeId> {
        let entry = self.groups.get(&group).filter(|_| group != GroupId::ROOT)?;
        let is_well = entry.leads() && entry.alarms.is_empty() && !self.is_changing(group);
        let to = self.root.catalogue.leader_among(group, &entry.conf.voters)?;
        let is_there =
            self.host.silence.is_present(to) && !self.leaders.returned_ms.contains_key(&to);
        (is_well && is_there && !self.is_leaving()).then_some(to)
    }

    /// Returns whether forwarded proposals must be buffered because Raft would drop them now.
    pub(super) fn must_buffer_proposals(&self, group: GroupId) -> bool {
        (group != GroupId::ROOT || self.disk.is_full)
            && self.host.replica(group).is_some_and(|replica| {
                replica.leads_from().is_none() || replica.is_transferring_leadership()
            })
    }

    pub(super) fn buffer_proposals(&mut self, group: GroupId, data: Vec<Bytes>) {
        for data in data {
            if self.has_accepting_leader(group) {
                self.forward(group, data);
            } else if self.leaders.buffered_bytes
                < buggify::limit("transfer-buffer", BUFFERED_BYTES_MAX, 512)
            {
                self.leaders.buffered_bytes += data.len() + BUFFERED_OVERHEAD_BYTES;
                self.leaders.buffered.push_back((group, data, self.now_ms));
            }
        }
    }

    /// Proposes the buffered proposals of each group that has a leader again. Drops any proposal
    /// that has been buffered for two election timeouts, because a leadership transfer does not
    /// take that long.
    pub(super) fn forward_buffered(&mut self) {
        for (group, data, since_ms) in std::mem::take(&mut self.leaders.buffered) {
            let is_fresh = self.now_ms < since_ms + 2 * self.config.election_ms();
            if is_fresh && !self.has_accepting_leader(group) {
                self.leaders.buffered.push_back((group, data, since_ms));
                continue;
            }
            self.leaders.buffered_bytes -= data.len() + BUFFERED_OVERHEAD_BYTES;
            if is_fresh {
                self.forward(group, data);
            }
        }
    }

    fn has_accepting_leader(&self, group: GroupId) -> bool {
        self.host.replica(group).is_some_and(|replica| {
            !replica.leader().is_none() && !replica.is_transferring_leadership()
        })
    }

    fn forward(&mut self, group: GroupId, data: Bytes) {
        self.group_mut(group).outgoing.push(data);
        self.groups_to_flush.insert(group);
    }
}
