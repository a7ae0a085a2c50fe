//! The final checks of a run. All faults are healed, and service, moves and repairs must proceed while
//! the clients keep running. The clients then stop, and the replicas are compared. Finally every
//! member loses power at once, and the idle cluster must recover with all its data.

use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::world::{Application, Condition, Stage, World};
use crate::{broken, rule};
use quorate_engine::core::action::Action;

impl<A: Application> World<A> {
    pub fn run_final_checks(&mut self) -> Checked {
        self.check_standstill()?;
        self.check_quorum_liveness()?;
        self.copy_disks_for_damage();
        self.heal_all()?;
        self.check_service()?;
        self.wait_for_placement()?;
        self.crash_replica_holder()?;
        self.check_repaired()?;
        self.wait_for_replicas(&self.current_members())?;
        self.calls.are_stopped = true;
        self.wait_for_stable_placement()?;
        self.settle()?;
        self.promote_automatically()?;
        A::at(self, Stage::Healed)?;
        self.survives_full_disks()?;
        A::at(self, Stage::Settled)?;
        // Compare now, while the replicas are caught up. If more time passed, a timer
        // could put them behind the model again.
        self.compare_with_model()?;
        self.verify_stores()?;
        A::at(self, Stage::Compared)?;
        self.check_idle_cluster()?;
        self.crash_quiescent_leader()?;
        self.damage_all_before_upgrade()?;
        // Cut the power of all members.
        self.note(|| "all members lose power".to_owned());
        for m in 0..self.slots.len() {
            if self.slots[m].live.is_some() {
                self.report.faults.fired(Fault::Crash);
                self.report.faults.mattered(Fault::Crash);
                self.power_off(m);
                self.schedule_restart(m, self.now_us + 1);
            }
        }
        self.rot_while_off();
        self.upgrade_all();
        self.read_everything()?;
        self.finalize_upgrade()?;
        self.wait_for_stable_placement()?;
        self.check_repaired()?;
        self.settle()?;
        self.compare_with_model()?;
        A::at(self, Stage::AfterPowerLoss)?;
        self.report.effects.is_scripted = true;
        self.roll_back_with_unknown_tree()?;
        self.run_other_programs()?;
        self.damage_idle_member()?;
        if self.plan.on(Fault::OlderCopy) {
            self.start_on_older_copy()?;
        }
        if self.plan.on(Fault::KnownLimit) {
            self.reach_known_limit()?;
        }
        A::at(self, Stage::End)
    }

    pub fn heal_all(&mut self) -> Checked {
        self.note(|| "all faults are healed".to_owned());
        self.chaos.details = self.plan.stream("crashes-finale");
        self.service.phase = None;
        self.chaos.lasting.0.clear();
        self.calls.are_paced = true;
        self.net.set_fault_free(true);
        self.clear_member_faults();
        self.chaos.foreign.clear();
        self.undo_damage();
        for m in 0..self.slots.len() {
            if self.slots[m].condition == Condition::Down {
                // Restart now instead of waiting for a restart that is scheduled for later.
                self.slots[m].restart_at_us = self.now_us;
                self.restart(m)?;
            }
        }
        Ok(())
    }

    /// Waits until the replicas on `members` have applied all entries that are committed now.
    pub(crate) fn wait_for_replicas(&mut self, members: &[usize]) -> Checked {
        for group in self.groups() {
            let index = self.checkers.safety.committed_index(group);
            let has_applied = |w: &World<A>, m: usize| {
                let slot = &w.slots[m];
                // A member that has left the group gets no more of its entries.
                !w.is_member(m)
                    || slot.wiped
                    || !w.checkers.safety.confs.newest(group).members().contains(&slot.node)
                    || slot.live.as_ref().is_some_and(|live| live.applied(group) >= index)
            };
            let waited = self.wait(Some(group), &mut |w, _| {
                Ok(!w.groups().contains(&group) || members.iter().all(|m| has_applied(w, *m)))
            })?;
            let goal = format!("the members {members:?} to apply index {index} of group {group}");
            waited.or_fail(rule!("not-converged"), &goal)?;
        }
        Ok(())
    }

    /// Stops, as an operator would, each removed member that knows none of the remaining members.
    /// Such a member has no peer from which to learn of its removal.
    fn stop_orphans(&mut self) {
        for m in 0..self.slots.len() {
            let (slot, members) = (&self.slots[m], &self.chaos.roster.root.members);
            let (Some(live), Some(&by)) = (&slot.live, members.keys().next()) else { continue };
            let knows_nobody = !live.root().members.keys().any(|node| members.contains_key(node));
            if knows_nobody && self.is_removed(m) {
                self.deliver_after(1, m, Action::RemovalReported { by, agreed: true });
            }
        }
    }

    /// Waits until every member has applied all committed entries and the wiped members have
    /// stopped.
    pub fn settle(&mut self) -> Checked {
        let converged = |w: &World<A>| {
            let groups = w.groups();
            let root = &w.chaos.roster.root;
            w.clients.iter().all(|c| c.open.is_empty())
                // No member is still being removed, and no other membership change is in progress.
                && root.departing.is_none()
                && w.is_membership_quiet()
                && groups.iter().all(|group| !w.checkers.safety.confs.newest(*group).is_joint())
                && w.slots.iter().enumerate().all(|(m, slot)| {
                    let Some(live) = &slot.live else {
                        return slot.is_gone();
                    };
                    // A removed member may still be running, but must have applied its own removal.
                    // It stops once its peers confirm the removal, or after a minute if too few
                    // peers are left to do so.
                    if !root.members.contains_key(&slot.node) {
                        return !slot.wiped && !live.root().members.contains_key(&slot.node);
                    }
                    let groups = w.groups_on(m);
                    !slot.wiped
                        && live.group_ids() == groups
                        && groups.iter().all(|&group| {
                            live.applied(group) == w.checkers.safety.committed_index(group)
                                && live.raft_state(group).is_some_and(|s| s.commit == s.last)
                        })
                })
        };
        let waited = self.wait(None, &mut |w, progress| {
            if progress.is_new_round() {
                w.leave_joint();
                w.stop_orphans();
            }
            Ok(converged(w))
        })?;
        waited.or_fail(
            rule!("not-converged"),
            "all members to apply every entry and membership change",
        )
    }

    /// Compares every replica with the application's model. A removed member that is still running has only
    /// the data from before its removal.
    pub fn compare_with_model(&mut self) -> Checked {
        for m in 0..self.slots.len() {
            for group in self.groups_on(m) {
                if self.slots[m].live.is_some() && !self.is_removed(m) {
                    A::compare_replica(self, m, group)?;
                }
            }
        }
        Ok(())
    }

    pub fn verify_stores(&mut self) -> Checked {
        for m in (0..self.slots.len()).filter(|m| !self.may_stay_damaged(*m)) {
            let Some(live) = &self.slots[m].live else { continue };
            if let Err(error) = live.verify_store() {
                return broken!("store-structure", format!("member {m}: {error}"));
            }
        }
        Ok(())
    }
}
