//! Runs the world until a goal holds, or until `kit::progress` finds that it has stalled.

use crate::kit::progress::{Progress, Replica, Waited, Work};
use crate::kit::raft::{Checked, Violation};
use crate::plan::MS;
use crate::world::{Application, World};
use quorate_engine::types::GroupId;

/// Returns whether the goal holds. It may also send requests, and report work that only it knows of.
type Poll<'a, A> = &'a mut dyn FnMut(&mut World<A>, &mut Progress) -> Result<bool, Violation>;

impl<A: Application> World<A> {
    /// Waits until `holds`, and reports a stall as a violation of `rule`.
    pub fn wait_for(
        &mut self,
        rule: &'static str,
        goal: &str,
        holds: impl Fn(&World<A>) -> bool,
    ) -> Checked {
        self.wait(None, &mut |world, _| Ok(holds(world)))?.or_fail(rule, goal)
    }

    /// Waits for a goal that concerns one `group`, or the whole cluster.
    pub fn wait(&mut self, group: Option<GroupId>, poll: Poll<'_, A>) -> Result<Waited, Violation> {
        let mut progress = Progress::new(self.now_us, self.plan.election_us());
        // Most goals cost more to evaluate than an event costs to run.
        let mut pause_us = MS;
        loop {
            progress.at(self.now_us);
            if poll(self, &mut progress)? {
                return Ok(Waited::Reached);
            }
            if progress.is_new_round() {
                self.observe_progress(group, &mut progress);
                if progress.is_stalled() {
                    return Ok(Waited::Stalled(self.describe_stall(group, &progress)));
                }
            }
            pause_us = (2 * pause_us).min(self.plan.tick_us);
            self.run_until(self.now_us + pause_us)?;
        }
    }

    /// Reports the work that the group `only`, or any group, may be waiting for.
    pub(crate) fn observe_progress(&self, only: Option<GroupId>, progress: &mut Progress) {
        let is_needed = |group| only.is_none_or(|it| it == group || group == GroupId::ROOT);
        let replica = |m: usize, group| {
            let live = self.slots[m].live.as_ref()?;
            let last = live.member.core.replica(group)?.last().0;
            Some((m, Replica { last, applied: live.applied(group).0 }))
        };
        let mut groups = self.groups();
        groups.sort_by_key(|group| !is_needed(*group));
        let mut is_behind = vec![false; self.slots.len()];
        for group in groups {
            let replicas: Vec<_> =
                (0..self.slots.len()).filter_map(|m| replica(m, group)).collect();
            let end = replicas.iter().map(|(_, it)| it.last).max().unwrap_or(0);
            for (m, replica) in replicas {
                // A replica that is behind may be queued after the member's other groups.
                if is_needed(group) || is_behind[m] {
                    is_behind[m] |= progress.replica(m, group, replica, end);
                    progress.snapshots(m, group, &self.service.transfers);
                }
            }
        }
        for (m, slot) in self.slots.iter().enumerate() {
            slot.live.iter().for_each(|it| progress.repairs(m, &it.member.core.repair_status()));
        }
        progress.moves(&self.chaos.roster.root);

        // A removal takes the member out of one group after another.
        let (confs, departing) = (&self.checkers.safety.confs, self.chaos.roster.root.departing());
        if !departing.is_empty() {
            let mut groups = self.groups();
            groups.retain(|group| confs.is_known(*group));
            groups.retain(|it| confs.newest(*it).members().iter().any(|id| departing.contains(id)));
            progress.remaining(Work("groups to leave", None, None), groups.len() as u64);
        }
    }

    pub(crate) fn describe_stall(&self, only: Option<GroupId>, progress: &Progress) -> String {
        let mut lines = vec![progress.describe()];
        for (m, slot) in self.slots.iter().enumerate() {
            let Some(live) = &slot.live else {
                lines.push(format!("member {m}: {:?}", slot.condition));
                continue;
            };
            for group in only.map_or_else(|| live.group_ids(), |it| vec![it]) {
                let state = live.raft_state(group);
                lines.extend(state.map(|it| format!("member {m} group {group}: {it:?}")));
            }
        }
        lines.join("\n  ")
    }
}
