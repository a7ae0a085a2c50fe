//! Checks how long a request has taken, and whether it was allowed to fail.
//!
//! A change of leader restarts the request's time. `elections` checks how long that change takes.

use super::checker::Tenure;
use super::paths::{Paths, Standard};
use super::{Demand, LastingFault, NEVER_US, TimeChecker, millis};
use crate::ensure;
use crate::faults::Fault;
use crate::kit::raft::{Checked, Violation};
use crate::plan::SECOND;
use quorate_engine::types::GroupId;
use std::ops::Range;

/// A new cluster accepts writes only once its root group has a leader and has registered the members. That
/// takes at most this many election timeouts, and no fault begins earlier.
pub(super) const FORMING_ELECTIONS: u64 = 3;
/// A fetch is repeated after two election timeouts without an answer, and then takes its own time.
const REFETCH_ELECTIONS: u64 = 3;
/// A leader waits up to three election timeouts for the voters' hashes before it sends a snapshot.
const SNAPSHOT_ELECTIONS: u64 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestEnd {
    Served,
    /// The member has answered with this error, which says that it could not serve the request.
    Failed(String),
    /// Nothing has come back yet.
    Unanswered,
}

/// A request, or the wait for an event or an expiry, as its client has seen it.
#[derive(Clone, Debug)]
pub struct Request {
    pub what: String,
    pub group: GroupId,
    pub member: usize,
    /// What the request needs, one after the other.
    pub demands: Vec<Demand>,
    pub began_us: u64,
    pub ended_us: u64,
    pub end: RequestEnd,
    /// When the request has passed each point that the tier can see.
    pub stages: Vec<(&'static str, u64)>,
}

impl Request {
    fn bound_us(&self, paths: &Paths<'_>, leader: usize) -> u64 {
        let each = self.demands.iter().map(|it| paths.demand_us(*it, self.member, leader));

        // A member with a bad disk passes the call on, and a new tunnel takes two round trips.
        let has_bad_disk =
            paths.faults.iter().any(|it| it.device().is_some() && it.affects(self.member));
        let is_relayed = paths.timing.relays_calls && has_bad_disk;
        let tunnel_us =
            if is_relayed { 4 * paths.delay_us(|it| it.joins(self.member, leader)) } else { 0 };

        paths.timing.client_us + tunnel_us + each.sum::<u64>()
    }

    /// Returns the bound of a write that began without a leader, if its member may have passed it on to a
    /// starved one. That member may have had no turn yet to say that it has no leader either.
    fn relayed_us(&self, paths: &Paths<'_>, tenure: &Tenure) -> u64 {
        let may_be_relayed = paths.timing.relays_calls
            && self.demands.contains(&Demand::Write)
            && self.began_us < tenure.from_us;
        let starved = paths.faults.iter().filter(|it| may_be_relayed && it.fault == Fault::Starved);

        let through = |&peer: &usize| {
            let at_peer = Request { member: peer, ..self.clone() };
            paths.hop_us(self.member, peer)
                + at_peer.bound_us(paths, tenure.member)
                + paths.hop_us(peer, self.member)
        };
        starved.flat_map(|it| &it.members).map(through).max().unwrap_or(0)
    }

    fn describe(&self) -> String {
        let Request { what, group, member, began_us, ended_us, .. } = self;
        let took = millis(ended_us - began_us);
        let end = match &self.end {
            RequestEnd::Served => format!("took {took}"),
            RequestEnd::Failed(error) => format!("failed after {took} with {error}"),
            RequestEnd::Unanswered => format!("was still waiting after {took}"),
        };

        let mut text = format!("group {group}: {what} at member {member} {end}");
        text += &format!(" (it began at {}", millis(*began_us));
        for (stage, at_us) in &self.stages {
            text += &format!(", {stage} after {}", millis(at_us.saturating_sub(*began_us)));
        }
        text + ")"
    }
}

impl TimeChecker {
    pub fn check_request(&self, request: &Request) -> Checked {
        if self.has_met_failure(request) {
            return Ok(());
        }

        self.check_failure(request)?;
        self.check_timeout(request)?;
        let due_us = self.check_bounds(request)?;
        self.count(request, due_us);
        Ok(())
    }

    /// Checks only that the faults explain how long the request has taken.
    pub fn check_wait(&self, request: &Request) -> Checked {
        self.check_bounds(request).map(drop)
    }

