//! Keeps an application's own state in step with the checkpoints.

use super::Applier;
use crate::StateMachine;
use crate::apply::checkpoints::Saving;
use crate::apply::loan::Loan;
use crate::apply::meta::GroupMeta;
use crate::extension::ApplyHooks;
use crate::types::{GroupId, LogIndex, StorageError};
use std::collections::BTreeSet;

impl<M: StateMachine> Applier<M> {
    pub(crate) fn group_to_flush(&self) -> Option<GroupId> {
        self.checkpoints.syncs.unflushed().find(|group| self.groups.loaded(*group).is_some())
    }

    pub(crate) fn lend_to_save(&mut self, saving: Saving, group: GroupId) -> Loan<M> {
        // A sync stays required until it has ended, because the checkpoint's job waits for it.
        if saving == Saving::Flush {
            self.checkpoints.syncs.dismiss(saving, group);
        }
        self.lend(group).expect("a group stays until it is saved")
    }

    pub(crate) fn end_saving(
        &mut self,
        saving: Saving,
        loan: Loan<M>,
        result: Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let group = loan.group();
        let applied = loan.meta().applied;

        // A quarantine cancels the checkpoint only while that still waits for the group.
        self.take_back(loan, applied, result)?;
        self.checkpoints.syncs.dismiss(saving, group);
        Ok(())
    }

    /// Syncs the group now if the checkpoint waits for it. Call this before its machine is dropped.
    pub(super) fn sync_if_awaited(&mut self, group: GroupId) -> Result<(), StorageError> {
        if self.checkpoints.syncs.awaits(group) {
            let synced =
                M::Extension::sync(self.machine_mut(group).expect("the group is not lent"));
            match self.quarantines.failure_in(group, &synced) {
                Some(_) => self.checkpoints.cancel_if_unsynced(),
                None => synced?,
            }
            self.checkpoints.syncs.dismiss(Saving::Sync, group);
        }
        Ok(())
    }

    /// Returns the last entry that a loaded group's state outside the trees had when it was opened.
    pub(crate) fn stored_index(&self, group: GroupId) -> LogIndex {
        self.machine(group).map_or(LogIndex::ZERO, M::Extension::stored_index)
    }

    pub(crate) fn needs_clean_up(&self) -> bool {
        self.opener.needs_clean_up()
    }

    /// Lets the opener delete the state that neither a replica nor a checkpoint refers to. Of the loaded
    /// groups, only the `visited` are considered.
    pub(super) fn delete_unused_records(
        &self,
        visited: &BTreeSet<GroupId>,
    ) -> Result<(), StorageError> {
        self.opener.retain(&|group| {
            let loaded = self.groups.loaded(group);
            if loaded.is_some() && !visited.contains(&group) || self.is_quarantined(group) {
                return None;
            }

            let (newest, older) = self.store.metas_of(group);
            let stored = newest.into_iter().chain(older);
            let stored = stored.map(|stored| GroupMeta::decode(&stored, self.store.path()).ok());
            let loaded = loaded.map(|state| Some(state.meta.clone()));
            let installed = stored.chain(loaded).map(|meta| Some(meta?.installed.0));
            let opened = self.opened_snapshots.get(&group).map(|(index, _)| Some(*index));
            installed.chain(opened).collect()
        })
    }

    /// Fails if the group's state includes entries after `last`, where its log ends. Other entries could
    /// get their indexes, and would then be skipped.
    pub(super) fn check_not_ahead(
        &self,
        group: GroupId,
        last: LogIndex,
    ) -> Result<(), StorageError> {
        let stored = self.stored_index(group);
        if stored <= last {
            return Ok(());
        }
        Err(StorageError::application(format!(
            "the store of group {:?} is ahead of the log: it reports index {stored}, but the log ends at \
             {last}. Its files come from another replica, or the WAL is an older copy. Put the original \
             files back, or replace this member",
            self.root.catalogue.name_of(group)
        )))
    }
}
