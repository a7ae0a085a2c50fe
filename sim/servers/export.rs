//! Exports a keyspace, and splits the file into the chunks that `keyspace restore` would send.

use super::rpc::Channel;
use bytes::{Bytes, BytesMut};
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::{KeyspaceExportRequest, KeyspaceRow};
use quorate::backup::{self, Source};
use quorate::bbolt;
use quorate::kv::codec::load::encode_chunk;
use quorate::kv::types::load::LoadChunk;
use quorate::kv::types::{GroupId, LogIndex};
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use std::path::Path;
use std::sync::Arc;
use tonic::Status;

const PATH: &str = "/export";

/// A finished export, on a disk of its own.
pub struct Export(Arc<dyn Disk>);

impl Export {
    pub async fn fetch(channel: Channel, name: String) -> Result<Export, Status> {
        let request = KeyspaceExportRequest { name };
        let mut parts = KeyspacesClient::new(channel).export(request).await?.into_inner();
        let mut file = Vec::new();
        while let Some(part) = parts.message().await? {
            file.extend(part.blob);
        }
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new(0));
        disk.open(Path::new(PATH), OpenMode::CreateNew)
            .and_then(|it| it.write_at(&[&file], 0))
            .expect("this disk has no faults");
        Ok(Export(disk))
    }

    /// Returns the index of the last Raft log entry that the export includes.
    pub fn applied(&self) -> LogIndex {
        let read = || {
            let file = self.0.open(Path::new(PATH), OpenMode::Read).ok()?;
            let reader = bbolt::Reader::open(file.clone(), file.len().ok()?).ok()?;
            let mut meta = reader.bucket(b"meta").ok()?;
            let mut rows = std::iter::from_fn(|| meta.next_entry().ok()?);
            rows.find(|row| row.0 == "consistent_index")?.1[..].try_into().ok()
        };
        LogIndex(u64::from_be_bytes(read().expect("an export records its applied index")))
    }

    fn open(&self) -> backup::Snapshot {
        let source = backup::open(&self.0, Path::new(PATH)).expect("an export is a valid file");
        source.verify_checksum().expect("the export has a valid checksum");
        let Source::Snapshot(snapshot) = source else { panic!("an export is a snapshot") };
        snapshot
    }

    /// Returns the rows of the audit up to revision `until`.
    pub fn audit(&self, until: i64) -> Vec<KeyspaceRow> {
        let snapshot = self.open();
        let rows = snapshot.audit(GroupId::ROOT, until).expect("an export is valid");
        let rows = rows.map(|row| row.expect("an export is valid"));
        rows.map(|(key, value)| KeyspaceRow { key, value }).collect()
    }

    /// Returns the chunks that restore revision `until` and then skip `skipped` revisions. Unlike
    /// those of `keyspace restore`, each has at most `versions` key versions.
    pub fn chunks(&self, until: Option<i64>, skipped: i64, versions: usize) -> Vec<LoadChunk> {
        let snapshot = self.open();
        let mut whole = snapshot
            .chunks(GroupId::ROOT, until, skipped)
            .expect("the requested revision is not compacted");
        let mut small = Vec::new();
        while let Some(chunk) = whole.next_chunk().expect("the export has the requested revision") {
            let some =
                |versions: &[_]| LoadChunk { versions: versions.to_vec(), ..LoadChunk::default() };
            small.extend(chunk.versions.chunks(versions).map(some));
            small.extend(chunk.versions.is_empty().then_some(chunk));
        }
        small
    }
}

/// Numbers and encodes the chunks for the Load RPC.
pub fn encode(chunks: Vec<LoadChunk>) -> Vec<Bytes> {
    let encode = |(chunk, number)| {
        let mut bytes = BytesMut::new();
        encode_chunk(&LoadChunk { number, ..chunk }, &mut bytes);
        bytes.freeze()
    };
    chunks.into_iter().zip(0..).map(encode).collect()
}
