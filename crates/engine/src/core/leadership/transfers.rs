//! Begins leadership transfers, spaces their attempts, and schedules the reviews of the leaders.
//!
//! A transfer blocks the group's writes until it succeeds, or for an election timeout. A success ends
//! this member's term, and with it all that is kept here. So every attempt on record has failed, or is
//! still in progress.

use super::candidacies::Candidacies;
use crate::core::config::SCAN_MS;
use crate::core::decision::Decisions;
use crate::core::events::Event;
use crate::core::facts::Facts;
use crate::types::transfer::{TransferDelay, TransferReason};
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::{Input, buggify};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of optional transfers that begin in one tick, or wait for their targets.
const TRANSFERS_PER_TICK: usize = 64;

/// The election timeouts from the first attempt with a voter to the second. The interval then doubles,
/// up to the maximum.
const RETRY_ELECTIONS: u64 = 5;
const RETRY_ELECTIONS_MAX: u64 = 80;

#[derive(Debug, Default)]
pub struct Transfers {
    to_review: BTreeSet<GroupId>,
    /// The groups that are reviewed on every tick, usually until a voter has caught up.
    waiting: BTreeMap<GroupId, Target>,
    /// When to review each group whose transfer has been put off.
    postponed: BTreeMap<GroupId, u64>,
    /// When to look again for voters of a higher priority.
    review_at_ms: u64,
    begun_in_tick: usize,
    attempts: BTreeMap<GroupId, Attempts>,
}

/// The commit index at a recent time. A voter that has reached it counts as caught up.
#[derive(Clone, Copy, Debug)]
struct Target {
    index: LogIndex,
    set_ms: u64,
}

#[derive(Debug, Default)]
struct Attempts {
    paused_until_ms: u64,
    /// How often each voter has been tried, and when it may be tried again.
    voters: BTreeMap<NodeId, (u32, u64)>,
}

impl Transfers {
    /// Begins a transfer. No other code does.
    pub(super) fn begin(
        &mut self,
        facts: &Facts,
        group: GroupId,
        to: NodeId,
        reason: TransferReason,
        out: &mut Decisions,
    ) {
        self.end_review(group);
        self.begun_in_tick += 1;
        if reason != TransferReason::Requested {
            self.record_attempt(facts, group, to);
        }

        out.report(Event::LeaderTransferBegun { group, to, reason });
        out.step(group, Input::Transfer(to));
    }

    fn record_attempt(&mut self, facts: &Facts, group: GroupId, to: NodeId) {
        // Let some proposals through between two transfers.
        let attempts = self.attempts.entry(group).or_default();
        attempts.paused_until_ms = facts.now_ms + facts.election_ms() + SCAN_MS / 2;

        let (count, retry_at_ms) = attempts.voters.entry(to).or_default();
        let elections = RETRY_ELECTIONS.saturating_mul(2u64.saturating_pow(*count));
        *retry_at_ms = facts.now_ms + elections.min(RETRY_ELECTIONS_MAX) * facts.election_ms();
        *count = count.saturating_add(1);
    }

    fn attempts_with(&self, group: GroupId, voter: NodeId) -> Option<&(u32, u64)> {
        self.attempts.get(&group)?.voters.get(&voter)
    }

    /// Returns how often this member has tried to hand the group to `voter` in this term.
    pub(super) fn attempts(&self, group: GroupId, voter: NodeId) -> u32 {
        self.attempts_with(group, voter).map_or(0, |(count, _)| *count)
    }

    pub(super) fn retry_at_ms(&self, group: GroupId, voter: NodeId) -> u64 {
        self.attempts_with(group, voter).map_or(0, |(_, retry_at_ms)| *retry_at_ms)
    }

    pub(super) fn paused_until_ms(&self, group: GroupId) -> u64 {
        self.attempts.get(&group).map_or(0, |attempts| attempts.paused_until_ms)
    }

    /// Forgets a group that this member no longer leads.
    pub fn forget(&mut self, group: GroupId) {
        self.end_review(group);
        self.attempts.remove(&group);
    }

    pub fn queue_reviews(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        self.to_review.extend(groups);
    }

    /// Returns whether it is time to look for groups that have a voter of a higher priority.
    pub fn take_priority_review(&mut self, facts: &Facts, candidacies: &Candidacies) -> bool {
        let is_due = facts.now_ms >= self.review_at_ms && candidacies.may_have_preferred_peer();
        if is_due {
            self.review_at_ms = facts.now_ms + facts.config.healthy_ms.max(5 * facts.election_ms());
        }
        is_due
    }

    /// Begins a tick, and returns the groups that are reviewed on each. `next_to_review` has the others.
    pub fn tick(&mut self, now_ms: u64) -> Vec<GroupId> {
        self.begun_in_tick = 0;

        let due = self.postponed.extract_if(.., |_, until_ms| now_ms >= *until_ms);
        self.to_review.extend(due.map(|(group, _)| group));

        self.waiting.keys().copied().collect()
    }

    pub fn next_to_review(&mut self) -> Option<GroupId> {
        let limit = buggify::limit("transfers-per-tick", TRANSFERS_PER_TICK, 1);
        if self.begun_in_tick + self.waiting.len() >= limit {
            return None;
        }
        self.to_review.pop_first()
    }

    #[cfg(any(test, feature = "inside"))]
    pub fn is_waiting(&self, group: GroupId) -> bool {
        self.waiting.contains_key(&group) || self.to_review.contains(&group)
    }

    /// Returns the index that a successor must have reached, if the group has been waiting for one.
    pub(super) fn index_to_reach(&self, group: GroupId) -> Option<LogIndex> {
        self.waiting.get(&group).map(|target| target.index)
    }

    pub(super) fn review_on_next_tick(&mut self, facts: &Facts, group: GroupId) {
        self.postponed.remove(&group);

        // Under steady writes, a distant voter never has the newest entries. If it gets them within half
        // an election timeout, it can also catch up before the transfer times out.
        let newest = Target { index: facts.replica(group).commit(), set_ms: facts.now_ms };
        let target = self.waiting.entry(group).or_insert(newest);
        if facts.now_ms >= target.set_ms + facts.election_ms() / 2 {
            *target = newest;
        }
    }

    pub(super) fn postpone(
        &mut self,
        facts: &Facts,
        group: GroupId,
        to: NodeId,
        (until_ms, delay): (u64, TransferDelay),
        out: &mut Decisions,
    ) {
        self.waiting.remove(&group);

        let is_news = self.postponed.insert(group, until_ms) != Some(until_ms);
        if is_news {
            let for_ms = until_ms - facts.now_ms;
            out.report(Event::LeaderTransferPostponed { group, to, for_ms, delay });
        }
    }

    pub fn end_review(&mut self, group: GroupId) {
        self.waiting.remove(&group);
        self.postponed.remove(&group);
    }
}
