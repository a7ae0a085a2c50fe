//! Generates operations on users, roles and permissions, before and after auth is enabled. Also
//! generates KV, lease, watch and maintenance requests that run as each of the users.

use super::{Gen, kv, lease, maintenance, or_default, range, watch};
use crate::call::Call;
use crate::runner::{NOBODY, Op, WatchRequest};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::select;
use quorate::api::proto::authpb;
use quorate::api::proto::etcdserverpb as pb;

const PASSWORDS: &[&str] = &["p", "q"];
/// The bcrypt hash of "p" at cost 4, in base64 as clients send it.
const HASHED: &str =
    "JDJhJDA0JDVDdllrUXY1S2xQZ2p1NHp3MEhwMi5TMU4zWEtTTk8zM1ExTW5pU0NxYUpYNGx3ZEIxRTdT";

fn user() -> Gen<&'static str> {
    prop_oneof![3 => Just("root"), 6 => select(vec!["u1", "u2"]), 1 => select(vec!["u3", ""])]
        .boxed()
}

fn role() -> Gen<&'static str> {
    prop_oneof![2 => Just("root"), 6 => select(vec!["r1", "r2"]), 1 => select(vec!["r3", ""])]
        .boxed()
}

/// Generates a sequence for the auth scenario. 85% of the sequences enable auth near the start. In
/// the others, auth stays disabled unless a randomly generated operation enables it.
pub fn sequence(ops: usize) -> Gen<Vec<Op>> {
    let before = prop::collection::vec(manage(), 0..8);
    let after = prop::collection::vec(op(), ops / 2..=ops);
    (before, prop::bool::weighted(0.85), after)
        .prop_map(|(mut sequence, begins, after)| {
            if begins {
                sequence.extend(enable());
            }
            sequence.extend(after);
            sequence
        })
        .boxed()
}

/// Returns the operations that create root and two users with limited permissions, enable auth, and
/// authenticate all three users.
fn enable() -> Vec<Op> {
    let mut ops = Vec::new();
    let mut call = |call| ops.push(Op::Call(call));
    let name = |name: &str| name.to_string();
    for user in ["root", "u1", "u2"] {
        call(Call::UserAdd(pb::AuthUserAddRequest {
            name: name(user),
            password: name("p"),
            ..Default::default()
        }));
    }
    for (role, perm_type, key, range_end) in
        [("r1", 0, "a", "b"), ("r1", 1, "b", ""), ("r2", 2, "a", ""), ("r2", 0, "b", "\0")]
    {
        call(Call::RoleAdd(pb::AuthRoleAddRequest { name: name(role) }));
        call(Call::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
            name: name(role),
            perm: Some(authpb::Permission {
                perm_type,
                key: key.into(),
                range_end: range_end.into(),
            }),
        }));
    }
    for (user, role) in [("root", "root"), ("u1", "r1"), ("u2", "r2")] {
        call(Call::UserGrantRole(pb::AuthUserGrantRoleRequest {
            user: name(user),
            role: name(role),
        }));
    }
    call(Call::AuthEnable(pb::AuthEnableRequest {}));
    for user in ["root", "u1", "u2"] {
        ops.push(Op::Login { user, password: "p" });
    }
    ops
}

fn op() -> Gen<Op> {
    let caller = prop_oneof![
        6 => Just("root"),
        6 => select(vec!["u1", "u2"]),
        1 => select(vec!["u3", NOBODY]),
    ];
    let keys = prop_oneof![
        8 => kv::op(),
        2 => lease::op(),
        2 => watch::op(),
        1 => maintenance::any_call(),
    ];
    let as_anybody = (caller, keys.prop_map(with_safe_ranges))
        .prop_map(|(caller, op)| Op::As(caller, Box::new(op)));
    let manager = prop_oneof![8 => Just("root"), 1 => select(vec!["u1", NOBODY])];
    let as_manager = (manager, manage()).prop_map(|(caller, op)| Op::As(caller, Box::new(op)));
    let login =
        (user(), select(PASSWORDS)).prop_map(|(user, password)| Op::Login { user, password });
    prop_oneof![8 => as_anybody, 3 => as_manager, 2 => login].boxed()
}

