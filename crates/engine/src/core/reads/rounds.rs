//! Numbers the read-index rounds of all groups, and notes which groups need one.

use super::Reads;
use crate::core::action::Token;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::GroupId;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeSet;

#[derive(Debug)]
pub(in crate::core) struct ReadRounds {
    next_context: u64,
    /// Groups with reads that have not been passed to Raft yet.
    due: BTreeSet<GroupId>,
    /// The reads and transfers that were cancelled since the last tick. Finding one means searching
    /// all, so they are removed together.
    cancelled: BTreeSet<Token>,
}

impl ReadRounds {
    /// Starts the numbering at a random value, so that a reply to a read-index round from before a
    /// restart matches no new round.
    pub fn new(origin: u64) -> ReadRounds {
        ReadRounds {
            next_context: Prng::stream(origin, "reads").next_u64(),
            due: BTreeSet::new(),
            cancelled: BTreeSet::new(),
        }
    }

    pub fn mark_due(&mut self, group: GroupId) {
        self.due.insert(group);
    }

    pub fn is_due(&self, group: GroupId) -> bool {
        self.due.contains(&group)
    }

    pub fn take_due(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.due)
    }

    /// Starts a round for the group's `reads` if they need one, and returns its context.
    pub fn start<R: PartialEq>(
        &mut self,
        now_ms: u64,
        group: GroupId,
        reads: &mut Reads<R>,
    ) -> Option<u64> {
        let context = self.next_context.max(1);
        let has_begun = reads.issue(now_ms, context);
        if has_begun {
            self.next_context = context.wrapping_add(1);
        }

        if reads.is_queued() {
            self.mark_due(group);
        }
        has_begun.then_some(context)
    }

    pub fn cancel(&mut self, token: Token) {
        self.cancelled.insert(token);
    }

    /// Notes that a client's read has ended, and returns whether the client still waits for it.
    pub fn end(&mut self, token: Token) -> bool {
        !self.cancelled.remove(&token)
    }

    pub fn take_cancelled(&mut self) -> BTreeSet<Token> {
        std::mem::take(&mut self.cancelled)
    }
}

/// See `Core::reads_alone`.
pub(in crate::core) fn needs_no_round(facts: &Facts, group: &GroupState) -> bool {
    let replica = facts.replica(group.id());
    replica.leads_alone()
        // A learner can apply an entry and answer its client before the leader has applied it.
        // So can a replica that was removed, for the entries committed until then.
        && group.conf.learners.is_empty()
        && group.applied >= group.commit_at_reconfiguration
        && replica.log_term(replica.commit()) == Some(replica.term())
        // The leader must also have applied an entry of its own term. Until then, it may not
        // have applied all entries that earlier leaders committed.
        && replica.log_term(group.applied) == Some(replica.term())
}
