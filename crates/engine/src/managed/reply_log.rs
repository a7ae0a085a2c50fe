//! The replies of sessions and the messages for other groups, in a file beside a store of the application's own.
//!
//! ```text
//! record:  length 4 | checksum 4 | session 8 | sequence 8 | reply
//!      or  length 4 | checksum 4 | key length 8 | 0 8 | key and value of a row of the outbox
//! ```
//!
//! After a crash, the store may be ahead of the checkpoint that holds the sessions. The commands in
//! between cannot run again, so their replies and messages are made durable here before the store commits.

use super::outbox::{self, Position};
use super::sessions::{EARLIER, LATEST, Session};
use crate::SessionId;
use crate::codec::Reader;
use crate::codec::checksum::crc32;
use crate::machine::context::StoreDir;
use crate::types::{LogIndex, StorageError};
use bytes::{BufMut, Bytes};
use quorate_raft::buggify;
use quorate_storage::btree::Tree;
use std::collections::BTreeMap;

pub(super) const REPLIES_FILE: &str = ".quorate-replies";
const TEMPORARY_FILE: &str = ".quorate-replies.tmp";
/// The file is rewritten once it has doubled, and grown by this much more.
const SLACK_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(super) struct ReplyLog {
    dir: StoreDir,
    end: u64,
    /// It begins at 0, so each process starts a new file, and never appends to a torn record.
    end_max: u64,
    unsaved: Vec<u8>,
    recovered: BTreeMap<(SessionId, u64), Bytes>,
    recovered_messages: BTreeMap<Position, (Bytes, Bytes)>,
}

impl ReplyLog {
    /// Reads the file if the store `is_ahead` of the sessions.
    pub fn open(dir: StoreDir, is_ahead: bool) -> Result<ReplyLog, StorageError> {
        let mut recovered = BTreeMap::new();
        let mut recovered_messages = BTreeMap::new();
        if is_ahead && dir.disk().exists(&dir.location().join(REPLIES_FILE))? {
            let file = dir.open(REPLIES_FILE)?;
            let mut bytes = vec![0; file.len()? as usize];
            file.read_exact_at(&mut bytes, 0)?;
            let bytes = Bytes::from(bytes);
            let mut reader = Reader::new(&bytes);

            while let Some(((id, sequence), body)) = read_record(&mut reader) {
                if sequence > 0 {
                    recovered.insert((id, sequence), body);
                } else if let Some((key, value)) = body.split_at_checked(id.0 as usize) {
                    let row = (body.slice_ref(key), body.slice_ref(value));
                    recovered_messages.extend(outbox::position_of(key).map(|at| (at, row)));
                }
            }
        }
        Ok(ReplyLog { dir, end: 0, end_max: 0, unsaved: Vec::new(), recovered, recovered_messages })
    }

    /// Returns the reply to a command that the store had applied when it was opened.
    pub fn recover(&mut self, id: SessionId, sequence: u64) -> Option<Bytes> {
        self.recovered.remove(&(id, sequence)).map(|reply| Bytes::copy_from_slice(&reply))
    }

    /// Returns the rows of the messages that the entry at `index` has sent, which the store had applied when
    /// it was opened. One may be missing if a committed entry has acknowledged it.
    pub fn recover_messages(&mut self, index: LogIndex) -> Vec<(Bytes, Bytes)> {
        let of_entry = Position(index, 0)..=Position(index, u32::MAX);
        self.recovered_messages.extract_if(of_entry, |_, _| true).map(|(_, row)| row).collect()
    }

    /// Adds the session's latest reply.
    pub fn add(&mut self, id: SessionId, session: &Session) {
        let Some(reply) = &session.reply else { return };
        self.add_record([&id.0.to_le_bytes()[..], &session.sequence.to_le_bytes(), reply].concat());
    }

    pub fn add_message(&mut self, key: &[u8], value: &[u8]) {
        self.add_record([&(key.len() as u64).to_le_bytes()[..], &[0; 8], key, value].concat());
    }

    fn add_record(&mut self, body: Vec<u8>) {
        self.unsaved.put_u32_le(body.len() as u32);
        self.unsaved.put_u32_le(crc32(&body));
        self.unsaved.extend(body);
    }

    /// Makes the added replies durable. `sessions` is the services tree, which has them too.
    pub fn save(&mut self, sessions: &Tree) -> Result<(), StorageError> {
        if self.unsaved.is_empty() {
            return Ok(());
        }
        if self.end < self.end_max {
            return self.append(REPLIES_FILE);
        }

        // The file has reached its limit, so rewrite it from the sessions.
        self.recovered.clear();
        self.unsaved.clear();
        self.recovered_messages.clear();
        let view = sessions.view();
        for rows in [LATEST, EARLIER] {
            Session::for_each(&view, rows, |id, session| {
                self.add(id, &session);
                Ok(())
            })?;
        }
        for row in view.range(outbox::ROWS) {
            let (key, value) = row?;
            self.add_message(&key, &value);
        }

        self.dir.remove_if_exists(TEMPORARY_FILE)?;
        self.end = 0;
        self.append(TEMPORARY_FILE)?;
        self.end_max = 2 * self.end + buggify::limit("reply-log", SLACK_BYTES, 64);
        self.dir.rename(TEMPORARY_FILE, REPLIES_FILE)
    }

    /// The file is not kept open, because there may be thousands.
    fn append(&mut self, name: &str) -> Result<(), StorageError> {
        let file = self.dir.open(name)?;
        let records = std::mem::take(&mut self.unsaved);
        file.write_at(&[&records], self.end)?;
        self.end += records.len() as u64;
        file.sync_data()
    }
}

/// Returns `None` at the end of the file, and at a torn record.
fn read_record(reader: &mut Reader<'_>) -> Option<((SessionId, u64), Bytes)> {
    let length = reader.u32_le("length").ok()?;
    let checksum = reader.u32_le("checksum").ok()?;
    let body = reader.raw(length as usize, "record").ok().filter(|body| crc32(body) == checksum)?;
    let fields = &mut Reader::new(&body);
    let key = (SessionId(fields.u64_le("session").ok()?), fields.u64_le("sequence").ok()?);
    Some((key, body.slice(fields.offset()..)))
}
