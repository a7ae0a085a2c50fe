//! What a seed draws for etcd's workload, in addition to the plan of its cluster. Each client operation
//! is disabled in about half of the seeds.

pub mod auth;
pub mod large;
mod self_test;
pub mod watch;

use auth::AuthPlan;
use bytes::Bytes;
use large::Large;
use quorate::kv::types::KeyRange;
use quorate::kv::types::command::RangeRequest;
use quorate_dst::faults::Fault;
use quorate_dst::job::Job;
use quorate_dst::kit::tape::Tape;
use quorate_dst::plan::scenario::Scenario;
use quorate_dst::plan::swarm::Swarm;
use quorate_dst::plan::variation;
use quorate_dst::{field_of, listed};
use std::collections::BTreeMap;
use std::fmt::Debug;
use watch::WatchPlan;

pub use quorate_dst::plan::{MS, SECOND, Seed, pick};
pub use self_test::self_check;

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
        pub hot_keys: u64,
        pub cold_keys: u64,
        /// Length of the filler that all keys share after their prefix. Long keys reduce the fan-out,
        /// so that trees grow to three or more levels.
        pub key_stem_bytes: usize,
        pub ops: BTreeMap<OpKind, u64>,
        pub watch: WatchPlan,
        pub auth: AuthPlan,
        pub large: Large,
        /// Whether some renewals also name the keyspace's other leases.
        pub has_long_renewals: bool,
        ..cluster: quorate_dst::plan::Plan
    }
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
    /// Returns the key with this `number` from one of the workload's two sets: the few hot keys
    /// that most requests use, or the many cold keys.
    pub fn key(&self, hot: bool, number: u64) -> Bytes {
        key(self.key_stem_bytes, hot, number)
    }

    /// Returns a one-line summary for a failure report.
    pub fn summary(&self) -> String {
        match self.large {
            Large::Nothing => self.cluster.summary(),
            large => format!("{} large {large:?}", self.cluster.summary()),
        }
    }

    pub fn new(seed: u64) -> Plan {
        Plan::of(&Seed::new(seed))
    }

    pub fn of(seed: &Seed) -> Plan {
        let mut load = seed.stream("plan-load");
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
        let (mut hot_keys, mut cold_keys) = (0, 0);
        let mut cluster = quorate_dst::plan::Plan::of(seed, |plan| {
            plan.clients = load.between(2, 8) as usize;
            plan.think_us = pick(&mut load, &[2 * MS, 10 * MS, 50 * MS]);
            plan.timeout_us = pick(&mut load, &[SECOND, 3 * SECOND]);
            (hot_keys, cold_keys) = (load.between(1, 4), pick(&mut load, &[8, 40, 200]));
            plan.pipeline = pick(&mut load, &[1, 1, 1, 1, 2, 6]);
            plan.quota_bytes = pick(&mut load, &[0, 0, 0, 0, 0, 0, 0, 128 << 10, 512 << 10]);
        });
        if variation::value(seed, variation::BRIEF).is_some() {
            // Heartbeats grow with the square of the members.
            let most = if cluster.on(Fault::MoveGroup) { 4 } else { pick(&mut load, &[3, 3, 5]) };
            (cluster.members, cluster.groups) = (cluster.members.min(most), cluster.groups.min(2));
        }
        cluster.vary(&quorate_dst::plan::Plan::allows);
        if cluster.is_small() {
            hot_keys = hot_keys.min(2);
            cold_keys = 3;
        }
        let key_stem_bytes = pick(&mut seed.stream("plan-keys"), &[0, 0, 0, 0, 0, 60, 300, 900]);
        let (watch, auth, swarm) = (WatchPlan::new(seed), AuthPlan::new(seed), Swarm::new(seed));
        let mut plan = Plan {
            cluster,
            hot_keys,
            cold_keys,
            key_stem_bytes,
            ops,
            watch,
            auth,
            large: Large::Nothing,
            has_long_renewals: seed.stream("plan-renewals").chance(1, 3),
        };
        if swarm.scenario == Scenario::Timers {
            plan.ops.extend(
                [OpKind::LeaseKeepAlive, OpKind::LeaseTtl, OpKind::LeasePut].map(|it| (it, 3)),
            );
            plan.ops.insert(OpKind::Alarm, 0);
        }
        // Disable the quota and alarm requests in runs that test a restore. The restored cluster
        // would inherit the old cluster's alarms, and would then fail the check that it accepts
        // writes.
        if plan.on(Fault::Restored) {
            plan.quota_bytes = 0;
            plan.ops.insert(OpKind::Alarm, 0);
        }
        // The search adds this epilogue seldom, so make sure that it can run. Go by the seed's name,
        // because a branch drops the epilogue, and must keep the rest of the plan.
        let suffix = format!("{}{}", variation::WITH, Fault::RangeDamage.name());
        if variation::value(seed, &suffix) == Some(1) {
            plan.members = plan.members.max(2);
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
        // A call that waits must not keep its client from trying the other members.
        if plan.is_timed {
            // The bound for an expiry knows only the renewals that are calls of their own.
            plan.has_long_renewals = false;
            (plan.pipeline, plan.cold_keys) = (64, plan.cold_keys.min(8));
            plan.ops.extend([
                (OpKind::LeaseGrant, 2),
                (OpKind::LeaseKeepAlive, 5),
                (OpKind::Alarm, 0),
            ]);
        }
        plan.auth.on &= !swarm.idle;
        if swarm.idle {
            let is_plain = |kind: &OpKind| matches!(kind, OpKind::Put | OpKind::Get);
            plan.ops.iter_mut().filter(|op| !is_plain(op.0)).for_each(|op| *op.1 = 0);
        }
        plan
    }

    /// Returns the plan for a run of the `members` tier.
    pub fn of_job(job: &Job) -> Result<Plan, String> {
        job.tape.as_deref().map_or_else(|| Ok(Plan::of(&job.seed).with_large()), Plan::of_tape)
    }

    /// Builds the plan stored in a tape. Fields that the tape lacks are drawn from the seed.
    pub fn of_tape(tape: &Tape) -> Result<Plan, String> {
        let plan = Plan::of(&tape.seed()?).with_large().with_fields_of(tape)?;
        plan.validate(tape).map(|()| plan)
    }
}
