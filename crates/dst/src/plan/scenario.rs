//! Scenarios, which focus some seeds on one area.
//!
//! When faults are drawn independently, a bug that needs three related faults and the right limits
//! appears once in hundreds of seeds. So some seeds pick a scenario: successive membership changes,
//! leader changes over diverging logs, timers that expire while leadership moves, snapshot
//! transfers, keyspace moves, or damaged data. A scenario sets only what it needs, and the rest of
//! the plan is drawn as usual.

use crate::faults::Fault;
use crate::plan::{MS, Plan, Seed};
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::fmt::Debug;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    None,
    /// Members are added, removed and replaced in succession, while leaders fail.
    Members,
    /// Leadership alternates among a few members, each with its own uncommitted log tail, and old
    /// messages are replayed.
    Turns,
    /// The application's timers expire while leadership moves and disks are slow.
    Timers,
    /// Raft logs are trimmed aggressively, so a member that was down fetches snapshots of all
    /// groups at once, from changing leaders.
    Fetches,
    /// Keyspaces move between members. A member fails permanently only in runs that keep three
    /// replicas of each (`Plan::loses_member_in_moves`). The cluster might otherwise be moving a
    /// keyspace's only replica to it. For the same reason, this scenario skips the `quorum_liveness`
    /// check, which leaves several members broken.
    Moves,
    /// Data is damaged at rest, on one member or on several, while members crash and leaders change.
    Damage,
}

/// The membership changes of `Scenario::Members`.
const MEMBERS: &[Fault] = &[
    Fault::AddMember,
    Fault::AddLearner,
    Fault::Promote,
    Fault::Promote,
    Fault::RemoveMember,
    Fault::Replace,
    Fault::JointChange,
    Fault::JointChange,
    Fault::JointLoss,
    Fault::ReplaceLost,
];
/// Faults that may interrupt a membership change.
const DURING_MEMBER_CHANGES: &[Fault] = &[
    Fault::IsolateLeader,
    Fault::Minority,
    Fault::Partition,
    Fault::Crash,
    Fault::CrashBetween,
    Fault::Transfer,
    Fault::QuorumEdge,
    Fault::SlowDisk,
    Fault::Wipe,
    Fault::BitRot,
];
const TURNS: &[Fault] = &[
    Fault::Minority,
    Fault::Minority,
    Fault::IsolateLeader,
    Fault::Transfer,
    Fault::Transfer,
    Fault::Crash,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::OneWay,
];
const TIMERS: &[Fault] = &[
    Fault::GroupSuspend,
    Fault::Transfer,
    Fault::Transfer,
    Fault::IsolateLeader,
    Fault::SlowDisk,
    Fault::SlowLink,
    Fault::Pause,
    Fault::OneWay,
    Fault::Crash,
];

const FETCHES: &[Fault] = &[
    Fault::Minority,
    Fault::Minority,
    Fault::IsolateLeader,
    Fault::Crash,
    Fault::CrashBetween,
    Fault::CrashRare,
    Fault::Pause,
    Fault::LongPause,
    Fault::Transfer,
    Fault::SlowLink,
    Fault::SlowDisk,
    Fault::AddLearner,
    Fault::Replace,
    Fault::CreateGroup,
    Fault::GroupDestroy,
    Fault::GroupDestroy,
    Fault::GroupHistory,
];

pub const MOVES: &[Fault] = &[
    Fault::Minority,
    Fault::IsolateLeader,
    Fault::Partition,
    Fault::GroupPartition,
    Fault::OneWay,
    Fault::Crash,
    Fault::CrashBetween,
    Fault::CrashInWrite,
    Fault::CrashRare,
    Fault::Pause,
    Fault::Transfer,
    Fault::SlowLink,
    Fault::SlowDisk,
    Fault::AddMember,
    Fault::RemoveMember,
    Fault::Replace,
    Fault::RollingRestart,
    Fault::GroupDestroy,
];

/// The faults by which `Scenario::Moves` loses a member.
const LOSSES: [Fault; 2] = [Fault::Wipe, Fault::BitRot];

impl Plan {
    /// Returns whether a member may be lost while keyspaces move. Such a run has four members, so
    /// that it loses at most one.
    pub fn loses_member_in_moves(&self) -> bool {
        self.on(Fault::MoveGroup) && LOSSES.iter().any(|fault| self.on(*fault))
    }
}

