//! Demands service in the state that the faults have left, before any of them is healed.
//!
//! Cut links stay cut, members that are down stay down, and full disks stay full. If a quorum of sound
//! members can still talk to each other, the manual promises that every group serves. Healing first would
//! hide a cluster that recovers only when it is disturbed.

use crate::faults::links::largest_clique;
use crate::kit::raft::Checked;
use crate::world::{Application, Condition, World};
use quorate_engine::types::version::ClusterVersion;

impl<A: Application> World<A> {
    pub(super) fn check_standstill(&mut self) -> Checked {
        if !self.is_service_promised() {
            return Ok(());
        }
        self.note(|| "the faults stand still".to_owned());
        self.report.count("standstills", 1);

        // Only the random losses and the stalls end, which promise nothing while they last.
        let cuts = self.net.cuts();
        self.net.set_fault_free(true);
        cuts.into_iter().for_each(|(from, to, why)| self.net.cut(from, to, why));
        self.end_stalls();
        self.calls.are_paced = true;

        for slot in &mut self.slots {
            if slot.condition == Condition::Down {
                slot.restart_at_us = u64::MAX;
            }
            if slot.full_until_us > 0 {
                slot.full_until_us = u64::MAX / 2;
            }
        }

        // A member may yet stop, or a change of membership that was under way take effect.
        match self.check_service() {
            Err(violation) if violation.rule == "no-service" && !self.is_service_promised() => {
                Ok(())
            }
            checked => checked,
        }
    }

    fn is_service_promised(&self) -> bool {
        let root = &self.chaos.roster.root;
        let is_eligible = self.plan.pre_vote
            && root.version == ClusterVersion::LATEST
            && self.service.phase.is_none()
            && self.chaos.foreign.is_empty()
            && !self.has_unrepaired_entries();

        let is_sound = |m: &usize| {
            let slot = &self.slots[*m];
            let is_intact = slot.damaged.is_none() && !slot.wiped && slot.full_until_us == 0;
            slot.live.is_some() && slot.settled && !slot.rolling && is_intact && self.is_member(*m)
        };
        let sound = Vec::from_iter((0..self.slots.len()).filter(is_sound));
        let connected = largest_clique(&sound, |from, to| self.net.open(from, to));

        let others = (0..self.slots.len()).filter(|m| !connected.contains(m));
        is_eligible && self.has_quorum_without(&others.map(|m| self.slots[m].node).collect())
    }

    /// A member with a damaged entry may need an answer from every voter.
    fn has_unrepaired_entries(&self) -> bool {
        let mut members = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        members.any(|live| !live.member.core.repair_status().damaged_groups.is_empty())
    }
}
