//! Proptest strategies that generate the commands in a keyspace's Raft log.

use crate::types::Revision;
use crate::types::audit::{
    AdminChange, AuditCommand, Author, ClientLimit, ClientName, Identity, Origin,
};
use crate::types::auth::{AuthCommand, Caller, Permission, PermissionKind};
use crate::types::command::{
    AlarmAction, AlarmKind, AlarmRequest, AnyCommand, ClusterCommand, Command, CompactRequest,
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, LeaseLeader, Proposal, PutRequest,
    RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
use crate::types::load::{End, LoadChunk, Version};
use crate::types::migration::{Access, Copying, Guard, LogPosition, MigrationCommand, Step};
use crate::types::{KeyRange, LeaseId, LogIndex, NodeId, RequestId, Term};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_raft::types::variants::Numbered;

pub fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

/// Generates numbers of every varint length.
pub fn number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0_u32..64).prop_map(|(n, shift)| n >> shift)
}

fn signed() -> impl Strategy<Value = i64> {
    number().prop_map(|n| n as i64)
}

pub fn node() -> impl Strategy<Value = NodeId> {
    prop_oneof![(0_u64..6).prop_map(NodeId), any::<u64>().prop_map(NodeId)]
}

fn lease_leader() -> impl Strategy<Value = LeaseLeader> {
    (number(), number())
        .prop_map(|(term, applied)| LeaseLeader { term: Term(term), applied: LogIndex(applied) })
}

fn lease() -> impl Strategy<Value = LeaseId> {
    signed().prop_map(LeaseId)
}

fn key_range() -> impl Strategy<Value = KeyRange> {
    (bytes(), bytes()).prop_map(|(key, end)| KeyRange { key, end })
}

pub fn put() -> impl Strategy<Value = PutRequest> {
    (bytes(), bytes(), lease(), any::<(bool, bool, bool)>()).prop_map(
        |(key, value, lease, (prev_kv, ignore_value, ignore_lease))| PutRequest {
            key,
            value,
            lease,
            prev_kv,
            ignore_value,
            ignore_lease,
        },
    )
}

fn delete_range() -> impl Strategy<Value = DeleteRangeRequest> {
    (key_range(), any::<bool>()).prop_map(|(range, prev_kv)| DeleteRangeRequest { range, prev_kv })
}

pub fn range() -> impl Strategy<Value = RangeRequest> {
    let (order, target) = (select(SortOrder::ALL), select(SortTarget::ALL));
    let bounds = (signed(), signed(), signed(), signed());
    (key_range(), signed(), signed(), order, target, any::<(bool, bool, bool)>(), bounds).prop_map(
        |(range, limit, revision, sort_order, sort_target, flags, bounds)| RangeRequest {
            range,
            limit,
            revision,
            sort_order,
            sort_target,
            serializable: flags.0,
            keys_only: flags.1,
            count_only: flags.2,
            min_mod_revision: bounds.0,
            max_mod_revision: bounds.1,
            min_create_revision: bounds.2,
            max_create_revision: bounds.3,
        },
    )
}

fn compare() -> impl Strategy<Value = Compare> {
    let result = select(CompareResult::ALL);
    let target = prop_oneof![
        signed().prop_map(CompareTarget::Version),
        signed().prop_map(CompareTarget::Create),
        signed().prop_map(CompareTarget::Mod),
        bytes().prop_map(CompareTarget::Value),
        signed().prop_map(CompareTarget::Lease),
        Just(CompareTarget::Unknown),
        signed().prop_map(CompareTarget::Changed),
    ];
    (key_range(), result, target).prop_map(|(range, result, target)| Compare {
        range,
        result,
        target,
    })
}

pub fn txn() -> impl Strategy<Value = TxnRequest> {
    let leaf = prop_oneof![
        range().prop_map(RequestOp::Range),
        put().prop_map(RequestOp::Put),
        delete_range().prop_map(RequestOp::DeleteRange),
    ];
    let op = leaf.prop_recursive(3, 12, 3, |op| {
        (vec(compare(), 0..2), vec(op.clone(), 0..3), vec(op, 0..3)).prop_map(
            |(compare, success, failure)| RequestOp::Txn(TxnRequest { compare, success, failure }),
        )
    });
    (vec(compare(), 0..3), vec(op.clone(), 0..3), vec(op, 0..3))
        .prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure })
}

