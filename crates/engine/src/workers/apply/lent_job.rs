//! The part of a step that runs without the apply worker's lock (see `sharing`).

use crate::StateMachine;
use crate::apply::compaction::CompactionStep;
use crate::apply::defragment::Relocation;
use crate::apply::eviction::Load;
use crate::apply::loan::Loan;
use crate::multiraft::output::ApplyJob;
use crate::types::{GroupId, LogIndex, StorageError};

/// Work on one group, together with all that it needs.
#[doc(hidden)]
#[derive(Debug)]
pub struct LentJob<M: StateMachine>(pub(super) Work<M>);

#[derive(Debug)]
pub(super) enum Work<M: StateMachine> {
    // At most `count` of the job's entries are applied.
    Entries { loan: Loan<M>, job: ApplyJob, count: usize, ends_time_slice: bool },
    Compaction { loan: Loan<M>, step: CompactionStep, budget: usize, part_max: usize },
    Relocation { loan: Loan<M>, step: Relocation },
    Sync { loan: Loan<M>, result: Result<(), StorageError> },
    Load(Box<Load<M>>),
}

impl<M: StateMachine> LentJob<M> {
    pub fn run(&mut self) {
        match &mut self.0 {
            Work::Entries { loan, job, count, .. } => loan.apply(&job.entries[..*count]),
            Work::Compaction { loan, step, budget, part_max } => step.run(loan, *budget, *part_max),
            Work::Relocation { loan, step } => step.run(loan),
            Work::Sync { loan, result } => *result = loan.sync(),
            Work::Load(load) => load.run(),
        }
    }

    /// Returns the group's state, or else what will open it.
    fn loan(&self) -> Result<&Loan<M>, &Load<M>> {
        match &self.0 {
            Work::Entries { loan, .. }
            | Work::Compaction { loan, .. }
            | Work::Sync { loan, .. }
            | Work::Relocation { loan, .. } => Ok(loan),
            Work::Load(load) => Err(load),
        }
    }

    pub fn group(&self) -> GroupId {
        self.loan().map_or_else(|load| load.group, Loan::group)
    }

    pub fn applied(&self) -> LogIndex {
        self.loan().map_or_else(|load| &load.meta, Loan::meta).applied
    }

    pub(crate) fn is_sync(&self) -> bool {
        matches!(self.0, Work::Sync { .. })
    }

    /// Returns whether the job opens or syncs a state machine, which may take long.
    pub(crate) fn may_block(&self) -> bool {
        self.is_sync() || self.loan().map_or(true, Loan::has_cluster_state)
    }

    pub fn applies_entries(&self) -> bool {
        matches!(self.0, Work::Entries { .. })
    }

    #[cfg(feature = "inside")]
    pub fn is_compaction(&self) -> bool {
        matches!(self.0, Work::Compaction { .. })
    }

    #[cfg(feature = "inside")]
    pub fn machine(&self) -> Option<&M> {
        self.loan().ok().map(Loan::machine)
    }

    #[cfg(feature = "inside")]
    pub fn view(&self) -> Option<M::View> {
        self.loan().ok().map(Loan::view)
    }
}
