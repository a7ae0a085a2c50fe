//! The commands of a `Managed` machine, and their encoding.
//!
//! ```text
//! | proposal header | tag 128 | version | time | flags | [epoch - 1] | kind | fields of the kind | command |
//! ```
//!
//! An application's command without a stamp has the engine's plain encoding instead (tag 0).
//!
//! # Why do versions and time travel in the commands?
//!
//! The proposing member stamps a command with the active application version and the time (`clock`). A group
//! migrates when it applies the first entry with a higher version, and its time is the maximum of
//! its stamps. Both are therefore functions of the group's own log, and need no order between
//! groups. The leader of an idle group proposes an empty entry when one is due. A machine that uses
//! neither keeps the encoding of earlier releases.

use super::HashStep;
use super::outbox::{Position, Receipt, Stream};
use crate::SessionId;
use crate::codec::checksum::crc32;
use crate::codec::command_batch::COMMANDS_MAX;
use crate::codec::proposal::{
    FORMAT, MACHINE_COMMAND, decode_header, decode_plain_proposal, encode_header,
};
use crate::codec::varint::{put_varint, varint_len};
use crate::codec::{DecodeError, Reader};
use crate::types::version::ClusterVersion;
use crate::types::{Payload, Proposal, RequestId};
use bytes::{BufMut, Bytes, BytesMut};
use std::cmp::max_by_key;

/// Enough for what usually precedes the command.
const PREFIX_BYTES: usize = 40;
/// The format, the origin and the tag.
const PLAIN_PREFIX_BYTES: usize = 10;
const STAMPED: u8 = 128;
const APPLY: u8 = 0;
const ADVANCE: u8 = 1;
const OPEN_SESSION: u8 = 2;
const APPLY_ONCE: u8 = 3;
const CLOSE_SESSION: u8 = 4;
const APPLY_ONCE_WITH_DIGEST: u8 = 5;
const UPDATE_HASH: u8 = 6;
const REMOVE_HASH: u8 = 7;
const APPLY_IN_ORDER: u8 = 8;
const APPLY_MANY: u8 = 9;
const DELIVER: u8 = 10;
const ACKNOWLEDGE: u8 = 11;
const RECLAIMS: u8 = 1;
const HAS_EPOCH: u8 = 2;

/// What the proposing member adds to a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The active application version, to which the group migrates first.
    pub version: u32,
    /// How often the time has been reset. A group ignores the time of an earlier epoch.
    pub epoch: u64,
    /// Milliseconds since 1970, or 0 if the command carries no time.
    pub time_ms: u64,
    /// Whether the member is short of space, and the command frees some.
    pub reclaims: bool,
}

impl Stamp {
    pub const NONE: Stamp = Stamp { version: 1, epoch: 0, time_ms: 0, reclaims: false };
}

/// What a log entry does, after its stamp has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation<C = Bytes> {
    /// Applies a command of the application.
    Apply(C),
    /// Nothing more.
    Advance,
    /// Opens a session that expires after `ttl_ms` without a command.
    OpenSession { id: SessionId, ttl_ms: u64 },
    /// Removes a session.
    CloseSession { id: SessionId },
    /// Applies a command, unless the session has done so. `digest` identifies the command. If it
    /// is 0, decoding fills in the checksum of the encoded command.
    ApplyOnce { id: SessionId, sequence: u64, digest: u32, command: C },
    /// Like `ApplyOnce`, but only directly after the session's previous sequence number.
    ApplyInOrder { id: SessionId, sequence: u64, digest: u32, command: C },
    /// Applies several commands, each of which follows its length.
    ApplyMany(C),
    /// Applies another group's message, unless that has been done. The message at `after` must have been.
    Deliver { stream: Stream, after: Position, position: Position, command: C },
    /// Removes messages from the outbox.
    Acknowledge(Vec<Receipt>),
    /// Changes the hash that the engine keeps of the state.
    Hash(HashStep),
}

impl<C> Operation<C> {
    /// Returns the application's command, if there is exactly one.
    #[inline]
    pub fn command(&self) -> Option<&C> {
        match self {
            Operation::Apply(command)
            | Operation::ApplyOnce { command, .. }
            | Operation::ApplyInOrder { command, .. }
            | Operation::Deliver { command, .. } => Some(command),
            _ => None,
        }
    }