const ON_ONE_MEMBER: &[Fault] =
    &[Fault::BitRot, Fault::LatentSector, Fault::ZeroedPage, Fault::StalePage, Fault::Misdirected];
/// Faults that may interrupt a repair.
const DURING_REPAIRS: &[Fault] = &[
    Fault::Crash,
    Fault::CrashBetween,
    Fault::CrashInWrite,
    Fault::Minority,
    Fault::IsolateLeader,
    Fault::OneWay,
    Fault::Transfer,
    Fault::SlowDisk,
    Fault::Pause,
    Fault::RollingRestart,
    Fault::CreateGroup,
    Fault::GroupDestroy,
];

/// Returns whether the run fills disks, and keeps so large a reserve that a full member falls behind.
/// The settings for that rarely coincide by chance.
pub fn is_short_of_space(seed: &Seed) -> bool {
    seed.number % 16 == 7
}

impl Scenario {
    pub fn new(seed: &Seed) -> Scenario {
        // This scenario depends on the seed's number instead of a random draw, so that it is easy
        // to list the seeds that run it.
        if seed.number % 16 == 6 {
            return Scenario::Damage;
        }
        if is_short_of_space(seed) {
            return Scenario::None;
        }
        match seed.stream("theme").below(10) {
            0 | 1 => Scenario::Members,
            2 => Scenario::Turns,
            3 => Scenario::Timers,
            4 => Scenario::Fetches,
            5 => Scenario::Moves,
            _ => Scenario::None,
        }
    }

    /// Enables the scenario's faults in `faults`, after disabling the fault actions
    /// (`Fault::is_act`) that were chosen at random.
    pub fn choose(self, seed: &Seed, faults: &mut BTreeMap<Fault, bool>, gap_ticks: &mut u64) {
        if self == Scenario::None {
            return;
        }
        let mut rng = seed.stream("theme-faults");
        for (fault, on) in faults.iter_mut() {
            *on &= !fault.is_act();
        }
        let take = |rng: &mut Prng, family: &[Fault], of: (u64, u64)| {
            family.iter().copied().filter(|_| rng.chance(of.0, of.1)).collect::<Vec<_>>()
        };
        let chosen = match self {
            Scenario::None => Vec::new(),
            Scenario::Members => {
                let mut chosen = take(&mut rng, MEMBERS, (1, 2));
                chosen.extend(take(&mut rng, DURING_MEMBER_CHANGES, (1, 4)));
                // `Fault::ReplaceLost` replaces a member that has lost its disk, so usually enable wiped
                // disks too.
                if chosen.contains(&Fault::ReplaceLost) && rng.chance(2, 3) {
                    chosen.push(Fault::Wipe);
                }
                faults.insert(Fault::AskedTwice, rng.chance(1, 2));
                faults.insert(Fault::LostInChange, rng.chance(1, 2));
                // In half of this scenario's runs, also partition single groups. A member can then
                // lead a named keyspace while it is cut off from the root group, so that its view
                // of the membership is out of date.
                chosen.extend(take(&mut rng, &[Fault::GroupPartition], (1, 2)));
                chosen
            }
            Scenario::Turns => {
                faults.insert(Fault::LateReplay, rng.chance(3, 4));
                faults.insert(Fault::Reorder, rng.chance(1, 2));
                let chosen = take(&mut rng, TURNS, (1, 2));
                faults.insert(Fault::TurnReplay, rng.chance(1, 2));
                chosen
            }
            Scenario::Moves => {
                faults.extend([(Fault::CoreOnly, false), (Fault::StandAlone, false)]);
                faults.extend([(Fault::MoveGroup, true), (Fault::LateReplay, rng.chance(1, 2))]);
                let mut chosen = take(&mut rng, MOVES, (1, 7));
                chosen.extend(take(&mut rng, &[Fault::ScatteredDamage], (1, 5)));
                if rng.chance(1, 4) {
                    chosen.retain(|fault| !fault.changes_members());
                    chosen.push(super::pick(&mut rng, &LOSSES));
                }
                chosen
            }
            Scenario::Damage => {
                let mut chosen = take(&mut rng, DURING_REPAIRS, (1, 6));
                match rng.chance(1, 2) {
                    true => chosen.push(Fault::ScatteredDamage),
                    false => chosen.extend(take(&mut rng, ON_ONE_MEMBER, (2, 3))),
                }
                chosen.extend([Fault::IdleDamage, Fault::RangeDamage]);
                // Sometimes enable `Fault::ReplaceLost`, which replaces a member whose damaged files
                // keep it from starting.
                chosen.extend(take(&mut rng, &[Fault::ReplaceLost], (1, 6)));
                chosen.extend(take(
                    &mut rng,
                    &[Fault::AimedDamage, Fault::UnreplicatedDamage, Fault::LostFiles],
                    (1, 4),
                ));
                chosen
            }
            Scenario::Timers => {
                faults.insert(Fault::DropClass, rng.chance(1, 3));
                take(&mut rng, TIMERS, (1, 2))
            }
            Scenario::Fetches => {
                let chosen = take(&mut rng, FETCHES, (1, 2));
                faults.insert(Fault::LogStall, rng.chance(1, 3));
                faults.insert(Fault::LateReplay, rng.chance(1, 3));
                let stalls = seed.stream("theme-apply-stall").chance(1, 3);
                faults.insert(Fault::ApplyStall, stalls);
                chosen
            }
        };
        for fault in chosen {
            faults.insert(fault, true);
        }
        *gap_ticks = rng.between(3, 25);
    }

