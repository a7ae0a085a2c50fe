//! Estimates what a command expands to, before it runs.
//!
//! A request names keys and ranges, so its size says nothing about the stored data that it reads or
//! rewrites. That work is counted in `units`. A command that may exceed the budget of one step is
//! applied in several. The estimates never affect a command's result.

use super::lease::LeaseKeysRead;
use super::range::{Versions, Walk};
use super::record::Record;
use super::units::{read_units, reads_values, units};
use super::{Keyspace, KeyspaceView};
use crate::types::command::{
    Command, Compare, DeleteRangeRequest, KeyWrite, PutRequest, RequestOp, TxnRequest,
};
use crate::types::limits::{SHARED_PREFIX_BYTES_MAX, SMALL_INDEX_BYTES};
use crate::types::migration::Step;
use crate::types::{KeyRange, StorageError};
use bytes::Bytes;

/// Number of single values that a txn may read without being charged for their size. Ordinary txns
/// therefore need no lookup for their estimate.
const UNMEASURED_VALUES: usize = 2;
/// Bytes of B+tree leaves that one write may dirty: one leaf each of the key index and of the lease
/// keys.
const WRITE_LEAF_BYTES: u64 = 16 << 10;

/// The work of a command, in both branches of every txn. Counting stops beyond `budget`.
struct Estimate<'a> {
    keyspace: &'a Keyspace,
    budget: usize,
    units: usize,
    /// Number of writes of single keys.
    writes: usize,
    /// Number of reads of single values.
    values: usize,
}

impl Estimate<'_> {
    fn txn(&mut self, txn: &TxnRequest) -> Result<(), StorageError> {
        for compare in &txn.compare {
            if !compare.range.is_single() {
                self.range(&compare.range, reads_values(compare))?;
            } else if reads_values(compare) {
                self.value(&compare.range.key)?;
            }
        }

        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                RequestOp::Put(put) => {
                    self.writes += 1;
                    if put.ignore_value {
                        self.value(&put.key)?;
                    }
                }
                RequestOp::DeleteRange(delete) => self.delete(&delete.range)?,
                RequestOp::Txn(nested) => self.txn(nested)?,
                RequestOp::Range(_) => {}
            }
        }
        Ok(())
    }

    fn value(&mut self, key: &Bytes) -> Result<(), StorageError> {
        self.values += 1;
        if self.values > UNMEASURED_VALUES && self.units <= self.budget {
            self.units +=
                self.keyspace.latest_version(key)?.map_or(1, |record| read_units(&record, true));
        }
        Ok(())
    }

    fn delete(&mut self, range: &KeyRange) -> Result<(), StorageError> {
        if range.is_single() {
            self.writes += 1;
            return Ok(());
        }
        self.range(range, false)
    }

    fn range(&mut self, range: &KeyRange, with_values: bool) -> Result<(), StorageError> {
        let reads = self.keyspace.reads(self.keyspace.revision());
        let mut walk = Walk::new(None, false);
        while self.units <= self.budget {
            let Some(record) = walk.step(&reads, range)? else { break };
            self.units += read_units(&record, with_values);
        }
        Ok(())
    }
}

impl Keyspace {
    /// Returns whether `command` may take more than `budget` units of work. Finding that out takes
    /// no more than that.
    pub fn is_large(&self, command: &Command, budget: usize) -> Result<bool, StorageError> {
        let mut estimate = Estimate { keyspace: self, budget, units: 0, writes: 0, values: 0 };
        match command {
            Command::DeleteRange(delete) => estimate.delete(&delete.range)?,
            Command::Txn(txn) => estimate.txn(txn)?,
            Command::Compressed(write) => return self.is_large(write, budget),
            Command::Load(chunk) => estimate.writes = chunk.versions.len(),
            Command::Migration(command) => {
                estimate.writes = match &command.step {
                    Step::Forget { keys, .. } => keys.len(),
                    step => step.versions().len(),
                }
            }
            Command::LeaseRevoke { ids, .. } => {
                let lease_keys = self.lease_keys.view();
                for id in ids {
                    let mut keys = LeaseKeysRead::new(&lease_keys, *id)?;
                    while estimate.units <= budget
                        && let Some(key) = keys.next_key()?
                    {
                        estimate.units += units(key.len());
                    }
                }
            }
            _ => return Ok(false),
        }

        Ok(estimate.units > budget || self.may_fill_cache(estimate.writes, budget))
    }

