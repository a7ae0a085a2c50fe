//! Client programs that span several calls, as in real applications: a Kubernetes-style
//! read-modify-write loop, and a lock with a lease and a fencing revision.
//!
//! `ProgramChecker` checks the guarantees that the programs rely on. No two updates replace the same
//! revision. No client acquires a lock while its holder may still trust its lease. The fencing
//! revisions of writes made under a lock never decrease in revision order.

use super::{Client, LEASES_EACH};
use crate::checkers::call::{Answer, Call};
use crate::checkers::invariants::control::control;
use crate::plan::Plan;
use bytes::Bytes;
use quorate::kv::types::command::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use quorate::kv::types::reply::{Reply, ReplyOp};
use quorate::kv::types::{Command, GroupId, KeyRange, LeaseId};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeMap;

/// Maximum number of steps of a program, after which the client starts a new one.
const ROUNDS_MAX: u32 = 12;

/// Within each client's range of lease IDs, the IDs from this offset on are reserved for multi-call
/// programs, such as the lock. Other calls neither revoke these leases nor attach keys to them.
pub(super) const PROGRAM_LEASES: u64 = 5_000_000;

/// The next step of a client's program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Program {
    Read {
        key: Bytes,
    },
    Update {
        key: Bytes,
        seen: i64,
    },
    Grant {
        lock: Bytes,
    },
    Acquire {
        lock: Bytes,
        lease: LeaseId,
    },
    /// The client has held the lock since revision `fence`.
    Hold {
        lock: Bytes,
        lease: LeaseId,
        fence: i64,
    },
    Release {
        lock: Bytes,
        fence: i64,
    },
}

/// A running program.
#[derive(Clone, Debug)]
pub(super) struct Running {
    pub group: GroupId,
    pub program: Program,
    rounds: u32,
    /// The outstanding call of the current step. Its response advances the program.
    pub pending: Option<Call>,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    client: u64,
    fence: i64,
    lease: LeaseId,
    /// The simulated time until which the lock's holder may trust its lease; 0 once it releases the
    /// lock.
    until_us: u64,
}

/// Checks the guarantees that the client programs rely on.
#[derive(Debug, Default)]
pub struct ProgramChecker {
    drift_ppm: u64,
    /// The client that replaced each (group, key, mod revision).
    updates: BTreeMap<(GroupId, Bytes, i64), u64>,
    holders: BTreeMap<(GroupId, Bytes), Holder>,
    /// The writes that were made while holding each lock. The inner map goes from a write's
    /// revision to its fencing revision, which is the revision at which the writer acquired the
    /// lock.
    guarded: BTreeMap<(GroupId, Bytes), BTreeMap<i64, i64>>,
    pub updated: u64,
    pub locked: u64,
}

impl ProgramChecker {
    pub fn new(drift_ppm: u64) -> ProgramChecker {
        ProgramChecker { drift_ppm, ..ProgramChecker::default() }
    }

    fn shortest_us(&self, ttl_seconds: i64) -> u64 {
        let ttl_us = ttl_seconds.max(0) as u64 * 1_000_000;
        ttl_us * 1_000_000 / (1_000_000 + self.drift_ppm)
    }

    fn updated(&mut self, client: u64, group: GroupId, key: &Bytes, seen: i64) -> Checked {
        self.updated += 1;
        // `seen` is the mod revision that the update replaced, or 0 if the key was missing. Several
        // updates may replace revision 0, because the key can be deleted and created again.
        if seen == 0 {
            return Ok(());
        }
        let before = self.updates.insert((group, key.clone(), seen), client);
        ensure!(
            before.is_none(),
            "lost-update",
            "group {group} key {key:?}: clients {before:?} and {client} both replaced revision \
             {seen}"
        );
        Ok(())
    }

    fn acquired(
        &mut self,
        now_us: u64,
        group: GroupId,
        lock: &Bytes,
        next: (u64, LeaseId, i64),
    ) -> Checked {
        self.locked += 1;
        let (client, lease, fence) = next;
        let slot = (group, lock.clone());
        if let Some(holder) = self.holders.get(&slot) {
            // Ignore a response so late that another client has acquired the lock since. The late
            // client's lease has ended, so it does not trust the lock.
            if holder.fence > fence {
                return Ok(());
            }
            ensure!(
                holder.until_us <= now_us,
                "mutual-exclusion",
                "group {group} lock {lock:?}: client {client} acquired it at {now_us} us with \
                 fencing token {fence}, while the lease of {holder:?} was still valid"
            );
        }
        self.holders.insert(slot, Holder { client, fence, lease, until_us: now_us });
        Ok(())
    }

    fn kept(&mut self, began_us: u64, group: GroupId, lease: LeaseId, ttl_seconds: i64) {
        let until_us = began_us + self.shortest_us(ttl_seconds);
        for ((of, _), holder) in &mut self.holders {
            if *of == group && holder.lease == lease && holder.until_us > 0 {
                holder.until_us = holder.until_us.max(until_us);
            }
        }
    }

