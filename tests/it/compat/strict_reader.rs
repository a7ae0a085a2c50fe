//! A strict reader of data directories at the released cluster versions: version 1 as commit
//! 9d62c21 reads and writes it, version 2 as 07511a45 does, version 3 as 0ecce281 does, version 4
//! as 21e25368 does, and version 5 as 1b4d005d does.
//!
//! The reader shares no code with the store and the WAL, so that it does not change when they do.
//! Never add a tag or field to a released version, because the reader must accept only what that
//! release accepts. It does not verify checksums or the WAL's mirrors; the tests that open the
//! recorded data directories cover those.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;

const PAGE: usize = 4096;
pub const BY_KEY: u8 = 2;
pub const META: u8 = 3;
pub const BY_KEY_BUFFER: u8 = 6;
pub const ROOT: u8 = 10;

/// Identifies a B+tree entry (a row) in the store: Raft group ID, tree kind and key.
pub type RowKey = (u64, u8, Vec<u8>);

/// What a data directory holds.
#[derive(Default)]
pub struct Directory {
    version: u64,
    /// Every B+tree entry in the store, mapped to its value and its `live` flag (whether the tree
    /// includes the entry in its count of live entries).
    pub rows: BTreeMap<RowKey, (Vec<u8>, bool)>,
    /// The state hashes that the store has saved for comparing replicas, by Raft group and log
    /// index.
    pub hashes: BTreeMap<(u64, u64), u64>,
    /// Kind and data of the WAL's entries, by group and log index.
    pub entries: BTreeMap<(u64, u64), (u8, Bytes)>,
}

/// A cursor over encoded bytes. Every method returns `None` if the input is malformed.
struct Cursor<'a>(&'a [u8]);

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl<'a> Cursor<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }
    fn fixed(&mut self, length: usize) -> Option<u64> {
        Some(self.take(length)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }
    fn byte_below(&mut self, limit: u64) -> Option<u64> {
        self.fixed(1).filter(|byte| *byte < limit)
    }
    fn flag(&mut self) -> Option<bool> {
        Some(self.byte_below(2)? == 1)
    }
    fn varint(&mut self) -> Option<u64> {
        let length = self.0.iter().take(10).position(|byte| *byte < 0x80)? + 1;
        Some(self.take(length)?.iter().rev().fold(0, |n, byte| n << 7 | u64::from(byte & 0x7f)))
    }
    fn varints(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.varint().map(drop))
    }
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.varint()?;
        self.take(length as usize)
    }
    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.varint()?).map(|_| item(self)).collect()
    }
    fn end(&self) -> Option<()> {
        require(self.0.is_empty())
    }
}

/// Reads a data directory. The error names the first item in it that is not part of `version`.
pub fn read(data_dir: &Path, version: u32) -> Result<Directory, String> {
    let mut directory = Directory { version: version.into(), ..Directory::default() };
    for file in super::files(data_dir) {
        let name = file.strip_prefix(data_dir).expect("below it").to_string_lossy();
        let content = || std::fs::read(&file).expect("a readable file");
        let result = match name.strip_prefix("member/").unwrap_or_default() {
            "snap/db" => directory.read_store(&content()),
            wal if wal.starts_with("wal/") && wal.ends_with(".wal") => {
                directory.read_segment(&content())
            }
            wal if wal.starts_with("wal/") && wal.ends_with(".tmp") => Ok(()),
            "lock" => Ok(()),
            // These files are allowed: release 9d62c21 ignores them, and works correctly without
            // them.
            "clean-shutdown" | "initial-state" | "wal-dir" | "snap/reserve" => Ok(()),
            // It names its member, so it is ignored if an earlier release has replaced that.
            "probation" => Ok(()),
            // A stale copy of a page matches no checksum in the store, so it is never used.
            "snap/db.copies" => Ok(()),
            "history" if version >= 4 => history(&content()),
            "wal/history" if version >= 5 => history(&content()),
            _ => Err("a file that the release neither reads nor keeps up to date".to_string()),
        };
        result.map_err(|what| format!("{name}: {what}"))?;
    }
    Ok(directory)
}

/// Returns the proposals in a log entry, or `None` if it is no command batch.
pub fn command_batch(entry: &[u8]) -> Option<Vec<Bytes>> {
    let mut batch = Cursor(entry.strip_prefix(b"\x80commands")?);
    let count = batch.fixed(1).filter(|count| (2..=128).contains(count))?;
    let proposals = (0..count).map(|_| batch.bytes().map(Bytes::copy_from_slice));
    proposals.collect::<Option<_>>().filter(|_| batch.end().is_some())
}

