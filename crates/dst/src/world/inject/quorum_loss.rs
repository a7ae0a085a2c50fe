//! Quorum faults: takes down as many members as the cluster can tolerate, or more.

use super::Phase;
use crate::faults::{Act, Fault};
use crate::kit::progress::{ELECTIONS, Progress, Waited};
use crate::kit::raft::configurations::is_quorum;
use crate::kit::raft::{Checked, Violation};
use crate::plan::SECOND;
use crate::rule;
use crate::world::{Application, Condition, Event, World};
use quorate_engine::types::{ConfState, GroupId, NodeId};
use std::collections::BTreeSet;

impl<A: Application> World<A> {
    pub(super) fn quorum_edge(&mut self, down_us: u64) {
        let confs = self.active_confs();
        let mut down = self.lost_voters();
        if !confs.iter().all(|conf| is_quorum(conf, |id| !down.contains(&id))) {
            return;
        }
        // Take down as many members as possible while every configuration keeps a quorum. That
        // includes the configurations that pending membership changes would create.
        for node in self.voters_from_random_start() {
            down.insert(node);
            if !confs.iter().all(|conf| is_quorum(conf, |id| !down.contains(&id))) {
                down.remove(&node);
            }
        }
        self.report.faults.fired(Fault::QuorumEdge);
        let hands_over = self.chaos.details.chance(1, 2);
        self.begin_phase(Phase::Edge, &down, down_us);
        if hands_over {
            self.transfer_to_lost(&down);
        }
    }

    /// Asks each group's leader to transfer leadership to one of the unavailable members in `lost`,
    /// unless the leader is one of them. The remaining quorum must continue to serve.
    pub fn transfer_to_lost(&mut self, lost: &BTreeSet<NodeId>) {
        for group in self.groups() {
            let Some(leader) = self.leader_of(group) else { continue };
            let conf = self.checkers.safety.confs.newest(group);
            let to = lost.iter().find(|id| conf.voters.contains(*id));
            let to = to.and_then(|id| self.index_of(self.cluster, *id));
            if let Some(to) = to.filter(|_| !lost.contains(&self.slots[leader].node)) {
                self.ask_transfer(group, leader, to);
            }
        }
    }

    pub(super) fn quorum_loss(&mut self, down_us: u64) {
        let confs = self.active_confs();
        let mut down = self.lost_voters();
        // Take down members until no active configuration has a quorum.
        for node in self.voters_from_random_start() {
            let decides = |conf: &&ConfState| is_quorum(conf, |id| !down.contains(&id));
            if confs.iter().filter(decides).any(|conf| votes(conf, node)) {
                down.insert(node);
            }
        }
        self.report.faults.fired(Fault::QuorumLoss);
        self.begin_phase(Phase::Loss, &down, down_us);
        self.service.only_lost_in = None;
    }

    /// Crashes all members one after the other, each for `down_us`. The outages overlap, so the
    /// quorum is lost and regained. Only safety is checked meanwhile, not liveness.
    pub(super) fn quorum_waves(&mut self, first: usize, down_us: u64) {
        self.report.faults.fired(Fault::Waves);
        let n = self.slots.len();
        let stagger = down_us / n as u64 + 1;
        for i in 0..n {
            let m = (first + i) % n;
            let act = Act::Wave { member: m, down_us };
            self.after(1 + i as u64 * stagger, Event::Act { act });
        }
    }

    pub(super) fn wave(&mut self, m: usize, down_us: u64) {
        if !self.slots[m].wiped {
            self.crash(m, down_us, Fault::Waves);
        }
    }

    /// Returns the voters that cannot be counted on: those that are gone, wiped or damaged, or
    /// still lack their groups' state.
    pub fn lost_voters(&self) -> BTreeSet<NodeId> {
        let confs = self.active_confs();
        let voters = confs.iter().flat_map(|c| c.voters.iter().chain(&c.voters_outgoing));
        let able = |id: &NodeId| {
            let slot = self.slots.iter().find(|s| s.node == *id && s.setup.cluster == self.cluster);
            slot.is_some_and(|s| !s.wiped && !s.is_gone() && s.settled && s.damaged.is_none())
        };
        voters.copied().filter(|id| !able(id)).collect()
    }