    /// Returns what ends the operation's encoding.
    #[inline]
    pub(super) fn payload(&self) -> Option<&C> {
        if let Operation::ApplyMany(commands) = self { Some(commands) } else { self.command() }
    }

    pub fn uses_session(&self) -> bool {
        use Operation::{ApplyInOrder, ApplyOnce, CloseSession, OpenSession};
        matches!(
            self,
            OpenSession { .. } | CloseSession { .. } | ApplyOnce { .. } | ApplyInOrder { .. }
        )
    }

    /// Returns the same operation, with the application's command in another form.
    #[inline]
    pub fn map<'a, D>(&'a self, convert: impl FnOnce(&'a C) -> D) -> Operation<D> {
        match *self {
            Operation::Apply(ref command) => Operation::Apply(convert(command)),
            Operation::ApplyMany(ref commands) => Operation::ApplyMany(convert(commands)),
            Operation::ApplyInOrder { id, sequence, digest, ref command } => {
                Operation::ApplyInOrder { id, sequence, digest, command: convert(command) }
            }
            Operation::Deliver { stream, after, position, ref command } => {
                Operation::Deliver { stream, after, position, command: convert(command) }
            }
            Operation::Acknowledge(ref receipts) => Operation::Acknowledge(receipts.clone()),
            Operation::Advance => Operation::Advance,
            Operation::Hash(step) => Operation::Hash(step),
            Operation::OpenSession { id, ttl_ms } => Operation::OpenSession { id, ttl_ms },
            Operation::CloseSession { id } => Operation::CloseSession { id },
            Operation::ApplyOnce { id, sequence, digest, ref command } => {
                Operation::ApplyOnce { id, sequence, digest, command: convert(command) }
            }
        }
    }
}

/// Returns the commands of an `ApplyMany`, up to any that is cut short.
#[inline]
pub(super) fn split(mut commands: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let command;
        (command, commands) = postcard::take_from_bytes(commands).ok()?;
        Some(command)
    })
}

/// Returns whether `commands` consists of whole commands, and of no more than an entry may have.
fn is_well_formed(commands: &[u8]) -> bool {
    let sizes = split(commands).take(COMMANDS_MAX).map(|it| varint_len(it.len() as u64) + it.len());
    !commands.is_empty() && sizes.sum::<usize>() == commands.len()
}

impl Operation {
    #[inline]
    pub(super) fn borrowed(&self) -> Operation<&[u8]> {
        self.map(|command| &command[..])
    }
}

/// The content of one proposal.
#[derive(Clone, PartialEq, Eq)]
pub struct Command<C = Bytes> {
    pub stamp: Stamp,
    pub operation: Operation<C>,
}

impl<C> From<Operation<C>> for Command<C> {
    fn from(operation: Operation<C>) -> Command<C> {
        Command { stamp: Stamp::NONE, operation }
    }
}

impl<C: std::fmt::Debug> std::fmt::Debug for Command<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.operation {
            Operation::Apply(command) => command.fmt(f)?,
            Operation::Deliver { position, command, .. } => {
                write!(f, "{command:?} from index {} of its sender", position.0)?
            }
            Operation::ApplyOnce { id, sequence, command, .. }
            | Operation::ApplyInOrder { id, sequence, command, .. } => {
                write!(f, "{command:?} as number {sequence} of session {id}")?
            }
            other => other.fmt(f)?,
        }
        if self.stamp.version > 1 {
            write!(f, " in version {}", self.stamp.version)?;
        }
        if self.stamp.time_ms > 0 {
            write!(f, " at {} ms", self.stamp.time_ms)?;
        }
        Ok(())
    }
}

impl<C: AsRef<[u8]>> Command<C> {
    /// Returns the oldest cluster version at which every member can apply this command.
    #[inline]
    pub(super) fn min_version(&self) -> ClusterVersion {
        use Operation::{Acknowledge, ApplyInOrder, ApplyMany, Deliver, Hash};
        if let Hash(_) | ApplyInOrder { .. } | ApplyMany(_) | Deliver { .. } | Acknowledge(_) =
            self.operation
        {
            return ClusterVersion::V6;
        }
        if self.explicit_digest().is_some() {
            return ClusterVersion::V5;
        }
        if self.stamp.epoch > 0 || matches!(self.operation, Operation::CloseSession { .. }) {
            return ClusterVersion::V4;
        }
        if self.is_plain() { ClusterVersion::V1 } else { ClusterVersion::V3 }
    }

