//! Acts on the output of the Raft replicas.

use crate::StateMachine;
use crate::core::Core;
use crate::core::action::StopReason;
use crate::core::decision::Decision;
use crate::core::effect::Effect;
use crate::core::events::Event;
use crate::effects::jobs::{ApplyWorkerJob, WalJob};
use crate::extension::CoreHooks;
use crate::multiraft::output::{HostOutput, SoftState};
use crate::types::{ConfState, GroupId};
use quorate_raft::{Note, Role};

impl<M: StateMachine> Core<M> {
    pub(super) fn on_raft_output(&mut self, mut output: HostOutput) {
        self.outbox.raft_all(output.messages.drain(..));
        self.facts.host.reuse(output.messages);

        for job in &output.applies {
            self.weights.on_committed(&self.facts, job.group, &job.entries);
        }

        self.early_apply.before_apply(&self.facts, &mut self.decisions);
        self.carry_out();

        // The iteration's other effects are few.
        self.out.reserve(output.applies.len() + 6);
        self.out.extend(output.applies.into_iter().map(ApplyWorkerJob::Apply).map(Effect::State));
        self.out.extend(output.log_reads.into_iter().map(WalJob::Read).map(Effect::Log));

        for (group, note) in output.notes {
            self.on_note(group, note);
        }
        for (group, conf) in output.confs {
            self.on_conf(group, conf);
        }

        for (group, context, index) in output.reads_ready {
            self.group_mut(group).reads.ready(context, index);
            self.serve_reads(group);
        }
        for (group, context) in output.reads_dropped {
            let now_ms = self.facts.now_ms;
            self.group_mut(group).reads.dropped(context, now_ms);
            self.read_rounds.mark_due(group);
        }

        for (group, proposals, reason) in output.dropped {
            for data in proposals {
                let entry = self.groups.get_mut(&group).expect("this member hosts the group");
                self.proposals.on_dropped(
                    &self.facts,
                    &entry.state,
                    &mut entry.queue,
                    (data, reason),
                    &mut self.decisions,
                );
                self.carry_out();
            }
        }
        // The other groups' changes are proposed again on the next tick.
        for (group, change, reason) in output.conf_dropped {
            if group == GroupId::ROOT {
                self.membership.on_dropped(&self.facts, &change, reason, &mut self.decisions);
                self.carry_out();
            }
        }

        for soft in output.soft {
            self.on_soft_state(soft);
        }

        for (group, to) in output.snapshots_wanted {
            let is_damaged = self.repair.store.is_damaged(group);
            self.backoffs.on_wanted(&self.facts, group, to, is_damaged, &mut self.decisions);
        }
        for wanted in output.installs_wanted {
            if self.fetches.queue(&self.facts, wanted, &mut self.decisions) {
                self.start_fetches();
            }
        }
        self.carry_out();
    }

    fn on_note(&mut self, group: GroupId, note: Note) {
        match note {
            Note::OlderCopy { acked, last } => {
                self.execute(Decision::StopAsOutdated(StopReason::OlderCopy { acked, last }));
            }
            Note::Contradicted { .. } => self.positions.set_diverged(),
            Note::Campaign { pre: false, .. } | Note::VoteGranted { pre: false, .. } => {
                self.positions.note_vote()
            }
            Note::TransferStarted { to } => M::Extension::on_transfer(self, group, Some(to)),
            Note::TransferAborted { .. } => M::Extension::on_transfer(self, group, None),
            _ => {}
        }
        self.emit(Effect::Report(Event::Raft(group, note)));
    }

    fn on_conf(&mut self, group: GroupId, conf: ConfState) {
        let replica = self.facts.replica(group);
        let commit = replica.commit();
        let leader = replica.leader();
        let leader_votes = |conf: &ConfState| {
            conf.voters.contains(&leader) || conf.voters_outgoing.contains(&leader)
        };

        let state = &mut self.group_mut(group).state;
        let is_leader_removed = leader_votes(&state.conf) && !leader_votes(&conf);
        state.conf = conf;
        state.commit_at_reconfiguration = commit;

        // Writes wait until a quorum of the root group has published its IDs. That may now be so.
        if group == GroupId::ROOT {
            self.review_publication();
            for group in self.facts.host.awake() {
                self.retry_parked(group);
            }
        }

        if is_leader_removed {
            self.replace_leader(group);
        }
    }

    /// Handles a change of the group's leader or term, or of this member's role.
    fn on_soft_state(&mut self, soft: SoftState) {
        let SoftState { group, leader, role, term } = soft;
        let now_ms = self.facts.now_ms;
        let before = std::mem::replace(&mut self.group_mut(group).state.soft, soft);
        let is_new_term = before.term != term;

        if role == Role::Leader && (before.role != Role::Leader || is_new_term) {
            self.on_elected(group);
        } else if role != Role::Leader && before.role == Role::Leader {
            self.on_deposed(group);
        }

        if before.leader != leader {
            self.emit(Effect::Report(Event::LeaderChanged {
                group,
                term,
                leader,
                before: before.leader,
            }));
            self.group_mut(group).hashes.reset();

            let state = &self.groups[&group].state;
            self.leadership.on_leader_changed(&self.facts, state, before.leader);
        }
        if !leader.is_none() && (before.leader != leader || is_new_term) {
            self.leadership.outages.end(group);
            self.group_mut(group).state.led_since_ms = now_ms;
            self.restart_reads(group);
        }

        let state = &mut self.groups.get_mut(&group).expect("this member hosts the group").state;
        if role == Role::Candidate && is_new_term {
            state.campaign_began_ms = now_ms;
        }
        if state.has_leader() {
            state.split_votes = 0;
        } else if before.role == Role::Candidate && role == Role::Follower && !is_new_term {
            self.leadership.candidacies.repeat_split_vote(&self.facts, state, &mut self.decisions);
            state.split_votes = state.split_votes.saturating_add(1);
        }
        self.leadership.requests.on_leader(&self.facts, state, &mut self.decisions);
        self.carry_out();

        // Whatever has waited for a leader can go on.
        if !leader.is_none() {
            self.retry_parked(group);
            self.release_forwarded(group);
            self.publish();
        }
        self.roles.push(soft);
    }

    fn on_elected(&mut self, group: GroupId) {
        self.moves.forget(group);
        self.disk.stop_refusing(group);
        self.leadership.transfers.forget(group);
        if self.leadership.candidacies.is_outranked(&self.facts, self.state(group)) {
            self.leadership.transfers.queue_reviews([group]);
        }
        M::Extension::on_leadership(self, group, true);
    }

    fn on_deposed(&mut self, group: GroupId) {
        self.trimmer.on_deposed(group);
        self.leadership.transfers.forget(group);
        self.disk.set_stuck_leading(group, false);
        self.group_mut(group).state.deposed_ticks = self.facts.config.election_ticks;
        M::Extension::on_leadership(self, group, false);
        if group == GroupId::ROOT {
            self.membership.on_deposed();
        }
    }
}
