//! The part of a step that runs without the apply worker's lock (see `sharing`).

use crate::StateMachine;
use crate::apply::compaction::CompactionStep;
use crate::apply::defragment::Relocation;
use crate::apply::eviction::Load;
use crate::apply::loan::Loan;
use crate::apply::pins::{Parts, PinnedState};
use crate::multiraft::output::ApplyJob;
use crate::types::callback::Callback;
use crate::types::{GroupId, LogIndex, NodeId, StorageError};

/// Work on one group, together with all that it needs.
#[doc(hidden)]
#[derive(Debug)]
pub struct LentJob<M: StateMachine> {
    /// Boxed, because it is large and moved often.
    pub(super) work: Box<Work<M>>,
    /// Tells the job from a later one of its group (`hangs`).
    pub(super) ticket: u64,
}

/// The peer or the backup that waits for a pinned state.
#[derive(Debug)]
pub(super) enum Recipient {
    Peer(NodeId),
    Backup(Callback<Option<PinnedState>>),
}

#[derive(Debug)]
pub(super) enum Work<M: StateMachine> {
    // At most `count` of the job's entries are applied.
    Entries { loan: Loan<M>, job: ApplyJob, count: usize, ends_time_slice: bool },
    Compaction { loan: Loan<M>, step: CompactionStep, budget: usize, part_max: usize },
    Relocation { loan: Loan<M>, step: Relocation },
    Flush { loan: Loan<M>, result: Result<(), StorageError> },
    Sync { loan: Loan<M>, result: Result<(), StorageError> },
    Pin { loan: Loan<M>, recipient: Option<Recipient>, parts: Option<Result<Parts, StorageError>> },
    Load(Box<Load<M>>),
}

impl<M: StateMachine> Work<M> {
    /// Returns the group's state, or else what will open it.
    fn loan(&self) -> Result<&Loan<M>, &Load<M>> {
        match self {
            Work::Entries { loan, .. }
            | Work::Compaction { loan, .. }
            | Work::Flush { loan, .. }
            | Work::Sync { loan, .. }
            | Work::Pin { loan, .. }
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
}

impl<M: StateMachine> LentJob<M> {
    pub fn run(&mut self) {
        match &mut *self.work {
            Work::Entries { loan, job, count, .. } => loan.apply(&job.entries[..*count]),
            Work::Compaction { loan, step, budget, part_max } => step.run(loan, *budget, *part_max),
            Work::Relocation { loan, step } => step.run(loan),
            Work::Flush { loan, result } => *result = loan.flush(),
            Work::Sync { loan, result } => *result = loan.sync(),
            Work::Pin { loan, parts, .. } => *parts = Some(loan.pin()),
            Work::Load(load) => load.run(),
        }
    }

    pub fn group(&self) -> GroupId {
        self.work.group()
    }

    pub fn applied(&self) -> LogIndex {
        self.work.applied()
    }

    pub(crate) fn is_sync(&self) -> bool {
        matches!(*self.work, Work::Sync { .. })
    }

    /// Returns whether the job opens, syncs or pins a state machine, which may take long.
    pub(crate) fn may_block(&self) -> bool {
        matches!(*self.work, Work::Sync { .. } | Work::Pin { .. })
            || self.work.loan().map_or(true, Loan::has_cluster_state)
    }

    pub fn applies_entries(&self) -> bool {
        matches!(*self.work, Work::Entries { .. })
    }

    #[cfg(feature = "inside")]
    pub fn is_compaction(&self) -> bool {
        matches!(*self.work, Work::Compaction { .. })
    }

    #[cfg(feature = "inside")]
    pub fn machine(&self) -> Option<&M> {
        self.work.loan().ok().map(Loan::machine)
    }

    #[cfg(feature = "inside")]
    pub fn view(&self) -> Option<M::View> {
        self.work.loan().ok().map(Loan::view)
    }
}
