//! The part of a step that runs without the apply worker's lock (see `step`).

use super::background::{Background, LentStep};
use crate::StateMachine;
use crate::apply::PinnedState;
use crate::apply::checkpoints::Saving;
use crate::apply::loan::{BatchLoan, Load, Loan, PinnedParts};
use crate::multiraft::output::ApplyJob;
use crate::types::callback::Callback;
use crate::types::{GroupId, LogIndex, NodeId, StorageError};

/// Work on one group, together with all that it needs.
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
    Entries {
        loan: BatchLoan<M>,
        job: ApplyJob,
        count: usize,
        ends_time_slice: bool,
    },
    Background {
        loan: Loan<M>,
        kind: Background,
        step: Box<dyn LentStep<M>>,
    },
    Save {
        loan: Loan<M>,
        saving: Saving,
        result: Result<(), StorageError>,
    },
    Pin {
        loan: Loan<M>,
        recipient: Option<Recipient>,
        parts: Option<Result<PinnedParts, StorageError>>,
    },
    Load(Box<Load<M>>),
}

impl<M: StateMachine> Work<M> {
    /// Returns the group's state, or else what will open it.
    fn loan(&self) -> Result<&Loan<M>, &Load<M>> {
        match self {
            Work::Entries { loan, .. } => Ok(&loan.loan),
            Work::Background { loan, .. } | Work::Save { loan, .. } | Work::Pin { loan, .. } => {
                Ok(loan)
            }
            Work::Load(load) => Err(load),
        }
    }

    pub fn group(&self) -> GroupId {
        self.loan().map_or_else(|load| load.group, Loan::group)
    }

    pub fn applied(&self) -> LogIndex {
        self.loan().map_or_else(|load| &load.meta, Loan::meta).applied
    }

    pub fn is_sync(&self) -> bool {
        matches!(self, Work::Save { saving: Saving::Sync, .. })
    }
}

impl<M: StateMachine> LentJob<M> {
    pub fn run(&mut self) {
        match &mut *self.work {
            Work::Entries { loan, job, count, .. } => loan.apply(&job.entries[..*count]),
            Work::Background { loan, step, .. } => step.run(loan),
            Work::Save { loan, saving, result } => *result = loan.save(*saving),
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
        self.work.is_sync()
    }

    /// Returns whether the job opens, syncs or pins a state machine, which may take long.
    pub(crate) fn may_block(&self) -> bool {
        match &*self.work {
            Work::Entries { loan, .. } => loan.has_cluster_state(),
            Work::Background { .. } | Work::Save { .. } => self.is_sync(),
            Work::Pin { .. } | Work::Load(_) => true,
        }
    }

    pub fn applies_entries(&self) -> bool {
        matches!(*self.work, Work::Entries { .. })
    }

    pub fn background(&self) -> Option<Background> {
        match *self.work {
            Work::Background { kind, .. } => Some(kind),
            _ => None,
        }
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
