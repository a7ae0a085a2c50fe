//! The nemesis, which decides which fault to inject next, and when.

use crate::faults::{Act, Fault};
use crate::kit::seed;
use crate::plan::variation::Branch;
use crate::plan::{MS, Plan, SECOND, pick};
use quorate_raft::types::prng::Prng;
use std::collections::VecDeque;

/// Maps `draw` to a duration between `low` and `high`, where every doubling is equally likely.
pub fn log_uniform(draw: u64, low: u64, high: u64) -> u64 {
    let doublings = u64::from((high / low).ilog2()) + 1;
    let base = low << (draw % doublings);
    (base + (draw >> 8) % base).min(high)
}

/// Chooses the faults to inject. Each time, it draws one action (`Act`) from the enabled faults,
/// with a newly seeded random generator.
pub struct Nemesis {
    key: u64,
    turns: u64,
    rng: Prng,
    choices: Vec<Fault>,
    /// The branches that are still to come, the earliest first.
    branches: VecDeque<Branch>,
    /// Whether it only heals, until the next branch.
    is_resting: bool,
}

/// What the nemesis does at one moment.
pub struct Turn {
    pub act: Option<Act>,
    /// Seeds the action's details.
    pub word: u64,
    pub next_us: u64,
}

impl Nemesis {
    /// Creates a nemesis for those of the plan's faults that the tier `injects`.
    pub fn new(plan: &Plan, injects: fn(Fault) -> bool) -> Nemesis {
        let is_drawn = |fault: &Fault| injects(*fault) && plan.draws(*fault);
        let choices = Fault::LISTED.iter().copied().filter(is_drawn).collect();
        let branches = plan.branches().filter(|branch| injects(branch.fault)).collect();
        let mut rng = plan.stream("nemesis");
        Nemesis { key: rng.next_u64(), turns: 0, rng, choices, branches, is_resting: false }
    }

    /// Returns the time of the first turn, which is not before `from_us` unless it is a branch.
    pub fn begin(&mut self, plan: &Plan, from_us: u64) -> u64 {
        self.reseed_for_next();
        self.next_turn_us(plan, from_us)
    }

    /// Takes the turn that is due, in a cluster of `members` members.
    pub fn turn(&mut self, plan: &Plan, members: usize, now_us: u64) -> Turn {
        let branch = self.take_branch(now_us);
        let word = self.reseed_for_next();
        let next_us = self.next_turn_us(plan, now_us);
        let act = match branch {
            Some(branch) => self.aim(plan, members, branch),
            None => self.next(plan, members),
        };
        Turn { act, word, next_us }
    }

    /// Takes the next branch if it is due. All later draws then depend on it.
    fn take_branch(&mut self, now_us: u64) -> Option<Branch> {
        let branch = self.branches.pop_front_if(|it| it.at_us <= now_us)?;
        (self.key, self.is_resting) = (seed::at(self.key, branch.word), branch.is_alone());
        Some(branch)
    }

    /// Draws the action of a branch. Unlike a random action, it takes effect almost at once.
    fn aim(&mut self, plan: &Plan, members: usize, branch: Branch) -> Option<Act> {
        let (rng, times) = (&mut self.rng, (plan.tick_us, plan.election_us()));
        let time = log_uniform(rng.next_u64(), plan.tick_us, plan.election_us() * 3);
        let draws = [branch.member as u64, rng.next_u64(), rng.next_u64()];
        let mut act = Nemesis::act(times, members, branch.fault, time, draws)?;
        if let Act::CrashInWrite { after_ops: delay, .. }
        | Act::CrashBetween { after: delay, .. }
        | Act::PrepareDamage { wait_us: delay, .. } = &mut act
        {
            *delay = log_uniform(rng.next_u64(), 1, *delay);
        }
        Some(act)
    }

    /// Reseeds the nemesis for its next fault action. Returns the seed, which also determines that
    /// action's random details.
    fn reseed_for_next(&mut self) -> u64 {
        self.turns += 1;
        let word = seed::at(self.key, self.turns);
        self.rng = Prng::new(word);
        word
    }

