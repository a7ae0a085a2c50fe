//! Decides which errors set only their group aside, so that the other groups can continue, and when that ends.
//!
//! A command that fails halfway leaves its state machine unusable, so the machine is dropped.
//! Readers keep the last published view, and checkpoints skip the group, which keeps its last
//! checkpoint in the store. The quarantine ends in one of two ways:
//!
//! - The page is repaired. The machine is opened from that checkpoint, and the entries since then
//!   are replayed without publishing anything, until the state is again what readers have seen.
//! - A snapshot is installed.
//!
//! An application's named group is also quarantined if its machine fails, hangs or is to be replaced. It keeps
//! its log, so no entry is skipped. It resumes after a restart, unless a snapshot replaces it first. The root group
//! also holds the cluster's state, so its failure stops the member.
//!
//! The root group lists the other groups, so a checkpoint without it must not create or drop any.
//! If the root group is quarantined with such a change still unsaved, all groups and checkpoints
//! wait for its repair.

use crate::types::failure::{FailureKind, ReplicaFailure};
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_raft::types::message::SnapshotMeta;

/// An event in a group's quarantine that the apply worker reports to the core.
#[derive(Debug)]
pub enum QuarantineChange {
    /// The group was quarantined, or an attempt to reopen it has failed.
    Began {
        /// The affected group.
        group: GroupId,
        /// Whether the group can be restored by opening its last checkpoint and replaying the log.
        /// If not, the group needs a Raft snapshot.
        can_reopen: bool,
    },
    /// The group's state machine has failed, or has failed again.
    Failed(GroupId, ReplicaFailure),
    /// The group had installed this Raft snapshot, but was quarantined before a checkpoint could
    /// save it. The snapshot is therefore lost.
    SnapshotLost(GroupId, SnapshotMeta),
    /// The group has been reopened from its last checkpoint, and needs to replay the log entries in
    /// this inclusive range.
    ReplayWanted(GroupId, LogIndex, LogIndex),
    /// The group is no longer quarantined.
    Ended(GroupId),
}

/// Why a group is quarantined, and how that may end.
#[derive(Debug)]
pub(super) struct Quarantine {
    /// The applied index of the last view that was published to readers.
    pub published: LogIndex,
    pub cause: String,
    /// Whether the last checkpoint and the log can restore the state.
    can_reopen: bool,
    /// `None` if a damaged page is the only cause.
    failure: Option<FailureKind>,
    /// Once this many checkpoints have finished, so has the one that was running when the quarantine began.
    reopen_after: u64,
}

impl Quarantine {
    pub fn may_reopen(&self, finished_checkpoints: u64) -> bool {
        self.can_reopen
            && finished_checkpoints >= self.reopen_after
            && self.failure.is_none_or(FailureKind::is_reopened)
    }

    /// Returns whether a loan that was given up as hung may still bring the state back.
    pub fn awaits_hung_loan(&self) -> bool {
        self.failure == Some(FailureKind::Hang) && self.can_reopen
    }
}

#[derive(Debug)]
pub(crate) struct Quarantines {
    /// Offline tools need the error instead, because they have no peers that could supply a repair.
    is_enabled: bool,
    /// Whether the state machines are an application's, which may fail or hang.
    runs_application: bool,
    changes: Vec<QuarantineChange>,
}

impl Quarantines {
    pub(super) fn new(is_enabled: bool, runs_application: bool) -> Quarantines {
        Quarantines { is_enabled, runs_application, changes: Vec::new() }
    }

    pub fn may_fail_alone(&self, group: GroupId) -> bool {
        self.is_enabled && self.runs_application && group != GroupId::ROOT
    }

    /// Returns the failure in `result`, if it stops only this replica of `group`.
    pub(super) fn failure_in<T>(
        &self,
        group: GroupId,
        result: &Result<T, StorageError>,
    ) -> Option<ReplicaFailure> {
        let failure = ReplicaFailure::behind(result.as_ref().err()?)?;
        self.may_fail_alone(group).then(|| failure.clone())
    }

