//! Records who was present and who led during a timed run. `requests` and `elections` use that record.

use super::paths::{Paths, Standard};
use super::{Demand, Device, LastingFault, LastingFaults, NEVER_US, Timing};
use crate::faults::Fault;
use quorate_engine::types::{GroupId, LogIndex};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// The election timeouts that a cluster gets to work around a fault that is not a plain failure.
const MASKING_ELECTIONS: u64 = 5;
/// A transfer takes the successor's report, its last entries, its reply and the order to campaign across
/// the old leader's link. A loss can delay each.
const TRANSFER_HOPS: u64 = 4;

/// How a member has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It has begun a graceful stop, and may still lead.
    Stopping,
    /// Its process has ended, and its peers see the connections close.
    Closed,
    /// Its machine has lost power.
    Silent,
    /// Its process does not run, and later goes on with what it remembers.
    Frozen,
    /// Its WAL waits for a disk that never answers, so it is part of no quorum that writes.
    Hung,
}

impl Absence {
    pub(super) fn may_lead(self) -> bool {
        matches!(self, Absence::Stopping | Absence::Hung)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Away {
    pub member: usize,
    pub how: Absence,
    pub from_us: u64,
    /// When the member must have caught up again. With a hung disk, that can be never.
    pub until_us: u64,
    pub has_returned: bool,
}

/// A time in which one member is expected to serve as a group's leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tenure {
    pub member: usize,
    pub term: u64,
    pub from_us: u64,
    pub until_us: u64,
}

/// The parts of a member that limit its unsaved writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Core,
    Apply,
}

pub struct TimeChecker {
    pub timing: Timing,
    pub faults: LastingFaults,
    pub(super) away: Vec<Away>,
    pub(super) tenures: BTreeMap<GroupId, Vec<Tenure>>,
    /// The crashes, stops and requested transfers so far, apart from those of a crash loop.
    pub(super) single_events: u64,
    last_event_us: u64,
    pub(super) tiebreakers: BTreeSet<usize>,
    /// For each group, the transfers to a better member that connected later than the others did.
    pub(super) late_arrivals: BTreeMap<GroupId, u64>,
    /// The absences, by their beginning, during which a group has been moved to a better survivor.
    pub(super) detours: BTreeSet<(GroupId, u64)>,
    /// The transfers that have begun, by group and term, each with its target and its time.
    pub(super) transfers: BTreeMap<(GroupId, u64), Vec<(usize, u64)>>,
    /// The times in which a replica has failed, by group and member.
    pub(super) failures: Vec<(GroupId, usize, Range<u64>)>,
    /// By group and recipient, the time from the first offer of each Raft snapshot until its installation.
    pub(super) snapshots: BTreeMap<(GroupId, usize), Vec<Range<u64>>>,
    /// Whether the run must be as good as its best quorum, and not only as the members that it uses.
    pub is_masking_checked: bool,
    /// By a member and the beginning of a fault of its store, when a checkpoint has first revealed that.
    store_delayed_us: BTreeMap<(usize, u64), u64>,
    /// By the same key, when a slight fault of the store has first held up writes.
    first_shortage_us: BTreeMap<(usize, u64), u64>,
    /// Until when each task has last been short of memory.
    short_of_memory_us: BTreeMap<(usize, Task), u64>,
    /// The requests that have met a lasting fault, and those of them that had no bound below the timeout.
    pub(super) bounded: Cell<(u64, u64)>,
    /// When each replica was first seen to be current after its member's latest start.
    pub(super) caught_up_us: BTreeMap<(GroupId, usize), u64>,
    /// For each group, the term of each member that takes itself for the leader.
    pub(super) leading: BTreeMap<GroupId, BTreeMap<usize, u64>>,
    /// The committed entries that each replica has yet to publish, with the times of their commits.
    pub(super) unpublished: BTreeMap<(GroupId, usize), VecDeque<(LogIndex, u64)>>,
}

