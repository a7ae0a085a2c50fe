//! The plan of a `servers` seed: the `members` tier's limits and workload, with different faults.

use crate::plan::{MS, OpKind, Plan, Seed};
use quorate_dst::faults::Fault;
use quorate_dst::plan::swarm::Swarm;
use quorate_dst::plan::variation;
use quorate_dst::search::{self, Space};

/// The faults that this tier supports.
pub const FAULTS: &[Fault] = &[
    Fault::Partition,
    Fault::OneWay,
    Fault::Minority,
    Fault::Bridge,
    Fault::Ring,
    Fault::Undialable,
    Fault::IsolateLeader,
    Fault::SlowLink,
    Fault::Reset,
    Fault::HalfOpen,
    Fault::DeafPeer,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::CrashInWrite,
    Fault::Pause,
    Fault::Stop,
    Fault::Transfer,
    Fault::SlowDisk,
    Fault::DiskError,
    Fault::Wipe,
    Fault::ForeignPeer,
    Fault::OtherClusterDir,
    Fault::LostReply,
    Fault::Garbled,
    Fault::Stranger,
    Fault::ClockOffset,
    Fault::ClockDrift,
    Fault::WallJump,
    Fault::CreateGroup,
    Fault::Operator,
    Fault::Migration,
    Fault::NoSpace,
    Fault::BitRot,
    Fault::LatentSector,
    Fault::ZeroedPage,
    Fault::Defragment,
    Fault::Resize,
    Fault::RemoveMember,
    Fault::AddMember,
    Fault::AddLearner,
    Fault::MoveGroup,
    Fault::GroupClone,
    Fault::ManyGroups,
    Fault::Auth,
    Fault::Locks,
    Fault::Incidents,
    Fault::Buggify,
    Fault::Settings,
    Fault::Copies,
    Fault::Episodes,
    Fault::Burst,
    Fault::Cancel,
    Fault::HeldMessage,
    Fault::HeldWorker,
    Fault::OperatorStep,
];

/// The faults in the clusters of an operator. None of them changes a disk's content or the membership.
const TRANSIENT: &[Fault] = &[
    Fault::Partition,
    Fault::OneWay,
    Fault::IsolateLeader,
    Fault::SlowLink,
    Fault::Reset,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::CrashInWrite,
    Fault::Pause,
    Fault::Stop,
    Fault::Transfer,
    Fault::SlowDisk,
    Fault::Burst,
    Fault::Cancel,
    Fault::HeldMessage,
    Fault::HeldWorker,
    Fault::OperatorStep,
];

/// Gives `plan` the transient faults of the seed's plan, and a quarter of the others.
pub fn with_transient_faults(mut plan: Plan, seed_plan: &Plan) -> Plan {
    let mut rng = plan.name.stream("transient-faults");
    plan.aimed.retain(|fault, _| TRANSIENT.contains(fault));
    for &fault in TRANSIENT {
        let is_removed =
            variation::value(&plan.name, &format!("{}{}", variation::WITH, fault.name()))
                == Some(0);
        if rng.chance(1, 4) && !is_removed || seed_plan.draws(fault) {
            plan.faults.insert(fault, true);
            plan.aimed.remove(&fault);
        }
    }
    plan
}

/// The faults that need a second member.
const NEEDS_PEER: &[Fault] = &[
    Fault::Partition,
    Fault::OneWay,
    Fault::Minority,
    Fault::Bridge,
    Fault::Ring,
    Fault::Undialable,
    Fault::IsolateLeader,
    Fault::SlowLink,
    Fault::Transfer,
    Fault::Wipe,
    Fault::ForeignPeer,
    Fault::OtherClusterDir,
    Fault::RemoveMember,
    Fault::AddMember,
    Fault::AddLearner,
];

/// Activities, each with a fault that exercises it and that few runs would draw together with it. Calls
/// for locks are those that wait through a stop, and only placed keyspaces have tunnels to break.
const COMPANIONS: [(Fault, Fault); 2] =
    [(Fault::Locks, Fault::Stop), (Fault::MoveGroup, Fault::Reset)];

/// The faults that damage a disk. They need a quorum without the damaged member.
pub const DAMAGES: &[Fault] = &[Fault::BitRot, Fault::LatentSector, Fault::ZeroedPage];

/// Returns whether the nemesis injects `fault`. In this tier, administrators of their own create and
/// move keyspaces, and members are added only in place of others.
pub fn is_act(fault: Fault) -> bool {
    use Fault::{AddLearner, AddMember, CreateGroup, MoveGroup};
    fault.is_act() && !matches!(fault, CreateGroup | MoveGroup | AddMember | AddLearner)
}

