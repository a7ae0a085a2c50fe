//! The state of a member's disks, as the core reports it. `core::disk_space` decides what to do
//! about it.

use std::fmt;

/// The state of a member's disks, for log output, the Status RPC and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// Bytes that the store can still use: the file system's free space, free pages and the reserve
    /// file.
    pub store_free_bytes: u64,
    /// Bytes that the WAL can still use, including its spare segments.
    pub wal_free_bytes: u64,
    /// Bytes that must be freed for the store before writes are accepted again. This and
    /// `wal_lacks_bytes` are 0 unless the member is full.
    pub store_lacks_bytes: u64,
    /// Bytes that must be freed for the WAL before writes are accepted again.
    pub wal_lacks_bytes: u64,
    /// Bytes that must be freed before a postponed checkpoint can run.
    pub checkpoint_lacks_bytes: u64,
    /// Whether the member is refusing entries that the other members have committed.
    pub is_left_behind: bool,
}

impl DiskReport {
    /// Returns whether the member refuses writes for lack of disk space.
    pub fn is_full(&self) -> bool {
        self.store_lacks_bytes > 0 || self.wal_lacks_bytes > 0
    }

    /// Returns the report without its byte counts, as four flags: whether the store, the WAL and
    /// the next checkpoint each lack disk space, and `is_left_behind`. Callers log a report only
    /// when these flags change.
    pub fn condition(&self) -> [bool; 4] {
        let (store, wal) = (self.store_lacks_bytes > 0, self.wal_lacks_bytes > 0);
        [store, wal, self.checkpoint_lacks_bytes > 0, self.is_left_behind]
    }
}

impl fmt::Display for DiskReport {
    /// Writes the warning for a member whose disk is full: how much space it lacks, and what the
    /// operator should do.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NOSPACE on this member: ")?;
        for (file, bytes) in [("store", self.store_lacks_bytes), ("WAL", self.wal_lacks_bytes)] {
            if bytes > 0 {
                write!(f, "the disk that holds its {file} needs {bytes} more free bytes; ")?;
            }
        }
        if self.checkpoint_lacks_bytes > 0 {
            let bytes = self.checkpoint_lacks_bytes;
            write!(
                f,
                "the next checkpoint (flush to the store file) is postponed until {bytes} more \
                 bytes are free; "
            )?;
        }
        match self.is_left_behind {
            true => write!(
                f,
                "the member has stopped replicating, because it has no space for new Raft log \
                 entries. Free up space on the full disk"
            ),
            false => write!(
                f,
                "the member refuses writes that add data. Free up space on the full disk, or \
                 delete keys and then compact and defragment"
            ),
        }
    }
}
