//! The crashes, stops and transfers of a timed run.

use super::LastingFaults;
use crate::faults::Fault;
use crate::plan::{Plan, pick};

/// A dead process, a dead machine, a frozen process, a graceful stop, and `move-leader`.
const SINGLE_EVENTS: [Fault; 5] =
    [Fault::Crash, Fault::HalfOpen, Fault::Pause, Fault::RollingRestart, Fault::Transfer];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Whoever leads the root group at that time.
    Leader,
    Member(usize),
}

#[derive(Clone, Copy, Debug)]
pub struct Disturbance {
    pub at_us: u64,
    /// One of `SINGLE_EVENTS`, or `Fault::CrashLoop` for each crash of such a loop.
    pub fault: Fault,
    /// The member that fails, or that gets the leadership.
    pub target: Target,
    /// The time until the member returns.
    pub for_us: u64,
}

/// Returns the run's disturbances in the order of their times. The last one leaves the cluster time to
/// recover.
pub fn script(plan: &Plan, lasting: &LastingFaults) -> Vec<Disturbance> {
    let rng = &mut plan.stream("timed-script");
    let election_us = plan.election_us();
    let mut script = Vec::new();

    for nth in 0..pick(rng, &[0, 0, 1, 2, 3]) {
        let fault = pick(rng, &SINGLE_EVENTS);
        let member = Target::Member(rng.below(plan.members as u64) as usize);
        let hits_leader = fault != Fault::Transfer && rng.chance(2, 3);
        let shortest_us = if fault == Fault::Crash { plan.tick_us } else { 2 * election_us };
        script.push(Disturbance {
            at_us: (4 + 6 * nth) * election_us + rng.below(election_us),
            fault,
            target: if hits_leader { Target::Leader } else { member },
            for_us: rng.between(shortest_us, 3 * election_us),
        });
    }

    for looping in lasting.0.iter().filter(|it| it.fault == Fault::CrashLoop) {
        let period_us = (looping.delay_us + looping.gap_us) as usize;
        for at_us in (looping.from_us..looping.until_us.min(plan.chaos_us)).step_by(period_us) {
            let target = Target::Member(looping.members[0]);
            script.push(Disturbance {
                at_us,
                fault: looping.fault,
                target,
                for_us: looping.delay_us,
            });
        }
    }

    script.sort_by_key(|it| it.at_us);
    script
}
