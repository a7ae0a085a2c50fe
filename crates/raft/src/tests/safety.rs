//! Raft's safety properties (paper, figure 3), checked at every step of a history.

use crate::types::{Entry, LogIndex, NodeId, Term};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Something that a node did, and that a safety property constrains.
#[derive(Clone, Debug, Hash)]
pub enum Event {
    /// The node became the leader of `term`. At that moment its log was trimmed up to index
    /// `start`, and `log` lists the terms of the remaining entries.
    Elected {
        term: Term,
        start: LogIndex,
        log: Vec<Term>,
    },
    /// The node sent its vote.
    Voted {
        term: Term,
        candidate: NodeId,
    },
    /// The node appended `entries` to its log. `before` is the term of the entry that precedes
    /// them.
    Appended {
        before: Term,
        entries: Vec<Entry>,
    },
    /// The node learned, while in term `in_term`, that an entry is committed.
    Committed {
        index: LogIndex,
        term: Term,
        in_term: Term,
    },
    Applied(Entry),
    ReadRequested {
        context: u64,
    },
    ReadReady {
        context: u64,
        index: LogIndex,
    },
    ReadDropped {
        context: u64,
    },
}

#[derive(Clone, Debug, Hash)]
struct Leadership {
    leader: NodeId,
    start: LogIndex,
    log: Vec<Term>,
}

impl Leadership {
    /// Checks leader completeness for one entry that was committed before the leader's `term`.
    fn must_hold(&self, term: Term, index: LogIndex, entry_term: Term) {
        if let Some(at) = index.0.checked_sub(self.start.0 + 1) {
            let (held, leader) = (self.log.get(at as usize), self.leader);
            assert_eq!(held, Some(&entry_term), "leader {leader} of term {term} lacks {index}");
        }
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub struct Safety {
    leaders: BTreeMap<Term, Leadership>,
    /// Every vote that was sent, keyed by term and voter.
    votes: BTreeMap<(Term, NodeId), NodeId>,
    /// Every entry that was ever in any node's log, keyed by index and term. The value is the
    /// preceding entry's term and this entry's data.
    entries: BTreeMap<(LogIndex, Term), (Term, Bytes)>,
    /// Every entry that any node has known to be committed: its term, and the term in which it was
    /// first known to be committed.
    committed: BTreeMap<LogIndex, (Term, Term)>,
    /// For every pending read, the highest commit index of any node when the read began.
    reads: BTreeMap<u64, LogIndex>,
}

impl Safety {
    pub fn newest_commit(&self) -> LogIndex {
        self.committed.last_key_value().map_or(LogIndex::ZERO, |(index, _)| *index)
    }

    /// Records an event of node `id`. Panics if it violates a safety property.
    pub fn check(&mut self, id: NodeId, event: Event) {
        match event {
            Event::Elected { term, start, log } => {
                self.elected(term, Leadership { leader: id, start, log });
            }
            Event::Voted { term, candidate } => {
                let first = *self.votes.entry((term, id)).or_insert(candidate);
                assert_eq!(first, candidate, "{id} votes twice in term {term}");
            }
            Event::Appended { before, entries } => self.appended(before, &entries),
            Event::Committed { index, term, in_term } => self.committed(id, index, term, in_term),
            Event::Applied(entry) => self.applied(id, &entry),
            Event::ReadRequested { context } => {
                let previous = self.reads.insert(context, self.newest_commit());
                assert!(previous.is_none(), "context {context} is used twice");
            }
            Event::ReadReady { context, index } => {
                let floor = self.reads.remove(&context).expect("a read is answered once");
                assert!(index >= floor, "read {context} at {index} misses writes up to {floor}");
            }
            Event::ReadDropped { context } => {
                self.reads.remove(&context).expect("a read is answered once");
            }
        }
    }

    /// Checks election safety, and that the new leader has every entry that was committed in an
    /// earlier term. Delayed votes can elect a leader after a later term has begun, and that leader
    /// may lack what the later term has committed.
    fn elected(&mut self, term: Term, new: Leadership) {
        for (&index, &(entry_term, in_term)) in &self.committed {
            if in_term < term {
                new.must_hold(term, index, entry_term);
            }
        }
        assert!(self.leaders.insert(term, new).is_none(), "two leaders of term {term}");
    }

    /// Checks log matching by induction: entries with the same index and term are equal, and so are
    /// their predecessors.
    fn appended(&mut self, mut before: Term, entries: &[Entry]) {
        for entry in entries {
            let key = (entry.index, entry.term);
            let known =
                self.entries.entry(key).or_insert_with(|| (before, entry.data.clone())).clone();
            assert_eq!(known, (before, entry.data.clone()), "two entries at {key:?}");
            if let Some((_, stamp)) = String::from_utf8_lossy(&entry.data).split_once('@') {
                assert_eq!(stamp, entry.term.0.to_string(), "a proposal has outlived its term");
            }
            before = entry.term;
        }
    }

    /// Checks that all nodes commit the same entry at an index, and that the leaders already
    /// elected for later terms have the entry.
    fn committed(&mut self, id: NodeId, index: LogIndex, term: Term, in_term: Term) {
        let (first, in_term) = *self.committed.entry(index).or_insert((term, in_term));
        assert_eq!(first, term, "node {id} commits another entry at {index}");
        for (&later, leadership) in self.leaders.range(in_term.next()..) {
            leadership.must_hold(later, index, term);
        }
    }

    /// Checks state machine safety: a node applies only the committed entry at each index.
    fn applied(&self, id: NodeId, entry: &Entry) {
        let term = self.committed.get(&entry.index).map(|committed| committed.0);
        assert_eq!(term, Some(entry.term), "node {id} applies what is not committed");
        let known = &self.entries[&(entry.index, entry.term)].1;
        assert_eq!(known, &entry.data, "node {id} applies something else at {}", entry.index);
    }
}