    fn release(&mut self, client: u64, group: GroupId, lock: &Bytes) {
        if let Some(holder) = self.holders.get_mut(&(group, lock.clone()))
            && holder.client == client
        {
            holder.until_us = 0;
        }
    }

    fn guarded(&mut self, group: GroupId, lock: &Bytes, revision: i64, fence: i64) -> Checked {
        let all = self.guarded.entry((group, lock.clone())).or_default();
        let before = all.range(..revision).next_back().map(|(at, fence)| (*at, *fence));
        let after = all.range(revision..).next().map(|(at, fence)| (*at, *fence));
        ensure!(
            before.is_none_or(|(_, older)| older <= fence)
                && after.is_none_or(|(_, newer)| newer >= fence),
            "mutual-exclusion",
            "group {group} lock {lock:?}: the write with fencing token {fence} at revision \
             {revision} is out of order between {before:?} and {after:?}"
        );
        all.insert(revision, fence);
        Ok(())
    }
}

fn equal(key: &Bytes, target: CompareTarget) -> Compare {
    Compare { range: KeyRange::single(key.clone()), result: CompareResult::Equal, target }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { range: KeyRange::single(key.clone()), ..RangeRequest::default() }
}

fn txn(compare: Compare, then: RequestOp) -> Call {
    let read =
        RequestOp::Range(RangeRequest { range: compare.range.clone(), ..RangeRequest::default() });
    let txn = TxnRequest { compare: vec![compare], success: vec![then], failure: vec![read] };
    Call::Write(Command::Txn(txn))
}

impl Client {
    /// Returns the next call of the running program, starting a new program if necessary.
    pub(super) fn program_call(&mut self, plan: &Plan, groups: &[GroupId]) -> (GroupId, Call) {
        if self
            .running
            .as_ref()
            .is_none_or(|r| r.rounds >= ROUNDS_MAX || !groups.contains(&r.group))
        {
            let group = groups[self.rng.below(groups.len() as u64) as usize];
            let program = if self.rng.chance(1, 2) {
                Program::Read { key: Bytes::from(format!("a/update/{}", self.rng.below(2))) }
            } else {
                Program::Grant { lock: Bytes::from_static(b"a/lock") }
            };
            self.running = Some(Running { group, program, rounds: 0, pending: None });
        }
        let value = self.value(plan);
        let (draw, id) = (self.rng.below(4), self.id);
        let running = self.running.as_mut().expect("a program is running");
        running.rounds += 1;
        let put = |key: &Bytes, lease| {
            let (key, value) = (key.clone(), value.clone());
            RequestOp::Put(PutRequest { key, value, lease, ..PutRequest::default() })
        };
        let call = match &running.program {
            Program::Read { key } => Call::Range(get(key)),
            Program::Update { key, seen } => {
                txn(equal(key, CompareTarget::Mod(*seen)), put(key, LeaseId::default()))
            }
            Program::Grant { .. } => {
                let id = LeaseId((id * LEASES_EACH + PROGRAM_LEASES + self.state.nth) as i64);
                Call::Write(Command::LeaseGrant { id, ttl_seconds: 2 + draw as i64 })
            }
            Program::Acquire { lock, lease } => {
                txn(equal(lock, CompareTarget::Create(0)), put(lock, *lease))
            }
            Program::Hold { lease, .. } if draw == 0 => Call::KeepAlive(*lease),
            Program::Hold { lock, fence, .. } => {
                let guarded = Bytes::from_static(b"a/guarded");
                txn(equal(lock, CompareTarget::Create(*fence)), put(&guarded, LeaseId::default()))
            }
            Program::Release { lock, fence } => {
                let range = KeyRange::single(lock.clone());
                let delete = DeleteRangeRequest { range, prev_kv: false };
                txn(equal(lock, CompareTarget::Create(*fence)), RequestOp::DeleteRange(delete))
            }
        };
        running.pending = Some(call.clone());
        (running.group, call)
    }

    /// Must be called before a call is sent. A client stops trusting its lock as soon as it sends
    /// the release.
    pub fn before_send(&mut self, group: GroupId, call: &Call, promises: &mut ProgramChecker) {
        if let Some(running) = &self.running
            && running.group == group
            && running.pending.as_ref() == Some(call)
            && let Program::Release { lock, .. } = &running.program
        {
            promises.release(self.id, group, lock);
        }
    }

