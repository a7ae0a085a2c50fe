//! Buffers other members' exports until the snapshot that contains them has been sent.
//!
//! A bbolt file states its size on its first page, so every export must arrive before the first
//! byte can be sent. Small exports stay in memory. Larger ones go into one file next to the store.
//! That file is unlinked as soon as it is created, so its space is freed however the request or the
//! process ends.

use quorate_engine::io::{Disk, File, OpenMode};
use quorate_kv::types::StorageError;
use quorate_raft::buggify;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE_NAME: &str = "snapshot.spool";
/// Bytes that one snapshot may buffer in memory, so that small keyspaces need no free disk space.
const MEMORY_BYTES: u64 = 4 << 20;
/// Disk space that the spool always leaves free, so that it does not trigger the NOSPACE alarm.
const FREE_BYTES_MIN: u64 = 512 << 20;

/// Returns whether the error concerns the spool file, and so does not indicate a problem with the
/// store.
pub fn is_spool_error(error: &StorageError) -> bool {
    match error {
        StorageError::Io { path, .. }
        | StorageError::Corrupt { path, .. }
        | StorageError::Mismatch { path, .. }
        | StorageError::Locked { path }
        | StorageError::Poisoned { path } => path.ends_with(FILE_NAME),
        StorageError::UnknownEntry { .. } | StorageError::Application(_) => false,
    }
}

/// Temporary storage for the keyspaces that one snapshot fetches from other members. The methods
/// block, and must run on the long-read worker. That worker runs one call at a time, so two
/// snapshots cannot race to create the spool file, whose name is fixed.
#[derive(Debug)]
pub struct Spool {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: Option<Arc<dyn File>>,
    /// Bytes of the spool file that hold completed exports (the sections passed to `keep`).
    file_bytes: u64,
    memory_bytes: u64,
}

impl Spool {
    pub fn new(disk: Arc<dyn Disk>, dir: &Path) -> Spool {
        Spool { disk, dir: dir.into(), file: None, file_bytes: 0, memory_bytes: 0 }
    }

    /// Reserves `len` bytes for one keyspace's export, in memory or in the spool file. Pass the
    /// returned section to `keep` once the export is complete. Otherwise the next reservation
    /// reuses its space.
    pub fn reserve(&mut self, len: u64) -> Result<Section, String> {
        let path = self.dir.join(FILE_NAME);
        self.memory_bytes = buggify::limit("snapshot-spool", self.memory_bytes, MEMORY_BYTES);
        if len <= MEMORY_BYTES - self.memory_bytes {
            let bytes = Vec::with_capacity(len as usize);
            return Ok(Section { path, backing: Backing::Memory(bytes), len, filled: 0 });
        }

        let text = |error: StorageError| error.to_string();
        if let Some(file) = &self.file {
            file.set_len(self.file_bytes).map_err(text)?;
        }

        // Leave spare disk space after this reservation. The spare space must be at least
        // `FREE_BYTES_MIN`, and at least as large as the spool file will then be.
        let end = self.file_bytes.saturating_add(len);
        let needed = len.saturating_add(end.max(FREE_BYTES_MIN));
        let free = self.disk.free_bytes(&self.dir).map_err(text)?;
        if free < needed {
            return Err(format!(
                "not enough disk space to buffer a keyspace for the snapshot: {} MiB must be \
                 free in the directory {}, but only {} MiB are free",
                needed.div_ceil(1 << 20),
                self.dir.display(),
                free >> 20
            ));
        }

        let file = match &self.file {
            Some(file) => file.clone(),
            None => self.file.insert(create(&*self.disk, &path).map_err(text)?).clone(),
        };
        // Allocate the disk space now, so that a full disk fails this call and not a later write. A
        // failed write would make the whole spool file unusable, including the exports already in
        // it.
        file.allocate(end).map_err(text)?;
        Ok(Section { path, backing: Backing::File(file, self.file_bytes), len, filled: 0 })
    }

    pub fn keep(&mut self, section: Section) -> Arc<dyn File> {
        assert!(section.remaining() == 0, "only a complete export is kept");
        match section.backing {
            Backing::Memory(_) => self.memory_bytes += section.len,
            Backing::File(..) => self.file_bytes += section.len,
        }
        Arc::new(section)
    }
}

