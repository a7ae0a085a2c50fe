//! Applies the commands of one log entry: their versions, their time, their sessions, and the
//! application's part.

use super::engine_hash::EngineHash;
use super::header::Header;
use super::machine_type::{AnyCalls, AnyReply, Called, MachineType, erase};
use super::outbox::{Position, StoredOutbox, Stream};
use super::reply_log::ReplyLog;
use super::sessions::{Session, SessionTable};
use super::{Command, Operation, Reply, RequestError, Stamp, command};
use crate::codec::checksum::crc32;
use crate::machine::outbox::Sent;
use crate::types::{ClusterId, GroupId, LogIndex, StorageError};
use crate::{ApplyContext, SessionId};
use bytes::Bytes;
use quorate_raft::probes::probe;
use quorate_storage::btree::Tree;

/// A session keeps no larger reply, because its row must fit into a chunk of a snapshot.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// What the entry `at` may change of a `Managed`, whose fields these are.
pub(super) struct Applying<'a> {
    pub at: ApplyContext,
    pub cluster: ClusterId,
    pub group: GroupId,
    pub machine_type: &'static MachineType,
    /// `None` if the application's store already has the effects of the entry.
    pub application: Option<&'a mut dyn AnyCalls>,
    pub tree: Option<&'a mut Tree>,
    pub header: &'a mut Header,
    pub is_header_dirty: &'a mut bool,
    pub sessions: &'a mut SessionTable,
    pub outbox: &'a mut StoredOutbox,
    pub changed_at: &'a mut LogIndex,
    pub engine_hash: &'a mut EngineHash,
    pub latest: &'a mut (LogIndex, u8),
    pub replies: Option<&'a mut ReplyLog>,
}

