//! Checks that each response equals the model's at the response's log index, and that this index
//! respects the real-time order of calls.

use super::{Applied, Keyspace, Open, unique_value};
use crate::checkers::call::{Answer, Call, is_refusal};
use crate::describe;
use quorate::kv::mvcc::quota_cost;
use quorate::kv::types::command::AlarmKind;
use quorate::kv::types::reply::Reply;
use quorate::kv::types::{ApiError, Command};
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Checked;
use quorate_dst::{broken, ensure};

impl Keyspace {
    pub(super) fn failed(
        &mut self,
        open: &Open,
        error: &ApiError,
        never: bool,
        (quota, full_disk): (bool, bool),
    ) -> Checked {
        let alarm = match error {
            ApiError::NoSpace if !quota && !full_disk => Some(AlarmKind::NoSpace),
            ApiError::Corrupt => Some(AlarmKind::Corrupt),
            _ => None,
        };
        ensure!(
            alarm.is_none_or(|kind| self.alarmed.contains(&kind)),
            "wrong-alarm",
            "group {}: {:?} was rejected with {error:?}, but that alarm was never raised",
            open.group,
            open.call
        );
        if let Call::Write(command) = &open.call {
            let is_for_space = matches!(error, ApiError::NoSpace | ApiError::DeleteTooLarge { .. });
            ensure!(
                !is_for_space || full_disk || quota_cost(command) > 0,
                "refused-for-space",
                "group {}: {command:?} adds no data, but was rejected for lack of space",
                open.group
            );
            if never && let Some(value) = unique_value(command) {
                ensure!(
                    !self.done.contains(value),
                    "refused-but-done",
                    "group {}: {command:?} was rejected with {error:?}, but is in the Raft log",
                    open.group
                );
                self.refused.insert(value.clone());
            }
            if is_apply_error(error) && !never {
                return self.rejected(open, command, error);
            }
        }
        match (&open.call, error) {
            (Call::Range(r), ApiError::FutureRevision) => ensure!(
                r.revision > open.floor.revision,
                "linearizable-read",
                "group {}: revision {} was rejected as a future revision, but revision {} had \
                 been answered before the call began",
                open.group,
                r.revision,
                open.floor.revision
            ),
            (Call::Range(r), ApiError::Compacted) => ensure!(
                r.revision < self.model.compacted(),
                "linearizable-read",
                "group {}: revision {} was rejected as compacted, but the compact revision is {}",
                open.group,
                r.revision,
                self.model.compacted()
            ),
            _ => {}
        }
        Ok(())
    }

    /// Checks a write that the state machine rejected: its command must be in the Raft log with
    /// that error as its outcome.
    fn rejected(&mut self, open: &Open, command: &Command, error: &ApiError) -> Checked {
        let found = self
            .positions
            .range((open.floor.index.next(), 0)..)
            .find(|(index, logged)| {
                logged.outcome.reply.as_ref() == Err(error)
                    && same_command(command, &logged.command)
                    && logged.caller == open.caller
                    && !self.claimed.contains(index)
            })
            .map(|(index, _)| *index);
        let Some(position) = found else {
            return broken!(
                "wrong-verdict",
                format!(
                    "group {}: {command:?} failed with {error:?}, but no committed entry after {} \
                     has that result",
                    open.group, open.floor.index
                ),
            );
        };
        self.claimed.insert(position);
        self.floor.index = self.floor.index.max(position.0);
        Ok(())
    }

