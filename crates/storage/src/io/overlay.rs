//! A disk that reads from another one and keeps every change in memory.
//!
//! Recovery writes to the files that it opens; for example, it rewrites the newest WAL segment. On
//! an overlay, the same recovery code can open a backup or a read-only mount without changing it.
//!
//! The overlay does not normalize paths, and cannot rename directories.

use super::disk::{Disk, DiskLock, File, OpenMode};
use super::reread::Source;
use crate::types::StorageError;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The unit in which a file is copied into memory when it is written.
const BLOCK_BYTES: u64 = 4 << 10;

/// A copy-on-write disk: reads fall through to the base disk, and all changes stay in memory.
#[derive(Debug)]
pub struct OverlayDisk {
    base: Arc<dyn Disk>,
    names: Mutex<Names>,
}

#[derive(Debug, Default)]
struct Names {
    /// Files that were opened, created or renamed; `None` for a name that was removed.
    files: BTreeMap<PathBuf, Option<Arc<Mutex<Data>>>>,
    dirs: BTreeSet<PathBuf>,
}

#[derive(Debug, Default)]
struct Data {
    base: Option<Arc<dyn File>>,
    /// Number of bytes at the start of the underlying disk's file that reads can still see.
    /// Truncating the file in the overlay lowers this number.
    base_len: u64,
    len: u64,
    blocks: BTreeMap<u64, Vec<u8>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OverlayDisk {
    /// Creates an overlay on `base`, which it never modifies.
    pub fn new(base: Arc<dyn Disk>) -> OverlayDisk {
        OverlayDisk { base, names: Mutex::default() }
    }

    fn data(&self, path: &Path) -> Result<Arc<Mutex<Data>>, StorageError> {
        let mut names = locked(&self.names);
        if let Some(known) = names.files.get(path) {
            let not_found = || StorageError::io("open", path, ErrorKind::NotFound.into());
            return known.clone().ok_or_else(not_found);
        }

        let base = self.base.open(path, OpenMode::Read)?;
        let len = base.len()?;
        let data = Data { base: Some(base), base_len: len, len, blocks: BTreeMap::new() };
        let data = Arc::new(Mutex::new(data));
        names.files.insert(path.into(), Some(data.clone()));
        Ok(data)
    }
}

impl Disk for OverlayDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError> {
        if mode == OpenMode::CreateNew {
            if self.exists(path)? {
                return Err(StorageError::io("open", path, ErrorKind::AlreadyExists.into()));
            }
            locked(&self.names).files.insert(path.into(), Some(Arc::default()));
        }
        Ok(Arc::new(OverlayFile { path: path.into(), data: self.data(path)? }))
    }

    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        let names = locked(&self.names);
        match names.files.get(path) {
            Some(file) => Ok(file.is_some()),
            None => Ok(names.dirs.contains(path) || self.base.exists(path)?),
        }
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        let names = locked(&self.names);
        let mut listed = BTreeSet::new();
        if !names.dirs.contains(dir) || self.base.exists(dir)? {
            listed.extend(self.base.list(dir)?);
        }

        let files = names.files.iter().map(|(path, file)| (path, file.is_some()));
        for (path, exists) in files.chain(names.dirs.iter().map(|path| (path, true))) {
            if path.parent() != Some(dir) {
                continue;
            }
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            if exists {
                listed.insert(name.to_string());
            } else {
                listed.remove(name);
            }
        }
        Ok(listed.into_iter().collect())
    }

    fn create_dir_all(&self, dir: &Path) -> Result<(), StorageError> {
        locked(&self.names).dirs.extend(dir.ancestors().map(Path::to_path_buf));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        let data = self.data(from)?;
        locked(&self.names).files.extend([(from.into(), None), (to.into(), Some(data))]);
        Ok(())
    }

    fn unlink(&self, path: &Path) -> Result<(), StorageError> {
        if !self.exists(path)? {
            return Err(StorageError::io("unlink", path, ErrorKind::NotFound.into()));
        }
        locked(&self.names).files.insert(path.into(), None);
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> Result<(), StorageError> {
        Ok(())
    }

    /// Takes no real lock. A caller that must exclude writers locks the base disk.
    fn lock(&self, _: &Path) -> Result<Box<dyn DiskLock>, StorageError> {
        Ok(Box::new(NoLock))
    }

    fn free_bytes(&self, _: &Path) -> Result<u64, StorageError> {
        Ok(u64::MAX)
    }
}

#[derive(Debug)]
struct NoLock;

impl DiskLock for NoLock {}

impl Data {
    /// Fills `buf` from the underlying disk's file. Bytes at or beyond `base_len` read as zeros.
    fn read_base(&self, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        let visible = self.base_len.saturating_sub(offset).min(buf.len() as u64) as usize;
        buf[visible..].fill(0);
        let Some(base) = &self.base else { return Ok(()) };
        Source::Cache.read_twice(&**base, &mut buf[..visible], offset)
    }

