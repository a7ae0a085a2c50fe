//! Client sessions, which apply a retried command once.
//!
//! ```text
//! 's' | id           →  TTL | expiry | sequence | digest | has reply | reply
//! 'w' | id | number  →  the same, as it was after an earlier command in order
//! 'e' | time | id    →  nothing
//! ```
//!
//! A command renews its session without moving the `e` row. When that row comes due, the session is
//! either removed or listed again at its real expiry.

use super::RequestError;
use super::header::unreadable;
use crate::SessionId;
use crate::codec::varint::{put_bool, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::types::StorageError;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_raft::buggify;
use quorate_storage::btree::{Tree, View};
use std::fmt;
use std::ops::Range;

pub(super) const LATEST: Range<&str> = "s".."t";
pub(super) const EARLIER: Range<&str> = "w".."x";

/// Number of sessions that one log entry examines for expiry.
const EXPIRIES_PER_ENTRY: usize = 1024;

/// Number of commands in order whose replies a session keeps.
const WINDOW: u64 = 256;

/// The result of an operation.
#[derive(PartialEq, Eq)]
pub enum Reply<R> {
    /// The state machine's reply.
    Applied(R),
    /// The operation has no result.
    Done,
    /// The session has refused the command.
    Refused(RequestError),
}

impl<R: fmt::Debug> fmt::Debug for Reply<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Applied(reply) => reply.fmt(f),
            Reply::Done => f.write_str("()"),
            Reply::Refused(error) => error.fmt(f),
        }
    }
}

pub(super) struct Session {
    ttl_ms: u64,
    expires_ms: u64,
    /// The number, checksum and reply of the latest command. The reply is missing if it cannot be
    /// encoded, or was not in the `ReplyLog` after a crash.
    pub sequence: u64,
    pub digest: u32,
    pub reply: Option<Bytes>,
}

/// The sessions of one group.
#[derive(Debug, Default)]
pub(super) struct SessionTable {
    /// The time of the first `e` row.
    pub due_ms: Option<u64>,
}

fn session_key(id: SessionId) -> Vec<u8> {
    [&b"s"[..], &id.0.to_be_bytes()].concat()
}

fn window_key(id: SessionId, sequence: u64) -> Vec<u8> {
    [&b"w"[..], &id.0.to_be_bytes(), &(sequence % WINDOW).to_be_bytes()].concat()
}

fn expiry_key(time_ms: u64, id: SessionId) -> Vec<u8> {
    [&b"e"[..], &time_ms.to_be_bytes(), &id.0.to_be_bytes()].concat()
}

fn first_expiry(tree: &Tree) -> Result<Option<(u64, SessionId)>, StorageError> {
    if tree.is_empty() {
        return Ok(None);
    }
    let Some((key, _)) = tree.view().range("e".."f").next().transpose()? else { return Ok(None) };
    let number = |at: usize| key.get(at..at + 8)?.try_into().ok().map(u64::from_be_bytes);
    let found = number(1).zip(number(9).map(SessionId));
    found.map(Some).ok_or_else(|| short_key(&key))
}

fn short_key(key: &Bytes) -> StorageError {
    unreadable("session", &Reader::new(key).error("a short key"))
}

impl SessionTable {
    pub fn load(tree: &Tree) -> Result<SessionTable, StorageError> {
        Ok(SessionTable { due_ms: first_expiry(tree)?.map(|(time_ms, _)| time_ms) })
    }

    /// Opens a session, unless one with this ID exists.
    pub fn open(
        &mut self,
        tree: &mut Tree,
        id: SessionId,
        ttl_ms: u64,
        now_ms: u64,
    ) -> Result<(), StorageError> {
        if Session::read(tree, id)?.is_some() {
            return Ok(());
        }
        let session = Session { ttl_ms, expires_ms: 0, sequence: 0, digest: 0, reply: None };
        self.start(tree, id, &session, now_ms)
    }

    /// Removes a session. Its `e` row stays until it is due.
    pub fn close(tree: &mut Tree, id: SessionId) -> Result<(), StorageError> {
        tree.remove_range(window_key(id, 0)..=window_key(id, WINDOW - 1))?;
        tree.remove(&session_key(id)).map(drop)
    }

    /// Gives every session that was alive at `before_ms` its whole TTL from the earlier time `now_ms`.
    pub fn rewind(
        &mut self,
        tree: &mut Tree,
        before_ms: u64,
        now_ms: u64,
    ) -> Result<(), StorageError> {
        let view = tree.view();
        for row in view.range("e".."f") {
            tree.remove(&row?.0)?;
        }
        self.due_ms = None;
        Session::for_each(&view, LATEST, |id, session| {
            if session.expires_ms > before_ms {
                self.start(tree, id, &session, now_ms)
            } else {
                SessionTable::close(tree, id)
            }
        })
    }

