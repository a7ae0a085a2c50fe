//! Computes the figures that `snapshot status` reports.

use super::contents::Contents;
use super::entries::{Entries, Next};
use super::image::Image;
use super::reader::Snapshot;
use super::rows;
use crate::bbolt;
use quorate_kv::types::StorageError;
use std::sync::Arc;

/// The figures of etcd's `snapshot status`: a CRC-32C over every bucket's name, keys and values;
/// the latest revision; the number of entries in all buckets; and the file's length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub hash: u32,
    pub revision: i64,
    pub total_keys: u64,
    pub total_bytes: u64,
}

impl Status {
    fn bucket(&mut self, name: &[u8]) {
        self.hash = crc32c::crc32c_append(self.hash, name);
    }

    fn entry(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        self.hash = crc32c::crc32c_append(self.hash, key);
        self.hash = crc32c::crc32c_append(self.hash, value);
        self.total_keys += 1;
        if bucket == b"key"
            && let Some((main, _, _)) = rows::to_revision(key)
        {
            self.revision = main;
        }
    }

    /// Computes the status of a snapshot, which reads the whole file.
    pub fn of_snapshot(snapshot: &Snapshot) -> Result<Status, StorageError> {
        let mut status = Status { total_bytes: snapshot.reader.used_bytes(), ..Status::default() };
        for name in snapshot.reader.buckets()? {
            status.bucket(&name);
            let mut cursor = snapshot.reader.bucket(&name)?;
            while let Some((key, value)) = cursor.next_entry()? {
                status.entry(&name, &key, &value);
            }
        }
        Ok(status)
    }

    /// Computes the status that a snapshot of `contents` would have, without writing it.
    pub fn of_contents(contents: Contents) -> Result<Status, StorageError> {
        let mut status = Status::default();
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

        status.total_bytes = writer.finish().file_bytes();
        Ok(status)
    }
}
