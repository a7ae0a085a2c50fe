//! Derives which members may lead, from the rules in "One slow member" in `docs/concepts/failures.md`.
//!
//! A fault gives a member's waits a lower and an upper bound. A leader must hand over only if it is
//! clearly slower than another member wherever within those bounds the waits fall.

use super::checker::Tenure;
use super::paths::Paths;
use super::{LastingFault, NEVER_US, TimeChecker};
use crate::faults::Fault;
use crate::plan::{MS, SECOND};
use quorate_engine::types::GroupId;

/// A member is clearly slower if it waits this many times as long as another.
const CLEAR_FACTOR: u64 = 4;
/// A disk counts as hung after this many election timeouts.
pub(super) const HUNG_ELECTIONS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Cpu,
    /// The link to this third member.
    Link(usize),
    Store,
    Wal,
}

const DISKS: [Cause; 2] = [Cause::Store, Cause::Wal];

impl TimeChecker {
    /// Returns the members that the cluster has no reason to replace as its leader. Those that are
    /// `waiting` take over only from a hung disk.
    pub(super) fn fit_leaders(&self, paths: &Paths<'_>, waiting: &[usize]) -> Vec<usize> {
        let has_successor = |member: usize| {
            let mut others = paths.present.iter().filter(|other| **other != member);
            others.any(|other| self.succeeds(paths, member, *other, waiting.contains(other)))
        };
        let can_lead = |member: &usize| paths.round_us(*member, false) < NEVER_US;

        let candidates = paths.present.iter().copied().filter(can_lead);
        candidates.filter(|member| !has_successor(*member)).collect()
    }

    /// Returns the members that may still be waiting for the leadership of `group`, because they have
    /// lost it more than once.
    pub(super) fn waiting_members(&self, group: GroupId, now_us: u64) -> Vec<usize> {
        let tenures = self.tenures.get(&group).into_iter().flatten();
        let tenures = Vec::from_iter(tenures.filter(|it| it.from_us <= now_us));
        let changes = || tenures.windows(2).filter(|pair| pair[0].term != pair[1].term);
        let led_since_us = changes().next_back().map_or(0, |pair| pair[1].from_us);

        let may_wait = |member: &usize| {
            let is_loser = |it: &&[&Tenure]| it[0].member == *member && it[1].member != *member;
            let losses = changes().filter(is_loser).count();
            let wait_us = self.timing.healthy_us << losses.saturating_sub(1).min(16);

            let returns_us = self.absences(*member, 0, now_us).map(|it| it.until_us);
            let since_us = returns_us.fold(led_since_us, u64::max);
            losses > 1 && now_us < since_us + wait_us + self.timing.election_us
        };
        (0..self.timing.members).filter(may_wait).collect()
    }

    /// Returns whether `member` must hand over to `other`.
    fn succeeds(&self, paths: &Paths<'_>, member: usize, other: usize, is_waiting: bool) -> bool {
        let hung_us = HUNG_ELECTIONS * self.timing.election_us;
        let may_hang = DISKS.iter().any(|disk| paths.longest_wait_us(other, *disk) >= hung_us);
        let keeps_crashing = paths.total_us(other, &[Fault::CrashLoop]) > 0;
        if may_hang || keeps_crashing || !paths.is_steady(other) {
            return false;
        }

        // A transfer is aborted after an election timeout, and takes a round trip and the order to campaign.
        let link_us = paths.delay_us(|it| it.joins(member, other));
        if 3 * link_us >= self.timing.election_us {
            return false;
        }

        // A store is synced only for a checkpoint.
        let is_known =
            |cause: &Cause| *cause != Cause::Store || self.store_delayed_us.contains_key(&member);

        let is_independent = paths.without(member).is_steady(other);
        let mut disks = DISKS.into_iter().filter(is_known);
        if disks.any(|disk| paths.repeated_wait_us(member, disk) >= NEVER_US) {
            return is_independent;
        }

        let may_be_impaired = paths.present.iter().any(|&third| paths.may_be_slower(other, third));
        if may_be_impaired || is_waiting || self.tiebreakers.contains(&other) {
            return false;
        }

        let mut causes = paths.causes(member, other).into_iter().filter(is_known);
        causes.any(|cause| {
            paths.is_slower(member, other, cause) && (is_independent || !DISKS.contains(&cause))
        })
    }
}

