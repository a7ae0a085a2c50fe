//! Applies a large command, such as the deletion of millions of keys, in steps.
//!
//! Other groups run between the steps, and the changed leaves are spilled to the store file, so the
//! command needs no more memory than the cache. It is still atomic: until its last step, readers
//! and checkpoints get the state from before it. After a crash it is applied again from its start.
//! A command batch that would fill the cache is applied in the same way, one command per step.
//!
//! If the disk has no space for the changed leaves and they outgrow the cache, the command waits.

use super::{Applier, BatchBuilder, GroupState, Membership, flushed_trees};
use crate::codec::command_batch;
use crate::extension::ApplyHooks;
use crate::types::{Entry, GroupId, StorageError};
use crate::{ApplyContext, StateMachine};
use quorate_raft::probes::probe;
use quorate_storage::btree::{TreeKind, View};

/// Limits the memory of a large command that is applied in steps. Whenever the command has dirtied
/// 1/`SPILL_DIVISOR` of the cache, its changed B+tree leaves are written (spilled) to the store
/// file.
const SPILL_DIVISOR: u64 = 32;
/// Bytes by which a large command that cannot spill may exceed the cache before it waits. A deletion
/// that is meant to free a full disk can then finish even with a small cache.
const UNSPILLED_BYTES_MAX: u64 = 16 << 20;
/// Bytes of results that a batch may hold for each record of a step's budget.
const HELD_BYTES_PER_RECORD: usize = 4 << 10;
/// The budget of a step where the caller has given none.
const STEP_RECORDS: usize = 512;

/// A copy of a group's state from before a large command that is still being applied in steps.
/// Readers and checkpoints use this copy until the command's last step.
#[derive(Debug)]
pub(super) struct Unfinished<M: StateMachine> {
    view: M::View,
    trees: Vec<(TreeKind, View)>,
    /// Bytes of B+tree nodes that the command has dirtied since its changes were last written
    /// (spilled) to the store file.
    dirty_bytes: u64,
    /// Whether the command must not continue until its changes have been spilled.
    awaits_space: bool,
    /// How many commands of a command batch are applied, and their results.
    commands: usize,
    results: BatchBuilder<M>,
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
    /// it has not begun because it must be the first entry of a batch. Any command must be that after
    /// a change of the cluster's state.
    NotYet,
    /// The entry changes the cluster's state, which the caller has not given.
    NeedsMembership,
}

impl Progress {
    pub fn is_applied(self) -> bool {
        matches!(self, Progress::Applied | Progress::AppliedLarge)
    }
}

impl<M: StateMachine> BatchBuilder<M> {
    /// Returns whether the results so far take so much memory that they must be published first.
    pub(super) fn is_full(&self, budget: Option<usize>) -> bool {
        self.held_bytes >= budget.unwrap_or(STEP_RECORDS).saturating_mul(HELD_BYTES_PER_RECORD)
    }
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
                self.begin_steps()?;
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

    /// Applies all commands of an entry, or the next of them if the entry is large.
    pub(super) fn run_command_batch(
        &mut self,
        entry: &Entry,
        origin: u64,
        batch: &mut BatchBuilder<M>,
        steps: Option<Steps>,
    ) -> Result<Progress, StorageError> {
        let count = command_batch::count(&entry.data);
        if let Some(Steps { budget, is_first }) = steps
            && self.unfinished.is_none()
        {
            let is_large = M::Extension::is_large_command_batch(&self.machine, count, budget);
            if batch.root_changed || is_large && !is_first {
                return Ok(Progress::NotYet);
            }
            if is_large {
                probe("apply/command-batch-applied-in-steps");
                self.begin_steps()?;
            }
        }

        let Some(mut unfinished) = self.unfinished.take() else {
            return self.apply_commands(entry, 0..count, origin, batch).map(|()| Progress::Applied);
        };

        let next = unfinished.commands;
        self.apply_commands(entry, next..next + 1, origin, &mut unfinished.results)?;
        unfinished.commands += 1;
        if unfinished.commands < count {
            self.unfinished = Some(unfinished);
            return Ok(Progress::NotYet);
        }

        *batch = unfinished.results;
        Ok(Progress::AppliedLarge)
    }

    fn begin_steps(&mut self) -> Result<(), StorageError> {
        self.unfinished = Some(Box::new(Unfinished {
            trees: flushed_trees(&mut self.machine)?,
            view: self.machine.view(),
            dirty_bytes: 0,
            awaits_space: false,
            commands: 0,
            results: BatchBuilder::new(Default::default()),
        }));
        Ok(())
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
    pub(crate) fn has_unfinished_commands(&self) -> bool {
        self.unfinished.iter().any(|group| self.has_unfinished_command(*group))
    }

    /// Runs after a step of a large command that needs more steps. Counts the bytes that the step
    /// has dirtied, and writes the changed leaves to the store file once enough have accumulated.
    /// `dirty` is the store's count of dirty bytes before the step.
    pub(super) fn end_step(&mut self, group: GroupId, dirty: u64) -> Result<(), StorageError> {
        self.unfinished.insert(group);
        let mut state = self.groups.remove(&group).expect("the group is loaded");
        let spilled = self.spill(&mut state, dirty);
        self.groups.insert(group, state);
        spilled
    }

    /// Returns whether the group's large command is waiting for disk space.
    pub(crate) fn awaits_space(&self, group: GroupId) -> bool {
        self.unfinished.contains(&group)
            && self
                .groups
                .get(&group)
                .and_then(|state| state.unfinished.as_ref())
                .is_some_and(|unfinished| unfinished.awaits_space)
    }

    /// Tries again to spill the commands for which a checkpoint or a lack of disk space has prevented that.
    pub(crate) fn retry_spills(&mut self) -> Result<(), StorageError> {
        let waiting: Vec<_> = self
            .unfinished
            .iter()
            .copied()
            .filter(|group| self.has_unfinished_command(*group))
            .collect();
        waiting.into_iter().try_for_each(|group| self.end_step(group, u64::MAX))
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
        loop {
            let dirty = self.store.sizes().dirty_bytes;
            if state.apply_entry(entry, origin, root.as_deref_mut(), &mut ignored, steps)?
                != Progress::NotYet
            {
                return Ok(());
            }
            self.spill(state, dirty)?;
        }
    }

    fn spill(&self, state: &mut GroupState<M>, dirty: u64) -> Result<(), StorageError> {
        let before = state.unfinished.as_mut().expect("the command is unfinished");
        before.dirty_bytes += self.store.sizes().dirty_bytes.saturating_sub(dirty);

        // On a nearly full disk, leave the space to checkpoints for as long as memory allows.
        let bytes_max = self.cache_bytes_max.saturating_add(UNSPILLED_BYTES_MAX);
        let due =
            if self.is_short_of_space() { bytes_max } else { self.cache_bytes_max / SPILL_DIVISOR };
        if self.running.is_none() && before.dirty_bytes >= due {
            let mut has_space = true;
            for tree in state.machine.trees() {
                has_space &= tree.try_spill()?;
            }
            if has_space {
                before.dirty_bytes = 0;
            }
            before.awaits_space = before.dirty_bytes >= bytes_max;
        }

        self.store.enforce_cache_limit();
        Ok(())
    }
}