    /// Returns whether every active configuration has a quorum without the members in `down`.
    pub fn has_quorum_without(&self, down: &BTreeSet<NodeId>) -> bool {
        self.active_confs().iter().all(|conf| is_quorum(conf, |id| !down.contains(&id)))
    }

    /// Returns all voters, starting at a random one.
    fn voters_from_random_start(&mut self) -> Vec<NodeId> {
        let confs = self.active_confs();
        let mut nodes: Vec<NodeId> = self.slots.iter().map(|s| s.node).collect();
        let first = self.chaos.details.below(nodes.len() as u64) as usize;
        nodes.rotate_left(first);
        nodes.retain(|node| confs.iter().any(|conf| votes(conf, *node)));
        nodes
    }

    /// Starts a `Phase`: heals all faults, stops the members in `down`, and starts the others.
    pub(super) fn begin_phase(&mut self, phase: Phase, down: &BTreeSet<NodeId>, down_us: u64) {
        self.net.set_fault_free(true);
        self.service.phase = Some(phase);
        self.clear_member_faults();
        self.undo_damage();
        self.service.down.clear();
        for m in 0..self.slots.len() {
            if self.slots[m].wiped || self.slots[m].is_gone() {
                continue;
            }
            if down.contains(&self.slots[m].node) {
                let fault =
                    if phase == Phase::Edge { Fault::QuorumEdge } else { Fault::QuorumLoss };
                self.report.faults.mattered(fault);
                self.power_off(m);
                // The member stays down until the phase is over.
                self.schedule_restart(m, u64::MAX / 2);
                self.service.down.push(m);
            } else if self.slots[m].live.is_none() {
                self.schedule_restart(m, self.now_us);
            }
        }
        self.start_phase_clock(down_us);
    }

    /// Starts to count the calls of a phase that lasts for at least `for_us`.
    fn start_phase_clock(&mut self, for_us: u64) {
        self.service.began_us = self.now_us;
        self.service.ends_us = self.now_us + for_us;
        self.service.acks.clear();
        self.service.wrote.clear();
        self.service.groups = self.chaos.roster.served();
        self.service.asked.clear();
        self.service.asked_write.clear();
        self.service.progress = Progress::new(self.now_us, self.plan.election_us());
        let is_loss = self.service.phase == Some(Phase::Loss);
        self.after(if is_loss { for_us } else { self.plan.election_us() }, Event::EndOfPhase);
    }

    /// Returns the period in which a call that begins must succeed, if nothing advances any more. By
    /// then, the quorum has had time for its elections.
    pub(crate) fn decisive_calls_us(&self) -> std::ops::Range<u64> {
        let elected_us = self.service.progress.advanced_us() + ELECTIONS * self.plan.election_us();
        elected_us - self.plan.election_us()..elected_us + SECOND
    }

    /// Clears every process and disk fault that would keep a healthy member from serving.
    pub fn clear_member_faults(&mut self) {
        for slot in &mut self.slots {
            if slot.full_until_us > 0 {
                (slot.full_until_us, slot.has_raced_with_copy) = (0, false);
                slot.disk.set_capacity(None);
                slot.disk.delete_copies();
            }
        }
        self.end_stalls();
    }

    /// Clears those faults apart from the full disks.
    pub(in crate::world) fn end_stalls(&mut self) {
        let now = self.now_us;
        self.chaos.frozen_until_us = self.chaos.frozen_until_us.min(now);
        for slot in &mut self.slots {
            slot.paused_until_us = slot.paused_until_us.min(now);
            slot.stalled_until_us = slot.stalled_until_us.min(now);
            slot.log_stalled_until_us = 0;
            slot.apply_stalled_until_us = 0;
            (slot.install_stalled_until_us, slot.checkpoint_stalled_until_us) = (0, 0);
            slot.stall_us = None;
            slot.starved_until_us = 0;
            slot.slow_until_us = 0;
            slot.crash_in_effects = 0;
            slot.crash_at_pair = None;
            slot.rare_again = None;
            if slot.armed_disk_fault.is_some() && !slot.disk.is_off() {
                slot.armed_disk_fault = None;
                slot.disk.clear_faults();
                slot.disk.clear_crash_after();
            }
        }
        for m in 0..self.slots.len() {
            self.wake(m);
        }
    }

