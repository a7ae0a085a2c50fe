//! Lets a store that opens its own files, such as SQLite, run on a simulated disk.
//!
//! The store works in a temporary directory on the real file system. Whenever it has synced, the
//! directory's files are packed into one file on the simulated disk, from which the next process
//! starts. Each commit appends its changes to that file without a sync. A crash therefore leaves the
//! store's files as they were at the last sync, or after any commit since. If a commit only appends to one
//! file, as to SQLite's WAL, a crash can also keep a part of that.

#![allow(clippy::disallowed_methods, reason = "the application's store needs real files")]

use crate::kit::trace::hash_bytes;
use quorate_engine::StorageError;
use quorate_engine::context::WorkingCopy;
use quorate_engine::io::{Disk, OpenMode};
use quorate_engine::runtime::lock;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

const PACKED: &str = ".packed";

/// The relative path and the content of each file.
type Files = BTreeMap<String, Vec<u8>>;
/// Each file's path, how many of its previous bytes stay, and the bytes after those.
type Changes<'a> = Vec<(&'a str, usize, &'a [u8])>;

/// Files are compared in blocks, so that a store's random salts do not change a record's length.
const BLOCK_BYTES: usize = 4096;

struct Unpacked {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The files after the last record of the packed file.
    packed: Mutex<Files>,
    real: OnceLock<PathBuf>,
    /// The inode that each real file had at that record.
    inodes: Mutex<BTreeMap<String, u64>>,
}

pub fn create(disk: Arc<dyn Disk>, dir: &Path) -> Result<Arc<dyn WorkingCopy>, StorageError> {
    let (path, mut files) = (dir.join(PACKED), Files::new());
    if disk.exists(&path)? {
        let file = disk.open(&path, OpenMode::ReadWrite)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let mut rest = &bytes[..];
        while let Some((changes, after)) = first_record(rest) {
            files = with_changes(files, changes);
            rest = after;
        }
        if !rest.is_empty() {
            // Otherwise a later record could expose one behind the torn one.
            file.set_len((bytes.len() - rest.len()) as u64)?;
            file.sync_data()?;
        }
    }
    Ok(Arc::new(Unpacked {
        disk,
        dir: dir.into(),
        packed: files.into(),
        real: OnceLock::new(),
        inodes: Mutex::default(),
    }))
}

/// Returns the first record unless it is torn, and the bytes after it.
fn first_record(bytes: &[u8]) -> Option<(Changes<'_>, &[u8])> {
    let (changes, rest) = postcard::take_from_bytes(bytes).ok()?;
    let (checksum, after) = rest.split_first_chunk()?;
    let is_intact = *checksum == hash_bytes(&bytes[..bytes.len() - rest.len()]).to_le_bytes();
    is_intact.then_some((changes, after))
}

fn with_changes(mut old: Files, changes: Changes) -> Files {
    let changed = |(name, kept, rest): (&str, usize, &[u8])| {
        let mut content = old.remove(name).unwrap_or_default();
        content.truncate(kept);
        content.extend_from_slice(rest);
        (name.to_owned(), content)
    };
    changes.into_iter().map(changed).collect()
}

/// Returns the length of the leading blocks that are equal in `old` and `new`.
fn equal_bytes(old: &[u8], new: &[u8]) -> usize {
    let pairs = old.chunks_exact(BLOCK_BYTES).zip(new.chunks_exact(BLOCK_BYTES));
    BLOCK_BYTES * pairs.take_while(|(old, new)| old == new).count()
}

/// Encodes `new`. `unchanged` returns how many leading bytes of a file are as in the previous record.
fn record(new: &Files, unchanged: impl Fn(&str) -> usize) -> Vec<u8> {
    // This is postcard's encoding of `Changes`, which serde would produce byte by byte.
    let mut bytes = quorate_engine::encode(&new.len());
    for (name, content) in new {
        let kept = unchanged(name) / BLOCK_BYTES * BLOCK_BYTES;
        bytes.extend_from_slice(&quorate_engine::encode(&(name, kept, content.len() - kept)));
        bytes.extend_from_slice(&content[kept..]);
    }
    bytes.extend(hash_bytes(&bytes).to_le_bytes());
    bytes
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
            false => drop(files.insert(name, std::fs::read(entry.path())?)),
        }
    }
    Ok(())
}

impl Unpacked {
    /// Returns the real files, unless the store has never asked for their path.
    fn read(&self) -> Result<Option<Files>, StorageError> {
        let (Some(real), mut files) = (self.real.get(), Files::new()) else { return Ok(None) };
        collect(real, "", &mut files).map_err(|error| StorageError::io("read", real, error))?;
        Ok(Some(files))
    }

    /// Returns whether no file has been created, removed or replaced since the last call.
    fn note_inodes(&self, files: &Files) -> bool {
        let inode =
            |name: &String| Some((name.clone(), self.path().join(name).metadata().ok()?.ino()));
        let mut inodes = lock(&self.inodes);
        std::mem::replace(&mut *inodes, files.keys().filter_map(inode).collect()) == *inodes
    }

    /// Returns the file that has grown in place, if no other has changed. The order of changes to several
    /// files is unknown. SQLite rebuilds its `-shm` file after a crash.
    fn appended<'a>(&self, old: &Files, new: &'a Files) -> Option<&'a String> {
        let are_same_files = self.note_inodes(new);
        let is_changed =
            |name: &&String| !name.ends_with("-shm") && old.get(*name) != new.get(*name);
        let [name] = new.keys().filter(is_changed).collect::<Vec<_>>()[..] else { return None };
        (are_same_files && new[name].starts_with(old.get(name)?)).then_some(name)
    }
}

impl WorkingCopy for Unpacked {
    fn path(&self) -> &Path {
        self.real.get_or_init(|| {
            unpack(&lock(&self.packed)).expect("a temporary directory can be written")
        })
    }

    fn commit(&self) -> Result<(), StorageError> {
        let Some(files) = self.read()? else { return Ok(()) };
        let (path, mut packed) = (self.dir.join(PACKED), lock(&self.packed));
        let mode = if self.disk.exists(&path)? { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        let file = self.disk.open(&path, mode)?;
        if let Some(name) = self.appended(&packed, &files) {
            let (from, content) = (packed[name].len(), &files[name]);
            for quarter in 1..4 {
                let torn = packed.get_mut(name).expect("the file has grown");
                let (start, end) = (torn.len(), from + (content.len() - from) * quarter / 4);
                torn.extend_from_slice(&content[start..end]);
                let unchanged = |it: &str| if it == name { start } else { packed[it].len() };
                file.write_at(&[&record(&packed, unchanged)], file.len()?)?;
            }
        }
        let unchanged =
            |name: &str| packed.get(name).map_or(0, |old| equal_bytes(old, &files[name]));
        file.write_at(&[&record(&files, unchanged)], file.len()?)?;
        *packed = files;
        Ok(())
    }

    fn save(&self) -> Result<(), StorageError> {
        let Some(files) = self.read()? else { return Ok(()) };
        let bytes = record(&files, |_| 0);
        self.note_inodes(&files);
        *lock(&self.packed) = files;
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