    /// Returns the digest of a command in a session, if decoding could not compute it.
    fn explicit_digest(&self) -> Option<u32> {
        let Operation::ApplyOnce { digest, command, .. } = &self.operation else { return None };
        (*digest != 0 && *digest != crc32(command.as_ref())).then_some(*digest)
    }

    /// Returns whether every release of the engine can decode this command.
    fn is_plain(&self) -> bool {
        self.stamp == Stamp::NONE && matches!(self.operation, Operation::Apply(_))
    }
}

impl Command {
    /// Returns whether `proposal` has the tag of such a command, and so is no cluster command.
    #[inline]
    pub(super) fn is_in(proposal: &Bytes) -> bool {
        let r = &mut Reader::new(proposal);
        matches!(decode_header(r), Ok((FORMAT, _)))
            && matches!(r.u8("command tag"), Ok(MACHINE_COMMAND | STAMPED))
    }

    pub(crate) fn encode(&self, id: RequestId) -> Bytes {
        let command = self.operation.payload().map_or(&[][..], |command| command);
        // `Bytes` with spare capacity would take a second allocation.
        let prefix =
            if self.is_plain() { PLAIN_PREFIX_BYTES + varint_len(id.seq) } else { PREFIX_BYTES };
        let mut out = BytesMut::with_capacity(prefix + command.len());
        self.encode_into(id, &mut out);
        out.freeze()
    }

    pub(super) fn encode_into(&self, id: RequestId, out: &mut BytesMut) {
        encode_header(FORMAT, id, out);
        if self.is_plain() {
            out.put_u8(MACHINE_COMMAND);
        } else {
            self.encode_stamped(out);
        }
        out.put_slice(self.operation.payload().map_or(&[][..], |command| command));
    }

    fn encode_stamped(&self, out: &mut BytesMut) {
        out.put_u8(STAMPED);
        put_varint(out, self.stamp.version.into());
        put_varint(out, self.stamp.time_ms);
        let has_epoch = self.stamp.epoch > 0;
        out.put_u8(RECLAIMS * u8::from(self.stamp.reclaims) + HAS_EPOCH * u8::from(has_epoch));
        if has_epoch {
            put_varint(out, self.stamp.epoch - 1);
        }

        match &self.operation {
            Operation::Apply(_) => out.put_u8(APPLY),
            Operation::ApplyMany(_) => out.put_u8(APPLY_MANY),
            Operation::ApplyInOrder { id, sequence, digest, .. } => {
                out.put_u8(APPLY_IN_ORDER);
                out.put_u64_le(id.0);
                put_varint(out, *sequence);
                out.put_u32_le(*digest);
            }
            Operation::Deliver { stream, after, position, .. } => {
                out.put_u8(DELIVER);
                out.put_u64_le(stream.0);
                after.encode(out);
                position.encode(out);
            }
            Operation::Acknowledge(receipts) => {
                out.put_u8(ACKNOWLEDGE);
                put_varint(out, receipts.len() as u64);
                receipts.iter().for_each(|receipt| receipt.encode(out));
            }
            Operation::Advance => out.put_u8(ADVANCE),
            Operation::Hash(HashStep::Update) => out.put_u8(UPDATE_HASH),
            Operation::Hash(HashStep::Remove) => out.put_u8(REMOVE_HASH),
            Operation::OpenSession { id, ttl_ms } => {
                out.put_u8(OPEN_SESSION);
                out.put_u64_le(id.0);
                put_varint(out, *ttl_ms);
            }
            Operation::CloseSession { id } => {
                out.put_u8(CLOSE_SESSION);
                out.put_u64_le(id.0);
            }
            Operation::ApplyOnce { id, sequence, .. } => {
                let digest = self.explicit_digest();
                out.put_u8(if digest.is_some() { APPLY_ONCE_WITH_DIGEST } else { APPLY_ONCE });
                out.put_u64_le(id.0);
                put_varint(out, *sequence);
                out.extend(digest.into_iter().flat_map(u32::to_le_bytes));
            }
        }
    }