    /// Ends the phase, unless it is still waiting for service.
    pub fn end_phase(&mut self) -> Checked {
        let Some(phase) = self.service.phase else { return Ok(()) };
        if phase != Phase::Loss
            && (self.awaits_service(phase)? || self.now_us < self.service.ends_us)
        {
            self.after(self.plan.election_us(), Event::EndOfPhase);
            return Ok(());
        }
        self.service.phase = None;
        let acks = self.service.acks.clone();
        self.note(|| format!("phase {phase:?} ends; answered calls: {acks:?}"));
        for m in std::mem::take(&mut self.service.down) {
            self.schedule_restart(m, self.now_us + 1);
        }
        if phase != Phase::Loss {
            self.net.set_fault_free(false);
        } else if self.chaos.is_on {
            self.service.phase = Some(Phase::Resume);
            for m in 0..self.slots.len() {
                if self.slots[m].condition == Condition::Down {
                    self.schedule_restart(m, self.now_us + 1);
                }
            }
            self.start_phase_clock(0);
        }
        Ok(())
    }

    /// Returns whether a group has yet to serve the clients, and fails if it has stalled. The check
    /// sends no calls of its own, so that a tape holds all the calls of the fault phase.
    fn awaits_service(&mut self, phase: Phase) -> Result<bool, Violation> {
        // Check only the groups that existed throughout the phase.
        let mut waiting = self.groups();
        waiting.retain(|it| self.service.groups.contains(it));
        waiting
            .retain(|it| !self.service.acks.contains_key(it) || !self.service.wrote.contains(it));
        let only = match waiting[..] {
            [] => return Ok(false),
            [group] => Some(group),
            _ => None,
        };
        let mut progress = std::mem::take(&mut self.service.progress);
        progress.at(self.now_us);
        self.observe_progress(only, &mut progress);
        if progress.advanced_us() == self.now_us {
            self.service.asked.clear();
            self.service.asked_write.clear();
        }
        self.service.progress = progress;
        if self.now_us < self.decisive_calls_us().end + self.plan.timeout_us {
            return Ok(true);
        }

        waiting.retain(|it| !self.needs_absent_voter(*it));
        for group in waiting {
            let service = &self.service;
            let what = if service.asked.contains(&group) && !service.acks.contains_key(&group) {
                "answer a call"
            } else if service.asked_write.contains(&group) && !self.service.wrote.contains(&group) {
                "accept a write"
            } else {
                // No client sent such a call. This happens with slow clients and many groups.
                continue;
            };
            let goal = format!("group {group} to {what} with a connected quorum (phase {phase:?})");
            Waited::Stalled(self.describe_stall(Some(group), &service.progress))
                .or_fail(rule!("no-service"), &goal)?;
        }
        Ok(false)
    }

    /// Returns whether the group has no leader because of a torn entry that only a member which is down
    /// can decide about. See "An interrupted write can make a quorum wait" in `docs/concepts/failures.md`.
    fn needs_absent_voter(&self, group: GroupId) -> bool {
        if self.service.down.is_empty() || self.leader_of(group).is_some() {
            return false;
        }

        let log_of = |m: usize| self.checkers.safety.synced_log(self.slots[m].node, group);
        let logs = Vec::from_iter(self.up().into_iter().filter_map(log_of));
        let has_intact_copy = |index, term| {
            logs.iter().any(|log| log.terms.get(index) == term && !log.torn.contains(index))
        };
        logs.iter().any(|log| log.torn.iter().any(|it| !has_intact_copy(it, log.terms.get(it))))
    }
}

fn votes(conf: &ConfState, node: NodeId) -> bool {
    conf.voters.contains(&node) || conf.voters_outgoing.contains(&node)
}