    /// Returns the earliest time by which a check demands the request's end.
    fn check_bounds(&self, request: &Request) -> Result<u64, Violation> {
        if self.cannot_catch_up(request)
            || self.awaits_overloaded_store(request)
            || self.is_lost_in_relay(request)
        {
            return Ok(NEVER_US);
        }
        let Some((from_us, until_us)) = self.attended(request) else { return Ok(NEVER_US) };

        // What a fault has held up must go on once that fault is over.
        let faults = self.faults.between(from_us, until_us);
        let recoveries_us = faults.map(|it| it.recovered_us);
        let recoveries_us = recoveries_us.filter(|at_us| !self.may_be_dropped(request, *at_us));
        let mut due_us = NEVER_US;
        for from_us in recoveries_us.filter(|it| *it < until_us).chain([from_us]) {
            due_us = due_us.min(self.check_duration(request, from_us, until_us)?);
        }

        if self.is_masking_checked {
            due_us = due_us.min(self.check_best_quorum(request, from_us, until_us)?);
        }
        Ok(due_us)
    }

    /// Returns whether a cut link may have swallowed the write on its way to a leader that still leads at
    /// `at_us`. A connection would have delivered it or been reset, but a network of messages does neither.
    fn may_be_dropped(&self, request: &Request, at_us: u64) -> bool {
        let Request { group, member, began_us, .. } = *request;
        let Some(leader) = self.leader_during(group, began_us, at_us) else { return false };
        let mut faults = self.faults.between(began_us, at_us);

        !self.timing.relays_calls
            && request.demands.contains(&Demand::Write)
            && faults.any(|it| it.fault == Fault::CutLink && it.links.contains(&(member, leader)))
    }

    /// Returns whether the request has met a failed replica at its own member, or at one that led meanwhile.
    fn has_met_failure(&self, request: &Request) -> bool {
        let Request { group, member, began_us, ended_us, .. } = *request;
        let has_led = |failed: usize| {
            let mut tenures = self.tenures.get(&group).into_iter().flatten();
            tenures
                .any(|it| it.member == failed && it.from_us <= ended_us && began_us <= it.until_us)
        };

        self.failures.iter().any(|(of, failed, time)| {
            let overlaps = time.start <= ended_us && began_us < time.end;
            *of == group && overlaps && (*failed == member || has_led(*failed))
        })
    }

    fn count(&self, request: &Request, due_us: u64) {
        let Request { member, began_us, ended_us, .. } = *request;
        let is_call =
            !request.demands.iter().any(|it| matches!(it, Demand::Event | Demand::Expiry));
        if is_call
            && self.faults.active(began_us).next().is_some()
            && self.has_run(member, began_us, ended_us)
        {
            let (met, unbounded) = self.bounded.get();
            let is_unbounded = due_us >= began_us + self.timing.request_timeout_us;
            self.bounded.set((met + 1, unbounded + u64::from(is_unbounded)));
        }
    }

    fn lasting(&self, request: &Request) -> String {
        self.faults.describe(request.ended_us)
    }

    /// A request survives a change of leader, so only its timeout or its member's absence may end it.
    fn check_failure(&self, request: &Request) -> Checked {
        let Request { member, began_us, ended_us, .. } = *request;
        let is_timed_out =
            ended_us - began_us + self.timing.tick_us >= self.timing.request_timeout_us;
        ensure!(
            !matches!(request.end, RequestEnd::Failed(_))
                || is_timed_out
                || !self.was_present(member, began_us, ended_us)
                || self.may_be_catching_up(member, ended_us)
                || self.is_lost_in_relay(request),
            "needless-failure",
            "{}, before its timeout; the run has {}",
            request.describe(),
            self.lasting(request)
        );
        Ok(())
    }

    /// Returns whether the request is a write that its member has passed on, and whose tunnel has ended with a
    /// link or a peer. Nobody can tell then whether it has taken effect.
    fn is_lost_in_relay(&self, request: &Request) -> bool {
        let Request { member, began_us, ended_us, .. } = *request;
        let paths = self.paths(Standard::MembersUsed, began_us, ended_us);
        let may_be_lost = |peer: usize| {
            paths.delay_us(|it| it.joins(member, peer)) >= self.timing.election_us
                || !self.has_run(peer, began_us, ended_us)
        };

        request.demands.contains(&Demand::Write)
            && matches!(&request.end, RequestEnd::Failed(error) if error.contains("connection lost"))
            && paths
                .faults
                .iter()
                .any(|it| it.affects(member) || it.links.iter().any(|it| it.1 == member))
            && (0..self.timing.members).filter(|it| *it != member).any(may_be_lost)
    }