    /// Returns whether this many writes of single keys may dirty a quarter of the cache, which is
    /// twice the size of the overwrite buffer. Each write may change other leaves.
    pub(crate) fn may_fill_cache(&self, writes: usize, budget: usize) -> bool {
        let units = writes.saturating_mul(units(self.index_entry_bytes()));
        let index_bytes = self.by_key.parts()[0].bytes() + self.lease_keys.bytes();
        let dirty_bytes = index_bytes.min((units as u64).saturating_mul(WRITE_LEAF_BYTES));
        units > budget && dirty_bytes / 2 > self.by_key.buffer_bytes
    }

    /// Returns the average size of an entry in the key index. Among long keys, even the write of a
    /// short one changes large nodes.
    pub(super) fn index_entry_bytes(&self) -> usize {
        let index = self.by_key.parts()[0];
        (index.bytes() / (index.len() + 1)) as usize
    }
}

/// Returns whether `command` writes at most one key, and applying it needs no stored value. The writes
/// of Kubernetes are of this kind.
pub fn is_simple_write(command: &Command) -> bool {
    let is_simple_put = |put: &PutRequest| !put.prev_kv && !put.ignore_value;
    let is_simple_delete =
        |delete: &DeleteRangeRequest| delete.range.is_single() && !delete.prev_kv;
    let is_simple_compare = |compare: &Compare| compare.range.is_single() && !reads_values(compare);
    let is_simple_branch = |ops: &[RequestOp]| match ops {
        [] | [RequestOp::Range(_)] => true,
        [RequestOp::Put(put)] => is_simple_put(put),
        [RequestOp::DeleteRange(delete)] => is_simple_delete(delete),
        _ => false,
    };

    match command {
        Command::Put(put) => is_simple_put(put),
        Command::DeleteRange(delete) => is_simple_delete(delete),
        Command::Txn(txn) => {
            txn.compare.len() <= 1
                && txn.compare.iter().all(is_simple_compare)
                && is_simple_branch(&txn.success)
                && is_simple_branch(&txn.failure)
        }
        Command::Compressed(write) => is_simple_write(write),
        _ => false,
    }
}

/// Returns the keys whose stored values `command` may write again (`ignore_value`).
pub fn rewritten_keys(command: &Command) -> Vec<Bytes> {
    keys_of_puts(command, |put| put.ignore_value)
}

/// Returns the keys that `command` may put, and that are long enough to share too long a prefix.
pub fn long_keys(command: &Command) -> Vec<Bytes> {
    keys_of_puts(command, |put| put.key.len() > SHARED_PREFIX_BYTES_MAX)
}

fn keys_of_puts(command: &Command, is_wanted: fn(&PutRequest) -> bool) -> Vec<Bytes> {
    fn add(txn: &TxnRequest, is_wanted: fn(&PutRequest) -> bool, keys: &mut Vec<Bytes>) {
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                RequestOp::Put(put) if is_wanted(put) => keys.push(put.key.clone()),
                RequestOp::Txn(nested) => add(nested, is_wanted, keys),
                _ => {}
            }
        }
    }

    let mut keys = Vec::new();
    match command.key_write() {
        Some(KeyWrite::Put(put)) if is_wanted(put) => keys.push(put.key.clone()),
        Some(KeyWrite::Txn(txn)) => add(txn, is_wanted, &mut keys),
        Some(KeyWrite::Put(_) | KeyWrite::DeleteRange(_)) | None => {}
    }

    // A key can occur in several branches, of which only one runs.
    keys.sort_unstable();
    keys.dedup();
    keys
}

impl KeyspaceView {
    /// Returns whether adding `keys`, a result of `long_keys`, would exceed `SHARED_PREFIX_BYTES_MAX`.
    pub fn would_share_long_prefix(&self, keys: &[Bytes]) -> Result<bool, StorageError> {
        let index = &self.reads().by_key;
        if index.bytes() <= SMALL_INDEX_BYTES {
            return Ok(false);
        }

        for key in keys {
            if index.get(key)?.is_some() {
                continue;
            }

            let prefix = &key[..=SHARED_PREFIX_BYTES_MAX];
            let mut cursor = index.cursor_once();
            cursor.seek(prefix)?;
            let stored = cursor.next()?.map(|(key, ..)| key);
            if keys.iter().chain(&stored).any(|other| other != key && other.starts_with(prefix)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the size of the latest version of `key` in bytes, as it is stored and uncompressed.
    pub fn version_bytes(&self, key: Bytes) -> Result<(u64, u64), StorageError> {
        let Some(item) = self.reads().by_key.get(&key)? else { return Ok((0, 0)) };
        let latest = Record::decode_index_entry(key, item.value)?;
        let record = self.reads().version(latest.revision)?.unwrap_or(latest);
        let stored = record.raw().len() as u64;
        Ok((stored, stored.saturating_add(record.saved_bytes())))
    }
}
