//! Moves leadership to a group's preferred leader.
//!
//! A leader always yields to a voter of a higher priority. Among equals, non-root groups are spread
//! by `Catalogue::leader_among`: when a member becomes reachable again, after the group's replicas
//! have moved, and when a member starts or stops being drained. Otherwise leadership stays where an
//! election or an operator put it.

use super::candidacies::{Candidacies, Rank};
use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::core::target_conf::is_changing;
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::{Input, PeerState, PeerStatus, Role, buggify};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of groups considered for a leadership transfer per tick.
const TRANSFERS_PER_TICK: usize = 64;

#[derive(Debug, Default)]
pub struct Transfers {
    to_rebalance: BTreeSet<GroupId>,
    /// Groups whose leadership transfer waits for the preferred leader to catch up. Each maps to
    /// the index that the preferred leader must reach: the commit index one tick ago.
    waiting: BTreeMap<GroupId, LogIndex>,
    /// When to look again for voters of a higher priority.
    review_at_ms: u64,
}

impl Transfers {
    pub fn rebalance(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        self.to_rebalance.extend(groups);
    }

    /// Returns whether it is time to look for groups that have a voter of a higher priority.
    pub fn take_review(&mut self, facts: &Facts, candidacies: &Candidacies) -> bool {
        let is_due = facts.now_ms >= self.review_at_ms && candidacies.may_have_preferred_peer();
        if is_due {
            // A failed transfer pauses the writes for an election timeout.
            self.review_at_ms = facts.now_ms + facts.config.healthy_ms.max(5 * facts.election_ms());
        }
        is_due
    }

    /// Moves the groups to their preferred leaders. `successor` also returns a group's applied index.
    pub fn tick(
        &mut self,
        facts: &Facts,
        successor: impl Fn(GroupId) -> Option<(NodeId, LogIndex)>,
        out: &mut Decisions,
    ) {
        while self.waiting.len() < buggify::limit("transfers-per-tick", TRANSFERS_PER_TICK, 1)
            && let Some(group) = self.to_rebalance.pop_first()
        {
            if let Some((_, applied)) = successor(group) {
                self.waiting.insert(group, applied);
            }
        }

        for (group, commit) in std::mem::take(&mut self.waiting) {
            let Some(((to, _), status)) = successor(group).zip(facts.status(group)) else {
                continue;
            };
            // Writes are blocked until the successor has the whole log.
            if status.progress.iter().any(|peer| peer.id == to && peer.matched >= commit) {
                out.step(group, Input::Transfer(to));
            } else {
                self.waiting.insert(group, status.commit);
            }
        }
    }
}

impl Candidacies {
    /// A full disk and damage have their own transfers, so they do not lower this member's own rank.
    fn own_rank(&self, facts: &Facts, group: GroupId) -> Rank {
        Rank::of(facts, group, facts.node(), self.priority())
    }

    /// Returns whether this member leads the group, although a connected voter has a higher rank.
    pub fn is_outranked(&self, facts: &Facts, group: &GroupState) -> bool {
        let own = self.own_rank(facts, group.id());
        let is_better =
            |id: &NodeId| !facts.peers.is_down(*id) && self.rank(facts, group.id(), *id) > own;
        group.leads() && group.conf.voters.iter().any(is_better)
    }

    /// Returns the member to which this member should transfer the group's leadership, if any.
    pub fn successor(&self, facts: &Facts, group: &GroupState) -> Option<NodeId> {
        if !group.leads() || is_changing(&facts.cluster, group) {
            return None;
        }
        let own = self.own_rank(facts, group.id());
        let rank = |id: &NodeId| self.rank(facts, group.id(), *id);
        let voters = || group.conf.voters.iter().copied();
        let is_ready = |id: &NodeId| {
            facts.host.silence.is_present(*id)
                && (own == Rank::Tiebreaker || !facts.peers.has_just_returned(*id))
                && group.alarms.iter().all(|(member, _)| member != id)
        };
        let fallback = voters().filter(is_ready).max_by_key(rank)?;
        let best = rank(&fallback);

        // An absent or drained voter keeps its place in the rotation, so that no other group moves.
        let rotation =
            Vec::from_iter(voters().filter(|id| [best, Rank::Drained].contains(&rank(id))));
        let preferred =
            facts.cluster.catalogue.leader_among(group.id(), &rotation).filter(is_ready);
        if best > own {
            return preferred.or(Some(fallback));
        }
        let is_spread = !group.is_root() && group.alarms.is_empty() && own > Rank::Drained;
        preferred.filter(|_| best == own && is_spread)
    }

    /// Transfers leadership to the best active voter that `may` accepts. Does nothing
    /// unless this member leads and no transfer to a running member is in progress.
    pub fn transfer_to_best(
        &self,
        facts: &Facts,
        group: GroupId,
        may: impl Fn(NodeId) -> bool,
        out: &mut Decisions,
    ) {
        let Some(status) = facts.status(group) else { return };
        let is_under_way =
            !status.transferee.is_none() && self.may_succeed(facts, group, status.transferee);
        if status.role != Role::Leader || is_under_way {
            return;
        }
        let fit = status.progress.iter().filter(|p| {
            p.active && !p.learner && may(p.id) && self.may_succeed(facts, group, p.id)
        });
        // Writes pause until the target has the whole log, so that counts more than its rank.
        let rank = |p: &PeerStatus| {
            (p.state == PeerState::Replicate && p.next > status.commit)
                .then(|| self.rank(facts, group, p.id))
        };
        if let Some(best) = fit.max_by_key(|p| (rank(p), p.matched, p.id)) {
            out.step(group, Input::Transfer(best.id));
        }
    }
}
