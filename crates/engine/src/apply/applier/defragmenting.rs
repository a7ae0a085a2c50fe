//! Carries out the steps that `defragmentation` decides on.

use super::Applier;
use crate::StateMachine;
use crate::apply::defragmentation::{Checkpointing, Decision, Position, Relocation};
use crate::apply::groups::Group;
use crate::apply::loan::Loan;
use crate::apply::reports::{Causes, Defragmented};
use crate::extension::ApplyHooks;
use crate::types::{GroupId, StorageError};

impl<M: StateMachine> Applier<M> {
    /// Begins a requested defragmentation, replacing any automatic one. Returns false if a
    /// requested one is already running.
    pub fn defragment(&mut self) -> bool {
        if self.defragmentation.is_asked() {
            return false;
        }
        self.begin_defragmentation(true);
        true
    }

    pub(crate) fn defragment_if_worth_it(&mut self) {
        if self.defragmentation.is_worth_beginning(&self.facts()) {
            self.begin_defragmentation(false);
        }
    }

    fn begin_defragmentation(&mut self, asked: bool) {
        let loaded = self.groups.all_loaded();
        let targets = loaded.map(|it| (it.group, M::Extension::compaction(&it.machine).target));
        self.defragmentation.begin(&self.facts(), asked, targets.collect());
    }

    /// Returns whether a requested defragmentation is running.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_asked_to_defragment(&self) -> bool {
        self.defragmentation.is_asked()
    }

    /// Returns whether a defragmentation has begun and not yet ended.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_defragmenting(&self) -> bool {
        self.defragmentation.is_running()
    }

    /// Returns whether the store file needs defragmenting.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_too_long(&self) -> bool {
        self.defragmentation.is_too_long(&self.facts())
    }

    fn checkpointing(&self) -> Checkpointing {
        Checkpointing {
            finished: self.checkpoints.finished(),
            is_running: self.checkpoints.is_running(),
            is_wanted: self.checkpoints.is_wanted(),
            moved_bytes: self.checkpoints.dirtied().defragmentation,
        }
    }

    /// Returns whether the defragmentation waits for no checkpoint, compaction or large command.
    pub(crate) fn has_defragment_step(&self) -> bool {
        if !self.defragmentation.is_running() || self.is_frozen() {
            return false;
        }

        // In the middle of a large command, checkpoints write the group's trees from before it.
        if self.group_to_relocate().is_some_and(|group| self.has_unfinished_command(group)) {
            return false;
        }

        // The step would give up. Compactions may yet free enough space for the checkpoint.
        if self.space.is_checkpoint_postponed() {
            return self.compacting().next().is_none();
        }

        let has_reached = |group, target| {
            self.machine(group).is_none_or(|it| M::Extension::compaction(it).reached >= target)
        };
        self.defragmentation.has_step(&self.facts(), self.checkpointing(), has_reached)
    }

    /// Runs a step for which there is no `group_to_relocate`. The last one returns the result.
    pub(crate) fn advance_defragmentation(&mut self) -> Result<Option<Defragmented>, StorageError> {
        if !self.has_defragment_step() {
            return Ok(None);
        }
        self.groups.assert_none_is_lent();

        let facts = self.facts();
        match self.defragmentation.advance(&facts, self.checkpointing()) {
            Decision::Checkpoint => self.checkpoints.want(),
            Decision::Pack(offset) => self.store.pack(Some(offset)),
            Decision::MoveClusterState(offset) => {
                if !self.is_quarantined(GroupId::ROOT) {
                    let moved = self.root_tree.relocate(offset, b"", usize::MAX);
                    self.quarantines.unless_damaged(moved)?;
                }
                self.count_relocation(facts.sizes.dirty_bytes);
                self.checkpoints.want();
            }
            Decision::End(done) => {
                self.store.pack(None);
                return Ok(Some(done));
            }
        }
        Ok(None)
    }

    /// Returns the group whose pages the next step moves, if it moves any.
    pub(crate) fn group_to_relocate(&self) -> Option<GroupId> {
        let first = self.defragmentation.next_group()?;
        if self.space.is_checkpoint_postponed() {
            return None;
        }

        let has_pages = |state: &Group<M>| !matches!(state, Group::Lent | Group::Quarantined(_));
        self.groups.iter_from(first).find(|(_, state)| has_pages(state)).map(|(group, _)| group)
    }

    /// Begins a step in the `group_to_relocate`. Returns `None` if that turns out to be damaged.
    pub(crate) fn lend_to_relocate(
        &mut self,
        group: GroupId,
    ) -> Result<Option<(Loan<M>, Relocation)>, StorageError> {
        let Some(loan) = self.lend_to_change(group)? else { return Ok(None) };
        Ok(Some((loan, self.defragmentation.begin_relocation(&self.facts(), group))))
    }

    pub(crate) fn end_relocation(
        &mut self,
        loan: Loan<M>,
        next: Result<Option<Position>, StorageError>,
    ) -> Result<(), StorageError> {
        let group = loan.group();
        self.groups.put_back(loan.state);

        // A damaged page leaves the tree usable, so only the rest of the group's pages are skipped.
        let next = self.quarantines.unless_damaged(next)?.flatten();
        self.defragmentation.end_relocation(group, next);
        self.count_relocation(loan.dirty_before);
        Ok(())
    }

    fn count_relocation(&mut self, dirty_before: u64) {
        self.store.enforce_cache_limit();
        let facts = self.facts();
        let defragmentation = facts.sizes.dirty_bytes.saturating_sub(dirty_before);

        self.checkpoints.count_background_steps(1);
        self.checkpoints.count_dirtied(&facts, Causes { defragmentation, ..Causes::default() });
    }
}
