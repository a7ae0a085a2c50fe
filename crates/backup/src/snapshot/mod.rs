//! Backups: writes and restores snapshot files that are compatible with etcd's tools and servers.
//!
//! ```text
//! KeyspaceView ─► Entries ─► SnapshotWriter ─► bytes ─► Maintenance.Snapshot, a file
//!                               bbolt                        │
//! member::restore ◄─ Import ◄─ Snapshot ◄────────────────────┘  or a snapshot from etcd
//! ```
//!
//! A snapshot is a bbolt file with etcd's buckets, followed by the SHA-256 of that file:
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision | `mvccpb.KeyValue`; `mvcc::HistoryRead` encodes key and value |
//! | `lease` | id (8, big endian) | `leasepb.Lease` |
//! | `auth`, `authUsers`, `authRoles` | setting, user, role | number, `authpb.User`, `authpb.Role` |
//! | `alarm` | `AlarmMember` | empty |
//! | `members`, `members_removed` | id in hexadecimal | the member as JSON; `removed` |
//! | `meta` | `consistent_index`, `term`, `confState`, `scheduledCompactRev`, `finishedCompactRev` | |
//! | `quorate_audit` | see `quorate_kv::codec::audit` | times, authors and events; omitted if it is empty |
//!
//! A continuous backup is a snapshot plus the changes after it (`changes`).
//!
//! Each named keyspace has its own set of these buckets, called `group-<id>/key` and so on. etcd's
//! tools include them in their counts, and its servers ignore them. The bucket `quorate_keyspaces`
//! (`manifest`) holds the replica counts and lists the keyspaces that the file lacks.
//!
//! `storageVersion` and `clusterVersion` are omitted, so that any etcd server from 3.4 on accepts
//! the file and records its own version in it.

mod changes;
mod chunks;
mod contents;
mod directory;
mod entries;
mod etcd_wal;
mod image;
mod manifest;
mod reader;
mod replay;
mod restore;
mod rows;
mod skipping;
mod source;
mod status;
mod summary;
mod writer;

pub use crate::restore::{MissingKeyspace, Timestamp, WalSource};
pub use changes::{Change, Changes};
pub use chunks::LoadChunks;
pub use contents::Contents;
pub use directory::EtcdDirectory;
pub use image::Image;
pub use reader::{AuditRows, Checksum, Series, Snapshot, open_snapshot};
pub use replay::{KeyspaceMeta, Replay, Versions};
pub use restore::{BackgroundHash, RestoreOptions, RestoreReport, restore_file, restore_source};
pub use rows::revision_key;
pub use skipping::ChunkSkipper;
pub use source::{Source, open, open_with};
pub use status::Status;
pub use summary::KeyspaceSummary;
pub use writer::{Progress, SnapshotHasher, SnapshotWriter};
