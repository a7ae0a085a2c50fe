//! Tells `Leadership` what the other parts know, and ends a graceful stop once others lead.

use crate::StateMachine;
use crate::core::action::Token;
use crate::core::group_state::GroupState;
use crate::core::leadership::{Occasion, Prospect, Situation, Unfit};
use crate::core::{Core, Group};
use crate::extension::CoreHooks;
use crate::multiraft::wire::{Candidacy, HealthReport};
use crate::types::health::Resource;
use crate::types::transfer::TransferReason;
use crate::types::version::ClusterVersion;
use crate::types::{AlarmKind, Error, GroupId, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::{Input, Role, quorum};

impl<M: StateMachine> Core<M> {
    /// Returns why this member should lead no group at all, if there is a reason. It then hands over
    /// the groups that are awake, and tells its peers to give it none.
    fn member_unfitness(&self) -> Option<TransferReason> {
        if self.shutdown.hands_over() {
            return Some(TransferReason::Stopping);
        }
        if self.disk.is_full() {
            return Some(TransferReason::DiskFull);
        }
        None
    }

    /// Returns why this member should not go on leading the group, if there is a reason. A change of the
    /// configuration and a repair know best when it is their turn, and call `step_aside` themselves.
    fn unfitness(&self, group: GroupId) -> Option<Unfit> {
        let Group { state, hashes, .. } = &self.groups[&group];
        let voters = state.conf.voters.iter().copied();

        match self.member_unfitness() {
            Some(reason @ TransferReason::DiskFull) => {
                let has_space = |id: &NodeId| !state.has_alarm_for(*id, AlarmKind::NoSpace);
                return Some(Unfit::because(reason).in_favour_of(voters.filter(has_space)));
            }
            Some(reason) => return Some(Unfit::because(reason)),
            None => {}
        }

        // If every replica fails at the same entry, no other is better.
        if let Some(failure) = self.repair.failures.get(group) {
            let others = voters.filter(|id| hashes.has_applied(*id, failure.index));
            return Some(Unfit::because(TransferReason::Damaged).in_favour_of(others));
        }

        // Without a majority now, an earlier finding can still tell which of two replicas is wrong.
        let node = self.facts.node();
        let outvoted = hashes.outvoted(state);
        let is_known_to_differ =
            hashes.diverged(state).contains(&node) && self.extension.is_diverged(group);
        if outvoted.contains(&node) || is_known_to_differ {
            let others = voters.filter(|id| !outvoted.contains(id));
            return Some(Unfit::because(TransferReason::Diverged).in_favour_of(others));
        }

        self.slowness(group)
    }

    /// Finds this member unfit if another voter would lead the group faster.
    fn slowness(&self, group: GroupId) -> Option<Unfit> {
        // The members of an earlier cluster version cannot compare themselves.
        if self.facts.cluster.version < ClusterVersion::V5 && self.facts.host.is_wal_stalled() {
            return Some(Unfit::because(TransferReason::Slow(Resource::Wal)));
        }

        let (cause, mut successors) = self.faster_voters(group)?;
        let conf = &self.state(group).conf;
        successors.retain(|id| self.health.has_quorum(&self.facts, conf, *id, cause));

        let unfit = Unfit::because(TransferReason::Slow(cause));
        (!successors.is_empty()).then(|| unfit.in_favour_of(successors))
    }

    fn faster_voters(&self, group: GroupId) -> Option<(Resource, Vec<NodeId>)> {
        // All writes are about to stop, so any voter that works is better, whatever else it lacks.
        if let Some(hung) = self.health.hung_disk(&self.facts) {
            return Some(hung);
        }

        // Only the leader can answer for the leases, and it needs the applied state for that.
        let is_willing =
            |id: &NodeId| self.leadership.is_willing(&self.facts, self.state(group), *id);
        if let Some(mut able) = self.health.members_that_apply(&self.facts, group) {
            able.retain(is_willing);
            if !able.is_empty() {
                return Some((Resource::Store, able));
            }
        }

        let cause = self.health.impairment()?;
        if self.health.follows_leadership(&self.facts) {
            return None;
        }

        let mut faster = self.health.faster_members(&self.facts);
        faster.retain(is_willing);
        Some((cause, faster))
    }

    pub(super) fn tick_health(&mut self) {
        if self.shutdown.is_removed() || self.shutdown.is_outdated_copy() {
            return;
        }

        // A WAL that waits for space has not stalled.
        let sync_ticks = if self.disk.is_full() { 0 } else { self.facts.host.sync_ticks() };
        let running_ms = u64::from(sync_ticks) * self.facts.config.tick_ms;
        self.health.on_running(&self.facts, Resource::Wal, running_ms);

        let awaits_writes = self.proposals.awaited_groups().any(|group| group == GroupId::ROOT);
        self.health.review_writes(&self.facts, awaits_writes, self.proposals.held_since_ms());

        let leaderless = self.leadership.outages.groups();
        let changed = self.health.tick(&self.facts, leaderless, &mut self.decisions);
        self.carry_out();

        let Some(verdicts) = changed else { return };
        let before = std::mem::replace(&mut self.facts.verdicts, verdicts);
        if before.impairment != self.facts.verdicts.impairment {
            self.announce_candidacy();
            self.rebalance_leaders();
        }
    }

    pub(super) fn on_health_report(&mut self, from: NodeId, report: HealthReport) {
        // A member that keeps standing still has only outdated reports to compare itself
        // with. It never finds itself impaired, so it goes on claiming its priority.
        if self.health.ends_standstill(&self.facts, from, &report) {
            self.facts.peers.on_standstill_ended(from, self.facts.now_ms);
        }

        self.health.on_report(&self.facts, from, report);
    }

    /// Hands the group over if this member leads it and is unfit to. Returns whether that is so.
    pub(super) fn check_fitness(&mut self, group: GroupId) -> bool {
        if !self.state(group).leads() {
            return false;
        }
        let Some(unfit) = self.unfitness(group) else { return false };

        // The peers should learn of the reason before they see another leader.
        self.announce_candidacy();
        let prospect = self.review_leader(group, Occasion::Unfit(unfit));
        if self.disk.is_full() && prospect != Prospect::Pending {
            self.disk.set_stuck_leading(group, prospect == Prospect::KeepsLeading);
        }
        true
    }

    pub(super) fn step_aside(&mut self, group: GroupId, unfit: Unfit) {
        self.review_leader(group, Occasion::Unfit(unfit));
    }

    /// Hands over a group that needs a snapshot, to the `source` of that snapshot if there is one.
    pub(super) fn hand_over_damaged(&mut self, group: GroupId, source: Option<NodeId>) {
        let mut unfit = Unfit::because(TransferReason::Damaged);
        if source.is_some() {
            unfit = unfit.in_favour_of(source);
        }

        self.step_aside(group, unfit);
        if self.facts.replica(group).is_transferring_leadership() {
            self.repair.resyncs.on_transfer_begun(&self.facts, group);
        }
    }

    fn review_leader(&mut self, group: GroupId, occasion: Occasion) -> Prospect {
        let Group { state, hashes, .. } = &self.groups[&group];
        let situation = Situation {
            group: state,
            occasion,
            suspects: hashes.diverged(state),
            unchecked: hashes.unchecked_voters(&self.facts, state),
        };

        let prospect = self.leadership.review(&self.facts, &situation, &mut self.decisions);
        self.carry_out();
        prospect
    }

    pub(super) fn set_priority(&mut self, priority: u8) {
        self.leadership.candidacies.set_priority(priority);
        self.announce_candidacy();
    }

    pub(super) fn candidacy(&self) -> Candidacy {
        // Such a member would refuse leadership or pass it on, and each attempt pauses the writes.
        let has_quorum =
            quorum::holds(&self.state(GroupId::ROOT).conf, |id| !self.facts.peers.is_down(id));
        let is_slow = self.health.impairment().is_some() || self.facts.host.is_wal_stalled();
        let is_unfit =
            self.member_unfitness().is_some() || self.repair.has_damage() || is_slow || !has_quorum;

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
        // A member that was frozen meanwhile has not noticed the absence.
        if self.leadership.candidacies.on_candidacy(self.facts.now_ms, from, candidacy) {
            self.facts.peers.on_return(from, self.facts.now_ms);
        }

        if !candidacy.is_stopping {
            return;
        }

        // The transfers to that peer need another target.
        for group in self.facts.host.awake() {
            let replica = self.facts.replica(group);
            if replica.is_transferring_leadership() && replica.status().transferee == from {
                self.check_fitness(group);
            }
        }
    }

    /// Replaces the leaders whose connections have been closed for long enough, and ends transfers to such peers.
    pub(super) fn replace_lost_leaders(&mut self) {
        let lost = self.leadership.candidacies.take_lost(&self.facts);
        if lost.is_empty() {
            return;
        }

        for &peer in &lost {
            self.facts.host.silence.lose(peer);
        }
        for group in self.facts.host.awake() {
            let replica = self.facts.replica(group);
            if lost.contains(&replica.leader()) {
                probe("raft/leader-lost-with-connection");
                self.replace_leader(group);
            } else if replica.leader().is_none() && lost.contains(&replica.hard_state().vote) {
                self.replace_candidate(group);
            } else if replica.is_transferring_leadership()
                && lost.contains(&replica.status().transferee)
            {
                // Writes would otherwise wait until the transfer times out.
                self.facts.host.step(group, Input::Transfer(self.facts.node()));
            }
        }
        self.wake_queued(true);
    }

    pub(super) fn replace_leader(&mut self, group: GroupId) {
        let state = &self.groups[&group].state;
        self.leadership.candidacies.replace_leader(&self.facts, state, &mut self.decisions);
        self.carry_out();
    }

    fn replace_candidate(&mut self, group: GroupId) {
        let state = &self.groups[&group].state;
        self.leadership.candidacies.replace_candidate(&self.facts, state, &mut self.decisions);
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
            self.leadership.history.on_chosen(self.facts.now_ms, group, to);
            self.review_leader(group, Occasion::Request(to));
        }
    }

    pub(super) fn on_leader_chosen(&mut self, group: GroupId, member: NodeId) {
        let is_known =
            member == self.facts.node() || self.facts.cluster.members.contains_key(&member);
        if is_known && self.groups.contains_key(&group) {
            self.leadership.history.on_chosen(self.facts.now_ms, group, member);
        }
    }

    fn led_groups(&self) -> Vec<GroupId> {
        self.group_ids().filter(|group| self.peek(*group, GroupState::leads)).collect()
    }

    pub(super) fn rebalance_leaders(&mut self) {
        let groups = self.led_groups();
        self.leadership.transfers.queue_reviews(groups);
    }

    pub(super) fn tick_leaders(&mut self) {
        if self.facts.peers.forget_old_returns(self.facts.now_ms, self.facts.config.healthy_ms) {
            self.rebalance_leaders();
            self.trim_again();
        }

        if self.leadership.transfers.take_priority_review(&self.facts, &self.leadership.candidacies)
        {
            let is_outranked =
                |state: &GroupState| self.leadership.candidacies.is_outranked(&self.facts, state);
            let groups =
                Vec::from_iter(self.group_ids().filter(|group| self.peek(*group, is_outranked)));
            self.leadership.transfers.queue_reviews(groups);
        }

        for group in self.leadership.transfers.tick(self.facts.now_ms) {
            self.seek_preferred_leader(group);
        }
        while let Some(group) = self.leadership.transfers.next_to_review() {
            self.seek_preferred_leader(group);
        }
    }

    fn seek_preferred_leader(&mut self, group: GroupId) {
        if self.is_leaving() || !self.groups.contains_key(&group) {
            self.leadership.transfers.end_review(group);
            return;
        }
        if self.check_fitness(group) {
            return;
        }

        if self.would_delay_election(group) {
            self.leadership.transfers.end_review(group);
        } else {
            self.review_leader(group, Occasion::Review);
        }
    }

    /// Returns whether every successor would have to wait for a bad disk of this member.
    fn would_delay_election(&self, group: GroupId) -> bool {
        let stalled = self.facts.host.is_wal_stalled().then_some(Resource::Wal);
        let Some(disk) = stalled.or(self.health.impairment().filter(|it| it.is_disk())) else {
            return false;
        };

        let conf = &self.state(group).conf;
        !conf.voters.iter().any(|id| self.health.has_quorum(&self.facts, conf, *id, disk))
    }

    /// Transfers each group that this member leads, and tells the peers to give it none.
    pub(super) fn hand_over(&mut self) {
        if !self.shutdown.begin_hand_over() {
            return;
        }

        self.announce_candidacy();
        for group in self.led_groups() {
            self.wake(group);
            self.check_fitness(group);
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
                self.check_fitness(group);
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

        // The final checkpoint needs the WAL to have all that is applied.
        if self.facts.is_ahead_of_wal() && !self.facts.host.is_wal_stalled() {
            return;
        }

        self.fail_requests(|_| true);
        for group in awake {
            self.fail_reads_and_transfers(group, &Error::Stopped);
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
