//! The values of a command, compressed by another thread before the command is applied.

use super::{VALUE_BYTES_MIN, compress};
use crate::kv::types::command::{Command, PutRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use std::collections::VecDeque;

/// Values in the order of their puts, each with the result of `compress`.
///
/// A value is recognized by its address, because each decoding of a log entry yields slices of the same
/// bytes. Holding the value keeps its address from being reused.
#[derive(Debug, Default)]
pub(crate) struct Frames(VecDeque<(Bytes, Option<Vec<u8>>)>);

impl Frames {
    /// Compresses the values that `command` may store. Returns `None` if all are too short.
    pub fn of(command: &Command) -> Option<Frames> {
        let mut frames = Frames::default();
        match command {
            Command::Put(put) => frames.add(put),
            Command::Txn(txn) => frames.add_txn(txn),
            _ => {}
        }
        (!frames.0.is_empty()).then_some(frames)
    }

    fn add(&mut self, put: &PutRequest) {
        if put.value.len() >= VALUE_BYTES_MIN {
            self.0.push_back((put.value.clone(), compress(&put.value)));
        }
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                RequestOp::Put(put) => self.add(put),
                RequestOp::Txn(nested) => self.add_txn(nested),
                RequestOp::Range(_) | RequestOp::DeleteRange(_) => {}
            }
        }
    }

    /// Returns `compress(value)`, without the work if that is done. Drops the values before this one,
    /// whose branches were not taken.
    pub fn compress(&mut self, value: &[u8]) -> Option<Vec<u8>> {
        if value.len() < VALUE_BYTES_MIN {
            return None;
        }
        let Some(at) = self.0.iter().position(|(it, _)| std::ptr::eq(&it[..], value)) else {
            return compress(value);
        };
        let (_, frame) = self.0.drain(..=at).next_back().expect("the value was just found");
        debug_assert!(frame == compress(value), "a value gets the frame of another");
        frame
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::codec::command::{decode_proposal, encode_request};
    use crate::kv::types::{AnyCommand, RequestId};

    fn put(word: &str, times: usize) -> RequestOp {
        let (key, value) = (Bytes::from_static(b"k"), word.repeat(times).into());
        RequestOp::Put(PutRequest { key, value, ..PutRequest::default() })
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { compare: Vec::new(), success, failure }
    }

    #[test]
    fn another_decoding_of_the_entry_finds_the_frames_of_the_branch_that_it_takes() {
        let nested = RequestOp::Txn(txn(vec![put("bb", 500)], vec![put("short", 1)]));
        let command = txn(vec![put("aa", 500), nested], vec![put("cc", 500), put("dd", 500)]);
        let entry = encode_request(RequestId { origin: 1, seq: 1 }, None, &Command::Txn(command));
        let decode = || match decode_proposal(&entry).unwrap().command {
            AnyCommand::Keyspace(command) => command,
            AnyCommand::Root(_) => unreachable!(),
        };
        let mut frames = Frames::of(&decode()).unwrap();
        assert_eq!(frames.0.len(), 4);

        // A value from elsewhere, such as the one that `ignore_value` keeps.
        assert_eq!(frames.compress(&[b'e'; 1000]), compress(&[b'e'; 1000]));
        assert_eq!(frames.0.len(), 4);

        let Command::Txn(again) = decode() else { unreachable!() };
        for (op, left) in again.failure.iter().zip([1, 0]) {
            let RequestOp::Put(put) = op else { unreachable!() };
            assert_eq!(frames.compress(&put.value), Some(compress(&put.value).unwrap()));
            assert_eq!(frames.0.len(), left);
        }
    }

    #[test]
    fn short_values_need_no_preparation() {
        let command = txn(vec![put("a", VALUE_BYTES_MIN - 1)], Vec::new());
        assert!(Frames::of(&Command::Txn(command)).is_none());
    }
}
