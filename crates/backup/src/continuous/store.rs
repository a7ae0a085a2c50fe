//! The object store that holds a backup, and the local scratch directory for temporary files.

use super::Error;
use bytes::Bytes;
use flate2::write::GzDecoder;
use quorate_engine::io::{BoxFutureRef, Disk, File, OpenMode};
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

/// Maximum size of a segment after decompression. Valid segments are far smaller, because a backup
/// process buffers much less than this.
const DECOMPRESSED_BYTES_MAX: usize = 512 << 20;

/// Maximum number of downloads or deletes that are sent to the object store together.
pub(super) const REQUESTS_MAX: usize = 64;

/// Receives an object's bytes in order.
pub type Sink<'a> = &'a mut (dyn FnMut(Bytes) -> Result<(), String> + Send);
/// Yields an object's bytes in order.
pub type Chunks<'a> = &'a mut (dyn Iterator<Item = Result<Bytes, String>> + Send);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The object's name, `<history>/<file>`.
    pub name: String,
    pub bytes: u64,
}

/// Storage for a backup, such as a directory or a bucket. Errors are messages for the operator.
pub trait ObjectStore: Send + Sync {
    /// Lists all objects, in any order.
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>>;
    /// Passes the whole object to `sink`, and stops at the first error of the sink.
    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>>;
    /// Creates or replaces an object atomically, so that readers never see a partial object.
    fn put<'a>(&'a self, name: &'a str, chunks: Chunks<'a>)
    -> BoxFutureRef<'a, Result<(), String>>;
    /// Deletes an object. Succeeds if the object does not exist.
    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>>;
}

#[derive(Clone)]
pub struct Location {
    pub store: Arc<dyn ObjectStore>,
    pub disk: Arc<dyn Disk>,
    /// An existing directory on `disk` that no other operation uses at the same time. It holds uncompressed
    /// snapshots while they are uploaded or restored.
    pub scratch: PathBuf,
}

/// A temporary file that is removed on drop.
pub struct ScratchFile {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
}

impl ScratchFile {
    pub fn create(&self) -> Result<Arc<dyn File>, Error> {
        Ok(self.disk.open(&self.path, OpenMode::CreateNew)?)
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        let _ = self.disk.unlink(&self.path);
    }
}

impl Location {
    /// Returns the scratch file `name` without creating it, and removes any file that a killed
    /// process left at that path.
    pub(super) fn scratch_file(&self, name: &str) -> ScratchFile {
        let path = self.scratch.join(name);
        let _ = self.disk.unlink(&path);
        ScratchFile { disk: self.disk.clone(), path }
    }

    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let written = self.store.put(name, &mut std::iter::once(Ok(bytes))).await;
        written.map_err(|why| Error::Store(format!("cannot write {name}: {why}")))
    }

    /// Decompresses an object into `out`, and checks gzip's length and checksum.
    pub(super) async fn download(
        &self,
        name: &str,
        out: &mut (dyn FnMut(&[u8]) -> Result<(), Error> + Send),
    ) -> Result<(), Error> {
        let mut decoder = GzDecoder::new(Vec::new());
        let mut decode = |chunk: Bytes| {
            // Decompress in small steps, to limit the memory that one step can expand to.
            for step in chunk.chunks(8 << 10) {
                decoder.write_all(step).map_err(|error| Error::damaged(name, error))?;
                if decoder.get_ref().len() >= 256 << 10 {
                    out(decoder.get_ref())?;
                    decoder.get_mut().clear();
                }
            }
            Ok(())
        };

        // The store passes on only the text of a sink's error, so keep the error itself.
        let mut failure = None;
        let mut sink =
            |chunk| decode(chunk).map_err(|error: Error| failure.insert(error).to_string());
        if let Err(why) = self.store.get(name, &mut sink).await {
            return Err(failure.unwrap_or(Error::Store(format!("cannot read {name}: {why}"))));
        }

        out(&decoder.finish().map_err(|error| Error::damaged(name, error))?)
    }

    /// Downloads and decompresses an object into memory, up to `DECOMPRESSED_BYTES_MAX`.
    pub(super) async fn read(&self, name: &str) -> Result<Bytes, Error> {
        let mut all = Vec::new();
        let mut append = |bytes: &[u8]| {
            if all.len() + bytes.len() > DECOMPRESSED_BYTES_MAX {
                let limit = DECOMPRESSED_BYTES_MAX >> 20;
                return Err(Error::damaged(
                    name,
                    format!("this backup file decompresses to more than {limit} MB"),
                ));
            }
            all.extend_from_slice(bytes);
            Ok(())
        };

        self.download(name, &mut append).await?;
        Ok(all.into())
    }
}

/// An in-memory object store for tests and the simulator.
#[cfg(any(test, feature = "inside"))]
#[derive(Debug, Default)]
pub struct MemoryStore(pub std::sync::Mutex<std::collections::BTreeMap<String, Bytes>>);

#[cfg(any(test, feature = "inside"))]
impl ObjectStore for MemoryStore {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        let object = |(name, bytes): (&String, &Bytes)| Object {
            name: name.clone(),
            bytes: bytes.len() as u64,
        };
        Box::pin(async move { Ok(super::lock(&self.0).iter().map(object).collect()) })
    }

    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(async move {
            let bytes = super::lock(&self.0).get(name).cloned();
            sink(bytes.ok_or("no such object")?)
        })
    }

    fn put<'a>(
        &'a self,
        name: &'a str,
        chunks: Chunks<'a>,
    ) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(async move {
            let bytes = chunks.collect::<Result<Vec<_>, _>>()?.concat();
            super::lock(&self.0).insert(name.to_string(), bytes.into());
            Ok(())
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(async move {
            super::lock(&self.0).remove(name);
            Ok(())
        })
    }
}
