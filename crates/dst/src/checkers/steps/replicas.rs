//! Checks the Raft replicas, and the messages, entries and answers of an iteration of the core.
//!
//! Looking at an evicted replica loads it, so this code mostly looks at those that have just changed.

use super::{Inspection, News};
use crate::checkers::early::read_indexes::{Reader, Request};
use crate::checkers::early::{EarlyCheckers, acknowledgements, kept_votes};
use crate::coverage::CoverageSample;
use crate::kit::raft::{Checked, RaftState};
use crate::plan::SECOND;
use crate::{broken, ensure};
use quorate_engine::StateMachine;
use quorate_engine::codec::raft::decode_conf_change;
use quorate_engine::core::Core;
use quorate_engine::core::action::{Action, AnswerOf, RequestResult, Token};
use quorate_engine::core::effect::Effect;
use quorate_engine::multiraft::{ApplyJob, NodeMessage};
use quorate_engine::repair::{Holding, RepairAction, RepairMessage};
use quorate_engine::types::{
    Entry, EntryKind, GroupId, LogIndex, Message, MessageBody, NodeId, Term,
};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::wal::WalJob;
use quorate_raft::{Role, Status};
use quorate_storage::wal::Record;

/// The replicas that have not changed are checked at this interval. More frequent checks would keep the
/// product from ever loading an evicted replica itself.
const FULL_CHECK_US: u64 = 2 * SECOND;

