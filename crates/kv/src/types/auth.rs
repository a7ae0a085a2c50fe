//! Users, roles and permissions: the commands that change them, and the identity of a caller.

use super::range::KeyRange;
use bytes::Bytes;

/// Name of the user that `AuthEnable` requires, and of the role that has every permission.
pub const ROOT: &str = "root";

/// The user on whose behalf a request is made, as resolved when the request arrived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub user: String,
    /// The auth revision at which the user was identified. The request is refused if a newer auth
    /// revision has been applied since.
    pub auth_revision: u64,
}

/// Identifies one setting of a user's password. It is derived from the salted hash, so it differs each
/// time, even for the same password, and is of no use for guessing that password.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PasswordId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PermissionKind {
    Read,
    Write,
    ReadWrite,
}

impl PermissionKind {
    pub fn reads(self) -> bool {
        self != PermissionKind::Write
    }
    pub fn writes(self) -> bool {
        self != PermissionKind::Read
    }
}

/// A role's access to a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    pub kind: PermissionKind,
    pub range: KeyRange,
}

/// A command that changes users or roles, or enables or disables auth. Passwords are already
/// hashed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthCommand {
    Enable,
    Disable,
    /// Records a successful password check. With etcd's simple tokens, every member stores a new
    /// token: the random `token_prefix`, plus the entry's log index to make it unique. With signed
    /// tokens, `token_prefix` is empty.
    Authenticate {
        user: String,
        token_prefix: String,
    },
    /// Adds a user. A user without a `password_hash` can authenticate only with a certificate.
    UserAdd {
        user: String,
        password_hash: Option<Bytes>,
    },
    UserDelete {
        user: String,
    },
    UserChangePassword {
        user: String,
        password_hash: Bytes,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    RoleAdd {
        role: String,
    },
    RoleDelete {
        role: String,
    },
    RoleGrantPermission {
        role: String,
        permission: Permission,
    },
    RoleRevokePermission {
        role: String,
        range: KeyRange,
    },
}

impl AuthCommand {
    /// Returns the operation's name for metrics and log output.
    pub fn name(&self) -> &'static str {
        match self {
            AuthCommand::Enable => "AuthEnable",
            AuthCommand::Disable => "AuthDisable",
            AuthCommand::Authenticate { .. } => "Authenticate",
            AuthCommand::UserAdd { .. } => "AuthUserAdd",
            AuthCommand::UserDelete { .. } => "AuthUserDelete",
            AuthCommand::UserChangePassword { .. } => "AuthUserChangePassword",
            AuthCommand::UserGrantRole { .. } => "AuthUserGrantRole",
            AuthCommand::UserRevokeRole { .. } => "AuthUserRevokeRole",
            AuthCommand::RoleAdd { .. } => "AuthRoleAdd",
            AuthCommand::RoleDelete { .. } => "AuthRoleDelete",
            AuthCommand::RoleGrantPermission { .. } => "AuthRoleGrantPermission",
            AuthCommand::RoleRevokePermission { .. } => "AuthRoleRevokePermission",
        }
    }
}

/// A change that each member must make to its table of auth tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    Granted {
        token: String,
        user: String,
        password: PasswordId,
    },
    /// The user was deleted or changed its password, so all of its tokens are invalid.
    UserGone {
        user: String,
    },
    AllGone,
}