fn create(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn File>, StorageError> {
    // An empty file remains if a process was killed between the `open` and the `unlink` below.
    if disk.exists(path)? {
        disk.unlink(path)?;
    }
    let file = disk.open(path, OpenMode::CreateNew)?;
    disk.unlink(path)?;
    Ok(file)
}

/// One export in the spool. It is appended to while it arrives, and then used as a read-only file.
#[derive(Debug)]
pub struct Section {
    path: PathBuf,
    backing: Backing,
    len: u64,
    filled: u64,
}

#[derive(Debug)]
enum Backing {
    Memory(Vec<u8>),
    /// The spool file, and the section's offset in it.
    File(Arc<dyn File>, u64),
}

impl Section {
    pub fn remaining(&self) -> u64 {
        self.len - self.filled
    }

    pub fn append(&mut self, bytes: &[u8]) -> Result<(), String> {
        if bytes.len() as u64 > self.remaining() {
            return Err(
                "cannot build the snapshot: another member sent more data for a keyspace than \
                 expected; try again"
                    .into(),
            );
        }
        match &mut self.backing {
            Backing::Memory(held) => held.extend_from_slice(bytes),
            Backing::File(file, start) => {
                file.write_at(&[bytes], *start + self.filled).map_err(|error| error.to_string())?;
            }
        }
        self.filled += bytes.len() as u64;
        Ok(())
    }

    fn read_only(&self) -> Result<(), StorageError> {
        Err(StorageError::io("write", &self.path, ErrorKind::ReadOnlyFilesystem.into()))
    }
}

impl File for Section {
    fn path(&self) -> &Path {
        &self.path
    }
    fn len(&self) -> Result<u64, StorageError> {
        Ok(self.filled)
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let offset = offset.min(self.filled);
        let count = (self.filled - offset).min(buf.len() as u64) as usize;
        let buf = &mut buf[..count];
        match &self.backing {
            Backing::Memory(held) => buf.copy_from_slice(&held[offset as usize..][..count]),
            Backing::File(file, start) => file.read_exact_at(buf, start + offset)?,
        }
        Ok(count)
    }
    fn write_at(&self, _: &[&[u8]], _: u64) -> Result<(), StorageError> {
        self.read_only()
    }
    fn set_len(&self, _: u64) -> Result<(), StorageError> {
        self.read_only()
    }
    fn allocate(&self, _: u64) -> Result<(), StorageError> {
        self.read_only()
    }
    fn sync_data(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_engine::io::MemDisk;

    fn filled(spool: &mut Spool, len: u64, byte: u8) -> Arc<dyn File> {
        let mut section = spool.reserve(len).unwrap();
        section.append(&vec![byte; len as usize]).unwrap();
        assert!(section.append(&[0]).is_err());
        spool.keep(section)
    }

    #[test]
    fn sections_are_separate_and_the_file_has_no_name() {
        let disk = MemDisk::new(1);
        let mut spool = Spool::new(Arc::new(disk.clone()), Path::new("/"));
        let first = [filled(&mut spool, MEMORY_BYTES, 1), filled(&mut spool, 900, 2)];
        spool.reserve(5_000).unwrap().append(&[9; 4_000]).unwrap();
        let last = filled(&mut spool, 700, 3);
        for (section, byte) in first.into_iter().chain([last]).zip(1..) {
            let mut tail = [0; 600];
            assert_eq!(section.read_at(&mut tail, section.len().unwrap() - 500).unwrap(), 500);
            assert_eq!(tail[..500], [byte; 500]);
        }
        assert!(disk.list(Path::new("/")).unwrap().is_empty());
    }

    #[test]
    fn a_nearly_full_disk_takes_nothing_but_small_exports_still_fit() {
        let disk = MemDisk::new(1);
        disk.set_capacity(Some(FREE_BYTES_MIN));
        let mut spool = Spool::new(Arc::new(disk), Path::new("/"));
        assert!(spool.reserve(MEMORY_BYTES + 1).unwrap_err().contains("only 512 MiB are free"));
        assert!(spool.reserve(u64::MAX).is_err());
        filled(&mut spool, 100_000, 1);
    }
}
