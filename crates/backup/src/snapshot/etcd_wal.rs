//! Scans etcd's WAL, without replaying it. Each record is preceded by an 8-byte length field:
//!
//! ```text
//! length (7 bytes, little endian), padding (1)  │  type  CRC-32C over all data so far  data  │  padding
//! ```

use super::rows;
use crate::restore::RestoreError;
use bytes::Bytes;
use prost::Message;
use quorate_engine::io::{Disk, OpenMode};
use quorate_kv::types::{Member, StorageError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const METADATA: i64 = 1;

const ENTRY: i64 = 2;

const CRC: i64 = 4;

/// `walpb.Record`.
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// `etcdserverpb.Metadata`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(uint64, tag = "2")]
    pub cluster: u64,
}

/// `raftpb.Entry`.
#[derive(Clone, PartialEq, Message)]
struct Entry {
    /// The entry type. 0 is a normal entry, and 1 is a membership change.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// `raftpb.ConfChange`. Its context holds the added member as JSON.
#[derive(Clone, PartialEq, Message)]
struct ConfChange {
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}

/// `etcdserverpb.Request`, of the v2 API. etcd stores member attributes and the cluster version
/// under `/0/`.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(bytes = "bytes", tag = "2")]
    v2_method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    v2_path: Bytes,
}

/// The fields of `etcdserverpb.InternalRaftRequest` that hold read-only requests.
#[derive(Clone, PartialEq, Message)]
struct ReadRequest {
    #[prost(message, optional, tag = "10")]
    alarm: Option<AlarmRequest>,
    #[prost(bytes = "bytes", optional, tag = "1012")]
    authenticate: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1102")]
    get_user: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1106")]
    list_users: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1107")]
    list_roles: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1202")]
    get_role: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct AlarmRequest {
    /// 0 (GET) only lists the alarms.
    #[prost(int32, tag = "1")]
    action: i32,
}

impl Entry {
    /// Returns whether the entry may change a key, lease, user, alarm or the membership. At every
    /// start, etcd 3.4 writes entries that change none of these things. Its database does not
    /// record them as applied, so they must not be mistaken for writes that the database lacks.
    fn may_change_state(&self) -> bool {
        if self.kind != 0 {
            // This is a membership change. The entry at index 1 does not count as a change: it adds
            // the first member, which is in the database from the start.
            return self.index > 1;
        }

        let is_housekeeping = Request::decode(self.data.clone()).is_ok_and(|request| {
            matches!(&request.v2_method[..], b"QGET" | b"SYNC")
                || &request.v2_method[..] == b"PUT" && request.v2_path.starts_with(b"/0/")
        });
        let is_read = ReadRequest::decode(self.data.clone()).is_ok_and(|request| {
            let reads = [
                request.authenticate,
                request.get_user,
                request.list_users,
                request.list_roles,
                request.get_role,
            ];
            request.alarm.is_some_and(|alarm| alarm.action == 0)
                || reads.iter().any(Option::is_some)
        });

        !(self.data.is_empty() || is_housekeeping || is_read)
    }
}

/// A summary of etcd's WAL.
#[derive(Debug, Default)]
pub(super) struct WalSummary {
    pub metadata: Option<Metadata>,
    /// Index of the last entry.
    pub last: u64,
    /// Term of the last entry.
    pub term: u64,
    /// Index of the last entry that may have changed a key, lease, user, alarm or the membership.
    pub last_change: u64,
    /// The members added by entries in the WAL.
    pub members: Vec<Member>,
}

pub(super) fn scan_wal(disk: &Arc<dyn Disk>, wal_dir: &Path) -> Result<WalSummary, RestoreError> {
    let mut log = WalSummary::default();
    let mut crc = 0;

    for path in segments(&**disk, wal_dir)? {
        let file = disk.open(&path, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let bytes = Bytes::from(bytes);

        // etcd preallocates its segments, so a length of zero marks the end of the records.
        let mut at = 0;
        while let Some(head) = bytes[at..].first_chunk::<8>().filter(|head| **head != [0; 8]) {
            let damaged =
                || StorageError::corrupt(&path, at as u64, "a WAL record", "invalid data");

            let length = u64::from_le_bytes(*head);
            // If the highest bit is set, the top byte holds the padding length.
            let padding = if length >> 63 == 1 { ((length >> 56) & 7) as usize } else { 0 };
            let start = at + 8;
            let end =
                usize::try_from(length & ((1 << 56) - 1)).ok().and_then(|l| start.checked_add(l));
            let end = end.filter(|end| *end <= bytes.len()).ok_or_else(damaged)?;
            let record = Record::decode(bytes.slice(start..end)).map_err(|_| damaged())?;

            if record.kind == CRC {
                // The CRC runs across all WAL files. Each file starts with a CRC record that holds
                // the value reached at the end of the previous file.
                crc = record.crc;
            } else {
                crc = crc32c::crc32c_append(crc, &record.data);
                if crc != record.crc {
                    return Err(damaged().into());
                }
            }

            match record.kind {
                METADATA => log.metadata = Metadata::decode(record.data).ok(),
                ENTRY => {
                    let entry = Entry::decode(record.data).map_err(|_| damaged())?;
                    log.last = entry.index;
                    log.term = entry.term;
                    log.last_change = if entry.may_change_state() {
                        entry.index
                    } else {
                        // This entry changes nothing, but it replaces any entries read earlier with
                        // the same or a higher index. So the last change is before this index.
                        log.last_change.min(entry.index.saturating_sub(1))
                    };

                    if entry.kind == 1 {
                        let change = ConfChange::decode(entry.data).map_err(|_| damaged())?;
                        log.members.extend(rows::to_member(&change.context));
                    }
                }
                _ => {}
            }

            at = (end + padding).min(bytes.len());
        }
    }
    Ok(log)
}

/// Returns the paths of etcd's WAL segments in `dir`, oldest first. They are named
/// `SEQUENCE-INDEX.wal`, a pattern that Quorate's files never match.
pub(super) fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let is_number = |text: &str| text.len() == 16 && u64::from_str_radix(text, 16).is_ok();
    let is_segment = |name: &String| {
        let numbers = name.strip_suffix(".wal").and_then(|stem| stem.split_once('-'));
        numbers.is_some_and(|(sequence, index)| is_number(sequence) && is_number(index))
    };

    let names = if disk.exists(dir)? { disk.list(dir)? } else { Vec::new() };
    Ok(names.into_iter().filter(is_segment).map(|name| dir.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_that_are_known_to_change_nothing_may_be_unapplied() {
        let changes = |kind, index, data: Vec<u8>| {
            Entry { kind, term: 1, index, data: data.into() }.may_change_state()
        };
        let v2 = |method: &'static str, path: &'static str| {
            Request { v2_method: method.into(), v2_path: path.into() }.encode_to_vec()
        };
        let alarm = |action| {
            ReadRequest { alarm: Some(AlarmRequest { action }), ..ReadRequest::default() }
                .encode_to_vec()
        };
        for data in [Vec::new(), v2("PUT", "/0/members/1/attributes"), v2("QGET", ""), alarm(0)] {
            assert!(!changes(0, 5, data));
        }
        let put = b"\x22\x06\x0a\x01k\x12\x01v".to_vec();
        for data in [put, v2("PUT", "/1/key"), alarm(1), vec![0xff]] {
            assert!(changes(0, 5, data));
        }
        assert!(!changes(1, 1, Vec::new()) && changes(1, 5, Vec::new()));
    }
}