fn name() -> impl Strategy<Value = String> {
    ".{0,8}"
}

fn auth_command() -> impl Strategy<Value = AuthCommand> {
    let kind = select(PermissionKind::ALL);
    let permission = (kind, key_range()).prop_map(|(kind, range)| Permission { kind, range });
    prop_oneof![
        Just(AuthCommand::Enable),
        Just(AuthCommand::Disable),
        (name(), name())
            .prop_map(|(user, token_prefix)| AuthCommand::Authenticate { user, token_prefix }),
        (name(), proptest::option::of(bytes()))
            .prop_map(|(user, password_hash)| AuthCommand::UserAdd { user, password_hash }),
        name().prop_map(|user| AuthCommand::UserDelete { user }),
        (name(), bytes()).prop_map(|(user, password_hash)| {
            AuthCommand::UserChangePassword { user, password_hash }
        }),
        (name(), name()).prop_map(|(user, role)| AuthCommand::UserGrantRole { user, role }),
        (name(), name()).prop_map(|(user, role)| AuthCommand::UserRevokeRole { user, role }),
        name().prop_map(|role| AuthCommand::RoleAdd { role }),
        name().prop_map(|role| AuthCommand::RoleDelete { role }),
        (name(), permission).prop_map(|(role, permission)| {
            AuthCommand::RoleGrantPermission { role, permission }
        }),
        (name(), key_range())
            .prop_map(|(role, range)| AuthCommand::RoleRevokePermission { role, range }),
    ]
}

pub fn command() -> impl Strategy<Value = Command> {
    let action = select(AlarmAction::ALL);
    let alarm =
        prop_oneof![Just(None), Just(Some(AlarmKind::NoSpace)), Just(Some(AlarmKind::Corrupt))];
    prop_oneof![
        put().prop_map(Command::Put),
        delete_range().prop_map(Command::DeleteRange),
        txn().prop_map(Command::Txn),
        (signed(), any::<bool>()).prop_map(|(revision, physical)| Command::Compact(
            CompactRequest { revision, physical }
        )),
        (lease(), signed()).prop_map(|(id, ttl_seconds)| Command::LeaseGrant { id, ttl_seconds }),
        (vec(lease(), 0..4), proptest::option::of(lease_leader()))
            .prop_map(|(ids, leader)| Command::LeaseRevoke { ids, leader }),
        (vec((lease(), signed()), 0..4), proptest::option::of(lease_leader()))
            .prop_map(|(remaining, leader)| Command::LeaseCheckpoint { remaining, leader }),
        (action, node(), alarm).prop_map(|(action, member, kind)| Command::Alarm(AlarmRequest {
            action,
            member,
            kind
        })),
        (signed(), any::<bool>())
            .prop_map(|(target, is_unawaited)| Command::SkipRevisions { target, is_unawaited }),
        audit_command().prop_map(|command| Command::Audit(Box::new(command))),
        auth_command().prop_map(Command::Auth),
        load_chunk().prop_map(|piece| Command::Load(Box::new(piece))),
        migration_command().prop_map(|command| Command::Migration(Box::new(command))),
    ]
}

