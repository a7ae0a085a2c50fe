//! Generates watch requests on two streams.

use super::{Gen, key, or_default, range, revision};
use crate::runner::{Op, WatchRequest};
use crate::symbols::{COMPACTED, NOW};
use proptest::prelude::*;
use proptest::sample::select;
use quorate::api::proto::etcdserverpb as pb;

pub fn op() -> Gen<Op> {
    let request = prop_oneof![
        10 => create().prop_map(WatchRequest::Create),
        4 => id().prop_map(WatchRequest::Cancel),
        2 => Just(WatchRequest::Progress),
    ];
    (0..2_usize, request).prop_map(|(stream, request)| Op::Watch { stream, request }).boxed()
}

/// Generates a watch ID to cancel, from the IDs that servers assign and the IDs that `create`
/// chooses.
fn id() -> Gen<i64> {
    prop_oneof![8 => 0..=4_i64, 1 => select(vec![7, 99, i64::MAX, -2])].boxed()
}

fn create() -> Gen<pb::WatchCreateRequest> {
    let keys = prop_oneof![3 => range(), 1 => key().prop_map(|key| (key, "\0".into()))];
    let start = prop_oneof![
        6 => Just(0),
        4 => (-6..=0_i64).prop_map(|d| NOW + d),
        1 => (1..=3_i64).prop_map(|d| NOW + d),
        1 => (-2..=1_i64).prop_map(|d| COMPACTED + d),
        1 => revision(),
    ];
    let filters = prop_oneof![
        6 => Just(vec![]),
        1 => Just(vec![0]),
        1 => Just(vec![1]),
        1 => Just(vec![0, 1]),
        1 => Just(vec![1, 1, 9]),
    ];
    let watch_id =
        or_default(0.3, prop_oneof![4 => 1..=4_i64, 1 => select(vec![7, i64::MAX, -2])].boxed());
    (keys, start, filters, any::<bool>(), watch_id, prop::bool::weighted(0.2), any::<bool>())
        .prop_map(
            |((key, range_end), start_revision, filters, prev_kv, watch_id, fragment, notify)| {
                pb::WatchCreateRequest {
                    key,
                    range_end,
                    start_revision,
                    // This option cannot make the two streams differ: periodic progress
                    // notifications are ten minutes apart, so none arrives during a test sequence.
                    progress_notify: notify,
                    filters,
                    prev_kv,
                    watch_id,
                    fragment,
                }
            },
        )
        .boxed()
}
