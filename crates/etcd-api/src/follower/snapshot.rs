//! Stores a snapshot while it is downloaded.

use quorate_engine::io::File;
use quorate_kv::types::StorageError;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use std::sync::Arc;
use tonic::Status;

/// Writes a snapshot to a scratch file, and verifies the SHA-256 checksum at the end of the
/// snapshot.
pub struct SnapshotFile {
    file: Arc<dyn File>,
    length: u64,
    digest: Context,
    /// The last 32 bytes received. They are not hashed yet, because they may be the trailing
    /// checksum.
    tail: Vec<u8>,
}

impl SnapshotFile {
    pub fn new(file: Arc<dyn File>) -> SnapshotFile {
        SnapshotFile { file, length: 0, digest: Context::new(&SHA256), tail: Vec::new() }
    }

    pub fn append(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.file.write_at(&[bytes], self.length)?;
        self.length += bytes.len() as u64;
        self.tail.extend_from_slice(bytes);
        let body = self.tail.len().saturating_sub(SHA256_OUTPUT_LEN);
        self.digest.update(&self.tail[..body]);
        self.tail.drain(..body);
        Ok(())
    }

    pub fn verify(self) -> Result<(), Status> {
        let mismatch = || Status::data_loss("the snapshot does not match its checksum");
        self.checksum_matches().then_some(()).ok_or_else(mismatch)
    }

    pub fn checksum_matches(self) -> bool {
        self.digest.finish().as_ref() == self.tail
    }
}
