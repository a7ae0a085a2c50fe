//! Computes the figures that `snapshot status` reports.

use super::contents::Contents;
use super::entries::{Entries, Next};
use super::image::Image;
use super::reader::Snapshot;
use super::rows;
use crate::bbolt;
use prost::Message;
use quorate_kv::types::StorageError;
use ring::digest::{SHA256, digest};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The figures of etcd's `snapshot status`: a CRC-32C over every bucket's name, keys and values;
/// the latest revision; the number of live keys in the default keyspace; and the file's length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub hash: u32,
    pub revision: i64,
    pub total_keys: u64,
    pub total_bytes: u64,
}

#[derive(Default)]
struct Tally {
    status: Status,
    /// Digests, because the keys themselves might not fit into memory.
    live: BTreeSet<[u8; 16]>,
}

impl Tally {
    fn bucket(&mut self, name: &[u8]) {
        self.status.hash = crc32c::crc32c_append(self.status.hash, name);
    }

    fn entry(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        self.status.hash = crc32c::crc32c_append(self.status.hash, key);
        self.status.hash = crc32c::crc32c_append(self.status.hash, value);

        let revision = rows::to_revision(key).filter(|_| bucket == b"key");
        let Some((main, _, is_tombstone)) = revision else { return };
        self.status.revision = main;

        // The empty key marks skipped revisions.
        let key = KeyOnly::decode(value).unwrap_or_default().key;
        let id = *digest(&SHA256, &key).as_ref().first_chunk().expect("32 bytes");
        if is_tombstone || key.is_empty() {
            self.live.remove(&id);
        } else {
            self.live.insert(id);
        }
    }

    fn finish(self, total_bytes: u64) -> Status {
        Status { total_keys: self.live.len() as u64, total_bytes, ..self.status }
    }
}

/// The part of `mvccpb.KeyValue` that the count needs.
#[derive(Message)]
struct KeyOnly {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

impl Status {
    /// Computes the status of a snapshot, which reads the whole file.
    pub fn of_snapshot(snapshot: &Snapshot) -> Result<Status, StorageError> {
        let mut status = Tally::default();
        for name in snapshot.reader.buckets()? {
            status.bucket(&name);
            let mut cursor = snapshot.reader.bucket(&name)?;
            while let Some((key, value)) = cursor.next_entry()? {
                status.entry(&name, &key, &value);
            }
        }
        Ok(status.finish(snapshot.reader.used_bytes()))
    }

    /// Computes the status that a snapshot of `contents` would have, without writing it.
    pub fn of_contents(contents: Contents) -> Result<Status, StorageError> {
        let mut status = Tally::default();
        let mut entries = Entries::new(Arc::new(Image::from(contents)));
        let mut writer = bbolt::Writer::measure();
        let (mut key, mut row) = (Vec::new(), Vec::new());

        while let Some(name) = entries.name().map(str::to_owned) {
            status.bucket(name.as_bytes());
            while let Next::Entry(value) = entries.next(&mut key)? {
                row.clear();
                value.put(&mut row)?;
                status.entry(name.as_bytes(), &key, &row);
                writer.put(&key, row.len(), |_| Ok(()))?;
            }
            writer.end_bucket(entries.end_bucket().as_bytes());
        }

        Ok(status.finish(writer.finish().file_bytes()))
    }
}
