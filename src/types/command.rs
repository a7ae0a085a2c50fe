//! What the log can be asked to do: everything apply needs is inside, clock readings included.
//!
//! A `Command` is for the keyspace in whose log it stands, a `RootCommand` for the cluster as a whole:
//! members, keyspaces, versions. The request structs are shared with reads, which do not go through
//! the log.

use super::auth::{AuthCommand, Caller};
use super::ids::{GroupId, Incarnation, LeaseId, LogIndex, NodeId, RequestId, Term};
use super::keyspace::Phase;
use super::keyspace::{Limit, LoadId};
use super::load::Piece;
use super::range::KeyRange;
use super::version::ClusterVersion;
use bytes::Bytes;

/// A command and who waits for its outcome, as encoded into a log entry (`codec::command`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    pub id: RequestId,
    /// `None` for what members ask among themselves, and while users do not count.
    pub caller: Option<Caller>,
    pub command: AnyCommand,
}

/// By who carries it out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnyCommand {
    Keyspace(Command),
    /// In the log of the root group only; elsewhere it is refused.
    Root(RootCommand),
}

impl From<Command> for AnyCommand {
    fn from(command: Command) -> AnyCommand {
        AnyCommand::Keyspace(command)
    }
}
impl From<RootCommand> for AnyCommand {
    fn from(command: RootCommand) -> AnyCommand {
        AnyCommand::Root(command)
    }
}

impl AnyCommand {
    /// The operation's name, for whoever counts: etcd's, where it has one.
    pub fn name(&self) -> &'static str {
        match self {
            AnyCommand::Keyspace(command) => command.name(),
            AnyCommand::Root(command) => command.name(),
        }
    }
}

/// Who says that a lease's time is over, or how much of it is left, and what it knew by then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLeader {
    /// In another term than the entry's, its words are refused at apply: its clock may have missed
    /// keepalives that its successor has answered.
    pub term: Term,
    /// The last entry that it had applied. A lease that was granted after it is another one of the
    /// same id, of which the leader has not heard: apply passes it over.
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
    /// A client's revoke has one id and no leader; the leader's expiry has any number.
    LeaseRevoke {
        ids: Vec<LeaseId>,
        leader: Option<LeaseLeader>,
    },
    /// Remaining TTLs, so that a new leader does not start from the full ones. 0 clears, and is
    /// the only one without a leader.
    LeaseCheckpoint {
        remaining: Vec<(LeaseId, i64)>,
        leader: Option<LeaseLeader>,
    },
    Alarm(AlarmRequest),
    Auth(AuthCommand),
    Load(Box<Piece>),
}

impl Command {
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
            Command::Auth(command) => command.name(),
        }
    }
}

/// What concerns the cluster as a whole, besides its membership: that changes with the
/// configuration of the root group (`multiraft::change`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RootCommand {
    /// A member tells its name, client URLs and data directory.
    PublishMember {
        id: NodeId,
        name: String,
        client_urls: Vec<String>,
        incarnation: Incarnation,
    },
    /// A further keyspace, whose group gets the next id ever. Where one of the name is there with the same
    /// quota, nothing happens.
    CreateKeyspace {
        name: String,
        quota_bytes: u64,
    },
    /// The same in `Phase::Loading`.
    CreateToLoad {
        name: String,
        quota_bytes: u64,
        load: LoadId,
    },
    /// It is served from now on, if it was being loaded.
    KeyspaceLoaded {
        group: GroupId,
    },
    LimitKeyspace {
        group: GroupId,
        limits: Vec<(Limit, u64)>,
    },
    /// What is not named stays as it is.
    ChangeKeyspace {
        group: GroupId,
        quota_bytes: Option<u64>,
        phase: Option<Phase>,
    },
    /// A keyspace and all that is in it goes away, on every node.
    DestroyKeyspace {
        group: GroupId,
        /// Not if it was called back meanwhile, or loaded to its end.
        only_in: Option<Phase>,
    },
    Place(super::placement::PlaceCommand),
    /// The version that the cluster is told to go down to; empty ends that.
    SetDowngrade {
        target: String,
    },
    /// Raises the cluster version, unless the cluster has a member that is not among `members`.
    SetClusterVersion {
        version: ClusterVersion,
        /// The members that have prepared for it.
        members: Vec<NodeId>,
    },
}

impl AnyCommand {
    /// The cluster version from which on this command may be proposed. The matches have no wildcard, so that a new
    /// command has to choose.
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            AnyCommand::Keyspace(
                Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::Compact(_)
                | Command::LeaseGrant { .. }
                | Command::LeaseRevoke { .. }
                | Command::LeaseCheckpoint { .. }
                | Command::Alarm(_)
                | Command::Load(_)
                | Command::Auth(_),
            )
            | AnyCommand::Root(
                RootCommand::PublishMember { .. }
                | RootCommand::CreateKeyspace { .. }
                | RootCommand::CreateToLoad { .. }
                | RootCommand::KeyspaceLoaded { .. }
                | RootCommand::LimitKeyspace { .. }
                | RootCommand::ChangeKeyspace { .. }
                | RootCommand::DestroyKeyspace { .. }
                | RootCommand::Place(_)
                | RootCommand::SetDowngrade { .. },
            ) => ClusterVersion::V1,
            AnyCommand::Root(RootCommand::SetClusterVersion { version, .. }) => {
                ClusterVersion::V2.max(*version)
            }
        }
    }
}

impl RootCommand {
    pub fn name(&self) -> &'static str {
        match self {
            RootCommand::PublishMember { .. } => "ClusterMemberAttrSet",
            RootCommand::CreateKeyspace { .. } => "CreateKeyspace",
            RootCommand::CreateToLoad { .. } => "CreateToLoad",
            RootCommand::KeyspaceLoaded { .. } => "KeyspaceLoaded",
            RootCommand::LimitKeyspace { .. } => "LimitKeyspace",
            RootCommand::ChangeKeyspace { .. } => "ChangeKeyspace",
            RootCommand::DestroyKeyspace { .. } => "DestroyKeyspace",
            RootCommand::Place(_) => "PlaceKeyspace",
            RootCommand::SetDowngrade { .. } => "DowngradeInfoSet",
            RootCommand::SetClusterVersion { .. } => "ClusterVersionSet",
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
    /// 0 or less is the newest (inside a txn only 0 is).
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

/// What a compare looks at, with the operand. An operand the client left out is 0 or empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Bytes),
    Lease(i64),
    /// A target this version does not know: it compares as equal (etcd does the same).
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactRequest {
    pub revision: i64,
    /// Answer only once the old revisions are gone from the store.
    pub physical: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    NoSpace,
    Corrupt,
}

impl AlarmKind {
    /// As etcd writes it.
    pub fn name(self) -> &'static str {
        match self {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        }
    }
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
    /// `None` is "every kind" for Get.
    pub kind: Option<AlarmKind>,
}
