//! Applies a committed command to a keyspace and returns its outcome.

use super::deferred_range::DeferredRange;
use super::error::ReadError;
use super::view::Loaded;
use super::write::{Write, WriteState};
use super::{Keyspace, alarm};
use crate::types::audit::{AdminChange, AuditCommand, Origin};
use crate::types::auth::{Caller, TokenChange};
use crate::types::command::{Command, RequestOp};
use crate::types::limits::WATCHER_BUFFER_BYTES_MAX;
use crate::types::reply::{Event, LeaseChange, Reply};
use crate::types::{ApiError, KeyRange, LogIndex, StorageError};
use quorate_engine::ApplyContext;
use quorate_raft::probes::probe;

/// The outcome of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The response to the command. If it is an error, the command wrote nothing.
    pub reply: Result<Reply, ApiError>,
    /// Range reads that the command contains but that were not run while applying it, in order. The
    /// caller runs them to complete the reply, or drops them if no client is waiting.
    pub late: Vec<DeferredRange>,
    /// The keyspace's revision after the command, for the response header.
    pub revision: i64,
    /// One event per change, in (main, sub) order. Where `prev_kv` is set, it is the key's version
    /// before the change's main revision. As in etcd, an earlier change within that revision does
    /// not count as a previous version.
    pub events: Vec<Event>,
    pub lease_changes: Vec<LeaseChange>,
    pub alarm_changed: bool,
    /// Changes that each member must make to its cache of auth tokens.
    pub tokens: Vec<TokenChange>,
}

/// What the commands of one log entry share.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommandBatch {
    /// The keyspace's applied index before the entry.
    applied: LogIndex,
    event_bytes_left: Option<usize>,
}

impl Keyspace {
    /// Begins or ends a log entry of several commands.
    pub(crate) fn set_command_batch(&mut self, begins: bool) {
        let applied = self.state.applied;
        let event_bytes_left = Some(self.event_bytes_max());
        self.command_batch = begins.then_some(CommandBatch { applied, event_bytes_left });
    }

    /// Limits the memory for the events of one log entry. The size limit of the overwrite buffer is
    /// reused here because it scales with the cache size.
    fn event_bytes_max(&self) -> usize {
        self.by_key.buffer_bytes.min(WATCHER_BUFFER_BYTES_MAX as u64) as usize
    }

    /// Applies one committed command. Deterministic: the same commands in the same order give the
    /// same outcomes on every node. The caller applies each entry once, in order.
    ///
    /// An `Err` is a storage failure and leaves the keyspace partly updated, so the member must
    /// stop.
    #[cfg(any(test, feature = "inside"))]
    pub fn apply(&mut self, command: &Command, at: &ApplyContext) -> Result<Applied, StorageError> {
        self.apply_for(None, command, at)
    }

    /// Applies one committed command on behalf of `caller`. The command is rejected unless the
    /// users and roles at this log index permit it.
    ///
    /// An `Err` is a storage failure and leaves the keyspace partly updated, so the member must
    /// stop.
    pub fn apply_for(
        &mut self,
        caller: Option<&Caller>,
        command: &Command,
        at: &ApplyContext,
    ) -> Result<Applied, StorageError> {
        Ok(self.apply_at_once(caller, None, command, at, None)?.0)
    }

    /// Like `apply_for`, but with a limit on the bytes of events. See `apply_step` for the result.
    pub(crate) fn apply_at_once(
        &mut self,
        caller: Option<&Caller>,
        origin: Option<&Origin>,
        command: &Command,
        at: &ApplyContext,
        event_bytes_left: Option<usize>,
    ) -> Result<(Applied, Option<KeyRange>), StorageError> {
        assert!(self.suspended.is_none(), "a large command is finished before the next one");
        let event_bytes_left =
            self.command_batch.map_or(event_bytes_left, |batch| batch.event_bytes_left);
        let mut state = WriteState { event_bytes_left, ..WriteState::new(self) };
        let applied = self.run(&mut state, caller, origin, command, at, usize::MAX)?;
        if let Some(batch) = &mut self.command_batch {
            batch.event_bytes_left = state.event_bytes_left;
        }
        Ok((
            applied.expect("an unlimited step budget runs to completion"),
            state.unreported_range(),
        ))
    }

