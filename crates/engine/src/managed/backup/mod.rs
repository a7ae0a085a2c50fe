//! Backups of an application's groups, and restoring a member from them.
//!
//! A backup holds a Raft snapshot of each group, and the list of all groups. It holds no membership,
//! because a restore creates a new cluster.

mod check;
mod format;
mod restore;
mod save;
mod saved_group;

pub use restore::{Backups, restore};
pub(crate) use save::saved_groups;
pub use save::{BackupWriter, GroupFrames, Pinned};
pub use saved_group::SavedGroup;

use super::VersionError;
use crate::types::StorageError;
use std::path::PathBuf;

/// Why a backup was not saved or restored. Neither leaves a partial result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The member could not read a group's latest state.
    #[error("cannot back up group {group:?}: {error}")]
    Request {
        /// The group's name.
        group: String,
        /// Why it could not be read.
        error: super::RequestError,
    },
    /// A group's saved state could not be restored, or was not the same afterwards. No file was replaced.
    #[error("cannot back up group {group:?}, because a trial restore of it has failed: {cause}")]
    Unrestorable {
        /// The group's name.
        group: String,
        /// What has gone wrong, such as a `snapshot` that omits data.
        cause: String,
    },
    /// The cluster could not create a group from a backup.
    #[error("cannot import group {group:?}: {error}")]
    Import {
        /// The group's name.
        group: String,
        /// Why it could not be created.
        error: super::RequestError,
    },
    /// The file is not a backup, or is damaged or incomplete.
    #[error("{path} is not a usable backup: {reason}")]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// Some groups are in none of the files, or have no replica on the member that saves one.
    #[error(
        "the backup lacks the groups {groups:?}, whose replicas are on other members. From cluster \
         version 6, `Node::backup` saves them too. Otherwise call `Node::backup_hosted` on enough members \
         and restore from all the files, or call `Node::restore_partial` to do without those groups"
    )]
    Incomplete {
        /// The names of the missing groups.
        groups: Vec<String>,
    },
    /// The data directory already holds a member.
    #[error("{path} already holds a member; restore into an empty data directory")]
    Exists {
        /// The existing data.
        path: PathBuf,
    },
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// This binary does not support the application version of the backup.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// A file could not be read or written, or the state machine could not load its state.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
