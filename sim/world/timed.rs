//! What etcd's calls and leases may cost in a timed run.

use super::{Etcd, World};
use crate::checkers::call::{Answer, Call, CallId};
use crate::plan::SECOND;
use quorate::api::errors;
use quorate::kv::types::{Command, GroupId, LeaseId};
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::{Demand, Request, RequestEnd};
use quorate_dst::world::Slot;
use quorate_dst::world::client::Open;
use std::collections::{BTreeMap, BTreeSet};
use tonic::Code;

/// A lease that lasts longer than this outlives any run.
const TTL_SECONDS_MAX: i64 = 24 * 3_600;

#[derive(Default)]
pub struct Renewals {
    /// The latest time at which each lease can have been granted or renewed.
    latest_us: BTreeMap<(GroupId, LeaseId), u64>,
    /// The leases that existed at the previous check.
    existing: BTreeSet<(GroupId, LeaseId)>,
    /// Until when each open renewal's lease was promised when the renewal began.
    promised_us: BTreeMap<CallId, u64>,
    /// The leases that a client has asked to revoke.
    revoked: BTreeSet<(GroupId, LeaseId)>,
}

impl Renewals {
    /// Records that `call` takes effect by `at_us`, if it ever does.
    pub fn expect(&mut self, group: GroupId, call: &Call, at_us: u64) {
        if let Call::KeepAlive(id) | Call::Write(Command::LeaseGrant { id, .. }) = call {
            let latest_us = self.latest_us.entry((group, *id)).or_default();
            *latest_us = at_us.max(*latest_us);
        }
    }
}

pub fn on_call(world: &mut World, id: CallId, group: GroupId, call: &Call) {
    let Etcd { renewals, history, .. } = &mut world.app;
    match call {
        Call::KeepAlive(lease) => {
            renewals
                .promised_us
                .extend(history.lease_promised_until(group, *lease).map(|us| (id, us)));
        }
        Call::Write(Command::LeaseRevoke { ids, .. }) => {
            renewals.revoked.extend(ids.iter().map(|lease| (group, *lease)));
        }
        _ => {}
    }
}

/// Checks that a renewal which has found its lease expired had come too late.
pub fn on_reply(world: &mut World, id: CallId, open: &Open<Call>, answer: &Answer) -> Checked {
    // The member may have repeated the renewal just before it got the answer.
    let now_us = world.now_us;
    let repeated_us =
        now_us + world.time_checker().longest_us(now_us, Demand::Renewal, open.member);
    let renewals = &mut world.app.renewals;
    renewals.expect(open.group, &open.call, repeated_us);

    let Some(due_us) = renewals.promised_us.remove(&id) else { return Ok(()) };
    let (Call::KeepAlive(lease), Answer::KeptAlive { ttl_seconds: 0 }) = (&*open.call, answer)
    else {
        return Ok(());
    };

    // With auth, a renewal reaches the core only after a read barrier.
    if renewals.revoked.contains(&(open.group, *lease)) || world.app.plan.auth.on {
        return Ok(());
    }

    let renewal = Request {
        what: format!("the renewal of lease {:x}", lease.0),
        group: open.group,
        member: open.member,
        demands: vec![Demand::Renewal],
        began_us: open.began_us,
        ended_us: now_us,
        end: RequestEnd::Served,
        stages: Vec::new(),
    };
    world.time_checker().check_late_renewal(&renewal, due_us)
}

pub fn demands(world: &World, call: &Call, answer: Option<&Answer>) -> Vec<Demand> {
    // A long range is read in several slices.
    let mut demands = match call {
        // It waits for the steps of the compaction, and for a checkpoint.
        Call::Write(Command::Compact(compact)) if compact.physical => return Vec::new(),
        Call::Write(Command::Txn(_)) => vec![Demand::Write, Demand::Local],
        Call::Write(_) => vec![Demand::Write],
        Call::KeepAlive(_) | Call::LeaseTtl(_) => vec![Demand::Renewal],
        _ if call.is_serializable() => vec![Demand::Local, Demand::Local],
        _ => vec![Demand::Read, Demand::Local],
    };

    // A lease that has run out is reported as gone only once its revocation is applied.
    let is_alive = matches!(
        answer,
        Some(
            Answer::KeptAlive { ttl_seconds: 1.. }
                | Answer::LeaseTtl { remaining_seconds: 0.., .. }
        )
    );
    if matches!(call, Call::KeepAlive(_) | Call::LeaseTtl(_)) && !is_alive {
        demands.push(Demand::Expiry);
    }

    // A renewal clears the lease's checkpoint, and a forwarded one is then confirmed again.
    let has_checkpoints = |slot: &Slot<Etcd>| {
        let live = slot.live.as_ref();
        live.is_none_or(|it| it.member.core.extension.config.lease_checkpoint_ms.is_some())
    };
    if matches!(call, Call::KeepAlive(_)) && world.slots.iter().any(has_checkpoints) {
        demands.extend([Demand::Write, Demand::Renewal]);
    }

    // A member may need a read barrier to learn of a token, or of a lease's keys.
    if world.app.plan.auth.on {
        demands.push(Demand::Read);
    }
    demands
}

pub fn is_unserved(answer: &Answer) -> bool {
    let Answer::Failed { error, .. } = answer else { return false };
    let code = errors::row(error).0;
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted)
}

/// Checks that no lease has outlived its last renewal by much more than its TTL.
pub fn check_abandoned_leases(world: &mut World) -> Checked {
    let (now_us, election_us) = (world.now_us, world.plan.election_us());

    let open = world.clients.iter().flat_map(|client| client.open.values());
    open.for_each(|it| world.app.renewals.expect(it.group, &it.call, now_us));

    let existed = std::mem::take(&mut world.app.renewals.existing);
    for group in world.groups() {
        let leases = Vec::from_iter(world.app.history.model(group).lease_ttls());
        for (id, ttl_seconds) in leases {
            let Renewals { latest_us, existing, .. } = &mut world.app.renewals;
            existing.insert((group, id));

            // A delayed grant can take effect after its call has timed out.
            let latest_us = latest_us.entry((group, id)).or_default();
            if !existed.contains(&(group, id)) {
                *latest_us = now_us.max(*latest_us);
            }

            let ttl_us = ttl_seconds.min(TTL_SECONDS_MAX) as u64 * SECOND;
            let due_us = *latest_us + ttl_us;
            if now_us <= due_us {
                continue;
            }

            let expiry = Request {
                what: format!("the expiry of lease {:x}", id.0),
                group,
                member: 0,
                demands: vec![Demand::Expiry],
                began_us: due_us,
                ended_us: now_us,
                end: RequestEnd::Unanswered,
                stages: Vec::new(),
            };
            world.time_checker().check_expiry(&expiry, ttl_us + election_us)?;
        }
    }
    Ok(())
}
