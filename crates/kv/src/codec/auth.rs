//! Encoding of auth commands: `tag | the variant's fields in declaration order`.

use super::key_range::{decode_range_of_keys, encode_range_of_keys};
use crate::types::auth::{AuthCommand, Permission, PermissionKind};
use bytes::{BufMut, BytesMut};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::varint::{put_bool, put_bytes};
use quorate_raft::types::variants::{Numbered, numbered};

const ENABLE: u8 = 1;
const DISABLE: u8 = 2;
const AUTHENTICATE: u8 = 3;
const USER_ADD: u8 = 4;
const USER_DELETE: u8 = 5;
const USER_CHANGE_PASSWORD: u8 = 6;
const USER_GRANT_ROLE: u8 = 7;
const USER_REVOKE_ROLE: u8 = 8;
const ROLE_ADD: u8 = 9;
const ROLE_DELETE: u8 = 10;
const ROLE_GRANT_PERMISSION: u8 = 11;
const ROLE_REVOKE_PERMISSION: u8 = 12;

numbered!(PermissionKind { 0 => Read, 1 => Write, 2 => ReadWrite });

pub(super) fn encode_auth(command: &AuthCommand, out: &mut BytesMut) {
    let mut put_names = |tag: u8, first: &str, second: Option<&str>| {
        out.put_u8(tag);
        put_bytes(out, first.as_bytes());
        if let Some(second) = second {
            put_bytes(out, second.as_bytes());
        }
    };
    match command {
        AuthCommand::Enable => out.put_u8(ENABLE),
        AuthCommand::Disable => out.put_u8(DISABLE),
        AuthCommand::Authenticate { user, token_prefix } => {
            put_names(AUTHENTICATE, user, Some(token_prefix));
        }
        AuthCommand::UserAdd { user, password_hash } => {
            put_names(USER_ADD, user, None);
            put_bool(out, password_hash.is_some());
            if let Some(hash) = password_hash {
                put_bytes(out, hash);
            }
        }
        AuthCommand::UserDelete { user } => put_names(USER_DELETE, user, None),
        AuthCommand::UserChangePassword { user, password_hash } => {
            put_names(USER_CHANGE_PASSWORD, user, None);
            put_bytes(out, password_hash);
        }
        AuthCommand::UserGrantRole { user, role } => put_names(USER_GRANT_ROLE, user, Some(role)),
        AuthCommand::UserRevokeRole { user, role } => put_names(USER_REVOKE_ROLE, user, Some(role)),
        AuthCommand::RoleAdd { role } => put_names(ROLE_ADD, role, None),
        AuthCommand::RoleDelete { role } => put_names(ROLE_DELETE, role, None),
        AuthCommand::RoleGrantPermission { role, permission } => {
            put_names(ROLE_GRANT_PERMISSION, role, None);
            out.put_u8(permission.kind.number());
            encode_range_of_keys(&permission.range, out);
        }
        AuthCommand::RoleRevokePermission { role, range } => {
            put_names(ROLE_REVOKE_PERMISSION, role, None);
            encode_range_of_keys(range, out);
        }
    }
}

pub(super) fn decode_auth(r: &mut Reader<'_>) -> Result<AuthCommand, DecodeError> {
    let unknown = r.error("a known auth command");
    let user = |r: &mut Reader<'_>| r.string("user name");
    let role = |r: &mut Reader<'_>| r.string("role name");
    Ok(match r.u8("auth command tag")? {
        ENABLE => AuthCommand::Enable,
        DISABLE => AuthCommand::Disable,
        AUTHENTICATE => {
            AuthCommand::Authenticate { user: user(r)?, token_prefix: r.string("token prefix")? }
        }
        USER_ADD => AuthCommand::UserAdd {
            user: user(r)?,
            password_hash: r.option("password flag", |r| r.bytes("password hash"))?,
        },
        USER_DELETE => AuthCommand::UserDelete { user: user(r)? },
        USER_CHANGE_PASSWORD => AuthCommand::UserChangePassword {
            user: user(r)?,
            password_hash: r.bytes("password hash")?,
        },
        USER_GRANT_ROLE => AuthCommand::UserGrantRole { user: user(r)?, role: role(r)? },
        USER_REVOKE_ROLE => AuthCommand::UserRevokeRole { user: user(r)?, role: role(r)? },
        ROLE_ADD => AuthCommand::RoleAdd { role: role(r)? },
        ROLE_DELETE => AuthCommand::RoleDelete { role: role(r)? },
        ROLE_GRANT_PERMISSION => {
            let role = role(r)?;
            let kind = r.variant("permission kind", "a known permission type")?;
            let permission = Permission { kind, range: decode_range_of_keys(r)? };
            AuthCommand::RoleGrantPermission { role, permission }
        }
        ROLE_REVOKE_PERMISSION => {
            AuthCommand::RoleRevokePermission { role: role(r)?, range: decode_range_of_keys(r)? }
        }
        _ => return Err(unknown),
    })
}
