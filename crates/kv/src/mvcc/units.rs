//! The measure of the work that a command or a read does. One *unit* is counted for each key, and
//! one for each `UNIT_BYTES` of keys and values.

use super::record::{Buffer, Record};
use crate::types::command::{Compare, CompareTarget};

const UNIT_BYTES: usize = 4 << 10;

/// Returns the units of work for one key of which `bytes` are read or written.
pub(super) fn units(bytes: usize) -> usize {
    1 + bytes / UNIT_BYTES
}

/// Returns the units of work for reading a record's key and, if `with_value` is set, its value.
pub(super) fn read_units(record: &Record<impl Buffer>, with_value: bool) -> usize {
    let value_bytes = record.value_len().filter(|_| with_value);
    units(record.key().len().saturating_add(value_bytes.unwrap_or(0)))
}

pub(super) fn reads_values(compare: &Compare) -> bool {
    matches!(compare.target, CompareTarget::Value(_))
}
