//! The plan of a run: its cluster, limits, workload and faults, all drawn from the seed before the
//! first event.
//!
//! Plans differ widely from seed to seed (swarm testing), because an average mix rarely reaches
//! unusual states.  The number of
//! faults ranges from none to many (`swarm`), and limits range from tiny to generous.
//!
//! Unrelated choices use separate random streams, so that removing one choice does not change the
//! others.

mod epilogues;
mod member_settings;
pub mod releases;
pub mod scenario;
mod settings;
pub mod swarm;
pub mod variation;

use crate::faults::crash_points::Point;
use crate::faults::{Act, Counters, Fault};
use crate::kit::debug_parser::Field;
use crate::kit::net::Delay;
use crate::kit::tape::{Decision, Tape};
use quorate_engine::workers::apply::ApplyWorkerLimits;
use quorate_raft::buggify;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::fmt::Debug;
use swarm::Swarm;

pub use crate::kit::{MS, SECOND};

/// The seed of a run, optionally with a point at which to crash a member.
pub type Seed = crate::kit::seed::Seed<Point>;

/// Maximum numbers of initial members, initial groups and clients.
pub const MEMBERS_MAX: usize = 7;
pub const GROUPS_MAX: u64 = 64;
/// The number of initial groups in a run with `Fault::ManyGroups`.
pub const MANY_GROUPS: u64 = 1_000;
const CLIENTS_MAX: u64 = 64;
/// The longest heartbeat interval, which the server allows too.
pub(crate) const TICK_US_MAX: u64 = 5 * SECOND;

crate::plan! {
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed's number.
    pub seed: u64,
    /// The full seed, from which `Plan::stream` derives the random streams.
    pub name: Seed,
    pub members: usize,
    pub groups: u64,
    // Limits of each member.
    pub tick_us: u64,
    pub election_ticks: u32,
    pub pre_vote: bool,
    /// Idle ticks before a group quiesces. Usually few enough that groups quiesce between two
    /// calls.
    pub rest_ticks: u32,
    pub woken_per_tick: usize,
    pub segment_bytes: u64,
    pub cache_bytes: usize,
    pub wal_tail_bytes: u64,
    pub tail_entries: u64,
    pub trim_keep_entries: u64,
    pub log_cache_bytes: usize,
    pub append_bytes: usize,
    pub inflight_appends: usize,
    pub snapshot_chunk_bytes: usize,
    pub value_bytes_max: usize,
    /// Lowers `Plan::buffer_bytes` for one process.
    pub buffer_bytes_max: u64,
    // Disk.
    pub sync_us: u64,
    pub write_us: u64,
    pub apply_us: u64,
    /// How long the core collects actions before it ends an iteration of its loop. With 0, each
    /// iteration handles one action.
    pub turn_us: u64,
    // Workload.
    pub clients: usize,
    pub think_us: u64,
    pub timeout_us: u64,
    /// Whether calls during the faults draw their own deadlines, below and beyond `timeout_us`.
    pub has_own_deadlines: bool,
    /// Number of additional clients that renew something at the last moment, if the workload has any.
    pub keepers: u64,
    /// Maximum number of concurrent calls per client.
    pub pipeline: usize,
    /// Whether a client repeats each call in every group. The groups' Raft logs then have equal
    /// lengths but different contents.
    pub in_step: bool,
    /// The storage quota. 0 means unlimited.
    pub quota_bytes: u64,
    // Faults.
    pub delay: Delay,
    pub chaos_us: u64,
    pub faults: BTreeMap<Fault, bool>,
    pub fault_gap_us: u64,
        /// The faults that only the seed's branches inject (see `variation`).
        pub aimed: BTreeMap<Fault, bool>,
        /// Unless it is 0, the faults end at this time instead of at `chaos_us`.
        pub branch_end_us: u64,
    /// Whether the run has lasting faults instead of a nemesis, and a bound for each request.
    pub is_timed: bool,
}
}

