//! Checks that groups serve reads and writes, by sending calls until one succeeds.

use crate::kit::raft::Checked;
use crate::plan::{GROUPS_MAX, SECOND};
use crate::rule;
use crate::world::{Application, Probe, World};
use quorate_engine::types::GroupId;

/// These calls stay open until their wait ends.
const NO_TIMEOUT_US: u64 = 1_000_000 * SECOND;
const SAMPLED_GROUPS: usize = 8;

impl<A: Application> World<A> {
    /// Returns the groups that get calls: all of them, or a sample if there are very many.
    fn probed_groups(&self) -> Vec<GroupId> {
        let groups = self.groups();
        let stride = if self.plan.groups > GROUPS_MAX { groups.len() / SAMPLED_GROUPS } else { 1 };
        groups.into_iter().step_by(stride.max(1)).collect()
    }

    /// Checks that every group answers a linearizable call and accepts a write.
    pub(crate) fn check_service(&mut self) -> Checked {
        self.resume_keyspaces()?;
        for group in self.probed_groups() {
            self.check_serves(group, Probe::Read, None)?;
        }
        self.check_accepts_writes()
    }

    /// Checks that every group accepts a write. This catches a leader that answers only reads
    /// because a leadership transfer or configuration change never finishes.
    pub fn check_accepts_writes(&mut self) -> Checked {
        let mut groups = self.probed_groups().into_iter();
        groups.try_for_each(|group| self.check_serves(group, Probe::Write("service"), None))
    }

    /// Reads all data linearizably from every remaining member, to verify that no acknowledged
    /// write was lost.
    pub(crate) fn read_everything(&mut self) -> Checked {
        for m in 0..self.slots.len() {
            for group in self.probed_groups() {
                self.check_serves(group, Probe::ReadAll, Some(m))?;
            }
        }
        Ok(())
    }

    /// Sends `probe` to `member`, or to one member after another, until the group serves a call.
    ///
    /// A write counts as accepted if it commits, even if the member answered it with a timeout,
    /// because a long backlog of uncommitted entries makes every write time out before it commits.
    pub(crate) fn check_serves(
        &mut self,
        group: GroupId,
        probe: Probe,
        member: Option<usize>,
    ) -> Checked {
        let is_write = matches!(probe, Probe::Write(_));
        self.service.began_us = self.now_us;
        self.service.acks.clear();
        self.service.wrote.clear();
        let (mut calls, mut sent_us, first) = (Vec::new(), 0, self.clients[0].member);
        let waited = self.wait(Some(group), &mut |w, progress| {
            let is_served = match is_write {
                true => w.service.wrote.contains(&group),
                false => w.service.acks.contains_key(&group),
            };
            // An earlier request may still destroy the group, or remove the member.
            if is_served || !w.groups().contains(&group) || member.is_some_and(|m| !w.is_member(m))
            {
                return Ok(true);
            }
            let has_failed = calls.last().is_some_and(|call| !w.clients[0].waits_for(*call));
            if progress.is_new_round() || has_failed && w.now_us >= sent_us + w.plan.tick_us {
                let next = w.current_members().into_iter().cycle().nth(first + calls.len());
                w.clients[0].member = member.or(next).unwrap_or(first);
                let call = A::probe(w, group, probe);
                let call = w.start_call_with_timeout(0, group, call, NO_TIMEOUT_US);
                w.service.probes.insert((group, call), (false, false));
                calls.push(call);
                sent_us = w.now_us;
            }
            Ok(false)
        })?;
        let what = if is_write { "accept a write" } else { "answer a read" };
        let at = member.map(|m| format!(" on member {m}")).unwrap_or_default();
        waited.or_fail(rule!("no-service"), &format!("group {group} to {what}{at}"))?;
        self.service.probes.clear();
        calls.into_iter().try_for_each(|call| self.give_up(0, call))
    }
}
