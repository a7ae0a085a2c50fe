//! Applies a committed command to a keyspace and returns its outcome.

use super::deferred_range::DeferredRange;
use super::error::ReadError;
use super::write::Write;
use super::{Keyspace, alarm};
use crate::kv::types::auth::{Caller, TokenChange};
use crate::kv::types::command::Command;
use crate::kv::types::reply::{Event, LeaseChange, Reply};
use crate::kv::types::{ApiError, StorageError};
use quorate_engine::ApplyContext;

/// The outcome of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The response to the command. If it is an error, the command wrote nothing.
    pub reply: Result<Reply, ApiError>,
    /// Range reads that the command deferred, in order. The caller runs them to complete the reply,
    /// or drops them if no client is waiting.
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

impl Keyspace {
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
        assert!(
            at.index > self.state.applied,
            "entry {} applied twice: {} is applied already",
            at.index,
            self.state.applied
        );
        let mut write = Write::new(self);
        let reply = match write.run(caller, command, at) {
            Ok(reply) => Ok(reply),
            Err(ReadError::Api(error)) => {
                assert!(!write.wrote_anything(), "a refused command wrote nothing");
                Err(error)
            }
            Err(ReadError::Storage(error)) => return Err(error),
        };
        let applied = write.finish(reply, at);
        self.check();
        Ok(applied)
    }
}

impl Write<'_> {
    fn run(
        &mut self,
        caller: Option<&Caller>,
        command: &Command,
        at: &ApplyContext,
    ) -> Result<Reply, ReadError> {
        if let Some(error) = alarm::refused(&self.keyspace.alarms, command) {
            return Err(error.into());
        }
        self.keyspace.permits(caller, command)?;
        Ok(match command {
            Command::Put(request) => {
                self.check_put(request)?;
                Reply::Put(self.put(request)?)
            }
            Command::DeleteRange(request) => Reply::DeleteRange(self.delete_range(request)?),
            Command::Txn(request) => Reply::Txn(self.txn(request)?),
            Command::Compact(request) => {
                self.keyspace.compact(request.revision)?;
                Reply::Compact
            }
            Command::LeaseGrant { id, ttl_seconds } => {
                self.lease_grant(*id, *ttl_seconds, at)?;
                Reply::LeaseGrant { id: *id, ttl_seconds: *ttl_seconds }
            }
            Command::LeaseRevoke { ids, leader } => {
                self.lease_revoke(ids, *leader, at)?;
                Reply::LeaseRevoke
            }
            Command::LeaseCheckpoint { remaining, leader } => {
                self.lease_checkpoint(remaining, *leader, at)?;
                Reply::LeaseCheckpoint
            }
            Command::Alarm(request) => Reply::Alarm(self.alarm(request)?),
            Command::Load(chunk) => {
                self.load(chunk, at)?;
                Reply::Load
            }
            Command::Auth(command) => self.auth(command, at.index)?,
        })
    }

    fn wrote_anything(&self) -> bool {
        !self.events.is_empty()
            || !self.lease_changes.is_empty()
            || self.alarm_changed
            || self.auth_changed
    }

    fn finish(mut self, reply: Result<Reply, ApiError>, at: &ApplyContext) -> Applied {
        self.end_revision();
        let state = &mut self.keyspace.state;
        state.revision = self.main - 1;
        state.applied = at.index;
        state.applied_term = at.term;
        self.digest.number(at.index.0);
        self.digest.number(state.revision as u64);
        self.digest.reply(&reply);
        state.hashes.record(at.index, self.digest.finish());
        Applied {
            reply,
            late: self.late,
            revision: state.revision,
            events: self.events,
            lease_changes: self.lease_changes,
            alarm_changed: self.alarm_changed,
            tokens: self.tokens,
        }
    }
}
