//! Lease keepers: clients that send each keepalive at about the time when the lease would expire.
//!
//! Lease bugs appear at that moment. A keepalive may race with the revoke, an old leader may expire
//! a lease that its successor has renewed, or a new leader may have missed a renewal. To reach that
//! moment often, a keeper holds a few short leases and lets some of them expire. It retries
//! immediately if it gets no response.

use super::{Client, LEASES_EACH};
use crate::checkers::call::{Answer, Call};
use crate::plan::{MS, Plan, SECOND};
use quorate::kv::types::reply::Reply;
use quorate::kv::types::{Command, GroupId, LeaseId};
use quorate_dst::nemesis::log_uniform;

/// Maximum number of leases that one client keeps alive at a time.
const LEASES_MAX: usize = 4;
/// Interval at which a leader scans for expired leases. A keepalive that should race with a lease's
/// expiry is sent up to about this long before or after the expiry.
const SCAN_US: u64 = 500 * MS;

#[derive(Clone, Debug)]
struct HeldLease {
    id: LeaseId,
    /// When to send the next keepalive.
    due_us: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Keeper {
    group: GroupId,
    /// Of three keepalives, this many are sent just after the lease would expire.
    late_of_three: u64,
    /// Whether the other keepalives mostly come at the last moment.
    is_punctual: bool,
    leases: Vec<HeldLease>,
}

impl Client {
    pub fn keeper(plan: &Plan, id: u64) -> Client {
        let mut client = Client::new(plan, id);
        let group = GroupId(1 + client.rng.below(plan.groups));

        // A timed run can check only the keepalives that come in time.
        let late_of_three = if plan.is_timed { client.rng.below(2) } else { 2 };
        let is_punctual = plan.is_timed;
        client.keeper = Some(Keeper { group, late_of_three, is_punctual, leases: Vec::new() });

        // It repeats a keepalive until that is answered, which would be no light load.
        if plan.is_timed {
            client.pipeline = 1;
        }
        client
    }

    /// Returns the pause until the client's next call.
    pub fn pause_us(&mut self, plan: &Plan, now_us: u64) -> u64 {
        let Some(keeper) = &self.keeper else { return self.think_us(plan) };
        let next = keeper.leases.iter().map(|kept| kept.due_us).min();
        let wants_more = keeper.leases.len() < LEASES_MAX;
        let due = next.map_or(0, |at| at.saturating_sub(now_us));
        let soon = 1 + self.rng.below(2 * plan.think_us);
        if wants_more { due.min(soon + SECOND / 5) } else { due }.max(self.rng.between(1, 5 * MS))
    }

    pub(super) fn keeper_call(&mut self, groups: &[GroupId]) -> Option<(GroupId, Call)> {
        let (id, nth) = (self.id, self.nth);
        let (grants, ttl_seconds) = (self.rng.chance(1, 3), self.rng.between(1, 2) as i64);
        let keeper = self.keeper.as_mut()?;
        if !groups.contains(&keeper.group) {
            *keeper = Keeper { group: groups[0], leases: Vec::new(), ..*keeper };
        }
        let next = keeper.leases.iter().min_by_key(|kept| kept.due_us);
        let call = match next {
            Some(kept) if !grants || keeper.leases.len() >= LEASES_MAX => Call::KeepAlive(kept.id),
            _ => {
                let id = LeaseId((id * LEASES_EACH + nth) as i64);
                Call::Write(Command::LeaseGrant { id, ttl_seconds })
            }
        };
        Some((keeper.group, call))
    }

    /// Handles a response for a client that keeps leases alive. If the lease is alive, schedules
    /// its next keepalive for about the time when it would expire. If the lease is gone, forgets
    /// it.
    pub(super) fn keeper_answered(&mut self, began_us: u64, call: &Call, answer: &Answer) {
        let late_of_three = self.keeper.as_ref().map_or(0, |keeper| keeper.late_of_three);
        let (keeps, late) = (self.rng.chance(2, 3), self.rng.chance(late_of_three, 3));
        let (mut before, after) = (self.rng.below(SCAN_US), self.rng.below(SCAN_US + 100 * MS));
        if self.keeper.as_ref().is_some_and(|keeper| keeper.is_punctual) {
            before = log_uniform(self.rng.next_u64(), 5 * MS, SCAN_US);
        }

        let Some(keeper) = &mut self.keeper else { return };
        let (id, ttl_seconds) = match (call, answer) {
            (_, Answer::Wrote { reply: Ok(Reply::LeaseGrant { id, ttl_seconds }), .. }) => {
                if !keeps || keeper.leases.len() >= LEASES_MAX {
                    return;
                }
                (*id, *ttl_seconds)
            }
            (Call::KeepAlive(id), Answer::KeptAlive { ttl_seconds }) => (*id, *ttl_seconds),
            _ => return,
        };
        keeper.leases.retain(|kept| kept.id != id);
        if let Ok(ttl) = u64::try_from(ttl_seconds)
            && ttl > 0
        {
            let end_us = began_us + ttl * SECOND;
            let due_us = if late { end_us + after } else { end_us.saturating_sub(before) };
            keeper.leases.push(HeldLease { id, due_us });
        }
    }
}
