//! Holds a checkpoint back until the WAL and the application's own stores have been synced.
//!
//! A checkpoint promises that they all have the entries that it covers. It is therefore frozen first,
//! and written afterwards. They may be ahead of it, so all groups keep applying meanwhile, and each
//! pauses only for the sync of its own store.

use super::loan::Loan;
use super::{Applier, GroupState};
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::types::{GroupId, StorageError};
use quorate_storage::btree::CheckpointJob;
use std::collections::BTreeSet;

/// What the core tells the apply worker about the WAL (`core::early_apply`).
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalNews {
    /// It may lack entries of the jobs that follow.
    Behind,
    /// It has all entries of the checkpoint that is waiting, but may lack later ones.
    HasCheckpoint,
    /// It has all entries so far.
    CaughtUp,
}

#[derive(Debug, Default)]
pub(super) struct Syncs {
    /// The groups that the running checkpoint waits for.
    pub groups: BTreeSet<GroupId>,
    pub job: Option<Box<CheckpointJob>>,
    /// Whether the WAL may lack entries that have been applied.
    may_be_ahead_of_wal: bool,
    awaits_wal: bool,
}

impl<M: StateMachine> GroupState<M> {
    /// Returns whether the application's own store has commits that are not durable.
    pub(super) fn needs_sync(&mut self) -> bool {
        self.machine.backing().is_some_and(|backing| backing.needs_sync())
    }
}

impl<M: StateMachine> Loan<M> {
    pub fn sync(&mut self) -> Result<(), StorageError> {
        M::Extension::sync(&mut self.state.machine)
    }
}

impl<M: StateMachine> Applier<M> {
    /// Keeps the job of the checkpoint that has just begun, until its stores are synced.
    pub(crate) fn await_syncs(&mut self, job: CheckpointJob) {
        self.syncs.job = Some(Box::new(job));
    }

    /// Makes that checkpoint wait for the WAL too, if necessary. Returns whether the core must be asked.
    pub(crate) fn await_wal(&mut self) -> bool {
        self.syncs.awaits_wal = self.syncs.may_be_ahead_of_wal;
        self.syncs.awaits_wal
    }

    pub(crate) fn follow_wal(&mut self, news: WalNews) {
        self.syncs.may_be_ahead_of_wal = news != WalNews::CaughtUp;
        self.syncs.awaits_wal &= news == WalNews::Behind;
    }

    pub(crate) fn may_be_ahead_of_wal(&self) -> bool {
        self.syncs.may_be_ahead_of_wal
    }

    pub(crate) fn take_synced_checkpoint(&mut self) -> Option<Box<CheckpointJob>> {
        self.syncs.job.take_if(|_| self.syncs.groups.is_empty() && !self.syncs.awaits_wal)
    }

    pub(crate) fn unsynced(&self) -> impl Iterator<Item = GroupId> {
        self.syncs.groups.iter().copied()
    }

    pub(crate) fn lend_to_sync(&mut self, group: GroupId) -> Loan<M> {
        self.new_loan(group, None).expect("a group stays until it is synced")
    }

    pub(crate) fn end_sync(
        &mut self,
        loan: Loan<M>,
        result: Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let group = loan.group();
        let applied = loan.meta().applied;
        self.put_back(loan.state);

        // The quarantine cancels the checkpoint only while that still waits for the group.
        self.guard(group, applied, result)?;
        self.syncs.groups.remove(&group);
        Ok(())
    }

    /// Syncs the group now if the checkpoint waits for it. Call this before its machine is dropped.
    pub(super) fn sync_if_awaited(&mut self, group: GroupId) -> Result<(), StorageError> {
        if self.syncs.groups.contains(&group) {
            let synced =
                M::Extension::sync(self.machine_mut(group).expect("the group is not lent"));
            match self.failure_in(group, &synced) {
                Some(_) => self.cancel_unsynced_checkpoint(),
                None => synced?,
            }
            self.syncs.groups.remove(&group);
        }
        Ok(())
    }
}
