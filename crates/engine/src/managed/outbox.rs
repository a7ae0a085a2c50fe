//! The commands that a group has sent to other groups, and how far it has received theirs.
//!
//! ```text
//! 'o' | receiver's name | 0 | position  →  stream 8 | application version | command
//! 'i' | stream                          →  position
//! ```
//!
//! A sent command is a *message*. It stays in the sender's tree until a log entry acknowledges it, and the
//! receiver applies it only if its position is beyond the last one of its stream. `services::relay` carries
//! messages, and may repeat or lose any attempt.
//!
//! # Why are messages not simply numbered?
//!
//! A sender that is restored, imported, forced or created again would reuse its numbers, and the receiver
//! would take new messages for duplicates. A position is a log index, which every recovery makes jump. A new
//! group or cluster begins new streams, and the messages that it has inherited keep theirs.

use super::header::unreadable;
use super::machine_type::MachineType;
use crate::codec::varint::{put_bytes, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::types::{ClusterId, GroupId, LogIndex, StorageError};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_raft::buggify;
use quorate_storage::btree::Tree;
use sha1::{Digest, Sha1};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const ROWS: std::ops::Range<&str> = "o".."p";
const POSITION_BYTES: usize = 12;
/// Limits of the messages of a lane that are in memory. The first one may be larger.
const HEAD_MESSAGES_MAX: usize = 256;
const HEAD_BYTES_MAX: usize = 1 << 20;

/// A message's place among those of its sender: the entry that sent it, and a number within that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub LogIndex, pub u32);

/// Identifies the messages of one group of one cluster for one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stream(pub u64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub stream: Stream,
    pub position: Position,
    /// The sender's application version, which the receiver must reach first.
    pub version: u32,
    pub command: Bytes,
}

/// Says that the group `receiver` has applied a stream up to a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub receiver: String,
    pub stream: Stream,
    pub position: Position,
}

/// The oldest messages for one receiver. It is never empty.
#[derive(Clone, Debug, Default)]
pub struct Lane {
    pub head: Vec<Message>,
    head_bytes: usize,
    /// Whether further messages are only in the tree.
    pub has_more: bool,
}

/// What a group has yet to get rid of. The core gets a clone after each batch.
#[derive(Clone, Debug, Default)]
pub struct Unacknowledged {
    pub lanes: BTreeMap<Arc<str>, Arc<Lane>>,
    pub messages: u64,
    /// The size of their rows.
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct StoredOutbox {
    /// `None` if there is no message.
    pub pending: Option<Arc<Unacknowledged>>,
    /// The position of the next message, if the same entry sends one.
    next: Position,
}

impl Position {
    fn to_bytes(self) -> Vec<u8> {
        [&self.0.0.to_be_bytes()[..], &self.1.to_be_bytes()].concat()
    }

    fn of_bytes(bytes: &[u8]) -> Option<Position> {
        let (index, number) = bytes.split_first_chunk()?;
        let number = u32::from_be_bytes(number.try_into().ok()?);
        Some(Position(LogIndex(u64::from_be_bytes(*index)), number))
    }

    pub(super) fn encode(self, out: &mut BytesMut) {
        put_varint(out, self.0.0);
        put_varint(out, self.1.into());
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Position, DecodeError> {
        Ok(Position(LogIndex(r.varint("position's index")?), read_u32(r, "position's number")?))
    }
}

pub(crate) fn read_u32(r: &mut Reader<'_>, what: &'static str) -> Result<u32, DecodeError> {
    u32::try_from(r.varint(what)?).map_err(|_| r.error(what))
}

impl Stream {
    pub fn between((cluster, sender): (ClusterId, GroupId), receiver: &str) -> Stream {
        let sender = [cluster.0.to_le_bytes(), sender.0.to_le_bytes()].concat();
        let digest = Sha1::new().chain_update(sender).chain_update(receiver).finalize();
        Stream(u64::from_le_bytes(*digest.first_chunk().expect("a digest has 20 bytes")))
    }

    fn key(self) -> Vec<u8> {
        [&b"i"[..], &self.0.to_be_bytes()].concat()
    }

    /// Returns the position of the last message that the owner of `tree` has applied.
    pub(super) fn received(self, tree: &Tree) -> Result<Position, StorageError> {
        let Some(row) = tree.get(&self.key())? else { return Ok(Position::default()) };
        let malformed = || unreadable("inbox", &Reader::new(&row.value).error("a position"));
        Position::of_bytes(&row.value).ok_or_else(malformed)
    }

