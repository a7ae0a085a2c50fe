//! A snapshot's bytes, made from a pinned view as somebody takes them.

use super::contents::{Contents, Entries, Next};
use super::image::Image;
use super::manifest;
use crate::bbolt;
use crate::io::{Disk, OpenMode};
use crate::types::StorageError;
use bytes::Bytes;
use ring::digest::{Context, SHA256};
use std::path::Path;
use std::sync::Arc;

/// Bytes that are handed out at a time.
const PIECE_BYTES: usize = 128 << 10;

/// What a turn has come to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// There is more to do first.
    Working,
    /// The next bytes of the file.
    Piece(Bytes),
    /// There are no more: the sum of all pieces ends the file.
    End,
}

/// The SHA-256 of the pieces so far. Whoever takes them adds them up, while the next is made: a tenth of a
/// millisecond each, about what sending them takes.
pub struct PieceSum(Context);

impl Default for PieceSum {
    fn default() -> PieceSum {
        PieceSum(Context::new(&SHA256))
    }
}

impl PieceSum {
    pub fn add(&mut self, piece: &Bytes) {
        self.0.update(piece);
    }

    /// The file's last bytes.
    pub fn finish(self) -> Bytes {
        Bytes::copy_from_slice(self.0.finish().as_ref())
    }
}

/// See `bbolt::Writer`: everything is gone through twice, first to measure. Holds the view and one
/// piece in memory.
#[derive(Debug)]
pub struct SnapshotWriter {
    image: Arc<Image>,
    /// The time to record in the first piece, until that is taken.
    unix_ms: Option<u64>,
    entries: Entries,
    writer: bbolt::Writer,
    layout: Option<bbolt::Layout>,
    key: Vec<u8>,
    is_over: bool,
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
            is_over: false,
        }
    }

    /// How long the file will be without its sum; `None` before that is known.
    pub fn file_bytes(&self) -> Option<u64> {
        self.layout.map(|layout| layout.file_bytes())
    }

    /// Goes on for at most `steps` entries.
    pub fn turn(&mut self, steps: usize) -> Result<Progress, StorageError> {
        for _ in 0..steps {
            if self.is_over && self.writer.ready_bytes() == 0 {
                return Ok(Progress::End);
            }
            if self.is_over || self.writer.ready_bytes() >= PIECE_BYTES {
                let piece = self.writer.take();
                return Ok(Progress::Piece(match self.unix_ms.take() {
                    Some(unix_ms) => manifest::with_timestamp(&piece, unix_ms),
                    None => piece,
                }));
            }
            match self.entries.next(&mut self.key)? {
                Next::Entry(value) => {
                    self.writer.put(&self.key, value.size(), |out| value.put(out));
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
            self.is_over = true;
        }
    }

    /// The whole snapshot into a new file, synced, with its name. Returns its length.
    pub fn write_file(mut self, disk: &dyn Disk, path: &Path) -> Result<u64, StorageError> {
        let file = disk.open(path, OpenMode::CreateNew)?;
        let (mut at, mut sum) = (0, PieceSum::default());
        loop {
            match self.turn(usize::MAX)? {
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
