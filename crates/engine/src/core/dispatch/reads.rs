//! Linearizable reads, and reads of the log.
//!
//! The reads of a group that arrive in one iteration share one read-index round, and each is answered
//! once this member has applied that index.

use crate::StateMachine;
use crate::core::Core;
use crate::core::action::{AnswerOf, Token};
use crate::core::effect::Effect;
use crate::core::reads::{Reader, Waiting};
use crate::effects::jobs::WalJob;
use crate::extension::{CoreHooks, ReaderOf};
use crate::types::{Entry, Error, GroupId, LogIndex, limits};
use quorate_raft::Input;

impl<M: StateMachine> Core<M> {
    pub(super) fn read(&mut self, group: GroupId, token: Token, allowed: Result<(), Error>) {
        if self.is_leaving() {
            return self.reply(token, Err(Error::Stopped));
        }
        if let Err(error) = allowed {
            return self.reply(token, Err(error));
        }

        if self.repair.failures.contains(group) {
            return self.reply(token, Err(Error::Damaged));
        }

        // The read could only time out. Failing now leaves the client time to try another member.
        if self.disk.is_left_behind(group) && !self.disk.blocks(&self.facts, self.state(group)) {
            return self.reply(token, Err(Error::Timeout));
        }
        if self.groups[&group].reads.is_full() {
            return self.reply(token, Err(Error::TooManyRequests));
        }

        self.queue_read(group, Reader::Client(token), self.facts.now_ms);
        self.wake(group);
    }

    /// Obtains a read index on behalf of the state machine's extension, and calls
    /// `CoreHooks::on_read` with `reader` once that index is applied. The read fails if the request
    /// timeout, counted from `start_ms`, passes first.
    pub fn read_index(&mut self, group: GroupId, reader: ReaderOf<M>, start_ms: u64) {
        self.queue_read(group, Reader::Extension(reader), start_ms);
    }

    pub(super) fn queue_read(
        &mut self,
        group: GroupId,
        reader: Reader<ReaderOf<M>>,
        start_ms: u64,
    ) {
        let deadline_ms = start_ms + self.facts.config.request_ms();
        self.group_mut(group).reads.push(Waiting { reader, start_ms, deadline_ms });
        self.read_rounds.mark_due(group);
    }

    /// Starts the read-index rounds that are due.
    pub(super) fn flush_reads(&mut self) {
        for group in self.read_rounds.take_due() {
            let Some(entry) = self.groups.get_mut(&group) else { continue };
            self.facts.host.wake(group);
            if let Some(context) =
                self.read_rounds.start(self.facts.now_ms, group, &mut entry.reads)
            {
                self.facts.host.step(group, Input::ReadIndex { context });
            }
        }
    }

    /// Answers the group's reads whose read index has been applied.
    pub(super) fn serve_reads(&mut self, group: GroupId) {
        let entry = self.group_mut(group);
        let applied = entry.state.applied;
        let term = entry.state.soft.term;

        for waiting in entry.reads.take_applied(applied) {
            match waiting.reader {
                Reader::Client(token) => {
                    if self.read_rounds.end(token) {
                        self.reply(token, Ok(AnswerOf::Barrier { applied, term }));
                    }
                }
                Reader::Extension(reader) => M::Extension::on_read(self, group, reader, true),
                Reader::Membership => self.membership.on_read_ended(Some(waiting.start_ms)),
            }
        }
    }

    fn fail_read(&mut self, group: GroupId, waiting: Waiting<ReaderOf<M>>, error: Error) {
        match waiting.reader {
            Reader::Client(token) => {
                if self.read_rounds.end(token) {
                    self.reply(token, Err(error));
                }
            }
            Reader::Extension(reader) => M::Extension::on_read(self, group, reader, false),
            Reader::Membership => self.membership.on_read_ended(None),
        }
    }

    /// Repeats the clients' reads with the group's new leader. The others relied on the old one.
    pub(super) fn restart_reads(&mut self, group: GroupId) {
        for waiting in self.group_mut(group).reads.leader_changed() {
            match waiting.reader {
                Reader::Client(_) => self.queue_read(group, waiting.reader, waiting.start_ms),
                _ => self.fail_read(group, waiting, Error::LeaderChanged),
            }
        }
    }

    /// Fails the reads and transfers of a group whose replica stops.
    pub(super) fn fail_reads_and_transfers(&mut self, group: GroupId, error: &Error) {
        for waiting in self.group_mut(group).reads.take_all() {
            self.fail_read(group, waiting, error.clone());
        }
        self.leadership.requests.fail(group, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn remove_cancelled(&mut self) {
        let cancelled = self.read_rounds.take_cancelled();
        if cancelled.is_empty() {
            return;
        }

        self.leadership.requests.cancel(&cancelled);
        for group in self.facts.host.awake() {
            let reads = &mut self.group_mut(group).reads;
            reads.take_if(
                |read| matches!(read.reader, Reader::Client(token) if cancelled.contains(&token)),
            );
        }
    }

    pub(super) fn time_out_reads(&mut self, group: GroupId) {
        let now_ms = self.facts.now_ms;
        for waiting in self.group_mut(group).reads.tick(now_ms) {
            self.fail_read(group, waiting, Error::Timeout);
        }

        let reads = &self.groups[&group].reads;
        if reads.is_queued() || reads.is_retry_due(now_ms) {
            self.read_rounds.mark_due(group);
        }
    }

    /// Reads applied entries for a client.
    pub(super) fn read_applied(&mut self, token: Token, group: GroupId, from: LogIndex) {
        // Use Raft's applied index. The applier's is higher while an installed snapshot is not yet
        // durable, and the log may then hold entries below it that were never committed.
        match self.status(group).filter(|raft| raft.start < from && from <= raft.applied) {
            Some(raft) if from > raft.persisted || self.is_wal_hung() => {
                let replica = self.facts.replica(group);
                let entries = replica.cached_entries(from, raft.applied, limits::APPEND_BYTES_MAX);
                self.answer_entries(token, group, entries);
            }
            Some(raft) => {
                let to = raft.applied.min(raft.persisted);
                let read = WalJob::ReadApplied { token: token.0, group, from, to };
                self.out.push(Effect::Log(read));
            }
            None => self.answer_entries(token, group, Vec::new()),
        }
    }

    pub(super) fn answer_entries(&mut self, token: Token, group: GroupId, entries: Vec<Entry>) {
        let trimmed = self.status(group).map_or(LogIndex::ZERO, |raft| raft.start);
        let answer = self.check_hosted(group).map(|()| AnswerOf::Entries { trimmed, entries });
        self.reply(token, answer);
    }
}
