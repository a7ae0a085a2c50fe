//! Backup format 2: the object names, and the protobuf messages that the objects contain.
//!
//! docs/internals/formats.md describes the format. Field numbers are persisted and must not change.

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::{Message, Oneof};
use quorate_engine::io::yield_now;
use quorate_etcd_api::proto::mvccpb::{Event, KeyValue};
use quorate_etcd_api::proto::quorate::{AuditEvent, RevisionOrigin};
use std::collections::BTreeMap;
use std::io::Write as _;

pub use quorate_etcd_api::follower::DEFAULT;
pub use quorate_etcd_api::follower::source::Users;

pub const FORMAT: u32 = 2;
/// The time of the horizon marker in a history that is being deleted. It is the largest time that
/// an object name can hold.
pub const ALL_EXPIRED: u64 = (1 << 62) - 1;
const COMPRESSION_STEP_BYTES: usize = 128 << 10;

/// The records that one backup process made during a span of time.
#[derive(Clone, PartialEq, Message)]
pub struct Segment {
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The object's own file name, so that a renamed or swapped object is detected.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The backup's full state before the first record, from which a reader can start to replay.
    /// Only some segments have one.
    #[prost(message, optional, tag = "3")]
    pub checkpoint: Option<State>,
    /// The records, sorted by time.
    #[prost(message, repeated, tag = "4")]
    pub records: Vec<Record>,
}

/// An object that a backup process writes periodically while the cluster has no changes. It records
/// that the process's newest segment was still up to date at the time `until_ms`.
#[derive(Clone, PartialEq, Message)]
pub struct Heartbeat {
    /// Sequence number of the segment that this heartbeat extends, which is the newest one that the
    /// backup process had written.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(uint64, tag = "2")]
    pub until_ms: u64,
}

/// The backup's view of the cluster at one moment: each keyspace's settings, revision, leases,
/// users and base snapshot. It does not hold the keys and values.
#[derive(Clone, PartialEq, Message)]
pub struct State {
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub keyspaces: BTreeMap<u64, KeyspaceState>,
    /// For each member, a hash of its data directory's random ID. If none of these hashes matches
    /// the server's, the cluster was re-created. Empty if the server does not report the hashes.
    #[prost(uint64, repeated, tag = "2")]
    pub members: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct KeyspaceState {
    #[prost(message, required, tag = "1")]
    pub settings: Settings,
    /// The newest base snapshot, or `None` until the first snapshot has been uploaded.
    #[prost(message, optional, tag = "2")]
    pub base: Option<Base>,
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// A checksum of the recorded changes up to `revision`: the wrapping sum of their
    /// `Change::digest` values. It restarts at 0 after a gap in the keyspace's backup.
    #[prost(fixed64, tag = "4")]
    pub digest: u64,
    /// Sequence number of the last segment that may hold a change needed to reach `revision`.
    #[prost(uint64, tag = "5")]
    pub last_sequence: u64,
    #[prost(message, optional, tag = "6")]
    pub anchor: Option<Anchor>,
    /// A recent put, with the value replaced by its checksum. After a reconnect, if HashKV results
    /// cannot be compared, the backup looks for this put on the server instead. If the server lacks
    /// it, the cluster was re-created or restored.
    #[prost(message, optional, tag = "7")]
    pub witness: Option<KeyValue>,
    #[prost(message, required, tag = "8")]
    pub users: Users,
    /// TTL in seconds, by lease ID.
    #[prost(btree_map = "int64, int64", tag = "9")]
    pub leases: BTreeMap<i64, i64>,
    /// Set while the backup of this keyspace is not known to be up to date.
    #[prost(message, optional, tag = "10")]
    pub stall: Option<Stall>,
    /// The audit events that the base snapshot may lack, and in any case the newest one.
    #[prost(message, repeated, tag = "11")]
    pub events: Vec<AuditEvent>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Settings {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint64, tag = "2")]
    pub quota_bytes: u64,
    /// A `KeyspacePhase`.
    #[prost(int32, tag = "3")]
    pub phase: i32,
    /// The keyspace's limits, in the order of `kv::types::keyspace::Limit`.
    #[prost(uint64, repeated, tag = "4")]
    pub limits: Vec<u64>,
    /// Replication factor. 0 means a replica on every member.
    #[prost(uint64, tag = "5")]
    pub replicas: u64,
}

