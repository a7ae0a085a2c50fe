//! Passes queued proposals and reads to Raft, and acts on Raft's output.

use super::Core;
use super::action::StopReason;
use super::effect::Effect;
use super::events::Event;
use crate::StateMachine;
use crate::core::reads::Reader;
use crate::extension::CoreHooks;
use crate::multiraft::output::SoftState;
use crate::types::{ConfState, Error, GroupId};
use crate::workers::jobs::{ApplyWorkerJob, WalJob};
use quorate_raft::{Note, Role};

impl<M: StateMachine> Core<M> {
    /// Passes the queued proposals and reads to their Raft groups.
    pub(super) fn flush(&mut self) {
        self.flush_proposals();
        for id in std::mem::take(&mut self.groups_to_flush) {
            if self.groups.contains_key(&id) {
                self.host.wake(id);
                self.start_read_round(id);
            }
        }
    }

    pub(super) fn handle_raft_output(&mut self, mut output: crate::multiraft::output::HostOutput) {
        self.outbox.raft_all(output.messages.drain(..));
        self.host.reuse(output.messages);
        // The iteration's other effects are few.
        self.out.reserve(output.applies.len() + 6);
        let applies = output.applies.into_iter().map(ApplyWorkerJob::Apply);
        self.out.extend(applies.map(Effect::State));
        let reads = output.log_reads.into_iter().map(WalJob::Read);
        self.out.extend(reads.map(Effect::Log));
        for (group, note) in output.notes {
            match note {
                Note::OlderCopy { acked, last } => {
                    let stop = StopReason::OlderCopy { acked, last };
                    self.shutdown.stop_outdated_copy(stop, self.now_ms + self.config.election_ms());
                }
                Note::Contradicted { .. } => self.positions.set_diverged(),
                Note::Campaign { pre: false, .. } | Note::VoteGranted { pre: false, .. } => {
                    self.positions.note_vote()
                }
                _ => {}
            }
            self.out.push(Effect::Report(Event::Raft(group, note)));
        }
        for (group, conf) in output.confs {
            let replica = self.host.replica(group).expect("every group has a replica");
            let (commit, leader) = (replica.commit(), replica.leader());
            let votes = |conf: &ConfState| {
                conf.voters.contains(&leader) || conf.voters_outgoing.contains(&leader)
            };
            let is_leader_removed = votes(&self.groups[&group].conf) && !votes(&conf);
            let entry = self.group_mut(group);
            entry.conf = conf;
            entry.commit_at_reconfiguration = commit;
            self.requests.on_membership_change();
            if is_leader_removed {
                self.replace_leader(group);
            }
        }
        for (group, context, index) in output.reads_ready {
            self.group_mut(group).reads.ready(context, index);
            self.serve_reads(group);
        }
        for (group, context) in output.reads_dropped {
            let now = self.now_ms;
            self.group_mut(group).reads.dropped(context, now);
            self.groups_to_flush.insert(group);
        }
        for (group, data, reason) in output.dropped {
            self.proposals_dropped(group, data, reason);
        }
        for (group, change, reason) in output.conf_dropped {
            self.conf_dropped(group, &change, reason);
        }
        for soft in output.soft {
            self.soft_state(soft);
        }
        for (group, to) in output.snapshots_wanted {
            if self.postpones_snapshot(group, to) {
                continue;
            }
            self.out.push(Effect::State(ApplyWorkerJob::Pin { group, to }));
        }
        for wanted in output.installs_wanted {
            self.begin_fetch(wanted);
        }
    }

    fn soft_state(&mut self, soft: SoftState) {
        let (now, election_ticks) = (self.now_ms, self.config.election_ticks);

        let group = self.group_mut(soft.group);
        let before = std::mem::replace(&mut group.soft, soft);
        let leader_changed = before.leader != soft.leader;
        let began_to_lead =
            soft.role == Role::Leader && (before.role != Role::Leader || before.term != soft.term);
        if began_to_lead {
            group.mover = None;
            if self.is_outranked(soft.group) {
                self.leaders.to_rebalance.insert(soft.group);
            }
            M::Extension::on_leadership(self, soft.group, true);
        } else if soft.role != Role::Leader && before.role == Role::Leader {
            group.sending.clear();
            group.deposed_ticks = election_ticks;
            M::Extension::on_leadership(self, soft.group, false);
            if soft.group == GroupId::ROOT {
                self.drop_waiting_changes();
            }
        }
        self.report_leader(before.leader, soft);
        let group = self.group_mut(soft.group);
        if leader_changed {
            group.reset_hash_comparison();
        }
        if (leader_changed || before.term != soft.term) && !soft.leader.is_none() {
            group.led_since_ms = now;
            for waiting in group.reads.leader_changed() {
                if matches!(waiting.reader, Reader::Client(_)) {
                    self.group_mut(soft.group).reads.push(waiting);
                    self.groups_to_flush.insert(soft.group);
                } else {
                    self.fail_read(soft.group, waiting, Error::LeaderChanged);
                }
            }
        }
        if soft.role == Role::Candidate && before.term != soft.term {
            self.group_mut(soft.group).campaign_began_ms = now;
        }
        let has_lost = before.role == Role::Candidate && soft.role == Role::Follower;
        if has_lost && before.term == soft.term {
            self.repeat_split_vote(soft.group);
        }
        self.transfers_seen(soft);
        if !soft.leader.is_none() {
            self.retry_parked(soft.group);
            self.release_forwarded(soft.group);
            self.publish();
        }
        self.roles.push(soft);
    }
}
