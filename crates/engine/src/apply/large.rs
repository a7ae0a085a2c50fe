//! Applies a large command, such as the deletion of millions of keys, in steps.
//!
//! Other groups run between the steps, and the changed leaves are spilled to the store file, so the
//! command needs no more memory than the cache. It is still atomic: until its last step, readers
//! and checkpoints get the state from before it. After a crash it is applied again from its start.

use super::{Applier, GroupState, flushed_trees};
use crate::extension::ApplyHooks;
use crate::types::{GroupId, StorageError};
use crate::{ApplyContext, StateMachine};
use quorate_storage::btree::{TreeKind, View};

/// Limits the memory of a large command that is applied in steps. Whenever the command has dirtied
/// 1/`SPILL_DIVISOR` of the cache, its changed B+tree leaves are written (spilled) to the store
/// file.
const SPILL_DIVISOR: u64 = 32;

/// A copy of a group's state from before a large command that is still being applied in steps.
/// Readers and checkpoints use this copy until the command's last step.
#[derive(Debug)]
pub(super) struct Unfinished<M: StateMachine> {
    view: M::View,
    trees: Vec<(TreeKind, View)>,
    /// Bytes of B+tree nodes that the command has dirtied since its changes were last written
    /// (spilled) to the store file.
    dirty_bytes: u64,
}

/// How an entry may be split into steps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Steps {
    /// Number of records that one step may change.
    pub budget: usize,
    /// Whether the entry is the first of its batch. A command that is split into steps must be
    /// alone in its batch, so it can begin only if this is true.
    pub is_first: bool,
}

/// The result of an attempt to apply an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Applied,
    /// The entry was a large command whose last step is now applied. No further entry may be
    /// applied in the same batch.
    AppliedLarge,
    /// The entry is a large command that is not yet fully applied. Either it needs more steps, or
    /// it has not begun because it must be the first entry of a batch.
    NotYet,
}

impl<M: StateMachine> GroupState<M> {
    /// Applies a command, or one step of a large command. Returns the progress and the command's
    /// reply. The reply is `None` if the progress is `NotYet`.
    pub(super) fn run_command(
        &mut self,
        command: M::Command,
        at: ApplyContext,
        steps: Option<Steps>,
    ) -> Result<(Progress, Option<M::Reply>), StorageError> {
        let budget = match steps {
            Some(Steps { budget, .. }) if self.unfinished.is_some() => budget,
            Some(Steps { budget, is_first })
                if M::Extension::is_large(&self.machine, &command, budget)? =>
            {
                if !is_first {
                    return Ok((Progress::NotYet, None));
                }
                let trees = flushed_trees(&mut self.machine)?;
                self.unfinished =
                    Some(Unfinished { view: self.machine.view(), trees, dirty_bytes: 0 });
                budget
            }
            _ => {
                assert!(self.unfinished.is_none(), "a large command continues in steps");
                return Ok((Progress::Applied, Some(self.machine.apply(command, at)?)));
            }
        };
        let reply = M::Extension::apply_step(&mut self.machine, command, at, budget)?;
        if reply.is_none() {
            return Ok((Progress::NotYet, None));
        }
        self.unfinished = None;
        Ok((Progress::AppliedLarge, reply))
    }

    /// Returns the state as of the applied index, for readers.
    pub(super) fn view(&self) -> M::View {
        self.unfinished.as_ref().map_or_else(|| self.machine.view(), |before| before.view.clone())
    }

    /// Returns the trees that a checkpoint must write. In the middle of a command that is applied
    /// in steps, these are the trees from before that command.
    pub(super) fn checkpoint_trees(&mut self) -> Result<Vec<(TreeKind, View)>, StorageError> {
        let Some(before) = &self.unfinished else { return flushed_trees(&mut self.machine) };
        Ok(before.trees.iter().map(|(kind, view)| (*kind, view.renewed())).collect())
    }
}

impl<M: StateMachine> Applier<M> {
    /// Returns whether the group is in the middle of a large command.
    pub fn has_unfinished_command(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|state| state.unfinished.is_some())
    }

    /// Returns whether any group is in the middle of a large command.
    pub(super) fn has_unfinished_commands(&self) -> bool {
        self.unfinished.iter().any(|group| self.has_unfinished_command(*group))
    }

    /// Runs after a step of a large command that needs more steps. Counts the bytes that the step
    /// has dirtied, and writes the changed leaves to the store file once enough have accumulated.
    /// `dirty` is the store's count of dirty bytes before the step.
    pub(super) fn end_step(&mut self, group: GroupId, dirty: u64) -> Result<(), StorageError> {
        self.unfinished.insert(group);
        let may_spill = self.running.is_none() && !self.is_short_of_space();
        let state = self.groups.get_mut(&group).expect("the group is loaded");
        let before = state.unfinished.as_mut().expect("the command is unfinished");
        before.dirty_bytes += self.store.sizes().dirty_bytes.saturating_sub(dirty);
        if may_spill && before.dirty_bytes >= self.cache_bytes_max / SPILL_DIVISOR {
            before.dirty_bytes = 0;
            state.machine.trees().into_iter().try_for_each(|tree| tree.spill())?;
        }
        self.store.enforce_cache_limit();
        Ok(())
    }
}
