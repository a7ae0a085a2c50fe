//! Sorts the entries of a range read in memory.

use super::range_entry::RangeEntry;
use crate::types::command::{RangeRequest, SortOrder, SortTarget};
use crate::types::{Revision, StorageError};
use quorate_raft::buggify;

/// Cost in steps (units of work of about 0.5 µs) of an extra lookup in the by-revision tree.
pub(super) const LOOKUP_STEPS: usize = 4;
/// Number of copied bytes that count as one step (about 0.5 µs of work).
const STEP_BYTES: usize = 128;
/// A sorted read discards the entries beyond its limit whenever it has collected `2 * limit +
/// SORT_SLACK` of them.
const SORT_SLACK: usize = 64;

/// Sorts entries by a target other than the key, and keeps the first `limit` of them.
#[derive(Debug)]
pub(super) struct Sorter {
    target: SortTarget,
    descending: bool,
    /// Maximum number of entries to return.
    limit: usize,
    /// For each entry, the value to sort by and the revision of its record. Entries with equal
    /// values stay in key order.
    entries: Vec<(SortKey, Revision)>,
    pub bytes: usize,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Number(i64),
    Value(Box<[u8]>),
}

impl SortKey {
    fn bytes(&self) -> usize {
        let value = match self {
            SortKey::Number(_) => 0,
            SortKey::Value(value) => value.len(),
        };
        size_of::<(SortKey, Revision)>() + value
    }
}

impl Sorter {
    pub fn new(request: &RangeRequest, limit: usize) -> Sorter {
        let descending = request.sort_order == SortOrder::Descend;
        Sorter { target: request.sort_target, descending, limit, entries: Vec::new(), bytes: 0 }
    }

    /// Returns the revision of the entry at this position.
    pub fn get(&self, position: usize) -> Option<Revision> {
        self.entries.get(position).map(|(_, revision)| *revision)
    }

    /// Returns the steps of work that this took.
    pub fn add(&mut self, entry: &mut RangeEntry<'_>) -> Result<usize, StorageError> {
        let record = entry.record;
        let mut cost = 1;
        let by = match self.target {
            SortTarget::Version => SortKey::Number(record.version),
            SortTarget::Create => SortKey::Number(record.create),
            SortTarget::Mod => SortKey::Number(record.revision.main),
            SortTarget::Value => {
                let mut value = Vec::new();
                entry.put_value(&mut value)?;
                cost += LOOKUP_STEPS + value.len() / STEP_BYTES;
                SortKey::Value(value.into())
            }
            SortTarget::Key => unreachable!("the tree has the keys in order"),
        };

        self.bytes += by.bytes();
        self.entries.push((by, record.revision));
        let slack = buggify::limit("sort-slack", SORT_SLACK, 1);
        if self.entries.len() >= self.limit.saturating_mul(2).saturating_add(slack) {
            self.sort_and_truncate();
        }
        Ok(cost)
    }

    /// Sorts the entries and discards those beyond the limit.
    pub fn sort_and_truncate(&mut self) {
        let descending = self.descending;
        self.entries.sort_by(|(a, _), (b, _)| if descending { b.cmp(a) } else { a.cmp(b) });
        if self.entries.len() > self.limit {
            self.entries.truncate(self.limit);
            self.bytes = self.entries.iter().map(|(by, _)| by.bytes()).sum();
        }
    }
}
