//! Reads applied entries from the WAL for a client.

use super::Core;
use super::action::{AnswerOf, Token};
use super::effect::Effect;
use crate::StateMachine;
use crate::types::{Entry, GroupId, LogIndex};
use crate::workers::jobs::WalJob;

impl<M: StateMachine> Core<M> {
    pub(super) fn read_applied(&mut self, token: Token, group: GroupId, from: LogIndex) {
        // Use Raft's applied index. The applier's is higher while an installed snapshot is not yet
        // durable, and the log may then hold entries below it that were never committed.
        match self.status(group).filter(|raft| raft.start < from && from <= raft.applied) {
            Some(raft) => {
                let read = WalJob::ReadApplied { token: token.0, group, from, to: raft.applied };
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