/// Checks that the file consists of records of five numbers.
fn history(file: &[u8]) -> Result<(), String> {
    require(file.len().is_multiple_of(5 * 8)).ok_or("a partial record".to_string())
}

/// Returns the part of the store file that `reference` points to. `reference` encodes a first page
/// and a number of consecutive pages.
fn extent<'a>(file: &'a [u8], reference: &[u8]) -> Option<&'a [u8]> {
    let (page, pages) = (Cursor(reference).fixed(8)?, Cursor(reference.get(20..)?).fixed(4)?);
    file.get(page as usize * PAGE..)?.get(..pages as usize * PAGE)
}

type Leaves<'a> = Vec<(&'a [u8], &'a [u8], bool)>;

/// Returns every leaf entry of a B+tree as (key, value, `live` flag). `reference` is the encoded
/// page reference of the tree's root.
fn leaves<'a>(file: &'a [u8], reference: &[u8]) -> Option<Leaves<'a>> {
    let node = extent(file, reference)?;
    let mut header = Cursor(node);
    let (kind, level, unused, count) =
        (header.fixed(1)?, header.fixed(1)?, header.fixed(2)?, header.fixed(4)?);
    require(kind == 0xb7 && unused == 0)?;
    header.take(24)?;
    let mut found = Vec::new();
    for _ in 0..count {
        let slot = header.fixed(4)? as usize;
        let mut entry = Cursor(node.get(node.len().checked_sub(slot & 0x7fff_ffff)?..)?);
        let (key, value) = (entry.bytes()?, entry.bytes()?);
        if level == 0 {
            found.push((key, value, slot >> 31 == 1));
        } else {
            require(value.len() == 40)?;
            found.extend(leaves(file, value)?);
        }
    }
    Some(found)
}

/// Like `leaves`, for a tree whose entries are in the catalogue.
fn inline_leaves(entries: &[u8]) -> Option<Leaves<'_>> {
    require((1..=128).contains(&entries.len()))?;
    let mut entries = Cursor(entries);
    let mut found = Vec::new();
    while entries.end().is_none() {
        let live = entries.flag()?;
        let key_length = entries.fixed(1)? as usize;
        let value_length = entries.fixed(1)? as usize;
        found.push((entries.take(key_length)?, entries.take(value_length)?, live));
    }
    Some(found)
}

fn free_space_map(file: &[u8], reference: &[u8]) -> Option<()> {
    let index = extent(file, reference)?;
    require(index[..4] == [0xd1, 0, 0, 0])?;
    let mut chunks = index[32..].chunks(24).take(Cursor(&index[4..]).fixed(4)? as usize);
    chunks.try_for_each(|chunk| require(extent(file, chunk)?.starts_with(&[0xc5, 0, 0, 0])))
}

fn group_meta(value: &mut Cursor) -> Option<()> {
    require(value.varint()? == 1)?;
    value.varints(4)?;
    for _ in ["voters", "learners", "outgoing voters", "next learners"] {
        value.list(|it| it.take(8))?;
    }
    value.flag()?;
    value.end()
}

/// Parses the stored record of one version of an etcd key, and advances the cursor `value` past the
/// key's value.
fn record(value: &mut Cursor, is_head: bool, version: u64) -> Option<()> {
    let flags = value.byte_below(if version == 1 { 16 } else { 32 })?;
    let [tombstone, value_apart, leased, key_apart] = [1, 2, 4, 8].map(|bit| flags & bit != 0);
    require(key_apart == is_head && (is_head || !value_apart))?;
    value.varints(if tombstone { 3 } else { 5 + usize::from(leased) })?;
    value.list(|ancestor| ancestor.varints(2))?;
    if !key_apart {
        value.bytes()?;
    }
    if value_apart {
        value.varint()?;
    } else if !tombstone {
        value.0 = &[];
    }
    Some(())
}

fn auth_row(key: &[u8], value: &mut Cursor) -> Option<()> {
    match key {
        b"c" => value.flag().and_then(|_| value.varints(1)),
        [b'u', ..] => {
            if value.flag()? {
                value.bytes()?;
            }
            value.list(Cursor::bytes).map(drop)
        }
        [b'r', ..] => {
            value.list(|it| Some((it.byte_below(3)?, it.bytes()?, it.bytes()?))).map(drop)
        }
        _ => None,
    }
}

