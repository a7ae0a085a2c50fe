//! The committed log: the entries that some member has applied. No member may apply a different
//! entry at one of these indexes.
//!
//! An entry's own term says little about when it was committed. For example, the leader of term 10
//! may commit an entry of term 7. The leader of term 9 may lack that entry, and may write another
//! at its index until it hears of term 10. So each entry also records an upper bound on the term in
//! which it was committed: the current term of the first member that applied it.

use super::{Checked, Violation, entry_hash};
use crate::kit::invariants::ensure;
use quorate_engine::multiraft::output::{BOOT_INDEX, BOOT_TERM};
use quorate_engine::types::{Entry, GroupId, LogIndex, NodeId, Term};

#[derive(Clone, Debug)]
struct Committed {
    term: Term,
    hash: u64,
    /// An upper bound on the term in which the entry was committed.
    by: Term,
}

/// The committed entries of one group.
#[derive(Clone, Debug, Default)]
pub struct CommittedLog {
    /// The entries up to this index are unknown, and agree with any others.
    start: u64,
    entries: Vec<Committed>,
}

impl CommittedLog {
    /// Returns the committed log of a new group. It ends at `BOOT_INDEX`, the index of an implicit
    /// initial entry that no member applies.
    pub fn bootstrapped() -> CommittedLog {
        let initial = Committed { term: BOOT_TERM, hash: 0, by: BOOT_TERM };
        CommittedLog { start: 0, entries: vec![initial; BOOT_INDEX.0 as usize] }
    }

    pub fn unknown_up_to(last: LogIndex) -> CommittedLog {
        CommittedLog { start: last.0, entries: Vec::new() }
    }

    fn get(&self, index: LogIndex) -> Option<&Committed> {
        self.entries.get(index.0.checked_sub(self.start + 1)? as usize)
    }

    /// Returns the index of the last committed entry.
    pub fn last(&self) -> LogIndex {
        LogIndex(self.start + self.entries.len() as u64)
    }
    /// Returns the index and term of each committed entry.
    pub fn terms(&self) -> impl Iterator<Item = (LogIndex, Term)> + '_ {
        (self.start + 1..).map(LogIndex).zip(self.entries.iter().map(|entry| entry.term))
    }
    /// Returns the last index committed before `term`. A leader of `term` must have all entries up
    /// to it.
    pub fn last_before(&self, term: Term) -> LogIndex {
        LogIndex(self.start + self.entries.partition_point(|entry| entry.by < term) as u64)
    }

    /// Checks that `entries`, which a member is appending, do not conflict with committed entries.
    /// The exception is an entry from a stale leader, which may conflict. Such an entry's term is
    /// older than the term in which its index was committed.
    pub fn check_append(&self, node: NodeId, group: GroupId, entries: &[Entry]) -> Checked {
        for entry in entries {
            let Some(there) = self.get(entry.index) else { continue };
            ensure!(
                there.term == entry.term || entry.term < there.by,
                "committed-immutable",
                "group {group} index {}: member {node} appends an entry of term {} over an entry \
                 of term {} that was committed in term {}",
                entry.index,
                entry.term,
                there.term,
                there.by
            );
        }
        Ok(())
    }

    /// Records that a member in `term` applies `entry`. Returns true if no member had applied it
    /// before.
    pub fn on_apply(
        &mut self,
        node: NodeId,
        group: GroupId,
        entry: &Entry,
        term: Term,
    ) -> Result<bool, Violation> {
        if entry.index.0 <= self.start {
            return Ok(false);
        }

        let hash = entry_hash(entry);
        if let Some(there) = self.get(entry.index) {
            ensure!(
                there.term == entry.term && there.hash == hash,
                "state-machine-safety",
                "group {group} index {}: member {node} applies an entry of term {}, but a \
                 different entry of term {} was already applied at that index",
                entry.index,
                entry.term,
                there.term
            );
            return Ok(false);
        }
        ensure!(
            entry.index == self.last().next(),
            "commit-gap",
            "group {group}: member {node} applies index {}, but no member has applied index {}",
            entry.index,
            self.last().next()
        );
        // This entry was committed in `term` or earlier, and so were all entries before it. Lower
        // their upper bounds (`by`) accordingly.
        for before in self.entries.iter_mut().rev().take_while(|before| before.by > term) {
            before.by = term;
        }
        self.entries.push(Committed { term: entry.term, hash, by: term });
        Ok(true)
    }
}

/// Runs the self-tests of the committed-log checks.
pub fn self_check() {
    let entry = |index, term| Entry {
        term: Term(term),
        index: LogIndex(index),
        kind: quorate_engine::types::EntryKind::Empty,
        data: bytes::Bytes::new(),
    };
    let (node, group) = (NodeId(1), GroupId(1));
    let mut log = CommittedLog::bootstrapped();
    let first = BOOT_INDEX.0 + 1;
    // The leader of term 5 commits two entries, of terms 2 and 5. A member in term 7 applies the
    // first entry. Then a member in term 5 applies the second, from which the checker must conclude
    // that both entries were committed in term 5 or earlier.
    for (index, term, by) in [(first, 2, 7), (first + 1, 5, 5)] {
        log.on_apply(node, group, &entry(index, term), Term(by)).expect("the first to apply it");
    }
    assert_eq!(log.last_before(Term(5)), BOOT_INDEX, "nothing was committed before term 5");
    assert_eq!(log.last_before(Term(6)), LogIndex(first + 1), "a leader of term 6 has both");
    log.check_append(node, group, &[entry(first, 4)])
        .expect("the leader of term 4 knows of neither");
    for term in [5, 6] {
        let over = log.check_append(node, group, &[entry(first, term)]);
        assert_eq!(over.expect_err("over a committed one").rule, "committed-immutable");
    }
    let other = log.on_apply(node, group, &entry(first, 3), Term(7));
    assert_eq!(other.expect_err("another entry").rule, "state-machine-safety");
    let gap = log.on_apply(node, group, &entry(first + 3, 7), Term(7));
    assert_eq!(gap.expect_err("nobody has applied the one before").rule, "commit-gap");
}
