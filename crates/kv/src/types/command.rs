//! The commands that go into the Raft log. A command contains everything needed to apply it,
//! including clock readings.
//!
//! A `Command` acts on the keyspace whose log contains it. A `ClusterCommand` acts on the whole
//! cluster: its members, keyspaces and versions. The request structs are also used for reads, which
//! do not go through the log.

use super::LeaseId;
use super::audit::{AuditCommand, Origin};
use super::auth::{AuthCommand, Caller};
use super::load::LoadChunk;
use super::migration::{MigrationCommand, Step};
use super::range::KeyRange;
use bytes::Bytes;
use quorate_engine::types::RequestId;
use quorate_raft::types::ids::{LogIndex, NodeId, Term};

pub use quorate_engine::types::{AlarmKind, ClusterCommand};

/// A command with its request ID and caller, as encoded in a log entry (`codec::command`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    pub id: RequestId,
    /// The user on whose behalf the command runs. `None` for a member's internal requests, and
    /// while auth is disabled.
    pub caller: Option<Caller>,
    /// `None` before cluster version 6, and unless `Command::has_origin`.
    pub origin: Option<Origin>,
    pub command: AnyCommand,
}

/// A command for one keyspace, or for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnyCommand {
    Keyspace(Command),
    /// A command for the whole cluster. It is valid only in the log of the root group, the Raft
    /// group that holds the membership. Any other group refuses it.
    Root(ClusterCommand),
}

impl From<Command> for AnyCommand {
    fn from(command: Command) -> AnyCommand {
        AnyCommand::Keyspace(command)
    }
}
impl From<ClusterCommand> for AnyCommand {
    fn from(command: ClusterCommand) -> AnyCommand {
        AnyCommand::Root(command)
    }
}

impl AnyCommand {
    /// Returns the operation's name for metrics and log output. This is etcd's name where etcd has
    /// one.
    pub fn name(&self) -> &'static str {
        match self {
            AnyCommand::Keyspace(command) => command.name(),
            AnyCommand::Root(command) => command.name(),
        }
    }
}

/// The state of the leader that proposed a lease expiry or a lease checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLeader {
    /// The proposing leader's term. Apply refuses the command if its log entry has another term:
    /// the proposer was deposed, and does not know of keepalives that its successor answered.
    pub term: Term,
    /// The leader's applied index. Apply skips a lease granted after this index: it is a new lease
    /// with the same ID, which the leader did not know.
    pub applied: LogIndex,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactRequest),
    LeaseGrant {
        id: LeaseId,
        ttl_seconds: i64,
    },
    /// Revokes leases. A client's request has one ID and no `leader`; an expiry proposed by the
    /// leader may have any number of IDs.
    LeaseRevoke {
        ids: Vec<LeaseId>,
        leader: Option<LeaseLeader>,
    },
    /// Records the remaining TTLs of leases, so that a new leader does not restart them at their
    /// full TTLs. A TTL of 0 clears the recorded value. `leader` is `None` only in a command that
    /// clears it.
    LeaseCheckpoint {
        remaining: Vec<(LeaseId, i64)>,
        leader: Option<LeaseLeader>,
    },
    Alarm(AlarmRequest),
    Auth(AuthCommand),
    Load(Box<LoadChunk>),
    Migration(Box<MigrationCommand>),
    /// A put or a txn whose values the proposing member has compressed (`compressed`).
    Compressed(Box<Command>),
    /// Advances the revision to `target`, if a restore has left the keyspace waiting for that.
    SkipRevisions {
        target: i64,
        /// Skips even if the keyspace does not wait, because one member has discarded log entries. The
        /// other members may have reused a revision meanwhile, so the history is compacted too.
        is_unawaited: bool,
    },
    Audit(Box<AuditCommand>),
}

