//! Refuses a txn with too many operations before it is decoded. An empty operation takes two bytes
//! on the wire, and a hundred times that in memory.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use quorate_kv::mvcc::total_ops_max;
use quorate_kv::types::ApiError;
use quorate_kv::types::limits::TXN_DEPTH_MAX;

/// Field numbers in `TxnRequest`, and that of a nested txn in `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// `--max-txn-ops`, in the extensions of a Txn request.
#[derive(Clone, Copy)]
pub struct TxnOpsMax(pub usize);

impl TxnOpsMax {
    pub fn check(self, txn: &[u8]) -> Result<(), ApiError> {
        let mut left = total_ops_max(self.0);
        if txn.len() / 2 <= left {
            return Ok(());
        }
        count(txn, 0, &mut left).ok_or(ApiError::TooManyOps)
    }
}

fn count(txn: &[u8], depth: usize, left: &mut usize) -> Option<()> {
    for (field, op) in messages(txn).filter(|(field, _)| (COMPARE..=FAILURE).contains(field)) {
        *left = left.checked_sub(1).filter(|_| depth < TXN_DEPTH_MAX)?;
        if field == SUCCESS || field == FAILURE {
            for (_, nested) in messages(op).filter(|(field, _)| *field == REQUEST_TXN) {
                count(nested, depth + 1, left)?;
            }
        }
    }
    Some(())
}

/// Returns the length-delimited fields of a message. It ends at a malformed one, as decoding will.
fn messages(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (field, wire_type) = decode_key(&mut rest).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                return Some((field, rest.split_off(..length)?));
            }
            skip_field(wire_type, field, &mut rest, DecodeContext::default()).ok()?;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;
    use prost::Message;

    #[test]
    fn nested_operations_are_counted_exactly() {
        let encoded = |compares| {
            let compare = vec![pb::Compare::default(); compares];
            let nested = pb::TxnRequest { compare, ..Default::default() };
            let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(nested)) };
            pb::TxnRequest { failure: vec![op], ..Default::default() }.encode_to_vec()
        };
        assert_eq!(TxnOpsMax(128).check(&encoded(16_383)), Ok(()));
        assert_eq!(TxnOpsMax(128).check(&encoded(16_384)), Err(ApiError::TooManyOps));
        assert_eq!(TxnOpsMax(256).check(&encoded(16_384)), Ok(()));
    }
}
