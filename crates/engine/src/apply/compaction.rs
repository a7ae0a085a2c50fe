//! The steps of the state machines' background work: compaction, and the conversion of old data.

use super::loan::Loan;
use super::reports::Causes;
use super::{AppliedEntry, Applier, STEP_BYTES};
use crate::StateMachine;
use crate::extension::{ApplyHooks, Compaction};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, StorageError};
use quorate_raft::probes::probe;

/// A step of a lent group's compaction. It reads old pages, which often have to come from the disk.
#[derive(Debug)]
pub(crate) struct CompactionStep {
    pub before: Compaction,
    /// Whether the step ends before a page that is not in memory, and whether it thus did nothing.
    pub avoids_disk: bool,
    pub is_stalled: bool,
    /// The step ends early once it has dirtied this much, so that a checkpoint can run.
    dirtied_bytes_max: u64,
    dirtied_bytes: u64,
    /// Whether more work remains.
    result: Result<bool, StorageError>,
}

impl CompactionStep {
    /// Examines up to `budget` records, in parts of `part_max`.
    pub fn run<M: StateMachine>(&mut self, loan: &mut Loan<M>, mut budget: usize, part_max: usize) {
        let machine = &mut loan.state.machine;
        M::Extension::on_cluster_version(machine, loan.version);
        if self.avoids_disk {
            budget = M::Extension::warm_records(machine, budget);
            self.is_stalled = budget == 0;
            if self.is_stalled {
                return probe("apply/compaction-waits-for-page");
            }
        }
        let dirty_before = loan.store.sizes().dirty_bytes;
        loop {
            let part = budget.min(part_max);
            budget -= part;
            self.result = M::Extension::compact_step(machine, part);
            self.dirtied_bytes = loan.store.sizes().dirty_bytes.saturating_sub(dirty_before);
            let is_pending = self.result.is_ok() && M::Extension::compaction(machine).is_pending();
            if !is_pending || budget == 0 || self.dirtied_bytes >= self.dirtied_bytes_max {
                return;
            }
        }
    }
}

impl<M: StateMachine> Applier<M> {
    /// Runs one step of the group's background compaction. Returns whether more work remains, and
    /// the replies that were waiting for the compaction.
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
        let Some(loan) = self.take_out(group, None)? else {
            self.compacting.remove(&group);
            return Ok(None);
        };
        let dirtied_bytes_max =
            self.background_bytes_max().saturating_sub(self.dirtied.background_bytes());
        let before = M::Extension::compaction(&loan.state.machine);
        let step = CompactionStep {
            before,
            avoids_disk: false,
            is_stalled: false,
            dirtied_bytes_max,
            dirtied_bytes: 0,
            result: Ok(true),
        };
        Ok(Some((loan, step)))
    }

    /// Takes back the loan, and returns what `compact_step` does.
    pub(crate) fn end_compaction_step(
        &mut self,
        Loan { mut state, version, .. }: Loan<M>,
        CompactionStep { before, dirtied_bytes, result, .. }: CompactionStep,
    ) -> Result<(bool, Vec<AppliedEntry<M>>), StorageError> {
        let group = state.group;
        let applied = state.meta.applied;
        let is_compacted = result.is_ok() && !M::Extension::compaction(&state.machine).is_pending();
        let answered = if is_compacted { std::mem::take(&mut state.deferred) } else { Vec::new() };
        self.put_back(state);
        let Some(more) = self.guard(group, applied, result)? else { return Ok((true, answered)) };

        // A new cluster version may have given the group data to convert.
        if !more && version == self.root.version {
            self.awaited.remove(&group);
            self.compacting.remove(&group);
        }

        let background_steps = u64::from(before.is_pending() || before.is_converting);
        let dirty = self.store.sizes().dirty_bytes.saturating_sub(dirtied_bytes);
        self.count_background_step(background_steps, dirty, |by| &mut by.compaction);
        Ok((more, answered))
    }

    /// Returns the progress of the group's background compaction.
    pub fn compaction(&self, group: GroupId) -> Compaction {
        self.machine(group).map(M::Extension::compaction).unwrap_or_default()
    }

    /// Accounts for one step of compaction or defragmentation, and requests a checkpoint once such
    /// steps have dirtied enough pages. `dirty` is the store's count of dirty bytes before the
    /// step.
    ///
    /// Frequent checkpoints let later steps reuse the pages that earlier steps freed. With a single
    /// checkpoint at the end, the file would grow by the size of all changed pages. The extra
    /// checkpoints write no more data in total, because this work changes each page only once.
    pub(super) fn count_background_step(
        &mut self,
        background_steps: u64,
        dirty: u64,
        cause: fn(&mut Causes) -> &mut u64,
    ) {
        self.pending_background_steps += background_steps;
        self.store.enforce_cache_limit();
        *cause(&mut self.dirtied) += self.store.sizes().dirty_bytes.saturating_sub(dirty);
        self.checkpoint_wanted |= self.is_background_work_ahead();
    }

    /// Returns whether a client is waiting for a compaction to finish.
    pub(crate) fn is_compaction_awaited(&self) -> bool {
        self.awaited
            .iter()
            .filter_map(|group| self.groups.get(group))
            .any(|state| !state.deferred.is_empty())
    }

    pub(super) fn is_background_work_ahead(&self) -> bool {
        self.dirtied.background_bytes() >= self.background_bytes_max().max(1)
    }

    pub(super) fn background_bytes_max(&self) -> u64 {
        match self.is_checkpoint_postponed() {
            // A checkpoint is waiting for disk space, and more compaction is the only way to make
            // it smaller. So let compaction continue until its dirty pages fill the cache.
            true => self.cache_bytes_max,
            false => (self.cache_bytes_max / 8).min((self.free_bytes / 8).max(STEP_BYTES)),
        }
    }

    /// Returns the groups whose background compaction should run a step. The result is empty while
    /// compaction is paused until a checkpoint has written the pages that are already dirty, or
    /// until the root group is repaired.
    pub fn compacting(&self) -> impl Iterator<Item = GroupId> + '_ {
        let waits = self.is_overfull() || self.is_background_work_ahead() || self.is_frozen();
        self.compacting.iter().copied().filter(move |group| !waits && self.may_compact(*group))
    }

    fn may_compact(&self, group: GroupId) -> bool {
        let Some(state) = self.groups.get(&group) else { return true };
        // Converting old data to a newer format is optional, so skip it while the disk is short of
        // space. The conversion needs more space before it frees any, and nothing waits for it.
        let is_optional = || {
            let compaction = M::Extension::compaction(&state.machine);
            compaction.is_converting && !compaction.is_pending() && state.deferred.is_empty()
        };
        state.unfinished.is_none() && !(self.is_short_of_space() && is_optional())
    }

    /// Raises the store's format to match the cluster version that this member has applied.
    /// `before` is the previous cluster version. If the version has risen, also schedules a
    /// compaction step for every group, so that the group can begin to convert its data to the new
    /// format.
    pub(super) fn follow_version(&mut self, before: ClusterVersion) {
        self.prepare_version(self.root.version);
        if self.root.version > before {
            self.compacting
                .extend(self.groups.keys().chain(&self.lent).chain(&self.eviction.evicted));
        }
    }
}
