//! The hash by which replicas are compared if the application has no `state_hash` of its own.
//!
//! It changes only at a log entry for that purpose (`HashStep`), and is replicated like any other state.
//! So commands do not pay for hashing a whole state, every replica has the same value at the same index
//! whenever it has started or flushed, and there is none while a member of an earlier release may run.
//!
//! ```text
//! 'x'  →  is stale 1 | is in trees 1 | hash 8 | sum or size 8
//! ```

use super::header::unreadable;
use super::machine_type::AnyMachine;
use crate::apply::known_trees::SERVICES_TREE;
use crate::codec::varint::put_bool;
use crate::codec::{DecodeError, Reader};
use crate::multiraft::wire::SnapshotItem;
use crate::types::StorageError;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_raft::probes::probe;
use quorate_storage::btree::{Tree, content_hash};

const KEY: &[u8] = b"x";
/// How much of each tree the first hash reads, so that an upgrade does not stall a large group. An entry
/// beyond that counts once it is changed. Every release must read the same amount.
const FIRST_SCAN_BYTES: usize = 16 << 20;
/// What an entry counts toward that amount besides its key and value.
const ENTRY_BYTES: usize = 64;
/// Each this many bytes of a state in memory delay its next hash by a millisecond. Saving and hashing them
/// takes about a hundredth of that.
const SAVED_BYTES_PER_MS: u64 = 1_000;

/// What a log entry does with the engine's hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashStep {
    /// Brings it up to date.
    Update,
    /// Removes it, because the leader's binary has a hash of its own.
    Remove,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// The hash of the trees at the last flush.
    Trees { sum: u64 },
    /// The size of what `save` has returned.
    Saved { bytes: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Row {
    hash: u64,
    content: Content,
}

#[derive(Debug, Default)]
pub(super) struct EngineHash {
    row: Option<Row>,
    /// Whether the state may have changed since it was hashed.
    pub is_stale: bool,
    /// The step of the entry that is being applied.
    pub requested: Option<HashStep>,
    /// What the services tree has.
    stored: Option<(Row, bool)>,
}

/// Returns whether a snapshot's `item` is this module's row.
pub(super) fn is_row(item: &SnapshotItem) -> bool {
    item.kind == SERVICES_TREE.0 && item.key == KEY
}

impl EngineHash {
    /// Reads the row, and prepares the application's `trees` before that can change them.
    pub fn load(services: &Tree, trees: &mut [Tree]) -> Result<EngineHash, StorageError> {
        let stored = services.get(KEY)?.map(|item| decode(&item.value)).transpose();
        let stored = stored.map_err(|error| unreadable("hash", &error))?;
        let (row, is_stale) = stored.unzip();

        let is_in_trees = matches!(row, Some(Row { content: Content::Trees { .. }, .. }));
        trees.iter_mut().for_each(|tree| tree.hash_changes(is_in_trees));
        Ok(EngineHash { row, is_stale: is_stale.unwrap_or(false), requested: None, stored })
    }

    #[inline]
    pub fn value(&self) -> Option<u64> {
        self.row.map(|row| row.hash)
    }

    /// Returns the step that the group needs if this replica leads, and how much longer than usual it may
    /// wait, in milliseconds.
    pub fn next_step(&self, has_own_hash: bool) -> Option<(HashStep, u64)> {
        match self.row.map(|row| row.content) {
            Some(_) if has_own_hash => Some((HashStep::Remove, 0)),
            _ if has_own_hash || !self.is_stale => None,
            Some(Content::Saved { bytes }) => Some((HashStep::Update, bytes / SAVED_BYTES_PER_MS)),
            _ => Some((HashStep::Update, 0)),
        }
    }

    pub fn run(
        &mut self,
        step: HashStep,
        machine: &mut dyn AnyMachine,
    ) -> Result<(), StorageError> {
        match step {
            // A leader repeats its proposal while that is not applied.
            HashStep::Update if self.row.is_some() && !self.is_stale => {}
            HashStep::Update => {
                probe("managed/state-hashed");
                self.row = Some(self.compute(machine)?);
                self.is_stale = false;
            }
            HashStep::Remove => {
                machine.trees().into_iter().for_each(|tree| tree.hash_changes(false));
                self.row = None;
            }
        }
        Ok(())
    }

    /// Never gives the hash 0, which is not compared.
    fn compute(&mut self, machine: &mut dyn AnyMachine) -> Result<Row, StorageError> {
        if let Some((hash, bytes)) = machine.backing().and_then(|backing| backing.hash_saved()) {
            return Ok(Row { hash: hash.max(1), content: Content::Saved { bytes } });
        }

        machine.flush()?;
        let sum = match self.follow_trees(machine) {
            Some(sum) => sum,
            None => begin_following(machine)?,
        };
        Ok(Row { hash: sum.max(1), content: Content::Trees { sum } })
    }

    /// Adds the latest changes of the trees to their sum, if there is one, and returns it.
    fn follow_trees(&mut self, machine: &mut dyn AnyMachine) -> Option<u64> {
        let Content::Trees { sum } = &mut self.row.as_mut()?.content else { return None };
        for tree in machine.trees() {
            *sum = sum.wrapping_add(tree.take_hash_change());
        }
        Some(*sum)
    }

    fn to_store(&self) -> Option<(Row, bool)> {
        self.row.map(|row| (row, self.is_stale))
    }

    pub fn is_flushed(&self) -> bool {
        self.to_store() == self.stored
    }

    /// Writes the row for a `machine` that has just been flushed.
    pub fn flush(
        &mut self,
        machine: &mut dyn AnyMachine,
        services: &mut Tree,
    ) -> Result<(), StorageError> {
        self.follow_trees(machine);
        if self.is_flushed() {
            return Ok(());
        }

        match self.to_store() {
            Some((row, is_stale)) => services.put(KEY, encode(row, is_stale), true)?,
            None => services.remove(KEY)?,
        };
        self.stored = self.to_store();
        Ok(())
    }
}

/// Returns the first sum of the trees, which report their changes from now on.
fn begin_following(machine: &mut dyn AnyMachine) -> Result<u64, StorageError> {
    let mut sum = 0_u64;
    for tree in machine.trees() {
        tree.hash_changes(true);
        let mut cursor = tree.view().cursor_once();
        cursor.seek_first()?;

        let mut bytes = 0;
        while bytes < FIRST_SCAN_BYTES
            && let Some((key, value, live)) = cursor.next()?
        {
            sum = sum.wrapping_add(content_hash::of_entry(tree.kind(), &key, &value, live));
            bytes += ENTRY_BYTES + key.len() + value.len();
        }
    }
    Ok(sum)
}

fn encode(row: Row, is_stale: bool) -> Bytes {
    let (is_in_trees, number) = match row.content {
        Content::Trees { sum } => (true, sum),
        Content::Saved { bytes } => (false, bytes),
    };

    let mut out = BytesMut::new();
    put_bool(&mut out, is_stale);
    put_bool(&mut out, is_in_trees);
    out.put_u64_le(row.hash);
    out.put_u64_le(number);
    out.freeze()
}

fn decode(bytes: &Bytes) -> Result<(Row, bool), DecodeError> {
    let r = &mut Reader::new(bytes);
    let is_stale = r.bool("stale flag")?;
    let is_in_trees = r.bool("kind of state")?;
    let hash = r.u64_le("hash")?;
    let number = r.u64_le("sum or size")?;
    r.finish()?;

    let content = match is_in_trees {
        true => Content::Trees { sum: number },
        false => Content::Saved { bytes: number },
    };
    Ok((Row { hash, content }, is_stale))
}