    fn next_turn_us(&mut self, plan: &Plan, now_us: u64) -> u64 {
        let drawn_us = now_us + self.rng.between(plan.fault_gap_us / 4, plan.fault_gap_us * 2);
        self.branches.front().map_or(drawn_us, |branch| branch.at_us.min(drawn_us))
    }

    /// Draws the next fault action for a cluster of `members` members.
    fn next(&mut self, plan: &Plan, members: usize) -> Option<Act> {
        // Draw all random numbers first, so that they do not depend on which fault action is
        // chosen.
        let rng = &mut self.rng;
        let (what, heal) = (rng.next_u64(), rng.chance(1, 3));
        let (a, b) = (rng.next_u64(), rng.next_u64());
        let tick = plan.tick_us;
        let time = match plan.is_small() {
            true => pick(rng, &[tick, plan.election_us(), 2 * plan.election_us()]),
            false => rng.between(tick, plan.election_us() * 4),
        };

        let c = rng.next_u64();

        if heal {
            return Some(Act::Heal);
        }
        if self.choices.is_empty() || self.is_resting {
            return None;
        }
        let fault = self.choices[(what % self.choices.len() as u64) as usize];
        Nemesis::act((tick, plan.election_us()), members, fault, time, [a, b, c])
    }

    /// Returns an action that injects `fault` for about `time`, if it is injected by actions.
    pub fn act(
        (tick, election_us): (u64, u64),
        members: usize,
        fault: Fault,
        time: u64,
        [a, b, c]: [u64; 3],
    ) -> Option<Act> {
        let n = members as u64;
        let member = (a % n) as usize;
        // In a one-member cluster `other` equals `member`, and link faults have no effect.
        let other = ((a % n + 1 + b % (n - 1).max(1)) % n) as usize;
        Some(match fault {
            Fault::PowerLoss => Act::PowerLoss { down_us: time },
            Fault::Partition => Act::Partition { side: 1 + b % ((1u64 << n) - 2).max(1) },
            Fault::OneWay => Act::OneWay { from: member, to: other },
            Fault::IsolateLeader => Act::IsolateLeader,
            Fault::SlowLink => Act::SlowLink { from: member, to: other },
            Fault::Minority => Act::Minority { draw: c },
            Fault::Bridge => Act::Bridge { middle: member, side: b },
            Fault::Burst => Act::Burst { member, draw: c, calls: 4 + b % 9 },
            Fault::HeldMessage if c.is_multiple_of(2) => {
                Act::HoldMessage { from: member, to: other, draw: c }
            }
            Fault::HeldMessage => Act::HoldMessage { from: other, to: member, draw: c },
            Fault::Cancel => Act::Cancel { member },
            Fault::HeldWorker => Act::HoldWorker { member, draw: c },
            Fault::OperatorStep => Act::Operate { member, draw: c },
            Fault::Ring => Act::Ring,
            Fault::GroupPartition => {
                Act::GroupPartition { draw: c, side: 1 + b % ((1u64 << n) - 2).max(1) }
            }
            Fault::Flapping => Act::Flap {
                member,
                other: c.is_multiple_of(2).then_some(other),
                // The period is 0.25 to 1.25 election timeouts, so that the link toggles at about
                // the time when a follower gives up on its leader.
                period_us: election_us * (2 + c / 2 % 9) / 8,
                turns: 4 + c % 12,
            },
            Fault::Clog => Act::Swizzle { draw: c },
            Fault::Reset => Act::Reset { a: member, b: other },
            Fault::OneSideClosed => Act::OneSideClosed { from: member, to: other },
            Fault::HalfOpen => Act::HalfOpen { member, down_us: time },
            Fault::DeafPeer => {
                Act::DeafPeer { member, for_us: log_uniform(c, SECOND, 120 * SECOND) }
            }
            Fault::LongPause => {
                Act::LongPause { member, for_us: log_uniform(c, 10 * MS, 60 * SECOND) }
            }
            Fault::FreezeAll => Act::FreezeAll { for_us: log_uniform(c, 10 * MS, 600 * SECOND) },
            Fault::IoError => Act::IoError { member, draw: c, down_us: time },
            Fault::NoSpace => Act::NoSpace { member, slack: c % (64 << 10), for_us: time * 2 },
            fault @ (Fault::BitRot
            | Fault::LatentSector
            | Fault::ZeroedPage
            | Fault::StalePage
            | Fault::ScatteredDamage
            | Fault::Misdirected) => Act::PrepareDamage { member, fault, draw: c, wait_us: time },
            Fault::AimedDamage | Fault::LostFiles => {
                Act::PrepareDamage { member, fault, draw: c, wait_us: 1 }
            }
            Fault::UnreplicatedDamage => {
                Act::PrepareDamage { member, fault, draw: c, wait_us: 1 + time / 4 }
            }
            Fault::TickStarvation => Act::StarveTicks { member, for_us: time },
            Fault::LeaderStall => Act::LeaderStall { for_us: log_uniform(c, SECOND, 60 * SECOND) },
            Fault::Crash => Act::Crash { member, down_us: time },
            Fault::CrashInWrite => {
                Act::CrashInWrite { member, after_ops: 1 + b % 40, down_us: time }
            }
            Fault::CrashBetween => Act::CrashBetween { member, after: 1 + b % 60, down_us: time },
            Fault::CrashRare => Act::CrashRare { member, draw: c, down_us: time },
            Fault::Pause => Act::Pause { member, for_us: time },
            Fault::QuorumEdge => Act::QuorumEdge { down_us: time * 2 },
            Fault::QuorumLoss => Act::QuorumLoss { down_us: time * 2 },
            Fault::Transfer => Act::Transfer { to: member },
            Fault::Defragment => Act::Defragment { member },
            Fault::SlowDisk => Act::SlowDisk { member, for_us: time },
            Fault::DiskError => Act::DiskError { member, down_us: time },
            Fault::Wipe => Act::Wipe { member },
            Fault::ForeignPeer => Act::ForeignPeer { member, for_us: time },
            Fault::MidStream => Act::MidStream { member, for_us: tick + time / 8 },
            Fault::OldId => Act::OldId { member },
            Fault::OtherClusterDir => Act::OtherClusterDir { member },
            Fault::OtherMemberDir => Act::OtherMemberDir { member, of: other },
            Fault::OlderStore => Act::OlderStore { member },
            Fault::Restored => Act::Restored { survivor: member, draw: c },
            Fault::Waves => Act::Waves { first: member, down_us: time },
            Fault::JointLoss => Act::JointLoss { draw: c, tries: 12, down_us: time * 2 },
            Fault::ReplaceLost => Act::ReplaceLost { draw: c, tries: 12 },
            about @ (Fault::AddMember
            | Fault::AddLearner
            | Fault::Promote
            | Fault::RemoveMember
            | Fault::Replace
            | Fault::JointChange
            | Fault::MoveUrl
            | Fault::RemovedReturns
            | Fault::RollingRestart
            | Fault::CreateGroup
            | Fault::GroupDestroy
            | Fault::MoveGroup
            | Fault::GroupHistory
            | Fault::GroupSuspend) => Act::Members { fault: about, draw: c },
            Fault::Stop | Fault::Garbled | Fault::Undialable | Fault::Stranger | Fault::Resize => {
                Act::Server { fault, member, for_us: time }
            }
            _ => return None,
        })
    }
}

impl Fault {
    /// Returns whether the nemesis injects the fault as a discrete action (`Act`). The other faults
    /// apply throughout a run, and change how links, crashes and clocks behave.
    pub fn is_act(self) -> bool {
        Nemesis::act((1, 1), 1, self, 1, [0; 3]).is_some()
    }
}
