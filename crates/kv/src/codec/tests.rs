use super::arbitrary as any_of;
use super::command::{decode_proposal, encode_proposal};
use crate::types::command::{Command, LeaseLeader, Proposal, RequestOp, TxnRequest};
use crate::types::{LeaseId, LogIndex, RequestId, Term, limits};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn proposals_round_trip(proposal in any_of::proposal()) {
        let bytes = encode_proposal(&proposal);
        prop_assert_eq!(&decode_proposal(&bytes).unwrap(), &proposal);
        for len in 0..bytes.len() {
            prop_assert!(decode_proposal(&bytes.slice(..len)).is_err());
        }
    }

    #[test]
    fn garbage_and_damaged_proposals_never_panic(
        garbage in vec(any::<u8>(), 0..200),
        proposal in any_of::proposal(),
        changes in vec(any::<(prop::sample::Index, u8)>(), 1..4),
    ) {
        let _ = decode_proposal(&Bytes::from(garbage));
        let mut bytes = encode_proposal(&proposal).to_vec();
        for (at, value) in changes {
            *at.get_mut(&mut bytes) = value;
        }
        let bytes = Bytes::from(bytes);
        if let Ok(proposal) = decode_proposal(&bytes) {
            prop_assert_eq!(encode_proposal(&proposal), bytes);
        }
    }
}

#[test]
fn a_txn_nests_as_deep_as_the_bound_and_no_deeper() {
    let nested = |depth: usize| {
        let mut txn = TxnRequest::default();
        for _ in 1..depth {
            txn = TxnRequest { success: vec![RequestOp::Txn(txn)], ..TxnRequest::default() };
        }
        encode_proposal(&Proposal {
            id: RequestId::default(),
            caller: None,
            origin: None,
            command: Command::Txn(txn).into(),
        })
    };
    assert!(decode_proposal(&nested(limits::TXN_DEPTH_MAX)).is_ok());
    assert!(decode_proposal(&nested(limits::TXN_DEPTH_MAX + 1)).is_err());
    assert!(decode_proposal(&nested(5000)).is_err());
}

#[test]
fn an_expiry_from_before_leaders_said_what_they_had_applied_is_understood() {
    let expiry = |applied| Proposal {
        id: RequestId::default(),
        caller: None,
        origin: None,
        command: Command::LeaseRevoke {
            ids: vec![LeaseId(7)],
            leader: Some(LeaseLeader { term: Term(3), applied: LogIndex(applied) }),
        }
        .into(),
    };
    // The legacy encoding ends in `1 | term`, and the current one in `2 | term | applied`.
    let now = encode_proposal(&expiry(9));
    let (rest, end) = now.split_at(now.len() - 3);
    assert_eq!(end, [2, 3, 9]);
    let then = Bytes::from([rest, &[1, 3]].concat());
    assert_eq!(decode_proposal(&then).unwrap(), expiry(u64::MAX));
    assert_eq!(encode_proposal(&expiry(u64::MAX)), then);
}
