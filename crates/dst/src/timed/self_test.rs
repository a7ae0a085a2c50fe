//! Self-tests of the invariants of timed runs.

use super::{
    Absence, Demand, LastingFault, LastingFaults, NEVER_US, Request, RequestEnd, TimeChecker,
    Timing,
};
use crate::checkers::invariants::control::control;
use crate::faults::Fault;
use crate::plan::{MS, Plan, SECOND};
use quorate_engine::types::GroupId;

const GROUP: GroupId = GroupId::ROOT;
/// The time of each test's observation, long after all that has happened before.
const NOW_US: u64 = 100 * SECOND;

/// Returns the checker of three members, of which member 0 leads and `faulty` has a lasting fault.
fn checker(faulty: Option<(usize, Fault, u64)>) -> TimeChecker {
    let mut plan = Plan::new(1);
    (plan.members, plan.tick_us, plan.sync_us) = (3, 100 * MS, MS);
    (plan.delay.min_us, plan.delay.mean_us, plan.apply_us) = (500, 100, 20);

    let lasting = faulty.map(|(member, fault, delay_us)| LastingFault {
        fault,
        members: vec![member],
        links: Vec::new(),
        from_us: SECOND,
        until_us: NEVER_US,
        recovered_us: NEVER_US,
        delay_us,
        gap_us: 2 * SECOND,
    });
    let mut checker = TimeChecker::new(Timing::of(&plan), LastingFaults(Vec::from_iter(lasting)));
    checker.on_leader(0, GROUP, Some((2, 0))).expect("the first leader is allowed");
    checker
}

/// Returns a request at member 1.
fn request(demand: Demand, took_us: u64, end: RequestEnd) -> Request {
    Request {
        what: "a request".to_owned(),
        group: GROUP,
        member: 1,
        demands: vec![demand],
        began_us: NOW_US,
        ended_us: NOW_US + took_us,
        end,
        stages: Vec::new(),
    }
}

pub fn self_check() {
    super::cost::self_check();
    check_requests();
    check_elections();
}

