//! A process's view of its disk: a `MemDisk` that adds latency and rejects operations once the
//! process is dead.
//!
//! An operation takes effect immediately, but its latency is charged to the calling task. The task
//! sleeps for the sum of those charges before it uses the result (see `process`), so a slow disk delays
//! only its own member.
//!
//! If the power fails during an operation, the process is killed at once. Nothing that the process
//! does afterward, even in its tasks' destructors, reaches the disk or the network.

use super::process::{SimProcess, Stall};
use quorate::kv::types::StorageError;
use quorate_dst::timed::Device;
use quorate_engine::io::{Disk, DiskLock, File, MemDisk, OpenMode};
use quorate_storage::io::{CachedRead, Link};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// Operation codes, which are mixed into the trace hash.
#[derive(Clone, Copy)]
enum Op {
    Open = 1,
    Write,
    Sync,
    Length,
    Rename,
    Unlink,
    SyncDir,
    MakeDir,
}

#[derive(Clone)]
pub struct SimDisk {
    disk: MemDisk,
    sim_process: Arc<SimProcess>,
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimDisk").field("process", &self.sim_process.number).finish_non_exhaustive()
    }
}

impl SimDisk {
    pub fn new(disk: MemDisk, sim_process: Arc<SimProcess>) -> SimDisk {
        SimDisk { disk, sim_process }
    }

    /// Returns an error if the process is dead, so that the operation does not take place.
    fn alive(&self, op: &'static str, path: &Path) -> Result<(), StorageError> {
        if self.sim_process.is_dead() {
            let source = io::Error::other("the process is dead");
            return Err(StorageError::io(op, path, source));
        }
        Ok(())
    }

    /// Must be called after each operation that may have changed the disk. Charges the operation's
    /// latency to the process, adds the operation to the trace, and kills the process if the power
    /// failed during it.
    fn done(&self, op: Op, path: &Path, bytes: usize) {
        let costs = &self.sim_process.costs;
        self.sim_process.charge_us(match op {
            Op::Sync | Op::SyncDir | Op::MakeDir => costs.sync_us,
            Op::Write => costs.write_us,
            Op::Open | Op::Length | Op::Rename | Op::Unlink => costs.write_us / 4,
        });
        if matches!(op, Op::Sync | Op::SyncDir) {
            let is_wal = path.components().any(|it| it.as_os_str() == "wal");
            let (process, device) =
                (&self.sim_process, if is_wal { Device::Wal } else { Device::Store });
            let begins_us = process.recorder.now_us() + process.debt_us();
            process.delay_us(process.recorder.lasting_sync_us(process.host, device, begins_us));
            if let stall_us @ 1.. = process.rest_of_stall_us(Stall::Syncs(device)) {
                process.charge_us(stall_us);
            }
        }

        let name = path.to_string_lossy();
        self.sim_process.trace(0xd0 + op as u64, bytes as u64, name.as_bytes());
        if self.disk.is_off() {
            self.sim_process.power_failed();
        }
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError> {
        self.alive("open", path)?;
        let file = Disk::open(&self.disk, path, mode);
        self.done(Op::Open, path, 0);
        Ok(Arc::new(SimFile { file: file?, disk: self.clone(), requested: Mutex::default() }))
    }
    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        self.alive("stat", path)?;
        self.disk.exists(path)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        self.alive("list", dir)?;
        self.disk.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> Result<(), StorageError> {
        self.alive("mkdir", dir)?;
        let made = self.disk.create_dir_all(dir);
        self.done(Op::MakeDir, dir, 0);
        made
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        self.alive("rename", from)?;
        let renamed = self.disk.rename(from, to);
        self.done(Op::Rename, to, 0);
        renamed
    }
    fn unlink(&self, path: &Path) -> Result<(), StorageError> {
        self.alive("unlink", path)?;
        let unlinked = self.disk.unlink(path);
        self.done(Op::Unlink, path, 0);
        unlinked
    }
    fn remove_dir(&self, dir: &Path) -> Result<(), StorageError> {
        self.alive("rmdir", dir)?;
        let removed = self.disk.remove_dir(dir);
        self.done(Op::Unlink, dir, 0);
        removed
    }
    fn sync_dir(&self, dir: &Path) -> Result<(), StorageError> {
        self.alive("fsync", dir)?;
        let synced = self.disk.sync_dir(dir);
        self.done(Op::SyncDir, dir, 0);
        synced
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, StorageError> {
        self.alive("lock", path)?;
        self.disk.lock(path)
    }
    fn free_bytes(&self, dir: &Path) -> Result<u64, StorageError> {
        self.disk.free_bytes(dir)
    }
}

struct SimFile {
    file: Arc<dyn File>,
    disk: SimDisk,
    /// The offsets that a miss has brought into the page cache, for one read.
    requested: Mutex<BTreeSet<u64>>,
}

impl std::fmt::Debug for SimFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl File for SimFile {
    fn path(&self) -> &Path {
        self.file.path()
    }
    fn len(&self) -> Result<u64, StorageError> {
        self.disk.alive("stat", self.path())?;
        self.file.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.disk.alive("read", self.path())?;
        self.disk.sim_process.charge_us(self.disk.sim_process.costs.write_us / 4);
        self.file.read_at(buf, offset)
    }
    fn link(&self) -> Link {
        self.file.link()
    }
    /// Simulates page cache misses, by reporting a miss for every third page of the file.
    fn read_cached(&self, _: &mut [u8], offset: u64) -> CachedRead {
        let mut requested = self.requested.lock().expect("no holder panics");
        if !(offset >> 12).is_multiple_of(3) || requested.remove(&offset) {
            return CachedRead::Unknown;
        }
        requested.insert(offset);
        CachedRead::Miss
    }
    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError> {
        self.disk.alive("write", self.path())?;
        let written = self.file.write_at(bufs, offset);
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        self.disk.done(Op::Write, self.path(), bytes);
        written
    }
    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        self.disk.alive("truncate", self.path())?;
        let done = self.file.set_len(len);
        self.disk.done(Op::Length, self.path(), 0);
        done
    }
    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        self.disk.alive("allocate", self.path())?;
        let done = self.file.allocate(len);
        self.disk.done(Op::Length, self.path(), 0);
        done
    }
    fn sync_data(&self) -> Result<(), StorageError> {
        self.disk.alive("fsync", self.path())?;
        let synced = self.file.sync_data();
        self.disk.done(Op::Sync, self.path(), 0);
        synced
    }
}