impl TimeChecker {
    pub fn new(timing: Timing, faults: LastingFaults) -> TimeChecker {
        TimeChecker {
            timing,
            faults,
            away: Vec::new(),
            tenures: BTreeMap::new(),
            single_events: 0,
            last_event_us: 0,
            tiebreakers: BTreeSet::new(),
            late_arrivals: BTreeMap::new(),
            detours: BTreeSet::new(),
            transfers: BTreeMap::new(),
            failures: Vec::new(),
            snapshots: BTreeMap::new(),
            is_masking_checked: true,
            store_delayed_us: BTreeMap::new(),
            first_shortage_us: BTreeMap::new(),
            short_of_memory_us: BTreeMap::new(),
            caught_up_us: BTreeMap::new(),
            bounded: Cell::default(),
            leading: BTreeMap::new(),
            unpublished: BTreeMap::new(),
        }
    }

    /// Returns the cluster at its worst between the two times.
    pub(super) fn paths(&self, standard: Standard, from_us: u64, until_us: u64) -> Paths<'_> {
        let is_present = |member: &usize| self.was_present(*member, from_us, until_us);
        Paths {
            timing: &self.timing,
            standard,
            faults: self.faults.between(from_us, until_us).collect(),
            present: (0..self.timing.members).filter(is_present).collect(),
            with_memory: Vec::new(),
        }
    }

    /// Like `paths`, but without the stalls and the lack of memory that have in fact not occurred.
    pub(super) fn paths_met(&self, from_us: u64, until_us: u64) -> Paths<'_> {
        let mut paths = self.paths(Standard::MembersUsed, from_us, until_us);

        // The backlog of an earlier wait takes some time to clear.
        let since_us = from_us.saturating_sub(self.timing.election_us / 2);
        paths.faults.retain(|it| !it.is_between_stalls(since_us, until_us));

        let was_short = |member: usize| {
            let mut shortages = self.short_of_memory_us.iter();
            shortages.any(|((at, _), until_us)| *at == member && since_us <= *until_us)
        };
        paths.with_memory.extend((0..self.timing.members).filter(|it| !was_short(*it)));
        paths
    }

    /// Like `paths_met`, but without the voters that may still wait for entries from the `leader`'s WAL. They
    /// have just returned, and a read of that WAL waits for its stalled sync.
    pub(super) fn paths_led_by(&self, leader: usize, from_us: u64, until_us: u64) -> Paths<'_> {
        let mut paths = self.paths_met(from_us, until_us);
        let stalls =
            paths.faults.iter().filter(|it| it.device() == Some(Device::Wal) && it.affects(leader));
        let stalled_us = stalls.map(|it| it.from_us.max(from_us.saturating_sub(it.delay_us))).min();

        if let Some(since_us) = stalled_us {
            paths.present.retain(|it| *it == leader || self.has_run(*it, since_us, until_us));
        }
        paths
    }

    /// Records whether `task` of `member` has to wait for a disk, so that its memory stays bounded.
    pub(crate) fn on_memory(&mut self, now_us: u64, member: usize, task: Task, is_short: bool) {
        if is_short {
            self.short_of_memory_us.insert((member, task), NEVER_US);

            // A store whose single delays are tolerable shows no harm until it cannot keep up.
            let is_slight = |it: &&LastingFault| {
                it.device() == Some(Device::Store) && it.delay_us <= self.timing.election_us / 4
            };
            for fault in self.faults.active(now_us).filter(is_slight) {
                if fault.affects(member) {
                    self.first_shortage_us.entry((member, fault.from_us)).or_insert(now_us);
                }
            }
        } else if let Some(until_us) = self.short_of_memory_us.get_mut(&(member, task)) {
            *until_us = now_us.min(*until_us);
        }
    }

    pub(super) fn absences(
        &self,
        member: usize,
        from_us: u64,
        until_us: u64,
    ) -> impl Iterator<Item = &Away> {
        let overlaps = move |it: &&Away| it.from_us <= until_us && from_us < it.until_us;
        self.away.iter().filter(move |it| it.member == member).filter(overlaps)
    }

    /// Returns whether `member` has run, and has been caught up, throughout the two times.
    pub fn was_present(&self, member: usize, from_us: u64, until_us: u64) -> bool {
        self.absences(member, from_us, until_us).next().is_none()
    }

    /// Like `was_present`, but the member's WAL may have hung.
    pub fn has_run(&self, member: usize, from_us: u64, until_us: u64) -> bool {
        self.absences(member, from_us, until_us).all(|it| it.how == Absence::Hung)
    }

    pub fn was_frozen(&self, member: usize, from_us: u64, until_us: u64) -> bool {
        self.absences(member, from_us, until_us).any(|it| it.how == Absence::Frozen)
    }

    /// Returns the member that has led `group` throughout the two times, if there is one.
    pub fn leader_during(&self, group: GroupId, from_us: u64, until_us: u64) -> Option<usize> {
        let mut tenures = self.tenures.get(&group)?.iter();
        let tenure = tenures.rfind(|it| it.from_us <= from_us && until_us < it.until_us)?;
        Some(tenure.member)
    }

    /// Returns when the cluster must have worked around all that has happened until `now_us`.
    pub(super) fn masked_at_us(&self, now_us: u64) -> u64 {
        let onsets = self.faults.begun_by(now_us).map(|it| it.from_us);
        let absences = self.away.iter().flat_map(|it| [it.from_us, it.until_us]);
        let revealed = self.store_delayed_us.values().chain(self.first_shortage_us.values());
        let events = absences.chain(revealed.copied());
        let events = events.chain([self.last_event_us]).filter(|at_us| *at_us <= now_us);
        let latest_us = onsets.chain(events).max().unwrap_or(0);

        let lossy = self.faults.begun_by(now_us).filter(|it| it.fault == Fault::LossyLink);
        let transfer_us: u64 = lossy.map(|it| TRANSFER_HOPS * it.delay_us).sum();
        latest_us + MASKING_ELECTIONS * self.timing.election_us + transfer_us
    }

    /// Records that `member` begins a checkpoint.
    pub fn on_checkpoint(&mut self, now_us: u64, member: usize) {
        for fault in self.faults.active(now_us) {
            if fault.device() == Some(Device::Store) && fault.affects(member) {
                self.store_delayed_us.entry((member, fault.from_us)).or_insert(now_us);
            }
        }
    }

    /// Records that `lasting` begins or ends.
    pub fn on_fault(&mut self, now_us: u64, lasting: &LastingFault, begins: bool) {
        for &member in lasting.members.iter().filter(|_| lasting.fault == Fault::HungWal) {
            match begins {
                true => self.on_absence(now_us, member, Absence::Hung),
                false => self.end_absences(now_us, member, |how| how == Absence::Hung),
            }
        }
    }

    /// Returns the counts that a run reports.
    pub fn counts(&self) -> [(&'static str, u64); 2] {
        let (met, unbounded) = self.bounded.get();
        [
            ("requests under lasting faults", met),
            ("requests under lasting faults without a bound", unbounded),
        ]
    }

    pub fn on_single_event(&mut self, now_us: u64) {
        self.single_events += 1;
        self.last_event_us = now_us;
    }

    /// Records that the state machine of one replica has failed. Its group may change its leader for that.
    pub fn on_replica_failed(&mut self, now_us: u64, group: GroupId, member: usize) {
        self.on_single_event(now_us);
        self.failures.push((group, member, now_us..u64::MAX));
    }

    /// The replica has one request timeout to catch up.
    pub fn on_failure_ended(&mut self, now_us: u64, group: GroupId, member: usize) {
        let own = self.failures.iter_mut().filter(|it| (it.0, it.1) == (group, member));
        for (_, _, time) in own {
            time.end = time.end.min(now_us + self.timing.request_timeout_us);
        }
    }

    pub fn on_snapshot_offered(&mut self, now_us: u64, group: GroupId, member: usize) {
        let transfers = self.snapshots.entry((group, member)).or_default();
        if transfers.last().is_none_or(|last| last.end <= now_us) {
            transfers.push(now_us..u64::MAX);
        }
    }

    pub fn on_snapshot_installed(&mut self, now_us: u64, group: GroupId, member: usize) {
        if let Some(last) = self.snapshots.get_mut(&(group, member)).and_then(|it| it.last_mut()) {
            last.end = last.end.min(now_us);
        }
    }

    /// A member gets the entries after an installed snapshot only once that is durable.
    pub(crate) fn on_snapshot_durable(&mut self, now_us: u64, group: GroupId, member: usize) {
        if let Some(last) = self.snapshots.get_mut(&(group, member)).and_then(|it| it.last_mut()) {
            last.end = last.end.max(now_us);
        }
    }

    /// Records whether `member` has caught up in `group` since its start.
    pub fn on_readiness(&mut self, now_us: u64, group: GroupId, member: usize, is_current: bool) {
        let caught_up_us = self.caught_up_us.entry((group, member)).or_default();
        *caught_up_us = if is_current { now_us.min(*caught_up_us) } else { NEVER_US };
    }

    /// Records the priority for leadership with which `member` has started.
    pub fn on_priority(&mut self, member: usize, priority: u8) {
        match priority {
            0 => self.tiebreakers.insert(member),
            _ => self.tiebreakers.remove(&member),
        };
    }

    pub fn on_absence(&mut self, now_us: u64, member: usize, how: Absence) {
        self.away.push(Away {
            member,
            how,
            from_us: now_us,
            until_us: NEVER_US,
            has_returned: false,
        });
        if how.may_lead() {
            return;
        }

        let latest = self.tenures.values_mut().filter_map(|tenures| tenures.last_mut());
        for tenure in latest.filter(|it| it.member == member) {
            tenure.until_us = tenure.until_us.min(now_us);
        }
    }

    /// Returns how long `demand` may take at `member` under any leader that can serve it.
    pub fn longest_us(&self, now_us: u64, demand: Demand, member: usize) -> u64 {
        let mut paths = self.paths(Standard::MembersUsed, now_us, now_us);
        paths.present = (0..self.timing.members).collect();

        let each_us = paths.present.iter().map(|leader| paths.demand_us(demand, member, *leader));
        each_us.filter(|us| *us < NEVER_US).max().unwrap_or(0)
    }

    /// Records that `member` has a new process, or is no longer frozen. If its WAL was hung, it still is.
    pub fn on_return(&mut self, now_us: u64, member: usize) {
        self.end_absences(now_us, member, |how| how != Absence::Hung);
    }

    /// The member gets the time to connect, and to fetch what it has missed.
    fn end_absences(&mut self, now_us: u64, member: usize, ends: impl Fn(Absence) -> bool) {
        // A heartbeat finds the follower, an append finds the end of its log, and the next one fills it.
        let needed_at = |at_us| {
            let round_us = match self.longest_us(at_us, Demand::Write, member) {
                // A member with a hung store completes no write, but still acknowledges entries.
                0 => self.longest_us(at_us, Demand::Renewal, member),
                write_us => write_us,
            };
            self.timing.redial_us + self.timing.tick_us + 3 * round_us
        };

        // A fault that begins meanwhile slows that down too.
        let needed_us = needed_at(now_us);
        let catch_up_us = needed_us.max(needed_at(now_us + needed_us));

        for away in self.away.iter_mut().filter(|it| it.member == member && ends(it.how)) {
            away.until_us = away.until_us.min(now_us + catch_up_us);
            away.has_returned = true;
        }
    }
}
