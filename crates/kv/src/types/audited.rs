//! What the audit keeps of each command.

use super::audit::{AdminChange, AuditCommand, ClientLimit};
use super::auth::{AuthCommand, PermissionKind};
use super::command::Command;
use super::summary;

impl AdminChange {
    /// Returns what is recorded if `command` succeeds.
    pub fn of(command: &Command) -> Option<AdminChange> {
        match command {
            Command::Auth(command) => AdminChange::of_auth(command),
            Command::Audit(command) => match &**command {
                AuditCommand::Record(change) => Some(change.clone()),
                AuditCommand::LimitClients(limit) => {
                    let ClientLimit { clients, requests_per_second, bytes_per_second } = limit;
                    let rates = format!(
                        "requests-per-second={requests_per_second} \
                         bytes-per-second={bytes_per_second}"
                    );
                    Some(AdminChange::new("client limit", &clients.to_string(), &rates, Self::DONE))
                }
                AuditCommand::LoadRows(_) => None,
            },
            _ => None,
        }
    }

    fn of_auth(command: &AuthCommand) -> Option<AdminChange> {
        let done = |action, subject: &str, detail: &str| {
            Some(AdminChange::new(action, subject, detail, Self::DONE))
        };

        match command {
            AuthCommand::Authenticate { .. } => None,
            AuthCommand::Enable => done("auth enable", "", ""),
            AuthCommand::Disable => done("auth disable", "", ""),
            AuthCommand::UserAdd { user, .. } => done("user add", user, ""),
            AuthCommand::UserDelete { user } => done("user delete", user, ""),
            AuthCommand::UserChangePassword { user, .. } => done("user passwd", user, ""),
            AuthCommand::UserGrantRole { user, role } => done("user grant-role", user, role),
            AuthCommand::UserRevokeRole { user, role } => done("user revoke-role", user, role),
            AuthCommand::RoleAdd { role } => done("role add", role, ""),
            AuthCommand::RoleDelete { role } => done("role delete", role, ""),
            AuthCommand::RoleGrantPermission { role, permission } => {
                let kind = match permission.kind {
                    PermissionKind::Read => "read",
                    PermissionKind::Write => "write",
                    PermissionKind::ReadWrite => "readwrite",
                };
                let detail = format!("{kind} {}", summary::range(&permission.range));
                done("role grant-permission", role, &detail)
            }
            AuthCommand::RoleRevokePermission { role, range } => {
                done("role revoke-permission", role, &summary::range(range))
            }
        }
    }
}

impl Command {
    /// Returns whether applying this command may record its `Origin`. The revisions of a restore or of a
    /// migration's source were written at another time, by somebody else.
    pub fn has_origin(&self) -> bool {
        match self {
            Command::Auth(AuthCommand::Authenticate { .. }) => false,
            Command::Auth(_) | Command::Audit(_) => true,
            Command::LeaseGrant { .. } | Command::LeaseRevoke { .. } => true,
            other => other.is_key_write(),
        }
    }
}
