//! Encoding of auth commands.

use crate::types::auth::{AuthCommand, Permission, PermissionKind};
use quorate_engine::codec::encoding::{ByteString, Encoding, Nested, Optional, Text, Variant};
use quorate_engine::codec::table::wire_table;
use quorate_engine::types::version::ClusterVersion;
use quorate_raft::types::variants::numbered;

wire_table! {
    enum AuthCommand {
        1 => Enable, since ClusterVersion::V1;
        2 => Disable, since ClusterVersion::V1;
        3 => Authenticate { user: Text, token_prefix: Text }, since ClusterVersion::V1;
        4 => UserAdd { user: Text, password_hash: Optional<ByteString> }, since ClusterVersion::V1;
        5 => UserDelete { user: Text }, since ClusterVersion::V1;
        6 => UserChangePassword { user: Text, password_hash: ByteString }, since ClusterVersion::V1;
        7 => UserGrantRole { user: Text, role: Text }, since ClusterVersion::V1;
        8 => UserRevokeRole { user: Text, role: Text }, since ClusterVersion::V1;
        9 => RoleAdd { role: Text }, since ClusterVersion::V1;
        10 => RoleDelete { role: Text }, since ClusterVersion::V1;
        11 => RoleGrantPermission { role: Text, permission: Nested }, since ClusterVersion::V1;
        12 => RoleRevokePermission { role: Text, range: Nested }, since ClusterVersion::V1;
    }
}

wire_table! {
    struct Permission { kind: Variant, range: Nested }
}

numbered!(PermissionKind { 0 => Read, 1 => Write, 2 => ReadWrite });
