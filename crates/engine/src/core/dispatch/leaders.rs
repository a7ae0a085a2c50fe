//! Tells `Leadership` what the other parts know, and ends a graceful stop once others lead.

use crate::StateMachine;
use crate::core::Core;
use crate::core::action::Token;
use crate::core::group_state::GroupState;
use crate::multiraft::wire::Candidacy;
use crate::types::{GroupId, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::{Input, Role, quorum};

impl<M: StateMachine> Core<M> {
    pub(super) fn set_priority(&mut self, priority: u8) {
        self.leadership.candidacies.set_priority(priority);
        self.announce_candidacy();
    }

    pub(super) fn candidacy(&self) -> Candidacy {
        // Such a member would refuse leadership or pass it on, and each attempt pauses the writes.
        let has_quorum =
            quorum::holds(&self.state(GroupId::ROOT).conf, |id| !self.facts.peers.is_down(id));
        let is_unfit = self.disk.is_full() || self.repair.has_damage() || !has_quorum;

        Candidacy {
            process: self.facts.config.origin,
            priority: if is_unfit { 0 } else { self.leadership.candidacies.priority() },
            is_stopping: self.shutdown.hands_over(),
        }
    }

    pub(super) fn announce_candidacy(&mut self) {
        let own = self.candidacy();
        self.leadership.candidacies.announce(&self.facts, own, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn on_candidacy(&mut self, from: NodeId, candidacy: Candidacy) {
        self.leadership.candidacies.on_candidacy(self.facts.now_ms, from, candidacy);
        if !candidacy.is_stopping {
            return;
        }

        // The transfers to that peer need another target.
        for group in self.facts.host.awake() {
            let replica = self.facts.replica(group);
            if replica.is_transferring_leadership() && replica.status().transferee == from {
                self.transfer_to_best(group, |_| true);
            }
        }
    }

    /// Replaces the leaders whose connections have been closed for long enough.
    pub(super) fn replace_lost_leaders(&mut self) {
        let lost = self.leadership.candidacies.take_lost(&self.facts);
        if lost.is_empty() {
            return;
        }

        for &peer in &lost {
            self.facts.host.silence.lose(peer);
        }
        for group in self.facts.host.awake() {
            if lost.contains(&self.facts.replica(group).leader()) {
                probe("raft/leader-lost-with-connection");
                self.replace_leader(group);
            }
        }
        self.wake_queued(true);
    }

    pub(super) fn replace_leader(&mut self, group: GroupId) {
        let state = &self.groups[&group].state;
        self.leadership.candidacies.replace_leader(&self.facts, state, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn hurry_first_election(&mut self, group: GroupId) {
        let state = &self.groups[&group].state;
        self.leadership.candidacies.hurry_first_election(&self.facts, state, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn request_transfer(&mut self, group: GroupId, token: Token, to: NodeId) {
        if let Err(error) = self.check_open(group) {
            return self.reply(token, Err(error));
        }

        let state = &self.groups[&group].state;
        if self.leadership.requests.begin(&self.facts, state, token, to, &mut self.decisions) {
            self.decisions.step(group, Input::Transfer(to));
        }
    }

    pub(super) fn transfer_to_best(&mut self, group: GroupId, may: impl Fn(NodeId) -> bool) {
        self.leadership.candidacies.transfer_to_best(&self.facts, group, may, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn offer_leadership(&mut self, group: GroupId) {
        self.disk.offer_leadership(&self.facts, &self.groups[&group].state, &mut self.decisions);
        self.carry_out();
    }

    fn led_groups(&self) -> Vec<GroupId> {
        self.group_ids().filter(|group| self.peek(*group, GroupState::leads)).collect()
    }

    pub(super) fn rebalance_leaders(&mut self) {
        let groups = self.led_groups();
        self.leadership.transfers.rebalance(groups);
    }

    pub(super) fn tick_leaders(&mut self) {
        if self.facts.peers.forget_old_returns(self.facts.now_ms, self.facts.config.healthy_ms) {
            self.rebalance_leaders();
            self.trim_again();
        }

        if self.leadership.transfers.take_review(&self.facts, &self.leadership.candidacies) {
            let is_outranked =
                |state: &GroupState| self.leadership.candidacies.is_outranked(&self.facts, state);
            let groups =
                Vec::from_iter(self.group_ids().filter(|group| self.peek(*group, is_outranked)));
            self.leadership.transfers.rebalance(groups);
        }

        let is_stopping = self.is_leaving() || self.shutdown.hands_over();
        let successor = |group| {
            let state = &self.groups.get(&group).filter(|_| !is_stopping)?.state;
            Some((self.leadership.candidacies.successor(&self.facts, state)?, state.applied))
        };
        self.leadership.transfers.tick(&self.facts, successor, &mut self.decisions);
        self.carry_out();
    }

    /// Transfers each group that this member leads, and tells the peers to give it none.
    pub(super) fn hand_over(&mut self) {
        if !self.shutdown.begin_hand_over() {
            return;
        }

        self.announce_candidacy();
        for group in self.led_groups() {
            self.wake(group);
            self.transfer_to_best(group, |_| true);
        }
    }

    pub(super) fn stop(&mut self) {
        if self.shutdown.request(self.facts.now_ms) {
            // A deleted file can be restored only while it is open.
            self.repair.scrubber.check_files(self.facts.now_ms, &mut self.decisions);
            self.carry_out();
            self.hand_over();
        }
    }

    pub(super) fn tick_stop(&mut self) {
        self.shutdown.review_outdated_copy(self.facts.now_ms);
        if self.shutdown.hands_over() {
            for group in self.facts.host.awake() {
                self.transfer_to_best(group, |_| true);
            }
        }
    }

    /// Completes a graceful shutdown once the groups have their new leaders and the requests are
    /// answered, or after two election timeouts. It waits for no group that lacks a quorum.
    pub(super) fn finish_stop(&mut self) {
        if !self.shutdown.is_requested() {
            return;
        }

        let awake = self.facts.host.awake();
        let busy = awake.iter().copied().filter(|group| self.delays_stop(*group));
        let has_quorum = |group| self.facts.has_connected_quorum(&self.state(group).conf);
        if self.shutdown.may_wait(&self.facts)
            && busy.chain(self.proposals.awaited_groups()).any(has_quorum)
        {
            return;
        }

        self.fail_requests(|_| true);
        for group in awake {
            self.fail_reads_and_transfers(group);
        }
        self.shutdown.finish();
    }

    fn delays_stop(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        let state = &entry.state;

        // The successor may need this member's vote.
        let is_leading = matches!(state.soft.role, Role::Leader | Role::Candidate)
            || !state.has_leader() && state.deposed_ticks > 0;
        let may_succeed =
            |id: &NodeId| self.leadership.candidacies.may_succeed(&self.facts, group, *id);
        !entry.reads.is_empty() || is_leading && state.conf.voters.iter().any(may_succeed)
    }
}
