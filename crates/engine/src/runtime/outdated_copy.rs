//! The file `member/outdated`, which keeps a member stopped once its data directory has proved to be
//! an old copy. Each start adds batches to the WAL, so a member that its supervisor restarts would
//! otherwise outgrow the evidence (`core::outdated`).

use super::shared::ExitReason;
use crate::boot::side_file;
use crate::io::Disk;
use crate::transport::DirectoryMark;
use crate::types::{Incarnation, LogIndex, StorageError};
use quorate_raft::probes::probe;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(super) struct OutdatedFile {
    path: PathBuf,
    mark: DirectoryMark,
}

impl OutdatedFile {
    pub fn new(data_dir: &Path, of: Incarnation) -> OutdatedFile {
        OutdatedFile { path: data_dir.join("member/outdated"), mark: DirectoryMark::of(of) }
    }

    /// Returns the reason of the earlier exit. Removes the file if the member has no peers, because
    /// the operator has then forced a new cluster from this copy.
    pub fn read(
        &self,
        disk: &dyn Disk,
        has_peers: bool,
    ) -> Result<Option<ExitReason>, StorageError> {
        if !has_peers {
            side_file::set(disk, &self.path, None)?;
        }
        let parse = |line: String| {
            let (acked, last) = line.strip_prefix(&format!("{} ", self.mark))?.split_once(' ')?;
            let (acked, last) = (LogIndex(acked.parse().ok()?), LogIndex(last.parse().ok()?));
            probe("startup/outdated-copy-refused");
            Some(ExitReason::OlderCopy { acked, last })
        };
        Ok(side_file::read(disk, &self.path)?.and_then(parse))
    }

    /// Writes the file if `reason` says that the data directory is an old copy.
    pub fn record(&self, disk: &dyn Disk, reason: &ExitReason) {
        if let ExitReason::OlderCopy { acked, last } = reason
            && let line = format!("{} {acked} {last}", self.mark)
            && let Err(error) = side_file::set(disk, &self.path, Some(&line))
        {
            tracing::warn!(%error, "cannot record that the data directory is an old copy");
        }
    }
}
