//! Which groups a checkpoint handles, so that its cost follows what has changed.
//!
//! A checkpoint writes only the changed groups. An idle group still needs an occasional visit: its
//! published view keeps the pages that other groups have freed from being reused, and its log may be
//! waiting to be trimmed. The idle groups therefore take turns, one for each page that is written or
//! freed. Their views then withhold about one page per group.

use crate::types::GroupId;
use quorate_raft::buggify;
use std::collections::BTreeSet;

/// Even an empty checkpoint visits this many groups in turn.
const TURNS_MIN: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Scope {
    /// The groups that may have changed since the last checkpoint began, or were evicted or destroyed.
    changed: BTreeSet<GroupId>,
    /// The groups in which the store's two checkpoints may differ.
    previous: BTreeSet<GroupId>,
    /// The lowest ID that has not had its turn.
    next_turn: GroupId,
}

impl Scope {
    /// Includes the group in the next checkpoint.
    pub fn add(&mut self, group: GroupId) {
        self.changed.insert(group);
    }

    pub fn extend(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        self.changed.extend(groups);
    }

    pub fn changed(&self) -> &BTreeSet<GroupId> {
        &self.changed
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the groups to visit after the checkpoint that has covered `written`. Without `changed_pages`,
    /// all that are `loaded` get a turn.
    pub fn groups_to_visit(
        &mut self,
        written: BTreeSet<GroupId>,
        loaded: &BTreeSet<GroupId>,
        changed_pages: Option<u64>,
    ) -> BTreeSet<GroupId> {
        let mut groups = std::mem::replace(&mut self.previous, written);
        groups.extend(self.previous.iter().chain(&self.changed));

        let turns = changed_pages.map_or(usize::MAX, |pages| {
            buggify::limit("idle-turns", TURNS_MIN + pages as usize, 1)
        });
        let in_turn = loaded.range(self.next_turn..).chain(loaded);
        for &group in in_turn.take(turns.min(loaded.len())) {
            groups.insert(group);
            self.next_turn = GroupId(group.0.wrapping_add(1));
        }
        groups
    }
}
