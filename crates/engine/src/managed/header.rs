//! The row of the services tree that holds a group's version and time.

use crate::codec::varint::{put_bool, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::types::{LogIndex, StorageError};
use bytes::{Bytes, BytesMut};
use quorate_storage::btree::{Tree, View};
use std::collections::VecDeque;
use std::sync::Arc;

const KEY: &[u8] = b"h";
const FORMAT: u64 = 1;
/// The format in which the epoch comes first. It is written only if that is above 0.
const EPOCH_FORMAT: u64 = 2;
/// Number of skipped commands that are remembered.
const SKIPPED_MAX: usize = 1024;

/// The latest commands that were not applied, because their session refused them or had applied
/// them before. A stream of applied commands leaves them out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Skipped {
    /// The entries up to this index are not listed.
    pub forgotten: LogIndex,
    /// Each command's index, and its position in that entry.
    pub commands: VecDeque<(LogIndex, u8)>,
}

impl Skipped {
    /// Returns whether the positions must be stored, which only a command batch can cause.
    pub fn has_positions(&self) -> bool {
        self.commands.iter().any(|(_, position)| *position > 0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// The highest application version in the group's log.
    pub version: u32,
    /// The application version of the group's initial state. It is above 1 if the binary that
    /// created the replica no longer supported version 1.
    pub initial_version: u32,
    /// Whether this is the root group of a new cluster, and has applied no command yet.
    pub is_unused: bool,
    /// The highest epoch in the group's log, and the highest time of that epoch.
    pub epoch: u64,
    pub time_ms: u64,
    /// The index that the application's own store must have reached.
    pub stored_index: LogIndex,
    pub skipped: Option<Arc<Skipped>>,
}

impl Default for Header {
    fn default() -> Header {
        Header {
            version: 1,
            initial_version: 1,
            is_unused: false,
            epoch: 0,
            time_ms: 0,
            stored_index: LogIndex::ZERO,
            skipped: None,
        }
    }
}

impl Header {
    /// Returns the application version of the machine's state.
    pub fn state_version(&self) -> u32 {
        self.version.max(self.initial_version)
    }

    pub fn skip(&mut self, command: (LogIndex, u8)) {
        let skipped = Arc::make_mut(self.skipped.get_or_insert_default());
        skipped.commands.push_back(command);
        if skipped.commands.len() > SKIPPED_MAX {
            skipped.forgotten = skipped.commands.pop_front().unwrap_or_default().0;
        }
    }

    pub fn load(tree: &Tree) -> Result<Option<Header>, StorageError> {
        tree.get(KEY)?.map_or(Ok(None), |item| Header::of_row(KEY, &item.value))
    }

    pub fn of_view(view: &View) -> Result<Option<Header>, StorageError> {
        view.get(KEY)?.map_or(Ok(None), |item| Header::of_row(KEY, &item.value))
    }

    /// Returns `None` for any other row of the services tree.
    pub fn of_row(key: &[u8], value: &Bytes) -> Result<Option<Header>, StorageError> {
        let decoded = (key == KEY).then(|| Header::decode(value));
        decoded.transpose().map_err(|error| unreadable("header", &error))
    }

    pub fn store(&self, tree: &mut Tree) -> Result<(), StorageError> {
        if *self == Header::default() {
            return tree.remove(KEY).map(drop);
        }

        let mut out = BytesMut::new();
        let none = Skipped::default();
        let skipped = self.skipped.as_deref().unwrap_or(&none);
        let numbers = [self.version.into(), self.initial_version.into(), self.time_ms];
        let indexes = [self.stored_index.0, skipped.forgotten.0, skipped.commands.len() as u64];
        let listed = skipped.commands.iter().map(|(index, _)| index.0);
        let head = if self.epoch == 0 { &[FORMAT][..] } else { &[EPOCH_FORMAT, self.epoch] };

        for number in head.iter().copied().chain(numbers).chain(indexes).chain(listed) {
            put_varint(&mut out, number);
        }
        put_bool(&mut out, self.is_unused);
        if skipped.has_positions() {
            out.extend(skipped.commands.iter().map(|(_, position)| position));
        }

        tree.put(KEY, out.freeze(), true).map(drop)
    }

    fn decode(bytes: &Bytes) -> Result<Header, DecodeError> {
        let r = &mut Reader::new(bytes);
        let epoch = match r.varint("format")? {
            FORMAT => 0,
            EPOCH_FORMAT => r.varint("epoch")?,
            _ => return Err(r.error("a known format")),
        };

        let mut read_version =
            || u32::try_from(r.varint("version")?).map_err(|_| r.error("version"));
        let version = read_version()?;
        let initial_version = read_version()?;
        let time_ms = r.varint("time")?;
        let stored_index = LogIndex(r.varint("stored index")?);
        let forgotten = LogIndex(r.varint("forgotten index")?);
        let indexes = r.list(1, "skipped entries", |r| r.varint("index").map(LogIndex))?;
        let is_unused = r.bool("unused flag")?;
        let has_positions = r.remaining() > 0;

        let mut commands = VecDeque::new();
        for index in indexes {
            commands.push_back((index, if has_positions { r.u8("position")? } else { 0 }));
        }
        let skipped = (!commands.is_empty()).then(|| Arc::new(Skipped { forgotten, commands }));

        r.finish()?;
        Ok(Header { version, initial_version, is_unused, epoch, time_ms, stored_index, skipped })
    }
}

/// Returns the error for a row of the services tree that cannot be decoded.
pub(super) fn unreadable(row: &str, error: &DecodeError) -> StorageError {
    StorageError::corrupt("member/snap/db", 0, format!("a group's {row}"), error.what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::GroupId;
    use quorate_storage::btree::{Store, TreeKind};

    #[test]
    fn a_header_is_stored_only_if_it_says_something() {
        let mut tree = Store::in_memory().tree(GroupId::ROOT, TreeKind(1));
        let mut header =
            Header { version: 3, epoch: 2, time_ms: 9, is_unused: true, ..Header::default() };
        (1..=SKIPPED_MAX as u64 + 2)
            .for_each(|index| header.skip((LogIndex(index), index as u8 % 3)));
        assert_eq!(header.skipped.as_ref().map(|it| it.forgotten), Some(LogIndex(2)));
        header.store(&mut tree).unwrap();
        assert_eq!(Header::load(&tree).unwrap(), Some(header));
        Header::default().store(&mut tree).unwrap();
        assert!(tree.is_empty());
    }
}
