//! The application's groups that had failed when a new cluster was forced.
//!
//! Such a group cannot apply its log, so it cannot restart that log with a new configuration either. It
//! keeps its checkpoint, its store and its log as they are, and so has no quorum. A file lists it, and each
//! start tries again to do for it what was done for the others.
//!
//! ```text
//! member/left-out-groups     GAP GROUP...
//! ```
//!
//! The file is written only after the forced membership is durable. Otherwise a start could give a group a
//! second quorum in the old cluster. A crash in between leaves the groups without one until the call is
//! repeated.

use super::side_file;
use crate::io::Disk;
use crate::types::{GroupId, StorageError};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const FILE: &str = "member/left-out-groups";

/// Why each of some groups has failed.
pub type Causes = BTreeMap<GroupId, String>;

/// The content of the file.
#[derive(Debug, Default)]
pub(super) struct LeftOut {
    /// The number of indexes that a log skips.
    pub gap: u64,
    pub groups: BTreeSet<GroupId>,
}

impl LeftOut {
    pub fn read(disk: &dyn Disk, data_dir: &Path) -> Result<LeftOut, StorageError> {
        let path = data_dir.join(FILE);
        let Some(line) = side_file::read(disk, &path)? else { return Ok(LeftOut::default()) };

        let numbers: Option<Vec<u64>> = line.split(' ').map(|word| word.parse().ok()).collect();
        let Some([gap, groups @ ..]) = numbers.as_deref() else {
            return Err(StorageError::corrupt(&path, 0, "a list of numbers", "other text"));
        };
        Ok(LeftOut { gap: *gap, groups: groups.iter().copied().map(GroupId).collect() })
    }

    pub fn write(&self, disk: &dyn Disk, data_dir: &Path) -> Result<(), StorageError> {
        let numbers = [self.gap].into_iter().chain(self.groups.iter().map(|group| group.0));
        let line = Vec::from_iter(numbers.map(|number| number.to_string())).join(" ");
        side_file::set(disk, &data_dir.join(FILE), (!self.groups.is_empty()).then_some(&line))
    }
}
