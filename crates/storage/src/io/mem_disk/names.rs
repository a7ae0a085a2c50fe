//! The `Disk` implementation of `MemDisk`: file names, directories and locks.

use super::file::MemFile;
use super::{DirChange, FaultOp, Inode, MemDisk, State, crash, normal};
use crate::io::disk::{Disk, DiskLock, File, OpenMode};
use crate::types::StorageError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The result of `free_bytes` on a disk with unlimited capacity.
const FREE_BYTES_UNBOUNDED: u64 = 1 << 50;

fn not_found(op: &'static str, path: &Path) -> StorageError {
    StorageError::io(op, path, io::ErrorKind::NotFound.into())
}

impl Disk for MemDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError> {
        let name = normal(path);
        let mut state = self.state();
        let id = if mode == OpenMode::CreateNew {
            let permit = state.begin("open", path)?;
            state.ops.creates += 1;
            if let Some(kind) = state.fault(FaultOp::Create, &name) {
                return Err(StorageError::io("open", path, kind.error()));
            }
            if state.names.contains_key(&name) || state.dirs.contains(&name) {
                return Err(StorageError::io("open", path, io::ErrorKind::AlreadyExists.into()));
            }
            if !name.parent().is_some_and(|dir| state.dirs.contains(dir)) {
                return Err(not_found("open", path));
            }

            let id = state.next_inode;
            state.next_inode += 1;
            state.inodes.insert(id, Inode::default());
            state.change_names(DirChange::Link { path: name, inode: id });
            permit.answer("open", path)?;
            id
        } else {
            state.check_power("open", path)?;
            state.ops.opens += 1;
            if let Some(kind) = state.fault(FaultOp::Open, &name) {
                return Err(StorageError::io("open", path, kind.error()));
            }
            *state.names.get(&name).ok_or_else(|| not_found("open", path))?
        };

