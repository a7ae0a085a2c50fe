//! Lets a store that opens its own files, such as SQLite, run on a simulated disk.
//!
//! The store works in a temporary directory on the real file system. Whenever it has synced, the
//! directory's files are packed into one file on the simulated disk, from which the next process
//! starts. A crash therefore loses whatever the store had not yet written to its files then.

#![allow(clippy::disallowed_methods, reason = "the application's store needs real files")]

use quorate_engine::StorageError;
use quorate_engine::context::WorkingCopy;
use quorate_engine::io::{Disk, OpenMode};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

const PACKED: &str = ".packed";

/// The relative path and the content of each file.
type Files = Vec<(String, Vec<u8>)>;

struct Unpacked {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    initial: Files,
    real: OnceLock<PathBuf>,
}

pub fn create(disk: Arc<dyn Disk>, dir: &Path) -> Result<Arc<dyn WorkingCopy>, StorageError> {
    let (packed, mut initial) = (dir.join(PACKED), Files::new());
    if disk.exists(&packed)? {
        let file = disk.open(&packed, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let files: Vec<(&str, &[u8])> =
            postcard::from_bytes(&bytes).expect("`save` wrote the file");
        initial = files.into_iter().map(|(name, bytes)| (name.into(), bytes.into())).collect();
    }
    Ok(Arc::new(Unpacked { disk, dir: dir.into(), initial, real: OnceLock::new() }))
}

fn unpack(files: &Files) -> std::io::Result<PathBuf> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    // Syncs cost nothing in memory.
    let base = Some(PathBuf::from("/dev/shm")).filter(|dir| dir.is_dir());
    let name =
        format!("quorate-dst-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let dir = base.unwrap_or_else(std::env::temp_dir).join(name);
    // An earlier process with this ID may have been killed.
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir(&dir)?;
    for (name, bytes) in files {
        let path = dir.join(name);
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(path, bytes)?;
    }
    Ok(dir)
}

fn collect(dir: &Path, prefix: &str, files: &mut Files) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        match entry.file_type()?.is_dir() {
            true => collect(&entry.path(), &format!("{name}/"), files)?,
            false => files.push((name, std::fs::read(entry.path())?)),
        }
    }
    Ok(())
}

impl WorkingCopy for Unpacked {
    fn path(&self) -> &Path {
        self.real
            .get_or_init(|| unpack(&self.initial).expect("a temporary directory can be written"))
    }

    fn save(&self) -> Result<(), StorageError> {
        let (Some(real), mut files) = (self.real.get(), Files::new()) else { return Ok(()) };
        collect(real, "", &mut files).map_err(|error| StorageError::io("read", real, error))?;
        files.sort();
        // This is postcard's encoding of the list, which serde would produce byte by byte.
        let mut bytes = quorate_engine::encode(&files.len());
        for (name, content) in &files {
            bytes.extend_from_slice(&quorate_engine::encode(&(name, content.len())));
            bytes.extend_from_slice(content);
        }
        let temporary = self.dir.join(".packing");
        if self.disk.exists(&temporary)? {
            self.disk.unlink(&temporary)?;
        }
        let file = self.disk.open(&temporary, OpenMode::CreateNew)?;
        file.write_at(&[&bytes], 0)?;
        file.sync_data()?;
        self.disk.rename(&temporary, &self.dir.join(PACKED))
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        let _ = self.real.get().map(std::fs::remove_dir_all);
    }
}
