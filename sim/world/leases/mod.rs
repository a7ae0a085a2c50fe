//! Checks the lease timers of each leader, before a wrong one can end a lease early.

pub mod carried_times;
mod lease_restarts;
mod lease_timers;
mod suspended_leases;

use crate::plan::MS;
use crate::world::{Etcd, Live};
use quorate::kv::types::{GroupId, Phase};
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::{Checkers, Slot};
use quorate_raft::Status;

/// Lease times are compared only up to this limit, so that converting them cannot overflow.
const LEASE_HORIZON_MS: u64 = 24 * 3_600 * 1_000;

/// The state of these checkers. It describes one Raft history, so a forced new cluster resets it.
#[derive(Default)]
pub struct LeaseCheckers {
    pub lease_restarts: lease_restarts::LeaseRestarts,
    lease_samples: lease_timers::LeaseSamples,
    suspended_leases: suspended_leases::SuspendedLeases,
}

pub fn self_check() {
    lease_restarts::self_check();
    lease_timers::self_check();
    suspended_leases::self_check();
}

impl Etcd {
    pub fn check_suspended_leases(
        &mut self,
        slot: &Slot<Etcd>,
        live: &Live,
        group: GroupId,
    ) -> Checked {
        let core = &live.member.core;
        let Some(listed) = core.root().catalogue.groups.get(&group) else { return Ok(()) };
        if listed.keyspace.phase == Phase::Serving || core.is_quiesced(group) {
            return Ok(());
        }
        let Some(entry) = core.group(group) else { return Ok(()) };
        let lessor = entry.extension.lessor();
        let leases = self.history.model(group).lease_ttls().map(|(id, _)| id);
        self.leases
            .suspended_leases
            .check((slot.node, group), listed, leases, |id| lessor.is_ending(id))
    }

    pub fn check_lease_timers(
        &mut self,
        checkers: &Checkers,
        now_us: u64,
        slot: &Slot<Etcd>,
        live: &Live,
        group: GroupId,
        status: &Status,
    ) -> Checked {
        let core = &live.member.core;
        // Timers are stopped in a keyspace that does not serve. A member with a damaged store may
        // have been unable to read its leases.
        if status.applied != status.last
            || slot.damaged.is_some()
            || core.is_quiesced(group)
            || core.root().catalogue.phase(group) != Phase::Serving
        {
            return Ok(());
        }
        let Some(entry) = core.group(group).filter(|it| it.applied() == status.last) else {
            return Ok(());
        };
        let lessor = entry.extension.lessor();
        lease_timers::check_running(slot.node, group, lessor.is_running())?;
        // The model has the leases as of the newest applied entry, and a deposed leader does not
        // know what its successor has promised.
        if status.last != checkers.safety.committed_index(group)
            || !checkers.early.leaderships.is_newest(group, status.term)
            || !self.leases.lease_samples.take_due(now_us, group)
        {
            return Ok(());
        }
        let now_ms = slot.now_ms(now_us);
        let has_checkpoints = core.extension.config.lease_checkpoint_ms.is_some();
        for (id, ttl_seconds) in self.history.model(group).lease_ttls() {
            let left_us = lessor.deadline_ms(id).map(|deadline_ms| {
                // Add 1 ms for the rounding in the conversions between the clocks.
                let left_ms = deadline_ms.saturating_sub(now_ms).min(2 * LEASE_HORIZON_MS) + 1;
                slot.clock.true_us(left_ms * MS)
            });
            let until_us = self.history.lease_promised_until(group, id).unwrap_or(0);
            let promised_us = until_us.saturating_sub(now_us).min(LEASE_HORIZON_MS * MS);
            lease_timers::check_timer(slot.node, group, id, left_us, promised_us)?;
            let checkpointed = self.history.model(group).checkpointed_ttl(id);
            if let Some(seconds) = checkpointed {
                let next_leaders_us = seconds.saturating_mul(1_000 * MS).saturating_add(MS);
                lease_timers::check_timer(
                    slot.node,
                    group,
                    id,
                    Some(next_leaders_us),
                    promised_us,
                )?;
            }
            // A leader that writes no checkpoints still honours those of its predecessors.
            let has_full_ttl = !has_checkpoints && checkpointed.is_none();
            if let Some(deadline_ms) = lessor.deadline_ms(id).filter(|_| has_full_ttl) {
                self.leases.lease_restarts.check(
                    (slot.node, group),
                    status.term,
                    (id, ttl_seconds),
                    deadline_ms,
                )?;
            }
        }
        Ok(())
    }
}
