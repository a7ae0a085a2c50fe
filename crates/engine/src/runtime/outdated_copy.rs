//! The file `member/outdated`, which keeps a member stopped once its data directory has proved to be
//! an old copy or a clone. A supervisor would otherwise restart it until no intact peer is running.

use super::shared::ExitReason;
use crate::boot::side_file;
use crate::io::Disk;
use crate::transport::DirectoryMark;
use crate::types::{Incarnation, LogIndex, StorageError};
use quorate_raft::probes::probe;
use std::path::{Path, PathBuf};

const DUPLICATE: &str = "duplicate";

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
            let verdict = line.strip_prefix(&format!("{} ", self.mark))?;
            if verdict == DUPLICATE {
                return Some(ExitReason::Duplicate);
            }
            let (acked, last) = verdict.split_once(' ')?;
            let (acked, last) = (LogIndex(acked.parse().ok()?), LogIndex(last.parse().ok()?));
            probe("startup/outdated-copy-refused");
            Some(ExitReason::OlderCopy { acked, last })
        };
        Ok(side_file::read(disk, &self.path)?.and_then(parse))
    }

    /// Writes the file if `reason` says that the data directory is a copy.
    pub fn record(&self, disk: &dyn Disk, reason: &ExitReason) {
        let line = match reason {
            ExitReason::OlderCopy { acked, last } => format!("{} {acked} {last}", self.mark),
            ExitReason::Duplicate => format!("{} {DUPLICATE}", self.mark),
            _ => return,
        };
        if let Err(error) = side_file::set(disk, &self.path, Some(&line)) {
            tracing::warn!(%error, "cannot record that the data directory is an old copy");
        }
    }
}
