//! Faults that last for many election timeouts. In most runs they come in *episodes*: a fault ends, and
//! returns on the same member or on another.

use super::{NEVER_US, millis};
use crate::faults::Fault;
use crate::nemesis::log_uniform;
use crate::plan::{MS, Plan, SECOND, pick};
use quorate_raft::types::prng::Prng;
use std::fmt;
use std::ops::Range;

/// How long a starved process runs between two waits for the CPU.
pub const CPU_SLICE_US: u64 = 10 * MS;

/// The end of a fault leaves its members this many election timeouts to connect and catch up.
const RECOVERY_ELECTIONS: u64 = 3;
/// The ticks for which an episode lasts, and those until the next one.
const EPISODE_TICKS: (u64, u64) = (10, 90);
const PAUSE_TICKS: (u64, u64) = (1, 60);

/// A member's two disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    Wal,
    Store,
}

#[derive(Clone, Debug)]
pub struct LastingFault {
    pub fault: Fault,
    /// The members that have the fault. For a single link, these are both ends.
    pub members: Vec<usize>,
    /// The directed links that have the fault.
    pub links: Vec<(usize, usize)>,
    pub from_us: u64,
    /// When the fault ends, and when it can no longer delay anything. Both may be `NEVER_US`.
    pub until_us: u64,
    pub recovered_us: u64,
    /// The longest delay of one sync, step or message. In a crash loop, the time until the restart.
    pub delay_us: u64,
    /// For how long the member works between two stalls or crashes.
    pub gap_us: u64,
}

impl LastingFault {
    /// Draws the details. Half of the faults hit `victim`, so that they often meet on one member.
    fn draw(plan: &Plan, fault: Fault, victim: usize, rng: &mut Prng) -> LastingFault {
        let member = if rng.chance(1, 2) { victim } else { any_member(plan, rng) };
        let is_everywhere = rng.chance(1, 4) && can_be_everywhere(fault);

        let (members, links) = match fault {
            _ if is_everywhere => (Vec::from_iter(0..plan.members), all_links(plan.members, fault)),
            Fault::LossyLink | Fault::DistantLink | Fault::CutLink => {
                draw_links(plan, fault, member, rng)
            }
            _ => (vec![member], Vec::new()),
        };

        let delay_us = match fault {
            Fault::HungWal | Fault::HungStore | Fault::CutLink => NEVER_US,
            Fault::StutteringWal | Fault::StutteringStore => draw_delay_us(rng, 10 * SECOND),
            _ => draw_delay_us(rng, 3 * SECOND),
        };
        let gap_us = match fault {
            Fault::Starved => CPU_SLICE_US,
            Fault::CrashLoop => rng.between(1_500 * MS, 5 * SECOND) * plan.election_us() / SECOND,
            _ => rng.between(1_500 * MS, 5 * SECOND),
        };

        let (from_us, until_us, recovered_us) = (0, NEVER_US, NEVER_US);
        LastingFault { fault, members, links, from_us, until_us, recovered_us, delay_us, gap_us }
    }

    /// Draws the episodes of `fault` that begin in `ticks`. With `ends`, each of them ends.
    fn episodes(
        plan: &Plan,
        fault: Fault,
        victim: usize,
        ticks: Range<u64>,
        ends: bool,
    ) -> Vec<LastingFault> {
        let rng = &mut plan.stream(&format!("lasting-{}", fault.name()));
        let mut tick = ticks.start + rng.below(ticks.start);
        let mut episodes: Vec<LastingFault> = Vec::new();

        while tick < ticks.end {
            let drawn = LastingFault::draw(plan, fault, victim, rng);
            let returns = episodes.last().filter(|_| rng.chance(1, 3));
            let episode =
                LastingFault { from_us: tick * plan.tick_us, ..returns.cloned().unwrap_or(drawn) };

            // The election timeout is chosen for a slowness of the whole cluster, so that stays.
            if !ends || plan.is_timed && episode.is_everywhere(plan.members) {
                episodes.push(LastingFault {
                    until_us: NEVER_US,
                    recovered_us: NEVER_US,
                    ..episode
                });
                break;
            }

            tick += rng.between(EPISODE_TICKS.0, EPISODE_TICKS.1);
            let until_us = tick * plan.tick_us;
            let recovered_us = until_us + RECOVERY_ELECTIONS * plan.election_us();
            episodes.push(LastingFault { until_us, recovered_us, ..episode });
            tick += rng.between(PAUSE_TICKS.0, PAUSE_TICKS.1);
        }
        episodes
    }