    /// Like `apply_for`, but returns `None` after `budget` units of `work`. The caller then repeats
    /// the call with the same command, and must not read or checkpoint the keyspace in between.
    ///
    /// If the command has too many events to hold in memory, no events are returned. The second
    /// element of the result is then a range that includes every key that the command changed.
    pub(crate) fn apply_step(
        &mut self,
        caller: Option<&Caller>,
        origin: Option<&Origin>,
        command: &Command,
        at: &ApplyContext,
        budget: usize,
    ) -> Result<Option<(Applied, Option<KeyRange>)>, StorageError> {
        let mut state = self.suspended.take().unwrap_or_else(|| {
            Box::new(WriteState {
                event_bytes_left: Some(self.event_bytes_max()),
                ..WriteState::new(self)
            })
        });
        let Some(applied) = self.run(&mut state, caller, origin, command, at, budget)? else {
            self.suspended = Some(state);
            return Ok(None);
        };
        Ok(Some((applied, state.unreported_range())))
    }

    fn run(
        &mut self,
        state: &mut WriteState,
        caller: Option<&Caller>,
        origin: Option<&Origin>,
        command: &Command,
        at: &ApplyContext,
        budget: usize,
    ) -> Result<Option<Applied>, StorageError> {
        // Not an assertion, because the applied index may have come from a peer's Raft snapshot.
        if at.index <= self.command_batch.map_or(self.state.applied, |batch| batch.applied) {
            let expected = format!("a state from before log entry {}", at.index);
            let found = format!("entry {} already applied", self.state.applied);
            return Err(StorageError::corrupt("keyspace", 0, expected, found));
        }

        let mut write = Write { keyspace: self, state, origin, budget };
        let reply = match write.run(caller, command, at) {
            Ok(Some(reply)) => Ok(reply),
            Ok(None) => {
                write.state.position.has_begun = true;
                return Ok(None);
            }
            Err(ReadError::Api(error)) => {
                assert!(!write.wrote_anything(), "a refused command wrote nothing");
                Err(error)
            }
            Err(ReadError::Storage(error)) => return Err(error),
        };

        let applied = write.finish(reply, at)?;
        self.check()?;
        Ok(Some(applied))
    }

    /// Starts reading the index entries of the keys that `command` writes or compares.
    pub(crate) fn prefetch(&self, command: &Command) {
        let index = self.by_key.parts()[0].view();
        match command {
            Command::Put(put) => index.prefetch(&put.key),
            Command::DeleteRange(delete) => index.prefetch(&delete.range.key),
            Command::Txn(txn) => {
                txn.compare.iter().for_each(|compare| index.prefetch(&compare.range.key));
                for op in &txn.success {
                    match op {
                        RequestOp::Put(put) => index.prefetch(&put.key),
                        RequestOp::DeleteRange(delete) => index.prefetch(&delete.range.key),
                        RequestOp::Range(_) | RequestOp::Txn(_) => {}
                    }
                }
            }
            Command::Compressed(write) => self.prefetch(write),
            _ => {}
        }
    }
}

