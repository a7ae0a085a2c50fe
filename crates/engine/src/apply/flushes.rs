//! Flushes an application's named groups just before a checkpoint, each in a loan of its own. The checkpoint
//! would do that under the apply worker's lock, where a `flush` that hangs would stop all groups.

use super::Applier;
use super::loan::Loan;
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::types::{GroupId, StorageError};

impl<M: StateMachine> Loan<M> {
    pub fn flush(&mut self) -> Result<(), StorageError> {
        M::Extension::flush_early(&mut self.state.machine)
    }
}

impl<M: StateMachine> Applier<M> {
    /// Notes that the group has applied entries.
    pub(super) fn note_unflushed(&mut self, group: GroupId) {
        if self.may_fail_alone(group) && !self.opener.has_own_stores() {
            self.unflushed.insert(group);
        }
    }

    pub(crate) fn group_to_flush(&self) -> Option<GroupId> {
        self.unflushed.iter().copied().find(|group| self.groups.contains_key(group))
    }

    pub(crate) fn lend_to_flush(&mut self, group: GroupId) -> Loan<M> {
        self.unflushed.remove(&group);
        self.new_loan(group, None).expect("a group to flush is loaded")
    }

    pub(crate) fn end_flush(
        &mut self,
        loan: Loan<M>,
        result: Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let group = loan.group();
        let applied = loan.meta().applied;
        self.put_back(loan.state);
        self.guard(group, applied, result).map(drop)
    }
}
