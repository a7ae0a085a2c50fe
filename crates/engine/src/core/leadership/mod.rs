//! Who leads each group: when a leader counts as lost, who campaigns first, and to whom a leader hands
//! over.
//!
//! Every transfer takes the same way. The other parts only report that this member is `Unfit`.
//!
//! ```text
//!   an operator's request ──┐
//!   this member is unfit  ──┼──► Leadership::review ──► choose ──► Transfers::begin ──► Raft
//!   a review is due       ──┘                             ▲
//!                                         candidacies, history, earlier attempts
//! ```
//!
//! Start with `succession`, which has the rules.

mod candidacies;
mod elections;
mod history;
mod outages;
mod requests;
mod succession;
#[cfg(test)]
mod tests;
mod transfers;

pub use succession::{Occasion, Situation, Unfit};

use super::decision::Decisions;
use super::facts::Facts;
use super::group_state::GroupState;
use crate::types::{GroupId, NodeId};
use candidacies::Rank;
use succession::Choice;

#[derive(Debug, Default)]
pub struct Leadership {
    pub candidacies: candidacies::Candidacies,
    pub history: history::History,
    pub transfers: transfers::Transfers,
    pub requests: requests::Requests,
    pub outages: outages::Outages,
}

/// What a review has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// A transfer has begun, to a voter that has not been tried in this term.
    NewSuccessor,
    /// Nothing is decided yet, for example because a transfer is in progress.
    Pending,
    /// This member goes on leading, unless a voter that has failed to take over succeeds after all.
    KeepsLeading,
}

impl Leadership {
    /// Decides who should lead a group, and begins the transfer if that is another member.
    pub fn review(
        &mut self,
        facts: &Facts,
        situation: &Situation,
        out: &mut Decisions,
    ) -> Prospect {
        let group = situation.group.id();

        match self.choose(facts, situation) {
            Choice::Stay => {
                self.transfers.end_review(group);
                Prospect::KeepsLeading
            }
            Choice::Wait => {
                self.transfers.review_on_next_tick(facts, group);
                Prospect::Pending
            }
            Choice::Postpone { to, until_ms, delay } => {
                self.transfers.postpone(facts, group, to, (until_ms, delay), out);
                Prospect::KeepsLeading
            }
            Choice::Transfer { to, reason } => {
                let is_new = self.transfers.attempts(group, to) == 0;
                self.transfers.begin(facts, group, to, reason, out);
                if is_new { Prospect::NewSuccessor } else { Prospect::KeepsLeading }
            }
        }
    }

    /// Returns whether `member` is a voter that wants to lead, and has not kept losing the group. Its losses
    /// do not count while this member's disk holds up all writes, which is worse than another election.
    pub fn is_willing(&self, facts: &Facts, group: &GroupState, member: NodeId) -> bool {
        let is_waiting = facts.now_ms < self.history.waits_until_ms(facts, group, member);
        let is_blocked = facts.verdicts.blocking_disk.is_some();

        group.conf.voters.contains(&member)
            && self.candidacies.rank(facts, group.id(), member) > Rank::Tiebreaker
            && (!is_waiting || is_blocked)
    }

    /// Handles a change of the group's leader, which was `before`. `group.led_since_ms` must still be
    /// the time at which the last leader took over.
    pub fn on_leader_changed(&mut self, facts: &Facts, group: &GroupState, before: NodeId) {
        let is_fit = |id| self.candidacies.rank(facts, group.id(), id) > Rank::Tiebreaker;
        self.history.on_leader_changed(facts, group, before, is_fit);
    }

    /// Forgets a group that this member no longer hosts.
    pub fn forget(&mut self, group: GroupId) {
        self.history.forget(group);
        self.transfers.forget(group);
        self.outages.end(group);
    }
}
