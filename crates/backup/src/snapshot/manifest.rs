//! The metadata that a snapshot records beyond its keyspaces' contents. etcd and older releases of
//! Quorate ignore it.
//!
//! The bucket `quorate_keyspaces` maps a group ID (8 bytes, big endian) to a `Row`. A keyspace gets
//! a row in three cases: it has a replica count, it is missing from the file, or it was read
//! without a quorum. An export (a snapshot of a single keyspace) has a row for the exported
//! keyspace, under the default keyspace's ID. If there are no rows, the bucket is omitted.
//!
//! The time at which the snapshot was taken is in the padding of the first meta page, at byte 512:
//! `TIME_MAGIC`, then milliseconds since the Unix epoch (8 bytes, big endian). In that position,
//! the timestamp does not affect the hash and key count that `snapshot status` reports. etcd erases
//! the timestamp once etcd writes to the file.

use super::rows::Rows;
use crate::restore::{MissingKeyspace, Timestamp};
use bytes::{Bytes, BytesMut};
use prost::Message;
use quorate_engine::codec::group::{decode_group, encode_group};
use quorate_engine::codec::reader::Reader;
use quorate_engine::io::File;
use quorate_engine::types::placement::REPLICAS_MAX;
use quorate_kv::types::{GroupId, KeyspaceInfo};
use std::collections::BTreeMap;

pub(super) const BUCKET: &str = "quorate_keyspaces";
const TIME_OFFSET: usize = 512;
const TIME_MAGIC: [u8; 8] = *b"quo-time";

#[derive(Clone, PartialEq, Message)]
struct Row {
    /// The keyspace's name and settings, encoded by `quorate_engine::codec::group`.
    #[prost(bytes = "bytes", tag = "1")]
    keyspace: Bytes,
    /// The replica count, or 0 for a keyspace that is on every member.
    #[prost(uint64, tag = "2")]
    replicas: u64,
    #[prost(bool, tag = "3")]
    is_unconfirmed: bool,
    #[prost(string, optional, tag = "4")]
    missing_because: Option<String>,
}

/// How much of a keyspace a snapshot holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    Complete,
    /// The keyspace was read from one replica without a quorum, so it may lack recent writes.
    Unconfirmed,
    /// The snapshot lacks the keyspace, for the given reason.
    Missing(String),
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub info: KeyspaceInfo,
    pub replicas: Option<u64>,
    pub coverage: Coverage,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Manifest(pub BTreeMap<GroupId, Entry>);

impl Manifest {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn rows(&self) -> Rows {
        let row = |(group, entry): (&GroupId, &Entry)| {
            let mut keyspace = BytesMut::new();
            encode_group(&entry.info, &mut keyspace);
            let row = Row {
                keyspace: keyspace.freeze(),
                replicas: entry.replicas.unwrap_or(0),
                is_unconfirmed: entry.coverage == Coverage::Unconfirmed,
                missing_because: match &entry.coverage {
                    Coverage::Missing(reason) => Some(reason.clone()),
                    _ => None,
                },
            };
            (group.0.to_be_bytes().to_vec(), row.encode_to_vec())
        };
        self.0.iter().map(row).collect()
    }

    /// Returns the replica counts of the named keyspaces. Keyspaces that have a replica on every
    /// member are omitted. So is the keyspace of a single-keyspace snapshot, because a restore
    /// makes it the default keyspace.
    pub fn replicas(&self) -> BTreeMap<GroupId, u64> {
        let named = self.0.iter().filter(|(group, _)| **group != GroupId::ROOT);
        named.filter_map(|(group, entry)| Some((*group, entry.replicas?))).collect()
    }

    pub fn missing(&self) -> Vec<MissingKeyspace> {
        let missing = self.0.values().filter_map(|entry| match &entry.coverage {
            Coverage::Missing(reason) => {
                Some(MissingKeyspace { name: entry.info.name.clone(), reason: reason.clone() })
            }
            _ => None,
        });
        missing.collect()
    }

    pub fn warnings(&self) -> Vec<String> {
        let unconfirmed = self.0.values().filter(|entry| entry.coverage == Coverage::Unconfirmed);
        let warning = |entry: &Entry| {
            format!(
                "keyspace {:?} had no quorum when the snapshot was taken, or was applying a long \
                 command; its data comes from too few replicas and may lack acknowledged writes",
                entry.info.name
            )
        };
        unconfirmed.map(warning).collect()
    }
}

pub(super) fn decode(key: &[u8], value: Bytes) -> Option<(GroupId, Entry)> {
    let group = GroupId(u64::from_be_bytes(key.try_into().ok()?));
    let row = Row::decode(value).ok().filter(|row| row.replicas <= REPLICAS_MAX)?;
    let info = decode_group(&mut Reader::new(&row.keyspace)).ok()?;
    let coverage = match row.missing_because {
        Some(reason) => Coverage::Missing(reason),
        None if row.is_unconfirmed => Coverage::Unconfirmed,
        None => Coverage::Complete,
    };

    let replicas = (row.replicas > 0).then_some(row.replicas);
    Some((group, Entry { info, replicas, coverage }))
}

/// Returns a copy of `head` with the time recorded in it. `head` is the start of a snapshot, at
/// least one page long.
pub(super) fn with_timestamp(head: &[u8], unix_ms: u64) -> Bytes {
    let mut head = head.to_vec();
    let stamp = [TIME_MAGIC, unix_ms.to_be_bytes()].concat();
    head[TIME_OFFSET..TIME_OFFSET + stamp.len()].copy_from_slice(&stamp);
    head.into()
}

/// Returns the time recorded in a snapshot, or else the file's modification time.
pub(super) fn timestamp_of(file: &dyn File) -> Option<Timestamp> {
    let mut stamp = [[0; 8]; 2];
    file.read_exact_at(stamp.as_flattened_mut(), TIME_OFFSET as u64).ok()?;
    match stamp {
        [TIME_MAGIC, ms] => Some(Timestamp { unix_ms: u64::from_be_bytes(ms), is_recorded: true }),
        _ => Some(Timestamp { unix_ms: file.modified_unix_ms()?, is_recorded: false }),
    }
}
