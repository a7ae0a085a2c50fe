//! Delays a checkpoint until the WAL and the application's own stores have been synced.
//!
//! A checkpoint promises that they all have the entries that it covers. It is therefore frozen first,
//! and written afterwards. They may be ahead of it, so all groups keep applying meanwhile, and each
//! pauses only for the sync of its own store.

use crate::types::GroupId;
use quorate_storage::btree::CheckpointJob;
use std::collections::BTreeSet;

/// What the core tells the apply worker about the WAL (`core::early_apply`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalNews {
    /// It may lack entries of the jobs that follow.
    Behind,
    /// It has all entries of the checkpoint that is waiting, but may lack later ones.
    HasCheckpoint,
    /// It has all entries so far.
    CaughtUp,
}

/// What an application's state machine does for a checkpoint. Either may hang, so it happens in a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saving {
    /// Before the checkpoint begins, it writes its state to its trees.
    Flush,
    /// Afterwards, it makes its own store durable.
    Sync,
}

#[derive(Debug, Default)]
pub(crate) struct Syncs {
    /// The groups to flush before the next checkpoint.
    unflushed: BTreeSet<GroupId>,
    /// The groups that the running checkpoint waits for.
    unsynced: BTreeSet<GroupId>,
    job: Option<Box<CheckpointJob>>,
    /// Whether the WAL may lack entries that have been applied.
    may_be_ahead_of_wal: bool,
    awaits_wal: bool,
}

impl Syncs {
    fn groups(&mut self, saving: Saving) -> &mut BTreeSet<GroupId> {
        match saving {
            Saving::Flush => &mut self.unflushed,
            Saving::Sync => &mut self.unsynced,
        }
    }

    pub fn require(&mut self, saving: Saving, group: GroupId) {
        self.groups(saving).insert(group);
    }

    pub fn dismiss(&mut self, saving: Saving, group: GroupId) {
        self.groups(saving).remove(&group);
    }

    pub(super) fn forget_unflushed(&mut self) {
        self.unflushed.clear();
    }

    pub fn unflushed(&self) -> impl Iterator<Item = GroupId> {
        self.unflushed.iter().copied()
    }

    pub fn unsynced(&self) -> impl Iterator<Item = GroupId> {
        self.unsynced.iter().copied()
    }

    pub fn awaits(&self, group: GroupId) -> bool {
        self.unsynced.contains(&group)
    }

    /// Keeps the job of the checkpoint that has just begun, until `take_job` returns it. Returns whether the
    /// core must be asked for news of the WAL.
    pub fn delay(&mut self, job: CheckpointJob) -> bool {
        self.job = Some(Box::new(job));
        self.awaits_wal = self.may_be_ahead_of_wal;
        self.awaits_wal
    }

    pub fn follow_wal(&mut self, news: WalNews) {
        self.may_be_ahead_of_wal = news != WalNews::CaughtUp;
        self.awaits_wal &= news == WalNews::Behind;
    }

    pub fn may_be_ahead_of_wal(&self) -> bool {
        self.may_be_ahead_of_wal
    }

    /// Returns the job once it waits for nothing.
    pub fn take_job(&mut self) -> Option<Box<CheckpointJob>> {
        self.job.take_if(|_| self.unsynced.is_empty() && !self.awaits_wal)
    }

    /// Takes the trees out of a job that waits for a store. Returns whether there was one.
    pub(super) fn cancel(&mut self) -> bool {
        let Some(job) = self.job.take_if(|_| !self.unsynced.is_empty()) else { return false };
        self.unsynced.clear();
        self.job = Some(Box::new(job.without_trees()));
        true
    }
}
