//! The plan of a run: its cluster, limits, workload and faults, all drawn from the seed before the
//! first event.
//!
//! Plans differ widely from seed to seed (swarm testing), because an average mix rarely reaches
//! unusual states. Each client operation is disabled in about half of the seeds. The number of
//! faults ranges from none to many (`swarm`), and limits range from tiny to generous.
//!
//! Unrelated choices use separate random streams, so that removing one choice does not change the
//! others.

pub mod auth;
mod buggify;
pub mod releases;
pub mod scenario;
mod self_test;
pub mod swarm;
pub mod watch;

use crate::faults::Fault;
use crate::faults::crash_points::Point;
use auth::AuthPlan;
use bytes::Bytes;
use quorate::kv::types::KeyRange;
use quorate::kv::types::command::RangeRequest;
use quorate_dst::kit::debug_parser::{field_of, listed};
use quorate_dst::kit::net::Delay;
use quorate_dst::kit::tape::Tape;
use quorate_engine::workers::apply::ApplyWorkerLimits;
use quorate_raft::types::prng::Prng;
pub use self_test::self_check;
use std::collections::BTreeMap;
use swarm::Swarm;
use watch::WatchPlan;

pub use quorate_dst::kit::{MS, SECOND};

/// The seed of a run, optionally with a point at which to crash a member.
pub type Seed = quorate_dst::kit::seed::Seed<Point>;

listed! {
/// Kinds of client operations, each with its own weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpKind {
    Put,
    Get,
    GetSerializable,
    GetOld,
    Range,
    Delete,
    DeleteRange,
    Txn,
    ReadTxn,
    Compact,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    LeasePut,
    LeaseTtl,
    /// Lists all leases, as etcd's LeaseLeases RPC does, and also the keys attached to each.
    Leases,
    Alarm,
    /// The next step of a client program that spans several calls.
    Program,
    /// A change of users and roles.
    Users,
}
}

/// Relative frequencies of the lease operations, in seeds that test permissions on leased keys. The
/// frequencies are high so that some keys have leases: a key stays attached to its lease only until
/// another put overwrites it.
const LEASE_OPS: [(OpKind, u64); 6] = [
    (OpKind::LeaseGrant, 2),
    (OpKind::LeaseRevoke, 4),
    (OpKind::LeaseKeepAlive, 2),
    (OpKind::LeasePut, 10),
    (OpKind::LeaseTtl, 2),
    (OpKind::Leases, 3),
];

field_of!(OpKind, OpKind::ALL);

quorate_dst::plan! {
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
    pub hot_keys: u64,
    pub cold_keys: u64,
    /// Length of the filler that all keys share after their prefix. Long keys reduce the fan-out,
    /// so that trees grow to three or more levels.
    pub key_stem_bytes: usize,
    pub ops: BTreeMap<OpKind, u64>,
    /// Number of additional clients that hold short leases and renew them at the last moment.
    pub lease_keepers: u64,
    /// Maximum number of concurrent calls per client.
    pub pipeline: usize,
    /// Whether a client repeats each call in every group. The groups' Raft logs then have equal
    /// lengths but different contents.
    pub in_step: bool,
    /// The storage quota. 0 means unlimited.
    pub quota_bytes: u64,
    pub watch: WatchPlan,
    pub auth: AuthPlan,
    // Faults.
    pub delay: Delay,
    pub chaos_us: u64,
    pub faults: BTreeMap<Fault, bool>,
    pub fault_gap_us: u64,
}
}

fn pick<T: Copy>(rng: &mut Prng, from: &[T]) -> T {
    from[rng.below(from.len() as u64) as usize]
}

/// Builds a key from a prefix, `stem_bytes` of filler, and `number`. The prefix is `hot/` for the
/// few keys that most requests use, and `cold/` for the others. The filler comes after the prefix,
/// so that the bounds of a range over all hot or all cold keys need no filler.
pub fn key(stem_bytes: usize, hot: bool, number: u64) -> Bytes {
    let stem = "k".repeat(stem_bytes);
    Bytes::from(if hot { format!("hot/{stem}{number}") } else { format!("cold/{stem}{number:03}") })
}