/// A client's request to change keys. The limits on keys, scans and disk space measure these.
/// Its values may be compressed.
pub(crate) enum KeyWrite<'a> {
    Put(&'a PutRequest),
    DeleteRange(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl Command {
    /// Returns whether this stores revisions of a source that only delete keys.
    pub(crate) fn is_deletion_of_source(&self) -> bool {
        let Command::Migration(command) = self else { return false };
        let Step::Revisions { versions, .. } = &command.step else { return false };
        versions.iter().all(|version| version.value.is_none())
    }

    pub(crate) fn key_write(&self) -> Option<KeyWrite<'_>> {
        match self {
            Command::Put(put) => Some(KeyWrite::Put(put)),
            Command::DeleteRange(delete) => Some(KeyWrite::DeleteRange(delete)),
            Command::Txn(txn) => Some(KeyWrite::Txn(txn)),
            Command::Compressed(write) => write.key_write(),
            Command::Compact(_)
            | Command::LeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::LeaseCheckpoint { .. }
            | Command::Alarm(_)
            | Command::Auth(_)
            | Command::Audit(_)
            | Command::SkipRevisions { .. }
            | Command::Load(_)
            | Command::Migration(_) => None,
        }
    }

    /// Returns whether this is a page of a revert: a txn of nested txns that compare `Changed`.
    pub(crate) fn is_revert(&self) -> bool {
        let Some(KeyWrite::Txn(txn)) = self.key_write() else { return false };
        txn.compares_changes()
    }

    pub fn is_key_write(&self) -> bool {
        self.key_write().is_some()
    }

    pub fn name(&self) -> &'static str {
        match self {
            Command::Put(_) => "Put",
            Command::DeleteRange(_) => "DeleteRange",
            Command::Txn(_) => "Txn",
            Command::Compact(_) => "Compaction",
            Command::LeaseGrant { .. } => "LeaseGrant",
            Command::LeaseRevoke { .. } => "LeaseRevoke",
            Command::LeaseCheckpoint { .. } => "LeaseCheckpoint",
            Command::Alarm(_) => "Alarm",
            Command::Load(_) => "Load",
            Command::Audit(_) => "Audit",
            Command::SkipRevisions { .. } => "SkipRevisions",
            Command::Migration(_) => "Migration",
            Command::Auth(command) => command.name(),
            Command::Compressed(write) => write.name(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutRequest {
    pub key: Bytes,
    pub value: Bytes,
    pub lease: LeaseId,
    pub prev_kv: bool,
    pub ignore_value: bool,
    pub ignore_lease: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRangeRequest {
    pub range: KeyRange,
    pub prev_kv: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortOrder {
    #[default]
    None,
    Ascend,
    Descend,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRequest {
    pub range: KeyRange,
    pub limit: i64,
    /// The revision to read at. 0 or less means the latest (inside a txn, only 0 does).
    pub revision: i64,
    pub sort_order: SortOrder,
    pub sort_target: SortTarget,
    pub serializable: bool,
    pub keys_only: bool,
    pub count_only: bool,
    pub min_mod_revision: i64,
    pub max_mod_revision: i64,
    pub min_create_revision: i64,
    pub max_create_revision: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOp {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompareResult {
    #[default]
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// The field that a compare tests, with its operand. An omitted operand is 0 or empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Bytes),
    Lease(i64),
    /// The revision of a single key's last change, which may be its deletion. For a key without a
    /// trace, that is the compact revision. etcd has no such target; a revert uses it.
    Changed(i64),
    /// A target that this release does not know. It compares as equal, as in etcd.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub range: KeyRange,
    pub result: CompareResult,
    pub target: CompareTarget,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnRequest {
    pub compare: Vec<Compare>,
    pub success: Vec<RequestOp>,
    pub failure: Vec<RequestOp>,
}

impl TxnRequest {
    fn compares_changes(&self) -> bool {
        let is_nested =
            |op: &RequestOp| matches!(op, RequestOp::Txn(txn) if txn.compares_changes());
        self.compare.iter().any(|compare| matches!(compare.target, CompareTarget::Changed(_)))
            || self.success.iter().chain(&self.failure).any(is_nested)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactRequest {
    pub revision: i64,
    /// Reply only after the old revisions have been removed from the store.
    pub physical: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmAction {
    Get,
    Activate,
    Deactivate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AlarmRequest {
    pub action: AlarmAction,
    pub member: NodeId,
    /// For `AlarmAction::Get`, `None` means every kind.
    pub kind: Option<AlarmKind>,
}
