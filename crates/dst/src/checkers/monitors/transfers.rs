//! Checks when a leader begins or puts off an optional transfer, against docs/concepts/failures.md.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::types::transfer::{TransferDelay, TransferReason};
use quorate_engine::types::{GroupId, NodeId, Term};
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// The longest interval between two attempts to hand a group to one voter, in election timeouts.
const RETRY_ELECTIONS_MAX: u64 = 80;

/// One iteration of the core of member `m`.
#[derive(Clone, Copy, Debug)]
pub struct Iteration {
    pub m: usize,
    pub node: NodeId,
    pub began_ms: u64,
    pub ended_ms: u64,
    pub healthy_ms: u64,
    pub election_ms: u64,
    pub request_ms: u64,
}

#[derive(Debug, Default)]
pub struct Transfers(BTreeMap<GroupId, Group>);

/// What one process has seen of one group.
#[derive(Debug, Default)]
struct Group {
    leader: NodeId,
    /// When the latest leader took over, at the earliest and at the latest.
    led_since_ms: (u64, u64),
    /// When an operator has last asked for each member as the leader.
    asked_ms: BTreeMap<NodeId, u64>,
    /// The same, for the requests that this member has certainly taken up.
    chosen_ms: BTreeMap<NodeId, u64>,
    /// The target of this member's latest optional transfer, until another member leads.
    offered_to: Option<NodeId>,
    /// Whether the present leader has the group from an optional transfer of this member.
    is_handed_back: bool,
    /// How often each member has got the group in that way, and has then lost it by itself.
    relapses: BTreeMap<NodeId, u32>,
    /// The latest term whose election is known to be the result of a transfer.
    transfer_term: Term,
    changes: u32,
    has_attempted: bool,
    postponed_until_ms: u64,
}

fn hold_ms() -> u64 {
    buggify::limit("leader-hold", 10 * 60_000, 2_000)
}

impl Transfers {
    /// Records an operator's request for `member`, which the core may yet refuse or drop.
    pub fn on_asked(&mut self, now_ms: u64, group: GroupId, member: NodeId) {
        self.0.entry(group).or_default().asked_ms.insert(member, now_ms);
    }

    pub fn on_chosen(&mut self, now_ms: u64, group: GroupId, member: NodeId) {
        self.on_asked(now_ms, group, member);
        self.0.entry(group).or_default().chosen_ms.insert(member, now_ms);
    }

    pub fn on_transfer(&mut self, group: GroupId, term: Term) {
        let seen = self.0.entry(group).or_default();
        seen.transfer_term = seen.transfer_term.max(term);
    }

    /// Forgets a group whose replica has left this member.
    pub fn retain(&mut self, is_hosted: impl Fn(GroupId) -> bool) {
        self.0.retain(|group, _| is_hosted(*group));
    }

    pub fn on_leader(&mut self, iteration: &Iteration, group: GroupId, term: Term, leader: NodeId) {
        let seen = self.0.entry(group).or_default();
        seen.postponed_until_ms = 0;
        if leader.is_none() {
            return;
        }

        seen.led_since_ms = (iteration.began_ms, iteration.ended_ms);
        if leader == seen.leader {
            return;
        }

        let is_recent = |asked_ms: &u64| iteration.began_ms <= asked_ms + iteration.request_ms;
        let may_be_chosen = seen.asked_ms.get(&leader).is_some_and(is_recent);
        if seen.is_handed_back && seen.transfer_term < term && !may_be_chosen {
            *seen.relapses.entry(seen.leader).or_default() += 1;
        }
        seen.is_handed_back = seen.offered_to.take() == Some(leader);
        seen.leader = leader;
        seen.changes += 1;
    }