    /// A member that has started refuses some requests until a leader has confirmed that it is current.
    fn may_be_catching_up(&self, member: usize, now_us: u64) -> bool {
        let returns = self.absences(member, 0, now_us).map(|it| it.until_us);
        let Some(returned_us) = returns.max() else {
            return now_us < FORMING_ELECTIONS * self.timing.election_us;
        };

        let paths = self.paths(Standard::MembersUsed, returned_us, now_us);
        let has_confirmed = |(group, tenures): (&GroupId, &Vec<Tenure>)| {
            tenures.iter().any(|tenure| {
                let write_us = paths.demand_us(Demand::Write, member, tenure.member);
                let current_us = returned_us.max(tenure.from_us + 3 * write_us);
                let is_led = paths.is_steady(tenure.member)
                    && paths.stays_in_touch(*group, member, tenure.member);
                is_led && current_us <= now_us.min(tenure.until_us)
            })
        };
        !self.tenures.iter().all(has_confirmed)
    }

    /// Returns whether the request was refused because its member has restarted on a hung disk.
    /// Without a store, its memory may be too small for the writes that it must apply before it is current.
    /// Without a WAL, it cannot tell the leader where its log ends.
    fn cannot_catch_up(&self, request: &Request) -> bool {
        let Request { member, ended_us, .. } = *request;
        let mut faults = self.faults.between(request.began_us, ended_us);
        let is_hung = faults
            .any(|it| matches!(it.fault, Fault::HungStore | Fault::HungWal) && it.affects(member));

        // The member may also crash again while the request waits for it to catch up.
        let RequestEnd::Failed(error) = &request.end else { return false };
        let is_refused = error.contains("catching up") || !self.has_run(member, ended_us, ended_us);

        is_hung && is_refused && self.may_be_catching_up(member, ended_us)
    }

    /// Returns whether the request began while its member was catching up after a restart, with more
    /// writes to apply than its store can save in any bounded time.
    fn awaits_overloaded_store(&self, request: &Request) -> bool {
        let Request { group, member, began_us, ended_us, .. } = *request;
        let caught_up_us = self.caught_up_us.get(&(group, member));
        let paths = self.paths(Standard::MembersUsed, began_us, ended_us);

        caught_up_us.is_some_and(|at_us| began_us < *at_us) && paths.is_store_overloaded(member)
    }

    /// Returns the part of the request's time in which its member was present, if there is one.
    fn attended(&self, request: &Request) -> Option<(u64, u64)> {
        let formed_us = FORMING_ELECTIONS * self.timing.election_us;
        let (mut from_us, mut until_us) = (request.began_us.max(formed_us), request.ended_us);
        for away in self.absences(request.member, request.began_us, request.ended_us) {
            match away.from_us <= from_us {
                true => from_us = from_us.max(away.until_us),
                false => until_us = until_us.min(away.from_us),
            }
        }
        (from_us < until_us).then_some((from_us, until_us))
    }

    fn check_duration(
        &self,
        request: &Request,
        from_us: u64,
        until_us: u64,
    ) -> Result<u64, Violation> {
        let whole_time = self.paths(Standard::MembersUsed, request.began_us, request.ended_us);
        let mut due_us = NEVER_US;

        for tenure in self.tenures.get(&request.group).into_iter().flatten() {
            let leader = tenure.member;
            let paths = self.paths_led_by(leader, from_us, until_us);
            if !paths.is_steady(leader)
                || !paths.stays_in_touch(request.group, request.member, leader)
            {
                continue;
            }

            // No group is served until the root group has caught up, which may have another leader.
            let may_await_root =
                request.group != GroupId::ROOT && self.may_be_catching_up(request.member, until_us);
            if may_await_root || self.may_be_lost(request, &whole_time) {
                continue;
            }

            let ready_us =
                self.refetched_at_us(request, &whole_time).max(self.installed_at_us(request));
            let start_us = from_us.max(self.settled_at_us(request, tenure)).max(ready_us);
            let bound_us = request.bound_us(&paths, leader).max(request.relayed_us(&paths, tenure))
                + self.first_tunnel_us(request, &paths, leader);
            ensure!(
                until_us.min(tenure.until_us) <= start_us + bound_us,
                "slow-request",
                "{}. With member {leader} as the leader, {:?} may take {} from {} on; the run has {}",
                request.describe(),
                request.demands,
                millis(bound_us),
                millis(start_us),
                self.lasting(request)
            );
            if until_us <= tenure.until_us {
                due_us = due_us.min(start_us + bound_us);
            }
        }
        Ok(due_us)
    }

