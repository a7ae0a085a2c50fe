//! Makes an application's store durable again after its sync has failed.
//!
//! The kernel then keeps the unwritten pages in its cache, but marks them as clean. The store would find
//! those commits when it is next opened, and no sync would ever write them. So the failure leaves a marker,
//! and the next opening first writes all of the store's files again.

use super::context::StoreDir;
use crate::io::{Disk, File, OpenMode};
use crate::types::StorageError;
use std::path::Path;

/// It need not be durable, because after a power failure reads show what is really on the disk.
const MARKER_FILE: &str = ".quorate-unsynced";
const CHUNK_BYTES: usize = 1 << 20;

pub(super) fn mark(dir: &StoreDir) {
    // The caller has an error to report already. If the marker is missing and commits are then lost, the
    // check of the store's index finds that.
    let _ = dir.open(MARKER_FILE);
}

/// Call this before the store is opened.
pub(super) fn rewrite_if_marked(dir: &StoreDir) -> Result<(), StorageError> {
    if dir.disk().exists(&dir.location().join(MARKER_FILE))? {
        rewrite_all(dir.disk(), dir.location())?;
        dir.remove(MARKER_FILE)?;
    }
    Ok(())
}

fn rewrite_all(disk: &dyn Disk, path: &Path) -> Result<(), StorageError> {
    let Ok(names) = disk.list(path) else {
        return rewrite(&*disk.open(path, OpenMode::ReadWrite)?);
    };
    names.iter().try_for_each(|name| rewrite_all(disk, &path.join(name)))
}

fn rewrite(file: &dyn File) -> Result<(), StorageError> {
    let mut chunk = vec![0; CHUNK_BYTES];
    for offset in (0..file.len()?).step_by(CHUNK_BYTES) {
        let bytes = file.read_at(&mut chunk, offset)?;
        file.write_at(&[&chunk[..bytes]], offset)?;
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_storage::io::mem_disk::{Fault, FaultKind, FaultOp, MemDisk};
    use std::sync::Arc;

    #[test]
    fn what_a_store_shows_after_a_failed_sync_survives_a_power_failure() {
        for seed in 0..8 {
            let disk = MemDisk::new(seed);
            disk.create_dir_all(Path::new("/store/tables")).unwrap();
            let dir = || StoreDir::new(Arc::new(disk.clone()), "/store".into());

            let file = dir().open("tables/one").unwrap();
            disk.sync_dir(Path::new("/store/tables")).unwrap();
            file.write_at(&[b"a commit"], 0).unwrap();
            disk.inject(Fault::next(FaultOp::Sync, FaultKind::Io));
            assert!(file.sync_data().is_err());
            mark(&dir());

            disk.kill_process();
            rewrite_if_marked(&dir()).unwrap();
            assert_eq!(disk.list(Path::new("/store")).unwrap(), ["tables"]);

            disk.crash();
            assert_eq!(disk.contents("/store/tables/one").unwrap(), b"a commit");
        }
    }
}
