//! The values of a `Command::Compressed`.
//!
//! Each put's value is its original length (a varint), followed by a frame if that is shorter, and
//! otherwise by the value itself. The store keeps a compressed value in the same form, so a replica
//! copies it without decompressing it.

use super::command::{Command, PutRequest, RequestOp, TxnRequest};
use super::limits::{COMPRESSED_COMMAND_BYTES_MAX, COMPRESSED_VALUE_BYTES_MIN, EXPANSION_MAX};
use bytes::Bytes;
use quorate_engine::codec::varint::split_varint;

/// The first byte of an LZ4 frame. That of a zstd frame is 0x28.
pub(crate) const LZ4_TAG: u8 = b'L';

/// A put's value in a compressed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoggedValue<'a> {
    pub original_len: usize,
    /// The frame, or the value itself.
    pub body: &'a [u8],
}

impl LoggedValue<'_> {
    /// Returns `None` if the lengths are impossible. The frame is not examined.
    pub fn parse(value: &[u8]) -> Option<LoggedValue<'_>> {
        let (original_len, body_at) = split_varint(value)?;
        let original_len = usize::try_from(original_len).ok()?;
        let body = &value[body_at..];

        let may_be_frame = original_len >= COMPRESSED_VALUE_BYTES_MIN && body.len() < original_len;
        let is_possible = body.len() == original_len || may_be_frame;
        let is_within_limit = original_len <= COMPRESSED_COMMAND_BYTES_MAX;
        (is_possible && is_within_limit).then_some(LoggedValue { original_len, body })
    }

    /// Parses a value of a command that has been decoded, or compressed here.
    pub fn of(value: &[u8]) -> LoggedValue<'_> {
        LoggedValue::parse(value).expect("the decoder has checked the lengths")
    }

    pub fn is_frame(&self) -> bool {
        self.body.len() < self.original_len
    }

    /// Returns zeros of the original length, for those that need only the value's size.
    pub fn placeholder(&self) -> Bytes {
        static ZEROS: [u8; 128 << 10] = [0; _];

        match ZEROS.get(..self.original_len) {
            Some(zeros) => Bytes::from_static(zeros),
            None => vec![0; self.original_len].into(),
        }
    }
}

impl Command {
    /// Returns the bytes of padding that follow this command as the content of a `Command::Compressed`,
    /// or `None` if its lengths do not allow it to be one.
    pub(crate) fn padding_bytes(&self) -> Option<usize> {
        let mut original_bytes = 0;
        let mut logged_bytes = 0;
        let is_valid = self.all_values(|logged| {
            let Some(value) = LoggedValue::parse(logged) else { return false };
            original_bytes += value.original_len;
            logged_bytes += logged.len();
            original_bytes <= COMPRESSED_COMMAND_BYTES_MAX
        });

        is_valid.then(|| (original_bytes / EXPANSION_MAX).saturating_sub(logged_bytes))
    }

    /// Returns whether this is a compressed command with a value in LZ4.
    pub(crate) fn has_lz4_frame(&self) -> bool {
        let Command::Compressed(write) = self else { return false };
        let is_lz4 =
            |value: LoggedValue<'_>| value.is_frame() && value.body.starts_with(&[LZ4_TAG]);
        !write.all_values(|logged| !LoggedValue::parse(logged).is_some_and(is_lz4))
    }

    /// Returns the total length of the puts' values.
    pub(crate) fn value_bytes(&self) -> usize {
        let mut bytes = 0;
        self.all_values(|value| {
            bytes += value.len();
            true
        });
        bytes
    }

    /// Returns whether `holds` accepts the value of every put, in both branches of every txn.
    pub(crate) fn all_values(&self, mut holds: impl FnMut(&Bytes) -> bool) -> bool {
        match self {
            Command::Put(put) => holds(&put.value),
            Command::Txn(txn) => all_values(txn, &mut holds),
            _ => true,
        }
    }

    /// Returns a copy of this command in which `change` has replaced the value of every put.
    pub(crate) fn map_values(&self, mut change: impl FnMut(&Bytes) -> Bytes) -> Command {
        let mut changed = self.clone();
        let mut replace = |put: &mut PutRequest| put.value = change(&put.value);

        match &mut changed {
            Command::Put(put) => replace(put),
            Command::Txn(txn) => for_each_put(txn, &mut replace),
            _ => {}
        }
        changed
    }
}

fn all_values(txn: &TxnRequest, holds: &mut dyn FnMut(&Bytes) -> bool) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match op {
        RequestOp::Put(put) => holds(&put.value),
        RequestOp::Txn(nested) => all_values(nested, holds),
        RequestOp::Range(_) | RequestOp::DeleteRange(_) => true,
    })
}

fn for_each_put(txn: &mut TxnRequest, visit: &mut dyn FnMut(&mut PutRequest)) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            RequestOp::Put(put) => visit(put),
            RequestOp::Txn(nested) => for_each_put(nested, visit),
            RequestOp::Range(_) | RequestOp::DeleteRange(_) => {}
        }
    }
}
