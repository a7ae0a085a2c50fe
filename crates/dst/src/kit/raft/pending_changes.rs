//! Tracks the configuration changes in each member's Raft log, committed or not.
//!
//! A leader may propose a change only after it has applied every earlier change in its log,
//! including those that previous leaders left uncommitted. Two concurrent changes could otherwise
//! be committed by quorums that do not overlap.

use super::{Checked, LogShape, ensure};
use quorate_engine::types::{Entry, EntryKind, GroupId, LogIndex, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The configuration changes in the logs of all members.
#[derive(Debug, Default)]
pub struct Changes {
    /// The index and term of every configuration change that has ever been in any member's log.
    known: BTreeMap<GroupId, BTreeSet<(LogIndex, Term)>>,
    logs: BTreeMap<(NodeId, GroupId), BTreeMap<LogIndex, Term>>,
}

impl Changes {
    /// Records appended entries, and checks that a leader proposes no configuration change while
    /// another is pending. `applied` is the member's applied index, and `leads` returns whether the
    /// member is the leader of a given term.
    pub fn on_append(
        &mut self,
        node: NodeId,
        group: GroupId,
        entries: &[Entry],
        applied: LogIndex,
        leads: impl Fn(Term) -> bool,
    ) -> Checked {
        let Some(first) = entries.first() else { return Ok(()) };
        let log = self.logs.entry((node, group)).or_default();
        log.split_off(&first.index);
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
            let is_new = self.known.entry(group).or_default().insert((entry.index, entry.term));
            let open = log.last_key_value().filter(|(index, _)| **index > applied);
            ensure!(
                !is_new || !leads(entry.term) || open.is_none(),
                "one-pending-change",
                "group {group}: member {node} proposes a configuration change at index {} in \
                 term {} while another is pending at (index, term) {open:?}; it has applied \
                 {applied}",
                entry.index,
                entry.term
            );
            log.insert(entry.index, entry.term);
        }
        Ok(())
    }

    /// Forgets the log of a replica that is being dropped.
    pub fn on_dropped(&mut self, node: NodeId, group: GroupId) {
        self.logs.remove(&(node, group));
    }

    /// Returns whether the log of some member has a configuration change after index `applied`.
    /// Only the members that `counts` selects are considered.
    pub fn is_open(
        &self,
        group: GroupId,
        applied: LogIndex,
        counts: impl Fn(NodeId) -> bool,
    ) -> bool {
        let open = |log: &BTreeMap<LogIndex, Term>| {
            log.last_key_value().is_some_and(|(index, _)| *index > applied)
        };
        self.logs.iter().any(|((node, of), log)| *of == group && counts(*node) && open(log))
    }

    /// Resets the configuration changes tracked for a restarted member to those in its recovered
    /// logs.
    pub fn on_recovered(&mut self, node: NodeId, found: &BTreeMap<GroupId, LogShape>) {
        for (group, shape) in found {
            let known = self.known.get(group).into_iter().flatten();
            let there = known.filter(|(index, term)| shape.term_at(*index) == Some(*term)).copied();
            self.logs.insert((node, *group), there.collect());
        }
    }
}
