//! Checks why, how often and how fast each group changes its leader.

use super::checker::{Away, Tenure};
use super::paths::{Paths, Standard};
use super::requests::FORMING_ELECTIONS;
use super::successors::{HUNG_ELECTIONS, MEMORY_ELECTIONS};
use super::{Absence, Demand, NEVER_US, TimeChecker, Timing, millis};
use crate::ensure;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use quorate_engine::types::GroupId;
use std::collections::BTreeSet;

/// The ticks between the campaigns of two voters.
const CAMPAIGN_TICKS_APART: u64 = 2;

/// A leader notices that it has lost its quorum within two election timeouts, and its followers need as
/// long again. An election within this many can thus still be the result of a fault.
const AFTERMATH_ELECTIONS: u64 = 4;

impl TimeChecker {
    /// Records which member leads `group` in the highest term, if any does. Repetitions are ignored.
    pub fn on_leader(
        &mut self,
        now_us: u64,
        group: GroupId,
        leader: Option<(u64, usize)>,
    ) -> Checked {
        let latest = self.tenures.get(&group).and_then(|tenures| tenures.last().copied());
        let is_serving = |(term, member): &(u64, usize)| {
            let mut absences = self.absences(*member, now_us, now_us);
            let is_gone = absences.any(|it| !it.how.may_lead() && !it.has_returned);
            !is_gone && latest.is_none_or(|it| it.term <= *term)
        };
        let leader = leader.filter(is_serving);

        if let Some(tenure) = latest.filter(|it| it.until_us == NEVER_US) {
            if leader == Some((tenure.term, tenure.member)) {
                return Ok(());
            }
            self.check_deposed(now_us, group, &tenure)?;
            self.latest_tenure(group).until_us = now_us;
        }

        let Some((term, member)) = leader else { return Ok(()) };
        let tenure = Tenure { member, term, from_us: now_us, until_us: NEVER_US };
        self.tenures.entry(group).or_default().push(tenure);
        self.check_count(now_us, group)
    }

    fn latest_tenure(&mut self, group: GroupId) -> &mut Tenure {
        let latest = self.tenures.get_mut(&group).and_then(|tenures| tenures.last_mut());
        latest.expect("the group has had a leader")
    }

    /// Records that the leader begins to hand `group` over. If that fails, it serves again after an
    /// election timeout.
    pub fn on_transfer(&mut self, now_us: u64, group: GroupId, to: usize) {
        let latest = self.tenures.get(&group).and_then(|tenures| tenures.last().copied());
        let Some(tenure) = latest.filter(|it| it.until_us == NEVER_US) else { return };
        self.transfers.entry((group, tenure.term)).or_default().push((to, now_us));

        // A new cluster's members become eligible one by one, so a second transfer may find a better one.
        let is_forming = now_us < FORMING_ELECTIONS * self.timing.election_us;
        let has_led = self.tenures[&group].iter().any(|it| it.member == to);
        if is_forming && !has_led && self.elections(group) > 1 {
            *self.late_arrivals.entry(group).or_default() += 1;
        }

        // While a preferred member is away, the named groups that it has led are spread over the others.
        let is_missed = |away: &&Away| {
            let has_led = self.tenures[&group].iter().any(|it| it.member == away.member);
            let is_third = away.member != to && away.member != tenure.member;

            // Its wait doubles with each loss after the first.
            let losses = self.absences(away.member, 0, now_us).count();
            let wait_us = self.timing.healthy_us << losses.saturating_sub(1).min(16);
            has_led && is_third && now_us < away.until_us + wait_us
        };
        let missed_since_us = self.away.iter().rfind(is_missed).map(|away| away.from_us);

        // The same happens while it is impaired.
        let has_left = |member: &usize| {
            let has_led = self.tenures[&group].iter().any(|it| it.member == *member);
            has_led && *member != to && *member != tenure.member
        };
        let impairment = self.faults.begun_by(now_us).find(|it| it.members.iter().any(has_left));
        let missed_since_us = missed_since_us.or(impairment.map(|it| it.from_us));

        if group != GroupId::ROOT {
            self.detours.extend(missed_since_us.map(|since_us| (group, since_us)));
        }

        // The survivor with the longer log wins an election, even if the other one is preferred.
        let lost = self.lost_predecessor(group, &tenure, now_us);
        if let Some(lost) = lost.filter(|it| it.member != to) {
            self.detours.insert((group, lost.from_us));
        }

        // The successor catches up, is told to campaign, and wins.
        let paths = self.paths(Standard::MembersUsed, now_us, now_us);
        let catch_up_us = paths.demand_us(Demand::Write, to, tenure.member);
        let transfer_us = catch_up_us + paths.election_us();
        let failure_us =
            self.timing.election_us + self.timing.tick_us + paths.step_us(tenure.member);
        let is_certain = paths.present.contains(&to) && transfer_us < failure_us;

        self.latest_tenure(group).until_us = now_us;
        let pause_us = if is_certain { transfer_us } else { failure_us };
        let resumed = Tenure { from_us: now_us + pause_us, ..tenure };
        self.tenures.entry(group).or_default().push(resumed);
    }

