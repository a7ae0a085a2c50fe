//! Moves a member's files out of the way of the member that replaces it. No data is deleted.
//!
//! ```text
//! 1  member/ is renamed to superseded.moving/member/
//! 2  the files in a separate WAL directory are moved to its subdirectory superseded/
//! 3  superseded.moving/ is renamed to superseded/, which is a data directory of its own
//! ```
//!
//! A start that finds `superseded.moving/member` repeats the last two steps.

use crate::boot;
use crate::io::Disk;
use crate::types::StorageError;
use quorate_raft::probes::probe;
use quorate_storage::wal::Wal;
use std::path::Path;

/// The name of the directories that keep the files. A number is appended if it is taken.
pub const KEPT: &str = "superseded";
const MOVING: &str = "superseded.moving";

pub(super) fn run(disk: &dyn Disk, data_dir: &Path, wal_dir: &Path) -> Result<(), StorageError> {
    probe("startup/setting-aside-begun");
    let moving = data_dir.join(MOVING);
    let _lock = boot::lock_existing(disk, data_dir)?;
    disk.create_dir_all(&moving)?;
    disk.rename(&data_dir.join("member"), &moving.join("member"))?;
    finish(disk, data_dir, wal_dir)
}

pub fn is_interrupted(disk: &dyn Disk, data_dir: &Path) -> bool {
    disk.exists(&data_dir.join(MOVING).join("member")).unwrap_or(false)
}

pub(super) fn finish(disk: &dyn Disk, data_dir: &Path, wal_dir: &Path) -> Result<(), StorageError> {
    let moving = data_dir.join(MOVING);
    disk.sync_dir(&moving)?;
    disk.sync_dir(data_dir)?;
    let (mut name, mut number) = (KEPT.to_string(), 1);
    while disk.exists(&data_dir.join(&name))? {
        number += 1;
        name = format!("{KEPT}.{number}");
    }
    let kept = data_dir.join(&name);
    let mut kept_wal = kept.join("member/wal");
    if disk.exists(wal_dir)? {
        probe("startup/separate-wal-set-aside");
        kept_wal = wal_dir.join(&name);
        disk.create_dir_all(&kept_wal)?;
        for segment in disk.list(wal_dir)?.iter().filter(|name| name.ends_with(".wal")) {
            disk.rename(&wal_dir.join(segment), &kept_wal.join(segment))?;
        }
        disk.sync_dir(&kept_wal)?;
        // Only spare segments are left.
        Wal::remove(disk, wal_dir)?;
    }
    disk.rename(&moving, &kept)?;
    disk.sync_dir(data_dir)?;
    tracing::warn!(
        "kept-data-dir" = %kept.display(),
        "kept-wal-dir" = %kept_wal.display(),
        "moved the files of the replaced member aside. The cluster lacks any writes that they \
         hold (see docs/recovery/one-member.md)"
    );
    Ok(())
}