        state.inodes.get_mut(&id).expect("a name leads to a file").open_handles += 1;
        let generation = state.generation;
        drop(state);
        Ok(Arc::new(MemFile::new(self.clone(), path, id, mode != OpenMode::Read, generation)))
    }

    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        let state = self.state();
        state.check_power("stat", path)?;
        let name = normal(path);
        Ok(state.names.contains_key(&name) || state.dirs.contains(&name))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        let state = self.state();
        state.check_power("list", dir)?;
        let name = normal(dir);
        if !state.dirs.contains(&name) {
            return Err(not_found("list", dir));
        }

        let children = state.names.keys().chain(&state.dirs);
        let mut names: Vec<String> = children
            .filter(|path| path.parent() == Some(&name))
            .filter_map(|path| path.file_name()?.to_str().map(str::to_owned))
            .collect();
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> Result<(), StorageError> {
        let mut state = self.state();
        let permit = state.begin("mkdir", dir)?;
        let name = normal(dir);
        if name.ancestors().any(|part| state.names.contains_key(part)) {
            return Err(StorageError::io("mkdir", dir, io::ErrorKind::NotADirectory.into()));
        }
        permit.answer("mkdir", dir)?;
        state.dirs.extend(name.ancestors().map(Path::to_path_buf));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        let mut state = self.state();
        let permit = state.begin("rename", from)?;
        state.ops.renames += 1;
        let (from_name, to_name) = (normal(from), normal(to));
        if let Some(kind) = state.fault(FaultOp::Rename, &from_name) {
            return Err(StorageError::io("rename", from, kind.error()));
        }

        if state.dirs.contains(&from_name) {
            permit.answer("rename", from)?;
            return state.rename_dir(&from_name, &to_name);
        }

        let inode = *state.names.get(&from_name).ok_or_else(|| not_found("rename", from))?;
        if !to_name.parent().is_some_and(|dir| state.dirs.contains(dir)) {
            return Err(not_found("rename", to));
        }

        if from_name != to_name {
            state.change_names(DirChange::Rename { from: from_name, to: to_name, inode });
        }
        permit.answer("rename", from)
    }

    fn unlink(&self, path: &Path) -> Result<(), StorageError> {
        let mut state = self.state();
        let permit = state.begin("unlink", path)?;
        state.ops.unlinks += 1;
        let name = normal(path);
        if let Some(kind) = state.fault(FaultOp::Unlink, &name) {
            return Err(StorageError::io("unlink", path, kind.error()));
        }
        if !state.names.contains_key(&name) {
            return Err(not_found("unlink", path));
        }

        state.change_names(DirChange::Unlink { path: name });
        permit.answer("unlink", path)
    }

    fn remove_dir(&self, dir: &Path) -> Result<(), StorageError> {
        if !self.list(dir)?.is_empty() {
            return Err(StorageError::io("rmdir", dir, io::ErrorKind::DirectoryNotEmpty.into()));
        }
        // `MemDisk` makes the removal of a directory durable immediately, so first make the
        // removals of its files durable too. Otherwise a crash could bring back a file whose
        // directory is gone.
        self.sync_dir(dir)?;
        self.state().dirs.remove(&normal(dir));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), StorageError> {
        let mut state = self.state();
        let permit = state.begin("sync directory", dir)?;
        state.ops.dir_syncs += 1;
        let name = normal(dir);
        if !state.dirs.contains(&name) {
            return Err(not_found("sync directory", dir));
        }
        if let Some(kind) = state.fault(FaultOp::SyncDir, &name) {
            return Err(StorageError::io("sync directory", dir, kind.error()));
        }

        // Return here if the power fails during this sync. The directory's changes then stay
        // unsynced, and the crash decides which of them survive.
        permit.answer("sync directory", dir)?;
        for op in std::mem::take(&mut state.dir_ops) {
            if op.is_in(&name) {
                crash::apply_name(&mut state.durable_names, &op.change);
            } else {
                state.dir_ops.push(op);
            }
        }
        state.collect();
        Ok(())
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, StorageError> {
        let mut state = self.state();
        state.check_power("lock", path)?;
        let name = normal(path);
        if !name.parent().is_some_and(|dir| state.dirs.contains(dir)) {
            return Err(not_found("lock", path));
        }
        if !state.locks.insert(name.clone()) {
            return Err(StorageError::Locked { path: path.to_path_buf() });
        }

        if !state.names.contains_key(&name) {
            let inode = state.next_inode;
            state.next_inode += 1;
            state.inodes.insert(inode, Inode::default());
            state.change_names(DirChange::Link { path: name.clone(), inode });
        }

        let generation = state.generation;
        drop(state);
        Ok(Box::new(MemLock { disk: self.clone(), name, generation }))
    }

    fn free_bytes(&self, _dir: &Path) -> Result<u64, StorageError> {
        let state = self.state();
        Ok(match state.capacity {
            Some(capacity) if !state.is_quota => capacity.saturating_sub(state.used_bytes()),
            _ => FREE_BYTES_UNBOUNDED,
        })
    }
}

impl State {
    /// Renames a directory. This is atomic and immediately durable, like creating a directory.
    /// Unsynced changes to the names inside it stay unsynced.
    fn rename_dir(&mut self, from: &Path, to: &Path) -> Result<(), StorageError> {
        if !to.parent().is_some_and(|dir| self.dirs.contains(dir)) {
            return Err(not_found("rename", to));
        }
        let is_taken = self.names.keys().any(|name| name.starts_with(to))
            || self.dirs.iter().any(|dir| dir.parent() == Some(to));
        if is_taken {
            return Err(StorageError::io("rename", from, io::ErrorKind::DirectoryNotEmpty.into()));
        }

        let moved = |path: &Path| match path.strip_prefix(from) {
            Ok(inside) => normal(&to.join(inside)),
            Err(_) => path.to_path_buf(),
        };

        for names in [&mut self.names, &mut self.durable_names] {
            *names = names.iter().map(|(path, inode)| (moved(path), *inode)).collect();
        }
        self.dirs = self.dirs.iter().map(|dir| moved(dir)).collect();
        for op in &mut self.dir_ops {
            match &mut op.change {
                DirChange::Link { path, .. } | DirChange::Unlink { path } => *path = moved(path),
                DirChange::Rename { from, to, .. } => (*from, *to) = (moved(from), moved(to)),
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
struct MemLock {
    disk: MemDisk,
    name: PathBuf,
    generation: u64,
}

impl DiskLock for MemLock {}

impl Drop for MemLock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        // A lock from before a crash must not release a newer lock on the same file.
        if state.generation == self.generation {
            state.locks.remove(&self.name);
        }
    }
}