fn migration_command() -> impl Strategy<Value = MigrationCommand> {
    let parts = (0..26_usize, any::<[u64; 5]>(), load_chunk(), ".{0,8}", bytes(), any::<bool>());
    parts.prop_map(
        |(kind, [id, a, b, c, d], LoadChunk { versions, leases, .. }, text, data, flag)| {
            let source = std::sync::Arc::new(Access {
                endpoints: vec![text.clone()],
                password: text.clone(),
                key: data.clone(),
                skips_verification: flag,
                ..Access::default()
            });
            let (revision, ended) = (d as i64, leases.iter().map(|it| it.0).collect());
            let copy = Copying { id: a, position: Revision::new(b as i64, c as i64), revision };
            let steps = [
                Step::Start { source, source_id: a, has_all_keyspaces: !flag },
                Step::Revisions { versions: versions.clone(), leases: leases.clone() },
                Step::BeginCopy { copy, compact_revision: !revision },
                Step::Forget { copy: a, keys: vec![data.clone()] },
                Step::Versions { copy: a, versions, leases: leases.clone() },
                Step::EndCopy { copy: a, is_snapshot: flag },
                Step::Leases { number: a, granted: leases.clone(), ended },
                Step::Users { number: a, version: b, rows: vec![(data, text.clone().into())] },
                Step::UsersChanged,
                Step::Compact { revision },
                Step::Forward,
                Step::Hold { switch: a },
                Step::Abort { switch: a },
                Step::Unfenced { switch: a },
                Step::Finish { switch: a, revision, lease_steps: b, user_steps: c },
                Step::Promote { revision, skip_revisions: a as i64 },
                Step::PromoteTo { revision, target: a as i64 },
                Step::Stop,
                Step::Diverge { reason: text.clone() },
                Step::TakeOver {
                    switch: a,
                    revision,
                    lease_steps: b,
                    user_steps: c,
                    remaining: leases,
                },
                Step::Guard(if flag { Guard::WithCredentials } else { Guard::Finished }),
                Step::Observed(LogPosition { term: a, index: b }),
                Step::Replaced { reason: text.clone() },
                Step::Written { revision },
                Step::Compared { is_equal: flag },
                Step::Token { user_steps: a, token: b.to_string(), user: text },
            ];
            MigrationCommand { id, step: steps[kind].clone() }
        },
    )
}

fn load_chunk() -> impl Strategy<Value = LoadChunk> {
    let version = (any::<[i64; 4]>(), lease(), bytes(), option::of(bytes())).prop_map(
        |([main, sub, create, version], lease, key, value)| Version {
            revision: Revision { main, sub },
            create,
            version,
            lease,
            key,
            value,
        },
    );
    let end = (signed(), signed(), vec((bytes(), bytes()), 0..3)).prop_map(
        |(compact_revision, skip_revisions, users)| End { compact_revision, skip_revisions, users },
    );
    (any::<u64>(), vec(version, 0..3), vec((lease(), signed()), 0..3), option::of(end))
        .prop_map(|(number, versions, leases, end)| LoadChunk { number, versions, leases, end })
}

/// The engine tests the encoding of each cluster command. These two test the envelope around one.
fn root_command() -> impl Strategy<Value = ClusterCommand> {
    prop_oneof![
        (".{0,8}", any::<u64>())
            .prop_map(|(name, quota_bytes)| ClusterCommand::CreateGroup { name, quota_bytes }),
        node().prop_map(|id| ClusterCommand::PromoteWhenReady { id }),
    ]
}

pub fn origin() -> impl Strategy<Value = Origin> {
    (number(), "[ab]{0,2}", 0..3_u16).prop_map(|(time_ms, user, port)| {
        let author = Author::new(&Identity { user, ..Identity::default() }, port);
        Origin { time_ms, author }
    })
}

fn audit_command() -> impl Strategy<Value = AuditCommand> {
    let clients =
        prop_oneof![name().prop_map(ClientName::User), name().prop_map(ClientName::Address)];
    let limit = |(clients, requests_per_second, bytes_per_second)| {
        AuditCommand::LimitClients(ClientLimit { clients, requests_per_second, bytes_per_second })
    };

    prop_oneof![
        (name(), name()).prop_map(|(a, b)| AuditCommand::Record(AdminChange::new(&a, &b, &a, &b))),
        (clients, number(), number()).prop_map(limit),
        vec((bytes(), bytes()), 0..3).prop_map(AuditCommand::LoadRows),
    ]
}

pub fn proposal() -> impl Strategy<Value = Proposal> {
    let caller =
        (name(), any::<u64>()).prop_map(|(user, auth_revision)| Caller { user, auth_revision });
    let command = prop_oneof![
        4 => command().prop_map(AnyCommand::Keyspace),
        1 => root_command().prop_map(AnyCommand::Root),
    ];
    (any::<u64>(), number(), option::of(caller), option::of(origin()), command).prop_map(
        |(process, seq, caller, origin, command)| Proposal {
            id: RequestId { origin: process, seq },
            caller,
            origin,
            command,
        },
    )
}
