//! Transfers base snapshots between scratch files and the object store, and verifies their
//! checksums.

use super::Error;
use super::store::{Location, ScratchFile};
use crate::restore::RestoreError;
use crate::snapshot::{self, Snapshot, Source};
use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzEncoder;
use quorate_engine::io::OpenMode;
use quorate_etcd_api::follower::snapshot::SnapshotFile;
use quorate_etcd_api::follower::source::witness;
use quorate_etcd_api::proto::mvccpb::KeyValue;
use quorate_kv::types::GroupId;
use quorate_raft::probes::probe;
use std::io::Read;
use std::sync::Arc;

const CHUNK_BYTES: u64 = 128 << 10;

/// Returns the name of the scratch file that `object` is downloaded to.
pub fn scratch_name(object: &str) -> String {
    object.replace('/', "_")
}

pub fn open(file: &ScratchFile) -> Result<Snapshot, RestoreError> {
    match snapshot::open(&file.disk, &file.path)? {
        Source::Snapshot(snapshot) => Ok(snapshot),
        Source::Store(_) => Err(RestoreError::NoSnapshot { path: file.path.clone() }),
    }
}

/// Returns the snapshot's newest key version with its value replaced by a checksum (see
/// `source::witness`), or `None` if that version is not a put.
pub fn newest_put(snapshot: &Snapshot) -> Result<Option<KeyValue>, RestoreError> {
    let version = snapshot.newest_version(GroupId::ROOT)?.filter(|version| !version.key.is_empty());
    Ok(version.and_then(|version| {
        Some(witness(&KeyValue {
            value: version.value?,
            key: version.key,
            create_revision: version.create,
            mod_revision: version.revision.main,
            version: version.version,
            lease: version.lease.0,
        }))
    }))
}

struct FileReader {
    file: Arc<dyn quorate_engine::io::File>,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset).map_err(std::io::Error::other)?;
        self.offset += read as u64;
        Ok(read)
    }
}

impl Location {
    pub(super) async fn upload_base(&self, name: &str, file: &ScratchFile) -> Result<(), Error> {
        let reader = FileReader { file: file.disk.open(&file.path, OpenMode::Read)?, offset: 0 };
        let mut encoder = GzEncoder::new(reader, Compression::fast());
        let mut chunks = std::iter::from_fn(|| {
            // A single `read` returns as soon as the encoder has output, so compression never
            // blocks the task for long.
            let mut chunk = vec![0; CHUNK_BYTES as usize];
            match encoder.read(&mut chunk) {
                Ok(0) => None,
                Ok(read) => Some(Ok(Bytes::copy_from_slice(&chunk[..read]))),
                Err(error) => Some(Err(error.to_string())),
            }
        });

        let written = self.store.put(name, &mut chunks).await;
        written.map_err(|why| Error::Store(format!("cannot write {name}: {why}")))
    }

    /// Downloads a base snapshot to a scratch file, and verifies its checksum and revision.
    pub async fn download_base(&self, name: &str, revision: i64) -> Result<ScratchFile, Error> {
        let scratch = self.scratch_file(&scratch_name(name));
        let mut file = SnapshotFile::new(scratch.create()?);
        self.download(name, &mut |bytes| Ok(file.append(bytes)?)).await?;
        if !file.checksum_matches() {
            probe("backup/base-checksum-refused");
            return Err(Error::damaged(name, "the snapshot's SHA-256 checksum does not match"));
        }

        let revisions = open(&scratch).and_then(|snapshot| {
            // The revision in the file name must match one of two values. Backup format 2 names the
            // file after the keyspace's revision. Format 1 used the revision of the newest key
            // version, which is lower if a compaction removed later versions.
            Ok([snapshot.keyspace_meta(GroupId::ROOT)?.revision, snapshot.revision()?])
        });
        if !revisions.map_err(|error| Error::damaged(name, error))?.contains(&revision) {
            probe("backup/base-revision-refused");
            return Err(Error::damaged(
                name,
                "the snapshot's revision differs from the revision in its file name",
            ));
        }
        Ok(scratch)
    }
}
