//! Measures how much stored data a write scans, before it is proposed.
//!
//! Each compare and each deletion of a txn may scan the whole keyspace, and nothing else is applied
//! meanwhile. Real clients scan a key once or twice. The measure decides only whether a command is
//! proposed, never what it does.

use super::KeyspaceView;
use super::range::Walk;
use super::units::{read_units, reads_values, units};
use crate::types::command::{Command, KeyWrite, RequestOp, TxnRequest};
use crate::types::{KeyRange, StorageError};

/// A txn may scan its keyspace this many times.
const SCANS_MAX: usize = 4;
/// Units of work that a txn may take even in a small keyspace. They take about half a second.
const UNITS_ALLOWED: usize = 1 << 20;
/// Number of single values that an ordinary txn compares. It is not measured.
const UNMEASURED_VALUES: usize = 2;

/// The ranges that a command may scan in either branch, each with whether its values are read.
#[derive(Clone, Debug, Default)]
pub struct Scans(Vec<(KeyRange, bool)>);

impl Scans {
    /// Returns `None` if the command is cheap whatever the keyspace holds.
    pub fn of(command: &Command) -> Option<Scans> {
        let mut scans = Scans::default();
        match command.key_write()? {
            KeyWrite::DeleteRange(delete) => scans.add(&delete.range, false),
            KeyWrite::Txn(txn) => scans.add_txn(txn),
            KeyWrite::Put(_) => {}
        }
        let has_range = scans.0.iter().any(|(range, _)| !range.is_single());
        (has_range || scans.0.len() > UNMEASURED_VALUES).then_some(scans)
    }

    fn add(&mut self, range: &KeyRange, with_values: bool) {
        if with_values || !range.is_single() {
            self.0.push((range.clone(), with_values));
        }
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.add(&compare.range, reads_values(compare));
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                RequestOp::DeleteRange(delete) => self.add(&delete.range, false),
                RequestOp::Txn(nested) => self.add_txn(nested),
                RequestOp::Put(_) | RequestOp::Range(_) => {}
            }
        }
    }

    /// Returns whether there are enough ranges to exceed the limit.
    pub fn may_be_excessive(&self) -> bool {
        self.0.len() > SCANS_MAX
    }

    pub fn measure(self, view: KeyspaceView) -> ScanCost {
        let whole = view.reads().by_key.len() as usize + units(view.uncompressed_bytes() as usize);
        let units_left = whole.saturating_mul(SCANS_MAX).max(UNITS_ALLOWED);
        ScanCost { view, remaining: self, walk: Walk::new(None, false), units_left }
    }
}

/// An incremental measurement of `Scans`.
#[derive(Debug)]
pub struct ScanCost {
    view: KeyspaceView,
    remaining: Scans,
    /// The position in the last range of `remaining`.
    walk: Walk,
    units_left: usize,
}

impl ScanCost {
    /// Returns whether the scans stay within the limit, or `None` after `budget` units of work.
    pub fn advance(&mut self, mut budget: usize) -> Result<Option<bool>, StorageError> {
        while let Some((range, with_values)) = self.remaining.0.last() {
            let units = match self.walk.step(self.view.reads(), range)? {
                Some(record) => read_units(&record, *with_values),
                None => {
                    self.remaining.0.pop();
                    self.walk.restart();
                    1
                }
            };
            let Some(left) = self.units_left.checked_sub(units) else { return Ok(Some(false)) };
            self.units_left = left;
            budget = budget.saturating_sub(units);
            if budget == 0 {
                return Ok(None);
            }
        }
        Ok(Some(true))
    }
}
