//! Runs the steps of the groups that `compactions` lists.

use super::Applier;
use crate::StateMachine;
use crate::apply::loan::{CompactionStep, Loan};
use crate::apply::reports::Causes;
use crate::apply::{AppliedEntry, compactions};
use crate::extension::{ApplyHooks, Compaction};
use crate::types::{GroupId, StorageError};

impl<M: StateMachine> Applier<M> {
    /// Returns the progress of the group's background compaction.
    pub fn compaction(&self, group: GroupId) -> Compaction {
        self.machine(group).map(M::Extension::compaction).unwrap_or_default()
    }

    /// Returns whether a client is waiting for a compaction to finish.
    pub(crate) fn is_compaction_awaited(&self) -> bool {
        let mut states = self.compactions.awaited().filter_map(|group| self.groups.loaded(group));
        states.any(|state| !state.deferred.is_empty())
    }

    /// Returns the groups whose background compaction should run a step. The result is empty while
    /// compaction is paused until a checkpoint has written the pages that are already dirty, or
    /// until the root group is repaired.
    pub fn compacting(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.compactions.pending().filter(|group| self.may_compact(*group))
    }

    fn may_compact(&self, group: GroupId) -> bool {
        let facts = self.facts();
        let awaits_checkpoint = self.checkpoints.is_overfull(&facts)
            || self.checkpoints.is_background_work_ahead(&facts);
        if awaits_checkpoint || self.is_frozen() {
            return false;
        }

        let Some(state) = self.groups.loaded(group) else { return true };
        let progress = M::Extension::compaction(&state.machine);
        !state.has_unfinished_command()
            && !compactions::awaits_space(&facts, progress, !state.deferred.is_empty())
    }

    /// Runs one step of the group's background compaction. Returns whether more work remains, and
    /// the replies that were waiting for the compaction.
    #[cfg(any(test, feature = "inside"))]
    pub fn compact_step(
        &mut self,
        group: GroupId,
        budget: usize,
    ) -> Result<(bool, Vec<AppliedEntry<M>>), StorageError> {
        let Some((mut loan, mut step)) = self.lend_to_compact(group)? else {
            return Ok((false, Vec::new()));
        };
        step.run(&mut loan, budget, budget);
        self.end_compaction_step(loan, step)
    }

    /// Begins a step. Returns `None` if the group no longer exists or is quarantined.
    pub(crate) fn lend_to_compact(
        &mut self,
        group: GroupId,
    ) -> Result<Option<(Loan<M>, CompactionStep)>, StorageError> {
        let Some(loan) = self.lend_to_change(group)? else {
            self.compactions.suspend(group);
            return Ok(None);
        };

        let dirtied_bytes = self.checkpoints.dirtied().background_bytes();
        let dirtied_bytes_max = self.facts().background_bytes_max().saturating_sub(dirtied_bytes);
        let step =
            CompactionStep::new(M::Extension::compaction(&loan.state.machine), dirtied_bytes_max);
        Ok(Some((loan, step)))
    }

    /// Takes back the loan. Returns whether more work remains, and the replies that were waiting.
    pub(crate) fn end_compaction_step(
        &mut self,
        mut loan: Loan<M>,
        CompactionStep { before, dirtied_bytes, result, .. }: CompactionStep,
    ) -> Result<(bool, Vec<AppliedEntry<M>>), StorageError> {
        let Loan { ref mut state, version, .. } = loan;
        let group = state.group;
        let applied = state.meta.applied;
        let is_compacted = result.is_ok() && !M::Extension::compaction(&state.machine).is_pending();
        let answered = if is_compacted { std::mem::take(&mut state.deferred) } else { Vec::new() };
        let Some(more) = self.take_back(loan, applied, result)? else {
            return Ok((true, answered));
        };

        // A new cluster version may have given the group data to convert.
        if !more && version == self.root.version {
            self.compactions.end(group);
        }

        let compaction = dirtied_bytes.min(self.store.sizes().dirty_bytes);
        self.store.enforce_cache_limit();
        self.checkpoints
            .count_background_steps(u64::from(before.is_pending() || before.is_converting));
        self.checkpoints.count_dirtied(&self.facts(), Causes { compaction, ..Causes::default() });
        Ok((more, answered))
    }
}
