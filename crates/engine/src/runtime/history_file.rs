//! The files that keep a member's `History` across restarts: `member/history` and `member/diverged`.
//!
//! The history changes all the time, so it is overwritten in place. Each record has its own checksum
//! and is true by itself, so a torn write loses only some evidence. The checksum is keyed with the
//! directory's ID, which voids a file that an earlier member has left.

use crate::boot::marker_file::MarkerFile;
use crate::identity::{Conflict, History, Run};
use crate::io::{Disk, File, OpenMode};
use crate::transport::keyed;
use crate::types::{Incarnation, StorageError};
use bytes::{Buf, BufMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const HISTORY: &str = "history";
const DIVERGED: &str = "diverged";
/// The four numbers of a `Run`, and their checksum.
const RECORD_BYTES: usize = 40;
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) struct HistoryFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    incarnation: Incarnation,
    /// Stays open, so that saving works when the process has run out of file descriptors.
    file: Option<Arc<dyn File>>,
    saved: Vec<Run>,
}

impl HistoryFile {
    pub fn new(disk: Arc<dyn Disk>, data_dir: &Path, incarnation: Incarnation) -> HistoryFile {
        let dir = data_dir.join("member");
        HistoryFile { disk, dir, incarnation, file: None, saved: Vec::new() }
    }

    /// Returns the history for the process `own`. A member without peers has diverged from nobody:
    /// the operator has forced a new cluster from it.
    pub fn load(&self, own: Run, has_peers: bool) -> Result<History, StorageError> {
        let diverged = self.diverged_file();
        if !has_peers {
            diverged.remove(&*self.disk)?;
        }
        // An unreadable history is treated like a torn one.
        let mut history = History::new(own, self.read_runs().unwrap_or_default());
        if diverged.read(&*self.disk)?.is_some() {
            history.verdict = Some(Conflict::Diverged);
        }
        Ok(history)
    }

    fn diverged_file(&self) -> MarkerFile {
        MarkerFile::new(self.dir.join(DIVERGED), self.incarnation)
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

    pub fn save_divergence(&self) -> Result<(), StorageError> {
        self.diverged_file().write(&*self.disk, "")
    }

    /// Writes `runs`, unless they have not changed.
    pub fn save(&mut self, runs: Vec<Run>) -> Result<(), StorageError> {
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
