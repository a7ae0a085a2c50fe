//! Checks that the leaders of a healed cluster follow the priorities, and outlast reset connections.

use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::progress::Work;
use crate::kit::raft::Checked;
use crate::plan::MS;
use crate::rule;
use crate::world::{Application, World};
use quorate_engine::types::limits::LEADER_PRIORITY_DEFAULT;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// A run waits for a postponed transfer that is due within this many election timeouts.
const POSTPONED_ELECTIONS: u64 = 5;

impl<A: Application> World<A> {
    /// Resets all connections, as a proxy might, if the run has that fault.
    pub(super) fn reset_all_connections(&mut self) -> Checked {
        if !self.plan.on(Fault::Reset) {
            return Ok(());
        }
        for a in self.up() {
            (0..a).for_each(|b| self.reset(a, b));
        }
        // A member of this world dials only in order to send, but the real transport keeps trying.
        let end_us = self.now_us + self.plan.election_us();
        while self.now_us < end_us {
            self.run_until(self.now_us + self.plan.tick_us / 4)?;
            self.up().into_iter().try_for_each(|m| self.dial_all(m))?;
        }
        Ok(())
    }

    fn is_outranked(&self, group: GroupId) -> bool {
        let Some(leader) = self.leader_of(group).and_then(|m| self.slots[m].live.as_ref()) else {
            return true;
        };
        let core = &leader.member.core;
        let own = match is_corrupted("leader-outranked") {
            true => 0,
            false => self.plan.member_priority(core.config()),
        };
        let alarms = core.group(group).map_or(&[][..], |it| it.alarms());
        let is_better = |id: &NodeId| {
            let live = self.index_of(self.cluster, *id).and_then(|m| self.slots[m].live.as_ref());
            let is_drained = group != GroupId::ROOT && core.root().catalogue.is_drained(*id);
            live.is_some_and(|it| {
                it.monitors.announced_priority.unwrap_or(LEADER_PRIORITY_DEFAULT) > own
            }) && *id != core.config().node
                && (own == 0 || !is_drained)
                && alarms.iter().all(|(member, _)| member != id)
        };
        leader.supported() >= ClusterVersion::V4
            && core.status(group).is_some_and(|it| it.conf.voters.iter().any(is_better))
    }

    /// Returns for how much longer the group's leader has put off a transfer, or 0.
    pub(super) fn postponement_ms(&self, group: GroupId) -> u64 {
        let leader = self.leader_of(group).and_then(|m| self.slots[m].live.as_ref());
        leader.map_or(0, |live| {
            // The transfer begins with the first tick after that time.
            let (core, until_ms) =
                (&live.member.core, live.monitors.transfers.postponed_until_ms(group));
            let tick_ms = if until_ms > 0 { core.config().tick_ms } else { 0 };
            (until_ms + tick_ms).saturating_sub(core.now_ms())
        })
    }

    /// Returns the earliest time at which each postponed transfer can begin, even by a fast clock.
    pub(super) fn postponed_transfers(&self) -> BTreeMap<GroupId, u64> {
        // A leader that waits for its successor's state hash goes on when that is sent again.
        let awaits_successor = |group| {
            let leader = self.leader_of(group).and_then(|m| self.slots[m].live.as_ref());
            leader.map(|live| &live.member.core).is_some_and(|core| {
                let is_transferring =
                    || core.status(group).is_some_and(|it| !it.transferee.is_none());
                core.awaits_successor(group) || !core.is_quiesced(group) && is_transferring()
            })
        };

        let remaining = self.groups().into_iter().map(|group| (group, self.postponement_ms(group)));
        let postponed = remaining.filter(|(group, ms)| *ms > 0 || awaits_successor(*group));
        postponed.map(|(group, ms)| (group, self.now_us + ms * MS / 2)).collect()
    }

    pub(super) fn check_priorities(&mut self) -> Checked {
        // Wait for a postponed transfer only if it is due soon. `transfer-too-late` checks the others.
        let is_due = |world: &World<A>, group| {
            let soon_ms = POSTPONED_ELECTIONS * world.plan.election_us() / MS;
            world.is_outranked(group) && world.postponement_ms(group) <= soon_ms
        };

        // A member begins a limited number of transfers in each tick, so a new minimum is progress.
        let mut fewest = usize::MAX;
        let waited = self.wait(None, &mut |world, progress| {
            let due = world.groups().into_iter().filter(|group| is_due(world, *group)).count();
            fewest = fewest.min(due);
            progress.remaining(Work("outranked leaders", None, None), fewest as u64);
            Ok(due == 0)
        })?;
        waited.or_fail(rule!("leader-outranked"), "the voters of the highest priority to lead")
    }
}
