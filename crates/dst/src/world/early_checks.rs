//! Passes replicas, messages and answers to the checkers in `checkers::early`.
//!
//! Looking at an evicted group would load it, so this code looks only at groups that are awake, or
//! at Raft replicas whose status the caller has just read.

use super::live_member::Live;
use super::{Checkers, Slot, World};
use crate::checkers::early::read_indexes::{Reader, Request};
use crate::checkers::early::{EarlyCheckers, acknowledgements, kept_votes};
use crate::kit::raft::Checked;
use crate::world::Application;
use quorate_engine::codec::raft::decode_conf_change;
use quorate_engine::core::action::{Action, AnswerOf, RequestResult, Token};
use quorate_engine::types::{Entry, GroupId, LogIndex, Message, MessageBody};
use quorate_raft::{Role, Status};

impl Checkers {
    /// Checks a replica at the end of an iteration, before that iteration's messages are sent.
    pub(super) fn check_replica<A: Application>(
        &mut self,
        now_us: u64,
        slot: &Slot<A>,
        live: &Live<A::Machine>,
        group: GroupId,
        status: &Status,
    ) -> Checked {
        let (node, term) = (slot.node, status.term);
        let EarlyCheckers { acknowledgements, commit_indexes, leaderships, .. } = &mut self.early;
        if let Some(synced) = self.safety.synced_log(node, group) {
            kept_votes::check(node, group, (term, status.vote), synced.hard)?;
        }
        if let Some(replica) = live.member.core.replica(group) {
            commit_indexes.on_commit(node, group, status.commit, |at| replica.log_term(at))?;
        }
        if status.role != Role::Leader {
            leaderships.on_follower(node, group);
            return Ok(());
        }
        let core = &live.member.core;
        if !core.is_quiesced(group)
            && core.reads_alone(group)
            && let Some(applied) = core.applied_index(group)
        {
            commit_indexes.check_local_reads(node, group, applied)?;
        }
        let root_commit = commit_indexes.highest(GroupId::ROOT);
        leaderships.on_leader(now_us, node, group, term, &status.conf, root_commit);
        for peer in &status.progress {
            acknowledgements.check_match(peer.id, group, term, peer.matched)?;
        }
        Ok(())
    }
}

impl<A: Application> World<A> {
    /// Checks and records a Raft message that member `m` is sending.
    pub(super) fn check_raft_message(&mut self, m: usize, message: &Message) -> Checked {
        let &Message { group, from, to, term, .. } = message;
        let EarlyCheckers { acknowledgements, commit_indexes, leaderships, read_indexes, .. } =
            &mut self.checkers.early;
        match message.body {
            MessageBody::AppendReply { index, reject: None } if index > LogIndex::ZERO => {
                acknowledgements.on_sent(from, group, term, index);
                return self.check_acknowledged_entries(m, group, index);
            }
            // A reply with context 0 answers a heartbeat that was sent for no read.
            MessageBody::HeartbeatReply { context } if context > 0 => {
                read_indexes.on_confirmation(self.now_us, from, group, term);
            }
            MessageBody::ReadIndex { context } => {
                read_indexes.check_context(from, self.slots[m].process, context)?;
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

    /// Checks member `m`'s acknowledgement against the entries that have been damaged since it
    /// started. Damage that it finds later does not count, because it may find that while an
    /// earlier acknowledgement waits for a sync.
    fn check_acknowledged_entries(&self, m: usize, group: GroupId, index: LogIndex) -> Checked {
        let slot = &self.slots[m];
        let (Some(live), Some(synced)) =
            (&slot.live, self.checkers.safety.synced_log(slot.node, group))
        else {
            return Ok(());
        };
        let core = &live.member.core;
        if synced.torn.is_empty() && live.damaged_at_start.is_empty() || core.is_quiesced(group) {
            return Ok(());
        }
        let Some(replica) = core.replica(group) else { return Ok(()) };
        let known = replica
            .damaged_from(replica.commit())
            .filter(|it| live.damaged_at_start.contains(&(group, it.index, it.term)))
            .map(|it| it.index);
        let damaged = synced.torn.iter().copied().chain(known);
        acknowledgements::check_intact(slot.node, group, replica.commit(), index, damaged)
    }

    /// Records the start or the cancellation of a linearizable read, if `action` is one.
    pub(super) fn record_read(&mut self, m: usize, action: &Action<A::Machine>) {
        let node = self.slots[m].node;
        let EarlyCheckers { commit_indexes, read_indexes, .. } = &mut self.checkers.early;
        match *action {
            Action::Read { group, token } => {
                let commit = commit_indexes.highest(group);
                let request = Request { group, at_us: self.now_us, commit };
                read_indexes.on_request(Reader::Client(node, token.0), request);
            }
            Action::Cancel { token } => read_indexes.forget(Reader::Client(node, token.0)),
            _ => {}
        }
    }

    /// Checks member `m`'s answer, if it lets a linearizable read proceed.
    pub(super) fn check_read_barrier(
        &mut self,
        m: usize,
        token: Token,
        answer: &RequestResult<A::Machine>,
    ) -> Checked {
        let node = self.slots[m].node;
        let reader = Reader::Client(node, token.0);
        let EarlyCheckers { leaderships, read_indexes, .. } = &mut self.checkers.early;
        match answer {
            Ok(AnswerOf::Barrier { applied, term }) => {
                return read_indexes.on_answer(reader, node, *term, *applied, leaderships);
            }
            Ok(_) => {}
            Err(_) => read_indexes.forget(reader),
        }
        Ok(())
    }

    /// Checks the configuration change in `entry`, which member `m` has proposed as the leader.
    pub(super) fn check_proposed_change(&self, m: usize, group: GroupId, entry: &Entry) -> Checked {
        let slot = &self.slots[m];
        let Some(live) = &slot.live else { return Ok(()) };
        let core = &live.member.core;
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
        self.checkers.early.leaderships.check_membership(slot.node, group, entry.term, applied)
    }
}
