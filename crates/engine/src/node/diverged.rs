//! The groups that this member does not serve, because its replica differs from the majority's.
//!
//! A file keeps them across restarts, as one line of `GROUP@INDEX` pairs.

use crate::boot::marker_file::MarkerFile;
use crate::io::Disk;
use crate::managed::Diverged;
use crate::runtime::lock;
use crate::types::{GroupId, LogIndex, StorageError};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

const FILE: &str = "member/diverged-groups";

#[cfg_attr(test, derive(Default))]
pub(super) struct DivergedGroups {
    file: MarkerFile,
    groups: Mutex<Diverged>,
    /// Saves each request the lock.
    is_empty: AtomicBool,
}

impl DivergedGroups {
    /// Skips what is damaged in the file, because a leader finds those replicas again.
    pub fn load(disk: &dyn Disk, data_dir: &Path) -> Result<DivergedGroups, StorageError> {
        let file = MarkerFile::unmarked(data_dir.join(FILE));
        let parse = |pair: &str| {
            let (group, index) = pair.split_once('@')?;
            Some((GroupId(group.parse().ok()?), LogIndex(index.parse().ok()?)))
        };
        let line = file.read(disk)?.unwrap_or_default();
        let groups: Diverged = line.split(' ').filter_map(parse).collect();
        Ok(DivergedGroups { file, is_empty: groups.is_empty().into(), groups: Mutex::new(groups) })
    }

    pub fn all(&self) -> Diverged {
        lock(&self.groups).clone()
    }

    pub fn contains(&self, group: GroupId) -> bool {
        !self.is_empty.load(Ordering::Acquire) && lock(&self.groups).contains_key(&group)
    }

    pub fn save(&self, disk: &dyn Disk, groups: Diverged) -> Result<(), StorageError> {
        let pairs =
            Vec::from_iter(groups.iter().map(|(group, index)| format!("{}@{}", group.0, index.0)));
        if pairs.is_empty() {
            self.file.remove(disk)?;
        } else {
            self.file.write(disk, &pairs.join(" "))?;
        }

        *lock(&self.groups) = groups;
        self.is_empty.store(pairs.is_empty(), Ordering::Release);
        Ok(())
    }
}
