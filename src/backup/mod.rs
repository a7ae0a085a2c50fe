//! Backups: a member's state as a file that etcd's tools and servers take, and back.
//!
//! ```text
//! KeyspaceView ─► Entries ─► SnapshotWriter ─► bytes ─► Maintenance.Snapshot, a file
//!                               bbolt                        │
//! node::restore ◄─ Import ◄─ SnapshotSource ◄────────────────┘  or etcd's own
//! ```
//!
//! A snapshot is a bbolt file with etcd's buckets, and after it the SHA-256 of all of it:
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision | `mvccpb.KeyValue`: `mvcc::HistoryRead` has both |
//! | `lease` | id (8, big endian) | `leasepb.Lease` |
//! | `auth`, `authUsers`, `authRoles` | setting, user, role | number, `authpb.User`, `authpb.Role` |
//! | `alarm` | `AlarmMember` | nothing |
//! | `members`, `members_removed` | id in hexadecimal | the member as JSON; `removed` |
//! | `meta` | `consistent_index`, `term`, `confState`, `scheduledCompactRev`, `finishedCompactRev` | |
//!
//! A continuous backup is a snapshot and what happened after it (`changes`).
//!
//! Further groups have buckets of their own with the same content, `group-<id>/key` and so on: etcd's
//! tools count them and its servers leave them alone. The bucket `quorate_keyspaces` (`manifest`) has the
//! replica counts and names the keyspaces that the file lacks.
//!
//! `storageVersion` and `clusterVersion` are left out: a server of any release from 3.4 on then takes the
//! file for its own and says so in it.

mod changes;
mod contents;
mod directory;
mod image;
mod manifest;
mod pieces;
mod reader;
mod replay;
mod restore;
mod rows;
mod status;
mod summary;
mod writer;

#[cfg(test)]
mod tests;

pub use crate::node::restore::{MissingKeyspace, Timestamp, WalSource};
pub use changes::{Change, Changes};
pub use contents::Contents;
pub use directory::EtcdDirectory;
pub use image::Image;
pub use pieces::Pieces;
pub use reader::{Series, Snapshot, Source, Sum, open, open_with};
pub use replay::{KeyspaceMeta, Replay, Versions};
pub use restore::{BackgroundHash, RestoreOptions, RestoreReport, restore_file, restore_source};
pub use rows::revision_key;
pub use status::Status;
pub use summary::KeyspaceSummary;
pub use writer::{PieceSum, Progress, SnapshotWriter};