    /// A member that is catching up passes calls on. Its first tunnel takes three round trips, and a stream's
    /// opening and first message take one each. Together they may outlast the catching up.
    fn first_tunnel_us(&self, request: &Request, paths: &Paths<'_>, leader: usize) -> u64 {
        let Request { member, began_us, .. } = *request;
        let is_relayed = self.timing.relays_calls && !self.has_run(member, began_us, began_us);
        if is_relayed { 10 * paths.delay_us(|it| it.joins(member, leader)) } else { 0 }
    }

    /// Returns whether the request is a write that its member cannot safely resend.
    fn may_be_lost(&self, request: &Request, paths: &Paths<'_>) -> bool {
        let Request { group, member, began_us, .. } = *request;
        if !request.demands.contains(&Demand::Write) || request.end == RequestEnd::Served {
            return false;
        }

        // A new cluster resends nothing until it has raised its version.
        if began_us < FORMING_ELECTIONS * self.timing.election_us {
            return true;
        }

        // A member that was cut off may need a snapshot, which hides whether the write has taken effect.
        let has_met_snapshot = self.snapshots_met(request, member).next().is_some();
        let lead_us =
            if has_met_snapshot { SNAPSHOT_ELECTIONS * self.timing.election_us } else { 0 };
        let since_us = began_us.saturating_sub(lead_us);
        let mut overlapping = self.tenures[&group].iter().filter(|it| since_us < it.until_us);
        overlapping.any(|it| !paths.stays_in_touch(group, member, it.member))
    }

    /// Returns whether such a write has in fact met a snapshot at its member.
    fn is_hidden_by_snapshot(&self, request: &Request) -> bool {
        let paths = self.paths(Standard::MembersUsed, request.began_us, request.ended_us);
        self.snapshots_met(request, request.member).next().is_some()
            && self.may_be_lost(request, &paths)
    }

    fn snapshots_met(&self, request: &Request, member: usize) -> impl Iterator<Item = &Range<u64>> {
        let transfers = self.snapshots.get(&(request.group, member)).into_iter().flatten();
        transfers.filter(|it| it.start <= request.ended_us && request.began_us <= it.end)
    }

    /// Returns when the snapshots that the request must wait for are installed. A voter acknowledges no
    /// entry before that, so its snapshot counts too if a leader has no equally fast quorum without it.
    fn installed_at_us(&self, request: &Request) -> u64 {
        let Request { group, member, began_us, ended_us, .. } = *request;
        let is_recipient = |voter: &usize| self.snapshots_met(request, *voter).next().is_some();

        let all = self.paths(Standard::MembersUsed, began_us, ended_us);
        let mut others = self.paths(Standard::MembersUsed, began_us, ended_us);
        others.present.retain(|voter| !is_recipient(voter));

        let tenures = self.tenures.get(&group).into_iter().flatten();
        let mut met = tenures.filter(|it| it.from_us <= ended_us && began_us < it.until_us);
        let is_quorum_delayed =
            met.any(|it| others.round_us(it.member, true) > all.round_us(it.member, true));

        let awaited = (0..self.timing.members).filter(|it| *it == member || is_quorum_delayed);
        awaited.map(|recipient| self.reported_at_us(request, recipient)).max().unwrap_or(0)
    }

    /// Returns when the leader has heard that a snapshot for `member` is installed, or should have.
    fn reported_at_us(&self, request: &Request, member: usize) -> u64 {
        let ends_us = self.snapshots_met(request, member).map(|transfer| {
            // The leader waits for a voter's hash only if that voter is away or slow.
            let until_us = transfer.start + self.timing.election_us;
            let paths = self.paths(Standard::MembersUsed, transfer.start, until_us);
            let can_answer = |voter| voter == member || paths.present.contains(&voter);
            let is_prompt = paths.faults.is_empty() && (0..self.timing.members).all(can_answer);

            let elections = if is_prompt { 1 } else { SNAPSHOT_ELECTIONS };
            transfer.end.min(transfer.start + elections * self.timing.election_us)
        });

        let paths = self.paths(Standard::MembersUsed, request.began_us, request.ended_us);
        let hops_us = (0..self.timing.members).map(|leader| paths.hop_us(member, leader));
        let reply_us = hops_us.filter(|us| *us < NEVER_US).max().unwrap_or(0);
        ends_us.max().map_or(0, |end_us| end_us + reply_us)
    }

