//! Raft's safety properties (paper, figure 3), checked at every step of a history.

use crate::types::{Entry, LogIndex, NodeId, Term};
use bytes::Bytes;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Safety {
    leaders: BTreeMap<Term, NodeId>,
    /// Every vote that was sent, keyed by term and voter.
    votes: BTreeMap<(Term, NodeId), NodeId>,
    /// Every entry that was ever in any node's log, keyed by index and term. The value is the
    /// preceding entry's term and this entry's data.
    entries: BTreeMap<(LogIndex, Term), (Term, Bytes)>,
    /// Every entry that any node has known to be committed.
    pub committed: BTreeMap<LogIndex, Term>,
    /// For every pending read, the highest commit index of any node when the read began.
    reads: BTreeMap<u64, LogIndex>,
}

impl Safety {
    pub fn newest_commit(&self) -> LogIndex {
        self.committed.last_key_value().map_or(LogIndex::ZERO, |(index, _)| *index)
    }

    /// Checks election safety, and leader completeness: a new leader has every committed entry.
    pub fn elected(
        &mut self,
        id: NodeId,
        term: Term,
        start: LogIndex,
        has: impl Fn(LogIndex) -> Option<Term>,
    ) {
        let first = *self.leaders.entry(term).or_insert(id);
        assert_eq!(first, id, "two leaders of term {term}");
        for (&index, &committed) in self.committed.range(start.next()..) {
            assert_eq!(has(index), Some(committed), "leader {id} of term {term} lacks {index}");
        }
    }

    /// Checks that a voter votes once per term, even across crashes.
    pub fn voted(&mut self, voter: NodeId, term: Term, candidate: NodeId) {
        let first = *self.votes.entry((term, voter)).or_insert(candidate);
        assert_eq!(first, candidate, "{voter} votes twice in term {term}");
    }

    /// Checks log matching by induction: entries with the same index and term are equal, and so are
    /// their predecessors.
    pub fn appended(&mut self, before: Term, entries: &[Entry]) {
        let mut before = before;
        for entry in entries {
            let key = (entry.index, entry.term);
            let known =
                self.entries.entry(key).or_insert_with(|| (before, entry.data.clone())).clone();
            assert_eq!(known, (before, entry.data.clone()), "two entries at {key:?}");
            before = entry.term;
        }
    }

    /// Checks that all nodes commit the same entry at an index.
    pub fn committed(&mut self, id: NodeId, index: LogIndex, term: Term) {
        let first = *self.committed.entry(index).or_insert(term);
        assert_eq!(first, term, "node {id} commits another entry at {index}");
    }

    /// Checks state machine safety: a node applies only the committed entry at each index.
    pub fn applied(&mut self, id: NodeId, entry: &Entry) {
        let term = self.committed.get(&entry.index);
        assert_eq!(term, Some(&entry.term), "node {id} applies what is not committed");
        let known = &self.entries[&(entry.index, entry.term)].1;
        assert_eq!(known, &entry.data, "node {id} applies something else at {}", entry.index);
    }

    pub fn read_requested(&mut self, context: u64) {
        let newest = self.newest_commit();
        assert!(self.reads.insert(context, newest).is_none(), "context {context} is used twice");
    }

    /// Checks that a read sees every write that was committed before the read began.
    pub fn read_ready(&mut self, context: u64, index: LogIndex) {
        let floor = self.reads.remove(&context).expect("answered once");
        assert!(index >= floor, "read {context} at {index} misses writes up to {floor}");
    }

    pub fn read_dropped(&mut self, context: u64) {
        assert!(self.reads.remove(&context).is_some(), "answered once");
    }
}
