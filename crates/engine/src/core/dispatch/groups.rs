//! Starts and ends replicas, changes the groups' configurations, and keeps this member's own entry in the
//! membership current.

use crate::StateMachine;
use crate::cluster::catalogue::CatalogueEntry;
use crate::cluster::membership::MembershipChange;
use crate::core::effect::Effect;
use crate::core::group_state::GroupState;
use crate::core::leadership::Unfit;
use crate::core::membership::{self, Departure};
use crate::core::placement::MoveStep;
use crate::core::proposals::RequestKind;
use crate::core::reads::Reader;
use crate::core::{Core, Group, GroupStart, target_conf};
use crate::effects::jobs::{ApplyWorkerJob, WalJob};
use crate::extension::CoreHooks;
use crate::types::placement::Placement;
use crate::types::transfer::TransferReason;
use crate::types::{ConfState, Error, GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::{Input, Replica};

impl<M: StateMachine> Core<M> {
    /// Starts a replica that was recovered from the WAL and the store.
    pub(super) fn start_group(&mut self, start: GroupStart<M>) {
        let GroupStart { group, boot, state: batch } = start;
        let is_alone = boot.conf.voters == [self.facts.node()] && !boot.conf.is_joint();

        // If the group's state could not be opened, `batch` is an empty placeholder. Its index is below
        // Raft's applied index, so reads of the group wait.
        let mut entry = Group::new(GroupState {
            applied: batch.index,
            alarms: batch.alarms.unwrap_or_default(),
            used_bytes: batch.used_bytes,
            ..GroupState::new(group, &boot)
        });
        entry.hashes.on_applied(batch.index, batch.state_hash, batch.sampled_hashes);
        self.facts.pressure = batch.pressure;
        self.groups.insert(group, entry);
        M::Extension::on_changes(self, group, batch.changes, false);

        self.facts.host.add(self.facts.config.raft_config(group), boot);
        self.mark_recovered_damage(group);
        if is_alone {
            self.facts.host.step(group, Input::Campaign);
        }
    }

    /// Creates and destroys replicas to match the catalogue.
    pub(super) fn follow_catalogue(&mut self) {
        let cluster = self.facts.cluster.clone();
        let node = self.facts.node();

        let gone = self.group_ids().filter(|group| !cluster.catalogue.is_on(*group, node));
        for group in Vec::from_iter(gone) {
            self.end_group(group);
        }
        for (&group, listed) in &cluster.catalogue.groups {
            if !self.groups.contains_key(&group) && listed.is_on(node) {
                self.begin_group(group, listed);
            }
        }
        self.lifecycle.follow_catalogue(&cluster.catalogue);
    }

    fn begin_group(&mut self, group: GroupId, listed: &CatalogueEntry) {
        let new = self.lifecycle.begin_replica(self.facts.node(), group, listed);
        let is_alone = new.boot.conf.voters == [self.facts.node()];
        self.groups.insert(group, Group::new(GroupState::new(group, &new.boot)));

        let config = self.facts.config.raft_config(group);
        if new.has_log {
            probe("recovery/orphan-log-adopted");
            self.facts.host.add(config, new.boot);
            self.mark_recovered_damage(group);
        } else {
            self.facts.host.create(config, new.boot);
        }

        if is_alone {
            self.facts.host.step(group, Input::Campaign);
        }
        self.hurry_first_election(group);
    }

    fn end_group(&mut self, group: GroupId) {
        self.facts.host.remove(group);
        self.lifecycle.end_replica(group);
        self.leadership.forget(group);
        self.moves.forget(group);
        self.quiescence.forget(group);
        self.trimmer.forget(group);
        self.repair.forget(group, &mut self.decisions);

        // End whatever waits for the group.
        self.fail_reads_and_transfers(group, &Error::Stopped);
        self.groups.remove(&group);
        if self.fetches.abort(group, None, &mut self.decisions) {
            probe("raft/fetch-of-departed-group-aborted");
            self.start_fetches();
        }
        self.fail_requests(|other| other == group);

        // The workers must get no more jobs for it.
        self.roles.retain(|soft| soft.group != group);
        self.out.retain(|effect| match effect {
            Effect::State(ApplyWorkerJob::Apply(job)) => job.group != group,
            Effect::State(ApplyWorkerJob::Pin { group: pinned, .. }) => *pinned != group,
            Effect::Log(WalJob::Read(read)) => read.group != group,
            _ => true,
        });
    }

    /// If this member leads `group`, takes the next step in changing its configuration.
    ///
    /// A non-root group is reconfigured to match the cluster's membership, or its placement if it
    /// has one. The root group completes a member's removal once that member has left all other
    /// groups.
    pub(super) fn reconfigure(&mut self, group: GroupId) {
        if !self.state(group).leads() || self.is_leaving() {
            return;
        }

        let cluster = self.facts.cluster.clone();
        if group == GroupId::ROOT {
            self.finish_departure();
        } else if let Some(placement) = cluster.catalogue.placement(group) {
            self.lead_move(group, placement);
        } else {
            self.follow_membership(group);
        }
    }

    /// Hands the group to one of `successors`, before a change takes this member's vote away.
    fn leave_to(&mut self, group: GroupId, successors: impl IntoIterator<Item = NodeId>) {
        self.step_aside(group, Unfit::because(TransferReason::Leaving).in_favour_of(successors));
    }

    fn finish_departure(&mut self) {
        let any_group = |holds: &dyn Fn(&ConfState) -> bool| {
            // A change that is not applied yet may be the one that adds the departing member.
            let may_hold = |replica: &Replica| replica.settled_conf().is_none_or(holds);
            self.groups_on_all_members().any(|group| self.facts.host.peek(group, may_hold))
        };

        match membership::departure(&self.facts, self.state(GroupId::ROOT), any_group) {
            Some(Departure::HandOver { leaving }) => {
                let mut staying = self.state(GroupId::ROOT).conf.voters.clone();
                staying.retain(|id| !leaving.contains(id));
                self.leave_to(GroupId::ROOT, staying);
            }
            Some(Departure::Complete(change)) => {
                self.facts.host.step(GroupId::ROOT, Input::ProposeConfChange(change))
            }
            None => {}
        }
    }

    fn follow_membership(&mut self, group: GroupId) {
        let Some(change) = target_conf::change_due(&self.facts.cluster, self.state(group)) else {
            return;
        };
        if !self.membership.is_current_for(self.state(group)) {
            if self.membership.begin_read() {
                self.queue_read(GroupId::ROOT, Reader::Membership, self.facts.now_ms);
            }
            return;
        }

        if membership::promotes_empty_learner(&self.facts, group, &change) {
            return;
        }

        if let Some(successors) = membership::staying_voters(&self.facts, group) {
            self.leave_to(group, successors);
            if self.facts.replica(group).is_transferring_leadership() {
                return;
            }
        }

        // Raft refuses this while another change is pending. The next tick retries.
        self.facts.host.step(group, Input::ProposeConfChange(change));
    }

    fn lead_move(&mut self, group: GroupId, placement: &Placement) {
        if !target_conf::needs_move(placement, &self.state(group).conf) {
            if self.moves.forget(group) {
                self.leadership.transfers.queue_reviews([group]);
            }
            return;
        }

        // The right replicas may have failed, and then have nothing to compare.
        if self.extension.is_diverged(group) {
            return;
        }

        let Group { state, hashes, .. } = &self.groups[&group];
        let standing = |member, since| hashes.standing(&self.facts, member, since);
        self.moves.compare_replicas(state, placement, standing);

        match self.moves.next_step(&self.facts, group, placement) {
            Some(MoveStep::Report(command)) => {
                self.moves.propose(&self.facts, command, &mut self.decisions);
                self.carry_out();
            }
            Some(MoveStep::Reconfigure(change)) => {
                self.facts.host.step(group, Input::ProposeConfChange(change));
                self.moves.on_reconfigured(&self.facts, group);
            }
            Some(MoveStep::HandOver(successors)) => self.leave_to(group, successors),
            None => {}
        }
    }

    /// Reports to the root group the load of the groups that this member leads, and whether this
    /// member is low on space. On the root leader, it also plans replica moves. Called twice a
    /// second.
    pub(super) fn plan_moves(&mut self) {
        if !self.facts.cluster.catalogue.has_placed || self.is_leaving() {
            return;
        }

        let size = |entry: &Group<M>| entry.leads().then_some(entry.state.used_bytes);
        for report in
            self.weights.weigh(&self.facts, |group| self.groups.peek(group, size).flatten())
        {
            self.moves.propose(&self.facts, report, &mut self.decisions);
        }

        let is_full = !self.is_roomy();
        let leads_root = self.state(GroupId::ROOT).leads();
        self.moves.report_space(&self.facts, is_full, &mut self.decisions);
        self.moves.plan(&self.facts, leads_root, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn tick_membership(&mut self) {
        self.membership.tick(&self.facts, &self.groups[&GroupId::ROOT].state, &mut self.decisions);
        self.carry_out();
    }

    /// Proposes this member's `PublishMember` command if that is due.
    pub(super) fn publish(&mut self) {
        if let Some(lost) =
            self.publication.take_lost_request(&self.facts, |seq| self.proposals.is_pending(seq))
        {
            self.forget(lost);
        }

        if !self.shutdown.is_requested()
            && let Some(command) =
                self.publication.command_due(&self.facts, self.state(GroupId::ROOT))
        {
            let seq = self.propose_own_cluster(&command, RequestKind::Publish);
            self.publication.on_proposed(seq, self.facts.now_ms);
        }
    }

    pub(super) fn review_publication(&mut self) {
        if let Some(root) = self.groups.get(&GroupId::ROOT) {
            self.proposals.review_publication(&self.facts, &root.state.conf);
        }
    }

    /// Asks the leader to promote this learner, if that is wanted and it has caught up.
    pub(super) fn seek_promotion(&mut self) {
        if !self.publication.take_promotion_turn(&self.facts) || self.is_leaving() {
            return;
        }
        let is_filled = |group| self.state(group).applied > LogIndex::ZERO;
        if self.group_ids().all(|group| is_filled(group) || self.extension.is_left_out(group)) {
            self.begin_change(None, &MembershipChange::Promote { id: self.facts.node() });
        }
    }

    pub(super) fn review_removal(&mut self) {
        self.shutdown.review_removal(self.facts.now_ms, &self.groups[&GroupId::ROOT].state.conf);
    }

    /// Carries out what `Upgrade` has decided, and then raises the cluster version if that is due.
    pub(super) fn propose_version(&mut self) {
        self.carry_out();
        if self.is_leaving() {
            return;
        }

        let root = self.state(GroupId::ROOT);
        if let Some(command) =
            self.upgrade.command_due(&self.facts, root, |seq| self.is_pending(seq))
        {
            let seq = self.propose_own_cluster(&command, RequestKind::Proposal);
            self.upgrade.on_proposed(seq);
        }
    }
}