impl Paths<'_> {
    /// Returns what two members compare.
    fn causes(&self, member: usize, other: usize) -> Vec<Cause> {
        let thirds = self.present.iter().filter(|it| ![member, other].contains(it));
        let links = thirds.map(|third| Cause::Link(*third));
        links.chain([Cause::Cpu]).chain(DISKS).collect()
    }

    fn is_slower(&self, member: usize, other: usize, cause: Cause) -> bool {
        let wait_us = self.repeated_wait_us(member, cause);
        let others_us = self.longest_wait_us(other, cause);
        wait_us >= self.threshold_us(cause) && wait_us >= CLEAR_FACTOR * others_us
    }

    fn may_be_slower(&self, member: usize, other: usize) -> bool {
        let is_possible = |cause| {
            // A distant link delays only one report, and a starved third member delays both members'.
            let wait_us = match cause {
                Cause::Link(third) => self.lost_us(member, third) + self.timing.link_us,
                _ => self.longest_wait_us(member, cause),
            };
            let others_us = self.repeated_wait_us(other, cause);
            wait_us >= self.threshold_us(cause) && wait_us >= CLEAR_FACTOR * others_us
        };
        member != other && self.causes(member, other).into_iter().any(is_possible)
    }

    fn threshold_us(&self, cause: Cause) -> u64 {
        let default_ms = match cause {
            Cause::Cpu => 50,
            Cause::Link(_) => 100,
            Cause::Store => 250,
            Cause::Wal => 40,
        };
        default_ms * MS * self.timing.election_us.max(SECOND) / SECOND
    }

    /// Returns a wait that `member` is certain to have again and again.
    fn repeated_wait_us(&self, member: usize, cause: Cause) -> u64 {
        let (steady, stuttering) = match cause {
            Cause::Cpu => {
                // A member measures this only twice in a tick.
                let stall_us = self.total_us(member, &[Fault::Starved]);
                return stall_us.saturating_sub(self.timing.tick_us / 5);
            }
            Cause::Link(third) => {
                return self.lost_us(member, third).saturating_sub(self.timing.link_us);
            }
            Cause::Store => ([Fault::SlowStore, Fault::HungStore], Fault::StutteringStore),
            Cause::Wal => ([Fault::SlowWal, Fault::HungWal], Fault::StutteringWal),
        };

        // A sync can begin at any point of a stall, and a short stall can pass without one.
        let stall_us = self.total_us(member, &[stuttering]);
        let is_noticed = stall_us >= HUNG_ELECTIONS * self.timing.election_us;
        let noticed_us = if is_noticed { self.timing.election_us / 2 } else { 0 };
        self.total_us(member, &steady).max(noticed_us)
    }

    fn longest_wait_us(&self, member: usize, cause: Cause) -> u64 {
        let disk_us = |faults| {
            let each_us = self.timing.sync_us + self.total_us(member, faults);
            self.timing.syncs_in_a_row * each_us + self.step_us(member)
        };
        match cause {
            Cause::Cpu => self.step_us(member),
            // A silence of three ticks counts as the worst delay for as long as it lasts.
            Cause::Link(third)
                if self.total_us(third, &[Fault::Starved]) >= 2 * self.timing.tick_us =>
            {
                NEVER_US
            }
            Cause::Link(third) => self.hop_us(member, third).max(self.hop_us(third, member)),
            Cause::Store => disk_us(&[Fault::SlowStore, Fault::StutteringStore, Fault::HungStore]),
            Cause::Wal => disk_us(&[Fault::SlowWal, Fault::StutteringWal, Fault::HungWal]),
        }
    }

    fn total_us(&self, member: usize, faults: &[Fault]) -> u64 {
        self.delay_us(|it| faults.contains(&it.fault) && it.affects(member))
    }

    /// Returns for how long a lost message holds up the link between two members.
    fn lost_us(&self, one: usize, other: usize) -> u64 {
        self.delay_us(|it: &LastingFault| it.fault != Fault::DistantLink && it.joins(one, other))
    }
}