// The path of a plain command is always inlined, because moving its large results costs more than its work.
impl Applying<'_> {
    /// Applies the entry's next command. Without `has_caller`, the reply is meaningless.
    #[inline(always)]
    pub fn apply(
        &mut self,
        Command { stamp, operation }: Command<&[u8]>,
        has_caller: bool,
    ) -> Result<Reply<AnyReply>, StorageError> {
        if stamp != Stamp::NONE || self.header.initial_version > 1 || self.machine_type.uses_time {
            self.migrate_to(stamp)?;
            self.advance_to(stamp)?;
        }
        self.run(operation, has_caller)
    }

    pub fn migrate_to(&mut self, stamp: Stamp) -> Result<(), StorageError> {
        if stamp.version <= self.header.version
            && self.header.initial_version <= self.header.version
        {
            return Ok(());
        }

        // A replica that began at a later version cannot follow a log that begins at an earlier one.
        let oldest_version = self.header.initial_version.max(self.machine_type.oldest_version);
        let allowed = MachineType { oldest_version, ..*self.machine_type };
        allowed.check(self.group, stamp.version).map_err(StorageError::application)?;

        // The state need not save the time, so a replica that has just been opened would have none.
        if stamp.version > self.header.state_version() && self.header.time_ms > 0 {
            self.advance_application()?;
        }

        for version in self.header.state_version() + 1..=stamp.version {
            probe("managed/state-migrated");
            if let Some(application) = &mut self.application {
                application.migrate(version)?;
            }
        }
        self.header_mut().version = stamp.version;
        Ok(())
    }

    pub fn advance_to(&mut self, stamp: Stamp) -> Result<(), StorageError> {
        if stamp != Stamp::NONE {
            let before_ms = self.header.time_ms;
            let header = self.header_mut();

            // The pairs are ordered by epoch first, so only a new epoch can set the time back.
            (header.epoch, header.time_ms) =
                (header.epoch, before_ms).max((stamp.epoch, stamp.time_ms));
            let now_ms = header.time_ms;

            let Some(tree) = &mut self.tree else { return Err(self.unsupported()) };
            if now_ms < before_ms {
                probe("managed/time-rewound");
                self.sessions.rewind(tree, before_ms, now_ms)?;
            }
            self.sessions.expire(tree, now_ms)?;

            if let Some(application) = self.application.as_mut().filter(|_| stamp.reclaims) {
                application.reclaim();
            }
        }

        self.advance_application()
    }

    fn advance_application(&mut self) -> Result<(), StorageError> {
        match &mut self.application {
            Some(application) if self.machine_type.uses_time => {
                application.advance(self.header.time_ms)
            }
            _ => Ok(()),
        }
    }

    #[inline(always)]
    pub fn run(
        &mut self,
        operation: Operation<&[u8]>,
        has_caller: bool,
    ) -> Result<Reply<AnyReply>, StorageError> {
        let (index, position) = *self.latest;
        *self.latest = (self.at.index, if index == self.at.index { position + 1 } else { 0 });
        if self.header.is_unused && !matches!(operation, Operation::Advance | Operation::Hash(_)) {
            self.header_mut().is_unused = false;
        }
        if !matches!(operation, Operation::Hash(_)) {
            *self.changed_at = self.at.index;
            self.engine_hash.is_stale |= !matches!(operation, Operation::Acknowledge(_));
        }

        let reply = self.dispatch(operation, has_caller)?;
        let sent = self.application.as_mut().map(|application| application.take_sent());
        if sent.as_ref().is_none_or(|sent| !sent.is_empty()) {
            self.store_messages(sent)?;
        }
        Ok(reply)
    }

    /// Stores what the application has `sent`, or else what it had sent before its store was opened.
    fn store_messages(&mut self, sent: Option<Sent>) -> Result<(), StorageError> {
        let index = self.at.index;
        let rows = match (sent, &mut self.replies) {
            (Some(sent), replies) => {
                let (sender, at) =
                    ((self.cluster, self.group), (index, self.header.state_version()));
                let row = |(to, command): &(String, Bytes)| {
                    self.outbox.next_row(sender, at, (to, command))
                };
                let rows = Vec::from_iter(sent.iter().map(row));

                if let Some(replies) = replies {
                    rows.iter().for_each(|(key, value)| replies.add_message(key, value));
                }
                rows
            }
            (None, Some(replies)) => replies.recover_messages(index),
            (None, None) => Vec::new(),
        };

        for (key, value) in rows {
            let Some(tree) = &mut self.tree else { return Err(self.unsupported()) };
            probe("managed/message-sent");
            self.outbox.add(tree, &key, &value)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn dispatch(
        &mut self,
        operation: Operation<&[u8]>,
        has_caller: bool,
    ) -> Result<Reply<AnyReply>, StorageError> {
        match operation {
            Operation::Apply(command) if has_caller => {
                self.call(command, true).map(applied_or_lost)
            }
            Operation::Apply(command) => self.call(command, false).map(|_| Reply::Done),
            Operation::Advance => Ok(Reply::Done),
            // That needs the whole machine, which is locked until the entry ends.
            Operation::Hash(step) => {
                self.engine_hash.requested = Some(step);
                Ok(Reply::Done)
            }
            Operation::OpenSession { id, ttl_ms } => {
                let Some(tree) = &mut self.tree else { return Err(self.unsupported()) };
                self.sessions.open(tree, id, ttl_ms, self.header.time_ms).map(|()| Reply::Done)
            }
            Operation::CloseSession { id } => {
                let Some(tree) = &mut self.tree else { return Err(self.unsupported()) };
                SessionTable::close(tree, id).map(|()| Reply::Done)
            }
            Operation::ApplyOnce { id, sequence, digest, command } => {
                self.apply_once((id, sequence, digest), false, command, has_caller)
            }
            Operation::ApplyInOrder { id, sequence, digest, command } => {
                self.apply_once((id, sequence, digest), true, command, has_caller)
            }
            Operation::ApplyMany(commands) => self.apply_many(commands, has_caller),
            Operation::Deliver { stream, after, position, command } => {
                self.deliver((stream, after, position), command)
            }
            Operation::Acknowledge(receipts) => {
                let Some(tree) = &mut self.tree else { return Err(self.unsupported()) };
                receipts.iter().try_for_each(|receipt| self.outbox.acknowledge(tree, receipt))?;
                Ok(Reply::Done)
            }
        }
    }

    /// Replies with a `Vec<Option<AnyReply>>`.
    fn apply_many(
        &mut self,
        commands: &[u8],
        has_caller: bool,
    ) -> Result<Reply<AnyReply>, StorageError> {
        let count = if has_caller { command::split(commands).count() } else { 0 };
        let mut replies = Vec::with_capacity(count);

        for (position, command) in command::split(commands).enumerate() {
            if position > 0 {
                self.advance_application()?;
            }
            let reply = self.call(command, has_caller)?;
            if has_caller {
                replies.push(reply);
            }
        }
        Ok(Reply::Applied(erase(replies)))
    }

    /// Succeeds if the message has now been applied, whether or not by this entry.
    fn deliver(
        &mut self,
        (stream, after, position): (Stream, Position, Position),
        command: &[u8],
    ) -> Result<Reply<AnyReply>, StorageError> {
        let Some(tree) = &mut self.tree else { return Err(self.unsupported()) };
        let received = stream.received(tree)?;

        if after <= received && received < position {
            stream.set_received(tree, position)?;
            return Ok(self.call(command, true)?.map_or(Reply::Done, Reply::Applied));
        }

        probe("managed/message-skipped");
        let latest = *self.latest;
        self.header_mut().skip(latest);
        let next = received.0.0;
        Ok(if position <= received {
            Reply::Done
        } else {
            Reply::Refused(RequestError::OutOfOrder { next })
        })
    }

    /// Passes a command to the application. Returns no reply if none is needed, or if the
    /// application's store already has the command's effects.
    #[inline(always)]
    fn call(
        &mut self,
        command: &[u8],
        needs_reply: bool,
    ) -> Result<Option<AnyReply>, StorageError> {
        let Some(application) = &mut self.application else { return Ok(None) };

        match application.apply(command, self.at, needs_reply)? {
            Called::Applied(reply) => Ok(reply),
            Called::Undecodable => Err(StorageError::UnknownEntry {
                group: self.group,
                index: self.at.index,
                cause: "the state machine cannot decode the command".to_owned(),
            }),
        }
    }

    fn apply_once(
        &mut self,
        (id, sequence, digest): (SessionId, u64, u32),
        is_ordered: bool,
        command: &[u8],
        has_caller: bool,
    ) -> Result<Reply<AnyReply>, StorageError> {
        let (Some(tree), Some(codec)) = (&mut self.tree, self.machine_type.sessions) else {
            return Err(self.unsupported());
        };

        let now_ms = self.header.time_ms;
        let latest = *self.latest;
        let Some(mut session) = Session::get(tree, id, now_ms)? else {
            probe("managed/expired-session-refused");
            self.header_mut().skip(latest);
            return Ok(Reply::Refused(RequestError::SessionExpired));
        };

        let next = session.sequence.saturating_add(1);
        if is_ordered && sequence > next {
            probe("managed/early-command-refused");
            session.renew(tree, id, now_ms)?;
            self.header_mut().skip(latest);
            return Ok(Reply::Refused(RequestError::OutOfOrder { next }));
        }

        if sequence > session.sequence {
            if is_ordered {
                session.keep_in_window(tree, id)?;
            }

            // Every replica keeps the reply, because a retry may come through any member.
            let reply = self.call(command, true)?;
            session.sequence = sequence;
            session.digest = digest;
            let encoded = reply.as_ref().and_then(codec.encode);
            session.reply = encoded.filter(|it| it.len() <= REPLY_BYTES_MAX).map(Into::into);

            match &mut self.replies {
                Some(replies) if reply.is_some() => replies.add(id, &session),
                Some(replies) => session.reply = replies.recover(id, sequence),
                None => {}
            }
            session.renew(self.tree.as_mut().expect("it has the session"), id, now_ms)?;
            return Ok(applied_or_lost(reply));
        }

        session.renew(tree, id, now_ms)?;
        let used = RequestError::SequenceUsed { latest: session.sequence };
        if is_ordered && sequence < session.sequence {
            session = Session::earlier(tree, id, sequence)?.unwrap_or(session);
        }
        self.header_mut().skip(latest);

        // The first attempt may be from before the cluster version allowed unordered digests.
        let is_same = session.digest == digest || session.digest == crc32(command);
        if sequence != session.sequence || !is_same || sequence == 0 {
            return Ok(Reply::Refused(used));
        }

        probe("managed/retry-recognized");
        let reply = session.reply.as_deref().filter(|_| has_caller).and_then(codec.decode);
        Ok(applied_or_lost(reply))
    }

    fn header_mut(&mut self) -> &mut Header {
        *self.is_header_dirty = true;
        self.header
    }

    fn unsupported(&self) -> StorageError {
        StorageError::application(format!(
            "the log of Raft group {} uses sessions, time, versions or messages, but this binary's state \
             machine does not support them; start the member with the binary that the others run",
            self.group
        ))
    }
}

fn applied_or_lost(reply: Option<AnyReply>) -> Reply<AnyReply> {
    reply.map_or_else(|| Reply::Refused(RequestError::ReplyLost), Reply::Applied)
}