    /// Handles a response for the client's multi-call program, and advances the program if it was
    /// waiting for this call. Also passes the response to the code that keeps leases alive
    /// (`lease_holders`).
    pub fn advance_program(
        &mut self,
        began_us: u64,
        now_us: u64,
        call: &Call,
        answer: &Answer,
        promises: &mut ProgramChecker,
    ) -> Checked {
        self.keeper_answered(began_us, call, answer);
        let id = self.id;
        let release_draw = self.rng.below(6);
        let Some(running) = &mut self.running else { return Ok(()) };
        if running.pending.as_ref() != Some(call) {
            return Ok(());
        }
        running.pending = None;
        let group = running.group;
        let succeeded = match answer {
            Answer::Wrote { reply: Ok(Reply::Txn(txn)), revision, .. } => {
                txn.succeeded.then_some(*revision)
            }
            _ => None,
        };
        // The key's current state, if the response includes a read of the key. That is the case for
        // a range request, and for a txn whose compare failed.
        let current = match answer {
            Answer::Wrote { reply: Ok(Reply::Txn(txn)), .. } => match txn.replies.first() {
                Some(ReplyOp::Range { reply, .. }) => Some(reply.kvs.first()),
                _ => None,
            },
            Answer::Range { reply, .. } => Some(reply.kvs.first()),
            _ => None,
        };
        let next = match (running.program.clone(), answer) {
            (Program::Read { key }, Answer::Range { .. }) => {
                let seen = current.flatten().map_or(0, |kv| kv.mod_revision);
                Program::Update { key, seen }
            }
            (Program::Update { key, seen }, Answer::Wrote { .. }) => match succeeded {
                Some(revision) => {
                    promises.updated(id, group, &key, seen)?;
                    Program::Update { key, seen: revision }
                }
                None => match current {
                    Some(kv) => Program::Update { key, seen: kv.map_or(0, |kv| kv.mod_revision) },
                    None => Program::Read { key },
                },
            },
            (Program::Update { key, .. }, _) => Program::Read { key },
            (
                Program::Grant { lock },
                Answer::Wrote { reply: Ok(Reply::LeaseGrant { id, .. }), .. },
            ) => Program::Acquire { lock, lease: *id },
            (Program::Acquire { lock, lease }, Answer::Wrote { .. }) => match succeeded {
                Some(fence) => {
                    promises.acquired(now_us, group, &lock, (id, lease, fence))?;
                    Program::Hold { lock, lease, fence }
                }
                None => Program::Acquire { lock, lease },
            },
            // The attempt got no usable response, so the client may hold the lock without knowing
            // it. Start again with a new lease.
            (Program::Acquire { lock, .. }, _) => Program::Grant { lock },
            (Program::Hold { lock, lease, fence }, Answer::KeptAlive { ttl_seconds }) => {
                if *ttl_seconds > 0 {
                    promises.kept(began_us, group, lease, *ttl_seconds);
                    Program::Hold { lock, lease, fence }
                } else {
                    Program::Grant { lock }
                }
            }
            (Program::Hold { lock, lease, fence }, Answer::Wrote { .. }) => match succeeded {
                Some(revision) => {
                    promises.guarded(group, &lock, revision, fence)?;
                    if release_draw == 0 {
                        Program::Release { lock, fence }
                    } else {
                        Program::Hold { lock, lease, fence }
                    }
                }
                None => Program::Grant { lock },
            },
            (Program::Release { lock, .. }, _) => Program::Grant { lock },
            (unchanged, _) => unchanged,
        };
        running.program = next;
        Ok(())
    }
}

/// Checker self-tests for `ProgramChecker`.
pub fn self_check() {
    let (g, lock, key) = (GroupId(1), Bytes::from_static(b"l"), Bytes::from_static(b"k"));
    control("lost-update", |corrupt| {
        let mut promises = ProgramChecker::default();
        promises.updated(1, g, &key, 5)?;
        promises.updated(2, g, &key, 6)?;
        promises.updated(3, g, &key, if corrupt { 5 } else { 7 })
    });
    let lease = LeaseId;
    control("mutual-exclusion", |corrupt| {
        let mut promises = ProgramChecker::default();
        promises.acquired(1, g, &lock, (1, lease(1), 10))?;
        promises.kept(1_000, g, lease(1), 2);
        // This response arrives late. Client 9 acquired the lock at revision 8, before client 1 did
        // at revision 10, so the checker must ignore the response.
        promises.acquired(5, g, &lock, (9, lease(9), 8))?;
        let now_us = if corrupt { 2_000_000 } else { 2_001_000 };
        promises.acquired(now_us, g, &lock, (2, lease(2), 12))
    });
    control("mutual-exclusion", |corrupt| {
        let mut promises = ProgramChecker::default();
        promises.acquired(1, g, &lock, (2, lease(2), 12))?;
        promises.kept(2_001_000, g, lease(2), 2);
        if !corrupt {
            promises.release(2, g, &lock);
        }
        promises.acquired(2_002_000, g, &lock, (3, lease(3), 13))
    });
    control("mutual-exclusion", |corrupt| {
        let mut promises = ProgramChecker::default();
        promises.guarded(g, &lock, 20, 13)?;
        // The checker learns of this write second, and its fencing revision (12) is lower than that
        // of the write above (13). That is valid, because this write committed earlier: at revision
        // 15, before the other one at 20.
        promises.guarded(g, &lock, 15, 12)?;
        promises.guarded(g, &lock, 30, if corrupt { 12 } else { 13 })
    });
}
