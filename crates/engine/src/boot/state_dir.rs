//! The directory for the stores that an application keeps itself. `managed::directories` describes
//! its content.

use crate::io::Disk;
use crate::types::StorageError;
use std::path::Path;

/// The directory's path, relative to the data directory.
pub const STATE_DIR: &str = "member/state";

/// Durably removes a directory and its content, if it exists. It follows no symbolic link.
pub fn remove_all(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    if !disk.exists(dir)? {
        return Ok(());
    }
    remove_tree(disk, dir)?;
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    disk.sync_dir(parent.unwrap_or(Path::new(".")))
}

fn remove_tree(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    for path in disk.list(dir)?.iter().map(|name| dir.join(name)) {
        // `Disk` cannot tell a directory from a file, except that it cannot unlink one.
        if let Err(error) = disk.unlink(&path) {
            disk.list(&path).map_err(|_| error)?;
            remove_tree(disk, &path)?;
        }
    }
    disk.remove_dir(dir)
}
