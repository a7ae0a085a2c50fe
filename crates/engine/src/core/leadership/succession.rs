//! Decides who should lead a group. The first rule that applies wins:
//!
//! 1. An operator's request is followed.
//! 2. A transfer that is in progress may finish.
//! 3. An unfit leader hands over to the best voter that is available.
//! 4. A leader yields to a voter of a higher rank. Among equals, non-root groups are spread by
//!    `Catalogue::leader_among`. Both are optional, so they wait while an operator's choice holds,
//!    and for a voter that has just returned, keeps losing the leadership or is not caught up.
//!
//! Rule 4 applies only in a review: after a member has returned, replicas have moved, or a member has
//! been drained or undrained, and regularly while a voter outranks the leader. Otherwise leadership
//! stays where an election put it.

use super::Leadership;
use super::candidacies::Rank;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::core::target_conf::is_changing;
use crate::types::transfer::{TransferDelay, TransferReason};
use crate::types::{AlarmKind, NodeId};
use quorate_raft::{PeerState, PeerStatus};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A peer sends something on every tick. An optional transfer waits for one that has been silent for
/// longer than this, because a transfer that fails blocks writes for an election timeout.
const SILENT_TICKS_MAX: u32 = 2;

/// What `Leadership` needs to know about one group from the other parts.
#[derive(Debug)]
pub struct Situation<'a> {
    pub group: &'a GroupState,
    pub occasion: Occasion,
    /// The replicas whose data differs, or may differ, from the majority's.
    pub suspects: &'a [NodeId],
    /// The replicas of which that is not known yet.
    pub unchecked: Vec<NodeId>,
}

#[derive(Debug)]
pub enum Occasion {
    Request(NodeId),
    Unfit(Unfit),
    Review,
}

/// A report that this member should not lead a group. It is repeated for as long as it holds.
#[derive(Debug)]
pub struct Unfit {
    reason: TransferReason,
    /// The only voters whose leadership would help. `None` stands for all.
    successors: Option<BTreeSet<NodeId>>,
}

impl Unfit {
    pub fn because(reason: TransferReason) -> Unfit {
        Unfit { reason, successors: None }
    }

