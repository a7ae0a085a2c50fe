//! Linearizable reads. The reads of a group that arrive in one iteration share one read-index
//! round, and each is answered once this member has applied that index.

use super::Core;
use super::action::{AnswerOf, Token};
use super::reads::Waiting;
use crate::StateMachine;
use crate::core::reads::Reader;
use crate::extension::{CoreHooks, ReaderOf};
use crate::types::{Error, GroupId};
use quorate_raft::Input;
use quorate_raft::buggify;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeSet;

/// Maximum number of waiting reads per group; more are refused with "too many requests". Each takes
/// only a few words of memory.
const READS_MAX: usize = 65_536;

/// Numbers the read-index rounds of all groups.
#[derive(Debug)]
pub(super) struct ReadRounds {
    next_context: u64,
    /// The reads and transfers that were cancelled since the last tick. Finding one means searching
    /// all, so they are removed together.
    cancelled: BTreeSet<Token>,
}

impl ReadRounds {
    /// Starts the numbering at a random value, so that a reply to a read-index round from before a
    /// restart matches no new round.
    pub fn new(origin: u64) -> ReadRounds {
        ReadRounds {
            next_context: Prng::stream(origin, "reads").next_u64(),
            cancelled: BTreeSet::new(),
        }
    }

    pub fn cancel(&mut self, token: Token) {
        self.cancelled.insert(token);
    }
}

impl<M: StateMachine> Core<M> {
    pub(super) fn read(&mut self, group: GroupId, token: Token, allowed: Result<(), Error>) {
        if self.is_leaving() {
            return self.reply(token, Err(Error::Stopped));
        }
        let (start_ms, deadline_ms) = (self.now_ms, self.now_ms + self.config.request_ms());
        if let Err(error) = allowed {
            return self.reply(token, Err(error));
        }
        // The read could only time out. Failing now leaves the client time to try another member.
        if self.is_left_behind(group) && !self.full_disk_blocks(group) {
            return self.reply(token, Err(Error::Timeout));
        }
        let entry = self.group_mut(group);
        if entry.reads.len() >= buggify::limit("waiting-reads", READS_MAX, 4) {
            return self.reply(token, Err(Error::TooManyRequests));
        }
        entry.reads.push(Waiting { reader: Reader::Client(token), start_ms, deadline_ms });
        self.host.wake(group);
        self.groups_to_flush.insert(group);
    }

    /// Answers the group's reads whose read index has been applied.
    pub(super) fn serve_reads(&mut self, group: GroupId) {
        let entry = self.group_mut(group);
        let (applied, term) = (entry.applied, entry.soft.term);
        for waiting in entry.reads.take_applied(applied) {
            match waiting.reader {
                Reader::Client(token) if self.read_rounds.cancelled.remove(&token) => {}
                Reader::Client(token) => self.reply(token, Ok(AnswerOf::Barrier { applied, term })),
                Reader::Extension(reader) => M::Extension::on_read(self, group, reader, true),
                Reader::Membership => self.lifecycle.membership_read_ended(Some(waiting.start_ms)),
            }
        }
    }

    pub(super) fn fail_read(
        &mut self,
        group: GroupId,
        waiting: Waiting<ReaderOf<M>>,
        error: Error,
    ) {
        match waiting.reader {
            Reader::Client(token) if self.read_rounds.cancelled.remove(&token) => {}
            Reader::Client(token) => self.reply(token, Err(error)),
            Reader::Extension(reader) => M::Extension::on_read(self, group, reader, false),
            Reader::Membership => self.lifecycle.membership_read_ended(None),
        }
    }

    pub(super) fn remove_cancelled(&mut self) {
        let cancelled = std::mem::take(&mut self.read_rounds.cancelled);
        if cancelled.is_empty() {
            return;
        }
        for group in self.host.awake() {
            let group = self.group_mut(group);
            group.transfers.retain(|(token, ..)| !cancelled.contains(token));
            group.reads.take_if(
                |read| matches!(read.reader, Reader::Client(token) if cancelled.contains(&token)),
            );
        }
    }

    pub(super) fn time_out_reads(&mut self, group: GroupId) {
        let now = self.now_ms;
        for waiting in self.group_mut(group).reads.tick(now) {
            self.fail_read(group, waiting, Error::Timeout);
        }
        let reads = &self.groups[&group].reads;
        if reads.is_queued() || reads.is_retry_due(now) {
            self.groups_to_flush.insert(group);
        }
    }

    /// Returns whether linearizable reads can skip the read-index round. They can if this member is
    /// the group's leader and only replica, because every acknowledged write is then visible here.
    /// No other member can join without this member's involvement, so the result cannot go stale
    /// unnoticed.
    pub fn reads_alone(&self, group: GroupId) -> bool {
        let (Some(entry), Some(replica)) = (self.groups.get(&group), self.host.replica(group))
        else {
            return false;
        };
        replica.leads_alone()
            // A learner can apply an entry and answer its client before the leader has applied it.
            // So can a replica that was removed, for the entries committed until then.
            && entry.conf.learners.is_empty()
            && entry.applied >= entry.commit_at_reconfiguration
            && replica.log_term(replica.commit()) == Some(replica.term())
            // The leader must also have applied an entry of its own term. Until then, it may not
            // have applied all entries that earlier leaders committed.
            && replica.log_term(entry.applied) == Some(replica.term())
    }

    /// Obtains a read index on behalf of the state machine's extension, and calls
    /// `CoreHooks::on_read` with `reader` once that index is applied. The read fails if the request
    /// timeout, counted from `start_ms`, passes first.
    pub fn read_index(&mut self, group: GroupId, reader: ReaderOf<M>, start_ms: u64) {
        let deadline_ms = start_ms + self.config.request_ms();
        self.group_mut(group).reads.push(Waiting {
            reader: Reader::Extension(reader),
            start_ms,
            deadline_ms,
        });
        self.groups_to_flush.insert(group);
    }

    /// Starts a read-index round for the group if one is due (`Reads::issue`).
    pub(super) fn start_read_round(&mut self, group: GroupId) {
        let reads = &mut self.groups.get_mut(&group).expect("the caller has looked it up").reads;
        let context = self.read_rounds.next_context.max(1);
        if reads.issue(self.now_ms, context) {
            self.read_rounds.next_context = context.wrapping_add(1);
            self.host.step(group, Input::ReadIndex { context });
        }
        if reads.is_queued() {
            self.groups_to_flush.insert(group);
        }
    }
}