pub fn pick<T: Copy>(rng: &mut Prng, from: &[T]) -> T {
    from[rng.below(from.len() as u64) as usize]
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        Plan::of(&Seed::new(seed), |_| {})
    }

    /// Draws a plan. `load` adds the clients, before the seed's scenario adjusts their pace.
    pub fn of(seed: &Seed, load: impl FnOnce(&mut Plan)) -> Plan {
        let mut size = seed.stream("plan-size");
        let mut limits = seed.stream("plan-limits");

        let mut chaos = seed.stream("plan-chaos");
        let tick_us = pick(&mut limits, &[20 * MS, 50 * MS, 100 * MS]);

        let swarm = Swarm::new(seed);
        let mut plan = Plan {
            seed: seed.number,
            name: seed.clone(),
            // Mostly three or five members, as in production, plus the edge cases of quorum
            // arithmetic.
            members: pick(&mut size, &[3, 3, 3, 3, 3, 3, 3, 5, 5, 5, 1, 2, 4, 7]),
            groups: size.between(1, 4),
            tick_us,
            election_ticks: 10,
            // Disable pre-vote in a third of the runs, so that more elections are decided by the
            // real vote.
            pre_vote: limits.chance(2, 3),
            rest_ticks: pick(&mut seed.stream("plan-rest"), &[0, 1, 2, 5]),
            woken_per_tick: pick(&mut seed.stream("plan-wake"), &[1, 512]),
            segment_bytes: pick(&mut limits, &[8 << 10, 32 << 10, 256 << 10]),
            cache_bytes: pick(&mut limits, &[64 << 10, 256 << 10, 4 << 20]),
            wal_tail_bytes: pick(&mut limits, &[8 << 10, 64 << 10, 512 << 10]),
            tail_entries: pick(&mut limits, &[5, 50, 1_000, u64::MAX]),
            trim_keep_entries: pick(&mut limits, &[2, 10, 100, 5_000]),
            log_cache_bytes: pick(&mut limits, &[256, 4 << 10, 1 << 20]),
            append_bytes: pick(&mut limits, &[64, 4 << 10, 1 << 20]),
            inflight_appends: pick(&mut limits, &[1, 4, 256]),
            snapshot_chunk_bytes: pick(&mut limits, &[512, 4 << 10, 64 << 10]),
            value_bytes_max: pick(&mut limits, &[16, 64, 1_000]),
            buffer_bytes_max: u64::MAX,
            sync_us: pick(&mut limits, &[100, 1_000, 8_000]),
            write_us: pick(&mut limits, &[20, 200]),
            apply_us: pick(&mut limits, &[20, 300, 3_000]),
            turn_us: pick(&mut limits, &[0, 0, 30, 300]),
            clients: 0,
            think_us: 10 * MS,
            timeout_us: SECOND,
            has_own_deadlines: seed.stream("plan-deadlines").chance(2, 3),
            keepers: 0,
            pipeline: 1,
            in_step: seed.stream("plan-step").chance(1, 8),
            quota_bytes: 0,
            delay: Delay {
                min_us: pick(&mut chaos, &[50, 500, 2_000]),
                mean_us: pick(&mut chaos, &[100, 1_000, 5_000]),
                tail_one_in: pick(&mut chaos, &[0, 50, 500]),
                tail_us: tick_us * chaos.between(1, 15),
            },
            chaos_us: chaos.between(6, 16) * SECOND,
            faults: swarm.faults,
            fault_gap_us: tick_us * swarm.gap_ticks,
            aimed: BTreeMap::new(),
            branch_end_us: 0,
            is_timed: false,
        };
        load(&mut plan);
        // A few runs have values of several pages, which are stored and sent differently.
        if seed.stream("plan-values").chance(1, 24) {
            plan.value_bytes_max = 20 << 10;
            plan.think_us = 50 * MS;
        }
        if scenario::is_short_of_space(seed) {
            (plan.segment_bytes, plan.trim_keep_entries) = (256 << 10, 100);
        }
        swarm.scenario.shape(seed, &mut plan);
        if swarm.idle {
            plan.clients = plan.clients.min(2);
            plan.think_us = SECOND;
            plan.keepers = 0;
        }
        plan
    }

    /// Validates a plan that was read from `tape`, which the user may have edited.
    pub fn validate(&self, tape: &Tape) -> Result<(), String> {
        for (field, value, range) in [
            ("members", self.members as u64, 1..=MEMBERS_MAX as u64),
            ("groups", self.groups, 1..=MANY_GROUPS),
            ("clients", self.clients as u64, 1..=CLIENTS_MAX),
            ("tick_us", self.tick_us, MS..=TICK_US_MAX),
        ] {
            if !range.contains(&value) {
                return Err(format!("the plan's {field} must be in {range:?}, not {value}"));
            }
        }
        let is_unknown = |it: &&Decision| matches!(it, Decision::Act { text, .. } if <Act as Field>::read(text).is_none());
        tape.0.iter().find(is_unknown).map_or(Ok(()), |it| Err(format!("not a known fault: {it}")))
    }

    /// Activates this plan's points on the current thread. Call it before the run creates a member.
    pub fn enable_buggify(&self) {
        buggify::enable(
            self.on(Fault::Buggify).then(|| self.name.stream("buggify-points").next_u64()),
        );
        if self.has_tiny_limits() {
            buggify::shrink_all_limits();
        }
    }

    /// Adds the run's use of the points to `faults`, and deactivates them.
    pub fn finish_buggify(&self, faults: &mut Counters) {
        if self.on(Fault::Buggify) {
            faults.fired(Fault::Buggify);
        }
        if buggify::uses() > 0 {
            faults.mattered(Fault::Buggify);
        }
        buggify::enable(None);
    }

    /// Returns the random stream for `purpose`.
    pub fn stream(&self, purpose: &str) -> Prng {
        let again = variation::value(&self.name, variation::AGAIN).unwrap_or(0);
        Prng::stream(self.name.word(purpose) ^ crate::kit::seed::at(0, again), purpose)
    }
    /// Returns the unused space that a store file may have before it is shrunk. This is usually
    /// more than a run writes.
    pub fn slack_bytes(&self) -> u64 {
        pick(&mut self.stream("slack"), &[64 << 20, 64 << 20, 16 << 10, 128 << 10])
    }
    /// Returns how long a keyspace must be unused before it is evicted.
    pub fn evict_after_ms(&self) -> u64 {
        pick(&mut self.stream("folds"), &[20, 50, 200, 5_000])
    }
    /// Returns the size of the buffer in which the store collects overwrites before it merges them
    /// into a B-tree: zero, a few pages, or more than any run needs.
    pub fn buffer_bytes(&self) -> u64 {
        pick(&mut self.stream("buffer"), &[0, 0, 8 << 10, 32 << 20]).min(self.buffer_bytes_max)
    }
    /// Returns the apply worker's batch sizes and checkpoint triggers.
    pub fn state_bounds(&self) -> ApplyWorkerLimits {
        let draws = &mut self.stream("state-bounds");
        // Limit the idle interval in runs with full disks. A member that refuses writes for lack of
        // space notices freed space only once its apply worker has been idle for that interval.
        let idle_ms_max = if self.on(Fault::NoSpace) { 1_000 } else { u64::MAX };
        let entries_max = if self.has_tiny_limits() { 2 } else { usize::MAX };
        ApplyWorkerLimits {
            save_entries: pick(draws, &[10, 100, u64::MAX, u64::MAX]),
            save_gap_ms: pick(draws, &[0, 200, 1_000]),
            idle_ms: pick(draws, &[100, 1_000, 10_000, u64::MAX / 2]).min(idle_ms_max),
            compact_entries: pick(draws, &[3, 16, 16, 512]).min(entries_max),
            turn_entries: pick(draws, &[1, 3, 64]).min(entries_max),
        }
    }
    /// Returns the length of the periods in which clients send no calls to a non-root group, so
    /// that it can quiesce during the fault phase. Returns `None` if the run has no such periods.
    pub fn idle_period_us(&self) -> Option<u64> {
        pick(&mut self.stream("lulls"), &[None, None, Some(1), Some(4)])
            .map(|n| n * self.election_us())
    }
    /// Maps `draw` to between half and eight times the time that replicating an entry takes.
    pub fn round_trips_us(&self, draw: u64) -> u64 {
        (self.delay.min_us + self.delay.mean_us + self.sync_us / 2) << (draw % 5)
    }
    pub fn election_us(&self) -> u64 {
        self.tick_us * u64::from(self.election_ticks)
    }
    /// Returns the grace period between a keyspace's deletion and its destruction, during which it
    /// could be undeleted. The simulator never undeletes a keyspace.
    pub fn deleted_grace_us(&self) -> u64 {
        self.seed % 3 * self.election_us()
    }
    pub fn on(&self, fault: Fault) -> bool {
        self.faults.get(&fault).copied().unwrap_or(false)
    }

    /// Returns the maximum drift of a member's clock, in parts per million.
    pub fn drift_ppm(&self) -> u64 {
        if self.on(Fault::ClockDriftWide) {
            50_000
        } else if self.on(Fault::ClockDrift) {
            10_000
        } else {
            0
        }
    }

    /// Returns a one-line summary for a failure report.
    pub fn summary(&self) -> String {
        let faults: Vec<&str> = self.faults.iter().filter(|f| *f.1).map(|f| f.0.name()).collect();
        format!(
            "members {} groups {} tick {}ms segment {} cache {} tail {} keep {} chunk {} \
             append {}x{} log-cache {} sync {}us clients {} chaos {}s faults [{}]",
            self.members,
            self.groups,
            self.tick_us / MS,
            self.segment_bytes,
            self.cache_bytes,
            self.wal_tail_bytes,
            self.trim_keep_entries,
            self.snapshot_chunk_bytes,
            self.append_bytes,
            self.inflight_appends,
            self.log_cache_bytes,
            self.sync_us,
            self.clients,
            self.chaos_us / SECOND,
            faults.join(" ")
        )
    }
}
