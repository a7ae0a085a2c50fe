//! Carries the leases' remaining times across a planned transfer of the leadership.
//!
//! A leader that is deposed during its own transfer sends the times to the transfer's target. That
//! member restarts the timers like any new leader, and shortens them once it has the times. So a lost
//! message only makes leases last longer.
//!
//! No lease ends early:
//!
//! - The sender no longer leads, so it acknowledges no renewal that its times lack.
//! - The receiver uses them only if it leads the very next term, so nobody else has led in between.
//! - It keeps each timer that it has set after the sender's applied index (`Lessor::shorten`).
//! - The times are measured when the transfer begins, but run only once they have arrived and the timers
//!   have started. The clocks need not agree, and a transfer that takes long costs no lease any time.

use super::Core;
use super::lease_messages::{LeaseMessage, LeaseTimes};
use super::lessor::Lessor;
use super::types::limits::{CARRIED_LEASES_MAX, LEASE_TIMES_PER_MESSAGE_MAX};
use super::types::{GroupId, LogIndex, NodeId, Term};
use quorate_raft::buggify;

/// One keyspace's part in a transfer, as its old leader or as its new one.
#[derive(Debug, Default)]
pub(super) struct Handover {
    transfer: Option<Transfer>,
    /// The times that have arrived before this member's timers run.
    received: Option<LeaseTimes>,
    /// The last term in which this member's timers have run.
    timed_term: Term,
}

/// This leader's transfer in progress.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    to: NodeId,
    term: Term,
    began_ms: u64,
}

impl Handover {
    /// Records that the leader of `term` has begun a transfer to a member, or has given it up.
    pub fn set_transfer(&mut self, to: Option<NodeId>, term: Term, now_ms: u64) {
        self.transfer = to.map(|to| Transfer { to, term, began_ms: now_ms });
    }

    /// Ends the transfer of a leader that has just been deposed, and returns what to send to whom.
    /// `horizon_ms` is the latest deadline that the leader could have enforced.
    pub fn end_transfer(
        &mut self,
        lessor: &Lessor,
        applied: LogIndex,
        horizon_ms: u64,
    ) -> Option<(NodeId, LeaseTimes)> {
        let Transfer { to, term, began_ms } = self.transfer.take()?;
        if lessor.is_promoted() {
            let left = lessor.times_left(began_ms.min(horizon_ms));
            let left_ms = left.take(CARRIED_LEASES_MAX).collect();
            return Some((to, LeaseTimes { term, applied, left_ms }));
        }

        // A leader whose timers have never run has renewed nothing, so its predecessor's times still hold.
        let received = self.take_received(term)?;
        Some((to, LeaseTimes { term, ..received }))
    }

    /// Takes in a predecessor's times. `term` is this member's.
    pub fn receive(&mut self, times: LeaseTimes, term: Term, lessor: &mut Lessor, clock: Clock) {
        if lessor.is_promoted() {
            if precedes(&times, term) {
                shorten(lessor, &times, clock);
            }
            return;
        }

        // If the timers have run and stopped, this member may have renewed leases meanwhile.
        if self.timed_term > times.term {
            return;
        }
        match &mut self.received {
            Some(held) if (held.term, held.applied) == (times.term, times.applied) => {
                let room = CARRIED_LEASES_MAX.saturating_sub(held.left_ms.len());
                held.left_ms.extend(times.left_ms.into_iter().take(room));
            }
            Some(held) if held.term > times.term => {}
            held => *held = Some(times),
        }
    }

    /// Shortens the timers that the leader of `term` has just started.
    pub fn on_timers_started(&mut self, term: Term, lessor: &mut Lessor, clock: Clock) {
        self.timed_term = term;
        if let Some(times) = self.take_received(term) {
            shorten(lessor, &times, clock);
        }
    }

    /// Drops the times that have arrived, unless this member may yet lead the term after theirs.
    pub fn forget_outdated(&mut self, term: Term, is_led_by_other: bool) {
        self.received.take_if(|times| match precedes(times, term) {
            true => is_led_by_other,
            false => times.term < term,
        });
    }