    /// Returns when the request's member must have applied the first entry of a new leader. That tells
    /// it which writes to resend. One more round trip finds the end of its log.
    fn settled_at_us(&self, request: &Request, tenure: &Tenure) -> u64 {
        let paths = self.paths(Standard::MembersUsed, tenure.from_us, request.ended_us);
        let write_us = paths.demand_us(Demand::Write, request.member, tenure.member);
        if write_us < NEVER_US {
            // A member that has missed the previous leader's entries needs two more round trips for those.
            let tenures = self.tenures[&request.group].iter();
            let mut earlier = tenures.filter(|it| it.term < tenure.term);
            let has_missed = earlier.next_back().is_some_and(|previous| {
                let paths = self.paths(Standard::MembersUsed, previous.from_us, tenure.from_us);
                !paths.stays_in_touch(request.group, request.member, previous.member)
            });
            return tenure.from_us + (2 + u64::from(has_missed)) * write_us;
        }

        if self.cannot_commit(request, tenure) {
            return NEVER_US;
        }

        // A later absence has taken the quorum, or the member can only read.
        tenure.from_us + self.timing.request_timeout_us
    }

    /// Returns whether a leader has had no quorum that syncs, neither for its first entry nor during the
    /// request. Until that entry is committed, it cannot even serve reads.
    fn cannot_commit(&self, request: &Request, tenure: &Tenure) -> bool {
        let commit_us = |from_us, until_us| {
            self.paths(Standard::MembersUsed, from_us, until_us).round_us(tenure.member, true)
        };
        let due_us = tenure.from_us + commit_us(tenure.from_us, tenure.from_us);

        commit_us(tenure.from_us, due_us.min(request.ended_us)) >= NEVER_US
            && commit_us(request.began_us, request.ended_us) >= NEVER_US
    }

    /// A member that was out of touch with a leader may be fetching a snapshot. If a crash interrupts
    /// that, it goes on only after a timeout. Returns when that must have happened.
    fn refetched_at_us(&self, request: &Request, paths: &Paths<'_>) -> u64 {
        let mut leaders = self.tenures[&request.group].iter().map(|it| it.member);
        if leaders.all(|leader| paths.stays_in_touch(request.group, request.member, leader)) {
            return 0;
        }

        let departures = self.away.iter().map(|it| it.from_us).filter(|it| *it <= request.ended_us);
        departures.max().map_or(0, |at_us| at_us + REFETCH_ELECTIONS * self.timing.election_us)
    }

    /// A member that runs must end each request, even if it cannot serve it.
    fn check_timeout(&self, request: &Request) -> Checked {
        let Request { member, began_us, ended_us, .. } = *request;
        let has_timeout = |it: &Demand| !matches!(it, Demand::Event | Demand::Expiry);
        if !request.demands.iter().all(has_timeout) || !self.has_run(member, began_us, ended_us) {
            return Ok(());
        }

        let paths = self.paths(Standard::MembersUsed, began_us, ended_us);
        let late_us = self.timing.tick_us + 3 * paths.step_us(member);
        let each_us = self.timing.request_timeout_us + late_us;
        let mut limit_us = self.timing.client_us + request.demands.len() as u64 * each_us;

        // The request's timeout begins after this wait ("After a start" in `docs/concepts/failures.md`).
        if self.may_be_catching_up(member, began_us) {
            limit_us += 2 * self.timing.election_us + 2 * SECOND;
        }

        let leader = self.leader_during(request.group, began_us, ended_us);
        let is_led = leader.is_some_and(|it| paths.stays_in_touch(request.group, member, it));

        // The timeout of a call that is passed on runs at the other member. Its tunnel may take two more
        // round trips, and the call first waits for an ordinary election.
        if self.timing.relays_calls {
            let ways_us = (0..self.timing.members).map(|peer| 6 * paths.hop_us(member, peer));
            limit_us += ways_us.filter(|us| *us < NEVER_US).max().unwrap_or(0);
            limit_us += if is_led { 0 } else { self.timing.election_us / 2 };
        }

        // Without a leader, a server's read waits for up to two timeouts, as the manual says.
        if self.timing.relays_calls && request.demands == [Demand::Read] && !is_led {
            limit_us += each_us;
        }
        ensure!(
            ended_us - began_us <= limit_us,
            "request-hangs",
            "{}. It must end within {}, whatever delays the member; the run has {}",
            request.describe(),
            millis(limit_us),
            self.lasting(request)
        );
        Ok(())
    }

