//! Iterates over the bucket entries of a snapshot in file order.

use super::image::Image;
use super::manifest;
use super::rows::{AUDIT_BUCKET, bucket_of};
use crate::bbolt;
use bytes::Bytes;
use quorate_kv::mvcc::{HistoryRead, HistoryValue};
use quorate_kv::types::audit::AuditRow;
use quorate_kv::types::{GroupId, StorageError};
use std::collections::btree_map;
use std::sync::Arc;

/// The root group's buckets. `key` holds the history, and the others hold a few rows each.
const BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];

/// The result of `Entries::next`.
#[derive(Debug)]
pub(super) enum Next {
    Entry(Value),
    /// The current bucket has no more entries. Call `Entries::end_bucket` to move on.
    BucketEnd,
    End,
}

/// The value of a bucket entry. A key version stays unencoded until it is written, so the pass that
/// only measures the file does not encode it.
#[derive(Debug)]
pub(super) enum Value {
    Row(Bytes),
    Version(HistoryValue),
}

impl Value {
    pub fn size(&self) -> usize {
        match self {
            Value::Row(bytes) => bytes.len(),
            Value::Version(version) => version.size(),
        }
    }

    /// Appends the encoded value to `out`.
    pub fn put(&self, out: &mut Vec<u8>) -> Result<(), StorageError> {
        match self {
            Value::Row(bytes) => out.extend_from_slice(bytes),
            Value::Version(version) => version.put(out)?,
        }
        Ok(())
    }
}

/// Iterates over the entries of all buckets, with the buckets in name order.
#[derive(Debug)]
pub(super) struct Entries {
    image: Arc<Image>,
    /// The buckets that remain to be read, with the next one last. Each is (name in the file,
    /// source of its entries, name without the keyspace's prefix).
    buckets: Vec<(String, Origin, &'static str)>,
    open: Option<Open>,
}

/// Where a bucket's entries come from.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// The keyspace's read-only view at this index of `Contents::groups`.
    View(usize),
    Export(GroupId),
    Manifest,
}

#[derive(Debug)]
enum Open {
    Rows(btree_map::IntoIter<Vec<u8>, Vec<u8>>),
    History(HistoryRead),
    Copy(bbolt::Cursor),
    Audit(AuditRows),
}

struct AuditRows(Box<dyn Iterator<Item = Result<AuditRow, StorageError>> + Send>);

impl std::fmt::Debug for AuditRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuditRows")
    }
}

impl Origin {
    fn has_audit(self, image: &Image) -> bool {
        match self {
            Origin::View(at) => !image.contents.groups[at].1.audit().is_empty(),
            // An error comes up again when the bucket is read.
            Origin::Export(group) => {
                !matches!(image.exports[&group].last(AUDIT_BUCKET.as_bytes()), Ok(None))
            }
            Origin::Manifest => false,
        }
    }
}

impl Open {
    fn new(image: &Image, origin: Origin, bucket: &str) -> Result<Open, StorageError> {
        let contents = &image.contents;
        let rows = match (origin, bucket) {
            (Origin::View(at), "key") => {
                return Ok(Open::History(contents.groups[at].1.read_history()?));
            }
            (Origin::View(at), AUDIT_BUCKET) => {
                return Ok(Open::Audit(AuditRows(Box::new(contents.groups[at].1.audit().rows()))));
            }
            (Origin::View(at), _) => contents.rows(at, bucket)?,
            (Origin::Export(group), "meta") => {
                contents.exported_meta(group, &image.exports[&group])?
            }
            (Origin::Export(group), _) => {
                return Ok(Open::Copy(image.exports[&group].bucket(bucket.as_bytes())?));
            }
            (Origin::Manifest, _) => image.manifest.rows(),
        };
        Ok(Open::Rows(rows.into_iter()))
    }
}

impl Entries {
    pub fn new(image: Arc<Image>) -> Entries {
        let views = image.contents.groups.iter().enumerate();
        let views = views.map(|(at, (group, _))| (*group, Origin::View(at)));
        let exports = image.exports.keys().map(|group| (*group, Origin::Export(*group)));

        let mut buckets = Vec::new();
        for (group, origin) in views.chain(exports) {
            buckets.extend(BUCKETS.map(|bucket| (bucket_of(group, bucket), origin, bucket)));
            if origin.has_audit(&image) {
                buckets.push((bucket_of(group, AUDIT_BUCKET), origin, AUDIT_BUCKET));
            }
        }
        if !image.manifest.is_empty() {
            buckets.push((manifest::BUCKET.into(), Origin::Manifest, manifest::BUCKET));
        }

        buckets.sort_by(|a, b| b.0.cmp(&a.0));
        Entries { image, buckets, open: None }
    }

    /// Advances to the next entry of the current bucket, and overwrites `key` with its key.
    pub fn next(&mut self, key: &mut Vec<u8>) -> Result<Next, StorageError> {
        let Some((_, origin, bucket)) = self.buckets.last() else { return Ok(Next::End) };
        let open = match &mut self.open {
            Some(open) => open,
            None => self.open.insert(Open::new(&self.image, *origin, bucket)?),
        };

        let value = match open {
            Open::History(history) => history.next(key)?.map(Value::Version),
            Open::Rows(rows) => rows.next().map(|(row_key, value)| {
                *key = row_key;
                Value::Row(value.into())
            }),
            Open::Copy(cursor) => cursor.next_entry()?.map(|row| copy_row(row, key)),
            Open::Audit(rows) => rows.0.next().transpose()?.map(|row| copy_row(row, key)),
        };
        Ok(value.map_or(Next::BucketEnd, Next::Entry))
    }

    /// Returns the name of the current bucket, or `None` after the last bucket.
    pub fn name(&self) -> Option<&str> {
        self.buckets.last().map(|(name, ..)| name.as_str())
    }

    /// Moves on to the next bucket, and returns the name of the finished bucket.
    pub fn end_bucket(&mut self) -> String {
        self.open = None;
        self.buckets.pop().expect("there was a bucket").0
    }
}

fn copy_row((row_key, value): (Bytes, Bytes), key: &mut Vec<u8>) -> Value {
    key.clear();
    key.extend_from_slice(&row_key);
    Value::Row(value)
}
