//! The file `member/forced`, which makes a request to force a new cluster count only once.
//!
//! Such a request is easily left in a unit file. It would then remove the other members whenever
//! this one starts first, as after a power failure, and lose the writes that only they have. So
//! every start with the request leaves this file, whether or not it had members to remove. Later
//! requests are ignored until a start without one has removed the file.
//!
//! The file is written after the members have been removed, and before this member runs. A crash in
//! between repeats the request on a cluster that cannot have grown yet.

use super::marker_file::MarkerFile;
use crate::io::Disk;
use crate::types::{Incarnation, StorageError};
use std::path::Path;

/// The file's path, relative to the data directory.
pub const FILE: &str = "member/forced";
/// The file's content while the start that the request belongs to has yet to happen.
const AWAITS_START: &str = "awaits-start";

/// The record that one member was asked to force a new cluster.
#[derive(Debug)]
pub struct ForceRecord {
    file: MarkerFile,
}

impl ForceRecord {
    /// Names the record of the member whose directory ID is `of`.
    pub fn new(data_dir: &Path, of: Incarnation) -> ForceRecord {
        ForceRecord { file: MarkerFile::new(data_dir.join(FILE), of) }
    }

    /// Returns whether the member was asked, and has not been started without the request since.
    pub fn exists(&self, disk: &dyn Disk) -> Result<bool, StorageError> {
        Ok(self.file.read(disk)?.is_some())
    }

    /// Records a start with the request.
    pub fn write(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        self.file.write(disk, "")
    }

    /// Records a start without the request.
    pub fn remove(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        self.file.remove(disk)
    }

    /// Records a request that is a step of its own, and belongs to the next start.
    pub(crate) fn write_before_start(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        self.file.write(disk, AWAITS_START)
    }

    /// Records a start that knows of a request only through `write_before_start`.
    pub(crate) fn note_start(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        if self.file.read(disk)?.as_deref() != Some(AWAITS_START) {
            return self.remove(disk);
        }
        match self.write(disk) {
            // A member must start on a full disk. The record then lasts for one more start.
            Err(error) if error.is_no_space() => Ok(()),
            written => written,
        }
    }
}
