//! Writes the leaves that a large command has changed to the store file, when `large_commands` says so.

use super::Applier;
use crate::StateMachine;
use crate::apply::BatchBuilder;
use crate::apply::facts::Facts;
use crate::apply::group::{GroupState, Membership, Progress, STEP_RECORDS, Steps};
use crate::apply::large_commands::Unspilled;
use crate::types::{Entry, GroupId, StorageError};
use quorate_storage::btree::Store;

impl<M: StateMachine> Applier<M> {
    /// Returns whether the group is in the middle of a large command.
    pub fn has_unfinished_command(&self, group: GroupId) -> bool {
        self.groups.loaded(group).is_some_and(GroupState::has_unfinished_command)
    }

    pub(crate) fn unfinished_commands(&self) -> impl Iterator<Item = GroupId> {
        self.large_commands.groups().filter(|group| self.has_unfinished_command(*group))
    }

    /// Returns whether the group's large command is waiting for disk space.
    pub(crate) fn awaits_space(&self, group: GroupId) -> bool {
        self.large_commands.awaits_space(group) && self.has_unfinished_command(group)
    }

    /// Runs after a step that has not ended its command. The store had `dirty_before` dirty bytes before it.
    pub(super) fn spill_if_due(
        &mut self,
        group: GroupId,
        dirty_before: u64,
    ) -> Result<(), StorageError> {
        let facts = self.facts();
        let unspilled = self.large_commands.unspilled(group);
        unspilled.add(facts.sizes.dirty_bytes.saturating_sub(dirty_before));

        let state = self.groups.loaded_mut(group).expect("the group is loaded");
        spill(&self.store, &facts, self.checkpoints.is_running(), &mut state.machine, unspilled)
    }

    /// Tries again to spill the commands for which a checkpoint or a lack of disk space has prevented that.
    pub(crate) fn retry_spills(&mut self) -> Result<(), StorageError> {
        let groups = Vec::from_iter(self.unfinished_commands());
        groups.into_iter().try_for_each(|group| self.spill_if_due(group, u64::MAX))
    }

    /// Applies an entry whose results were published before, with all of its steps.
    pub(super) fn apply_again(
        &self,
        state: &mut GroupState<M>,
        entry: &Entry,
        mut root: Option<&mut Membership>,
    ) -> Result<(), StorageError> {
        // An origin other than this process's produces no replies.
        let origin = !self.origin;
        let mut ignored = BatchBuilder::new(Default::default());
        let steps = Some(Steps { budget: STEP_RECORDS, is_first: true });
        let mut unspilled = Unspilled::default();

        loop {
            let dirty_before = self.store.sizes().dirty_bytes;
            let progress =
                state.apply_entry(entry, origin, root.as_deref_mut(), &mut ignored, steps)?;
            if progress != Progress::NotYet {
                return Ok(());
            }

            let facts = self.facts();
            unspilled.add(facts.sizes.dirty_bytes.saturating_sub(dirty_before));
            spill(
                &self.store,
                &facts,
                self.checkpoints.is_running(),
                &mut state.machine,
                &mut unspilled,
            )?;
        }
    }
}

fn spill<M: StateMachine>(
    store: &Store,
    facts: &Facts,
    is_checkpoint_running: bool,
    machine: &mut M,
    unspilled: &mut Unspilled,
) -> Result<(), StorageError> {
    if !is_checkpoint_running && unspilled.is_spill_due(facts) {
        let mut had_space = true;
        for tree in machine.trees() {
            had_space &= tree.spill()?;
        }
        unspilled.tried_to_spill(facts, had_space);
    }

    store.enforce_cache_limit();
    Ok(())
}