    fn block(&mut self, number: u64) -> Result<&mut Vec<u8>, StorageError> {
        if !self.blocks.contains_key(&number) {
            let mut block = vec![0; BLOCK_BYTES as usize];
            let offset = number * BLOCK_BYTES;
            let visible = self.base_len.saturating_sub(offset).min(BLOCK_BYTES) as usize;
            if let Some(base) = &self.base {
                // A bad sector must not fail a write to the same block.
                Source::Cache.read_around_errors(&**base, &mut block[..visible], offset)?;
            }
            self.blocks.insert(number, block);
        }
        Ok(self.blocks.get_mut(&number).expect("it was just inserted"))
    }
}

/// Returns the number of the block that contains file offset `offset`, the offset within that
/// block, and how many of the `wanted` bytes from there on are in that block.
fn locate(offset: u64, wanted: usize) -> (u64, usize, usize) {
    let within = (offset % BLOCK_BYTES) as usize;
    (offset / BLOCK_BYTES, within, wanted.min(BLOCK_BYTES as usize - within))
}

#[derive(Debug)]
struct OverlayFile {
    path: PathBuf,
    data: Arc<Mutex<Data>>,
}

impl File for OverlayFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn len(&self) -> Result<u64, StorageError> {
        Ok(locked(&self.data).len)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let data = locked(&self.data);
        let total = data.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        let mut done = 0;
        while done < total {
            let at = offset + done as u64;
            let (number, within, count) = locate(at, total - done);
            let part = &mut buf[done..done + count];
            match data.blocks.get(&number) {
                Some(block) => part.copy_from_slice(&block[within..within + count]),
                None => data.read_base(part, at)?,
            }
            done += count;
        }
        Ok(total)
    }

    fn write_at(&self, bufs: &[&[u8]], mut offset: u64) -> Result<(), StorageError> {
        let mut data = locked(&self.data);
        for mut rest in bufs.iter().copied() {
            while !rest.is_empty() {
                let (number, within, count) = locate(offset, rest.len());
                // A whole block needs nothing from the underlying file, where it may be unreadable.
                if count as u64 == BLOCK_BYTES {
                    data.blocks.insert(number, rest[..count].to_vec());
                } else {
                    data.block(number)?[within..within + count].copy_from_slice(&rest[..count]);
                }
                rest = &rest[count..];
                offset += count as u64;
                data.len = data.len.max(offset);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        let mut data = locked(&self.data);
        let (last, within, _) = locate(len, 0);
        data.blocks.retain(|number, _| *number <= last);
        if let Some(block) = data.blocks.get_mut(&last) {
            block[within..].fill(0);
        }

        data.base_len = data.base_len.min(len);
        data.len = len;
        Ok(())
    }

    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        let mut data = locked(&self.data);
        data.len = data.len.max(len);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::MemDisk;
    use quorate_raft::types::prng::Prng;

    #[test]
    fn changes_are_visible_through_the_overlay_and_never_reach_the_base() {
        let (base, path, moved) = (MemDisk::new(1), Path::new("/a"), Path::new("/b"));
        let original: Vec<u8> = (0..150_000u32).map(|n| (n % 251) as u8).collect();
        base.open(path, OpenMode::CreateNew).unwrap().write_at(&[&original], 0).unwrap();
        let overlay = OverlayDisk::new(Arc::new(base.clone()));
        let file = overlay.open(path, OpenMode::ReadWrite).unwrap();
        let (mut model, mut draws) = (original.clone(), Prng::new(7));
        for step in 1..=60 {
            let at = draws.below(200_000) as usize;
            if draws.chance(1, 4) {
                file.set_len(at as u64).unwrap();
                model.resize(at, 0);
            } else {
                let bytes = vec![step; 1 + draws.below(70_000) as usize];
                file.write_at(&[&bytes], at as u64).unwrap();
                model.resize(model.len().max(at + bytes.len()), 0);
                model[at..at + bytes.len()].copy_from_slice(&bytes);
            }
            let mut read = vec![0xff; model.len() + 9];
            assert_eq!(file.read_at(&mut read, 0).unwrap(), model.len());
            assert!(read[..model.len()] == model, "step {step}");
        }
        overlay.rename(path, moved).unwrap();
        assert_eq!(overlay.list(Path::new("/")).unwrap(), ["b"]);
        overlay.unlink(moved).unwrap();
        assert!(!overlay.exists(path).unwrap() && !overlay.exists(moved).unwrap());
        assert_eq!(base.list(Path::new("/")).unwrap(), ["a"]);
        assert!(base.contents("/a").unwrap() == original);
    }
}