    /// Turns the error of a damaged page into `Ok(None)`, if a repair may come.
    pub(super) fn unless_damaged<T>(
        &self,
        result: Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        match result {
            Err(error) if self.is_enabled && error.is_damaged_page() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Begins a quarantine. `lost` is a snapshot that the group has installed, but no checkpoint has. The
    /// log cannot restore that state, so the group then needs another snapshot.
    pub(super) fn begin(
        &mut self,
        group: GroupId,
        published: LogIndex,
        lost: Option<SnapshotMeta>,
        reopen_after: u64,
    ) -> Quarantine {
        let can_reopen = lost.is_none();
        self.changes.extend(lost.map(|meta| QuarantineChange::SnapshotLost(group, meta)));

        let cause = "a page of its state is damaged".into();
        Quarantine { published, cause, can_reopen, failure: None, reopen_after }
    }

    pub(super) fn report_damage(&mut self, group: GroupId, quarantine: &Quarantine) {
        self.changes.push(QuarantineChange::Began { group, can_reopen: quarantine.can_reopen });
    }

    pub(super) fn report_failure(
        &mut self,
        group: GroupId,
        quarantine: &mut Quarantine,
        failure: ReplicaFailure,
    ) {
        quarantine.failure = Some(failure.kind);
        quarantine.cause.clone_from(&failure.cause);
        self.changes.push(QuarantineChange::Failed(group, failure));
    }

    /// Asks for the entries that a replay at `applied` still lacks. Returns whether there are any.
    pub(super) fn continue_replay(
        &mut self,
        group: GroupId,
        quarantine: &Quarantine,
        applied: LogIndex,
    ) -> bool {
        let published = quarantine.published;
        if applied < published {
            self.changes.push(QuarantineChange::ReplayWanted(group, applied.next(), published));
            return true;
        }

        debug_assert_eq!(
            applied, published,
            "group {group} reopens at another index than readers saw"
        );
        false
    }

    pub(super) fn end(&mut self, group: GroupId) {
        self.changes.push(QuarantineChange::Ended(group));
    }

    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    pub(super) fn take_changes(&mut self) -> Vec<QuarantineChange> {
        std::mem::take(&mut self.changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ConfState, Term};

    const GROUP: GroupId = GroupId(2);

    fn failure(kind: FailureKind) -> ReplicaFailure {
        ReplicaFailure { group: "g".into(), index: LogIndex(7), cause: "a cause".into(), kind }
    }

    #[test]
    fn only_a_named_group_of_a_running_application_fails_alone() {
        assert!(Quarantines::new(true, true).may_fail_alone(GROUP));
        assert!(!Quarantines::new(true, true).may_fail_alone(GroupId::ROOT));
        assert!(!Quarantines::new(false, true).may_fail_alone(GROUP));
        assert!(!Quarantines::new(true, false).may_fail_alone(GROUP));
    }

    #[test]
    fn a_group_reopens_after_the_running_checkpoint_and_replays_what_readers_have_seen() {
        let mut quarantines = Quarantines::new(true, false);
        let quarantine = quarantines.begin(GROUP, LogIndex(9), None, 4);
        assert!(!quarantine.may_reopen(3) && quarantine.may_reopen(4));

        assert!(quarantines.continue_replay(GROUP, &quarantine, LogIndex(8)));
        assert!(!quarantines.continue_replay(GROUP, &quarantine, LogIndex(9)));
        assert!(matches!(
            quarantines.take_changes()[..],
            [QuarantineChange::ReplayWanted(GROUP, LogIndex(9), LogIndex(9))]
        ));
    }

    #[test]
    fn a_group_that_has_lost_a_snapshot_needs_another() {
        let mut quarantines = Quarantines::new(true, true);
        let lost = SnapshotMeta { index: LogIndex(9), term: Term(1), conf: ConfState::default() };
        let mut quarantine = quarantines.begin(GROUP, LogIndex(9), Some(lost), 0);
        quarantines.report_failure(GROUP, &mut quarantine, failure(FailureKind::Hang));

        assert!(!quarantine.may_reopen(1) && !quarantine.awaits_hung_loan());
        assert!(matches!(
            quarantines.take_changes()[..],
            [QuarantineChange::SnapshotLost(GROUP, _), QuarantineChange::Failed(GROUP, _)]
        ));
    }

    #[test]
    fn a_hung_loan_is_not_awaited_once_the_replica_is_discarded() {
        let mut quarantines = Quarantines::new(true, true);
        let mut quarantine = quarantines.begin(GROUP, LogIndex(9), None, 0);
        quarantines.report_failure(GROUP, &mut quarantine, failure(FailureKind::Hang));
        assert!(quarantine.awaits_hung_loan());

        quarantines.report_failure(GROUP, &mut quarantine, failure(FailureKind::Discarded));
        assert!(!quarantine.awaits_hung_loan());
    }
}
