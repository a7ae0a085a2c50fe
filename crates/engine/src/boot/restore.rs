//! Makes a restore atomic.
//!
//! The store is built under the name `db.restoring`, and renamed to `db` once the member is complete.
//! While that name exists, a start refuses the directory and the next restore clears it.

use super::restoring_path;
use super::state_dir::{STATE_DIR, remove_all};
use crate::io::{Disk, DiskLock};
use crate::types::StorageError;
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use quorate_storage::wal::{Wal, WalIdentity};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why a directory cannot be restored into.
#[derive(Debug)]
pub enum Refusal {
    /// This path holds a member's data.
    Exists(PathBuf),
    /// The disk has failed, or another process uses the directory.
    Storage(StorageError),
}

impl From<StorageError> for Refusal {
    fn from(error: StorageError) -> Refusal {
        Refusal::Storage(error)
    }
}

/// A locked data directory without a member.
#[derive(Debug)]
pub struct Destination {
    /// Where the caller must create the store, before any other file.
    pub store_path: PathBuf,
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    wal_path: PathBuf,
    _lock: Box<dyn DiskLock>,
}

impl Destination {
    /// Locks the directory, and removes what an unfinished restore has left in it.
    pub fn claim(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        wal_path: PathBuf,
    ) -> Result<Destination, Refusal> {
        let member_dir = data_dir.join("member");
        disk.create_dir_all(&member_dir.join("snap"))?;
        let _lock = disk.lock(&member_dir.join("lock"))?;
        let finished = member_dir.join("snap/db");
        let destination = Destination {
            store_path: restoring_path(&finished),
            disk,
            data_dir: data_dir.to_path_buf(),
            wal_path,
            _lock,
        };

        let disk = &*destination.disk;
        let has_begun = disk.exists(&destination.store_path)?;
        if disk.exists(&finished)? || !has_begun && disk.exists(&data_dir.join(STATE_DIR))? {
            probe("restore/existing-store-refused");
            return Err(Refusal::Exists(member_dir));
        }
        if Wal::exists(disk, &destination.wal_path)? && !(has_begun && destination.owns_wal()) {
            probe("restore/existing-wal-refused");
            return Err(Refusal::Exists(destination.wal_path));
        }

        if has_begun {
            probe("restore/unfinished-restore-removed");
            destination.clear()?;
        }
        probe("restore/begun");
        Ok(destination)
    }

    /// Makes the member appear if `built` is a success, and otherwise removes its files.
    pub fn finish<T, E: From<StorageError>>(self, built: Result<T, E>) -> Result<T, E> {
        if built.is_err() {
            probe("restore/failed-restore-removed");
            // Any leftovers make `boot` refuse the directory until the next restore removes them.
            let _ = self.clear();
            return built;
        }
        self.disk.rename(&self.store_path, &self.store_path.with_file_name("db"))?;
        self.disk.sync_dir(&self.data_dir.join("member/snap"))?;
        built
    }

    /// Returns whether the WAL belongs to the store of an interrupted restore. Only then may it be
    /// deleted, because `wal_path` could point to some other WAL, even that of a running member.
    fn owns_wal(&self) -> bool {
        let store =
            Store::open_to_read(self.disk.clone(), &self.store_path, StoreOptions::default());
        let (Ok(store), Ok(Some(wal))) = (store, Wal::owner(&*self.disk, &self.wal_path)) else {
            return false;
        };
        let StoreIdentity { cluster, node, incarnation } = store.identity();
        wal == WalIdentity { cluster, node, incarnation }
    }

    /// Removes the files of an unfinished restore. The store goes last, because it marks the
    /// directory as unfinished.
    fn clear(&self) -> Result<(), StorageError> {
        let disk = &*self.disk;
        let unfinished = &self.store_path;

        // `Store::create` leaves this file if not even the meta pages fit on the disk.
        let temporary = unfinished.with_extension("restoring.tmp");
        if disk.exists(&temporary)? {
            disk.unlink(&temporary)?;
        }

        if !disk.exists(unfinished)? {
            return Ok(());
        }
        if disk.exists(&self.wal_path)? {
            Wal::remove(disk, &self.wal_path)?;
        }
        remove_all(disk, &self.data_dir.join(STATE_DIR))?;
        disk.unlink(unfinished)?;
        disk.sync_dir(unfinished.parent().expect("the store is in a directory"))
    }
}