    fn start(
        &mut self,
        tree: &mut Tree,
        id: SessionId,
        session: &Session,
        now_ms: u64,
    ) -> Result<(), StorageError> {
        let expires_ms = session.renew(tree, id, now_ms)?;
        self.due_ms = Some(self.due_ms.map_or(expires_ms, |due_ms| due_ms.min(expires_ms)));
        tree.put(&expiry_key(expires_ms, id), Bytes::new(), true).map(drop)
    }

    /// Removes some of the sessions that have expired.
    pub fn expire(&mut self, tree: &mut Tree, now_ms: u64) -> Result<(), StorageError> {
        if self.due_ms.is_none_or(|due_ms| due_ms > now_ms) {
            return Ok(());
        }
        for _ in 0..buggify::limit("session-expiries", EXPIRIES_PER_ENTRY, 1) {
            let Some((time_ms, id)) = first_expiry(tree)?.filter(|expiry| expiry.0 <= now_ms)
            else {
                break;
            };
            tree.remove(&expiry_key(time_ms, id))?;
            match Session::get(tree, id, now_ms)? {
                Some(session) => {
                    tree.put(&expiry_key(session.expires_ms, id), Bytes::new(), true)?;
                }
                None => SessionTable::close(tree, id)?,
            }
        }
        *self = SessionTable::load(tree)?;
        Ok(())
    }
}

impl Session {
    /// Returns the session, unless it has expired.
    pub fn get(tree: &Tree, id: SessionId, now_ms: u64) -> Result<Option<Session>, StorageError> {
        Ok(Session::read(tree, id)?.filter(|session| session.expires_ms > now_ms))
    }

    fn read(tree: &Tree, id: SessionId) -> Result<Option<Session>, StorageError> {
        tree.get(&session_key(id))?.map(|item| Session::decode(&item.value)).transpose()
    }

    /// Returns the session as it was after the command `sequence`, if that is in its window.
    pub fn earlier(
        tree: &Tree,
        id: SessionId,
        sequence: u64,
    ) -> Result<Option<Session>, StorageError> {
        let row = tree.get(&window_key(id, sequence))?;
        let session = row.map(|item| Session::decode(&item.value)).transpose()?;
        Ok(session.filter(|session| session.sequence == sequence))
    }

    /// Moves the latest command to the window, before the next one replaces it.
    pub fn keep_in_window(&self, tree: &mut Tree, id: SessionId) -> Result<(), StorageError> {
        tree.set(&window_key(id, self.sequence), &self.encode(0), true).map(drop)
    }

    /// Visits the sessions in `rows`, which are `LATEST` or `EARLIER`.
    pub fn for_each(
        view: &View,
        rows: Range<&str>,
        mut visit: impl FnMut(SessionId, Session) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        for row in view.range(rows) {
            let (key, value) = row?;
            let id = key[1..].first_chunk().ok_or_else(|| short_key(&key))?;
            visit(SessionId(u64::from_be_bytes(*id)), Session::decode(&value)?)?;
        }
        Ok(())
    }

    fn decode(bytes: &Bytes) -> Result<Session, StorageError> {
        let decode = |r: &mut Reader<'_>| {
            Ok::<_, DecodeError>(Session {
                ttl_ms: r.varint("TTL")?,
                expires_ms: r.varint("expiry")?,
                sequence: r.varint("sequence")?,
                digest: r.u32_le("digest")?,
                reply: r.option("reply flag", |r| r.raw(r.remaining(), "reply"))?,
            })
        };
        decode(&mut Reader::new(bytes)).map_err(|error| unreadable("session", &error))
    }

    /// Stores the session with a new expiry, which it returns.
    pub fn renew(&self, tree: &mut Tree, id: SessionId, now_ms: u64) -> Result<u64, StorageError> {
        let expires_ms = now_ms.saturating_add(self.ttl_ms);
        tree.set(&session_key(id), &self.encode(expires_ms), true).map(|_| expires_ms)
    }

    fn encode(&self, expires_ms: u64) -> BytesMut {
        let mut out = BytesMut::new();
        [self.ttl_ms, expires_ms, self.sequence].into_iter().for_each(|n| put_varint(&mut out, n));
        out.put_u32_le(self.digest);
        put_bool(&mut out, self.reply.is_some());
        out.put_slice(self.reply.as_deref().unwrap_or_default());
        out
    }
}