    pub fn in_favour_of(self, successors: impl IntoIterator<Item = NodeId>) -> Unfit {
        Unfit { successors: Some(successors.into_iter().collect()), ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// No other member should lead, or none can.
    Stay,
    /// Too early to say.
    Wait,
    Postpone {
        to: NodeId,
        until_ms: u64,
        delay: TransferDelay,
    },
    Transfer {
        to: NodeId,
        reason: TransferReason,
    },
}

impl Leadership {
    pub(super) fn choose(&self, facts: &Facts, situation: &Situation) -> Choice {
        let group = situation.group.id();
        if !situation.group.leads() {
            return Choice::Stay;
        }

        // Looking at the replica of a quiesced group would load it into memory.
        let is_under_way = facts.host.is_awake(group)
            && facts.replica(group).is_transferring_leadership()
            && self.candidacies.may_succeed(facts, group, facts.replica(group).status().transferee);

        match &situation.occasion {
            &Occasion::Request(to) if to == facts.node() => Choice::Stay,
            &Occasion::Request(to) => Choice::Transfer { to, reason: TransferReason::Requested },
            _ if is_under_way => Choice::Wait,
            Occasion::Unfit(unfit) => self.replace_unfit_leader(facts, situation, unfit),
            Occasion::Review => self.yield_to_preferred(facts, situation),
        }
    }

    fn replace_unfit_leader(&self, facts: &Facts, situation: &Situation, unfit: &Unfit) -> Choice {
        let group = situation.group;
        let status = facts.replica(group.id()).status();
        let now_ms = facts.now_ms;

        // A member that stops has no time for pauses. Nor is a pause of use if the writes are already
        // blocked, by a transfer to a member that has gone.
        let is_stopping = unfit.reason == TransferReason::Stopping;
        let may_pause = !is_stopping && status.transferee.is_none();
        if may_pause && now_ms < self.transfers.paused_until_ms(group.id()) {
            return Choice::Wait;
        }

        // An operator waits for these two, so any voter is better than none.
        let is_awaited = is_stopping || unfit.reason == TransferReason::Leaving;
        let is_suspect = |id: NodeId| {
            situation.suspects.contains(&id) || group.has_alarm_for(id, AlarmKind::Corrupt)
        };
        let keeps_losing = |id| now_ms < self.history.waits_until_ms(facts, group, id);
        let recent_failures = |id| {
            let is_recent = now_ms < self.transfers.retry_at_ms(group.id(), id);
            if is_recent { self.transfers.attempts(group.id(), id) } else { 0 }
        };
        // Two suspects must not pass the group back and forth without a pause.
        let is_new_leader = now_ms < group.led_since_ms + facts.config.healthy_ms;
        let is_worth_trying = |id| recent_failures(id) == 0 && !(is_suspect(id) && is_new_leader);

        // Each quorum check makes all followers inactive until they have replied again.
        let ticks_since_check = facts.replica(group.id()).leader_silent_ticks().unwrap_or(0);
        let expects_replies = ticks_since_check < facts.config.election_ticks / 2;
        let is_available = |peer: &&PeerStatus| {
            !peer.learner
                && (peer.active || expects_replies && facts.is_present(peer.id))
                && self.candidacies.may_succeed(facts, group.id(), peer.id)
                && unfit.successors.as_ref().is_none_or(|only| only.contains(&peer.id))
                && (is_awaited || is_worth_trying(peer.id))
        };

        // From the most to the least important. Writes pause until the target has the whole log, so
        // that counts for more than its rank.
        let merit = |peer: &&PeerStatus| {
            let is_streaming = peer.state == PeerState::Replicate && peer.next > status.commit;
            let rank = self.candidacies.rank(facts, group.id(), peer.id);
            (
                Reverse(recent_failures(peer.id)),
                !is_suspect(peer.id),
                is_streaming,
                rank > Rank::Tiebreaker,
                peer.active,
                !keeps_losing(peer.id),
                is_streaming.then_some(rank),
                peer.matched,
                peer.id,
            )
        };
        match status.progress.iter().filter(is_available).max_by_key(merit) {
            Some(best) if best.active => Choice::Transfer { to: best.id, reason: unfit.reason },
            Some(_) => Choice::Wait,
            None => Choice::Stay,
        }
    }

    fn yield_to_preferred(&self, facts: &Facts, situation: &Situation) -> Choice {
        let group = situation.group;

        // A change of the configuration chooses its own successor.
        if is_changing(&facts.cluster, group) {
            return Choice::Stay;
        }

        // A tiebreaker serves no clients, so even a member that may soon fail again is better. But one
        // that keeps standing still cannot finish an election.
        let is_tiebreaker = self.candidacies.own_rank(facts, group.id()) == Rank::Tiebreaker;
        let is_healthy = |id: NodeId| {
            facts.host.silence.is_present(id)
                && (is_tiebreaker || !facts.peers.has_just_returned(id))
                && !facts.peers.has_just_stood_still(id)
                && !facts.verdicts.hung_peers.contains(&id)
                && !situation.suspects.contains(&id)
                && group.alarms.iter().all(|(member, _)| *member != id)
        };
        let Some((favourite, _)) = self.preferred_voter(facts, group, is_healthy) else {
            return Choice::Stay;
        };

        // While the favourite has to wait, the next best may still be better than this member.
        let is_due = |id| is_healthy(id) && facts.now_ms >= self.delay(facts, group, id).0;
        let Some((to, reason)) = self.preferred_voter(facts, group, is_due) else {
            let (until_ms, delay) = self.delay(facts, group, favourite);
            return Choice::Postpone { to: favourite, until_ms, delay };
        };

        // Writes are blocked until the successor has the whole log.
        let status = facts.replica(group.id()).status();
        let needed = self.transfers.index_to_reach(group.id()).unwrap_or(status.commit);
        let is_caught_up = status.progress.iter().any(|it| it.id == to && it.matched >= needed);
        let is_silent = facts.host.silence.ticks(to) > SILENT_TICKS_MAX;
        if !is_caught_up || is_silent || situation.unchecked.contains(&to) {
            return Choice::Wait;
        }
        Choice::Transfer { to, reason }
    }

    /// Returns the voter that should lead instead of this member, among those that are ready.
    fn preferred_voter(
        &self,
        facts: &Facts,
        group: &GroupState,
        is_ready: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, TransferReason)> {
        let rank = |id: NodeId| self.candidacies.rank(facts, group.id(), id);
        let voters = || group.conf.voters.iter().copied();
        let best_voter = voters().filter(|id| is_ready(*id)).max_by_key(|id| rank(*id))?;
        let best_rank = rank(best_voter);

        // Find whose turn it is within that rank. An absent or drained voter keeps its place in the
        // rotation, so that no other group moves.
        let has_place = |id: &NodeId| rank(*id) == best_rank || rank(*id) == Rank::Drained;
        let rotation = Vec::from_iter(voters().filter(has_place));
        let in_turn = facts.cluster.catalogue.leader_among(group.id(), &rotation);
        let in_turn = in_turn.filter(|id| is_ready(*id));

        let own_rank = self.candidacies.own_rank(facts, group.id());
        if best_rank > own_rank {
            let is_drained = own_rank == Rank::Drained;
            let reason =
                if is_drained { TransferReason::Drained } else { TransferReason::Priority };
            return Some((in_turn.unwrap_or(best_voter), reason));
        }

        // Among equals, a transfer only spreads the load of healthy non-root groups.
        let is_spread = !group.is_root() && group.alarms.is_empty() && own_rank > Rank::Drained;
        if is_spread && best_rank == own_rank {
            return Some((in_turn?, TransferReason::Balance));
        }
        None
    }

    /// Returns until when an optional transfer to `member` is put off, and why.
    fn delay(&self, facts: &Facts, group: &GroupState, member: NodeId) -> (u64, TransferDelay) {
        // Draining is an operator's wish too, and it waits until the member leads nothing.
        let is_drained = self.candidacies.own_rank(facts, group.id()) == Rank::Drained;
        let held_until_ms = if is_drained { 0 } else { self.history.held_until_ms(facts, group) };

        let delays = [
            (self.transfers.paused_until_ms(group.id()), TransferDelay::FailedAttempt),
            (self.transfers.retry_at_ms(group.id(), member), TransferDelay::FailedAttempt),
            (self.history.waits_until_ms(facts, group, member), TransferDelay::RepeatedLosses),
            (held_until_ms, TransferDelay::Hold),
        ];
        delays.into_iter().max_by_key(|(until_ms, _)| *until_ms).expect("there are several")
    }
}