    fn is_stopped_by_store(&self, request: &Request) -> bool {
        let is_hung = |member| {
            let mut faults = self.faults.begun_by(request.began_us);
            faults.any(|it| it.fault == Fault::HungStore && it.affects(member))
        };
        let leader = self.leader_during(request.group, request.began_us, request.ended_us);
        let is_write = request.demands.contains(&Demand::Write);
        is_write && request.end != RequestEnd::Served && leader.is_some_and(is_hung)
    }

    fn check_best_quorum(
        &self,
        request: &Request,
        from_us: u64,
        until_us: u64,
    ) -> Result<u64, Violation> {
        // A leader that was still catching up when the request began can lead all the same.
        let leader = self.leader_during(request.group, from_us, until_us);
        let absences = leader.into_iter().flat_map(|it| self.absences(it, from_us, until_us));
        let returns_us = absences.map(|it| it.until_us).filter(|at_us| *at_us < until_us);
        let from_us = returns_us.fold(from_us, u64::max);
        let paths = self.paths(Standard::BestQuorum, from_us, until_us);

        let is_only_crash_loop = paths.faults.iter().all(|it| it.fault == Fault::CrashLoop);
        if is_only_crash_loop || self.is_hidden_by_snapshot(request) {
            return Ok(NEVER_US);
        }

        // If no election can succeed, the best quorum is out of reach once the leader is lost.
        let can_elect = paths.present.iter().any(|it| paths.can_elect(*it));
        let may_lose_leader =
            self.single_events > 0 || paths.faults.iter().any(|it| it.device().is_none());

        // A leader with a hung disk must hand over even then.
        let is_hung = |it: &&LastingFault| matches!(it.fault, Fault::HungStore | Fault::HungWal);
        let is_handed_over = paths.faults.iter().any(is_hung)
            && self.leader_during(request.group, from_us, until_us).is_none();
        if !can_elect && (may_lose_leader || is_handed_over) {
            return Ok(NEVER_US);
        }

        let of_leader = |leader: usize| {
            let serves = paths.is_steady(leader)
                && paths.stays_in_touch(request.group, request.member, leader);
            if serves { request.bound_us(&paths, leader) } else { NEVER_US }
        };
        let or_successor_us = |leader: usize| {
            let successors = self.successors(&paths, (request.group, leader), from_us);
            let instead_us = successors.into_iter().map(of_leader).max().unwrap_or(NEVER_US);

            // As the manual says, distance alone is no reason to hand over.
            let mut distant = self.paths(Standard::BestQuorum, from_us, until_us);
            distant.faults.retain(|it| it.fault == Fault::DistantLink && it.affects(leader));
            let is_distant = !distant.faults.is_empty();
            let distance_us = if is_distant { request.bound_us(&distant, leader) } else { 0 };

            of_leader(leader).min(instead_us + self.tolerance_us(&paths) + distance_us)
        };

        // If no member that can lead has done so meanwhile, any of them should have.
        let tenures = || self.tenures.get(&request.group).into_iter().flatten();
        let can_lead = |member: &usize| paths.round_us(*member, false) < NEVER_US;
        let met = tenures().filter(|it| it.from_us <= until_us && from_us < it.until_us);
        let mut leaders = Vec::from_iter(met.map(|it| it.member).filter(can_lead));
        if leaders.is_empty() {
            leaders.extend(paths.present.iter().copied().filter(can_lead));
        }
        let bound_us = leaders.into_iter().map(or_successor_us).max().unwrap_or(NEVER_US);

        // A request that meets a transfer or an election is checked once the new leader has settled.
        let latest = tenures().filter(|it| it.from_us <= until_us).max_by_key(|it| it.from_us);
        if latest.is_some_and(|tenure| !can_elect && self.cannot_commit(request, tenure)) {
            return Ok(NEVER_US);
        }
        let settled_us = latest.map_or(0, |tenure| {
            // Even a read waits for the leader's first entry, which may be behind another write.
            let write_us = paths.demand_us(Demand::Write, request.member, tenure.member);
            let first_entry_us = if write_us < NEVER_US { 2 * write_us } else { 0 };
            tenure.from_us + self.timing.election_us.max(first_entry_us)
        });
        let ready_us = settled_us.max(self.installed_at_us(request));
        let start_us = from_us.max(self.masked_at_us(until_us)).max(ready_us);

        // If a cut ends before the leader must have handed over, nothing resends the write that it has swallowed.
        let is_still_cut = self.faults.active(start_us).any(|it| it.fault == Fault::CutLink);
        if !is_still_cut && self.may_be_dropped(request, until_us) {
            return Ok(NEVER_US);
        }

        let cause = match self.is_stopped_by_store(request) {
            true => "the leader's store is hung",
            false => "it has waited for a slow member or link",
        };
        ensure!(
            until_us <= start_us + bound_us,
            "unmasked-fault",
            "{}. The best quorum allows {}, but {cause}; the run has {}",
            request.describe(),
            millis(bound_us),
            self.lasting(request)
        );
        Ok(start_us + bound_us)
    }

