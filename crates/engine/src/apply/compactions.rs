//! Lists the groups whose state machines have background work: compaction, or the conversion of old data.

use super::facts::Facts;
use crate::extension::Compaction;
use crate::types::GroupId;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct Compactions {
    /// The groups that may have something to do. A step finds out.
    pending: BTreeSet<GroupId>,
    /// The groups in which a client may be waiting for that.
    awaited: BTreeSet<GroupId>,
}

impl Compactions {
    pub fn schedule(&mut self, group: GroupId) {
        self.pending.insert(group);
    }

    pub fn note_awaited(&mut self, group: GroupId) {
        self.awaited.insert(group);
    }

    /// Takes the group off the schedule, although its clients may still be waiting.
    pub fn suspend(&mut self, group: GroupId) {
        self.pending.remove(&group);
    }

    pub fn end(&mut self, group: GroupId) {
        self.pending.remove(&group);
        self.awaited.remove(&group);
    }

    pub fn is_pending(&self, group: GroupId) -> bool {
        self.pending.contains(&group)
    }

    pub fn pending(&self) -> impl Iterator<Item = GroupId> {
        self.pending.iter().copied()
    }

    pub fn awaited(&self) -> impl Iterator<Item = GroupId> {
        self.awaited.iter().copied()
    }
}

/// Returns whether a group's work must wait for more disk space. A conversion needs space before it frees any.
pub(super) fn awaits_space(facts: &Facts, progress: Compaction, is_awaited: bool) -> bool {
    facts.is_short_of_space && progress.is_converting && !progress.is_pending() && !is_awaited
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_conversion_that_nothing_waits_for_yields_to_a_short_disk() {
        let short = Facts { is_short_of_space: true, ..Facts::for_tests() };
        let conversion = Compaction { is_converting: true, ..Compaction::default() };

        assert!(awaits_space(&short, conversion, false));
        assert!(!awaits_space(&short, conversion, true));
        assert!(!awaits_space(&short, Compaction { target: 5, ..conversion }, false));
        assert!(!awaits_space(&Facts::for_tests(), conversion, false));
    }
}
