//! The error of a failed disk or a damaged file.

use super::{GroupId, LogIndex};
use std::path::PathBuf;

/// Prefix of the `expected` text in the error for a store page with a wrong checksum.
/// `is_damaged_page` recognizes such errors by this prefix.
const PAGE_CHECKSUM: &str = "a page with checksum ";

/// A disk failure or a damaged file. A member that encounters one stops, unless it can repair the
/// damage.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// A file system operation failed.
    #[error("{op} {path}: {source}")]
    Io {
        /// The name of the operation, such as `write`.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file's contents are damaged.
    #[error("{path} is damaged at offset {offset}: expected {expected}, found {found}")]
    Corrupt {
        /// The damaged file.
        path: PathBuf,
        /// The byte offset of the damage in the file.
        offset: u64,
        /// What should be at `offset`.
        expected: String,
        /// What is there instead.
        found: String,
    },
    /// The file belongs to another cluster, member or format.
    #[error("{path} has the wrong {what}: expected {expected}, found {found}")]
    Mismatch {
        /// The file that does not match.
        path: PathBuf,
        /// The property that differs.
        what: &'static str,
        /// The value that this member requires.
        expected: String,
        /// The value in the file.
        found: String,
    },
    /// Another process holds the data directory.
    #[error("{path} is in use by another process")]
    Locked {
        /// The locked file.
        path: PathBuf,
    },
    /// An earlier error made this handle unusable. A failed write or sync is never retried.
    #[error(
        "{path} cannot be used after an earlier I/O error; check the disk and restart the member"
    )]
    Poisoned {
        /// The file that the handle refers to.
        path: PathBuf,
    },
    /// A committed Raft log entry that this release cannot apply. Skipping it would make the member
    /// diverge.
    #[error(
        "cannot apply committed log entry {index} of Raft group {group}: {cause}. The entry was \
         probably written by a newer release: start this member with the release that the other \
         members run. If this member's release is the newer one, it has changed the encoding of \
         an existing command"
    )]
    UnknownEntry {
        /// The group whose log contains the entry.
        group: GroupId,
        /// The entry's index.
        index: LogIndex,
        /// Why the entry cannot be applied.
        cause: String,
    },
    /// The application's state machine has failed.
    #[error("{0}")]
    Application(Box<dyn std::error::Error + Send + Sync>),
}

impl StorageError {
    /// Creates an error for a state machine that cannot continue, for example because it cannot
    /// decode one of its own records. `cause` is a message or any error.
    pub fn application(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> StorageError {
        StorageError::Application(cause.into())
    }
    /// Creates an `Io` error for the operation `op` on `path`.
    pub fn io(op: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> StorageError {
        StorageError::Io { op, path: path.into(), source }
    }
    /// Creates a `Corrupt` error for the byte at `offset` in `path`.
    pub fn corrupt(
        path: impl Into<PathBuf>,
        offset: u64,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> StorageError {
        StorageError::Corrupt {
            path: path.into(),
            offset,
            expected: expected.into(),
            found: found.into(),
        }
    }
    /// Creates the `Corrupt` error for a store page that does not have the checksum `crc`.
    pub(crate) fn damaged_page(
        path: impl Into<PathBuf>,
        offset: u64,
        crc: u32,
        found: String,
    ) -> StorageError {
        StorageError::corrupt(path, offset, format!("{PAGE_CHECKSUM}{crc:08x}"), found)
    }
    /// Returns whether a page of the store failed its checksum or is unreadable. The store has
    /// recorded the page for repair, and all other pages can still be used.
    pub fn is_damaged_page(&self) -> bool {
        matches!(self, StorageError::Corrupt { expected, .. } if expected.starts_with(PAGE_CHECKSUM))
    }
    /// Returns whether the disk was full, or a disk quota was reached. The caller may then free some
    /// space and continue.
    pub fn is_no_space(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, StorageError::Io { source, .. }
            if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}