    /// Sets the limits and workload that the scenario needs.
    pub fn shape(self, seed: &Seed, plan: &mut Plan) {
        let mut rng = seed.stream("theme-shape");
        let mut pick = |from: &[u64]| from[rng.below(from.len() as u64) as usize];

        plan.keepers = pick(&[0, 0, 0, 0, 0, 0, 1, 2]);
        match self {
            Scenario::None => {}
            Scenario::Members => {
                plan.members = pick(&[3, 3, 3, 5, 4, 2]) as usize;
                plan.groups = pick(&[1, 1, 2, 3]);
                plan.think_us = pick(&[2, 10]) * MS;
            }
            Scenario::Turns => {
                plan.members = pick(&[3, 5, 5]) as usize;
                plan.groups = 1;
                plan.append_bytes = pick(&[64, 64, 512]) as usize;
                plan.inflight_appends = pick(&[1, 2, 4]) as usize;
                plan.trim_keep_entries = pick(&[100, 5_000]);
                plan.think_us = 2 * MS;
                plan.pre_vote = pick(&[0, 1]) == 1;
            }
            Scenario::Fetches => {
                plan.members = pick(&[3, 3, 5]) as usize;
                plan.groups = pick(&[1, 2, 3, 4]);
                plan.tail_entries = pick(&[5, 5, 50]);
                plan.trim_keep_entries = pick(&[2, 2, 10]);
                plan.snapshot_chunk_bytes = pick(&[512, 4 << 10]) as usize;
                plan.think_us = pick(&[2, 10]) * MS;
                plan.in_step = pick(&[0, 1]) == 1;
                // Sometimes make applying very slow, to provoke a race: a group's Raft snapshot
                // waits in the apply queue behind entries that destroy the group.
                plan.apply_us = pick(&[300, 3_000, 20_000, 60_000]);
            }
            Scenario::Moves => {
                plan.members = pick(&[3, 4, 4, 5]) as usize;
                if plan.loses_member_in_moves() {
                    plan.members = 4;
                }
                (plan.groups, plan.quota_bytes) = (1, 0);
                plan.tick_us = 20 * MS;
                plan.think_us = pick(&[10, 40]) * MS;
            }
            Scenario::Damage => {
                plan.members = pick(&[3, 3, 3, 5, 2]) as usize;
                plan.groups = pick(&[1, 2, 3]);
                plan.cache_bytes = pick(&[64 << 10, 64 << 10, 256 << 10]) as usize;
                plan.think_us = pick(&[10, 40]) * MS;
                plan.chaos_us = 6_000 * MS;
            }
            Scenario::Timers => {
                plan.keepers = pick(&[3, 5, 8]);
                plan.groups = pick(&[1, 1, 2]);
                plan.sync_us = pick(&[1, 8]) * MS;
                plan.tick_us = pick(&[20, 50]) * MS;

                plan.quota_bytes = 0;
            }
        }
    }
}