    /// Returns the absence of the leader before `tenure`, if that has caused the election and still lasts.
    fn lost_predecessor(&self, group: GroupId, tenure: &Tenure, now_us: u64) -> Option<&Away> {
        let before = self.tenures[&group].iter().rfind(|it| it.term < tenure.term)?;
        let mut absences = self.absences(before.member, now_us, now_us);
        absences.find(|it| it.from_us <= tenure.from_us)
    }

    /// A leader that is steady, and is not handing over, must stay.
    fn check_deposed(&self, now_us: u64, group: GroupId, tenure: &Tenure) -> Checked {
        let aftermath_us = AFTERMATH_ELECTIONS * self.timing.election_us;
        let paths = self.paths(Standard::MembersUsed, now_us.saturating_sub(aftermath_us), now_us);

        // A slow member may act on a transfer, or on its pre-votes, long after it has got them.
        let is_recent = now_us < tenure.from_us + aftermath_us;
        let may_be_late = is_recent && paths.faults.iter().any(|it| it.fault != Fault::CrashLoop);

        // A member that was frozen when it was told to campaign does so as it resumes.
        let mut transfers = self.transfers.get(&(group, tenure.term)).into_iter().flatten();
        let has_resumed = transfers.any(|&(to, at_us)| {
            let mut absences = self.absences(to, at_us, at_us + self.timing.election_us);
            absences.any(|it| it.how == Absence::Frozen && it.has_returned && now_us < it.until_us)
        });

        // A rival may have collected its pre-votes before it heard of the winner.
        let may_be_rival = now_us <= tenure.from_us + paths.election_us();
        ensure!(
            may_be_rival || may_be_late || has_resumed || !paths.is_steady(tenure.member),
            "needless-election",
            "group {group}: member {} has lost the leadership of term {}, although a quorum always \
             answers it in time; the run has {}",
            tenure.member,
            tenure.term,
            self.faults.describe(now_us)
        );
        Ok(())
    }

    /// Returns the number of leaders that have served `group`.
    fn elections(&self, group: GroupId) -> u64 {
        let mut terms =
            Vec::from_iter(self.tenures.get(&group).into_iter().flatten().map(|it| it.term));
        terms.dedup();
        terms.len() as u64
    }

    /// Returns the number of leaders of the group that has had the most.
    pub fn most_elections(&self) -> u64 {
        self.tenures.keys().map(|group| self.elections(*group)).max().unwrap_or(0)
    }

    /// Returns the elections that one absence of a member in a crash loop may cause, if each other member
    /// is a tiebreaker, or has a disk that counts as hung around that time.
    fn stopgaps(&self, away: &Away) -> u64 {
        let Timing { members, election_us, .. } = self.timing;
        let remembered_us = away.from_us.saturating_sub(MEMORY_ELECTIONS * election_us);
        let is_impaired = |other: &usize| {
            let mut faults = self.faults.between(remembered_us, away.until_us);
            faults.any(|it| {
                it.affects(*other)
                    && it.device().is_some()
                    && it.delay_us >= HUNG_ELECTIONS * election_us
            })
        };

        let others = || (0..members).filter(|other| *other != away.member);
        if !others().all(|other| is_impaired(&other) || self.tiebreakers.contains(&other)) {
            return 0;
        }

        // The leadership goes away and back. In between, an impaired winner hands over to a better one.
        2 + u64::from(others().any(|other| is_impaired(&other)))
    }

    /// Returns whether the other members with a WAL that works are too few for a quorum.
    fn is_needed_for_quorum(&self, member: usize, now_us: u64) -> bool {
        let can_vote = |other: &usize| {
            let mut faults = self.faults.begun_by(now_us);
            *other != member && !faults.any(|it| it.fault == Fault::HungWal && it.affects(*other))
        };
        (0..self.timing.members).filter(can_vote).count() <= self.timing.members / 2
    }