    pub(super) fn set_received(self, tree: &mut Tree, to: Position) -> Result<(), StorageError> {
        tree.set(&self.key(), &to.to_bytes(), true).map(drop)
    }
}

impl Receipt {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        put_bytes(out, self.receiver.as_bytes());
        out.put_u64_le(self.stream.0);
        self.position.encode(out);
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Receipt, DecodeError> {
        let (receiver, stream) = (r.string("receiver")?, Stream(r.u64_le("stream")?));
        Ok(Receipt { receiver, stream, position: Position::read(r)? })
    }
}

fn key(receiver: &str, position: Position) -> Vec<u8> {
    [b"o", receiver.as_bytes(), &[0], &position.to_bytes()].concat()
}

/// Returns the position in the key of a message's row.
pub(super) fn position_of(key: &[u8]) -> Option<Position> {
    Position::of_bytes(key.last_chunk::<POSITION_BYTES>()?)
}

/// Returns the receiver and the message of a row.
fn decode<'a>(key: &'a [u8], value: &Bytes) -> Result<(&'a str, Message), StorageError> {
    let r = &mut Reader::new(value);
    let mut read = || {
        let name = key.get(1..key.len().saturating_sub(POSITION_BYTES + 1));
        let named = name.and_then(|name| str::from_utf8(name).ok()).zip(position_of(key));
        let (receiver, position) = named.ok_or(r.error("a message's key"))?;

        let (stream, version) = (Stream(r.u64_le("stream")?), read_u32(r, "version")?);
        let command = Bytes::copy_from_slice(r.rest());
        Ok((receiver, Message { stream, position, version, command }))
    };
    read().map_err(|error| unreadable("outbox", &error))
}

/// Returns every message in the services tree, with its receiver.
#[cfg(feature = "inside")]
pub(super) fn all(tree: &Tree) -> Result<Vec<(String, Message)>, StorageError> {
    let owned =
        |(key, value): (Bytes, Bytes)| decode(&key, &value).map(|(to, it)| (to.to_string(), it));
    tree.view().range(ROWS).map(|row| owned(row?)).collect()
}

impl Lane {
    fn push(&mut self, message: Message) {
        self.has_more |= self.head.len() >= buggify::limit("outbox-head", HEAD_MESSAGES_MAX, 2)
            || self.head_bytes >= HEAD_BYTES_MAX;
        if !self.has_more {
            self.head_bytes += message.command.len();
            self.head.push(message);
        }
    }
}

impl StoredOutbox {
    /// Fails if this binary may be unable to decode one of the messages.
    pub fn load(
        tree: &Tree,
        group: GroupId,
        machine_type: &MachineType,
    ) -> Result<StoredOutbox, StorageError> {
        let mut outbox = StoredOutbox::default();
        for row in tree.view().range(ROWS) {
            let (key, value) = row?;
            let version = outbox.count(&key, &value)?;
            machine_type.check(group, version).map_err(StorageError::application)?;
        }
        Ok(outbox)
    }

    /// Accounts for a new row, which is the last of its lane. Returns its application version.
    fn count(&mut self, key: &[u8], value: &Bytes) -> Result<u32, StorageError> {
        let (receiver, message) = decode(key, value)?;
        let version = message.version;

        let pending = Arc::make_mut(self.pending.get_or_insert_default());
        pending.messages += 1;
        pending.bytes += (key.len() + value.len()) as u64;

        let lane = pending.lanes.entry(receiver.into()).or_default();
        if !lane.has_more {
            Arc::make_mut(lane).push(message);
        }
        Ok(version)
    }

    /// Returns the row for the next message that `sender` sends in the entry at `index`.
    pub fn next_row(
        &mut self,
        sender: (ClusterId, GroupId),
        (index, version): (LogIndex, u32),
        (receiver, command): (&str, &[u8]),
    ) -> (Bytes, Bytes) {
        let position = self.next.max(Position(index, 0));
        self.next = Position(index, position.1 + 1);

        let mut value = BytesMut::new();
        value.put_u64_le(Stream::between(sender, receiver).0);
        put_varint(&mut value, version.into());
        value.put_slice(command);
        (key(receiver, position).into(), value.freeze())
    }

    pub fn add(&mut self, tree: &mut Tree, key: &[u8], value: &Bytes) -> Result<(), StorageError> {
        tree.set(key, value, true)?;
        self.count(key, value).map(drop)
    }

    /// Removes the messages that `receipt` covers.
    pub fn acknowledge(&mut self, tree: &mut Tree, receipt: &Receipt) -> Result<(), StorageError> {
        let receiver = receipt.receiver.as_str();
        let Some(pending) = self.pending.as_mut().filter(|it| it.lanes.contains_key(receiver))
        else {
            return Ok(());
        };
        let pending = Arc::make_mut(pending);

        let last = Position(LogIndex(u64::MAX), u32::MAX);
        let mut lane = Lane::default();
        for row in tree.view().range(key(receiver, Position::default())..=key(receiver, last)) {
            let (key, value) = row?;
            let (_, message) = decode(&key, &value)?;

            if message.stream == receipt.stream && message.position <= receipt.position {
                tree.remove(&key)?;
                pending.messages -= 1;
                pending.bytes -= (key.len() + value.len()) as u64;
                continue;
            }

            lane.push(message);
            if lane.has_more {
                break;
            }
        }

        if lane.head.is_empty() {
            pending.lanes.remove(receiver);
        } else {
            pending.lanes.insert(receiver.into(), Arc::new(lane));
        }
        self.pending.take_if(|pending| pending.lanes.is_empty());
        Ok(())
    }
}
