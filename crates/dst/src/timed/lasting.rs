//! Faults that begin early in a timed run, and last to its end.

use super::{NEVER_US, millis};
use crate::faults::Fault;
use crate::nemesis::log_uniform;
use crate::plan::{MS, Plan, SECOND, pick};
use quorate_raft::types::prng::Prng;
use std::fmt;

/// How long a starved process runs between two waits for the CPU.
pub const CPU_SLICE_US: u64 = 10 * MS;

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
    /// The longest delay of one sync, step or message. In a crash loop, the time until the restart.
    pub delay_us: u64,
    /// For how long the member works between two stalls or crashes.
    pub gap_us: u64,
}

impl LastingFault {
    /// Draws the details. Half of the faults hit `victim`, so that they often meet on one member.
    fn draw(plan: &Plan, fault: Fault, victim: usize) -> LastingFault {
        let rng = &mut plan.stream(&format!("lasting-{}", fault.name()));
        let member = if rng.chance(1, 2) { victim } else { any_member(plan, rng) };
        let is_everywhere = rng.chance(1, 4) && can_be_everywhere(fault);

        let (members, links) = match fault {
            _ if is_everywhere => (Vec::from_iter(0..plan.members), all_links(plan, fault)),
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
            _ => rng.between(1_500 * MS, 5 * SECOND),
        };

        // The beginning is counted in ticks until the plan has its election timeout.
        LastingFault { fault, members, links, from_us: rng.between(40, 80), delay_us, gap_us }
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

    /// Returns how much is left of the stall that is in progress at `now_us`, or 0.
    fn rest_of_stall_us(&self, now_us: u64) -> u64 {
        let into_period_us = (now_us - self.from_us) % (self.delay_us + self.gap_us);
        self.delay_us.saturating_sub(into_period_us)
    }
}

fn any_member(plan: &Plan, rng: &mut Prng) -> usize {
    rng.below(plan.members as u64) as usize
}

/// A cluster that has one of the other faults everywhere serves nothing.
fn can_be_everywhere(fault: Fault) -> bool {
    !matches!(fault, Fault::HungWal | Fault::HungStore | Fault::CutLink | Fault::CrashLoop)
}

fn all_links(plan: &Plan, fault: Fault) -> Vec<(usize, usize)> {
    let members = if fault.needs_link() { plan.members } else { 0 };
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
        let is_on = |fault: &Fault| {
            plan.is_timed && plan.on(*fault) && (plan.members > 1 || !fault.needs_link())
        };

        let mut faults = Vec::new();
        for fault in Fault::LASTING.into_iter().filter(is_on) {
            let mut lasting = LastingFault::draw(plan, fault, victim);
            lasting.from_us *= plan.tick_us;
            if fault == Fault::CrashLoop {
                lasting.gap_us = lasting.gap_us * plan.election_us() / SECOND;
            }
            faults.push(lasting);
        }
        LastingFaults(faults)
    }

    pub fn begun_by(&self, now_us: u64) -> impl Iterator<Item = &LastingFault> {
        self.0.iter().filter(move |it| it.from_us <= now_us)
    }

    /// Returns the faults that delay a sync which begins now, each with its delay.
    pub fn sync_delays(
        &self,
        member: usize,
        device: Device,
        now_us: u64,
    ) -> impl Iterator<Item = (Fault, u64)> {
        let is_hit = move |it: &&LastingFault| it.device() == Some(device) && it.affects(member);
        let delays = self.begun_by(now_us).filter(is_hit).map(move |it| match it.fault {
            Fault::StutteringWal | Fault::StutteringStore => {
                (it.fault, it.rest_of_stall_us(now_us))
            }
            fault => (fault, it.delay_us),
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
        self.begun_by(now_us).filter(is_hit).map(|it| (it.fault, it.delay_us))
    }

    /// Returns for how much longer a starved member waits for the CPU, or 0.
    pub fn cpu_wait_us(&self, member: usize, now_us: u64) -> u64 {
        let mut faults = self.begun_by(now_us);
        let starved = faults.find(|it| it.fault == Fault::Starved && it.affects(member));
        starved.map_or(0, |it| it.rest_of_stall_us(now_us))
    }

    pub fn describe(&self, now_us: u64) -> String {
        let each = Vec::from_iter(self.begun_by(now_us).map(ToString::to_string));
        if each.is_empty() { "no lasting fault yet".to_owned() } else { each.join(", ") }
    }
}
