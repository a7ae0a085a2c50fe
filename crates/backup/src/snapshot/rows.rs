//! Converts leases, alarms, users, roles and members to and from etcd's bucket rows.

use bytes::Bytes;
use prost::Message;
use quorate_kv::auth::AuthState;
use quorate_kv::mvcc::LeaseInfo;
use quorate_kv::types::auth::{Permission, PermissionKind};
use quorate_kv::types::command::AlarmKind;
use quorate_kv::types::{GroupId, KeyRange, LeaseId, Member, NodeId};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(super) const SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
pub(super) const FINISHED_COMPACT: &[u8] = b"finishedCompactRev";
pub(super) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(super) const TERM: &[u8] = b"term";
pub(super) const CONF_STATE: &[u8] = b"confState";
/// Key in a named keyspace's `meta` bucket that holds its name and settings.
pub(super) const KEYSPACE: &[u8] = b"keyspace";
pub(super) const AUDIT_BUCKET: &str = "quorate_audit";
const AUTH_ENABLED: &[u8] = b"authEnabled";
const AUTH_REVISION: &[u8] = b"authRevision";

/// A small bucket's entries.
pub(super) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// `mvccpb.KeyValue`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct KeyValueRow {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

/// `leasepb.Lease`.
#[derive(Clone, PartialEq, Message)]
struct LeaseRow {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining: i64,
}

/// `etcdserverpb.AlarmMember`.
#[derive(Clone, PartialEq, Message)]
struct AlarmRow {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(int32, tag = "2")]
    alarm: i32,
}

/// `authpb.User`.
#[derive(Clone, PartialEq, Message)]
struct UserRow {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    password: Bytes,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserOptionsRow>,
}

#[derive(Clone, PartialEq, Message)]
struct UserOptionsRow {
    #[prost(bool, tag = "1")]
    no_password: bool,
}

/// `authpb.Role`.
#[derive(Clone, PartialEq, Message)]
struct RoleRow {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<PermissionRow>,
}

#[derive(Clone, PartialEq, Message)]
struct PermissionRow {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    end: Bytes,
}

pub(super) fn of_leases(leases: &[LeaseInfo]) -> Rows {
    let row = |lease: &LeaseInfo| {
        let (id, ttl, remaining) = (lease.id.0, lease.ttl_seconds, lease.remaining_seconds);
        (id.to_be_bytes().to_vec(), LeaseRow { id, ttl, remaining }.encode_to_vec())
    };
    leases.iter().map(row).collect()
}

pub(super) fn to_lease(value: Bytes) -> Option<LeaseInfo> {
    let row = LeaseRow::decode(value).ok().filter(|row| row.id != 0)?;
    Some(LeaseInfo {
        id: LeaseId(row.id),
        ttl_seconds: row.ttl,
        remaining_seconds: row.remaining,
        ..LeaseInfo::default()
    })
}

pub(super) fn of_alarms(alarms: &[(NodeId, AlarmKind)]) -> Rows {
    let row = |(member, kind): &(NodeId, AlarmKind)| {
        let alarm = match kind {
            AlarmKind::NoSpace => 1,
            AlarmKind::Corrupt => 2,
        };
        (AlarmRow { member: member.0, alarm }.encode_to_vec(), Vec::new())
    };
    alarms.iter().map(row).collect()
}

pub(super) fn to_alarm(key: Bytes) -> Option<(NodeId, AlarmKind)> {
    let row = AlarmRow::decode(key).ok()?;
    let kind = match row.alarm {
        1 => AlarmKind::NoSpace,
        2 => AlarmKind::Corrupt,
        _ => return None,
    };
    Some((NodeId(row.member), kind))
}

pub(super) fn of_auth(auth: &AuthState) -> Rows {
    Rows::from([
        (AUTH_ENABLED.to_vec(), vec![u8::from(auth.is_enabled())]),
        (AUTH_REVISION.to_vec(), auth.revision().to_be_bytes().to_vec()),
    ])
}

pub(super) fn of_users(auth: &AuthState) -> Rows {
    let row = |(name, user): (&String, &quorate_kv::auth::User)| {
        let row = UserRow {
            name: name.clone().into(),
            password: user.password_hash.clone().unwrap_or_default(),
            roles: user.roles.iter().cloned().collect(),
            options: Some(UserOptionsRow { no_password: user.password_hash.is_none() }),
        };
        (name.clone().into_bytes(), row.encode_to_vec())
    };
    auth.users().map(row).collect()
}

pub(super) fn of_roles(auth: &AuthState) -> Rows {
    let row = |name: &String| {
        let permissions = auth.permissions(name).unwrap_or_default();
        let permission = |given: Permission| PermissionRow {
            kind: match given.kind {
                PermissionKind::Read => 0,
                PermissionKind::Write => 1,
                PermissionKind::ReadWrite => 2,
            },
            key: given.range.key,
            end: given.range.end,
        };
        let permissions = permissions.into_iter().map(permission).collect();
        let row = RoleRow { name: name.clone().into(), permissions };
        (name.clone().into_bytes(), row.encode_to_vec())
    };
    auth.roles().map(row).collect()
}

