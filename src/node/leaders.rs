//! Leadership of the further groups goes to whose turn it is (`Catalogue::leader_among`): when that member is back,
//! after a move, and when a member is drained or ceases to be. Otherwise it stays where an election or an operator has
//! put it.
//!
//! No client pays for that: what followers pass on while leadership changes hands is kept for the next leader.

use super::core::Core;
use crate::raft::Input;
use crate::types::{GroupId, LogIndex, NodeId};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Groups that are looked at with one tick.
const GIVEN_PER_TICK: usize = 64;
const KEPT_BYTES_MAX: usize = 16 << 20;
/// What a proposal costs besides its bytes.
const KEPT_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Leaders {
    /// When members were heard again, until they count as healthy.
    pub back_ms: BTreeMap<NodeId, u64>,
    pub to_give_back: BTreeSet<GroupId>,
    /// Those that wait for their successor to catch up: what was committed a tick ago.
    waiting: BTreeMap<GroupId, LogIndex>,
    /// Followers' proposals, with the time at which they came.
    kept: VecDeque<(GroupId, Bytes, u64)>,
    kept_bytes: usize,
}

impl Core {
    pub(super) fn tick_leaders(&mut self) {
        let is_healthy =
            |_: &NodeId, since: &mut u64| self.now_ms >= *since + self.config.healthy_ms;
        if self.leaders.back_ms.extract_if(.., is_healthy).count() > 0 {
            self.review_leaders();
            self.trim_again();
        }
        while self.leaders.waiting.len() < GIVEN_PER_TICK
            && let Some(group) = self.leaders.to_give_back.pop_first()
        {
            if self.successor(group).is_some() {
                self.leaders.waiting.insert(group, self.groups[&group].applied);
            }
        }
        for (group, commit) in std::mem::take(&mut self.leaders.waiting) {
            let Some((to, status)) = self.successor(group).zip(self.status(group)) else {
                continue;
            };
            // Writes wait until the successor has everything.
            if status.progress.iter().any(|peer| peer.id == to && peer.matched >= commit) {
                self.host.step(group, Input::Transfer(to));
            } else {
                self.leaders.waiting.insert(group, status.commit);
            }
        }
        self.pass_on_kept();
    }

    pub(super) fn review_leaders(&mut self) {
        let leads =
            |group: &&GroupId| self.groups.peek(**group, |entry| entry.leads()) == Some(true);
        self.leaders.to_give_back.extend(self.groups.keys().filter(leads));
    }

    /// Who should lead a further group in this member's place.
    fn successor(&self, group: GroupId) -> Option<NodeId> {
        let entry = self.groups.get(&group).filter(|_| group != GroupId::ROOT)?;
        let is_well = entry.leads() && entry.alarms.is_empty() && !self.is_changing(group);
        let to = self.root.catalogue.leader_among(group, &entry.conf.voters)?;
        let is_there = self.host.silence.is_present(to) && !self.leaders.back_ms.contains_key(&to);
        (is_well && is_there && !self.is_leaving()).then_some(to)
    }

    /// Whether raft would lose what a follower of the group passes on now.
    pub(super) fn keeps_proposals(&self, group: GroupId) -> bool {
        (group != GroupId::ROOT || self.disk.is_full)
            && self
                .host
                .replica(group)
                .is_some_and(|it| it.leads_from().is_none() || it.hands_over())
    }

    pub(super) fn keep_proposals(&mut self, group: GroupId, data: Vec<Bytes>) {
        for data in data {
            if self.has_taker(group) {
                self.pass_on(group, data);
            } else if self.leaders.kept_bytes < KEPT_BYTES_MAX {
                self.leaders.kept_bytes += data.len() + KEPT_OVERHEAD_BYTES;
                self.leaders.kept.push_back((group, data, self.now_ms));
            }
        }
    }

    /// To the leaders that there are by now. After two election timeouts it was no hand-over.
    pub(super) fn pass_on_kept(&mut self) {
        for (group, data, since_ms) in std::mem::take(&mut self.leaders.kept) {
            let is_fresh = self.now_ms < since_ms + 2 * self.config.election_ms();
            if is_fresh && !self.has_taker(group) {
                self.leaders.kept.push_back((group, data, since_ms));
                continue;
            }
            self.leaders.kept_bytes -= data.len() + KEPT_OVERHEAD_BYTES;
            if is_fresh {
                self.pass_on(group, data);
            }
        }
    }

    fn has_taker(&self, group: GroupId) -> bool {
        self.host.replica(group).is_some_and(|it| !it.leader().is_none() && !it.hands_over())
    }

    fn pass_on(&mut self, group: GroupId, data: Bytes) {
        self.group_mut(group).outgoing.push(data);
        self.asking.insert(group);
    }
}