    /// Returns a delay of each sync or message of all `members`, from now on.
    pub fn everywhere(fault: Fault, members: usize, delay_us: u64) -> LastingFault {
        LastingFault {
            fault,
            members: Vec::from_iter(0..members),
            links: all_links(members, fault),
            from_us: 0,
            until_us: NEVER_US,
            recovered_us: NEVER_US,
            delay_us,
            gap_us: 0,
        }
    }

    pub fn is_everywhere(&self, members: usize) -> bool {
        can_be_everywhere(self.fault) && self.members.len() == members
    }

    pub fn is_active(&self, now_us: u64) -> bool {
        (self.from_us..self.until_us).contains(&now_us)
    }

    /// Returns what is left of `delay_us` if the fault ends first.
    fn until_end_us(&self, delay_us: u64, now_us: u64) -> u64 {
        delay_us.min(self.until_us.saturating_sub(now_us))
    }

    pub fn device(&self) -> Option<Device> {
        match self.fault {
            Fault::SlowWal | Fault::StutteringWal | Fault::HungWal => Some(Device::Wal),
            Fault::SlowStore | Fault::StutteringStore | Fault::HungStore => Some(Device::Store),
            _ => None,
        }
    }

    pub fn affects(&self, member: usize) -> bool {
        self.members.contains(&member)
    }

    /// Returns whether the fault is on the link between the two members, in either direction.
    pub fn joins(&self, one: usize, other: usize) -> bool {
        self.links.contains(&(one, other)) || self.links.contains(&(other, one))
    }

    /// Returns whether the fault is a stutter that has no stall between the two times.
    pub(super) fn is_between_stalls(&self, from_us: u64, until_us: u64) -> bool {
        if !matches!(self.fault, Fault::StutteringWal | Fault::StutteringStore) {
            return false;
        }
        let Some(age_us) = from_us.checked_sub(self.from_us) else { return false };

        let period_us = self.delay_us + self.gap_us;
        let into_period_us = age_us % period_us;
        into_period_us >= self.delay_us && into_period_us + (until_us - from_us) < period_us
    }

    /// Returns how much is left of the stall that is in progress at `now_us`, or 0.
    fn rest_of_stall_us(&self, now_us: u64) -> u64 {
        let into_period_us = (now_us - self.from_us) % (self.delay_us + self.gap_us);
        self.until_end_us(self.delay_us.saturating_sub(into_period_us), now_us)
    }
}

fn any_member(plan: &Plan, rng: &mut Prng) -> usize {
    rng.below(plan.members as u64) as usize
}

/// A cluster that has one of the other faults everywhere serves nothing.
fn can_be_everywhere(fault: Fault) -> bool {
    !matches!(fault, Fault::HungWal | Fault::HungStore | Fault::CutLink | Fault::CrashLoop)
}

fn all_links(members: usize, fault: Fault) -> Vec<(usize, usize)> {
    let members = if fault.needs_link() { members } else { 0 };
    let pairs = (0..members).flat_map(|from| (0..members).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to).collect()
}

/// Draws one or all links of `member`. Only a cut can affect just one direction.
fn draw_links(
    plan: &Plan,
    fault: Fault,
    member: usize,
    rng: &mut Prng,
) -> (Vec<usize>, Vec<(usize, usize)>) {
    let mut peers = Vec::from_iter((0..plan.members).filter(|peer| *peer != member));
    let mut members = vec![member];
    if rng.chance(1, 2) {
        peers = vec![pick(rng, &peers)];
        members.extend(&peers);
    }

    let directions = [(true, true), (true, true), (true, false), (false, true)];
    let (outbound, inbound) =
        if fault == Fault::CutLink { pick(rng, &directions) } else { (true, true) };
    let mut links = Vec::new();
    for peer in peers {
        links.extend(outbound.then_some((member, peer)));
        links.extend(inbound.then_some((peer, member)));
    }
    (members, links)
}

/// Most delays are near the product's constants, which begin at 20 ms.
fn draw_delay_us(rng: &mut Prng, most_us: u64) -> u64 {
    let (low_us, high_us) = if rng.chance(1, 6) { (10, 20 * MS) } else { (20 * MS, most_us) };
    log_uniform(rng.next_u64(), low_us, high_us)
}

impl fmt::Display for LastingFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.fault.name();
        match self.fault {
            Fault::CutLink => write!(f, "{name} on {:?}", self.links)?,
            _ => write!(f, "{name} on {:?}", self.members)?,
        }
        write!(f, " since {}", millis(self.from_us))?;
        if self.until_us < NEVER_US {
            write!(f, " until {}", millis(self.until_us))?;
        }
        if self.delay_us < NEVER_US {
            write!(f, " (delay {})", millis(self.delay_us))?;
        }
        Ok(())
    }
}