    /// Decodes a proposal, but not the application's command in it.
    pub(crate) fn decode(bytes: &Bytes) -> Result<Proposal<Command>, DecodeError> {
        let (id, Command { stamp, operation }) = match Command::read(&mut Reader::new(bytes)) {
            Ok(read) => read,
            // It may be a cluster command. If it is not, the decoder that got further knows best.
            Err(error) => {
                let further = |other: DecodeError| max_by_key(error, other, |it| it.offset);
                return decode_plain_proposal(bytes, |_| None).map_err(further);
            }
        };

        let operation = operation.map(|command| bytes.slice_ref(command));
        Ok(Proposal { id, payload: Payload::Machine(Command { stamp, operation }) })
    }
}

impl<'a> Command<&'a [u8]> {
    /// Like `decode`, but borrows the application's command, and refuses a cluster command.
    #[inline(always)]
    pub(super) fn read(r: &mut Reader<'a>) -> Result<(RequestId, Self), DecodeError> {
        let (format, id) = decode_header(r)?;
        let unknown = r.error("known command");

        match (format, r.u8("command tag")?) {
            (FORMAT, MACHINE_COMMAND) => Ok((id, Operation::Apply(r.rest()).into())),
            (FORMAT, STAMPED) => Ok((id, Command::read_stamped(r)?.ok_or(unknown)?)),
            _ => Err(unknown),
        }
    }