impl Inspection<'_> {
    /// Checks the replicas at the end of an iteration, before that iteration's messages are sent.
    pub(super) fn check_replicas<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        effects: &[Effect<M>],
        news: &mut News,
    ) -> Checked {
        let mut groups = std::mem::take(&mut self.monitors.have_applied);
        if self.is_wiped {
            return Ok(());
        }

        if self.now_us >= self.monitors.full_check_at_us {
            self.monitors.full_check_at_us = self.now_us + FULL_CHECK_US;
            groups.extend(core.group_ids());
        } else if let Some(Effect::Roles { roles, stepped }) = effects.first() {
            groups.extend(stepped.keys().chain(roles.iter().map(|it| &it.group)));
        }
        groups.sort_unstable();
        groups.dedup();

        for group in groups {
            let Some(status) = core.status(group) else { continue };
            self.check_replica(core, group, &status)?;

            let sample = CoverageSample::of(&status, core.is_fetching(group));
            self.coverage.step(group, self.m, sample);
            if status.role == Role::Leader {
                news.leaders.push((group, status.clone()));
            }

            let (process, node) = (self.process, self.monitors.node);
            self.checkers.safety.on_status(process, node, group, &RaftState::from(status))?;
        }
        Ok(())
    }

    fn check_replica<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        group: GroupId,
        status: &Status,
    ) -> Checked {
        let (node, term) = (self.monitors.node, status.term);
        let EarlyCheckers { acknowledgements, commit_indexes, leaderships, .. } =
            &mut self.checkers.early;
        if let Some(synced) = self.checkers.safety.synced_log(node, group) {
            kept_votes::check(node, group, (term, status.vote), synced.hard)?;
        }
        if let Some(replica) = core.replica(group) {
            commit_indexes.on_commit(node, group, status.commit, |at| replica.log_term(at))?;
        }
        if status.role != Role::Leader {
            leaderships.on_follower(node, group);
            return Ok(());
        }

        if !core.is_quiesced(group)
            && core.reads_alone(group)
            && let Some(applied) = core.applied_index(group)
        {
            commit_indexes.check_local_reads(node, group, applied)?;
        }
        let root_commit = commit_indexes.highest(GroupId::ROOT);
        leaderships.on_leader(self.now_us, node, group, term, &status.conf, root_commit);
        for peer in &status.progress {
            acknowledgements.check_match(peer.id, group, term, peer.matched)?;
        }
        Ok(())
    }

    /// Checks one effect of the core.
    pub(super) fn check_output<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        effect: &Effect<M>,
        news: &mut News,
    ) -> Checked {
        match effect {
            Effect::State(ApplyWorkerJob::Apply(job)) => self.check_apply_job(core, job, news),
            _ if self.is_wiped => Ok(()),
            Effect::Roles { roles, .. } => self.time_roles(roles),
            Effect::Send { to, message: NodeMessage::Raft(messages) } => {
                messages.iter().try_for_each(|message| self.check_message(core, *to, message))
            }
            Effect::Send { message: NodeMessage::Repair(message), .. } => {
                self.check_repair_message(core, message)
            }
            Effect::Send { message: NodeMessage::NodeHeartbeat(beat), .. } => {
                let reports = beat.missed.iter().map(|it| ((*it, self.monitors.node), self.now_us));
                self.checkers.missed_us.extend(reports);
                Ok(())
            }
            Effect::Log(WalJob::Write(batch)) => {
                batch.batch.records.iter().try_for_each(|record| self.check_record(core, record))
            }
            Effect::Answer { token, answer } => self.check_answer(core, *token, answer),
            _ => Ok(()),
        }
    }

    fn check_message<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        receiver: NodeId,
        message: &Message,
    ) -> Checked {
        let (&Message { group, from, to, term, .. }, node) = (message, self.monitors.node);
        ensure!(
            (from, to) == (node, receiver),
            "strange-address",
            "{node} sent member {receiver} a message with the wrong sender or receiver: {message:?}"
        );
        self.checkers.safety.on_send(node, message)?;

        let EarlyCheckers { acknowledgements, commit_indexes, leaderships, read_indexes, .. } =
            &mut self.checkers.early;
        match message.body {
            MessageBody::VoteReply { granted: true } => {
                *self.checkers.votes.entry((from, to)).or_default() += 1;
            }
            MessageBody::AppendReply { index, reject: None } if index > LogIndex::ZERO => {
                acknowledgements.on_sent(from, group, term, index);
                return self.check_acknowledged_entries(core, group, index);
            }
            // A reply with context 0 answers a heartbeat that was sent for no read.
            MessageBody::HeartbeatReply { context } if context > 0 => {
                read_indexes.on_confirmation(self.now_us, from, group, term);
            }
            MessageBody::ReadIndex { context } => {
                read_indexes.check_context(from, self.process, context)?;
                let commit = commit_indexes.highest(group);
                let request = Request { group, at_us: self.now_us, commit };
                read_indexes.on_request(Reader::Follower(from, context), request);
                read_indexes.on_confirmation(self.now_us, from, group, term);
            }
            MessageBody::ReadIndexReply { context, index } => {
                let reader = Reader::Follower(to, context);
                return read_indexes.on_answer(reader, from, term, index, leaderships);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks an acknowledgement against the entries that were damaged when the process started. Damage
    /// that it finds later does not count, because it may find that while an earlier acknowledgement
    /// waits for a sync.
    fn check_acknowledged_entries<M: StateMachine>(
        &self,
        core: &Core<M>,
        group: GroupId,
        index: LogIndex,
    ) -> Checked {
        let (node, at_start) = (self.monitors.node, &self.monitors.damaged_at_start);
        let Some(synced) = self.checkers.safety.synced_log(node, group) else { return Ok(()) };
        if synced.torn.is_empty() && at_start.is_empty() || core.is_quiesced(group) {
            return Ok(());
        }

        let Some(replica) = core.replica(group) else { return Ok(()) };
        let known = replica
            .damaged_from(replica.commit())
            .filter(|it| at_start.contains(&(group, it.index, it.term)))
            .map(|it| it.index);
        let damaged = synced.torn.iter().copied().chain(known);
        acknowledgements::check_intact(node, group, replica.commit(), index, damaged)
    }

    /// Checks the reply to a peer that has asked for a copy of a log entry. If it claims too little, the
    /// peer may discard a committed entry. If it claims too much, the peer waits forever for a good copy.
    fn check_repair_message<M: StateMachine>(
        &self,
        core: &Core<M>,
        message: &RepairMessage,
    ) -> Checked {
        let RepairMessage::EntryReply { request, holding, .. } = message else { return Ok(()) };
        let (group, index, term) = (request.group, request.from, request.term);
        let mut damaged = self.monitors.files.damaged_entries.iter();
        let asked = damaged.find(|it| (it.group, it.index, it.term) == (group, index, term));
        let was_synced = asked.map(|it| it.was_synced);

        let (replica, catalogue) = (core.replica(group), &core.root().catalogue);
        let is_true = match holding {
            Holding::Damaged => was_synced != Some(false),
            Holding::Unconfirmed => was_synced != Some(true),
            Holding::Trimmed => replica.is_none_or(|it| index <= it.log_start().0),
            Holding::Intact(_) => true,
            Holding::Absent => {
                // The WAL may still have an entry that the replica has just replaced, or the log of a
                // replica that was just dropped.
                let is_current = match replica {
                    Some(it) => index <= it.log_start().0 || it.log_term(index) == Some(term),
                    None => {
                        !catalogue.groups.contains_key(&group) && !catalogue.is_destroyed(group)
                    }
                };
                let synced = self.checkers.safety.synced_log(self.monitors.node, group);
                !is_current
                    || synced.is_none_or(|it| index > it.start.0 && it.term_at(index) != Some(term))
            }
        };
        let m = self.m;
        ensure!(is_true, "repair-reply", "member {m} wrongly answers {request:?} with {holding:?}");
        Ok(())
    }

    /// Checks the entries that the core appends to a log.
    fn check_record<M: StateMachine>(&mut self, core: &Core<M>, record: &Record) -> Checked {
        let &Record::Append { group, ref entries } = record else { return Ok(()) };
        // A replica that this step has dropped no longer shows what it applied before it appended.
        if core.status(group).is_none() {
            self.checkers.safety.changes.on_dropped(self.monitors.node, group);
        }
        self.checkers.safety.on_append(self.monitors.node, group, entries)?;

        let mut changes = entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
        changes.try_for_each(|entry| self.check_change(core, group, entry))
    }

    /// Checks the configuration change in `entry`, if this member has proposed it as the leader.
    fn check_change<M: StateMachine>(
        &self,
        core: &Core<M>,
        group: GroupId,
        entry: &Entry,
    ) -> Checked {
        // A placed group follows its placement instead of the membership. An empty change only
        // leaves a joint configuration.
        let listed = core.root().catalogue.groups.get(&group);
        if group == GroupId::ROOT
            || listed.is_none_or(|listed| listed.placement.is_some())
            || !decode_conf_change(&entry.data).is_ok_and(|change| !change.changes.is_empty())
        {
            return Ok(());
        }

        let Some(applied) = core.applied_index(GroupId::ROOT) else { return Ok(()) };
        let leaderships = &self.checkers.early.leaderships;
        leaderships.check_membership(self.monitors.node, group, entry.term, applied)
    }

    /// Checks the committed entries that the core hands to the apply worker.
    fn check_apply_job<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        job: &ApplyJob,
        news: &mut News,
    ) -> Checked {
        let (node, group) = (self.monitors.node, job.group);
        if self.is_wiped {
            return broken!("wiped-applies", format!("{node} was wiped, but applies entries"));
        }
        if let Some(change) = job.entries.iter().rfind(|it| it.kind == EntryKind::ConfChange) {
            self.check_commit_on_disk(group, change.index)?;
        }

        // This is an upper bound on the term in which the entries were committed. A replica that is being
        // dropped has no status.
        let term = core.status(group).map_or(Term(u64::MAX), |status| status.term);
        let new_entries = match self.must_sync_before_applying(job) {
            true => self.checkers.safety.on_apply(node, group, term, &job.entries)?,
            false => self.checkers.safety.on_early_apply(node, group, term, &job.entries)?,
        };

        for entry in new_entries {
            self.check_cluster_commands::<M>(group, entry)?;
            self.time_commit(group, entry.index);
            news.commits.push((group, entry.clone()));
        }
        Ok(())
    }

    /// Records vote requests, applied batches, imports, and the start or the cancellation of a linearizable read.
    pub(super) fn follow_replicas<M: StateMachine>(&mut self, core: &Core<M>, action: &Action<M>) {
        let node = self.monitors.node;
        let EarlyCheckers { commit_indexes, read_indexes, .. } = &mut self.checkers.early;
        match *action {
            Action::Read { group, token } => {
                let commit = commit_indexes.highest(group);
                let request = Request { group, at_us: self.now_us, commit };
                read_indexes.on_request(Reader::Client(node, token.0), request);
            }
            Action::Applied { ref batch } => self.monitors.have_applied.push(batch.group),
            Action::Repair(RepairAction::Import { group, .. }) => {
                _ = self.monitors.imports.insert(group)
            }
            Action::Cancel { token } => read_indexes.forget(Reader::Client(node, token.0)),
            Action::Frame { message: NodeMessage::Raft(ref messages), .. } if !self.is_wiped => {
                let log_end = |group| core.status(group).map(|it| (it.last_term, it.last));
                self.checkers.safety.votes.on_frame(node, messages, log_end);
            }
            _ => {}
        }
    }

    fn check_answer<M: StateMachine>(
        &mut self,
        core: &Core<M>,
        token: Token,
        answer: &RequestResult<M>,
    ) -> Checked {
        let node = self.monitors.node;
        let reader = Reader::Client(node, token.0);
        let EarlyCheckers { leaderships, read_indexes, .. } = &mut self.checkers.early;
        match answer {
            Ok(AnswerOf::Barrier { applied, term }) => {
                return read_indexes.on_answer(reader, node, *term, *applied, leaderships);
            }
            Ok(AnswerOf::Root { index, .. }) => {
                return check_core_knows(self.m, core, GroupId::ROOT, *index);
            }
            Ok(_) => {}
            Err(_) => read_indexes.forget(reader),
        }
        Ok(())
    }
}

/// Checks that the core has handled the entry at `index`, which member `m` is about to answer.
pub fn check_core_knows<M: StateMachine>(
    m: usize,
    core: &Core<M>,
    group: GroupId,
    index: LogIndex,
) -> Checked {
    let followed = core.applied_index(group);
    ensure!(
        followed.is_none_or(|followed| followed >= index),
        "told-too-early",
        "member {m} answered entry {index}, but its core has handled only {followed:?}"
    );
    Ok(())
}