/// The lasting faults of a run.
#[derive(Clone, Debug, Default)]
pub struct LastingFaults(pub Vec<LastingFault>);

impl LastingFaults {
    pub fn of(plan: &Plan) -> LastingFaults {
        // The first member usually wins the first election.
        let rng = &mut plan.stream("lasting-victim");
        let victim = if rng.chance(1, 2) { 0 } else { any_member(plan, rng) };
        let can_occur = |fault: &Fault| plan.members > 1 || !fault.needs_link();
        let mut faults = Vec::from_iter(Fault::LASTING.into_iter().filter(can_occur));

        let (ticks, ends) = if plan.is_timed {
            faults.retain(|fault| plan.on(*fault));
            (40..200, rng.chance(2, 3))
        } else if plan.on(Fault::Episodes) {
            // The nemesis cuts links and crashes members itself.
            faults.retain(|fault| !matches!(fault, Fault::CutLink | Fault::CrashLoop));
            faults = Vec::from_iter((0..rng.between(1, 2)).map(|_| pick(rng, &faults)));
            faults.dedup();
            (20..plan.chaos_us / plan.tick_us, true)
        } else {
            return LastingFaults::default();
        };

        let episodes = |fault| LastingFault::episodes(plan, fault, victim, ticks.clone(), ends);
        LastingFaults(faults.into_iter().flat_map(episodes).collect())
    }

    pub fn begun_by(&self, now_us: u64) -> impl Iterator<Item = &LastingFault> {
        self.0.iter().filter(move |it| it.from_us <= now_us)
    }

    pub fn active(&self, now_us: u64) -> impl Iterator<Item = &LastingFault> {
        self.0.iter().filter(move |it| it.is_active(now_us))
    }

    /// Returns the faults that can delay something between the two times.
    pub fn between(&self, from_us: u64, until_us: u64) -> impl Iterator<Item = &LastingFault> {
        self.begun_by(until_us).filter(move |it| from_us < it.recovered_us)
    }

    /// Returns the faults that begin or end after `from_us` and by `until_us`, each with whether it begins.
    pub fn changes(&self, from_us: u64, until_us: u64) -> Vec<(LastingFault, bool)> {
        let is_due = |at_us| from_us < at_us && at_us <= until_us;
        let ends = self.0.iter().filter(|it| is_due(it.until_us)).map(|it| (it.clone(), false));
        let beginnings = self.0.iter().filter(|it| is_due(it.from_us)).map(|it| (it.clone(), true));
        ends.chain(beginnings).collect()
    }

    /// Returns the faults that delay a sync which begins now, each with its delay.
    pub fn sync_delays(
        &self,
        member: usize,
        device: Device,
        now_us: u64,
    ) -> impl Iterator<Item = (Fault, u64)> {
        let is_hit = move |it: &&LastingFault| it.device() == Some(device) && it.affects(member);

        // The delays follow each other, and none outlasts its fault.
        let delays = self.active(now_us).filter(is_hit).scan(now_us, move |begins_us, it| {
            let delay_us = match it.fault {
                Fault::StutteringWal | Fault::StutteringStore => it.rest_of_stall_us(now_us),
                _ => it.delay_us,
            };
            let delay_us = it.until_end_us(delay_us, *begins_us);
            *begins_us += delay_us;
            Some((it.fault, delay_us))
        });
        delays.filter(|(_, delay_us)| *delay_us > 0)
    }

    /// Returns the faults that delay a message which is sent now, each with its delay. A lost packet is
    /// retransmitted, so a lossy link delays one message in ten, and those behind it.
    pub fn message_delays(
        &self,
        link: (usize, usize),
        now_us: u64,
        draw: u64,
    ) -> impl Iterator<Item = (Fault, u64)> {
        let is_hit = move |it: &&LastingFault| {
            let is_lost = it.fault == Fault::LossyLink && draw.is_multiple_of(10);
            it.links.contains(&link) && (it.fault == Fault::DistantLink || is_lost)
        };
        self.active(now_us)
            .filter(is_hit)
            .map(move |it| (it.fault, it.until_end_us(it.delay_us, now_us)))
    }

    /// Returns for how much longer a starved member waits for the CPU, or 0.
    pub fn cpu_wait_us(&self, member: usize, now_us: u64) -> u64 {
        let mut faults = self.active(now_us);
        let starved = faults.find(|it| it.fault == Fault::Starved && it.affects(member));
        starved.map_or(0, |it| it.rest_of_stall_us(now_us))
    }

    pub fn describe(&self, now_us: u64) -> String {
        let each = Vec::from_iter(self.begun_by(now_us).map(ToString::to_string));
        if each.is_empty() { "no lasting fault yet".to_owned() } else { each.join(", ") }
    }
}
