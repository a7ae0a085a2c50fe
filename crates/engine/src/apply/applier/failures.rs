//! Quarantines a named group whose state machine has failed, hangs or is to be replaced.

use super::Applier;
use crate::StateMachine;
use crate::apply::group::GroupState;
use crate::apply::groups::Group;
use crate::apply::meta::GroupMeta;
use crate::apply::opening::replica;
use crate::extension::ApplyHooks;
use crate::extension::opener::Source;
use crate::types::failure::{FailureKind, ReplicaFailure};
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;

impl<M: StateMachine> Applier<M> {
    /// Returns whether the state machines are an application's, which may fail or hang.
    pub(crate) fn runs_application(&self) -> bool {
        self.opener.may_block()
    }

    fn failure(
        &self,
        group: GroupId,
        index: LogIndex,
        kind: FailureKind,
        cause: String,
    ) -> ReplicaFailure {
        ReplicaFailure { group: self.root.catalogue.name_of(group), index, cause, kind }
    }

    /// Stops a replica whose readers have seen the state at `published`.
    pub(super) fn fail(&mut self, group: GroupId, published: LogIndex, failure: ReplicaFailure) {
        if !self.is_quarantined(group) {
            probe("repair/failed-replica-stopped");
            if let Some(machine) = self.quarantine(group, published, None) {
                self.opener.retire(group, machine);
            }
        }
        self.record_failure(group, failure);
    }

    /// Stops a replica that has no view for its readers. They get an empty one, which is never served.
    pub(super) fn fail_unopened(
        &mut self,
        group: GroupId,
        meta: &GroupMeta,
        failure: ReplicaFailure,
    ) -> Result<(), StorageError> {
        let empty = GroupMeta::default();
        let trees = self.empty_trees(group);
        let replica = replica(&self.root, &self.store, group, &empty, Source::Store);
        let placeholder = GroupState::new(group, self.opener.placeholder(replica, trees)?, empty);

        if let Some(machine) = self.quarantine(group, meta.applied, Some(placeholder)) {
            self.opener.retire(group, machine);
        }
        self.record_failure(group, failure);
        Ok(())
    }

    /// Like `fail_unopened`, for a running member, whose readers wait for a view.
    pub(super) fn fail_to_load(
        &mut self,
        group: GroupId,
        meta: &GroupMeta,
        failure: ReplicaFailure,
    ) -> Result<(), StorageError> {
        self.fail_unopened(group, meta, failure)?;
        self.opened.extend(self.placeholder_view(group).map(|view| (group, meta.applied, view)));
        Ok(())
    }

    fn record_failure(&mut self, group: GroupId, failure: ReplicaFailure) {
        self.opener.on_failure(group);
        let quarantined = self.groups.quarantined_mut(group).expect("the group is quarantined");
        quarantined.replay = None;
        self.quarantines.report_failure(group, &mut quarantined.quarantine, failure);

        // That checkpoint lists a new group, and is followed by closing the machine.
        if self.store.metas_of(group).0.is_none() || self.opener.needs_clean_up() {
            self.checkpoints.scope.add(group);
            self.checkpoints.want();
        }
    }

    /// Like `check_not_ahead`, at a start. A named group fails alone.
    pub(crate) fn fail_if_ahead(
        &mut self,
        group: GroupId,
        last: LogIndex,
    ) -> Result<(), StorageError> {
        match self.check_not_ahead(group, last) {
            Err(error) if self.quarantines.may_fail_alone(group) => {
                self.fail_offline(group, error.to_string())
            }
            checked => checked,
        }
    }

    /// Stops a replica of a member that has not begun to run.
    pub(crate) fn fail_offline(
        &mut self,
        group: GroupId,
        cause: String,
    ) -> Result<(), StorageError> {
        self.fail_offline_as(FailureKind::Error, group, cause)
    }

    /// Stops the replica of a group that a forced cluster still lacks (`boot::left_out`).
    pub(crate) fn leave_out(&mut self, group: GroupId, cause: &str) -> Result<(), StorageError> {
        let cause = format!(
            "the new cluster was forced without it, and its files are kept. Fix the cause and restart \
             this member, or call `Node::replace_group` with a backup. The cause is: {cause}"
        );
        self.fail_offline_as(FailureKind::LeftOut, group, cause)
    }

    fn fail_offline_as(
        &mut self,
        kind: FailureKind,
        group: GroupId,
        cause: String,
    ) -> Result<(), StorageError> {
        let applied = self.groups.published(group).expect("all groups are opened at startup");
        let failure = self.failure(group, applied, kind, cause);
        self.fail_unopened(group, &GroupMeta { applied, ..GroupMeta::default() }, failure)
    }

    /// Flushes and syncs the groups that may fail alone, so that none of them fails a whole checkpoint
    /// of a member that is not running.
    pub(crate) fn save_each_or_fail_it(&mut self) -> Result<(), StorageError> {
        for group in
            Vec::from_iter(self.groups().filter(|group| self.quarantines.may_fail_alone(*group)))
        {
            let state = self.change(group).expect("the group is loaded");
            let applied = state.meta.applied;
            let saved = state.machine.flush().and_then(|()| M::Extension::sync(&mut state.machine));
            self.guard(group, applied, saved)?;
        }
        Ok(())
    }

    /// Stops a replica until a snapshot has replaced it. Its state stays on the disk until then.
    pub(crate) fn discard(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.load(group)?;
        let Some(applied) = self.groups.published(group) else { return Ok(()) };

        let cause = "it was discarded, and waits for a snapshot".to_string();
        self.fail(group, applied, self.failure(group, applied, FailureKind::Discarded, cause));
        Ok(())
    }

    /// Lets the other groups and the checkpoints go on without a lent group, whose applied index was
    /// `applied`. Returns whether they can.
    pub(crate) fn set_aside(
        &mut self,
        group: GroupId,
        applied: LogIndex,
        (index, cause): (LogIndex, String),
    ) -> Result<bool, StorageError> {
        // While a snapshot is being opened, the group still has its old state.
        let is_loading = match self.groups.get(group) {
            _ if !self.quarantines.may_fail_alone(group) => return Ok(false),
            Some(Group::Lent) => false,
            Some(Group::Loading) => true,
            _ => return Ok(false),
        };
        self.defragmentation.end_relocation(group, None);

        let failure = self.failure(group, index, FailureKind::Hang, cause);
        if is_loading {
            self.fail_to_load(group, &GroupMeta { applied, ..GroupMeta::default() }, failure)?;
        } else {
            self.fail(group, applied, failure);
        }
        Ok(true)
    }

    /// Undoes `set_aside`, unless the replica has been or must be replaced. Returns whether it has.
    pub(crate) fn take_in(&mut self, group: GroupId, is_load: bool) -> bool {
        if !self.groups.quarantined(group).is_some_and(|it| it.quarantine.awaits_hung_loan()) {
            return false;
        }

        self.groups.set(group, if is_load { Group::Loading } else { Group::Lent });
        self.quarantines.end(group);

        // The checkpoints since then have skipped the group's changes.
        self.checkpoints.scope.add(group);
        self.checkpoints.count_change();
        true
    }
}
