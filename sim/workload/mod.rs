//! Simulated clients, which generate the requests.
//!
//! Each client has one outstanding call, or several in seeds that use pipelining. A client has its
//! own random stream and never writes the same value twice. It uses one member until a call fails,
//! and then tries another.
//!
//! Most requests go to a few *hot* keys, so that calls race. The rest are spread over a larger set
//! of *cold* keys, which the final checks read back.

mod auth_clients;
mod bursts;
pub mod large_objects;
mod lease_holders;
mod programs;
mod requests;

pub use programs::{ProgramChecker, self_check};

use crate::checkers::call::{Answer, Call};
use crate::plan::{OpKind, Plan};
use auth_clients::{AuthState, Identity};
use bytes::Bytes;
use lease_holders::Keeper;
use programs::{PROGRAM_LEASES, Running};
use quorate::kv::types::auth::{AuthCommand, Permission, PermissionKind};
use quorate::kv::types::command::{
    AlarmAction, AlarmKind, AlarmRequest, CompactRequest, DeleteRangeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use quorate::kv::types::reply::Reply;
use quorate::kv::types::{Command, GroupId, KeyRange, LeaseId, NodeId};
use quorate_dst::world::client::ClientState;
use std::collections::BTreeMap;
use std::fmt::Debug;

/// What a client remembers about one group.
#[derive(Clone, Debug, Default)]
struct Memory {
    /// Highest header revision seen.
    revision: i64,
    /// Last mod_revision seen per key.
    seen: BTreeMap<Bytes, i64>,
    leases: Vec<LeaseId>,
}

/// Size of each client's own range of lease IDs.
pub const LEASES_EACH: u64 = 10_000_000;
/// Maximum number of leases that a client remembers per group.
const LEASES_MAX: usize = 8;
/// One txn in this many rewrites many stored values.
const REWRITE_ONE_IN: u64 = 16;
/// Size of the values that `Client::expanding_txn` stores in order to rewrite them.
pub const FILLED_VALUE_BYTES: usize = 16 << 10;

pub struct Client {
    pub id: u64,
    state: ClientState<Call>,
    memory: BTreeMap<GroupId, Memory>,
    /// A failed call to retry.
    retry: Option<(GroupId, Call)>,
    /// A call that is still to be repeated in the remaining groups, and the group that got it last.
    /// Used only in runs that send every call to all groups (`Plan::in_step`).
    fan_out: Option<(GroupId, Call)>,
    running: Option<Running>,
    keeper: Option<Keeper>,
    /// The client's identity, in seeds that enable auth.
    identity: Option<Identity>,
    auth_state: BTreeMap<GroupId, AuthState>,
}

impl std::ops::Deref for Client {
    type Target = ClientState<Call>;
    fn deref(&self) -> &ClientState<Call> {
        &self.state
    }
}

impl std::ops::DerefMut for Client {
    fn deref_mut(&mut self) -> &mut ClientState<Call> {
        &mut self.state
    }
}

impl Client {
    pub fn new(plan: &Plan, id: u64) -> Client {
        Client {
            state: ClientState::new(plan, id),
            id,
            memory: BTreeMap::new(),
            retry: None,
            fan_out: None,
            running: None,
            keeper: None,
            identity: plan.auth.on.then(|| Identity::new(plan, id)),
            auth_state: BTreeMap::new(),
        }
    }

    /// Returns the highest header revision that the client has seen in `group`.
    fn newest(&self, group: GroupId) -> i64 {
        self.memory.get(&group).map_or(0, |memory| memory.revision)
    }

    /// Generates the next call and its group. When a recorded run is replayed, `replayed` is the
    /// recorded group.
    pub fn next_call(
        &mut self,
        plan: &Plan,
        groups: &[GroupId],
        replayed: Option<GroupId>,
    ) -> (GroupId, Call) {
        if let Some(call) = self.keeper_call(groups) {
            return call;
        }
        let drawn = groups[self.rng.below(groups.len() as u64) as usize];
        // With `in_step`, each call is sent to all groups in order, so start with the first group.
        let drawn = if plan.in_step { groups[0] } else { drawn };
        // An auth call always goes to the group `drawn`, even when a recorded run is replayed. In
        // the recording, this call may have been of another kind, such as a retry. The recorded
        // group may therefore not suit an auth call.
        if let Some(call) = self.auth_call(plan, drawn) {
            return (drawn, call);
        }
        let group = replayed.filter(|group| groups.contains(group)).unwrap_or(drawn);
        let total: u64 = plan.ops.values().sum();
        let mut draw = self.rng.below(total);
        let mut kind = OpKind::Put;
        for &k in OpKind::ALL {
            let weight = plan.ops[&k];
            if draw < weight {
                kind = k;
                break;
            }
            draw -= weight;
        }
        if let Some(call) = self.fan_out_call(plan, groups) {
            return call;
        }
        if let Some((group, call)) = self.retry.take_if(|_| self.state.rng.chance(1, 2))
            && groups.contains(&group)
        {
            return (group, self.with_new_value(plan, call));
        }
        if kind == OpKind::Program {
            return self.program_call(plan, groups);
        }
        if let Some(txn) = self.expanding_txn(plan) {
            return (groups[0], Call::Write(Command::Txn(txn)));
        }
        let newest = self.newest(group);
        let single = |key| RangeRequest { range: KeyRange::single(key), ..RangeRequest::default() };
        let lease = |client: &mut Client| match client.known_lease(group) {
            id if id.is_none() => LeaseId(7),
            id => id,
        };
        let call = match kind {
            OpKind::Put => Call::Write(Command::Put(self.put(plan))),
            OpKind::Get => Call::Range(single(self.key(plan))),
            OpKind::GetSerializable => {
                Call::Range(RangeRequest { serializable: true, ..self.read(plan, newest) })
            }
            OpKind::GetOld => {
                let mut request = self.read(plan, newest);
                request.revision = self.old_revision(newest);
                Call::Range(request)
            }
            OpKind::Range => Call::Range(self.read(plan, newest)),
            OpKind::Delete => {
                let range = KeyRange::single(self.key(plan));
                let prev_kv = self.rng.chance(1, 2);
                Call::Write(Command::DeleteRange(DeleteRangeRequest { range, prev_kv }))
            }
            OpKind::DeleteRange => Call::Write(Command::DeleteRange(self.delete_range(plan))),
            // Only `member::growth` counts rewritten values against a quota, and the `members` tier does not
            // run that async code.
            OpKind::Txn if self.nth.is_multiple_of(REWRITE_ONE_IN) => {
                Call::Write(Command::Txn(self.rewrite(plan)))
            }
            OpKind::Txn => {
                let txn = self.txn(plan, group);
                if is_plain_read(&txn) {
                    Call::ReadTxn(txn)
                } else {
                    Call::Write(Command::Txn(txn))
                }
            }
            OpKind::ReadTxn => Call::ReadTxn(self.read_txn(plan, group)),
            OpKind::Compact => {
                let back = self.rng.below(if plan.is_small() { 3 } else { 30 }) as i64;
                let revision = (newest - back).max(0);
                let physical = self.rng.chance(1, 3);
                Call::Write(Command::Compact(CompactRequest { revision, physical }))
            }
            // An ID comes again and again, always with the same TTL.
            OpKind::LeaseGrant if plan.is_small() && self.rng.chance(3, 4) => {
                let id = LeaseId(
                    (self.id * LEASES_EACH + PROGRAM_LEASES - self.rng.between(1, 2)) as i64,
                );
                Call::Write(Command::LeaseGrant { id, ttl_seconds: 2 + id.0 % 2 })
            }
            OpKind::LeaseGrant => {
                let id = LeaseId((self.id * LEASES_EACH + self.nth) as i64);
                let ttl_seconds = self.rng.between(2, if plan.is_small() { 3 } else { 30 }) as i64;
                Call::Write(Command::LeaseGrant { id, ttl_seconds })
            }
            OpKind::LeaseRevoke => {
                let id = lease(self);
                Call::Write(Command::LeaseRevoke { ids: vec![id], leader: None })
            }
            OpKind::LeaseKeepAlive => Call::KeepAlive(lease(self)),
            OpKind::LeaseTtl => Call::LeaseTtl(lease(self)),
            OpKind::Leases => Call::Leases,
            OpKind::Alarm => Call::Write(Command::Alarm(self.alarm(plan))),
            OpKind::Users if plan.auth.on => Call::Write(Command::Auth(self.auth_change(plan))),
            OpKind::Users => Call::Write(Command::Auth(self.users(plan))),
            OpKind::Program => unreachable!("handled above"),
            OpKind::LeasePut => {
                let mut put = self.put(plan);
                if !put.ignore_lease {
                    put.lease = self.known_lease(group);
                }
                Call::Write(Command::Put(put))
            }
        };
        if plan.in_step {
            self.fan_out = Some((group, call.clone()));
        }
        (group, call)
    }

    /// Generates a random write. With `keys_and_grants_only`, the write is a put, delete, txn or
    /// lease grant.
    pub fn any_write(
        &mut self,
        plan: &Plan,
        group: GroupId,
        keys_and_grants_only: bool,
    ) -> Command {
        self.reseed_for_next(None, true);
        match self.rng.below(if keys_and_grants_only { 9 } else { 12 }) {
            0 => {
                let id = LeaseId((self.id * LEASES_EACH + self.nth) as i64);
                Command::LeaseGrant { id, ttl_seconds: self.rng.between(2, 30) as i64 }
            }
            1 => {
                let range = KeyRange::single(self.key(plan));
                Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false })
            }
            2 | 3 => Command::Txn(self.txn(plan, group)),
            4 | 5 => {
                let put = self.put(plan);
                let lease = if put.ignore_lease { LeaseId::NONE } else { self.known_lease(group) };
                Command::Put(PutRequest { lease, ..put })
            }
            6..=8 => Command::Put(self.put(plan)),
            9 => {
                let revision = (self.newest(group) - self.rng.below(10) as i64).max(0);
                Command::Compact(CompactRequest { revision, physical: false })
            }
            10 => Command::LeaseRevoke { ids: vec![self.known_lease(group)], leader: None },
            // In seeds that enable auth, no users exist until the operator client creates them.
            _ if plan.auth.on => Command::Put(self.put(plan)),
            _ => Command::Auth(self.users(plan)),
        }
    }

    /// In runs that send every call to all groups, returns the previous call again, addressed to
    /// the next group. Returns `None` if no group is left.
    fn fan_out_call(&mut self, plan: &Plan, groups: &[GroupId]) -> Option<(GroupId, Call)> {
        let (before, call) = self.fan_out.take()?;
        let next = groups.iter().copied().find(|group| *group > before)?;
        let call = self.with_new_value(plan, call);
        self.fan_out = Some((next, call.clone()));
        Some((next, call))
    }

    /// Randomly schedules a retry of a call that failed or timed out. The retry is a new call with
    /// a new value.
    pub fn try_again(&mut self, group: GroupId, call: &Call) {
        if self.keeper.is_none() && self.rng.chance(1, 3) {
            self.retry = Some((group, call.clone()));
        }
    }

    fn with_new_value(&mut self, plan: &Plan, mut call: Call) -> Call {
        if let Call::Write(Command::Put(put)) = &mut call
            && !put.value.is_empty()
        {
            put.value = self.value(plan);
        }
        call
    }

    /// Generates a random auth command for seeds that do not enable auth. There are few names, so
    /// that most commands hit an existing user or role. A generated `Enable` always fails, because
    /// these commands never grant the root role to the user root.
    fn users(&mut self, plan: &Plan) -> AuthCommand {
        let user = ["", "root", "alice", "bob"][self.rng.below(4) as usize].to_owned();
        let role = ["", "reader", "writer"][self.rng.below(3) as usize].to_owned();
        let hash = Bytes::from(format!("hash-{}-{}", self.id, self.nth));
        match self.rng.below(14) {
            0 => AuthCommand::Enable,
            1 => AuthCommand::Disable,
            2 => AuthCommand::Authenticate { user, token_prefix: format!("t{}", self.nth) },
            3 | 4 => {
                let password_hash = self.rng.chance(3, 4).then_some(hash);
                AuthCommand::UserAdd { user, password_hash }
            }
            5 => AuthCommand::UserDelete { user },
            6 => AuthCommand::UserChangePassword { user, password_hash: hash },
            7 => AuthCommand::UserGrantRole { user, role },
            8 => AuthCommand::UserRevokeRole { user, role },
            9 | 10 => AuthCommand::RoleAdd { role },
            11 => AuthCommand::RoleDelete { role },
            12 => {
                let kind = [PermissionKind::Read, PermissionKind::Write, PermissionKind::ReadWrite]
                    [self.rng.below(3) as usize];
                let permission = Permission { kind, range: self.range(plan) };
                AuthCommand::RoleGrantPermission { role, permission }
            }
            _ => AuthCommand::RoleRevokePermission { role, range: self.range(plan) },
        }
    }

    /// Generates a random alarm request. Deactivations are more frequent than activations.
    fn alarm(&mut self, plan: &Plan) -> AlarmRequest {
        let kind = if self.rng.chance(1, 2) { AlarmKind::NoSpace } else { AlarmKind::Corrupt };
        let own = NodeId(0x100 + self.rng.below(plan.members as u64) * 0x11);
        let member = if self.rng.chance(1, 3) { own } else { NodeId(1) };
        let (action, kind) = match self.rng.below(8) {
            0 => (AlarmAction::Activate, Some(kind)),
            1 => (AlarmAction::Get, Some(kind)),
            2 => (AlarmAction::Get, None),
            _ => (AlarmAction::Deactivate, Some(kind)),
        };
        AlarmRequest { action, member, kind }
    }

    /// Remembers the revisions and leases in a response.
    pub fn record_answer(&mut self, group: GroupId, answer: &Answer) {
        let memory = self.memory.entry(group).or_default();
        match answer {
            Answer::Wrote { reply, revision, .. } => {
                memory.revision = memory.revision.max(*revision);
                if let Ok(Reply::LeaseGrant { id, .. }) = reply
                    && id.0 as u64 % LEASES_EACH < PROGRAM_LEASES
                {
                    memory.leases.push(*id);
                    if memory.leases.len() > LEASES_MAX {
                        memory.leases.remove(0);
                    }
                }
            }
            Answer::Range { reply, revision } => {
                memory.revision = memory.revision.max(*revision);
                for kv in &reply.kvs {
                    memory.seen.insert(kv.key.clone(), kv.mod_revision);
                }
            }
            Answer::ReadTxn { revision, .. } => {
                memory.revision = memory.revision.max(*revision);
            }
            Answer::KeptAlive { .. }
            | Answer::LeaseTtl { .. }
            | Answer::Leases { .. }
            | Answer::Failed { .. } => {}
        }
    }
}

/// Returns whether `txn` contains only ranges, and so does not go through the Raft log.
fn is_plain_read(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op, RequestOp::Range(_)))
        && !(txn.success.is_empty() && txn.failure.is_empty())
}