    /// Each trouble may move the leadership away and back. A member in a crash loop gets it back only
    /// until its wait, which doubles, is longer than it stays up.
    fn check_count(&self, now_us: u64, group: GroupId) -> Checked {
        let mut troubles = 1 + self.single_events;
        let mut stopgaps = 0;
        for lasting in self.faults.begun_by(now_us) {
            troubles += 1;

            // An end of a bad link that has restarted gets the group before it has noticed that link.
            let has_restarted = |end: &&usize| !self.has_run(**end, lasting.from_us, now_us);
            let ends = BTreeSet::from_iter(
                lasting.links.iter().map(|(from, _)| from).filter(has_restarted),
            );
            stopgaps += ends.len() as u64;

            if lasting.fault == Fault::CrashLoop {
                let doublings = (lasting.gap_us / self.timing.healthy_us).max(1).ilog2();

                // The members that count its losses forget them when they restart.
                troubles += (1 + self.single_events) * (1 + u64::from(doublings));

                // A cluster that has no quorum without the member may need an election after each crash.
                let crashes = self.absences(lasting.members[0], 0, now_us);
                match self.is_needed_for_quorum(lasting.members[0], now_us) {
                    true => troubles += crashes.count() as u64,
                    false => stopgaps += crashes.map(|away| self.stopgaps(away)).sum::<u64>(),
                }
            }
        }

        let paths = self.paths(Standard::MembersUsed, 0, now_us);
        let everyone = Paths { present: (0..self.timing.members).collect(), ..paths };
        let is_sound = everyone.present.iter().all(|it| everyone.is_steady(*it));

        let (elections, lasting) = (self.elections(group), self.faults.describe(now_us));
        let detours = self.detours.iter().filter(|(of, _)| *of == group).count() as u64;
        let explained =
            2 * troubles + stopgaps + detours + self.late_arrivals.get(&group).unwrap_or(&0);
        let check = |cause: &str| {
            ensure!(
                elections <= explained,
                "too-many-elections",
                "group {group} has elected {elections} leaders, of which its faults explain \
                 {explained}, {cause}; the run has {lasting}"
            );
            Ok(())
        };
        if is_sound {
            return check("although every member that runs is fit to lead");
        }
        if self.is_masking_checked {
            return check("because a slow member keeps getting the leadership");
        }
        Ok(())
    }

    /// Checks that no group has been without a leader for too long. Call it at short intervals.
    pub fn check_vacancies(&self, now_us: u64) -> Checked {
        for (group, tenures) in &self.tenures {
            if let Some(lost) = tenures.last().filter(|tenure| tenure.until_us < now_us) {
                self.check_vacancy(now_us, *group, lost)?;
            }
        }
        Ok(())
    }

    fn check_vacancy(&self, now_us: u64, group: GroupId, lost: &Tenure) -> Checked {
        let timing = self.timing;

        // Each member that leaves, or that restores the quorum, starts the election again.
        let departures = self.away.iter().filter(|it| it.from_us >= lost.until_us);
        let departed_us = departures.map(|it| it.from_us).max().unwrap_or(lost.until_us);
        let mut paths = self.paths(Standard::MembersUsed, departed_us, now_us);
        let mut from_us = departed_us;
        if paths.present.len() <= timing.members / 2 {
            let returns = self.away.iter().map(|it| it.until_us).filter(|it| *it <= now_us);
            from_us = returns.fold(departed_us, u64::max);
            paths = self.paths(Standard::MembersUsed, from_us, now_us);
        }

        let election_us = paths.election_us();
        let is_alone = paths.present.len() + 1 >= timing.members && from_us == lost.until_us;
        let is_plain = is_alone && paths.faults.iter().all(|it| it.fault == Fault::CrashLoop);
        let is_closed = self
            .absences(lost.member, lost.until_us, lost.until_us)
            .any(|it| it.how == Absence::Closed && it.from_us == lost.until_us);

        // A voter that has not heard of the leader yet campaigns on a tick, and a longer log may beat it.
        let may_be_unheard = lost.until_us < lost.from_us + election_us;
        let notice_us = match is_closed && is_alone {
            true if may_be_unheard => timing.link_us + timing.tick_us + election_us,
            true => timing.link_us + timing.step_us,
            false => timing.election_us + 2 * timing.tick_us,
        };

        // If the first candidate cannot win, the others follow in turn, and then the random timeouts.
        let turns_us = CAMPAIGN_TICKS_APART * timing.tick_us * timing.members as u64;
        let retries_us = if is_plain { 0 } else { turns_us + 2 * timing.election_us + election_us };

        let is_sound = paths.present.iter().all(|it| paths.is_steady(*it));
        let best = Paths { standard: Standard::BestQuorum, ..paths };
        let can_elect = best.present.iter().any(|it| best.can_elect(*it));

        let lasting = self.faults.describe(now_us);
        let check = |until_us: u64, cause: &str| {
            ensure!(
                now_us <= until_us,
                "slow-failover",
                "group {group} has had no leader since member {} lost term {} at {}, and needs one by \
                 {}, {cause}; the run has {lasting}",
                lost.member,
                lost.term,
                millis(lost.until_us),
                millis(until_us)
            );
            Ok(())
        };
        if is_sound {
            let until_us = from_us + notice_us + election_us + retries_us;
            return check(until_us, "because every member that runs is fit to lead");
        }
        if can_elect && self.is_masking_checked {
            let until_us =
                self.masked_at_us(now_us).max(from_us + AFTERMATH_ELECTIONS * timing.election_us);
            return check(until_us, "but a slow member disturbs the election");
        }
        Ok(())
    }
}