    /// Returns `None` for an unknown operation.
    fn read_stamped(r: &mut Reader<'a>) -> Result<Option<Self>, DecodeError> {
        let version =
            u32::try_from(r.varint("application version")?).ok().filter(|version| *version > 0);
        let time_ms = r.varint("time")?;
        let flags = r.u8("flags")?;
        let epoch = match flags & !RECLAIMS {
            0 => 0,
            HAS_EPOCH => r.varint("epoch")?.saturating_add(1),
            _ => return Err(r.error("known flags")),
        };
        let version = version.ok_or(r.error("an application version"))?;
        let stamp = Stamp { version, epoch, time_ms, reclaims: flags & RECLAIMS != 0 };

        let operation = match r.u8("kind of operation")? {
            APPLY => Some(Operation::Apply(r.rest())),
            APPLY_MANY => Some(r.rest()).filter(|it| is_well_formed(it)).map(Operation::ApplyMany),
            APPLY_IN_ORDER => {
                let id = SessionId(r.u64_le("session")?);
                let (sequence, digest) = (r.varint("sequence")?, r.u32_le("digest")?);
                Some(Operation::ApplyInOrder { id, sequence, digest, command: r.rest() })
            }
            DELIVER => {
                let stream = Stream(r.u64_le("stream")?);
                let (after, position) = (Position::read(r)?, Position::read(r)?);
                Some(Operation::Deliver { stream, after, position, command: r.rest() })
            }
            ACKNOWLEDGE => {
                let receipts = r.list(11, "receipts", Receipt::read)?;
                r.finish().ok().map(|()| Operation::Acknowledge(receipts))
            }
            ADVANCE => r.finish().ok().map(|()| Operation::Advance),
            UPDATE_HASH => r.finish().ok().map(|()| Operation::Hash(HashStep::Update)),
            REMOVE_HASH => r.finish().ok().map(|()| Operation::Hash(HashStep::Remove)),
            OPEN_SESSION => {
                let id = SessionId(r.u64_le("session")?);
                let ttl_ms = r.varint("session's TTL")?;
                r.finish().ok().map(|()| Operation::OpenSession { id, ttl_ms })
            }
            CLOSE_SESSION => {
                let id = SessionId(r.u64_le("session")?);
                r.finish().ok().map(|()| Operation::CloseSession { id })
            }
            kind @ (APPLY_ONCE | APPLY_ONCE_WITH_DIGEST) => {
                let id = SessionId(r.u64_le("session")?);
                let sequence = r.varint("sequence")?;
                let digest =
                    (kind == APPLY_ONCE_WITH_DIGEST).then(|| r.u32_le("digest")).transpose()?;
                let command = r.rest();

                // Each command has only one encoding.
                let checksum = crc32(command);
                let is_needless = digest == Some(0) || digest == Some(checksum);
                let digest = digest.unwrap_or(checksum);
                (!is_needless).then_some(Operation::ApplyOnce { id, sequence, digest, command })
            }
            _ => None,
        };

        Ok(operation.map(|operation| Command { stamp, operation }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::proposal::encode_serde_proposal;
    use proptest::prelude::*;

    const EMPTY_LIST: Bytes = Bytes::from_static(&[0]);
    const ID: RequestId = RequestId { origin: 1, seq: 2 };

    fn decoded(bytes: &Bytes) -> Option<Command> {
        match Command::decode(bytes).ok()?.payload {
            Payload::Machine(command) => Some(command),
            Payload::Cluster(_) => None,
        }
    }

    #[test]
    fn a_command_without_a_stamp_has_the_released_encoding() {
        let command = Command::from(Operation::Apply(EMPTY_LIST));
        assert_eq!(command.encode(ID), encode_serde_proposal(ID, &Vec::<u8>::new()));
        assert_eq!(decoded(&command.encode(ID)), Some(command));
    }

    #[test]
    fn stamped_commands_keep_their_bytes() {
        let (stamp, id) =
            (Stamp { version: 2, epoch: 0, time_ms: 300, reclaims: true }, SessionId(7));
        let once =
            Operation::ApplyOnce { id, sequence: 9, digest: crc32(&[0]), command: EMPTY_LIST };
        let unordered = Operation::ApplyOnce { id, sequence: 9, digest: 6, command: EMPTY_LIST };
        let in_order = Operation::ApplyInOrder { id, sequence: 9, digest: 6, command: EMPTY_LIST };
        let (stream, after, position) =
            (Stream(7), Position::default(), Position(crate::LogIndex(3), 1));
        let message = Operation::Deliver { stream, after, position, command: EMPTY_LIST };
        let receipt = Receipt { receiver: "a".into(), stream, position };
        let cases: [(_, &[u8]); 12] = [
            (in_order, &[8, 7, 0, 0, 0, 0, 0, 0, 0, 9, 6, 0, 0, 0, 0]),
            (Operation::ApplyMany(Bytes::from_static(&[1, 5, 0])), &[9, 1, 5, 0]),
            (message, &[10, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 1, 0]),
            (
                Operation::Acknowledge(vec![receipt]),
                &[11, 1, 1, b'a', 7, 0, 0, 0, 0, 0, 0, 0, 3, 1],
            ),
            (Operation::Apply(EMPTY_LIST), &[0, 0]),
            (Operation::Advance, &[1]),
            (Operation::Hash(HashStep::Update), &[6]),
            (Operation::Hash(HashStep::Remove), &[7]),
            (Operation::OpenSession { id, ttl_ms: 5 }, &[2, 7, 0, 0, 0, 0, 0, 0, 0, 5]),
            (Operation::CloseSession { id }, &[4, 7, 0, 0, 0, 0, 0, 0, 0]),
            (once, &[3, 7, 0, 0, 0, 0, 0, 0, 0, 9, 0]),
            (unordered, &[5, 7, 0, 0, 0, 0, 0, 0, 0, 9, 6, 0, 0, 0, 0]),
        ];
        for (operation, tail) in cases {
            let command = Command { stamp, operation };
            let bytes = command.encode(ID);
            assert_eq!(bytes[10..], [&[128, 2, 0xac, 2, 1], tail].concat());
            assert_eq!(decoded(&bytes), Some(command));
        }
    }

    #[test]
    fn arbitrary_bytes_decode_to_what_they_encode_or_not_at_all() {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let tails = proptest::collection::vec(0..12_u8, 0..20);
        let check = |tail: Vec<u8>| {
            let bytes = Bytes::from([&[1, 1, 0, 0, 0, 0, 0, 0, 0, 2, STAMPED], &tail[..]].concat());
            let command = decoded(&bytes).filter(|it| !it.is_plain());
            prop_assert!(command.is_none_or(|it| it.encode(ID) == bytes));
            Ok(())
        };
        runner.run(&tails, check).unwrap();
    }
}