    pub fn check_begun(
        &mut self,
        iteration: &Iteration,
        group: GroupId,
        to: NodeId,
        reason: TransferReason,
    ) -> Checked {
        let Iteration { m, node, ended_ms, .. } = *iteration;
        let seen = self.0.entry(group).or_default();
        seen.has_attempted = true;
        seen.postponed_until_ms = 0;
        seen.offered_to = reason.is_optional().then_some(to);
        if !reason.is_optional() {
            return Ok(());
        }

        // A choice that has arrived in this iteration may have come too late.
        let (led_from_ms, led_by_ms) = seen.led_since_ms;
        if let Some(&chosen_ms) = seen.chosen_ms.get(&node)
            && chosen_ms < iteration.began_ms
            && led_by_ms <= chosen_ms + iteration.request_ms
        {
            ensure!(
                ended_ms >= chosen_ms + hold_ms() || reason == TransferReason::Drained,
                "transfer-too-early",
                "member {m} was chosen to lead group {group} at {chosen_ms} ms, but hands it to {to} \
                 at {ended_ms} ms ({reason:?})"
            );
        }

        let relapses = seen.relapses.get(&to).copied().unwrap_or(0);
        ensure!(
            relapses < 2 || ended_ms - led_from_ms >= iteration.healthy_ms << (relapses - 1),
            "transfer-too-early",
            "member {m} hands group {group} back to {to} after only {} ms, although that member has \
             got and lost it {relapses} times",
            ended_ms - led_from_ms
        );
        Ok(())
    }

    pub fn check_postponed(
        &mut self,
        iteration: &Iteration,
        group: GroupId,
        to: NodeId,
        for_ms: u64,
        delay: TransferDelay,
    ) -> Checked {
        let Iteration { m, node, began_ms, ended_ms, healthy_ms, election_ms, .. } = *iteration;
        let seen = self.0.entry(group).or_default();
        seen.postponed_until_ms = ended_ms + for_ms;

        let allowed_ms = match delay {
            TransferDelay::Hold => {
                let asked_ms = seen.asked_ms.get(&node);
                asked_ms.map_or(0, |at_ms| (at_ms + hold_ms()).saturating_sub(began_ms))
            }
            // One member loses at most every other change. Its wait is at most twice as long as the
            // trouble has lasted, and the core's clock begins no later than that.
            TransferDelay::RepeatedLosses => {
                let by_count = healthy_ms.saturating_mul(2u64.saturating_pow(seen.changes / 2));
                by_count.min(2 * ended_ms.max(healthy_ms))
            }
            TransferDelay::FailedAttempt if seen.has_attempted => RETRY_ELECTIONS_MAX * election_ms,
            TransferDelay::FailedAttempt => 0,
        };
        ensure!(
            for_ms <= allowed_ms,
            "transfer-too-late",
            "member {m} puts off the transfer of group {group} to {to} for {for_ms} ms ({delay:?}), \
             but it has seen only {seen:?}"
        );
        Ok(())
    }

    /// Returns until when this leader has said that it keeps the group, or 0.
    pub fn postponed_until_ms(&self, group: GroupId) -> u64 {
        self.0.get(&group).map_or(0, |seen| seen.postponed_until_ms)
    }
}

pub(super) fn self_check() {
    let group = GroupId::ROOT;
    let node = NodeId(1);
    let peer = NodeId(2);
    let at = |now_ms| Iteration {
        m: 0,
        node,
        began_ms: now_ms,
        ended_ms: now_ms,
        healthy_ms: 100,
        election_ms: 100,
        request_ms: 700,
    };

    control("transfer-too-early", |corrupt| {
        let mut monitor = Transfers::default();
        monitor.on_chosen(0, group, node);
        monitor.on_leader(&at(0), group, Term(1), node);
        let now_ms = hold_ms() - u64::from(corrupt);
        monitor.check_begun(&at(now_ms), group, peer, TransferReason::Priority)
    });

    control("transfer-too-early", |corrupt| {
        let mut monitor = Transfers::default();
        for _ in 0..2 {
            monitor.check_begun(&at(0), group, peer, TransferReason::Balance)?;
            monitor.on_leader(&at(0), group, Term(1), peer);
            monitor.on_leader(&at(0), group, Term(1), node);
        }
        monitor.check_begun(&at(200 - u64::from(corrupt)), group, peer, TransferReason::Balance)
    });

    control("transfer-too-late", |corrupt| {
        let mut monitor = Transfers::default();
        monitor.on_chosen(0, group, if corrupt { peer } else { node });
        monitor.check_postponed(&at(0), group, peer, 1_000, TransferDelay::Hold)
    });
}
