//! The commands that the engine itself replicates, and the envelope of every proposal.

use super::group::{LimitId, LoadId};
use super::placement::PlaceCommand;
use super::version::ClusterVersion;
use super::{GroupId, Incarnation, NodeId, Phase};
/// Identifies one proposal. Every member applies the proposal, but only the process that proposed
/// it returns the result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// A random number that the proposing process chose at startup.
    pub origin: u64,
    /// The request's sequence number within the proposing process.
    pub seq: u64,
}

/// A decoded log entry: a command and the request that proposed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal<C> {
    /// The request that waits for the result.
    pub id: RequestId,
    /// The command.
    pub payload: Payload<C>,
}

/// A command for either the engine or the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload<C> {
    /// A change to the cluster-wide state, such as the list of groups. Only the root group applies
    /// these commands.
    Cluster(ClusterCommand),
    /// A command for the group's state machine.
    Machine(C),
}

/// A command that affects the whole cluster. Membership changes are not commands: they are
/// configuration changes of the root group (`cluster::change`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Publishes a member's name, client URLs and incarnation.
    PublishMember {
        /// The member that publishes its attributes.
        id: NodeId,
        /// The member's name.
        name: String,
        /// The URLs at which the member serves clients.
        client_urls: Vec<String>,
        /// The random ID of the member's data directory.
        incarnation: Incarnation,
    },
    /// Publishes the DNS domain under which a member's clients address groups by name.
    PublishDomain {
        /// The member that publishes its domain.
        id: NodeId,
        /// The domain, or `None` if the member no longer has one.
        domain: Option<String>,
    },
    /// Creates a named group, which gets the next unused ID. Does nothing if a group with the same
    /// name and quota exists.
    CreateGroup {
        /// The new group's name.
        name: String,
        /// The group's storage quota, or 0 for none.
        quota_bytes: u64,
    },
    /// Creates a named group in `Phase::Loading`, to be filled from a backup.
    CreateToLoad {
        /// The new group's name.
        name: String,
        /// The group's storage quota, or 0 for none.
        quota_bytes: u64,
        /// Identifies the backup.
        load: LoadId,
    },
    /// Marks a group's restore from a backup as complete, so that the group starts serving clients.
    /// Does nothing unless the group is in `Phase::Loading`.
    GroupLoaded {
        /// The group whose restore from a backup is complete.
        group: GroupId,
    },
    /// Changes some of a group's limits.
    SetLimits {
        /// The group to change.
        group: GroupId,
        /// Each limit to set, with its new value; 0 means unlimited.
        limits: Vec<(LimitId, u64)>,
    },
    /// Changes a group's quota or phase. A field that is `None` is left unchanged.
    ChangeGroup {
        /// The group to change.
        group: GroupId,
        /// The new storage quota; 0 means none.
        quota_bytes: Option<u64>,
        /// The new phase.
        phase: Option<Phase>,
    },
    /// Destroys a group and all of its data, on every member.
    DestroyGroup {
        /// The group to destroy.
        group: GroupId,
        /// If set, the group is destroyed only if it is still in this phase. This protects a group
        /// that was undeleted, or whose restore finished, after the command was proposed.
        only_in: Option<Phase>,
    },
    /// Creates or moves a group that has replicas on only some members.
    Place(PlaceCommand),
    /// Records the target version of a downgrade. An empty target cancels the downgrade.
    SetDowngrade {
        /// The version to downgrade to.
        target: String,
    },
    /// Raises the cluster version. The command is refused unless every current member is listed in
    /// `members` as prepared for that version.
    SetClusterVersion {
        /// The new cluster version.
        version: ClusterVersion,
        /// The members that have prepared for `version`, that is, have switched to its store
        /// format.
        members: Vec<NodeId>,
    },
    /// Makes a learner a voter once it has caught up. Does nothing if the member is a voter.
    PromoteWhenReady { id: NodeId },
}

impl ClusterCommand {
    /// Returns whether the command creates a group.
    pub(crate) fn creates_group(&self) -> bool {
        matches!(
            self,
            ClusterCommand::CreateGroup { .. }
                | ClusterCommand::CreateToLoad { .. }
                | ClusterCommand::Place(
                    PlaceCommand::Create { .. } | PlaceCommand::CreateReplacement { .. }
                )
        )
    }

    /// Returns the command's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            ClusterCommand::PublishMember { .. } => "ClusterMemberAttrSet",
            ClusterCommand::PublishDomain { .. } => "PublishDomain",
            ClusterCommand::CreateGroup { .. } => "CreateKeyspace",
            ClusterCommand::CreateToLoad { .. } => "CreateToLoad",
            ClusterCommand::GroupLoaded { .. } => "KeyspaceLoaded",
            ClusterCommand::SetLimits { .. } => "LimitKeyspace",
            ClusterCommand::ChangeGroup { .. } => "ChangeKeyspace",
            ClusterCommand::DestroyGroup { .. } => "DestroyKeyspace",
            ClusterCommand::Place(_) => "PlaceKeyspace",
            ClusterCommand::SetDowngrade { .. } => "DowngradeInfoSet",
            ClusterCommand::SetClusterVersion { .. } => "ClusterVersionSet",
            ClusterCommand::PromoteWhenReady { .. } => "PromoteWhenReady",
        }
    }
}

/// The response to an applied `ClusterCommand`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterReply {
    /// The command succeeded and has no result.
    Done,
    /// The group that was created or already existed.
    Group(GroupId),
}

/// The kind of an alarm. As in etcd, a raised alarm restricts a group's requests until it is
/// disarmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// A storage quota is exceeded, or a disk is full.
    NoSpace,
    /// A replica's data is corrupt.
    Corrupt,
}

impl AlarmKind {
    /// Returns the alarm's name as etcd prints it.
    pub fn name(self) -> &'static str {
        match self {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        }
    }
}
