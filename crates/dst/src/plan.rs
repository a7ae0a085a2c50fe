//! The plan of a run: its cluster, limits, load and faults, all drawn from the seed before the
//! first event.
//!
//! This is swarm testing. Each seed enables its own subset of the faults, and draws limits from
//! tiny to generous, because an average mix rarely reaches unusual states.

use crate::kit::debug_parser::Field;
use crate::kit::net::Delay;
use crate::kit::seed::Seed;
use crate::kit::tape::{Decision, Tape};
use crate::kit::{MS, SECOND};
use crate::{Fault, Machine};
use quorate_engine::apply::checkpoint::CheckpointPolicy;
use quorate_engine::boot::BootConfig;
use quorate_engine::multiraft::TrimPolicy;
use quorate_engine::workers::apply::ApplyWorkerLimits;
use quorate_raft::types::prng::Prng;
use quorate_storage::wal::WalOptions;
use std::collections::BTreeMap;

/// Maximum number of initial members.
pub const MEMBERS_MAX: usize = 7;
/// Maximum number of initial groups.
pub const GROUPS_MAX: u64 = 64;
const CLIENTS_MAX: usize = 64;
const ELECTION_TICKS: u32 = 10;

/// The cluster size, number of groups and allowed faults that the user has chosen for all runs.
/// `None` lets each run draw the value from its seed.
#[derive(Clone, Debug)]
pub struct Shape {
    pub members: Option<usize>,
    pub groups: Option<u64>,
    pub faults: Vec<Fault>,
}

impl Default for Shape {
    fn default() -> Shape {
        Shape { members: None, groups: None, faults: Fault::ALL.to_vec() }
    }
}

/// One injection of a fault. It is ignored if it does not apply, such as a crash of a member that
/// is already down.
#[derive(Clone, Copy, Debug)]
pub struct Act {
    pub fault: Fault,
    /// Selects the affected member. The value is taken modulo the number of members.
    pub member: usize,
    /// How long the fault lasts.
    pub for_us: u64,
}

crate::fields_of!(Act: fault member for_us);

crate::plan! {
#[derive(Clone, Debug)]
pub struct Plan {
    /// The run's seed, from which all of its randomness is derived.
    pub name: Seed,
    pub members: usize,
    pub groups: u64,
    pub clients: usize,
    pub read_percent: u64,
    /// The longest pause between a client's requests.
    pub think_us: u64,
    /// How long a client waits for a response.
    pub timeout_us: u64,
    pub tick_us: u64,
    pub sync_us: u64,
    pub write_us: u64,
    pub apply_us: u64,
    /// How long a member's core collects inputs, such as messages and ticks, before it ends an
    /// iteration of its loop and emits the effects. With 0, every input gets its own iteration.
    pub turn_us: u64,
    pub delay: Delay,
    /// The virtual time at which fault injection ends.
    pub chaos_us: u64,
    pub faults: BTreeMap<Fault, bool>,
}
}

pub fn pick<T: Copy>(rng: &mut Prng, from: &[T]) -> T {
    from[rng.below(from.len() as u64) as usize]
}

impl Plan {
    pub fn of(seed: &Seed, shape: &Shape) -> Plan {
        let rng = &mut seed.stream("plan");
        let tick_us = pick(rng, &[30 * MS, 50 * MS]);
        Plan {
            name: seed.clone(),
            members: shape.members.unwrap_or(pick(rng, &[3, 3, 3, 3, 3, 5, 5, 1])),
            groups: shape.groups.unwrap_or(rng.between(1, 3)),
            clients: rng.between(2, 5) as usize,
            read_percent: pick(rng, &[10, 30, 60]),
            think_us: pick(rng, &[40 * MS, 100 * MS, 300 * MS]),
            timeout_us: pick(rng, &[200 * MS, 500 * MS, 1_500 * MS]),
            tick_us,
            sync_us: pick(rng, &[100, 1_000, 8_000]),
            write_us: pick(rng, &[20, 200]),
            apply_us: pick(rng, &[20, 300, 3_000]),
            turn_us: pick(rng, &[0, 30, 300]),
            delay: Delay {
                min_us: pick(rng, &[50, 500, 2_000]),
                mean_us: pick(rng, &[100, 1_000, 5_000]),
                tail_one_in: pick(rng, &[0, 50, 500]),
                tail_us: tick_us * rng.between(1, 15),
            },
            chaos_us: rng.between(4, 8) * SECOND,
            faults: draw_faults(seed, &shape.faults),
        }
    }

    /// Builds a run's parameters from the `plan` lines of a recorded run. Also validates the
    /// recording, because the user may have edited it.
    pub fn of_tape(tape: &Tape, shape: &Shape) -> Result<Plan, String> {
        let plan = Plan::of(&tape.seed()?, shape).with_fields_of(tape)?;
        for (field, value, range) in [
            ("members", plan.members as u64, 1..=MEMBERS_MAX as u64),
            ("groups", plan.groups, 1..=GROUPS_MAX),
            ("clients", plan.clients as u64, 1..=CLIENTS_MAX as u64),
            ("tick_us", plan.tick_us, MS..=SECOND),
        ] {
            if !range.contains(&value) {
                return Err(format!("the plan's {field} must be in {range:?}, not {value}"));
            }
        }
        for decision in &tape.0 {
            if matches!(decision, Decision::Act { text, .. } if Act::read(text).is_none()) {
                return Err(format!("not a known fault: {decision}"));
            }
        }
        Ok(plan)
    }