fn check_requests() {
    // A write that waits for the next heartbeat is too slow, even beside a hung follower.
    control("slow-request", |corrupt| {
        let took_us = if corrupt { 50 * MS } else { 5 * MS };
        let checker = checker(Some((2, Fault::HungWal, NEVER_US)));
        checker.check_request(&request(Demand::Write, took_us, RequestEnd::Served))
    });

    // An overloaded store delays a renewal only until its restarted member has caught up.
    control("slow-request", |corrupt| {
        let mut checker = checker(Some((1, Fault::SlowStore, 3 * SECOND)));
        checker.on_readiness(SECOND, GROUP, 1, false);
        checker.on_readiness(if corrupt { NOW_US } else { NOW_US + SECOND }, GROUP, 1, true);
        checker.check_request(&request(Demand::Renewal, SECOND, RequestEnd::Served))
    });

    // A write waits for another member's snapshot only if the quorum needs that member.
    control("slow-request", |corrupt| {
        let mut checker = checker(None);
        if !corrupt {
            checker.on_absence(SECOND, 1, Absence::Closed);
        }
        checker.on_snapshot_offered(NOW_US, GROUP, 2);
        checker.on_snapshot_installed(NOW_US + SECOND, GROUP, 2);
        let write = request(Demand::Write, SECOND, RequestEnd::Served);
        checker.check_request(&Request { member: 0, ..write })
    });

    // Without a quorum that syncs, a leader serves reads only if it has committed an entry before.
    control("unmasked-fault", |corrupt| {
        let mut checker = checker(None);
        let hung_us = if corrupt { SECOND } else { MS };
        checker.faults.0.push(LastingFault {
            fault: Fault::HungWal,
            members: vec![1, 2],
            links: Vec::new(),
            from_us: hung_us,
            until_us: NEVER_US,
            recovered_us: NEVER_US,
            delay_us: NEVER_US,
            gap_us: 0,
        });
        checker.check_wait(&request(Demand::Read, 7 * SECOND, RequestEnd::Unanswered))
    });

    // A write that a cut link has swallowed needs another leader only if the cut lasts.
    control("unmasked-fault", |corrupt| {
        let mut checker = checker(None);
        let until_us = if corrupt { NEVER_US } else { NOW_US + 3 * SECOND };
        checker.faults.0.push(LastingFault {
            fault: Fault::CutLink,
            members: Vec::new(),
            links: vec![(0, 1), (1, 0)],
            from_us: NOW_US - MS,
            until_us,
            recovered_us: until_us,
            delay_us: NEVER_US,
            gap_us: 0,
        });
        checker.check_wait(&request(Demand::Write, 6 * SECOND, RequestEnd::Unanswered))
    });

    control("needless-failure", |corrupt| {
        let mut checker = checker(None);
        if !corrupt {
            checker.on_absence(NOW_US, 1, Absence::Stopping);
        }
        checker.check_request(&request(Demand::Read, MS, RequestEnd::Failed("an error".to_owned())))
    });

    control("request-hangs", |corrupt| {
        let mut checker = checker(None);
        checker.on_absence(SECOND, 0, Absence::Closed);
        checker.on_absence(SECOND, 2, Absence::Closed);
        let took_us = if corrupt { 8 * SECOND } else { 7 * SECOND };
        checker.check_request(&request(Demand::Write, took_us, RequestEnd::Unanswered))
    });

    // The leader's lack of CPU time explains the wait, but another member could lead.
    control("unmasked-fault", |corrupt| {
        let checker = checker(Some((0, Fault::Starved, 300 * MS)));
        let took_us = if corrupt { 800 * MS } else { 5 * MS };
        checker.check_request(&request(Demand::Write, took_us, RequestEnd::Served))
    });

    control("renewal-ignored", |corrupt| {
        let renewal = Request { member: 0, ..request(Demand::Renewal, MS, RequestEnd::Served) };
        checker(None).check_late_renewal(&renewal, if corrupt { NOW_US + SECOND } else { NOW_US })
    });

    control("slow-expiry", |corrupt| {
        let took_us = if corrupt { SECOND } else { 500 * MS };
        checker(None)
            .check_expiry(&request(Demand::Expiry, took_us, RequestEnd::Unanswered), SECOND)
    });
}

fn check_elections() {
    // A closed connection starts the election at once, and silence after a timeout.
    control("slow-failover", |corrupt| {
        let mut checker = checker(None);
        checker.on_absence(NOW_US, 0, if corrupt { Absence::Closed } else { Absence::Silent });
        checker.check_vacancies(NOW_US + 100 * MS)
    });

    control("needless-election", |corrupt| {
        let mut checker = checker(None);
        if !corrupt {
            checker.on_transfer(NOW_US, GROUP, 1);
        }
        checker.on_leader(NOW_US + MS, GROUP, Some((3, 1)))
    });

    control("too-many-elections", |corrupt| {
        let mut checker = checker(Some((0, Fault::CrashLoop, SECOND)));
        for term in 3..if corrupt { 20 } else { 8 } {
            let (at_us, member) = (term * SECOND, term as usize % 2);
            checker.on_transfer(at_us, GROUP, member);
            checker.on_leader(at_us + MS, GROUP, Some((term, member)))?;
        }
        Ok(())
    });

    // After the loss of a leader, the winner may hand over to the other survivor, but only once.
    control("too-many-elections", |corrupt| {
        let mut checker = checker(None);
        checker.on_absence(NOW_US, 0, Absence::Closed);
        checker.on_leader(NOW_US + MS, GROUP, Some((3, 1)))?;

        for term in 4..if corrupt { 6 } else { 5 } {
            let (at_us, member) = (NOW_US + term * SECOND, 2 - term as usize % 2);
            checker.on_transfer(at_us, GROUP, member);
            checker.on_leader(at_us + MS, GROUP, Some((term, member)))?;
        }
        Ok(())
    });
}