/// Rewrites two kinds of key range in `op`, because etcd's permission check is unreliable for them:
///
/// - a range whose end precedes its key, where the result depends on the shape of etcd's permission
///   tree;
/// - an open-ended watch, which 3.5.30 allows for a user who may read only the first key
///   (GHSA-xg4h-6gfc-h4m8).
fn with_safe_ranges(mut op: Op) -> Op {
    match &mut op {
        Op::Call(Call::Range(range)) => order_range(&mut range.key, &mut range.range_end),
        Op::Call(Call::DeleteRange(range)) => order_range(&mut range.key, &mut range.range_end),
        Op::Call(Call::Txn(txn)) => make_txn_ranges_safe(txn),
        Op::Watch { request: WatchRequest::Create(create), .. } => {
            if &create.range_end[..] == b"\0" {
                create.range_end = Bytes::from_static(b"\xff\xff\xff");
            }
            order_range(&mut create.key, &mut create.range_end);
        }
        _ => {}
    }
    op
}

fn make_txn_ranges_safe(txn: &mut pb::TxnRequest) {
    use pb::request_op::Request;
    for compare in &mut txn.compare {
        order_range(&mut compare.key, &mut compare.range_end);
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => order_range(&mut range.key, &mut range.range_end),
            Some(Request::RequestDeleteRange(range)) => {
                order_range(&mut range.key, &mut range.range_end)
            }
            Some(Request::RequestTxn(nested)) => make_txn_ranges_safe(nested),
            _ => {}
        }
    }
}

fn order_range(key: &mut Bytes, range_end: &mut Bytes) {
    if range_end.is_empty() || &range_end[..] == b"\0" {
        return;
    }
    if *key == *range_end {
        range_end.clear();
    } else if *key > *range_end {
        std::mem::swap(key, range_end);
    }
}

fn manage() -> Gen<Op> {
    let user = || user().prop_map(String::from);
    let role = || role().prop_map(String::from);
    let password = || select(vec!["p", "q", ""]).prop_map(String::from);
    let users = prop_oneof![
        (user(), password(), 0..5).prop_map(|(name, password, how)| {
            let no_password = how == 4;
            Call::UserAdd(pb::AuthUserAddRequest {
                name,
                password: if no_password || how == 3 { String::new() } else { password },
                options: (how > 1).then_some(authpb::UserAddOptions { no_password }),
                hashed_password: if how == 3 { HASHED.to_string() } else { String::new() },
            })
        }),
        user().prop_map(|name| Call::UserGet(pb::AuthUserGetRequest { name })),
        Just(Call::UserList(pb::AuthUserListRequest {})),
        user().prop_map(|name| Call::UserDelete(pb::AuthUserDeleteRequest { name })),
        (user(), password()).prop_map(|(name, password)| {
            Call::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name,
                password,
                hashed_password: String::new(),
            })
        }),
        (user(), role()).prop_map(|(user, role)| Call::UserGrantRole(
            pb::AuthUserGrantRoleRequest { user, role }
        )),
        (user(), role()).prop_map(|(name, role)| {
            Call::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name, role })
        }),
    ];
    let roles = prop_oneof![
        2 => role().prop_map(|name| Call::RoleAdd(pb::AuthRoleAddRequest { name })),
        2 => role().prop_map(|role| Call::RoleGet(pb::AuthRoleGetRequest { role })),
        1 => Just(Call::RoleList(pb::AuthRoleListRequest {})),
        1 => role().prop_map(|role| Call::RoleDelete(pb::AuthRoleDeleteRequest { role })),
        5 => (role(), prop::option::weighted(0.95, permission()))
            .prop_map(|(name, perm)| {
                Call::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name, perm })
            }),
        2 => (role(), range()).prop_map(|(role, (key, range_end))| {
            Call::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end })
        }),
    ];
    let all = prop_oneof![
        Just(Call::AuthEnable(pb::AuthEnableRequest {})),
        Just(Call::AuthStatus(pb::AuthStatusRequest {})),
        or_default(0.2, Just(1).boxed()).prop_map(|off| match off {
            1 => Call::AuthDisable(pb::AuthDisableRequest {}),
            _ => Call::AuthStatus(pb::AuthStatusRequest {}),
        }),
    ];
    prop_oneof![7 => users, 7 => roles, 1 => all].prop_map(Op::Call).boxed()
}

/// Generates a permission whose type is always valid. Unknown types are left out because etcd
/// accepts them and stores a permission that allows nothing.
fn permission() -> Gen<authpb::Permission> {
    (0..=2, range())
        .prop_map(|(perm_type, (key, range_end))| authpb::Permission { perm_type, key, range_end })
        .boxed()
}
