//! Applies the commands of one log entry: their versions, their time, their sessions, and the
//! application's part.

use super::engine_hash::EngineHash;
use super::header::Header;
use super::machine_type::{AnyCalls, AnyReply, Called, MachineType};
use super::reply_log::ReplyLog;
use super::sessions::{Session, SessionTable};
use super::{Command, Operation, Reply, RequestError, Stamp};
use crate::codec::checksum::crc32;
use crate::types::{GroupId, LogIndex, StorageError};
use crate::{ApplyContext, SessionId};
use quorate_raft::probes::probe;
use quorate_storage::btree::Tree;

/// A session keeps no larger reply, because its row must fit into a chunk of a snapshot.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// What the entry `at` may change of a `Managed`, whose fields these are.
pub(super) struct Applying<'a> {
    pub at: ApplyContext,
    pub group: GroupId,
    pub machine_type: &'static MachineType,
    /// `None` if the application's store already has the effects of the entry.
    pub application: Option<&'a mut dyn AnyCalls>,
    pub tree: Option<&'a mut Tree>,
    pub header: &'a mut Header,
    pub is_header_dirty: &'a mut bool,
    pub sessions: &'a mut SessionTable,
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
        self.engine_hash.is_stale |= !matches!(operation, Operation::Hash(_));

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
                self.apply_once((id, sequence, digest), command, has_caller)
            }
        }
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

        if sequence > session.sequence {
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
        self.header_mut().skip(latest);

        // The first attempt may be from before the cluster version allowed unordered digests.
        let is_same = session.digest == digest || session.digest == crc32(command);
        if sequence != session.sequence || !is_same || sequence == 0 {
            return Ok(Reply::Refused(RequestError::SequenceUsed { latest: session.sequence }));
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
            "the log of Raft group {} uses sessions, time or versions, but this binary's state \
             machine does not support them; start the member with the binary that the others run",
            self.group
        ))
    }
}

fn applied_or_lost(reply: Option<AnyReply>) -> Reply<AnyReply> {
    reply.map_or_else(|| Reply::Refused(RequestError::ReplyLost), Reply::Applied)
}
