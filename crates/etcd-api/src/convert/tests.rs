use super::*;
use crate::arbitrary;
use bytes::Bytes;
use proptest::prelude::*;

/// Makes an arbitrary transaction valid: keys become non-empty, and ignored values and leases are
/// cleared.
fn checked(mut txn: TxnRequest) -> TxnRequest {
    let add_key = |key: &mut Bytes| *key = [&b"k"[..], &key[..]].concat().into();
    txn.compare.iter_mut().for_each(|compare| add_key(&mut compare.range.key));
    // Only a revert makes this comparison, and etcd's API lacks it.
    txn.compare
        .retain(|it| !matches!(it.target, quorate_kv::types::command::CompareTarget::Changed(_)));
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            RequestOp::Range(range) => add_key(&mut range.range.key),
            RequestOp::DeleteRange(delete) => add_key(&mut delete.range.key),
            RequestOp::Txn(nested) => *nested = checked(std::mem::take(nested)),
            RequestOp::Put(put) => {
                add_key(&mut put.key);
                if put.ignore_value {
                    put.value.clear();
                }
                if put.ignore_lease {
                    put.lease = LeaseId(0);
                }
            }
        }
    }
    txn
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn requests_survive_the_round_trip(txn in arbitrary::txn(), range in arbitrary::range(),
        put in arbitrary::put(), prev_kv in any::<bool>())
    {
        // Include at least one operation of each kind.
        let delete = DeleteRangeRequest { range: range.range.clone(), prev_kv };
        let delete = RequestOp::DeleteRange(delete);
        let mut txn = txn;
        txn.success.extend([RequestOp::Range(range), RequestOp::Put(put), delete]);
        let txn = checked(txn);
        prop_assert_eq!(txn_from_proto(txn_to_proto(txn.clone()), 128), Ok(txn));
    }
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: Bytes::from_static(key.as_bytes()), ..pb::PutRequest::default() }
}

fn op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

#[test]
fn refusals_come_in_etcds_order() {
    let range = pb::RangeRequest { sort_order: 9, ..pb::RangeRequest::default() };
    assert_eq!(range_from_proto(range.clone()), Err(ApiError::EmptyKey));
    let range = pb::RangeRequest { key: "a".into(), ..range };
    assert_eq!(range_from_proto(range), Err(ApiError::InvalidSortOption));

    let all_wrong = pb::PutRequest {
        value: "v".into(),
        lease: 1,
        ignore_value: true,
        ignore_lease: true,
        ..put("")
    };
    assert_eq!(put_from_proto(all_wrong.clone()), Err(ApiError::EmptyKey));
    let keyed = pb::PutRequest { key: "a".into(), ..all_wrong };
    assert_eq!(put_from_proto(keyed.clone()), Err(ApiError::ValueProvided));
    let no_value = pb::PutRequest { value: Bytes::new(), ..keyed };
    assert_eq!(put_from_proto(no_value), Err(ApiError::LeaseProvided));
    assert_eq!(delete_from_proto(pb::DeleteRangeRequest::default()), Err(ApiError::EmptyKey));
}

#[test]
fn a_txn_is_checked_level_by_level() {
    use pb::request_op::Request;
    let too_many =
        pb::TxnRequest { compare: vec![pb::Compare::default(); 3], ..pb::TxnRequest::default() };
    assert_eq!(txn_from_proto(too_many.clone(), 2), Err(ApiError::TooManyOps));
    assert_eq!(txn_from_proto(too_many, 3), Err(ApiError::EmptyKey));

    let nothing_in_it =
        pb::TxnRequest { success: vec![pb::RequestOp { request: None }], ..Default::default() };
    assert_eq!(txn_from_proto(nothing_in_it, 9), Err(ApiError::KeyNotFound));

    // A nested transaction may use only the part of the operation limit that its parent leaves.
    let nest = |inner: pb::TxnRequest, width: usize| pb::TxnRequest {
        success: std::iter::once(op(Request::RequestTxn(inner)))
            .chain((1..width).map(|_| op(Request::RequestPut(put("k")))))
            .collect(),
        ..Default::default()
    };
    let three = nest(pb::TxnRequest::default(), 3);
    let five = nest(three, 2);
    assert!(txn_from_proto(five.clone(), 5).is_ok());
    assert_eq!(txn_from_proto(five, 4), Err(ApiError::TooManyOps));

    let mut deep = pb::TxnRequest::default();
    for _ in 0..TXN_DEPTH_MAX {
        deep = nest(deep, 1);
    }
    assert_eq!(txn_from_proto(deep, 1000), Err(ApiError::TooManyOps));
}

#[test]
fn an_operand_counts_only_when_the_target_names_it() {
    use pb::compare::TargetUnion;
    let compare = pb::Compare {
        target: 2,
        target_union: Some(TargetUnion::Version(7)),
        key: "k".into(),
        ..pb::Compare::default()
    };
    assert_eq!(compare_from_proto(compare).target, CompareTarget::Mod(0));
    let unknown = pb::Compare { target: 77, ..pb::Compare::default() };
    assert_eq!(compare_from_proto(unknown).target, CompareTarget::Unknown);
    // A compare with an unknown result succeeds. A value compare also needs the key to exist.
    let unknown = pb::Compare { target: 1, result: 7, ..pb::Compare::default() };
    assert_eq!(compare_from_proto(unknown).target, CompareTarget::Unknown);
    let unknown = compare_from_proto(pb::Compare { target: 3, result: 7, ..Default::default() });
    assert_eq!(unknown.target, CompareTarget::Version(0));
    assert_eq!(unknown.result, CompareResult::Greater);
}

#[test]
fn alarms_with_unknown_numbers_are_not_guessed_at() {
    let request = pb::AlarmRequest { action: 1, member_id: 5, alarm: 2 };
    assert_eq!(
        alarm_from_proto(&request),
        Some(AlarmRequest {
            action: AlarmAction::Activate,
            member: NodeId(5),
            kind: Some(AlarmKind::Corrupt)
        })
    );
    assert_eq!(alarm_from_proto(&pb::AlarmRequest { action: 3, ..request }), None);
    assert_eq!(alarm_from_proto(&pb::AlarmRequest { alarm: 3, ..request }), None);
}

#[test]
fn inner_headers_carry_only_a_revision() {
    let reply = TxnReply {
        succeeded: true,
        replies: vec![
            ReplyOp::Put { revision: 5, reply: PutReply::default() },
            ReplyOp::Txn(TxnReply::default()),
        ],
    };
    let header = pb::ResponseHeader { cluster_id: 1, member_id: 2, revision: 5, raft_term: 3 };
    let out = txn_reply_to_proto(header, reply);
    assert_eq!(out.header, Some(header));
    let inner: Vec<_> = out
        .responses
        .into_iter()
        .map(|r| match r.response.expect("every operation answers") {
            pb::response_op::Response::ResponsePut(p) => p.header,
            pb::response_op::Response::ResponseTxn(t) => t.header,
            other => panic!("unexpected {other:?}"),
        })
        .collect();
    let at = |revision| Some(pb::ResponseHeader { revision, ..Default::default() });
    assert_eq!(inner, [at(5), at(0)]);
}