    /// Checks a renewal that has found its timer ended, although that was to last until `due_us`.
    pub fn check_late_renewal(&self, renewal: &Request, due_us: u64) -> Checked {
        let Request { group, member, began_us, ended_us, .. } = *renewal;
        let is_throughout =
            |it: &&Tenure| self.settled_at_us(renewal, it) <= began_us && ended_us < it.until_us;
        let mut tenures = self.tenures.get(&group).into_iter().flatten();
        let Some(leader) = tenures.rfind(is_throughout).map(|it| it.member) else { return Ok(()) };

        // A starved process may not have read the renewal yet.
        let paths = self.paths(Standard::MembersUsed, began_us, ended_us);
        let is_starved =
            paths.faults.iter().any(|it| it.fault == Fault::Starved && it.affects(leader));
        let is_forwarded = member != leader;
        let is_lost = is_forwarded && !paths.stays_in_touch(group, member, leader);
        if is_starved || is_lost || !paths.present.contains(&member) {
            return Ok(());
        }

        let way_us = self.timing.client_us + paths.step_us(member) + paths.hop_us(member, leader);
        ensure!(
            began_us + way_us >= due_us,
            "renewal-ignored",
            "{}, and found it expired. It was to last until {}, and the renewal had reached the \
             leader; the run has {}",
            renewal.describe(),
            millis(due_us),
            self.lasting(renewal)
        );
        Ok(())
    }

    /// A leader starts its timers once its first entry is committed, which may need a member to return.
    fn timers_start_at_us(&self, at_leader: &Request, tenure: &Tenure) -> u64 {
        let settled_us = self.settled_at_us(at_leader, tenure);
        let paths = self.paths(Standard::MembersUsed, tenure.from_us, settled_us);
        if paths.round_us(tenure.member, true) < NEVER_US {
            return settled_us;
        }

        let absences = self.away.iter().filter(|it| it.from_us <= settled_us);
        absences.map(|it| it.until_us).fold(settled_us, u64::max)
    }

    /// Checks a timer that was due at `request.began_us`, and that each new leader restarts for
    /// `restart_us`. The request's member does not matter.
    pub fn check_expiry(&self, request: &Request, restart_us: u64) -> Checked {
        for tenure in self.tenures.get(&request.group).into_iter().flatten() {
            let (leader, until_us) = (tenure.member, request.ended_us.min(tenure.until_us));
            let at_leader = Request { member: leader, ..request.clone() };
            let start_us =
                request.began_us.max(self.timers_start_at_us(&at_leader, tenure) + restart_us);
            if until_us <= start_us {
                continue;
            }

            let paths = self.paths(Standard::MembersUsed, start_us, until_us);
            let bound_us = at_leader.bound_us(&paths, leader);
            ensure!(
                until_us <= start_us + bound_us || !paths.is_steady(leader),
                "slow-expiry",
                "{}. It may take {} from {} on; the run has {}",
                at_leader.describe(),
                millis(bound_us),
                millis(start_us),
                self.lasting(request)
            );
        }
        Ok(())
    }
}