/// Returns a request that reads all keys.
pub fn everything() -> RangeRequest {
    RangeRequest { range: KeyRange::new(vec![0], vec![0]), ..RangeRequest::default() }
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        Plan::of(&Seed::new(seed))
    }

    pub fn of(seed: &Seed) -> Plan {
        let mut size = seed.stream("plan-size");
        let mut limits = seed.stream("plan-limits");
        let mut load = seed.stream("plan-load");
        let mut chaos = seed.stream("plan-chaos");
        let tick_us = pick(&mut limits, &[20 * MS, 50 * MS, 100 * MS]);
        let mut ops = BTreeMap::new();
        for &kind in OpKind::ALL {
            let weight = match kind {
                OpKind::Put => 12,
                OpKind::Get => 8,
                OpKind::Compact
                | OpKind::LeaseRevoke
                | OpKind::LeaseGrant
                | OpKind::Alarm
                | OpKind::Users => 1,
                OpKind::Program => 6,
                _ => 3,
            };
            let on = kind == OpKind::Put || kind == OpKind::Get || load.chance(1, 2);
            // A raised alarm blocks most other operations, so few seeds raise alarms.
            let on = on && (kind != OpKind::Alarm || load.chance(1, 3));
            ops.insert(kind, if on { weight } else { 0 });
        }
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
            sync_us: pick(&mut limits, &[100, 1_000, 8_000]),
            write_us: pick(&mut limits, &[20, 200]),
            apply_us: pick(&mut limits, &[20, 300, 3_000]),
            turn_us: pick(&mut limits, &[0, 0, 30, 300]),
            clients: load.between(2, 8) as usize,
            think_us: pick(&mut load, &[2 * MS, 10 * MS, 50 * MS]),
            timeout_us: pick(&mut load, &[SECOND, 3 * SECOND]),
            hot_keys: load.between(1, 4),
            cold_keys: pick(&mut load, &[8, 40, 200]),
            key_stem_bytes: pick(&mut seed.stream("plan-keys"), &[0, 0, 0, 0, 0, 60, 300, 900]),
            ops,
            lease_keepers: 0,
            pipeline: pick(&mut load, &[1, 1, 1, 1, 2, 6]),
            in_step: seed.stream("plan-step").chance(1, 8),
            quota_bytes: pick(&mut load, &[0, 0, 0, 0, 0, 0, 0, 128 << 10, 512 << 10]),
            watch: WatchPlan::new(seed),
            auth: AuthPlan::new(seed),
            delay: Delay {
                min_us: pick(&mut chaos, &[50, 500, 2_000]),
                mean_us: pick(&mut chaos, &[100, 1_000, 5_000]),
                tail_one_in: pick(&mut chaos, &[0, 50, 500]),
                tail_us: tick_us * chaos.between(1, 15),
            },
            chaos_us: chaos.between(6, 16) * SECOND,
            faults: swarm.faults,
            fault_gap_us: tick_us * swarm.gap_ticks,
        };
        // A few runs have values of several pages, which are stored and sent differently.
        if seed.stream("plan-values").chance(1, 24) {
            plan.value_bytes_max = 20 << 10;
            plan.think_us = 50 * MS;
        }
        if scenario::is_short_of_space(seed) {
            (plan.segment_bytes, plan.trim_keep_entries) = (256 << 10, 100);
        }
        swarm.scenario.shape(seed, &mut plan);
        // Disable the quota and alarm requests in runs that test a restore. The restored cluster
        // would inherit the old cluster's alarms, and would then fail the check that it accepts
        // writes.
        if plan.on(Fault::Restored) {
            plan.quota_bytes = 0;
            plan.ops.insert(OpKind::Alarm, 0);
        }
        // With auth enabled, clients also change users and roles.
        if plan.auth.on {
            plan.ops.insert(OpKind::Users, plan.auth.changes);
            if plan.auth.edges {
                plan.ops.extend(LEASE_OPS);
            }
        }
        plan.auth.on &= !swarm.idle;
        if swarm.idle {
            let is_plain = |kind: &OpKind| matches!(kind, OpKind::Put | OpKind::Get);
            plan.ops.iter_mut().filter(|op| !is_plain(op.0)).for_each(|op| *op.1 = 0);
            plan.clients = plan.clients.min(2);
            plan.think_us = SECOND;
            plan.lease_keepers = 0;
        }
        plan
    }

    /// Builds the plan stored in a tape (a run's recorded decisions). Fields that were added after
    /// the tape was recorded are drawn from the seed.
    pub fn of_tape(tape: &Tape) -> Result<Plan, String> {
        let plan = Plan::of(&tape.seed()?).with_fields_of(tape)?;
        if plan.members == 0 {
            return Err("a plan needs at least one member".to_owned());
        }
        Ok(plan)
    }

    /// Returns the key with this `number` from one of the workload's two sets: the few hot keys
    /// that most requests use, or the many cold keys.
    pub fn key(&self, hot: bool, number: u64) -> Bytes {
        key(self.key_stem_bytes, hot, number)
    }

    /// Returns the random stream for `purpose`.
    pub fn stream(&self, purpose: &str) -> Prng {
        self.name.stream(purpose)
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
        pick(&mut self.stream("buffer"), &[0, 0, 8 << 10, 32 << 20])
    }
    /// Returns the apply worker's batch sizes and checkpoint triggers.
    pub fn state_bounds(&self) -> ApplyWorkerLimits {
        let draws = &mut self.stream("state-bounds");
        // Limit the idle interval in runs with full disks. A member that refuses writes for lack of
        // space notices freed space only once its apply worker has been idle for that interval.
        let idle_ms_max = if self.on(Fault::NoSpace) { 1_000 } else { u64::MAX };
        ApplyWorkerLimits {
            save_entries: pick(draws, &[10, 100, u64::MAX, u64::MAX]),
            save_gap_ms: pick(draws, &[0, 200, 1_000]),
            idle_ms: pick(draws, &[100, 1_000, 10_000, u64::MAX / 2]).min(idle_ms_max),
            compact_entries: pick(draws, &[3, 16, 16, 512]),
            turn_entries: pick(draws, &[1, 3, 64]),
        }
    }
    /// Returns the length of the periods in which clients send no calls to a non-root group, so
    /// that it can quiesce during the fault phase. Returns `None` if the run has no such periods.
    pub fn idle_period_us(&self) -> Option<u64> {
        pick(&mut self.stream("lulls"), &[None, None, Some(1), Some(4)])
            .map(|n| n * self.election_us())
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
             append {}x{} log-cache {} sync {}us clients {} chaos {}s {}faults [{}]",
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
            if self.auth.on { "users count " } else { "" },
            faults.join(" ")
        )
    }
}
