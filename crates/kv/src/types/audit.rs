//! Who made a change and when, and the changes of users, members, keyspaces and limits that are kept
//! beside the history. Nothing here has a value or a password.

use super::LeaseId;
use bytes::Bytes;

/// Maximum length of a text that a client can choose, such as a name.
pub const TEXT_BYTES_MAX: usize = 256;
/// Maximum number of `ClientLimit`s in a keyspace. Each request is compared with all of them.
pub const CLIENT_LIMITS_MAX: usize = 100;

/// Returns `text` within `TEXT_BYTES_MAX`.
pub fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_string()
}

/// What tells one client from another, apart from its port. A part that is unknown is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    /// The common name of the client certificate.
    pub certificate: String,
    /// The IP address, in brackets if it is IPv6.
    pub host: String,
    /// Whether `user` is an administrator of the default keyspace who acts as this keyspace's root.
    pub is_administrator: bool,
}

/// The client that made a change. The default value stands for the cluster itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Author {
    /// The encoded `Identity`, so that a write can carry and compare it without allocating.
    pub identity: Bytes,
    pub port: u16,
}

/// When and by whom a command was proposed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Milliseconds since the Unix epoch, by the clock of the proposing member.
    pub time_ms: u64,
    pub author: Author,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevisionOrigin {
    pub revision: i64,
    pub origin: Origin,
    /// The lease whose end has caused the revision, if any.
    pub lease: LeaseId,
}

/// A change of something other than keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdminChange {
    /// The words of the command that makes such a change, such as `user add`.
    pub action: String,
    pub subject: String,
    pub detail: String,
    /// `DONE`, `REQUESTED`, or the error with which a requested change has failed.
    pub outcome: String,
}

/// An `AdminChange` as a keyspace keeps it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditEvent {
    /// Counts a keyspace's events, from 1.
    pub number: u64,
    /// The keyspace's revision at the time.
    pub revision: i64,
    pub origin: Origin,
    pub change: AdminChange,
}

/// Selects the clients that an operator limits or disconnects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientName {
    /// A user's name, or the common name of a certificate.
    User(String),
    /// An IP address, with or without a port.
    Address(String),
}

/// The rates that some clients share on each member. 0 means unlimited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientLimit {
    pub clients: ClientName,
    pub requests_per_second: u64,
    pub bytes_per_second: u64,
}

/// A row of the audit tree, as a backup has it (`codec::audit`).
pub type AuditRow = (Bytes, Bytes);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditCommand {
    /// Keeps a change that is not a command of this keyspace.
    Record(AdminChange),
    /// Sets or replaces a limit, or removes it if it has no rate.
    LimitClients(ClientLimit),
    /// Adds rows of a backup to a keyspace that is being restored.
    LoadRows(Vec<AuditRow>),
}

impl Identity {
    /// Returns the address with its port, or nothing if there is none, as on a Unix socket.
    pub fn address(&self, port: u16) -> String {
        if self.host.is_empty() { String::new() } else { format!("{}:{port}", self.host) }
    }
}

/// Splits what `Identity::address` returns into its host and its port.
pub fn split_address(address: &str) -> (&str, u16) {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    parts.unwrap_or((address, 0))
}

impl ClientName {
    /// `address` has a port.
    pub fn matches(&self, user: &str, certificate: &str, address: &str) -> bool {
        match self {
            ClientName::User(name) => name == user || name == certificate,
            ClientName::Address(name) => name == address || name == split_address(address).0,
        }
    }
}

impl std::fmt::Display for ClientName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ClientName::User(name) => write!(f, "user {name}"),
            ClientName::Address(name) => write!(f, "address {name}"),
        }
    }
}

impl AdminChange {
    /// The outcome of a change that is recorded by the log entry that makes it.
    pub const DONE: &str = "done";
    /// The outcome of a change that is recorded before it is made.
    pub const REQUESTED: &str = "requested";

    pub fn new(action: &str, subject: &str, detail: &str, outcome: &str) -> AdminChange {
        AdminChange {
            action: shortened(action),
            subject: shortened(subject),
            detail: shortened(detail),
            outcome: shortened(outcome),
        }
    }
}
