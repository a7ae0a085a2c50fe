//! Remembers who has lost a group's leadership, and whom an operator has chosen to lead it.
//!
//! Each change of leader pauses the writes and restarts the application's timers, such as those of
//! leases. If a member that keeps failing always got the leadership back after the same time, a longer
//! timer would never run out. So its wait doubles with each loss, without a limit.
//!
//! The wait still stays in proportion to the trouble, because a loss counts only if the previous wait
//! has run out. A burst of elections that lasts a minute thus causes a wait of at most two.
//!
//! Every member keeps this history for itself, in memory, because any of them may lead next.

use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::{GroupId, NodeId, Term};
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// How long a leader that an operator has chosen yields neither to a priority nor for balance.
const HOLD_MS: u64 = 10 * 60_000;

/// A member that has led for this long without interruption is rid of its earlier losses.
const PROVEN_MS: u64 = 24 * 3_600_000;

/// A healthy leader that makes way for another has not failed, and gets only one point. That still stops
/// members with different views of each other from passing a group around for ever.
const POINTS_PER_LOSS: u32 = 4;

#[derive(Debug, Default)]
pub struct History {
    /// The last leader of each group that has none at the moment.
    vacated_by: BTreeMap<GroupId, NodeId>,
    /// The term of each leader that is handing its group over.
    transferred_in: BTreeMap<GroupId, Term>,
    losses: BTreeMap<(GroupId, NodeId), Losses>,
    /// When an operator has last asked for each member as a group's leader. Of two requests at the same
    /// time, either may succeed, so one does not replace the other.
    asked_ms: BTreeMap<(GroupId, NodeId), u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Losses {
    points: u32,
    latest_ms: u64,
}

impl Losses {
    /// A single loss costs nothing, because every restart causes one.
    fn wait_ms(self, facts: &Facts) -> u64 {
        match self.points / POINTS_PER_LOSS {
            0 | 1 => 0,
            count => facts.config.healthy_ms.saturating_mul(2u64.saturating_pow(count - 1)),
        }
    }
}

impl History {
    pub fn on_chosen(&mut self, now_ms: u64, group: GroupId, member: NodeId) {
        self.asked_ms.insert((group, member), now_ms);
    }

    /// Returns the time of the request that has made or kept `member` the leader, which it has been since
    /// `since_ms`.
    fn chosen_ms(
        &self,
        facts: &Facts,
        group: GroupId,
        member: NodeId,
        since_ms: u64,
    ) -> Option<u64> {
        let asked_ms = *self.asked_ms.get(&(group, member))?;

        // A member that has taken over only after the request had timed out was simply elected.
        (since_ms <= asked_ms + facts.config.request_ms()).then_some(asked_ms)
    }

    /// Returns until when an operator's choice of this leader holds, or 0 if there was none.
    pub fn held_until_ms(&self, facts: &Facts, group: &GroupState) -> u64 {
        let chosen_ms = self.chosen_ms(facts, group.id(), facts.node(), group.led_since_ms);
        chosen_ms.map_or(0, |at_ms| at_ms + buggify::limit("leader-hold", HOLD_MS, 2_000))
    }

    /// Records that the leader of `term` is handing the group over.
    pub fn on_transfer(&mut self, group: GroupId, term: Term) {
        self.transferred_in.insert(group, term);
    }

    /// `is_fit` returns whether a member has announced that it is able to lead.
    pub(super) fn on_leader_changed(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        before: NodeId,
        is_fit: impl Fn(NodeId) -> bool,
    ) {
        // The member has lost nothing until another one is elected. This follower may merely be cut off.
        if !group.has_leader() {
            self.vacated_by.insert(group.id(), before);
            return;
        }

        let loser = self.vacated_by.remove(&group.id()).unwrap_or(before);
        let is_transfer = self.transferred_in.remove(&group.id()) == Some(group.soft.term.prev());
        let is_requested =
            self.chosen_ms(facts, group.id(), group.leader(), facts.now_ms).is_some();
        if loser.is_none() || loser == group.leader() || is_requested {
            return;
        }
        let points = if is_transfer && is_fit(loser) { 1 } else { POINTS_PER_LOSS };

        let losses = self.losses.entry((group.id(), loser)).or_default();
        if facts.now_ms >= group.led_since_ms + PROVEN_MS {
            *losses = Losses::default();
        }
        if facts.now_ms - losses.latest_ms >= losses.wait_ms(facts) {
            *losses = Losses { points: losses.points + points, latest_ms: facts.now_ms };
        }
    }

    /// Returns until when `member` waits for the leadership because of its losses, or 0 if it need not.
    /// The present leader must have led, and `member` must have been present, throughout the wait.
    pub fn waits_until_ms(&self, facts: &Facts, group: &GroupState, member: NodeId) -> u64 {
        let wait_ms = self.losses.get(&(group.id(), member)).map_or(0, |it| it.wait_ms(facts));
        if wait_ms == 0 {
            return 0;
        }

        let since_ms = group.led_since_ms.max(facts.peers.last_return_ms(member));
        since_ms.saturating_add(wait_ms)
    }

    pub fn forget(&mut self, group: GroupId) {
        self.vacated_by.remove(&group);
        self.transferred_in.remove(&group);

        let of_group = (group, NodeId::NONE)..=(group, NodeId(u64::MAX));
        self.asked_ms.extract_if(of_group.clone(), |_, _| true).for_each(drop);
        self.losses.extract_if(of_group, |_, _| true).for_each(drop);
    }
}
