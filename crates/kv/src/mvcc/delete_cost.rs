//! Estimates the disk space needed to delete keys.
//!
//! A deletion frees nothing until it is compacted. It adds a tombstone for each key, and the next
//! checkpoint writes a copy of each B+tree leaf that the deletion changed. The estimates err on the
//! high side. They decide only whether a command is proposed, never what it does.

use super::Keyspace;
use super::key::lease_key;
use crate::types::command::{Command, KeyWrite, RequestOp};
use crate::types::{KeyRange, LeaseId, StorageError};
use quorate_storage::btree::{Cursor, View};

const LEAF_BYTES: u64 = 8 << 10;
/// Fixed cost in bytes of deleting a range: the B+tree leaves at both of its ends, and their
/// ancestor nodes.
const RANGE_BYTES: u64 = 3 * LEAF_BYTES;

/// Returns the disk space in bytes for deleting one key. The deletion writes a tombstone and an
/// index entry (×2), each into a leaf that may be only half full (×2).
fn key_bytes(key: &[u8]) -> u64 {
    4 * (key.len() as u64 + 64)
}

/// The keys that a command may delete, in either branch of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    ranges: Vec<KeyRange>,
    leases: Vec<LeaseId>,
}

/// The estimated disk space for a deletion. Counting stops at the byte limit given to
/// `Keyspace::delete_cost`, so the numbers may cover only part of the deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeleteCost {
    /// The estimated disk space in bytes. Counting stops once this exceeds the caller's byte limit
    /// and at least two keys have been counted.
    pub bytes: u64,
    pub keys: u64,
    /// How many of the deletion's first keys could be deleted within half of the caller's byte
    /// limit.
    pub keys_in_half: u64,
}

impl Deletion {
    /// Returns the keys that `command` may delete, or `None` if it deletes none.
    pub fn of(command: &Command) -> Option<Deletion> {
        let mut deletion = Deletion::default();
        match command.key_write() {
            Some(KeyWrite::DeleteRange(request)) => deletion.ranges.push(request.range.clone()),
            Some(KeyWrite::Txn(txn)) => deletion.add(txn.success.iter().chain(&txn.failure)),
            Some(KeyWrite::Put(_)) | None => {}
        }
        if let Command::LeaseRevoke { ids, .. } = command {
            deletion.leases.clone_from(ids);
        }
        (!deletion.ranges.is_empty() || !deletion.leases.is_empty()).then_some(deletion)
    }

    fn add<'a>(&mut self, ops: impl Iterator<Item = &'a RequestOp>) {
        for op in ops {
            match op {
                RequestOp::DeleteRange(request) => self.ranges.push(request.range.clone()),
                RequestOp::Txn(txn) => self.add(txn.success.iter().chain(&txn.failure)),
                RequestOp::Put(_) | RequestOp::Range(_) => {}
            }
        }
    }

    /// Returns the cost in bytes without reading the keyspace, if only single keys are deleted.
    /// Returns `None` for ranges and leases.
    pub fn cost_of_single_keys(&self) -> Option<u64> {
        let is_single = self.leases.is_empty() && self.ranges.iter().all(KeyRange::is_single);
        is_single.then(|| self.ranges.iter().map(|range| RANGE_BYTES + key_bytes(&range.key)).sum())
    }

    /// Returns an upper bound on the disk space, in bytes, that any deletion needs if the keyspace
    /// holds `held_bytes` of data.
    pub fn cost_at_most(held_bytes: u64) -> u64 {
        held_bytes.saturating_mul(8).saturating_add(RANGE_BYTES)
    }
}

/// An incremental estimate of a deletion's cost.
#[derive(Debug)]
pub(crate) struct DeleteCounter {
    by_key: View,
    lease_keys: View,
    /// What has yet to be counted, last first.
    remaining: Deletion,
    /// The position in the range or lease that is being counted.
    cursor: Option<Cursor>,
    /// The cost to charge to a range's next live key, in addition to its own. Each existing tombstone
    /// before that key adds to it, because tombstones spread the live keys over more leaves, all of
    /// which must be rewritten.
    passed: u64,
    cost: DeleteCost,
    limit: u64,
    /// A deletion also changes a second tree, in which its keys are scattered: `LEASE_KEYS` when a
    /// range is deleted, and `BY_KEY` when a lease is revoked. Each deleted key may change a
    /// different leaf of that tree, so it is charged one leaf. This field is the part of that
    /// tree's size, in bytes, that has not been charged yet.
    scattered_left: u64,
}

