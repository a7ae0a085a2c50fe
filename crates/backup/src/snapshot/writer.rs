//! Streams a snapshot file from read-only views of the keyspaces, producing chunks on demand.

use super::contents::Contents;
use super::entries::{Entries, Next};
use super::image::Image;
use super::manifest;
use crate::bbolt;
use bytes::Bytes;
use quorate_engine::io::{Disk, OpenMode};
use quorate_kv::types::StorageError;
use quorate_raft::buggify;
use ring::digest::{Context, SHA256};
use std::path::Path;
use std::sync::Arc;

/// Approximate size of each chunk.
const CHUNK_BYTES: usize = 128 << 10;

/// The result of advancing a `SnapshotWriter`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// No chunk is ready yet; call again.
    Working,
    /// The next bytes of the file.
    Piece(Bytes),
    /// All chunks have been returned. The caller must append their checksum to complete the file.
    End,
}

/// Computes the SHA-256 of a snapshot, one chunk at a time. Hashing a chunk takes about 0.1 ms,
/// about as long as sending it. This is separate from `SnapshotWriter`, so that the caller can hash
/// one chunk while the writer produces the next.
pub struct SnapshotHasher(Context);

impl Default for SnapshotHasher {
    fn default() -> SnapshotHasher {
        SnapshotHasher(Context::new(&SHA256))
    }
}

impl SnapshotHasher {
    pub fn add(&mut self, chunk: &Bytes) {
        self.0.update(chunk);
    }

    /// Returns the checksum, which forms the last bytes of the file.
    pub fn finish(self) -> Bytes {
        Bytes::copy_from_slice(self.0.finish().as_ref())
    }
}

/// Produces a snapshot file in chunks. It reads the data twice: first to compute the file's layout
/// (see `bbolt::Writer`), then to produce the bytes. It buffers only one chunk, and reads the data
/// from read-only views of the keyspaces.
#[derive(Debug)]
pub struct SnapshotWriter {
    image: Arc<Image>,
    /// The time to record in the first chunk. `None` once that chunk has been returned.
    unix_ms: Option<u64>,
    entries: Entries,
    writer: bbolt::Writer,
    layout: Option<bbolt::Layout>,
    key: Vec<u8>,
    is_finished: bool,
}

impl SnapshotWriter {
    pub fn new(contents: Contents) -> SnapshotWriter {
        SnapshotWriter::of_image(Image::from(contents))
    }

    pub fn of_image(image: Image) -> SnapshotWriter {
        let image = Arc::new(image);
        SnapshotWriter {
            entries: Entries::new(image.clone()),
            unix_ms: image.unix_ms,
            image,
            writer: bbolt::Writer::measure(),
            layout: None,
            key: Vec::new(),
            is_finished: false,
        }
    }

    /// Returns the file's length without its checksum, or `None` until the first pass is complete.
    pub fn file_bytes(&self) -> Option<u64> {
        self.layout.map(|layout| layout.file_bytes())
    }

    /// Processes at most `steps` entries, and returns early when a chunk is ready.
    pub fn advance(&mut self, steps: usize) -> Result<Progress, StorageError> {
        let steps = buggify::limit("backup-step", steps, steps.min(16));
        for _ in 0..steps {
            if self.is_finished && self.writer.ready_bytes() == 0 {
                return Ok(Progress::End);
            }
            if self.is_finished || self.writer.ready_bytes() >= CHUNK_BYTES {
                let chunk = self.writer.take();
                return Ok(Progress::Piece(match self.unix_ms.take() {
                    Some(unix_ms) => manifest::with_timestamp(&chunk, unix_ms),
                    None => chunk,
                }));
            }

            match self.entries.next(&mut self.key)? {
                Next::Entry(value) => {
                    self.writer.put(&self.key, value.size(), |out| value.put(out))?;
                }
                Next::BucketEnd => self.writer.end_bucket(self.entries.end_bucket().as_bytes()),
                Next::End => self.end_pass(),
            }
        }
        Ok(Progress::Working)
    }

    fn end_pass(&mut self) {
        let layout = self.writer.finish();
        if self.layout.is_none() {
            self.layout = Some(layout);
            self.writer = bbolt::Writer::write(layout);
            self.entries = Entries::new(self.image.clone());
        } else {
            self.is_finished = true;
        }
    }

    /// Writes the whole snapshot to a new file, and syncs the file and its directory. Returns the
    /// file's length.
    pub fn write_file(mut self, disk: &dyn Disk, path: &Path) -> Result<u64, StorageError> {
        let file = disk.open(path, OpenMode::CreateNew)?;
        let mut at = 0;
        let mut sum = SnapshotHasher::default();

        loop {
            match self.advance(usize::MAX)? {
                Progress::Working => {}
                Progress::Piece(bytes) => {
                    sum.add(&bytes);
                    file.write_at(&[&bytes], at)?;
                    at += bytes.len() as u64;
                }
                Progress::End => break,
            }
        }

        let sum = sum.finish();
        file.write_at(&[&sum], at)?;
        at += sum.len() as u64;

        file.sync_data()?;
        disk.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
        Ok(at)
    }
}
