//! The files that keep a member's `History` across restarts: `member/diverged`, and a `history` on
//! each disk. The WAL and the store both save the history, and neither may wait for the other's disk.
//!
//! The history changes all the time, so it is overwritten in place. Each record has its own checksum
//! and is true by itself, so a torn write loses only some evidence. The checksum is keyed with the
//! directory's ID, which voids a file that an earlier member has left.

use super::shared::lock;
use crate::boot::marker_file::MarkerFile;
use crate::identity::{Conflict, History, Run};
use crate::io::{Disk, File, OpenMode};
use crate::transport::keyed;
use crate::types::{Incarnation, StorageError};
use bytes::{Buf, BufMut};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Names a disk by the file that a member keeps on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskFile {
    Store,
    Wal,
}

const HISTORY: &str = "history";
const DIVERGED: &str = "diverged";
/// The four numbers of a `Run`, and their checksum.
const RECORD_BYTES: usize = 40;
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) struct HistoryFiles {
    disk: Arc<dyn Disk>,
    diverged: MarkerFile,
    beside_store: Mutex<HistoryFile>,
    beside_wal: Mutex<HistoryFile>,
}

impl HistoryFiles {
    pub fn new(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        wal_dir: &Path,
        incarnation: Incarnation,
    ) -> HistoryFiles {
        let member_dir = data_dir.join("member");
        let file_in = |dir: &Path| Mutex::new(HistoryFile::new(disk.clone(), dir, incarnation));
        HistoryFiles {
            diverged: MarkerFile::new(member_dir.join(DIVERGED), incarnation),
            beside_store: file_in(&member_dir),
            beside_wal: file_in(wal_dir),
            disk,
        }
    }

    /// Returns the history for the process `own`. A member without peers has diverged from nobody:
    /// the operator has forced a new cluster from it.
    pub fn load(&self, own: Run, has_peers: bool) -> Result<History, StorageError> {
        if !has_peers {
            self.diverged.remove(&*self.disk)?;
        }

        // An unreadable history is treated like a torn one.
        let mut runs = lock(&self.beside_store).read_runs().unwrap_or_default();
        runs.extend(lock(&self.beside_wal).read_runs().unwrap_or_default());

        let mut history = History::new(own, runs);
        if self.diverged.read(&*self.disk)?.is_some() {
            history.verdict = Some(Conflict::Diverged);
        }
        Ok(history)
    }

    pub fn save_divergence(&self) -> Result<(), StorageError> {
        let _only_writer = lock(&self.beside_store);
        self.diverged.write(&*self.disk, "")
    }

    pub fn save(&self, beside: DiskFile, runs: Vec<Run>) -> Result<(), StorageError> {
        match beside {
            DiskFile::Store => lock(&self.beside_store).save(runs),
            DiskFile::Wal => lock(&self.beside_wal).save(runs),
        }
    }
}

struct HistoryFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    incarnation: Incarnation,
    /// Stays open, so that saving works when the process has run out of file descriptors.
    file: Option<Arc<dyn File>>,
    saved: Vec<Run>,
}

impl HistoryFile {
    fn new(disk: Arc<dyn Disk>, dir: &Path, incarnation: Incarnation) -> HistoryFile {
        HistoryFile { disk, dir: dir.into(), incarnation, file: None, saved: Vec::new() }
    }

    fn read_runs(&self) -> Result<Vec<Run>, StorageError> {
        let file = self.disk.open(&self.dir.join(HISTORY), OpenMode::Read)?;
        let mut bytes = vec![0; file.len()?.min(FILE_BYTES_MAX) as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let parse = |mut record: &[u8]| {
            let numbers = [(); 4].map(|()| record.get_u64_le());
            let is_intact = record.get_u64_le() == keyed(self.incarnation, &numbers);
            is_intact.then_some(Run::from_numbers(numbers))
        };
        Ok(bytes.chunks_exact(RECORD_BYTES).filter_map(parse).collect())
    }

    /// Writes `runs`, unless they have not changed.
    fn save(&mut self, runs: Vec<Run>) -> Result<(), StorageError> {
        if runs == self.saved {
            return Ok(());
        }
        let mut bytes = Vec::new();
        for numbers in runs.iter().map(Run::numbers) {
            numbers.iter().for_each(|number| bytes.put_u64_le(*number));
            bytes.put_u64_le(keyed(self.incarnation, &numbers));
        }
        let Some(file) = self.file.take().or_else(|| self.open()) else { return Ok(()) };
        file.write_at(&[&bytes], 0)?;
        if runs.len() != self.saved.len() {
            file.set_len(bytes.len() as u64)?;
        }
        file.sync_data()?;
        if self.saved.is_empty() {
            self.disk.sync_dir(&self.dir)?;
        }
        self.file = Some(file);
        self.saved = runs;
        Ok(())
    }

    /// A failure loses nothing, so the next call tries again.
    fn open(&self) -> Option<Arc<dyn File>> {
        let open = |mode| self.disk.open(&self.dir.join(HISTORY), mode).ok();
        open(OpenMode::ReadWrite).or_else(|| open(OpenMode::CreateNew))
    }
}