impl Write<'_> {
    /// Runs the command, and returns `None` if the step's budget has run out.
    fn run(
        &mut self,
        caller: Option<&Caller>,
        command: &Command,
        at: &ApplyContext,
    ) -> Result<Option<Reply>, ReadError> {
        if !self.state.position.has_begun {
            // Only a guarded migration has no member of release 0.3, which refuses these deletions.
            let frees_space = || {
                command.is_deletion_of_source()
                    && self
                        .keyspace
                        .migration
                        .as_ref()
                        .is_some_and(|migration| migration.is_guarded())
            };
            let refusal = alarm::refused(&self.keyspace.alarms, command);
            if let Some(error) =
                refusal.filter(|error| *error != ApiError::NoSpace || !frees_space())
            {
                return Err(error.into());
            }

            self.keyspace.permits(caller, command)?;
            self.keyspace.check_writable(command)?;
            self.keyspace.check_skipped(command)?;
        }

        self.execute(command, at)
    }

    fn execute(
        &mut self,
        command: &Command,
        at: &ApplyContext,
    ) -> Result<Option<Reply>, ReadError> {
        Ok(Some(match command {
            Command::Put(request) => {
                self.check_put(request)?;
                Reply::Put(self.put(request)?)
            }
            Command::DeleteRange(request) => {
                return Ok(self.delete_range(request)?.map(Reply::DeleteRange));
            }
            Command::Txn(request) => return Ok(self.txn(request)?.map(Reply::Txn)),
            Command::Compact(request) => {
                // A client that remembers a revision from before a recovery may name a skipped one.
                let revision = self.keyspace.skipped.first_unskipped(request.revision);
                self.keyspace.compact(revision)?;
                Reply::Compact
            }
            Command::LeaseGrant { id, ttl_seconds } => {
                self.lease_grant(*id, *ttl_seconds, at)?;
                Reply::LeaseGrant { id: *id, ttl_seconds: *ttl_seconds }
            }
            Command::LeaseRevoke { ids, leader } => {
                return Ok(self.lease_revoke(ids, *leader, at)?.map(|()| Reply::LeaseRevoke));
            }
            Command::LeaseCheckpoint { remaining, leader } => {
                self.lease_checkpoint(remaining, *leader, at)?;
                Reply::LeaseCheckpoint
            }
            Command::Alarm(request) => Reply::Alarm(self.alarm(request)?),
            Command::Load(chunk) => {
                return Ok(self.load(chunk, at)?.map(|()| Reply::Load));
            }
            Command::Migration(command) => {
                return Ok(self.migrate(command, at)?.map(|()| Reply::Load));
            }
            &Command::SkipRevisions { target, is_unawaited } => {
                self.skip(target, is_unawaited)?;
                Reply::Load
            }
            Command::Auth(change) => {
                let reply = self.auth(change, at.index)?;
                self.record(command)?;
                reply
            }
            Command::Audit(audit) => {
                match &**audit {
                    AuditCommand::Record(_) => {}
                    AuditCommand::LimitClients(limit) => self.keyspace.audit.set_limit(limit)?,
                    // A late duplicate must not change a keyspace that has clients.
                    AuditCommand::LoadRows(_) if self.keyspace.loaded() == Loaded::All => {}
                    AuditCommand::LoadRows(rows) => self.keyspace.audit.load(rows)?,
                }
                self.record(command)?;
                Reply::Load
            }
            Command::Compressed(write) => {
                probe("apply/compressed-write");
                self.state.has_logged_values = true;
                return self.execute(write, at);
            }
        }))
    }

    /// Keeps the event of a command that has succeeded, if it has one.
    fn record(&mut self, command: &Command) -> Result<(), StorageError> {
        let Some((origin, change)) = self.origin.zip(AdminChange::of(command)) else {
            return Ok(());
        };
        self.keyspace.audit.add_event(self.keyspace.state.revision, origin.clone(), change)
    }

    fn wrote_anything(&self) -> bool {
        !self.state.events.is_empty()
            || self.state.unreported.is_some()
            || !self.state.lease_changes.is_empty()
            || self.state.alarm_changed
            || self.state.auth_changed
    }

    fn finish(
        mut self,
        reply: Result<Reply, ApiError>,
        at: &ApplyContext,
    ) -> Result<Applied, StorageError> {
        let late = self.deferred_ranges();
        self.end_revision()?;
        let state = &mut self.keyspace.state;
        state.revision = self.state.main - 1;
        state.applied = at.index;
        state.applied_term = at.term;

        self.state.digest.number(at.index.0);
        self.state.digest.number(state.revision as u64);
        self.state.digest.reply(&reply);
        state.hashes.record(at.index, self.state.digest.finish());

        if self.state.has_placeholders {
            self.keyspace.placeholders_at = at.index;
        }

        Ok(Applied {
            reply,
            late,
            revision: state.revision,
            events: std::mem::take(&mut self.state.events),
            lease_changes: std::mem::take(&mut self.state.lease_changes),
            alarm_changed: self.state.alarm_changed,
            tokens: std::mem::take(&mut self.state.tokens),
        })
    }
}
