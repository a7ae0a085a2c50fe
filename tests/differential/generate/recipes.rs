//! Generates lock and election operations that never block: each name has only one contender.

use super::Gen;
use crate::call::Call;
use crate::runner::Op;
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::select;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::v3electionpb as election;
use quorate::api::proto::v3lockpb;

/// Pairs of (lock or election name, lease ID to acquire it with). Each name always has the same
/// lease, so no call blocks. Lease 77 usually does not exist.
const LOCKS_AND_LEASES: &[(&str, i64)] = &[("a", 1), ("a", 1), ("b", 2), ("", 3), ("c", 77)];

pub fn op() -> Gen<Op> {
    let held = || select(LOCKS_AND_LEASES).prop_map(|(name, lease)| (Bytes::from(name), lease));
    let key = || {
        select(vec!["a/1", "b/2", "/3", "c/4d", "a", "b", ""])
            .prop_map(|key| Bytes::from_static(key.as_bytes()))
    };
    let value = || select(vec!["", "x", "y"]).prop_map(|v| Bytes::from_static(v.as_bytes()));
    // The default `LeaderKey`, whose name is empty, is a placeholder. The runner replaces it with
    // the leader key of the last election winner.
    let leader = || {
        prop_oneof![
            6 => Just(Some(election::LeaderKey::default())),
            1 => Just(None),
            2 => (held(), key(), 0..9_i64).prop_map(|((name, lease), key, rev)| {
                Some(election::LeaderKey { name, key, rev, lease })
            }),
        ]
    };
    let grant = (1..=3_i64).prop_map(|id| Call::LeaseGrant(pb::LeaseGrantRequest { ttl: 100, id }));
    prop_oneof![
        3 => grant,
        4 => held().prop_map(|(name, lease)| Call::Lock(v3lockpb::LockRequest { name, lease })),
        3 => key().prop_map(|key| Call::Unlock(v3lockpb::UnlockRequest { key })),
        4 => (held(), value()).prop_map(|((name, lease), value)| {
            Call::Campaign(election::CampaignRequest { name, lease, value })
        }),
        4 => (leader(), value()).prop_map(|(leader, value)| {
            Call::Proclaim(election::ProclaimRequest { leader, value })
        }),
        3 => leader().prop_map(|leader| Call::Resign(election::ResignRequest { leader })),
        3 => held().prop_map(|(name, _)| Call::Leader(election::LeaderRequest { name })),
    ]
    .prop_map(Op::Call)
    .boxed()
}
