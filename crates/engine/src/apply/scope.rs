//! Which groups a checkpoint handles, so that its cost follows what has changed.
//!
//! A checkpoint writes only the changed groups. An idle group still needs an occasional visit: its
//! published view keeps the pages that other groups have freed from being reused, and its log may be
//! waiting to be trimmed. The idle groups therefore take turns, one for each page that is written or
//! freed. Their views then withhold about one page per group.

use super::{Applier, GroupState};
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::types::GroupId;
use quorate_raft::buggify;
use quorate_storage::btree::{CheckpointDone, Store};
use std::collections::BTreeSet;

/// Even an empty checkpoint visits this many groups in turn.
const TURNS_MIN: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Scope {
    /// The groups that may have changed since the last checkpoint began, or were evicted or destroyed.
    pub changed: BTreeSet<GroupId>,
    /// The groups in which the store's two checkpoints may differ.
    previous: BTreeSet<GroupId>,
    /// The lowest ID that has not had its turn.
    next_turn: u64,
}

impl<M: StateMachine> GroupState<M> {
    /// Returns whether the newest checkpoint has all of this state.
    pub(super) fn is_stored(&mut self, store: &Store) -> bool {
        store.metas_of(self.group).0 == Some(self.meta.encode())
            && M::Extension::is_flushed(&self.machine)
            && self.machine.trees().iter().all(|tree| tree.is_stored())
    }
}

impl<M: StateMachine> Applier<M> {
    /// Returns a loaded group's state, and includes the group in the next checkpoint.
    pub(super) fn change(&mut self, group: GroupId) -> Option<&mut GroupState<M>> {
        let state = self.groups.get_mut(&group)?;
        if !std::mem::replace(&mut state.is_changed, true) {
            self.scope.changed.insert(group);
        }
        Some(state)
    }

    /// Adds a state that has been opened, and includes it in the next checkpoint.
    pub(super) fn insert(&mut self, state: Box<GroupState<M>>) {
        self.scope.changed.insert(state.group);
        self.groups.insert(state.group, state);
    }

    pub(super) fn are_skipped_groups_stored(&mut self) -> bool {
        self.groups
            .iter_mut()
            .filter(|(group, _)| !self.scope.changed.contains(group))
            .all(|(_, state)| state.is_stored(&self.store) && !state.needs_sync())
    }

    /// Returns the groups to visit after the checkpoint that has covered `written`.
    pub(super) fn groups_to_visit(
        &mut self,
        written: BTreeSet<GroupId>,
        done: &CheckpointDone,
    ) -> BTreeSet<GroupId> {
        let mut groups = std::mem::replace(&mut self.scope.previous, written);
        groups.extend(self.scope.previous.iter().chain(&self.scope.changed));
        groups.extend(self.quarantines.groups().chain([&GroupId::ROOT]));

        let turns = if self.is_short_of_space() || self.defragmentation.is_some() {
            usize::MAX
        } else {
            buggify::limit("idle-turns", TURNS_MIN + done.changed_pages() as usize, 1)
        };
        let in_turn =
            self.groups.iter_from(GroupId(self.scope.next_turn)).chain(self.groups.iter());
        for (group, _) in in_turn.take(turns.min(self.groups.len())) {
            groups.insert(*group);
            self.scope.next_turn = group.0.wrapping_add(1);
        }
        groups
    }
}
