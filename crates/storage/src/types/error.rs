//! The error of a failed disk or a damaged file.

use super::{GroupId, LogIndex};
use std::fmt;
use std::path::PathBuf;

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
        expected: Expected,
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

/// What a damaged file should have held. The cases that callers treat specially have variants of
/// their own.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expected {
    /// A page of the store with this checksum (see `StorageError::is_damaged_page`).
    PageChecksum(u32),
    /// At least one valid meta page, of the two that a store has.
    MetaPage,
    /// Anything else, described for the operator.
    Other(String),
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Expected::PageChecksum(crc) => write!(f, "a page with checksum {crc:08x}"),
            Expected::MetaPage => f.write_str("a valid meta page"),
            Expected::Other(description) => f.write_str(description),
        }
    }
}

impl From<String> for Expected {
    fn from(description: String) -> Expected {
        Expected::Other(description)
    }
}

impl From<&str> for Expected {
    fn from(description: &str) -> Expected {
        Expected::Other(description.to_owned())
    }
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
        expected: impl Into<Expected>,
        found: impl Into<String>,
    ) -> StorageError {
        StorageError::Corrupt {
            path: path.into(),
            offset,
            expected: expected.into(),
            found: found.into(),
        }
    }
    /// Returns whether a page of the store failed its checksum or is unreadable. The store has
    /// recorded the page for repair, and all other pages can still be used.
    pub fn is_damaged_page(&self) -> bool {
        matches!(self, StorageError::Corrupt { expected: Expected::PageChecksum(_), .. })
    }
    /// Returns whether the disk was full, or a disk quota was reached. The caller may then free some
    /// space and continue.
    pub fn is_no_space(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, StorageError::Io { source, .. }
            if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_page_is_recognized_by_its_type_and_not_by_its_text() {
        let page = StorageError::corrupt("/db", 8192, Expected::PageChecksum(0xbeef), "zeros");
        let other = StorageError::corrupt("/db", 8192, "a page with checksum 0000beef", "zeros");

        assert_eq!(page.to_string(), other.to_string());
        assert!(page.is_damaged_page());
        assert!(!other.is_damaged_page());
    }

    #[test]
    fn the_loss_of_both_meta_pages_is_not_a_repairable_page() {
        let error = StorageError::corrupt("/db", 0, Expected::MetaPage, "zeros");

        let message = "/db is damaged at offset 0: expected a valid meta page, found zeros";
        assert_eq!(error.to_string(), message);
        assert!(!error.is_damaged_page());
    }
}
