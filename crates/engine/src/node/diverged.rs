//! The groups that this member does not serve, because its replica differs from the majority's.
//!
//! A file keeps them across restarts, as one line of `GROUP@INDEX` pairs. If the disk is full, each pair
//! becomes the name of an empty file instead, which needs no data block.

use crate::boot::marker_file::MarkerFile;
use crate::io::{Disk, OpenMode};
use crate::managed::Diverged;
use crate::runtime::lock;
use crate::types::{GroupId, LogIndex, StorageError};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

const DIR: &str = "member";
const FILE: &str = "diverged-groups";
const PAIR_PREFIX: &str = "diverged-group-";

#[cfg_attr(test, derive(Default))]
pub(super) struct DivergedGroups {
    dir: PathBuf,
    file: MarkerFile,
    groups: Mutex<Diverged>,
    /// Saves each request the lock.
    is_empty: AtomicBool,
}

impl DivergedGroups {
    /// Skips what is damaged in the file, because a leader finds those replicas again.
    pub fn load(disk: &dyn Disk, data_dir: &Path) -> Result<DivergedGroups, StorageError> {
        let dir = data_dir.join(DIR);
        let file = MarkerFile::unmarked(dir.join(FILE));
        let parse = |pair: &str| {
            let (group, index) = pair.split_once('@')?;
            Some((GroupId(group.parse().ok()?), LogIndex(index.parse().ok()?)))
        };

        let line = file.read(disk)?.unwrap_or_default();
        let names = pair_files(disk, &dir)?;
        let pairs = names.iter().filter_map(|name| name.strip_prefix(PAIR_PREFIX));
        let groups: Diverged = line.split(' ').chain(pairs).filter_map(parse).collect();

        let is_empty = groups.is_empty().into();
        Ok(DivergedGroups { dir, file, is_empty, groups: Mutex::new(groups) })
    }

    pub fn all(&self) -> Diverged {
        lock(&self.groups).clone()
    }

    pub fn contains(&self, group: GroupId) -> bool {
        !self.is_empty.load(Ordering::Acquire) && lock(&self.groups).contains_key(&group)
    }

    /// The groups are refused from now on, even if this fails.
    pub fn save(&self, disk: &dyn Disk, groups: Diverged) -> Result<(), StorageError> {
        let pairs =
            Vec::from_iter(groups.iter().map(|(group, index)| format!("{}@{}", group.0, index.0)));
        *lock(&self.groups) = groups;
        self.is_empty.store(pairs.is_empty(), Ordering::Release);

        let written = if pairs.is_empty() {
            self.file.remove(disk)
        } else {
            self.file.write(disk, &pairs.join(" "))
        };
        let unwritten = if written.is_ok() { &[] } else { &pairs[..] };
        self.set_pair_files(disk, unwritten)
    }

    fn set_pair_files(&self, disk: &dyn Disk, pairs: &[String]) -> Result<(), StorageError> {
        let wanted = Vec::from_iter(pairs.iter().map(|pair| format!("{PAIR_PREFIX}{pair}")));
        let found = pair_files(disk, &self.dir)?;

        for name in wanted.iter().filter(|name| !found.contains(name)) {
            disk.open(&self.dir.join(name), OpenMode::CreateNew)?;
        }
        for name in found.iter().filter(|name| !wanted.contains(name)) {
            disk.unlink(&self.dir.join(name))?;
        }
        disk.sync_dir(&self.dir)
    }
}

fn pair_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, StorageError> {
    let mut names = if disk.exists(dir)? { disk.list(dir)? } else { Vec::new() };
    names.retain(|name| name.starts_with(PAIR_PREFIX));
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::MemDisk;

    #[test]
    fn a_difference_is_recorded_on_a_full_disk() {
        let (disk, data_dir) = (MemDisk::new(1), Path::new("/"));
        disk.create_dir_all(Path::new("/member")).unwrap();
        disk.set_capacity(Some(0));
        let reloaded = || DivergedGroups::load(&disk, data_dir).unwrap();

        let groups = Diverged::from([(GroupId(2), LogIndex(7))]);
        reloaded().save(&disk, groups.clone()).unwrap();
        assert_eq!(reloaded().all(), groups);

        reloaded().save(&disk, Diverged::new()).unwrap();
        assert!(!reloaded().contains(GroupId(2)));
    }
}
