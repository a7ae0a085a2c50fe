//! The plan of a `servers` seed: the `members` tier's limits and workload, with different faults.

use crate::faults::Fault;
use crate::plan::{MS, OpKind, Plan, SECOND, Seed};
use std::collections::BTreeMap;

/// The faults that this tier supports.
pub const FAULTS: &[Fault] = &[
    Fault::Partition,
    Fault::OneWay,
    Fault::IsolateLeader,
    Fault::SlowLink,
    Fault::Reset,
    Fault::HalfOpen,
    Fault::DeafPeer,
    Fault::Crash,
    Fault::CrashInWrite,
    Fault::Pause,
    Fault::Stop,
    Fault::Transfer,
    Fault::SlowDisk,
    Fault::DiskError,
    Fault::Wipe,
    Fault::ForeignPeer,
    Fault::OtherClusterDir,
    Fault::LostAnswer,
    Fault::Garbled,
    Fault::Stranger,
    Fault::ClockOffset,
    Fault::ClockDrift,
    Fault::WallJump,
    Fault::GroupCreate,
    Fault::Operator,
];

/// The faults that are active throughout a run, once enabled. The nemesis injects all other faults
/// at particular times.
pub const PERMANENT: &[Fault] = &[
    Fault::LostAnswer,
    Fault::ClockOffset,
    Fault::ClockDrift,
    Fault::WallJump,
    Fault::GroupCreate,
    Fault::Operator,
];

/// Returns the plan for `seed`. It has only the root group; `tenants` creates the named keyspaces.
pub fn plan(seed: &Seed) -> Plan {
    let mut plan = Plan::of(seed);
    let mut rng = seed.stream("plan-servers");
    plan.groups = 1;
    // Disable multi-call programs, lease queries, alarms and auth changes, which the `members` tier
    // tests. This tier's clients are too simple for them: they send one call at a time and remember
    // only its response.
    for kind in [OpKind::Program, OpKind::Alarm, OpKind::LeaseTtl, OpKind::Leases, OpKind::Users] {
        plan.ops.insert(kind, 0);
    }
    // This tier's workload clients do not authenticate.
    plan.auth.on = false;
    plan.quota_bytes = 0;
    plan.members = if rng.chance(4, 5) { 3 } else { 5 };
    plan.chaos_us = rng.between(6, 16) * SECOND;
    plan.think_us = plan.think_us.max(5 * MS);
    plan.fault_gap_us = plan.tick_us * rng.between(4, 30);
    // Enable no faults, a sixth of them or half of them. Varying the number keeps the runs from all
    // looking alike (see `swarm`).
    let few = rng.chance(1, 3);
    let is_fault_free = rng.chance(1, 24);
    plan.faults = BTreeMap::new();
    for fault in FAULTS {
        let draw = seed.stream(&format!("servers-{}", fault.name())).next_u64();
        let on = draw.is_multiple_of(if few { 6 } else { 2 });
        plan.faults.insert(*fault, on && !is_fault_free);
    }
    plan
}