fn migration_row(value: &mut Cursor, version: u64) -> Option<()> {
    value.varint()?;
    // The source's endpoints, keyspace, credentials and TLS settings.
    value.list(Cursor::bytes)?;
    (0..6).try_for_each(|_| value.bytes().map(drop))?;
    value.flag()?;
    // The remaining fields of `Migration`, in order.
    value.varint()?;
    value.flag()?;
    value.byte_below(6)?;
    value.flag()?;
    value.varint()?;
    value.flag()?;
    if value.flag()? {
        value.varints(4)?;
    }
    value.varints(2)?;
    if value.flag()? {
        value.varint()?;
    }
    value.varint()?;
    value.bytes()?;
    if version < 4 || value.end().is_some() {
        return Some(());
    }

    // The guard of the old source, its Raft position, a write to it, and the final comparison.
    value.byte_below(4)?;
    value.varints(3)?;
    if value.flag()? {
        value.flag()?;
    }
    Some(())
}

fn keyspace_row(value: &mut Cursor) -> Option<()> {
    let members = |value: &mut Cursor| value.list(Cursor::varint).map(drop);
    members(value)?;
    // The next fields are the keyspace's name, quota, phase and limits, and then the backup that it
    // was restored from, if any.
    value.bytes()?;
    value.varint()?;
    value.byte_below(4)?;
    require(value.list(Cursor::varint)?.len() == 7)?;
    if value.byte_below(3)? == 2 {
        value.varint()?;
    }
    if value.0.is_empty() {
        return Some(());
    }
    // The fields of `Placement`, in order. The last one, `weight`, is optional.
    value.varint()?;
    (0..3).try_for_each(|_| members(value))?;
    value.byte_below(8)?;
    (0..2).try_for_each(|_| members(value))?;
    value.list(|left| left.varints(2))?;
    value.varints(4)?;
    value.varints(usize::from(!value.0.is_empty()))
}

fn root_row(tag: u8, value: &mut Cursor) -> Option<()> {
    match tag {
        b'm' => {
            value.take(8)?;
            value.bytes()?;
            value.list(Cursor::bytes)?;
            value.list(Cursor::bytes)?;
            value.flag()?;
            if value.flag()? {
                value.take(8)?;
            }
        }
        b'g' => keyspace_row(value)?,
        b's' => drop((value.bytes()?, value.flag()?, value.flag()?)),
        b'r' | b'n' => {}
        // Do not parse these two values. `v` is a downgrade's target version, as plain text. `d` is
        // the context of a configuration change, whose encoding the `wire` tests cover.
        b'v' | b'd' => value.0 = &[],
        _ => return None,
    }
    Some(())
}

impl Directory {
    /// The allowed formats of a WAL segment and of a keyspace's counters. Version 4 added none.
    fn formats(&self) -> RangeInclusive<u64> {
        1..=self.version.min(3)
    }

    fn read_store(&mut self, file: &[u8]) -> Result<(), String> {
        let metas = [&file[..PAGE], &file[PAGE..2 * PAGE]];
        for meta in metas {
            let (format, page_bytes) = (Cursor(&meta[8..]).fixed(4), Cursor(&meta[12..]).fixed(4));
            if !meta.starts_with(b"quorate\x01")
                || format != Some(3 + self.version)
                || page_bytes != Some(4096)
            {
                return Err(format!("store format {} in a meta page", format.unwrap_or_default()));
            }
            if meta[88..96].iter().chain(&meta[144..508]).chain(&meta[512..]).any(|byte| *byte != 0)
            {
                return Err("a new field in a meta page".to_string());
            }
        }
        let meta = metas.into_iter().max_by_key(|meta| Cursor(&meta[16..]).fixed(8)).expect("two");
        free_space_map(file, &meta[120..144]).ok_or("an unknown page in the free-space map")?;
        for (key, value, _) in leaves(file, &meta[96..120]).ok_or("an unknown catalogue page")? {
            match (key, key.len()) {
                ([b'G', ..], 9) if group_meta(&mut Cursor(value)).is_some() => {}
                ([b'T', group @ .., kind], 10) => {
                    let group = u64::from_be_bytes(group.try_into().expect("eight bytes"));
                    let tree = format!("tree kind {kind} of group {group}");
                    let rows = match value.strip_prefix(&[0; 8]) {
                        Some(entries) if self.version >= 4 && group != 1 => inline_leaves(entries),
                        None if value.len() == 48 => leaves(file, value),
                        _ => None,
                    };
                    for (key, value, live) in rows.ok_or(format!("an unknown page in {tree}"))? {
                        let unknown = || {
                            format!(
                                "the row {} = {} in {tree}",
                                key.escape_ascii(),
                                value.escape_ascii()
                            )
                        };
                        self.read_row(group, *kind, key, &mut Cursor(value)).ok_or_else(unknown)?;
                        self.rows.insert((group, *kind, key.to_vec()), (value.to_vec(), live));
                    }
                }
                _ => return Err(format!("the catalogue row {key:02x?} = {value:02x?}")),
            }
        }
        Ok(())
    }