    pub(super) fn answered(&mut self, now_us: u64, open: &Open, answer: Answer) -> Checked {
        let group = open.group;
        match (&open.call, answer) {
            (Call::Write(sent), Answer::Wrote { reply, revision, index }) => {
                // A response does not say which of its entry's commands it is for, so take the best match.
                let best =
                    self.positions.range((index, 0)..(index.next(), 0)).max_by_key(|(at, it)| {
                        let has_outcome =
                            it.outcome.reply == reply && it.outcome.revision == revision;
                        (
                            same_command(sent, &it.command),
                            !self.claimed.contains(at),
                            it.caller == open.caller,
                            has_outcome,
                        )
                    });
                let Some((&position, Applied { caller, command, outcome })) = best else {
                    ensure!(
                        false,
                        "acked-not-committed",
                        "group {group}: {sent:?} was acknowledged at log position {index}, which \
                         is not committed"
                    );
                    return Ok(());
                };
                ensure!(
                    self.claimed.insert(position),
                    "answered-twice",
                    "group {group} index {index}: two calls were acknowledged for this entry; the \
                     second is {sent:?}"
                );
                ensure!(
                    same_command(sent, command),
                    "wrong-command",
                    "group {group} index {index}: the client sent {sent:?}, but {command:?} was \
                     committed"
                );
                ensure!(
                    index > open.floor.index,
                    "real-time-order",
                    "group {group}: {sent:?} was committed at {index}, but {} had been answered \
                     before the call began",
                    open.floor.index
                );
                ensure!(
                    *caller == open.caller,
                    "wrong-caller",
                    "group {group} index {index}: {sent:?} was sent by {:?}, but committed on \
                     behalf of {caller:?}",
                    open.caller
                );
                self.check_reply_readable(group, caller.as_ref(), index, &reply)?;
                ensure!(
                    outcome.reply == reply && outcome.revision == revision,
                    "wrong-reply",
                    "group {group} index {index}: wrong response to `{}` at revision {revision}, expected at \
                     revision {}{}",
                    describe::call(&open.call),
                    outcome.revision,
                    contrast(("answered", &reply), ("expected", &outcome.reply))
                );
                if let Ok(Reply::LeaseGrant { id, ttl_seconds }) = &reply {
                    self.leases.record_renewal(now_us, *id, open.started_us, *ttl_seconds)?;
                }
                self.floor.index = self.floor.index.max(index);
                self.floor.revision = self.floor.revision.max(revision);
                if let (Command::Compact(c), Ok(_)) = (command, &reply) {
                    self.floor.compacted = self.floor.compacted.max(c.revision);
                }
                Ok(())
            }
            (Call::Range(request), Answer::Range { reply, revision }) => {
                self.check_read(open, request.serializable, revision)?;
                ensure!(
                    request.revision <= revision,
                    "read-future",
                    "group {group}: a read of revision {} was served from a state at revision \
                     {revision}",
                    request.revision
                );
                ensure!(
                    request.revision <= 0
                        || request.serializable
                        || request.revision >= open.floor.compacted,
                    "read-compacted",
                    "group {group}: a read of revision {} was served, but a compaction at \
                     revision {} was acknowledged before the call began",
                    request.revision,
                    open.floor.compacted
                );
                let expected = self.model.range_at(request, revision);
                ensure!(
                    reply == expected,
                    "wrong-read",
                    "group {group}: wrong response to `{}` at revision {revision}{}",
                    describe::call(&open.call),
                    contrast(("answered", &reply), ("expected", &expected))
                );
                Ok(())
            }
            (Call::ReadTxn(request), Answer::ReadTxn { reply, revision }) => {
                self.check_read(open, open.call.is_serializable(), revision)?;
                let expected = self.model.read_txn_at(request, revision);
                ensure!(
                    reply == expected,
                    "wrong-read",
                    "group {group}: wrong response to `{}` at revision {revision}{}",
                    describe::call(&open.call),
                    contrast(("answered", &reply), ("expected", &expected))
                );
                Ok(())
            }
            (Call::KeepAlive(id), Answer::KeptAlive { ttl_seconds }) => {
                let floor = open.floor.index;
                if ttl_seconds > 0 {
                    self.leases.check_alive(group, *id, floor)?;
                    self.leases.record_renewal(now_us, *id, open.started_us, ttl_seconds)
                } else {
                    self.leases.check_gone(now_us, group, *id, floor)
                }
            }
            (Call::LeaseTtl(id), Answer::LeaseTtl { granted_seconds, remaining_seconds }) => {
                let floor = open.floor.index;
                if remaining_seconds < 0 {
                    return self.leases.check_gone(now_us, group, *id, floor);
                }
                self.leases.check_alive(group, *id, floor)?;
                let began_us = open.started_us;
                let (granted, left) = (granted_seconds, remaining_seconds);
                self.leases.check_time_left(now_us, began_us, group, *id, granted, left)
            }
            (Call::Leases, Answer::Leases { leases, applied }) => {
                ensure!(
                    applied >= open.floor.index,
                    "linearizable-read",
                    "group {group}: leases were listed at log position {applied}, but {} had been \
                     answered before the call began",
                    open.floor.index
                );
                let ids: Vec<_> = leases.iter().map(|lease| lease.0).collect();
                self.leases.check_list(group, &ids, applied)
            }
            (call, answer) => broken!(
                "wrong-kind",
                format!("{call:?} got a response of the wrong type: {answer:?}")
            ),
        }
    }

    fn check_read(&mut self, open: &Open, serializable: bool, revision: i64) -> Checked {
        ensure!(
            revision <= self.model.revision(),
            "read-uncommitted",
            "group {}: a read returned revision {revision}, but the committed revision is {}",
            open.group,
            self.model.revision()
        );
        if !serializable {
            ensure!(
                revision >= open.floor.revision,
                "linearizable-read",
                "group {}: `{}` read revision {revision}, but revision {} had been answered \
                 before the call began",
                open.group,
                describe::call(&open.call),
                open.floor.revision
            );
            // Only a linearizable read sets a lower bound for later calls.
            self.floor.revision = self.floor.revision.max(revision);
        }
        Ok(())
    }
}

/// Returns whether `error` comes from the state machine, which means that the command went through
/// the Raft log.
fn is_apply_error(error: &ApiError) -> bool {
    matches!(
        error,
        ApiError::KeyNotFound
            | ApiError::LeaseNotFound
            | ApiError::LeaseExists
            | ApiError::Compacted
            | ApiError::FutureRevision
            | ApiError::AuthFailed
            | ApiError::AuthNotEnabled
            | ApiError::InvalidAuthManagement
            | ApiError::PermissionNotGranted
            | ApiError::RoleEmpty
            | ApiError::RoleExists
            | ApiError::RoleNotFound
            | ApiError::RoleNotGranted
            | ApiError::RootRoleNotExist
            | ApiError::RootUserNotExist
            | ApiError::UserExists
    ) || is_refusal(error)
}

/// Returns whether `committed` equals `sent`, apart from what the member fills in: a generated
/// lease ID, and a TTL raised to the minimum.
pub(super) fn same_command(sent: &Command, committed: &Command) -> bool {
    match (sent, committed) {
        (
            Command::LeaseGrant { id: a, ttl_seconds: t },
            Command::LeaseGrant { id: b, ttl_seconds: u },
        ) => (a == b || a.is_none()) && u >= t,
        _ => sent == committed,
    }
}
