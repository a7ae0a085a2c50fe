//! Checks that all commit indexes of a group cover the same entries.
//!
//! The Raft safety checker learns of a committed entry only when a member applies it. That is later
//! if the entry is not durable on that member yet, and never if the member crashes first.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::types::{GroupId, LogIndex, NodeId, Term};
use quorate_storage::types::map::Map;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct CommitIndexes {
    /// The highest commit index of each group, and the terms of the entries that it covers.
    committed: Map<GroupId, (LogIndex, BTreeMap<LogIndex, Term>)>,
    /// The latest commit index of each replica, including those that have left the group.
    latest: Map<GroupId, BTreeMap<NodeId, LogIndex>>,
}

impl CommitIndexes {
    /// Returns the highest commit index that any replica of `group` has had.
    pub fn highest(&self, group: GroupId) -> LogIndex {
        self.committed.get(&group).map_or(LogIndex::ZERO, |it| it.0)
    }

    /// Checks and records a replica's commit index. `term_at` looks up an entry in its log.
    pub fn on_commit(
        &mut self,
        node: NodeId,
        group: GroupId,
        commit: LogIndex,
        term_at: impl Fn(LogIndex) -> Option<Term>,
    ) -> Checked {
        let (highest, terms) = self.committed.entry(group).or_default();

        // One comparison is enough: logs that agree on an entry agree on all earlier ones.
        let index = commit.min(*highest);
        if let Some(&committed) = terms.get(&index)
            && let Some(own) = term_at(index)
        {
            ensure!(
                own == committed,
                "commit-diverged",
                "group {group} index {index}: the commit index {commit} of member {node} covers \
                 an entry of term {own}, but an entry of term {committed} was committed there"
            );
        }

        // A snapshot can skip any number of entries.
        let new = (highest.0 + 1..=commit.0).rev().map(LogIndex);
        terms.extend(new.map_while(|index| Some((index, term_at(index)?))));
        *highest = commit.max(*highest);
        self.latest.entry(group).or_default().insert(node, commit);
        Ok(())
    }

    /// Checks a member that serves linearizable reads from its `applied` state without a read
    /// index. Any other member may answer a client as soon as it knows that an entry is committed.
    pub fn check_local_reads(&self, node: NodeId, group: GroupId, applied: LogIndex) -> Checked {
        for (other, commit) in self.latest.get(&group).into_iter().flatten() {
            ensure!(
                *other == node || *commit <= applied,
                "local-read-behind",
                "group {group}: member {node} serves reads at index {applied} without a read \
                 index, but member {other} has the commit index {commit}"
            );
        }
        Ok(())
    }
}

pub(super) fn self_check() {
    let group = GroupId::ROOT;
    let log = |terms: [u64; 4]| move |index: LogIndex| Some(Term(terms[index.0 as usize - 1]));
    // The second replica's log diverges at index 3. It may commit up to index 2, but neither up to
    // the first replica's commit index nor beyond it.
    for wrong in [3, 4] {
        control("commit-diverged", |corrupt| {
            let mut indexes = CommitIndexes::default();
            indexes.on_commit(NodeId(1), group, LogIndex(3), log([1, 2, 4, 4]))?;
            assert_eq!(indexes.highest(group), LogIndex(3));
            let commit = LogIndex(if corrupt { wrong } else { 2 });
            indexes.on_commit(NodeId(2), group, commit, log([1, 2, 3, 3]))
        });
    }
    control("local-read-behind", |corrupt| {
        let mut indexes = CommitIndexes::default();
        indexes.on_commit(NodeId(1), group, LogIndex(4), log([1; 4]))?;
        indexes.on_commit(NodeId(2), group, LogIndex(3), log([1; 4]))?;
        indexes.check_local_reads(NodeId(1), group, LogIndex(if corrupt { 2 } else { 3 }))
    });
}
