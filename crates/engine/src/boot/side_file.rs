//! One-line text files next to the store, for facts that are not part of its format. Older releases
//! ignore them.

use crate::io::{Disk, OpenMode};
use crate::types::StorageError;
use std::path::Path;

/// Maximum size of one of these one-line files: enough to list all groups.
const BYTES_MAX: u64 = 4 << 20;

/// The line in the file; `None` if the file is missing or does not end with a newline.
pub fn read(disk: &dyn Disk, path: &Path) -> Result<Option<String>, StorageError> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    let length = file.read_at(&mut bytes, 0)?;
    let text = std::str::from_utf8(&bytes[..length]).ok();
    Ok(text.and_then(|text| text.strip_suffix('\n')).map(str::to_string))
}

/// Atomically and durably makes `line` the content of the file, or removes the file if `line` is
/// `None`. Writes nothing if that would change nothing.
pub fn set(disk: &dyn Disk, path: &Path, line: Option<&str>) -> Result<(), StorageError> {
    if read(disk, path)?.as_deref() == line {
        return Ok(());
    }
    match line {
        Some(line) => {
            let temporary = path.with_extension("tmp");
            if disk.exists(&temporary)? {
                disk.unlink(&temporary)?;
            }
            let file = disk.open(&temporary, OpenMode::CreateNew)?;
            file.write_at(&[line.as_bytes(), b"\n"], 0)?;
            file.sync_data()?;
            disk.rename(&temporary, path)?;
        }
        None => disk.unlink(path)?,
    }
    disk.sync_dir(path.parent().expect("the file is in a directory"))
}
