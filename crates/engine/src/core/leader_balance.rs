//! Moves leadership to a group's preferred leader.
//!
//! A leader always yields to a voter of a higher priority. Among equals, non-root groups are spread
//! by `Catalogue::leader_among`: when a member becomes reachable again, after the group's replicas
//! have moved, and when a member starts or stops being drained. Otherwise leadership stays where an
//! election or an operator put it.

use super::Core;
use super::succession::Rank;
use crate::StateMachine;
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::Input;
use quorate_raft::buggify;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of groups considered for a leadership transfer per tick.
const TRANSFERS_PER_TICK: usize = 64;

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
    /// When to look again for voters of a higher priority.
    review_at_ms: u64,
}

impl<M: StateMachine> Core<M> {
    pub(super) fn tick_leaders(&mut self) {
        let is_healthy =
            |_: &NodeId, since: &mut u64| self.now_ms >= *since + self.config.healthy_ms;
        if self.leaders.returned_ms.extract_if(.., is_healthy).count() > 0 {
            self.review_leaders();
            self.trim_again();
        }
        if self.now_ms >= self.leaders.review_at_ms && self.succession.may_have_preferred_peer() {
            // A failed transfer pauses the writes for an election timeout.
            let pause_ms = self.config.healthy_ms.max(5 * self.config.election_ms());
            self.leaders.review_at_ms = self.now_ms + pause_ms;
            let outranked = Vec::from_iter(self.group_ids().filter(|it| self.is_outranked(*it)));
            self.leaders.to_rebalance.extend(outranked);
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
    }

    pub(super) fn review_leaders(&mut self) {
        let leads =
            |group: &&GroupId| self.groups.peek(**group, |entry| entry.leads()) == Some(true);
        self.leaders.to_rebalance.extend(self.groups.keys().filter(leads));
    }

    /// A full disk and damage have their own transfers, so they do not lower this member's own rank.
    fn own_rank(&self, group: GroupId) -> Rank {
        self.rank_with(group, self.config.node, self.succession.priority())
    }

    /// Returns whether this member leads the group, although a connected voter has a higher rank.
    pub(super) fn is_outranked(&self, group: GroupId) -> bool {
        let is_better =
            |id: &NodeId| !self.peers.is_down(*id) && self.rank(group, *id) > self.own_rank(group);
        self.groups.peek(group, |entry| entry.leads() && entry.conf.voters.iter().any(is_better))
            == Some(true)
    }

    /// Returns the member to which this member should transfer the group's leadership, if any.
    fn successor(&self, group: GroupId) -> Option<NodeId> {
        let entry = self.groups.get(&group).filter(|entry| entry.leads())?;
        if self.is_changing(group) || self.is_leaving() || self.shutdown.hands_over() {
            return None;
        }
        let (own, voters) = (self.own_rank(group), || entry.conf.voters.iter().copied());
        let is_ready = |id: &NodeId| {
            self.host.silence.is_present(*id)
                && (own == Rank::Tiebreaker || !self.leaders.returned_ms.contains_key(id))
                && entry.alarms.iter().all(|(member, _)| member != id)
        };
        let fallback = voters().filter(is_ready).max_by_key(|id| self.rank(group, *id))?;
        let best = self.rank(group, fallback);
        // An absent or drained voter keeps its place in the rotation, so that no other group moves.
        let has_place = |id: &NodeId| [best, Rank::Drained].contains(&self.rank(group, *id));
        let rotation = Vec::from_iter(voters().filter(has_place));
        let preferred = self.root.catalogue.leader_among(group, &rotation).filter(is_ready);
        let is_spread = group != GroupId::ROOT && entry.alarms.is_empty() && own > Rank::Drained;
        match best > own {
            true => preferred.or(Some(fallback)),
            false => preferred.filter(|_| best == own && is_spread),
        }
    }
}
