//! The file `member/outdated`, which keeps a member stopped once its data directory has proved to be
//! an old copy or a clone. A supervisor would otherwise restart it until no intact peer is running.

use super::shared::ExitReason;
use crate::boot::marker_file::MarkerFile;
use crate::io::Disk;
use crate::types::{Incarnation, LogIndex, StorageError};
use quorate_raft::probes::probe;
use std::path::Path;

const DUPLICATE: &str = "duplicate";

#[derive(Debug)]
pub(super) struct OutdatedFile {
    file: MarkerFile,
}

impl OutdatedFile {
    pub fn new(data_dir: &Path, of: Incarnation) -> OutdatedFile {
        OutdatedFile { file: MarkerFile::new(data_dir.join("member/outdated"), of) }
    }

    /// Returns the reason of the earlier exit. Removes the file if the member has no peers, because
    /// the operator has then forced a new cluster from this copy.
    pub fn read(
        &self,
        disk: &dyn Disk,
        has_peers: bool,
    ) -> Result<Option<ExitReason>, StorageError> {
        if !has_peers {
            self.file.remove(disk)?;
        }
        let parse = |verdict: String| {
            if verdict == DUPLICATE {
                return Some(ExitReason::Duplicate);
            }
            let (acked, last) = verdict.split_once(' ')?;
            let (acked, last) = (LogIndex(acked.parse().ok()?), LogIndex(last.parse().ok()?));
            probe("startup/outdated-copy-refused");
            Some(ExitReason::OlderCopy { acked, last })
        };
        Ok(self.file.read(disk)?.and_then(parse))
    }

    /// Writes the file if `reason` says that the data directory is a copy.
    pub fn record(&self, disk: &dyn Disk, reason: &ExitReason) {
        let verdict = match reason {
            ExitReason::OlderCopy { acked, last } => format!("{acked} {last}"),
            ExitReason::Duplicate => DUPLICATE.to_string(),
            _ => return,
        };
        if let Err(error) = self.file.write(disk, &verdict) {
            tracing::warn!(%error, "cannot record that the data directory is an old copy");
        }
    }
}