    pub fn is_on(&self, fault: Fault) -> bool {
        self.faults.get(&fault).copied().unwrap_or(false)
    }

    pub fn election_us(&self) -> u64 {
        self.tick_us * u64::from(ELECTION_TICKS)
    }

    /// Draws all fault injections of the run. Each is a tuple of its time in microseconds, a random
    /// seed, and the fault. The seed decides the fault's details, such as which links are cut.
    pub fn acts(&self) -> Vec<(u64, u64, Act)> {
        let rng = &mut self.name.stream("acts");
        let is_act = |fault: &Fault| self.is_on(*fault) && !fault.is_continuous();
        let choices: Vec<Fault> = Fault::ALL.iter().copied().filter(is_act).collect();
        let gap_us = self.tick_us * pick(rng, &[6, 15, 40]);
        let mut acts = Vec::new();
        // Let the cluster elect leaders first.
        let mut at_us = 2 * self.election_us();
        loop {
            at_us += rng.between(gap_us / 4, 2 * gap_us);
            if choices.is_empty() || at_us >= self.chaos_us {
                return acts;
            }
            let (fault, member) = (pick(rng, &choices), rng.below(60) as usize);
            let for_us = rng.between(self.tick_us, 4 * self.election_us());
            acts.push((at_us, rng.next_u64(), Act { fault, member, for_us }));
        }
    }

    /// Lowers the engine's limits in `boot`, so that even a short run trims logs, sends snapshots,
    /// and quiesces and evicts groups. The apply worker's limits are not part of `boot`, so they
    /// are returned.
    pub fn set_limits<M: Machine>(&self, boot: &mut BootConfig<M>) -> ApplyWorkerLimits {
        let rng = &mut self.name.stream("limits");
        let segment_bytes = pick(rng, &[8 << 10, 32 << 10]);
        boot.wal = WalOptions { segment_bytes, spare_segments: 2 };
        boot.store.cache_bytes = pick(rng, &[64 << 10, 4 << 20]);
        boot.checkpoint = CheckpointPolicy {
            tail_entries: pick(rng, &[5, 20, 1_000]),
            fold_ms: pick(rng, &[20, 200, 5_000]),
            ..CheckpointPolicy::default()
        };
        boot.chunk_bytes = pick(rng, &[512, 64 << 10]);
        let core = &mut boot.core;
        (core.tick_ms, core.election_ticks) = (self.tick_us / MS, ELECTION_TICKS);
        core.pre_vote = rng.chance(2, 3);
        core.healthy_ms = 5 * core.tick_ms;
        core.lost_ms = core.election_ms() * rng.between(1, 4);
        core.disk_reserve_bytes = 0;
        core.quiescence.after_ticks = pick(rng, &[1, 2, 5]);
        let keep_entries = pick(rng, &[2, 2, 10, 5_000]);
        core.trim = TrimPolicy { keep_entries, keep_bytes: 64 << 20, step_entries: 1 };
        core.bounds.log_cache_bytes_max = pick(rng, &[256, 1 << 20]);
        core.bounds.append_bytes_max = pick(rng, &[64, 4 << 10, 1 << 20]);
        core.bounds.inflight_appends_max = pick(rng, &[1, 4, 256]);
        ApplyWorkerLimits {
            idle_ms: pick(rng, &[200, 1_000]),
            turn_entries: pick(rng, &[1, 64]),
            ..ApplyWorkerLimits::default()
        }
    }

    /// Returns a one-line summary for the timeline.
    pub fn summary(&self) -> String {
        let Plan { members, groups, clients, .. } = self;
        let faults: Vec<&str> = self.faults.iter().filter(|f| *f.1).map(|f| f.0.name()).collect();
        format!("members {members} groups {groups} clients {clients} faults [{}]", faults.join(" "))
    }
}

/// Chooses a random subset of `allowed` to enable. The subset is empty only if `allowed` is.
fn draw_faults(seed: &Seed, allowed: &[Fault]) -> BTreeMap<Fault, bool> {
    let rng = &mut seed.stream("swarm");
    let one_in = pick(rng, &[2, 4, 8]);
    let certain = (!allowed.is_empty()).then(|| pick(rng, allowed));
    let is_drawn = |fault: Fault| {
        let one_in = if fault.is_continuous() { 4 } else { one_in };
        certain == Some(fault) || seed.stream(fault.name()).chance(1, one_in)
    };
    allowed.iter().copied().filter(|fault| is_drawn(*fault)).map(|fault| (fault, true)).collect()
}