/// Returns the plan for `seed`. It has only the root group; `keyspaces` and `tenants` create the
/// named keyspaces.
pub fn plan(seed: &Seed) -> Plan {
    let mut plan = Plan::of(seed);
    plan.groups = 1;
    // Only the `members` tier sends these. `Leases` is not a real RPC, and a raised alarm would
    // keep the administrative clients from finishing. `auth` changes the users.
    for kind in [OpKind::Alarm, OpKind::Leases, OpKind::Users] {
        plan.ops.insert(kind, 0);
    }
    // The clients' channels authenticate for them.
    plan.auth.on = false;
    plan.quota_bytes = 0;
    plan.think_us = plan.think_us.max(5 * MS);
    let allowed = Vec::from_iter(FAULTS.iter().copied().filter(|fault| allows(&plan, *fault)));
    plan.faults = Swarm::among(seed, &allowed, is_act).faults;
    for (activity, fault) in COMPANIONS {
        let is_added = variation::value(seed, &format!("{}{}", variation::WITH, activity.name()));
        let has_activity = plan.on(activity) || is_added == Some(1);
        if has_activity && seed.stream(&format!("companion-{}", fault.name())).chance(2, 3) {
            plan.faults.insert(fault, true);
        }
    }
    plan.vary(&allows);
    plan
}

fn allows(plan: &quorate_dst::plan::Plan, fault: Fault) -> bool {
    let members_min =
        if DAMAGES.contains(&fault) { 3 } else { 1 + usize::from(NEEDS_PEER.contains(&fault)) };
    (FAULTS.contains(&fault) || fault.is_lasting()) && plan.members >= members_min
}

/// The clusters that a seed may run, one after another. With the suffix `/only:N`, it runs only the
/// one at position `N`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Main,
    Operator,
    LostDisk,
    Embedded,
    Migration,
    Copies,
    Application,
    Timeouts,
    Shards,
    Outage,
    Cost,
    /// A timed run, which has no other part. The suffix `/timed:1` selects it.
    Timed,
}

const ONLY: &str = "only";

pub fn runs(plan: &Plan, part: Part) -> bool {
    match (variation::value(&plan.name, ONLY), part) {
        (_, Part::Timed) => plan.is_timed,
        _ if plan.is_timed => false,
        (Some(only), _) if only <= Part::Cost as u64 => only == part as u64,
        (_, Part::Main) => true,
        (_, Part::Cost) => plan.seed.is_multiple_of(4) && !plan.on(Fault::Buggify),
        (_, Part::Operator) => plan.on(Fault::Operator),
        (_, Part::LostDisk) => plan.on(Fault::Wipe),
        (_, Part::Migration) => plan.on(Fault::Migration),
        (_, Part::Copies) => plan.on(Fault::Copies),
        (_, Part::Application) => plan.on(Fault::Stop) && plan.on(Fault::CreateGroup),
        (_, Part::Shards) => plan.on(Fault::Crash) && plan.on(Fault::MoveGroup),
        (_, Part::Outage) => plan.on(Fault::SlowDisk) && !plan.on(Fault::Buggify),
        (_, Part::Timeouts) => plan.on(Fault::SlowLink),
        (_, Part::Embedded) => plan.on(Fault::Wipe) && plan.on(Fault::Crash),
    }
}

pub fn space() -> Space {
    use Part::*;
    let weights = [
        (Cost, 1),
        (Main, 14),
        (Outage, 4),
        (Operator, 5),
        (Migration, 7),
        (Application, 5),
        (Shards, 3),
        (LostDisk, 1),
        (Timeouts, 1),
        (Embedded, 1),
        (Copies, 1),
    ];
    let part = |(part, weight)| search::Part { suffix: (ONLY, part as u64), weight };

    // The others would change the run before the branch.
    let can_aim = |it: &Fault| is_act(*it) && !DAMAGES.contains(it) && *it != Fault::RemoveMember;
    Space {
        faults: FAULTS.to_vec(),
        aims: FAULTS.iter().copied().filter(can_aim).collect(),
        parts: weights.map(part).into(),
        timed_one_in: 3,
        ..Space::default()
    }
}

/// Returns whether the run's clients use real connections. Those take more CPU time than direct
/// calls, so only some runs have them. The suffix `/connections:N` turns them off or on.
pub fn has_connections(plan: &Plan) -> bool {
    let drawn = plan.stream("real-connections").chance(1, 3);
    variation::value(&plan.name, "connections").map_or(drawn, |value| value > 0)
}

/// Returns whether members are removed or added during the run.
pub fn changes_members(plan: &Plan) -> bool {
    [Fault::RemoveMember, Fault::AddMember].iter().chain(DAMAGES).any(|fault| plan.on(*fault))
}

/// Returns the replica count for a new keyspace that should have `wanted` replicas, where 0 means
/// one on every member. A keyspace needs three replicas to survive damage.
pub fn replicas(plan: &Plan, wanted: u64) -> u64 {
    let may_be_damaged = DAMAGES.iter().any(|fault| plan.on(*fault));
    if wanted > 0 && may_be_damaged { 3 } else { wanted.min(plan.members as u64) }
}