/// Decodes the auth state from the rows of the three auth buckets. Returns `None` if a row is
/// invalid. Empty buckets give the initial state.
pub(super) fn to_auth(
    settings: &BTreeMap<Bytes, Bytes>,
    users: Vec<Bytes>,
    roles: Vec<Bytes>,
) -> Option<AuthState> {
    let enabled = settings.get(AUTH_ENABLED).is_some_and(|value| value[..] == [1]);
    let revision = match settings.get(AUTH_REVISION) {
        Some(value) => u64::from_be_bytes(value[..].try_into().ok()?).max(1),
        None => 1,
    };

    let text = |bytes: Bytes| String::from_utf8(bytes.into()).ok();
    let user = |row: Bytes| {
        let row = UserRow::decode(row).ok()?;
        let has_password = !row.options.is_some_and(|options| options.no_password);
        let password = has_password.then_some(row.password);
        Some((text(row.name)?, password, row.roles.into_iter().collect()))
    };

    let permission = |row: PermissionRow| {
        let kind = match row.kind {
            0 => PermissionKind::Read,
            1 => PermissionKind::Write,
            2 => PermissionKind::ReadWrite,
            _ => return None,
        };

        // Convert a permission whose range starts at the empty key to one that starts at "\0". Keys
        // are never empty, so both ranges cover the same keys.
        let is_from_empty = row.key.is_empty() && !row.end.is_empty();
        let key = if is_from_empty { Bytes::from_static(b"\0") } else { row.key };
        Some(Permission { kind, range: KeyRange::new(key, row.end) })
    };

    let role = |row: Bytes| {
        let row = RoleRow::decode(row).ok()?;
        let permissions: Option<Vec<_>> = row.permissions.into_iter().map(permission).collect();
        Some((text(row.name)?, permissions?))
    };

    let users = users.into_iter().map(user).collect::<Option<_>>()?;
    let roles = roles.into_iter().map(role).collect::<Option<_>>()?;
    Some(AuthState::from_parts(enabled, revision, users, roles))
}

pub(super) fn of_members(members: &[Member]) -> Rows {
    let row = |member: &Member| {
        let mut row = json!({ "id": member.id.0, "peerURLs": member.peer_urls });
        if member.is_learner {
            row["isLearner"] = json!(true);
        }
        if !member.name.is_empty() {
            row["name"] = json!(member.name);
        }
        if !member.client_urls.is_empty() {
            row["clientURLs"] = json!(member.client_urls);
        }

        (format!("{:x}", member.id.0).into_bytes(), row.to_string().into_bytes())
    };
    members.iter().map(row).collect()
}

pub(super) fn to_member(row: &[u8]) -> Option<Member> {
    let row: Value = serde_json::from_slice(row).ok()?;
    let list = |name: &str| -> Vec<String> {
        let urls = row[name].as_array().into_iter().flatten();
        urls.filter_map(|url| url.as_str().map(str::to_string)).collect()
    };

    Some(Member {
        id: NodeId(row["id"].as_u64()?),
        name: row["name"].as_str().unwrap_or_default().to_string(),
        peer_urls: list("peerURLs"),
        client_urls: list("clientURLs"),
        is_learner: row["isLearner"].as_bool().unwrap_or(false),
        incarnation: None,
    })
}

pub(super) fn of_removed(removed: &[NodeId]) -> Rows {
    removed.iter().map(|id| (format!("{:x}", id.0).into_bytes(), b"removed".to_vec())).collect()
}

pub(super) fn conf_state(members: &[Member]) -> Vec<u8> {
    let ids = |is_learner| {
        let of_kind = members.iter().filter(move |member| member.is_learner == is_learner);
        of_kind.map(|member| member.id.0).collect::<Vec<u64>>()
    };

    let mut state = json!({ "voters": ids(false), "auto_leave": false });
    if members.iter().any(|member| member.is_learner) {
        state["learners"] = json!(ids(true));
    }
    state.to_string().into_bytes()
}

/// Encodes a revision as a key of the `key` bucket.
pub fn revision_key(main: i64, sub: i64, is_tombstone: bool) -> Vec<u8> {
    let end: &[u8] = if is_tombstone { b"t" } else { b"" };
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes(), end].concat()
}

/// Encodes the revision `main`, with sub-revision 0, in the form that the `meta` bucket stores.
pub(super) fn revision(main: i64) -> Vec<u8> {
    revision_key(main, 0, false)
}

/// Decodes a revision key into (main, sub, is tombstone).
pub(super) fn to_revision(key: &[u8]) -> Option<(i64, i64, bool)> {
    let number = |at: usize| Some(i64::from_be_bytes(key.get(at..at + 8)?.try_into().ok()?));
    let (main, sub) = (number(0)?, number(9)?);
    let is_valid = key[8] == b'_' && matches!(&key[17..], [] | [b't']) && main >= 0 && sub >= 0;
    is_valid.then_some((main, sub, key.len() == 18))
}

/// Returns the name of `group`'s bucket that corresponds to the root group's `bucket`.
pub(super) fn bucket_of(group: GroupId, bucket: &str) -> String {
    if group == GroupId::ROOT { bucket.into() } else { format!("group-{}/{bucket}", group.0) }
}