/// Identifies a base snapshot of one keyspace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Base {
    /// Sequence number of the first segment that a restore from this snapshot must read. Earlier
    /// segments hold no change that is newer than the snapshot.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
    /// Random ID of the chain (unbroken sequence of revisions) that this snapshot belongs to. A
    /// restore applies a change to the snapshot only if the change has the same chain ID. After a
    /// gap, the backup picks a new ID.
    #[prost(fixed64, tag = "4")]
    pub chain: u64,
}

/// The server's HashKV result at one revision. A later connection compares it with the server's
/// hash to verify that the server still has the same revisions.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Anchor {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(sint64, tag = "2")]
    pub compact_revision: i64,
    #[prost(fixed32, tag = "3")]
    pub hash: u32,
    /// The backup's own checksum of the recorded changes up to `revision`
    /// (`KeyspaceState::digest`).
    #[prost(fixed64, tag = "4")]
    pub digest: u64,
    /// Whether `hash` is missing, because the server was too large to ask for it.
    #[prost(bool, tag = "5")]
    pub is_unhashed: bool,
    /// A term and an index that etcd's Raft log had reached. Both are 0 for Quorate.
    #[prost(uint64, tag = "6")]
    pub log_term: u64,
    #[prost(uint64, tag = "7")]
    pub log_index: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Stall {
    /// The last time at which the backup of the keyspace was known to be up to date.
    #[prost(uint64, tag = "1")]
    pub since_ms: u64,
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// The end of `Stall::reason` if other keyspaces have data from a later connection, which may have
/// been to a restored cluster. Restores look for this text, so it must not change.
pub(super) const UNMATCHED: &str = " (not compared with the cluster since the backup reconnected)";

#[derive(Clone, PartialEq, Message)]
pub struct Record {
    #[prost(uint64, tag = "1")]
    pub time_ms: u64,
    #[prost(uint64, tag = "2")]
    pub keyspace: u64,
    #[prost(oneof = "Entry", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub entry: Option<Entry>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Entry {
    #[prost(message, tag = "3")]
    Change(Change),
    /// The keyspace was created, or its settings changed.
    #[prost(message, tag = "4")]
    Settings(Settings),
    #[prost(message, tag = "5")]
    Removed(()),
    #[prost(message, boxed, tag = "6")]
    Base(Box<NewBase>),
    #[prost(message, tag = "7")]
    Anchor(Anchor),
    #[prost(message, tag = "8")]
    Users(Users),
    #[prost(message, tag = "9")]
    Leases(Leases),
    #[prost(message, tag = "10")]
    Stalled(Stall),
    #[prost(message, tag = "11")]
    Covered(()),
    #[prost(message, tag = "12")]
    Members(Members),
    #[prost(message, boxed, tag = "13")]
    Event(Box<AuditEvent>),
}

/// The events of one revision.
#[derive(Clone, PartialEq, Message)]
pub struct Change {
    #[prost(fixed64, tag = "1")]
    pub chain: u64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    #[prost(message, repeated, tag = "3")]
    pub events: Vec<Event>,
    /// TTL in seconds, by lease ID, of each lease that first appears in these events.
    #[prost(btree_map = "int64, int64", tag = "4")]
    pub leases: BTreeMap<i64, i64>,
    /// When and by whom the revision was written, if the server has recorded that.
    #[prost(message, optional, boxed, tag = "5")]
    pub origin: Option<Box<RevisionOrigin>>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NewBase {
    #[prost(message, required, tag = "1")]
    pub base: Base,
    /// The newest revision that the backup had recorded when the upload of `base` finished. The
    /// field `digest` below is the checksum of the changes up to this revision
    /// (`KeyspaceState::digest`).
    #[prost(int64, tag = "2")]
    pub revision: i64,
    #[prost(fixed64, tag = "3")]
    pub digest: u64,
    #[prost(message, optional, tag = "4")]
    pub witness: Option<KeyValue>,
    /// The keyspace's revision in the backup just before this record. Revisions up to this one are
    /// restored from the previous base snapshot.
    #[prost(int64, tag = "5")]
    pub previous_revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Leases {
    #[prost(btree_map = "int64, int64", tag = "1")]
    pub granted: BTreeMap<i64, i64>,
    #[prost(int64, repeated, tag = "2")]
    pub ended: Vec<i64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Members {
    #[prost(uint64, repeated, tag = "1")]
    pub fingerprints: Vec<u64>,
}

impl Entry {
    /// Returns whether the entry changes which keyspaces can be restored, or which base snapshot
    /// they are restored from.
    pub fn is_transition(&self) -> bool {
        use Entry::{Base, Covered, Removed, Settings, Stalled};
        matches!(self, Settings(_) | Removed(()) | Base(_) | Stalled(_) | Covered(()))
    }
}

/// Encodes and compresses an object, yielding between steps. The loops that poll the server run on
/// the same task. If they were blocked for too long, their keyspaces would no longer count as up to
/// date in the backup.
pub async fn compress(message: &impl Message) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    for (i, step) in message.encode_to_vec().chunks(COMPRESSION_STEP_BYTES).enumerate() {
        if i > 0 {
            yield_now().await;
        }
        encoder.write_all(step).expect("writing to a Vec cannot fail");
    }
    encoder.finish().expect("writing to a Vec cannot fail").into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The segment's sequence number. One backup process numbers its segments consecutively,
    /// starting after the highest number that the history already has.
    pub sequence: u64,
    pub run: u64,
    pub from_ms: u64,
    pub until_ms: u64,
    pub has_checkpoint: bool,
    /// Whether any record changes which keyspaces can be restored, or from which base snapshot
    /// (`Entry::is_transition`). `timeline` skips the other segments.
    pub has_transitions: bool,
}

/// The parsed file name of a backup object. These names do not match the patterns of backup format
/// 1, so releases that know only format 1 ignore the objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    Segment(SegmentName),
    Base {
        keyspace: u64,
        base: Base,
    },
    Heartbeat {
        run: u64,
    },
    /// An empty object that records the start of the retention period. Objects that are needed only
    /// to restore times before `time_ms` may have been deleted.
    Horizon {
        time_ms: u64,
    },
}

impl Name {
    pub fn parse(file: &str) -> Option<Name> {
        // IDs may use all 64 bits. Sequence numbers, times and revisions must be below 2^62, so
        // that arithmetic on them cannot overflow.
        let id = |text: &str| u64::from_str_radix(text, 16).ok();
        let number = |text: &str| id(text).filter(|number| *number < 1 << 62);

        let name = match file.split('.').collect::<Vec<_>>()[..] {
            [sequence, run, from, until, flags, "changes", "gz"] => Name::Segment(SegmentName {
                sequence: number(sequence)?,
                run: id(run)?,
                from_ms: number(from)?,
                until_ms: number(until)?,
                has_checkpoint: number(flags)? & 1 != 0,
                has_transitions: number(flags)? & 2 != 0,
            }),
            [sequence, keyspace, chain, revision, time, "base", "gz"] => Name::Base {
                keyspace: id(keyspace)?,
                base: Base {
                    sequence: number(sequence)?,
                    revision: number(revision)? as i64,
                    time_ms: number(time)?,
                    chain: id(chain)?,
                },
            },
            [run, "heartbeat", "gz"] => Name::Heartbeat { run: id(run)? },
            [time, "horizon"] => Name::Horizon { time_ms: number(time)? },
            _ => return None,
        };

        // Accept only the spelling that `file` produces, because readers build the name again to
        // fetch the object.
        (name.file() == file).then_some(name)
    }

    pub fn file(&self) -> String {
        match *self {
            Name::Segment(name) => {
                let SegmentName { sequence, run, from_ms, until_ms, .. } = name;
                let flags = u8::from(name.has_checkpoint) | u8::from(name.has_transitions) << 1;
                format!("{sequence:016x}.{run:x}.{from_ms:x}.{until_ms:x}.{flags:x}.changes.gz")
            }
            Name::Base { keyspace, base: Base { sequence, revision, time_ms, chain } } => {
                format!("{sequence:016x}.{keyspace:x}.{chain:x}.{revision:x}.{time_ms:x}.base.gz")
            }
            Name::Heartbeat { run } => format!("{run:x}.heartbeat.gz"),
            Name::Horizon { time_ms } => format!("{time_ms:x}.horizon"),
        }
    }

    /// Returns the full object name, `<history>/<file>`.
    pub fn object_name(&self, history: &str) -> String {
        format!("{history}/{}", self.file())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn compressing_a_large_object_yields_to_the_followers() {
        let large = KeyValue { value: vec![7; 1 << 20].into(), ..KeyValue::default() };
        let (mut future, mut yields) = (std::pin::pin!(compress(&large)), 0);
        let compressed = loop {
            match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(compressed) => break compressed,
                Poll::Pending => yields += 1,
            }
        };
        assert_eq!(yields, 8);
        let mut decoded = Vec::new();
        flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut decoded).unwrap();
        assert_eq!(decoded, large.encode_to_vec());
    }
}
