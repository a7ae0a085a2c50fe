//! Keyspaces and snapshots on simulated disks, for the harnesses and their seeds.

pub use crate::store::{create_store, open_store};
use bytes::Bytes;
use quorate::backup::{Contents, SnapshotWriter};
use quorate::kv::mvcc::{Applied, Keyspace, KeyspaceView, ReadError, complete};
use quorate::kv::types::auth::{AuthCommand, Caller, Permission, PermissionKind};
use quorate::kv::types::command::{CompactRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use quorate::kv::types::{Command, KeyRange, KeyspaceInfo, LeaseId};
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use quorate_engine::{ApplyContext, GroupId, LogIndex, Member, NodeId, Term};
use quorate_storage::btree::Store;
use quorate_storage::types::StorageError;
use std::path::Path;

pub const TERM: Term = Term(1);
pub const NAMED_GROUP: GroupId = GroupId(2);

pub fn write_file(disk: &dyn Disk, path: &Path, contents: &[u8]) {
    disk.create_dir_all(path.parent().expect("an absolute path")).expect("a healthy disk");
    let file = disk.open(path, OpenMode::CreateNew).expect("a new name");
    file.write_at(&[contents], 0).expect("a healthy disk");
}

/// Applies `command` as the next log entry, and runs the reads that it defers.
pub fn apply(
    keyspace: &mut Keyspace,
    caller: Option<&Caller>,
    command: &Command,
) -> Result<Applied, StorageError> {
    let at = ApplyContext { index: LogIndex(keyspace.applied().0.0.saturating_add(1)), term: TERM };
    let mut applied = keyspace.apply_for(caller, command, &at)?;
    if let Ok(reply) = &mut applied.reply
        && let Err(ReadError::Storage(error)) = complete(reply, std::mem::take(&mut applied.late))
    {
        return Err(error);
    }
    Ok(applied)
}

pub fn all_keys() -> KeyRange {
    KeyRange::new(&b"\0"[..], &b"\0"[..])
}

fn put(key: &'static str, value: impl Into<Bytes>, lease: i64) -> Command {
    let (key, value, lease) = (key.into(), value.into(), LeaseId(lease));
    Command::Put(PutRequest { key, value, lease, ..PutRequest::default() })
}

fn delete(range: KeyRange) -> Command {
    Command::DeleteRange(DeleteRangeRequest { range, prev_kv: true })
}

fn compact(revision: i64) -> Command {
    Command::Compact(CompactRequest { revision, physical: false })
}

/// Returns a keyspace with history, a deletion, a compressed value, a lease, a user and a role.
pub fn populated(store: &Store, group: GroupId) -> Keyspace {
    let mut keyspace = Keyspace::open(group, store).expect("an empty keyspace");
    keyspace.enable_compression();
    let (user, role) = (|| "ann".to_string(), || "reader".to_string());
    let permission = Permission { kind: PermissionKind::Read, range: all_keys() };
    for command in [
        Command::LeaseGrant { id: LeaseId(7), ttl_seconds: 60 },
        put("a", "1", 0),
        put("a", "2", 7),
        put("b", "text ".repeat(70), 0),
        put("c", "", 7),
        delete(KeyRange::single("c")),
        compact(3),
        Command::Auth(AuthCommand::UserAdd { user: user(), password_hash: Some("hash".into()) }),
        Command::Auth(AuthCommand::RoleAdd { role: role() }),
        Command::Auth(AuthCommand::RoleGrantPermission { role: role(), permission }),
        Command::Auth(AuthCommand::UserGrantRole { user: user(), role: role() }),
    ] {
        apply(&mut keyspace, None, &command)
            .expect("a healthy disk")
            .reply
            .expect("a valid command");
    }
    keyspace
}

/// Returns a snapshot in etcd's format of the default keyspace `root`, and of `named`.
pub fn snapshot_of(
    root: KeyspaceView,
    named: Option<KeyspaceView>,
) -> Result<Vec<u8>, StorageError> {
    let info = KeyspaceInfo { name: "named".to_string(), ..KeyspaceInfo::default() };
    let peer_urls = vec!["http://127.0.0.1:2380".to_string()];
    let contents = Contents {
        listed: named.iter().map(|_| (NAMED_GROUP, info.clone())).collect(),
        groups: [(GroupId::ROOT, root)]
            .into_iter()
            .chain(named.map(|it| (NAMED_GROUP, it)))
            .collect(),
        members: vec![Member { id: NodeId(1), peer_urls, ..Member::default() }],
        removed: vec![NodeId(2)],
        applied: LogIndex(11),
        term: TERM,
    };
    let disk = MemDisk::new(1);
    SnapshotWriter::new(contents).write_file(&disk, Path::new("/snapshot"))?;
    Ok(disk.contents("/snapshot").expect("the file was written"))
}

/// Returns a snapshot of a `populated` default keyspace, with or without a named one.
pub fn populated_snapshot(has_named: bool) -> Vec<u8> {
    let store = create_store(&MemDisk::new(1));
    let named = has_named.then(|| populated(&store, NAMED_GROUP).view());
    snapshot_of(populated(&store, GroupId::ROOT).view(), named).expect("a healthy disk")
}

/// Reads all of a keyspace, and then overwrites, deletes and compacts it.
pub fn exercise(keyspace: &mut Keyspace) -> Result<(), StorageError> {
    let storage_error = |error: ReadError| match error {
        ReadError::Api(_) => Ok(()),
        ReadError::Storage(error) => Err(error),
    };
    let view = keyspace.view();
    let (oldest, newest) = (view.compact_revision().max(1), view.revision());
    for revision in [oldest, newest] {
        let request = RangeRequest { range: all_keys(), revision, ..RangeRequest::default() };
        view.range(&request).map(drop).or_else(storage_error)?;
        view.hash_kv(revision).map(drop).or_else(storage_error)?;
    }
    if oldest <= newest {
        let feed = view.feed(oldest, newest, 1 << 10, 1 << 20, true, &mut |_| true);
        feed.map(drop).or_else(storage_error)?;
    }
    for lease in view.leases()? {
        view.lease(lease.id, true)?;
        apply(keyspace, None, &Command::LeaseRevoke { ids: vec![lease.id], leader: None })?;
    }
    for command in [put("a", "3", 0), delete(all_keys()), compact(newest)] {
        apply(keyspace, None, &command)?;
    }
    while keyspace.compact_step(3)? {}
    Ok(())
}