impl DeleteCounter {
    /// Returns the cost, or `None` after looking at `steps` keys.
    pub fn advance(&mut self, steps: usize) -> Result<Option<DeleteCost>, StorageError> {
        for _ in 0..steps {
            if self.exceeds_limit() || !self.step()? {
                return Ok(Some(self.cost));
            }
        }
        Ok(None)
    }

    /// Looks at one key. Returns false if none is left.
    fn step(&mut self) -> Result<bool, StorageError> {
        let mut next = |tree: &View, first: &[u8]| {
            if self.cursor.is_none() {
                self.cursor.insert(tree.cursor()).seek(first)?;
            }
            self.cursor.as_mut().expect("it was just set").next()
        };

        if let Some(range) = self.remaining.ranges.last() {
            match next(&self.by_key, &range.key)?.filter(|(key, ..)| range.contains(key)) {
                Some((key, _, true)) => {
                    let passed = std::mem::take(&mut self.passed);
                    self.count(passed + key_bytes(&key));
                }
                Some((key, _, false)) => {
                    let spread = (self.passed + key_bytes(&key) / 2).min(LEAF_BYTES);
                    self.passed = self.passed.max(spread);
                }
                None => {
                    self.remaining.ranges.pop();
                    self.cursor = None;
                    self.passed = RANGE_BYTES;
                }
            }
            return Ok(true);
        }

        let Some(&lease) = self.remaining.leases.last() else { return Ok(false) };
        let prefix = lease_key(lease);
        match next(&self.lease_keys, &prefix)?.filter(|(key, ..)| key.starts_with(&prefix)) {
            Some((key, ..)) => self.count(key_bytes(&key)),
            None => {
                self.remaining.leases.pop();
                self.cursor = None;
            }
        }
        Ok(true)
    }

    fn count(&mut self, bytes: u64) {
        let scattered = self.scattered_left.min(LEAF_BYTES);
        self.scattered_left -= scattered;
        self.cost.bytes += bytes + scattered;
        self.cost.keys += 1;
        self.cost.keys_in_half += u64::from(self.cost.bytes <= self.limit / 2);
    }

    fn exceeds_limit(&self) -> bool {
        self.cost.bytes > self.limit && self.cost.keys > 1
    }
}

impl Keyspace {
    /// Estimates the disk space that `deletion` needs, and stops counting at about `limit` bytes.
    #[cfg(test)]
    pub fn delete_cost(&self, deletion: &Deletion, limit: u64) -> Result<DeleteCost, StorageError> {
        let cost = self.delete_counter(deletion.clone(), limit).advance(usize::MAX)?;
        Ok(cost.expect("an unlimited step budget runs to completion"))
    }

    /// Like `delete_cost`, in steps.
    pub(crate) fn delete_counter(&self, mut deletion: Deletion, limit: u64) -> DeleteCounter {
        // Keys that are adjacent in one tree are scattered in the other. So deleting a range
        // changes random leaves of the lease-keys tree, and revoking a lease changes random leaves
        // of the by-key tree.
        let by_key = self.by_key.parts().map(|tree| tree.bytes()).iter().sum();
        let scattered_left =
            if deletion.leases.is_empty() { self.lease_keys.bytes() } else { by_key };
        deletion.ranges.reverse();
        deletion.leases.reverse();
        DeleteCounter {
            by_key: self.by_key.parts()[0].view(),
            lease_keys: self.lease_keys.view(),
            remaining: deletion,
            cursor: None,
            passed: RANGE_BYTES,
            cost: DeleteCost::default(),
            limit,
            scattered_left,
        }
    }

    /// Estimates the disk space in bytes that the expiry of all leases would need. This space must
    /// be reserved, because an expiry cannot be refused.
    pub fn expiry_cost(&self) -> u64 {
        let keys = self.lease_keys.len();
        let by_key: u64 = self.by_key.parts().map(|tree| tree.bytes()).iter().sum();
        2 * self.lease_keys.bytes() + 64 * keys + by_key.min(keys * LEAF_BYTES)
    }
}
