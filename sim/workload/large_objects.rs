//! The calls that build a run's large object (`plan::large`), use it and remove it.

use super::LEASES_EACH;
use crate::checkers::call::Call;
use crate::plan::auth::{USERS, permission};
use crate::plan::large::Large;
use crate::plan::{MS, Plan, pick};
use bytes::Bytes;
use quorate::kv::types::auth::AuthCommand;
use quorate::kv::types::command::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
use quorate::kv::types::{Command, KeyRange, LeaseId};
use quorate_raft::types::prng::Prng;

/// More than the product handles in one step: it revokes 500 leases, applies 512 records, counts
/// 1,000 keys, checkpoints 1,000 leases, sends a watcher 1,000 revisions, renews 1,024 leases and
/// deletes 1,024 keys at a time.
const ITEMS: u64 = 1_100;
/// More than the step of most plans.
const SOME_ITEMS: u64 = 40;
const ROLES: u64 = 40;
const PERMISSIONS: u64 = 100;
/// The number of calls that are sent together.
const CALLS_PER_WAVE: usize = 50;
/// The first lease ID, which is beyond those of all clients.
const FIRST_LEASE: u64 = 100 * LEASES_EACH;

pub enum Step {
    /// Sends these calls together.
    Send(Vec<Call>),
    /// Lets the other clients and the faults meet the object for this many microseconds.
    Pause(u64),
    /// Compacts at the newest revision.
    Compact,
}

/// Returns the steps of the run. Each begins once the calls of the previous one have ended.
pub fn steps(plan: &Plan) -> Vec<Step> {
    let rng = &mut plan.stream("object-steps");
    match plan.large {
        Large::Keys => many_keys(rng, ITEMS, LeaseId::NONE),
        Large::LeasedKeys => many_keys(rng, ITEMS, lease(0)),
        Large::SomeLeasedKeys => many_keys(rng, SOME_ITEMS, lease(0)),
        Large::Leases => many_leases(rng),
        Large::Roles => many_roles(plan, rng),
        Large::Backlog => waves((0..ITEMS).map(|n| Command::Put(put(n % 8, n, LeaseId::NONE)))),
        Large::Nothing | Large::Watchers | Large::Groups => Vec::new(),
    }
}

fn lease(number: u64) -> LeaseId {
    LeaseId((FIRST_LEASE + number) as i64)
}

/// The clients' random deletions spare keys with this prefix.
fn put(key: u64, value: u64, lease: LeaseId) -> PutRequest {
    let (key, value) = (format!("a/large/{key:04}").into(), format!("large-{value}").into());
    PutRequest { key, value, lease, ..PutRequest::default() }
}

fn write(command: Command) -> Step {
    Step::Send(vec![Call::Write(command)])
}

fn waves(commands: impl Iterator<Item = Command>) -> Vec<Step> {
    let calls = Vec::from_iter(commands.map(Call::Write));
    calls.chunks(CALLS_PER_WAVE).map(|wave| Step::Send(wave.to_vec())).collect()
}

fn many_keys(rng: &mut Prng, count: u64, lease: LeaseId) -> Vec<Step> {
    let range = KeyRange::new("a/large/", "a/large0");
    let pause = |rng: &mut Prng| Step::Pause(rng.below(1_500 * MS));
    let mut steps = Vec::new();
    if !lease.is_none() {
        steps.push(write(Command::LeaseGrant { id: lease, ttl_seconds: 6 }));
    }

    // The larger txn needs a raised `--max-txn-ops`.
    let puts = Vec::from_iter((0..count).map(|n| RequestOp::Put(put(n, n, lease))));
    for puts in puts.chunks(pick(rng, &[128, 550])) {
        let txn = TxnRequest { success: puts.to_vec(), ..TxnRequest::default() };
        steps.push(write(Command::Txn(txn)));
    }

    let all = RangeRequest { range: range.clone(), ..RangeRequest::default() };
    let sorted = RangeRequest {
        sort_order: SortOrder::Descend,
        sort_target: pick(rng, &[SortTarget::Key, SortTarget::Mod, SortTarget::Value]),
        limit: pick(rng, &[0, 3, 700]),
        ..all.clone()
    };
    let counted = RangeRequest { count_only: true, ..all.clone() };
    steps.push(pause(rng));
    steps.push(Step::Send([all.clone(), sorted, counted].map(Call::Range).into()));
    steps.push(pause(rng));

    // A read races with the removal, and must see all keys or none.
    let delete = DeleteRangeRequest { range, prev_kv: rng.chance(1, 2) };
    let removal = match (lease.is_none(), rng.chance(1, 2)) {
        (true, true) => Some(Command::DeleteRange(delete)),
        (true, false) => {
            let success = vec![RequestOp::Range(all.clone()), RequestOp::DeleteRange(delete)];
            Some(Command::Txn(TxnRequest { success, ..TxnRequest::default() }))
        }
        (false, true) => Some(Command::LeaseRevoke { ids: vec![lease], leader: None }),
        // The lease expires.
        (false, false) => None,
    };
    steps
        .push(Step::Send(removal.map(Call::Write).into_iter().chain([Call::Range(all)]).collect()));
    steps.extend([pause(rng), Step::Compact]);
    steps
}

fn many_leases(rng: &mut Prng) -> Vec<Step> {
    let ttl_seconds = pick(rng, &[3, 5]);
    let mut steps = waves((0..ITEMS).map(|n| Command::LeaseGrant { id: lease(n), ttl_seconds }));

    // Some of these renewals name all the leases.
    for _ in 0..rng.below(4) {
        steps.push(Step::Send((0..4).map(|n| Call::KeepAlive(lease(n))).collect()));
        steps.push(Step::Pause(rng.below(2_000 * MS)));
    }
    steps
}

/// Gives the roles to a user that clients act as, with permissions on the workload's keys.
fn many_roles(plan: &Plan, rng: &mut Prng) -> Vec<Step> {
    let user = USERS[0].to_owned();
    let role = |number: u64| format!("role-{number}");
    let password_hash = Some(Bytes::from_static(b"large"));

    let mut additions = vec![AuthCommand::UserAdd { user: user.clone(), password_hash }];
    additions.extend((0..ROLES).map(|n| AuthCommand::RoleAdd { role: role(n) }));

    // The ranges adjoin or overlap, so that only several together permit a longer one.
    let mut grants = Vec::new();
    for n in 0..ROLES + PERMISSIONS {
        let first = rng.below(plan.cold_keys);
        let range = KeyRange::new(plan.key(false, first), plan.key(false, first + 1 + n % 3));
        let role = role(if n < ROLES { n } else { 0 });
        grants.push(AuthCommand::RoleGrantPermission { role, permission: permission(rng, range) });
    }
    grants.extend(
        (0..ROLES).map(|n| AuthCommand::UserGrantRole { user: user.clone(), role: role(n) }),
    );

    let mut steps = waves(additions.into_iter().map(Command::Auth));
    steps.extend(waves(grants.into_iter().map(Command::Auth)));
    steps.push(Step::Pause(rng.below(6_000 * MS)));
    steps.push(write(Command::Auth(AuthCommand::RoleDelete { role: role(0) })));
    steps
}
