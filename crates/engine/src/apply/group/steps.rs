//! Applies a large command in steps, and shows the state from before it meanwhile (see `large_commands`).

use super::{GroupState, flushed_trees};
use crate::apply::BatchBuilder;
use crate::codec::command_batch;
use crate::extension::ApplyHooks;
use crate::types::{Entry, StorageError};
use crate::{ApplyContext, StateMachine};
use quorate_raft::probes::probe;
use quorate_storage::btree::{TreeKind, View};

/// Bytes of results that a batch may hold for each record of a step's budget.
const HELD_BYTES_PER_RECORD: usize = 4 << 10;
/// The budget of a step where the caller has given none.
pub(in crate::apply) const STEP_RECORDS: usize = 512;

/// A copy of a group's state from before a large command that is still being applied in steps.
/// Readers and checkpoints use this copy until the command's last step.
#[derive(Debug)]
pub(super) struct Unfinished<M: StateMachine> {
    view: M::View,
    trees: Vec<(TreeKind, View)>,
    /// How many commands of a command batch are applied, and their results.
    commands: usize,
    results: BatchBuilder<M>,
}

/// How an entry may be split into steps.
#[derive(Clone, Copy, Debug)]
pub(in crate::apply) struct Steps {
    /// Number of records that one step may change.
    pub budget: usize,
    /// Whether the entry is the first of its batch. A command that is split into steps must be
    /// alone in its batch, so it can begin only if this is true.
    pub is_first: bool,
}

/// The result of an attempt to apply an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::apply) enum Progress {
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
    pub(in crate::apply) fn is_full(&self, budget: Option<usize>) -> bool {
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
            commands: 0,
            results: BatchBuilder::new(Default::default()),
        }));
        Ok(())
    }

    /// Returns the state as of the applied index, for readers.
    pub fn view(&self) -> M::View {
        self.unfinished.as_ref().map_or_else(|| self.machine.view(), |before| before.view.clone())
    }

    /// Returns the trees that a checkpoint must write. In the middle of a command that is applied
    /// in steps, these are the trees from before that command.
    pub fn checkpoint_trees(&mut self) -> Result<Vec<(TreeKind, View)>, StorageError> {
        let Some(before) = &self.unfinished else { return flushed_trees(&mut self.machine) };
        Ok(before.trees.iter().map(|(kind, view)| (*kind, view.renewed())).collect())
    }
}