    fn read_row(&mut self, group: u64, kind: u8, key: &[u8], value: &mut Cursor) -> Option<()> {
        match (kind, key, key.len()) {
            (1, _, 16) => record(value, false, self.version)?,
            (BY_KEY | BY_KEY_BUFFER, _, _) => record(value, true, self.version)?,
            (META, b"s", _) => {
                let format = value.varint().filter(|it| self.formats().contains(it))?;
                value.varints(7)?;
                for _ in ["recent", "sampled"] {
                    self.hashes
                        .extend(value.list(|it| Some(((group, it.varint()?), it.varint()?)))?);
                }
                // How far the compression of existing values has come.
                if format >= 2 && value.flag()? {
                    value.varints(2)?;
                }
                // The bytes that compression saves.
                value.varints(usize::from(format == 3))?;
            }
            (META, b"m", _) if self.version >= 3 => migration_row(value, self.version)?,
            (META, b"l", _) => value.take(8).map(drop)?,
            (META, [b'a', .., 1 | 2], 10) => {}
            (META, [b'u', key @ ..], _) => auth_row(key, value)?,
            // Tree kind 4 holds the leases, and kind 5 the keys attached to each lease.
            (4, _, 8) => value.varints(3)?,
            (5, _, 9..) => {}
            (ROOT, [b'V', ..], 9) if group == 1 && self.version > 1 => {
                require(value.fixed(4)? == self.version)?
            }
            (ROOT, [b'P', ..], 9) if group == 1 && self.version >= 3 => {}
            (ROOT, [tag, ..], 9) if group == 1 => root_row(*tag, value)?,
            _ => return None,
        }
        value.end()
    }

    fn read_segment(&mut self, file: &[u8]) -> Result<(), String> {
        let format = Cursor(&file[8..]).fixed(4).filter(|it| self.formats().contains(it));
        if !file.starts_with(b"QUORWAL\n") || format.is_none() {
            return Err(format!("the header {}", file[..12].escape_ascii()));
        }
        let word = |at: usize| Cursor(&file[at..]).fixed(8).expect("a whole word");
        let (mut number, mut at) = (word(72), 88 + 56 * word(80) as usize);
        // Stop at the first batch that is out of sequence: a recycled segment still has old batches
        // after the current ones. From format 2 on, a batch header with a length of 0 marks the end too.
        let is_end = |at| format >= Some(2) && word(at + 16) == 0;
        while file[at..].starts_with(b"BTCH") && word(at + 8) == number && !is_end(at) {
            let mut records = Cursor(&file[at + 24..]);
            loop {
                let offset = file.len() - records.0.len();
                let unknown =
                    || format!("a record of kind {} at offset {offset}", file[offset + 8]);
                if self.read_record(&mut records).ok_or_else(unknown)? == 10 {
                    break;
                }
            }
            let (unpadded, end) = (file.len() - records.0.len(), at + word(at + 16) as usize);
            let fills_block = format == Some(3) && end == unpadded.next_multiple_of(PAGE);
            (number, at) =
                (number + 1, if fills_block { end } else { unpadded.next_multiple_of(8) });
        }
        Ok(())
    }

    /// Parses one WAL record and returns its kind.
    fn read_record(&mut self, records: &mut Cursor) -> Option<u64> {
        let (length, _crc) = (records.fixed(4)?, records.fixed(4)?);
        let (kind, group) = (records.fixed(1)?, records.fixed(8)?);
        let mut payload = Cursor(records.take(length as usize)?);
        match (kind, length) {
            (1, 24) | (4 | 8 | 9, 8) | (5 | 6, 16) | (7, 0) | (10, 4) => {}
            (2 | 3, _) => {
                let (first, _term, count) =
                    (payload.fixed(8)?, payload.fixed(8)?, payload.fixed(4)?);
                let mut table = Cursor(payload.take(9 * count as usize)?);
                for index in first..first + count {
                    let (kind, length, _crc) =
                        (table.byte_below(3)?, table.fixed(4)?, table.fixed(4)?);
                    let data = Bytes::copy_from_slice(payload.take(length as usize)?);
                    self.entries.insert((group, index), (kind as u8, data));
                }
                payload.end()?;
            }
            _ => return None,
        }
        Some(kind)
    }
}
