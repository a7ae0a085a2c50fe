//! Generates maintenance operations: alarms and the requests that they block, hash and status
//! requests, and calls that are expected to fail.

use super::{Gen, key, kv, lease, revision};
use crate::call::Call;
use crate::runner::Op;
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::select;
use quorate::api::proto::etcdserverpb as pb;

pub fn op() -> Gen<Op> {
    let leader = prop_oneof![Just(0), Just(77)];
    // None of these versions is a valid downgrade target for either server.
    let version = select(vec!["", "3.3", "3.3.0", "4.0", "3.6", "x", "3", "3.3.0-alpha", "3.x"]);
    prop_oneof![
        5 => alarmed(),
        2 => inspect_alarms(),
        2 => Just(Op::Call(Call::Status(pb::StatusRequest {}))),
        4 => hash(),
        1 => Just(Op::Call(Call::Hash(pb::HashRequest {}))),
        1 => Just(Op::Call(Call::Defragment(pb::DefragmentRequest {}))),
        1 => leader.prop_map(|target_id| {
            Op::Call(Call::MoveLeader(pb::MoveLeaderRequest { target_id }))
        }),
        2 => (select(vec![0, 0, 2, 7]), version).prop_map(|(action, version)| {
            let version = version.to_string();
            Op::Call(Call::Downgrade(pb::DowngradeRequest { action, version }))
        }),
        2 => refused(),
        1 => large(),
    ]
    .boxed()
}

/// Generates a random maintenance or membership call. The auth scenario uses it to test which users
/// may make these calls.
pub fn any_call() -> Gen<Op> {
    prop_oneof![
        3 => inspect_alarms(),
        2 => hash(),
        1 => Just(Op::Call(Call::Status(pb::StatusRequest {}))),
        1 => Just(Op::Call(Call::Hash(pb::HashRequest {}))),
        1 => Just(Op::Call(Call::Defragment(pb::DefragmentRequest {}))),
        1 => Just(Op::Call(Call::MoveLeader(pb::MoveLeaderRequest { target_id: 77 }))),
        1 => any::<bool>().prop_map(|linearizable| {
            Op::Call(Call::MemberList(pb::MemberListRequest { linearizable }))
        }),
        1 => Just(Op::Call(Call::MemberRemove(pb::MemberRemoveRequest { id: 77 }))),
        1 => Just(Op::Call(Call::MemberPromote(pb::MemberPromoteRequest { id: 77 }))),
    ]
    .boxed()
}

pub fn hash() -> Gen<Op> {
    prop_oneof![Just(0), revision()]
        .prop_map(|revision| Op::Call(Call::HashKv(pb::HashKvRequest { revision })))
        .boxed()
}

/// Generates an operation that activates an alarm, runs some requests, and deactivates the alarm.
/// The alarm may belong to an unknown member.
///
/// The operation avoids two quirks of etcd 3.5. Only one alarm is active at a time, because etcd
/// forgets all alarms when one is deactivated. There are no nested txns, because etcd's quota check
/// ignores their puts, so they could write to a full store.
fn alarmed() -> Gen<Op> {
    let during = prop_oneof![8 => kv::flat(), 2 => lease::op(), 2 => large(), 2 => inspect_alarms(), 1 => hash()];
    let member_id = select(vec![0, 7, u64::MAX]);
    (1..=2_i32, member_id, prop::collection::vec(during, 1..8))
        .prop_map(|(alarm, member_id, ops)| Op::Alarmed { alarm, member_id, ops })
        .boxed()
}

/// Generates an Alarm request that changes nothing: it lists the alarms, or deactivates an alarm
/// that is not active. Unknown actions and the activation of unknown alarm types are never
/// generated, because both crash etcd 3.5.
fn inspect_alarms() -> Gen<Op> {
    let kind = prop_oneof![1 => Just(0), 4 => Just(1), 4 => Just(2), 1 => Just(9)];
    let get =
        (kind.clone(), select(vec![0, 7])).prop_map(|(alarm, member_id)| (0, alarm, member_id));
    let end = kind.prop_map(|alarm| (2, alarm, 55));
    prop_oneof![2 => get, 1 => end]
        .prop_map(|(action, alarm, member_id)| {
            Op::Call(Call::Alarm(pb::AlarmRequest { action, member_id, alarm }))
        })
        .boxed()
}

fn refused() -> Gen<Op> {
    let paths = select(vec![
        "/etcdserverpb.KV/Get",
        "/etcdserverpb.Nothing/Get",
        "/no.such.Service/Call",
        "/etcdserverpb.Watch/Unwatch",
        "/a/b/c",
    ]);
    paths.prop_map(|path| Op::Call(Call::Raw(path, Bytes::new()))).boxed()
}

/// Generates a put whose size is near the request size limit or the gRPC message size limit.
fn large() -> Gen<Op> {
    let size = prop_oneof![
        Just(1_572_864 - 4_096),
        Just(1_572_864),
        Just(1_572_864 + 4_096),
        Just(2_097_152 - 16),
        Just(2_097_152 + 1),
        Just(2_200_000),
    ];
    (key(), size)
        .prop_map(|(key, size)| {
            let value = Bytes::from(vec![b'v'; size]);
            Op::Call(Call::Put(pb::PutRequest { key, value, ..Default::default() }))
        })
        .boxed()
}
