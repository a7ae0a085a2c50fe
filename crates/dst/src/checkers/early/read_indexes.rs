//! Checks the two conditions that make a read index safe, whether or not the read returns a stale
//! value: the index covers all that was committed when the read was requested, and a quorum was
//! still in the leader's term after that.

use super::leaderships::{Leadership, Leaderships};
use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use crate::kit::raft::configurations::is_quorum;
use quorate_engine::types::{ConfState, GroupId, LogIndex, NodeId, Term};
use quorate_storage::types::map::Map;
use std::fmt::Debug;
use std::hash::Hash;

/// Identifies a request for a read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reader {
    /// A client's call on this member, with its token.
    Client(NodeId, u64),
    /// A follower's `ReadIndex` message, with its context.
    Follower(NodeId, u64),
}

/// A request for a read index.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub group: GroupId,
    pub at_us: u64,
    /// The group's highest commit index at that time.
    pub commit: LogIndex,
}

#[derive(Default)]
pub struct ReadIndexes {
    open: Map<Reader, Request>,
    /// When each follower last confirmed to a leader that it is in that leader's term.
    confirmed_us: Map<(GroupId, NodeId, Term), u64>,
    /// The process of each member that has sent each context.
    senders: Map<(NodeId, u64), u64>,
}

impl ReadIndexes {
    pub fn on_request(&mut self, reader: Reader, request: Request) {
        self.open.insert(reader, request);
    }

    /// Checks that no late reply to an earlier process of member `node` can match this request.
    pub fn check_context(&mut self, node: NodeId, process: u64, context: u64) -> Checked {
        let first = *self.senders.entry((node, context)).or_insert(process);
        ensure!(
            first == process,
            "read-index-behind",
            "member {node} requests a read index with context {context}, as it did before a restart"
        );
        Ok(())
    }

    /// Forgets a request that has failed or was canceled.
    pub fn forget(&mut self, reader: Reader) {
        self.open.remove(&reader);
    }

    /// Forgets the calls of an earlier process, whose tokens the new one uses again.
    pub fn on_start(&mut self, node: NodeId) {
        self.open.retain(|reader, _| !matches!(reader, Reader::Client(of, _) if *of == node));
    }

    /// Records that `follower` has sent a message that can confirm the leadership of `term`.
    pub fn on_confirmation(&mut self, now_us: u64, follower: NodeId, group: GroupId, term: Term) {
        self.confirmed_us.insert((group, follower, term), now_us);
    }

    /// Checks that member `node`, which is in `term`, may answer `reader` with `index`.
    pub fn on_answer(
        &mut self,
        reader: Reader,
        node: NodeId,
        term: Term,
        index: LogIndex,
        leaderships: &Leaderships,
    ) -> Checked {
        let Some(Request { group, at_us, commit }) = self.open.remove(&reader) else {
            return Ok(());
        };
        ensure!(
            index >= commit,
            "read-index-behind",
            "group {group}: member {node} answers {reader:?} with index {index}, but {commit} was \
             committed when the read was requested at {at_us} us"
        );
        // If the term or the configuration has changed since the request, it is not known which
        // quorum had to confirm it. A follower's answer was checked when the leader replied.
        let is_unchanged = |it: &&Leadership| it.term == term && it.since_us < at_us;
        let Some(Leadership { conf, .. }) = leaderships.of(node, group).filter(is_unchanged) else {
            return Ok(());
        };
        let has_confirmed = |id: NodeId| {
            id == node || self.confirmed_us.get(&(group, id, term)).is_some_and(|us| *us >= at_us)
        };
        ensure!(
            is_quorum(conf, has_confirmed),
            "read-unconfirmed",
            "group {group}: member {node} answers {reader:?} in term {term}, but no quorum of \
             {conf:?} has confirmed that term since the read was requested at {at_us} us"
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    let (leader, group, term) = (NodeId(1), GroupId::ROOT, Term(3));
    let conf = ConfState::of_voters((1..=5).map(NodeId).collect());
    let mut leaderships = Leaderships::default();
    leaderships.on_leader(1, leader, group, term, &conf, LogIndex::ZERO);
    // Member 2 requests a read index at 10 us. With the leader, it needs one more of five voters.
    let answer = |index: u64, third_us: u64, third_term: Term| {
        let (mut reads, reader) = (ReadIndexes::default(), Reader::Follower(NodeId(2), 7));
        reads.on_request(reader, Request { group, at_us: 10, commit: LogIndex(5) });
        reads.on_confirmation(10, NodeId(2), group, term);
        reads.on_confirmation(third_us, NodeId(3), group, third_term);
        reads.on_answer(reader, leader, term, LogIndex(index), &leaderships)
    };
    control("read-index-behind", |corrupt| {
        let mut reads = ReadIndexes::default();
        reads.check_context(leader, 1, 7)?;
        reads.check_context(leader, 2, if corrupt { 7 } else { 8 })
    });
    control("read-index-behind", |corrupt| answer(if corrupt { 4 } else { 5 }, 11, term));
    control("read-unconfirmed", |corrupt| answer(5, if corrupt { 9 } else { 11 }, term));
    control("read-unconfirmed", |corrupt| answer(5, 11, if corrupt { Term(2) } else { term }));
}
