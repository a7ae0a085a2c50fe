//! A handle to a file of a `MemDisk`.

use super::{FaultKind, FaultOp, Inode, MemDisk, Pending, Permit, State, lock, normal};
use crate::io::disk::{File, Link, SECTOR_BYTES};
use crate::types::StorageError;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};

/// An open file of a `MemDisk`.
#[derive(Debug)]
pub struct MemFile {
    disk: MemDisk,
    path: PathBuf,
    inode: u64,
    writable: bool,
    generation: u64,
    poisoned: AtomicBool,
}

impl MemFile {
    pub(super) fn new(
        disk: MemDisk,
        path: &Path,
        inode: u64,
        writable: bool,
        generation: u64,
    ) -> MemFile {
        let poisoned = AtomicBool::new(false);
        MemFile { disk, path: path.to_path_buf(), inode, writable, generation, poisoned }
    }

    /// Locks the disk's state. Fails if this handle is poisoned or was opened before the last
    /// crash.
    fn state(&self) -> Result<MutexGuard<'_, State>, StorageError> {
        let state = lock(&self.disk.state);
        if state.generation != self.generation || self.poisoned.load(Ordering::Acquire) {
            return Err(StorageError::Poisoned { path: self.path.clone() });
        }
        Ok(state)
    }

    fn state_to_write(
        &self,
        op: &'static str,
    ) -> Result<(MutexGuard<'_, State>, Permit), StorageError> {
        let mut state = self.state()?;
        if !self.writable {
            return Err(self.error(op, io::ErrorKind::PermissionDenied.into()));
        }
        let permit = state.begin(op, &self.path)?;
        Ok((state, permit))
    }

    fn error(&self, op: &'static str, source: io::Error) -> StorageError {
        StorageError::io(op, &self.path, source)
    }

    fn poison(&self, op: &'static str, kind: FaultKind) -> StorageError {
        self.poisoned.store(true, Ordering::Release);
        self.error(op, kind.error())
    }

    fn read(&self, buf: &mut [u8], offset: u64, is_direct: bool) -> Result<usize, StorageError> {
        let mut state = self.state()?;
        state.check_power("read", &self.path)?;
        state.ops.reads += 1;
        if let Some(kind) = state.fault(FaultOp::Read, &self.path) {
            return Err(self.error("read", kind.error()));
        }

        let bypasses_cache = is_direct || state.is_on_device;
        let folio_bytes = if bypasses_cache { None } else { state.folio_bytes };
        let inode = inode(&mut state, self.inode);
        let len = buf.len() as u64;
        let is_readable = match folio_bytes {
            Some(folio_bytes) => inode.load(folio_bytes, offset, len),
            None => inode.is_readable(offset, len),
        };
        if !is_readable {
            return Err(self.error("read", FaultKind::Io.error()));
        }
        let cached = folio_bytes.and(inode.cache.contents.as_ref());

        // A direct read writes pending changes first, but not those that a failed sync has dropped.
        let is_pending = |change: &Pending| match change {
            Pending::Write { offset: at, data, .. } => {
                *at < offset + len && offset < at + data.len() as u64
            }
            Pending::Length { .. } => true,
        };
        let reads_durable = is_direct
            && offset + len <= inode.durable.len()
            && !inode.pending.iter().any(is_pending);
        let uncached = if reads_durable { &inode.durable } else { &inode.live };

        let read = cached.unwrap_or(uncached).read(offset, buf);
        state.ops.read_bytes += read as u64;
        Ok(read)
    }

    fn change_len(
        &self,
        op: &'static str,
        fault_op: FaultOp,
        new_len: impl FnOnce(u64) -> u64,
    ) -> Result<(), StorageError> {
        let (mut state, permit) = self.state_to_write(op)?;
        state.ops.resizes += 1;
        if let Some(kind) = state.fault(fault_op, &self.path) {
            return Err(match kind {
                FaultKind::NoSpace => self.error(op, kind.error()),
                FaultKind::Io => self.poison(op, kind),
            });
        }

        let old = inode(&mut state, self.inode).live.len();
        let len = new_len(old);
        if len > old && !state.has_space(len - old) {
            return Err(self.error(op, state.full_error()));
        }

        if len != old {
            state.truncate_shared(self.inode, len);
            let seq = state.seq();
            let inode = inode(&mut state, self.inode);
            inode.live.set_len(len);
            if let Some(cached) = &mut inode.cache.contents {
                cached.set_len(len);
            }
            inode.pending.push(Pending::Length { seq, len });
        }
        permit.answer(op, &self.path)
    }
}

fn inode(state: &mut State, id: u64) -> &mut Inode {
    state.inodes.get_mut(&id).expect("an open handle keeps its file")
}

/// Writes `data` to the contents that reads see, and records it as a change that a crash may lose.
fn write_pending(state: &mut State, id: u64, offset: u64, data: Arc<[u8]>) {
    if data.is_empty() {
        return;
    }

    let length_seq = state.seq();
    let seq = state.seq();
    let folio_bytes = state.folio_bytes;
    let inode = inode(state, id);
    let end = offset + data.len() as u64;
    if end > inode.live.len() {
        inode.pending.push(Pending::Length { seq: length_seq, len: end });
    }
    inode.live.write(offset, &data);

    if !inode.bad_sectors.is_empty() {
        // A drive remaps a bad sector when the whole sector is overwritten.
        let sector = SECTOR_BYTES as u64;
        for healed in offset.div_ceil(sector)..end / sector {
            inode.bad_sectors.remove(&healed);
        }
    }

    if let Some(cached) = &mut inode.cache.contents {
        cached.write(offset, &data);
    }
    if let Some(folio_bytes) = folio_bytes {
        inode.load(folio_bytes, offset, data.len() as u64);
    }
    inode.pending.push(Pending::Write { seq, offset, data });
}

