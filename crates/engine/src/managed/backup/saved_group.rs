//! One group of a backup, for an import into a running cluster.

use super::BackupError;
use super::format::Frame;
use super::restore::{Part, read_file};
use crate::apply::records::RecordStream;
use crate::extension::opener::TransferError;
use crate::io::Disk;
use crate::managed::{RECOVERY_GAP, snapshot_hash};
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::{GroupId, LogIndex, Term};
use std::path::Path;

const NAMES_SHOWN_MAX: usize = 10;

#[derive(Debug)]
pub struct SavedGroup {
    part: Part,
    replicas: u64,
}

impl SavedGroup {
    /// Verifies the whole file, which must be a backup of a cluster named `cluster_name`.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        cluster_name: &str,
        name: &str,
    ) -> Result<SavedGroup, BackupError> {
        let (manifest, parts) = read_file(disk, path, cluster_name)?;
        let listed = manifest.groups.iter().find(|(_, other, _)| other == name);
        let listed = listed.map(|(group, _, replicas)| (*group, *replicas));
        let listed = listed.or((name == ROOT_GROUP_NAME).then_some((GroupId::ROOT, 0)));

        let is_saved = |id: &GroupId| parts.iter().any(|part| part.position.group == *id);
        let others = manifest.groups.iter().filter(|(id, ..)| is_saved(id));
        let others = Vec::from_iter(others.map(|(_, name, _)| name).take(NAMES_SHOWN_MAX));
        let reason =
            format!("it does not have the group {name:?}. Its named groups include {others:?}");

        let saved = listed.and_then(|(group, replicas)| {
            let part = parts.into_iter().find(|part| part.position.group == group)?;
            Some(SavedGroup { part, replicas })
        });
        saved.ok_or(BackupError::Invalid { path: path.into(), reason })
    }

    pub fn version(&self) -> u32 {
        self.part.position.version
    }

    /// Returns the group's replica count, which is 0 if it was on every member.
    pub fn replicas(&self) -> u64 {
        self.replicas
    }

    /// Returns the position at which the log of the new `group` starts, and the items of the state.
    pub fn into_snapshot(self, group: GroupId) -> ((LogIndex, Term), RecordStream) {
        let Part { position, mut frames, .. } = self.part;

        // A later import of the same file has a higher ID, and skips the indexes of this one too.
        let index = LogIndex(position.index.0 + RECOVERY_GAP + (group.0 << 32));

        let chunks = std::iter::from_fn(move || match frames.read() {
            Ok(Frame::Items(items)) => {
                let rebase = |item| snapshot_hash::rebase(item, position.index, index);
                Some(Ok(items.into_iter().map(rebase).collect()))
            }
            Ok(_) => None,
            Err(error) => Some(Err(TransferError::wrap(error))),
        });
        ((index, position.term.next()), RecordStream::of_chunks(Box::new(chunks)))
    }
}
