//! The log lines for changes of users, roles, members, keyspaces and limits.

use super::EventLogger;
use quorate_kv::types::GroupId;
use quorate_kv::types::audit::{AdminChange, Author};

/// etcd's messages, by `AdminChange::action`.
const MESSAGES: [(&str, &str); 11] = [
    ("auth enable", "enabled authentication"),
    ("auth disable", "disabled authentication"),
    ("user add", "added a user"),
    ("user delete", "deleted a user"),
    ("user passwd", "changed a password of a user"),
    ("user grant-role", "granted a role to a user"),
    ("user revoke-role", "revoked a role from a user"),
    ("role add", "created a role"),
    ("role delete", "deleted a role"),
    ("role grant-permission", "granted/updated a permission to a user"),
    ("role revoke-permission", "revoked a permission on range"),
];

/// The fields that name a client. A line omits those that are unknown.
pub(super) struct Who {
    /// The user, or else the name in the certificate.
    pub user: Option<String>,
    pub remote: Option<String>,
    is_administrator: Option<bool>,
}

impl Who {
    pub fn of(author: Option<&Author>) -> Who {
        let (identity, port) = author.map(|it| (it.identity(), it.port)).unwrap_or_default();
        Who {
            remote: Some(identity.address(port)).filter(|address| !address.is_empty()),
            is_administrator: identity.is_administrator.then_some(true),
            user: [identity.user, identity.certificate].into_iter().find(|name| !name.is_empty()),
        }
    }
}

impl EventLogger {
    pub fn admin_change(&self, group: GroupId, author: &Author, change: &AdminChange) {
        let AdminChange { action, subject, detail, outcome } = change;
        let message = match MESSAGES.iter().find(|(known, _)| known == action) {
            Some((_, message)) => message.to_string(),
            None => format!("{action}: {outcome}"),
        };

        let who = Who::of(Some(author));
        let subject_of = |kind: &str| Some(subject).filter(|_| action.starts_with(kind));
        let is_of_auth = ["auth", "user", "role"].iter().any(|kind| action.starts_with(kind));
        tracing::info!(
            keyspace = self.keyspace(group),
            "user-name" = subject_of("user"),
            "role-name" = subject_of("role"),
            subject = (!is_of_auth).then_some(subject),
            detail = Some(detail).filter(|detail| !detail.is_empty()),
            user = who.user,
            remote = who.remote,
            administrator = who.is_administrator,
            "{message}"
        );
    }
}