    /// Drops the times that have arrived, because all leases are to restart.
    pub fn forget(&mut self) {
        self.received = None;
    }

    fn take_received(&mut self, term: Term) -> Option<LeaseTimes> {
        self.received.take().filter(|times| precedes(times, term))
    }
}

/// The current time, and the least time that a shortened timer keeps. That lets the renewals arrive
/// which the transfer has delayed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    now_ms: u64,
    least_ms: u64,
}

impl Clock {
    pub fn of(core: &Core) -> Clock {
        Clock { now_ms: core.now_ms(), least_ms: core.config().election_ms() }
    }
}

fn precedes(times: &LeaseTimes, term: Term) -> bool {
    times.term.0.checked_add(1) == Some(term.0)
}

fn shorten(lessor: &mut Lessor, times: &LeaseTimes, Clock { now_ms, least_ms }: Clock) {
    for &(id, left_ms) in &times.left_ms {
        // The current time is rounded down.
        let deadline_ms = (now_ms + 1).saturating_add(left_ms.max(least_ms));
        lessor.shorten(id, deadline_ms, times.applied);
    }
}

/// Sends the times in parts, each of which is useful by itself.
pub(super) fn send(core: &mut Core, group: GroupId, to: NodeId, times: &LeaseTimes) {
    let part_max = buggify::limit("lease-times", LEASE_TIMES_PER_MESSAGE_MAX, 2);
    for part in times.left_ms.chunks(part_max) {
        let times = LeaseTimes { term: times.term, applied: times.applied, left_ms: part.to_vec() };
        let message = LeaseMessage::Times { group, times };
        if message.min_version() <= core.root().version {
            core.send_extension(to, message.encode());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaseId;
    use crate::types::reply::LeaseChange;

    const ID: LeaseId = LeaseId(7);
    const TARGET: NodeId = NodeId(2);
    /// The deadline of a lease that the new leader has restarted at `START`.
    const RESTARTED_MS: u64 = 121_001;
    const START: Clock = Clock { now_ms: 100_000, least_ms: 1_000 };

    /// Applies a change at `index`, at the time 0.
    fn apply(lessor: &mut Lessor, index: u64, change: LeaseChange) {
        lessor.set_applied(LogIndex(index));
        lessor.changed(change, 0);
    }

    fn grant() -> LeaseChange {
        LeaseChange::Granted { id: ID, ttl_seconds: 20 }
    }

    /// Returns a member that has applied the grant of a lease at index 5.
    fn member() -> (Handover, Lessor) {
        let mut lessor = Lessor::default();
        apply(&mut lessor, 5, grant());
        (Handover::default(), lessor)
    }

    /// Returns the times of the leader of term 3, which has applied index 8.
    fn times(left_ms: u64) -> LeaseTimes {
        LeaseTimes { term: Term(3), applied: LogIndex(8), left_ms: vec![(ID, left_ms)] }
    }

    fn start_timers(handover: &mut Handover, lessor: &mut Lessor, term: u64) {
        lessor.set_applied(LogIndex(12));
        lessor.promote(START.now_ms, START.least_ms);
        handover.on_timers_started(Term(term), lessor, START);
    }

    #[test]
    fn times_are_measured_when_the_transfer_begins_or_a_waiting_renewal_has_arrived() {
        for (horizon_ms, left_ms) in [(19_000, 14_001), (4_000, 16_001)] {
            let (mut handover, mut lessor) = member();
            lessor.promote(0, 0);
            handover.set_transfer(Some(TARGET), Term(3), 6_000);

            let sent = handover.end_transfer(&lessor, LogIndex(8), horizon_ms);
            assert_eq!(sent, Some((TARGET, times(left_ms))));
            assert_eq!(handover.end_transfer(&lessor, LogIndex(8), horizon_ms), None);
        }
    }

    #[test]
    fn times_run_from_their_arrival_or_the_start_of_the_timers_and_only_shorten() {
        for (left_ms, deadline_ms) in [(5_000, 105_001), (0, 101_001), (u64::MAX, RESTARTED_MS)] {
            let (mut handover, mut lessor) = member();
            handover.receive(times(left_ms), Term(3), &mut lessor, Clock { now_ms: 1, ..START });
            start_timers(&mut handover, &mut lessor, 4);
            assert_eq!(lessor.deadline_ms(ID), Some(deadline_ms));
        }

        let (mut handover, mut lessor) = member();
        start_timers(&mut handover, &mut lessor, 4);
        handover.receive(times(5_000), Term(4), &mut lessor, Clock { now_ms: 103_000, ..START });
        assert_eq!(lessor.deadline_ms(ID), Some(108_001));
    }

    #[test]
    fn times_count_only_in_the_next_term() {
        let (mut handover, mut lessor) = member();
        handover.receive(times(5_000), Term(4), &mut lessor, START);
        start_timers(&mut handover, &mut lessor, 5);
        handover.receive(times(5_000), Term(5), &mut lessor, START);
        assert_eq!(lessor.deadline_ms(ID), Some(RESTARTED_MS));
    }

    #[test]
    fn a_timer_that_was_set_after_the_senders_applied_index_is_kept() {
        let cleared = LeaseChange::Checkpoint { id: ID, remaining_seconds: 0 };
        for changes in [vec![LeaseChange::Revoked { id: ID }, grant()], vec![cleared]] {
            let (mut handover, mut lessor) = member();
            changes.into_iter().for_each(|change| apply(&mut lessor, 9, change));
            handover.receive(times(5_000), Term(4), &mut lessor, START);
            start_timers(&mut handover, &mut lessor, 4);
            assert_eq!(lessor.deadline_ms(ID), Some(RESTARTED_MS));
        }

        let (mut handover, mut lessor) = member();
        start_timers(&mut handover, &mut lessor, 4);
        lessor.renew(ID, START.now_ms);
        handover.receive(times(5_000), Term(4), &mut lessor, START);
        assert_eq!(lessor.deadline_ms(ID), Some(RESTARTED_MS));
    }

    #[test]
    fn a_leader_passes_on_its_predecessors_times_unless_its_own_timers_have_run() {
        for have_run in [false, true] {
            let (mut handover, mut lessor) = member();
            if have_run {
                start_timers(&mut handover, &mut lessor, 4);
                lessor.demote();
            }
            handover.receive(times(5_000), Term(4), &mut lessor, START);
            handover.set_transfer(Some(TARGET), Term(4), 0);

            let passed_on = (TARGET, LeaseTimes { term: Term(4), ..times(5_000) });
            let sent = handover.end_transfer(&lessor, LogIndex(12), 0);
            assert_eq!(sent, (!have_run).then_some(passed_on));
        }
    }

    #[test]
    fn the_earliest_deadlines_are_carried_and_no_more_are_held() {
        let (mut handover, mut lessor) = member();
        for id in 100..100 + CARRIED_LEASES_MAX as i64 {
            lessor.changed(LeaseChange::Granted { id: LeaseId(id), ttl_seconds: 10 }, 0);
        }
        lessor.promote(0, 0);
        handover.set_transfer(Some(TARGET), Term(3), 0);
        let (_, sent) = handover.end_transfer(&lessor, LogIndex(8), 0).unwrap();
        assert_eq!(sent.left_ms.len(), CARRIED_LEASES_MAX);
        assert!(sent.left_ms.iter().all(|(id, _)| *id != ID));

        let (mut handover, mut lessor) = member();
        handover.receive(sent, Term(3), &mut lessor, START);
        handover.receive(times(5_000), Term(3), &mut lessor, START);
        assert_eq!(handover.received.unwrap().left_ms.len(), CARRIED_LEASES_MAX);
    }
}
