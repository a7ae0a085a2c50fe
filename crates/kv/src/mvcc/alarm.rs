//! Alarms: raising and clearing them, and rejecting commands while they are raised.

use super::Alarms;
use super::check::quota_cost;
use super::key::alarm_key;
use super::view::KeyspaceView;
use super::write::Write;
use crate::types::command::{AlarmAction, AlarmKind, AlarmRequest, Command};
use crate::types::{ApiError, NodeId, StorageError};
use bytes::Bytes;
use std::sync::Arc;

/// Returns the error with which the raised alarms reject `command`, if any. CORRUPT blocks every
/// command that changes keys or leases. NOSPACE blocks only commands that add data, so that an
/// operator can still free space.
pub(super) fn refused(alarms: &Alarms, command: &Command) -> Option<ApiError> {
    let raised = |kind| alarms.iter().any(|alarm| alarm.1 == kind);
    let changes_data = match command {
        Command::LeaseCheckpoint { .. } | Command::Alarm(_) | Command::Auth(_) => false,
        Command::Audit(_) => false,
        // No client is served before this command, so none could disarm the alarm.
        Command::SkipRevisions { .. } => false,
        Command::Migration(command) => command.step.changes_data(),
        _ => true,
    };
    if changes_data && raised(AlarmKind::Corrupt) {
        return Some(ApiError::Corrupt);
    }
    (raised(AlarmKind::NoSpace) && quota_cost(command) > 0).then_some(ApiError::NoSpace)
}

/// Returns the raised alarms of `kind`, or all of them if `kind` is `None`.
fn list(alarms: &Alarms, kind: Option<AlarmKind>) -> Vec<(NodeId, AlarmKind)> {
    alarms.iter().filter(|alarm| kind.is_none_or(|k| k == alarm.1)).copied().collect()
}

impl Write<'_> {
    pub(super) fn alarm(
        &mut self,
        request: &AlarmRequest,
    ) -> Result<Vec<(NodeId, AlarmKind)>, StorageError> {
        let keyspace = &mut *self.keyspace;
        // `request.kind` is `None` for etcd's alarm type NONE. With it, Get lists all alarms, and
        // the other actions do nothing.
        let pair = request.kind.map(|kind| (request.member, kind));
        match (request.action, pair) {
            (AlarmAction::Get, _) => Ok(list(&keyspace.alarms, request.kind)),
            (_, None) => Ok(Vec::new()),
            (AlarmAction::Activate, Some(pair)) => {
                if Arc::make_mut(&mut keyspace.alarms).insert(pair) {
                    keyspace.meta.put(&alarm_key(pair.0, pair.1), Bytes::new(), true)?;
                    self.state.alarm_changed = true;
                }
                Ok(vec![pair])
            }
            (AlarmAction::Deactivate, Some(pair)) => {
                if !Arc::make_mut(&mut keyspace.alarms).remove(&pair) {
                    return Ok(Vec::new());
                }
                keyspace.meta.remove(&alarm_key(pair.0, pair.1))?;
                self.state.alarm_changed = true;
                Ok(vec![pair])
            }
        }
    }
}

impl KeyspaceView {
    /// Returns the error with which the raised alarms reject `command`, if any.
    pub fn refused_by_alarm(&self, command: &Command) -> Option<ApiError> {
        refused(self.raised_alarms(), command)
    }

    /// Returns the raised alarms of `kind`, or all of them, ordered by member.
    pub fn alarms(&self, kind: Option<AlarmKind>) -> Vec<(NodeId, AlarmKind)> {
        list(self.raised_alarms(), kind)
    }
}
