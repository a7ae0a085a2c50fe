//! Why a member did not start, or has stopped.

use crate::boot::BootError;
use crate::managed::VersionError;
use crate::types::LogIndex;
use crate::{StorageError, transport};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The remedy for a member whose data is lost or outdated.
const REPLACE: &str = "remove the member from the cluster, add it again, and start it with an \
                       empty data directory. If the other members have no quorum for that, keep \
                       all data directories, and recover from a surviving member or a backup";

/// Why [`Node::start`](crate::Node::start) failed. A refused start never removes a member's data.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is invalid, or the TLS files cannot be used.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The data directory or a peer belongs to another cluster than the configuration describes.
    #[error("{0}")]
    OtherCluster(String),
    /// The data directory belongs to another member of this cluster.
    #[error(
        "{data_dir} belongs to the member at {owner}, but this process is configured with {url}, \
         which is the URL of a different member; give each member its own data directory"
    )]
    OtherMember {
        /// The data directory.
        data_dir: PathBuf,
        /// The peer URL of the member that the directory belongs to.
        owner: String,
        /// The configured peer URL.
        url: String,
    },
    /// The data directory was written by another program.
    #[error(
        "{data_dir} was not created by this application: it looks like the data directory of \
         another server; choose another directory"
    )]
    ForeignDirectory {
        /// The data directory.
        data_dir: PathBuf,
    },
    /// The data directory is empty, but the cluster reports that this member has run before. The
    /// member must not start, because it has forgotten its votes and the writes that it
    /// acknowledged.
    #[error(
        "{data_dir} is empty, but the member at {url} has run before. Start the member with its \
         original data directory. If the directory is lost, {REPLACE}"
    )]
    DataLost {
        /// The data directory.
        data_dir: PathBuf,
        /// The member's peer URL.
        url: String,
    },
    /// This member could not join: the cluster is unreachable, or does not expect a member at this
    /// URL.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The peer port could not be opened.
    #[error("cannot listen for peers on {address}: {error}")]
    Listen {
        /// The address to listen on.
        address: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// The data directory is in use or damaged, or the disk has failed.
    #[error("{}", describe(.0))]
    Storage(BootError),
    /// This binary does not support the application version of the stored state.
    #[error(transparent)]
    Version(VersionError),
    /// The member's thread or its event loop could not be created.
    #[error("cannot start the member's thread: {0}")]
    Thread(io::Error),
}

impl StartError {
    pub(super) fn listen(error: transport::StartError) -> StartError {
        let transport::StartError::Bind { addr, source } = error;
        StartError::Listen { address: addr, error: source }
    }
}

impl From<BootError> for StartError {
    fn from(error: BootError) -> StartError {
        match &error {
            BootError::Storage(cause) => VersionError::behind(cause).map(StartError::Version),
            _ => None,
        }
        .unwrap_or(StartError::Storage(error))
    }
}

/// Adds the remedies that depend on how the member is configured.
fn describe(error: &BootError) -> String {
    let cause = match error {
        BootError::Storage(StorageError::Application(cause)) => {
            return format!("cannot open the state machine: {cause}");
        }
        BootError::OtherCluster { .. } | BootError::OtherMember { .. } => {
            format!("{error}; check that `Config::data_dir` is this member's directory")
        }
        BootError::Mixed { .. } => format!("{error}. Restore the original files, or {REPLACE}"),
        _ => error.to_string(),
    };
    format!("cannot open the data directory: {cause}")
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> StartError {
        BootError::from(error).into()
    }
}

/// Why a member stopped without being asked to. Restarting it does not help until the cause is fixed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExitError {
    /// The cluster has removed this member.
    #[error("this member has been removed from the cluster")]
    Removed,
    /// The cluster has registered a different data directory for this member, which means that the
    /// member's disk was wiped or replaced.
    #[error(
        "this member's data directory is not the one that the cluster has registered for it. This \
         means that the member's disk was wiped or replaced. Use the original directory. If that \
         directory is lost, {REPLACE}"
    )]
    DataLost,
    /// The data directory is an outdated copy, such as a restored backup.
    #[error(
        "the data directory is an outdated copy, such as a restored backup: its log ends at \
         position {last}, but this member had earlier reported position {acked} to a peer. Both \
         positions are Raft log indexes, or both are counts of WAL writes. To recover, {REPLACE}"
    )]
    OutdatedCopy {
        /// The position that this member had reported to a peer: an index of a Raft log, or a
        /// number of WAL batches.
        acked: LogIndex,
        /// The position at which the outdated data directory ends, in the same unit as `acked`.
        last: LogIndex,
    },
    /// The data directory is a copy of that of a running member.
    #[doc(hidden)]
    #[error(
        "two processes have run as this member, and its peers were connected to the other one. Do \
         not start copies of a member's data directory"
    )]
    Duplicate,
    /// The cluster is at an application version that this binary does not support.
    #[error(transparent)]
    Version(VersionError),
    /// The disk failed, a file is damaged, or the state machine returned an error. In the last case, this is
    /// a [`StorageError::Application`] with a [`ReplicaFailure`](crate::ReplicaFailure).
    #[error("storage failure: {0}")]
    Storage(Arc<StorageError>),
}
