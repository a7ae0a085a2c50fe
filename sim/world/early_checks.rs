//! Passes replicas, messages and answers to the checkers in `checkers::early`.
//!
//! Looking at an evicted group would load it, so this code looks only at groups that are awake, or
//! at Raft replicas whose status the caller has just read.

use super::live_member::Live;
use super::{Checkers, Slot, World};
use crate::checkers::early::read_indexes::{Reader, Request};
use crate::checkers::early::{EarlyCheckers, acknowledgements, kept_votes, lease_timers};
use crate::checkers::raft::Checked;
use crate::plan::MS;
use quorate::kv::types::{ApiError, Entry, GroupId, LogIndex, Message, MessageBody, Phase};
use quorate::kv::{Action, Answer};
use quorate_engine::codec::raft::decode_conf_change;
use quorate_engine::core::action::Token;
use quorate_raft::{Role, Status};

/// Lease times are compared only up to this limit, so that converting them cannot overflow.
const LEASE_HORIZON_MS: u64 = 24 * 3_600 * 1_000;

impl Checkers {
    /// Checks a replica at the end of an iteration, before that iteration's messages are sent.
    pub(super) fn check_replica(
        &mut self,
        now_us: u64,
        slot: &Slot,
        live: &Live,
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
        self.early.lease_restarts.on_leader(group, term, core.now_ms());
        self.check_suspended_leases(slot, live, group)?;
        self.check_lease_timers(now_us, slot, live, group, status)
    }

    fn check_suspended_leases(&mut self, slot: &Slot, live: &Live, group: GroupId) -> Checked {
        let core = &live.member.core;
        let Some(listed) = core.root().catalogue.groups.get(&group) else { return Ok(()) };
        if listed.keyspace.phase == Phase::Serving || core.is_quiesced(group) {
            return Ok(());
        }
        let Some(entry) = core.group(group) else { return Ok(()) };
        let lessor = entry.extension.lessor();
        let leases = self.history.model(group).lease_ttls().map(|(id, _)| id);
        self.early
            .suspended_leases
            .check((slot.node, group), listed, leases, |id| lessor.is_ending(id))
    }

    fn check_lease_timers(
        &mut self,
        now_us: u64,
        slot: &Slot,
        live: &Live,
        group: GroupId,
        status: &Status,
    ) -> Checked {
        let core = &live.member.core;
        // Timers are stopped in a keyspace that does not serve. A member with a damaged store may
        // have been unable to read its leases.
        if status.applied != status.last
            || slot.damaged.is_some()
            || core.is_quiesced(group)
            || core.root().catalogue.phase(group) != Phase::Serving
        {
            return Ok(());
        }
        let Some(entry) = core.group(group).filter(|it| it.applied() == status.last) else {
            return Ok(());
        };
        let lessor = entry.extension.lessor();
        lease_timers::check_running(slot.node, group, lessor.is_running())?;
        // The model has the leases as of the newest applied entry, and a deposed leader does not
        // know what its successor has promised.
        if status.last != self.safety.committed_index(group)
            || !self.early.leaderships.is_newest(group, status.term)
            || !self.early.lease_samples.take_due(now_us, group)
        {
            return Ok(());
        }
        let now_ms = slot.now_ms(now_us);
        let has_checkpoints = core.extension.config.lease_checkpoint_ms.is_some();
        for (id, ttl_seconds) in self.history.model(group).lease_ttls() {
            let left_us = lessor.deadline_ms(id).map(|deadline_ms| {
                // Add 1 ms for the rounding in the conversions between the clocks.
                let left_ms = deadline_ms.saturating_sub(now_ms).min(2 * LEASE_HORIZON_MS) + 1;
                slot.clock.true_us(left_ms * MS)
            });
            let until_us = self.history.lease_promised_until(group, id).unwrap_or(0);
            let promised_us = until_us.saturating_sub(now_us).min(LEASE_HORIZON_MS * MS);
            lease_timers::check_timer(slot.node, group, id, left_us, promised_us)?;
            if let Some(deadline_ms) = lessor.deadline_ms(id).filter(|_| !has_checkpoints) {
                self.early.lease_restarts.check(
                    group,
                    status.term,
                    (id, ttl_seconds),
                    deadline_ms,
                )?;
            }
        }
        Ok(())
    }
}

impl World {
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
    pub(super) fn record_read(&mut self, m: usize, action: &Action) {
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
        answer: &Result<Answer, ApiError>,
    ) -> Checked {
        let node = self.slots[m].node;
        let reader = Reader::Client(node, token.0);
        let EarlyCheckers { leaderships, read_indexes, .. } = &mut self.checkers.early;
        match answer {
            Ok(Answer::Barrier { applied, term }) => {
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