impl File for MemFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn len(&self) -> Result<u64, StorageError> {
        let mut state = self.state()?;
        state.check_power("stat", &self.path)?;
        Ok(inode(&mut state, self.inode).live.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.read(buf, offset, false)
    }

    fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        if self.read(buf, offset, true)? == buf.len() {
            return Ok(());
        }
        // This reports the end of the file.
        self.read_exact_at(buf, offset)
    }

    fn drop_cache(&self, offset: u64, len: u64) {
        if let Ok(mut state) = self.state()
            && let Some(folio_bytes) = state.folio_bytes
        {
            inode(&mut state, self.inode).evict(folio_bytes, offset, len);
        }
    }

    fn link(&self) -> Link {
        let Ok(state) = self.state() else { return Link::Intact };
        let name = normal(&self.path);
        match state.names.get(&name) {
            Some(id) if *id == self.inode => Link::Intact,
            None if name.parent().is_some_and(|dir| state.dirs.contains(dir)) => Link::Deleted,
            _ => Link::Displaced,
        }
    }

    fn shared_ranges(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.state()
            .map(|state| state.inodes[&self.inode].shared_ranges(&range))
            .unwrap_or_default()
    }

    fn unshare(&self, range: Range<u64>) -> bool {
        self.state().ok().is_none_or(|mut state| state.unshare(self.inode, &range))
    }

    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError> {
        let (mut state, permit) = self.state_to_write("write")?;
        let data: Arc<[u8]> = match bufs {
            [one] => Arc::from(*one),
            many => Arc::from(many.concat()),
        };
        state.ops.writes += 1;
        state.ops.written_bytes += data.len() as u64;

        let end = offset + data.len() as u64;
        if !state.unshare(self.inode, &(offset..end)) {
            return Err(self.poison("write", FaultKind::NoSpace));
        }
        let growth = end.saturating_sub(inode(&mut state, self.inode).live.len());
        let fault = match state.fault(FaultOp::Write, &self.path) {
            None if growth > 0 && !state.has_space(growth) => Some(FaultKind::NoSpace),
            other => other,
        };
        if let Some(kind) = fault {
            // Simulate a partial write: a random number of leading sectors is written before the
            // error, unless the disk has no space for the write.
            let sectors = data.len() / SECTOR_BYTES;
            let written = state.prng.below(sectors as u64 + 1) as usize * SECTOR_BYTES;
            let fits = state.has_space(growth);
            if fits {
                write_pending(&mut state, self.inode, offset, Arc::from(&data[..written]));
            }
            return Err(self.poison("write", kind));
        }

        write_pending(&mut state, self.inode, offset, data);
        permit.answer("write", &self.path)
    }

    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        self.change_len("truncate", FaultOp::SetLen, |_| len)
    }

    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        self.change_len("allocate", FaultOp::Allocate, |old| old.max(len))
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        let (mut state, permit) = self.state_to_write("sync")?;
        state.ops.syncs += 1;
        if let Some(kind) = state.fault(FaultOp::Sync, &self.path) {
            // After a failed sync, a real kernel marks the unwritten pages as clean, although reads
            // still show their new contents. Simulate that: make a random subset of the pending
            // changes durable, and forget that the others are pending.
            let mut prng = state.prng.clone();
            let inode = inode(&mut state, self.inode);
            for change in std::mem::take(&mut inode.pending) {
                match change {
                    Pending::Write { offset, data, .. } if prng.chance(1, 2) => {
                        let len = data.len() as u64;
                        inode.durable.share_pages(&inode.live, offset, len);
                    }
                    Pending::Length { len, .. } if prng.chance(1, 2) => inode.durable.set_len(len),
                    _ => {}
                }
            }
            inode.durable.set_len(inode.durable.len());
            state.prng = prng;
            return Err(self.poison("sync", kind));
        }

        permit.answer("sync", &self.path)?;
        let inode = inode(&mut state, self.inode);
        if inode.pending.is_empty() {
            return Ok(());
        }

        for change in std::mem::take(&mut inode.pending) {
            match change {
                Pending::Write { offset, data, .. } => {
                    inode.durable.share_pages(&inode.live, offset, data.len() as u64);
                }
                // Truncation also changes the page that contains the new end of the file.
                Pending::Length { len, .. } => {
                    inode.durable.set_len(len);
                    inode.durable.share_pages(&inode.live, len, 1);
                }
            }
        }
        inode.durable.set_len(inode.live.len());
        Ok(())
    }
}

impl Drop for MemFile {
    fn drop(&mut self) {
        let mut state = lock(&self.disk.state);
        if state.generation == self.generation
            && let Some(inode) = state.inodes.get_mut(&self.inode)
        {
            inode.open_handles = inode.open_handles.saturating_sub(1);
            // Closing the last handle of a deleted or replaced file frees its space.
            if inode.open_handles == 0 && !state.names.values().any(|id| *id == self.inode) {
                state.collect();
            }
        }
    }
}
