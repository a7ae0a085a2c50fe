//! Verifies and reads a snapshot in etcd's format.

use super::changes::Changes;
use super::manifest::Manifest;
use super::rows::{KeyValueRow, bucket_of};
use super::{manifest, rows};
use crate::bbolt;
use crate::restore::{MissingKeyspace, RestoreError, RestoreSource, Timestamp};
use bytes::Bytes;
use prost::Message;
use quorate_engine::codec::group::decode_group;
use quorate_engine::codec::reader::Reader;
use quorate_engine::io::File;
use quorate_kv::auth::AuthState;
use quorate_kv::codec::audit::{is_valid_row, row_until};
use quorate_kv::mvcc::{Import, ImportedState, Keyspace, LeaseInfo};
use quorate_kv::types::audit::AuditRow;
use quorate_kv::types::load::Version;
use quorate_kv::types::{GroupId, KeyspaceInfo, LeaseId, Revision, StorageError, Term};
use quorate_storage::btree::Store;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// A bbolt file's length is a multiple of this size. So a file that is 32 bytes longer than such a
/// multiple is known to end in a SHA-256 checksum.
const SECTOR_BYTES: u64 = 512;
/// Size of each read when computing the checksum.
const READ_BYTES: usize = 1 << 20;

/// A snapshot from etcd or Quorate, or a copy of an etcd server's `member/snap/db`.
#[derive(Debug)]
pub struct Snapshot {
    pub(super) reader: bbolt::Reader,
    pub(super) file: Arc<dyn File>,
    pub(super) sum: Checksum,
    /// The directory of etcd's WAL, if one is next to the database file. It is not replayed.
    pub(super) etcd_wal: Option<PathBuf>,
    /// The last term in etcd's WAL, if that was read. The database of etcd 3.4 records none.
    pub(super) wal_term: Term,
}

/// A handle for verifying the SHA-256 at the end of a snapshot. The handle can be sent to another
/// thread.
#[derive(Clone, Debug)]
pub struct Checksum {
    file: Arc<dyn File>,
    /// Length of the file without the checksum.
    bytes: u64,
    pub(super) is_present: bool,
}

/// Opens a file that must be a snapshot.
pub fn open_snapshot(file: Arc<dyn File>) -> Result<Snapshot, RestoreError> {
    let path = &file.path().to_path_buf();
    let len = file.len()?;
    let has_sum = len % SECTOR_BYTES == SHA256_OUTPUT_LEN as u64;
    let bytes = if has_sum { len - SHA256_OUTPUT_LEN as u64 } else { len };

    let reader = bbolt::Reader::open(file.clone(), bytes).map_err(|error| match error {
        StorageError::Corrupt { offset: 0, .. } => RestoreError::NoSnapshot { path: path.into() },
        error => damaged(error),
    })?;
    let sum = Checksum { file: file.clone(), bytes, is_present: has_sum };
    let snapshot = Snapshot { reader, file, sum, etcd_wal: None, wal_term: Term::ZERO };

    if !snapshot.reader.buckets().map_err(damaged)?.iter().any(|name| name == "key") {
        return Err(RestoreError::NoSnapshot { path: path.into() });
    }
    Ok(snapshot)
}

pub(super) fn damaged(error: StorageError) -> RestoreError {
    match error {
        StorageError::Corrupt { path, offset, expected, found } => RestoreError::SourceDamaged {
            file: path.display().to_string(),
            offset,
            what: format!("expected {expected}, found {found}"),
        },
        error => RestoreError::Storage(error),
    }
}

impl Checksum {
    /// Returns the checksum stored at the end of the file, without verifying it.
    pub fn stated(&self) -> Result<[u8; SHA256_OUTPUT_LEN], RestoreError> {
        if !self.is_present {
            return Err(RestoreError::NoSum { path: self.file.path().to_path_buf() });
        }

        let mut stated = [0; SHA256_OUTPUT_LEN];
        self.file.read_exact_at(&mut stated, self.bytes)?;
        Ok(stated)
    }

    pub fn check(&self) -> Result<(), RestoreError> {
        let expected = self.stated()?;

        let mut sum = Context::new(&SHA256);
        let mut buffer = vec![0; READ_BYTES];
        let mut at = 0;
        while at < self.bytes {
            let wanted = (self.bytes - at).min(READ_BYTES as u64) as usize;
            self.file.read_exact_at(&mut buffer[..wanted], at)?;
            sum.update(&buffer[..wanted]);
            at += wanted as u64;
        }

        let found = sum.finish();
        if found.as_ref() == expected {
            return Ok(());
        }

        let path = self.file.path().to_path_buf();
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        Err(RestoreError::WrongSum { path, expected: hex(&expected), found: hex(found.as_ref()) })
    }
}

impl Snapshot {
    pub fn sum(&self) -> &Checksum {
        &self.sum
    }

    /// Builds the error for invalid data in `bucket`.
    pub(super) fn invalid_data(&self, bucket: &str, expected: &str) -> RestoreError {
        RestoreError::SourceDamaged {
            file: self.file.path().display().to_string(),
            offset: 0,
            what: format!("bucket {bucket}: expected {expected}, found invalid data"),
        }
    }

    pub(super) fn rows(&self, bucket: &str) -> Result<BTreeMap<Bytes, Bytes>, RestoreError> {
        let mut rows = BTreeMap::new();
        let mut cursor = self.reader.bucket(bucket.as_bytes()).map_err(damaged)?;
        while let Some((key, value)) = cursor.next_entry().map_err(damaged)? {
            rows.insert(key, value);
        }
        Ok(rows)
    }

    /// Returns the IDs of all groups that have a history in this snapshot, in ascending order.
    pub(super) fn groups(&self) -> Result<Vec<GroupId>, RestoreError> {
        let mut groups = vec![GroupId::ROOT];
        for name in self.reader.buckets().map_err(damaged)? {
            let number = name.strip_prefix(b"group-").and_then(|name| name.strip_suffix(b"/key"));
            let number = number.and_then(|number| std::str::from_utf8(number).ok()?.parse().ok());
            groups.extend(number.map(GroupId).filter(|group| *group > GroupId::ROOT));
        }
        groups.sort_unstable();
        Ok(groups)
    }

    /// Returns the scheduled or finished compact revision, whichever the key `name` holds in the
    /// `meta` bucket. Returns −1 if the key is absent.
    fn compacted(&self, meta: &BTreeMap<Bytes, Bytes>, name: &[u8]) -> Result<i64, RestoreError> {
        let Some(value) = meta.get(name) else { return Ok(-1) };
        let revision =
            rows::to_revision(value).ok_or_else(|| self.invalid_data("meta", "a revision"))?;
        Ok(revision.0)
    }

    /// Returns the latest revision in the default keyspace's history.
    pub fn revision(&self) -> Result<i64, RestoreError> {
        let last = self.reader.last(b"key").map_err(damaged)?;
        let revision = last.and_then(|(key, _)| rows::to_revision(&key));
        Ok(revision.map_or(1, |(main, ..)| main))
    }

    /// Returns the compact revision, and whether that compaction still has versions to remove.
    pub fn compaction(&self, group: GroupId) -> Result<(i64, bool), RestoreError> {
        let meta = self.rows(&bucket_of(group, "meta"))?;
        let finished = self.compacted(&meta, rows::FINISHED_COMPACT)?;
        let scheduled = self.compacted(&meta, rows::SCHEDULED_COMPACT)?;
        Ok((scheduled.max(finished), finished < scheduled))
    }

    pub(super) fn users(&self, group: GroupId) -> Result<AuthState, RestoreError> {
        let rows = |name: &str| self.rows(&bucket_of(group, name));
        let values = |name: &str| rows(name).map(|rows| rows.into_values().collect());
        let auth = rows::to_auth(&rows("auth")?, values("authUsers")?, values("authRoles")?);
        auth.ok_or_else(|| self.invalid_data("auth", "users and roles"))
    }

    pub(super) fn leases(&self, group: GroupId) -> Result<Vec<LeaseInfo>, RestoreError> {
        let lease = |row| rows::to_lease(row).ok_or_else(|| self.invalid_data("lease", "a lease"));
        self.rows(&bucket_of(group, "lease"))?.into_values().map(lease).collect()
    }

    /// Returns the rows of a keyspace's audit, as a restore to `revision` keeps them.
    pub fn audit(&self, group: GroupId, revision: i64) -> Result<AuditRows<'_>, RestoreError> {
        let bucket = bucket_of(group, rows::AUDIT_BUCKET);
        let mut cursor = self.reader.bucket(bucket.as_bytes()).map_err(damaged)?;

        let rows = std::iter::from_fn(move || cursor.next_entry().map_err(damaged).transpose());
        Ok(Box::new(rows.filter_map(move |row| match row {
            Ok(row) if is_valid_row(&row) => row_until(row, revision).map(Ok),
            Ok(_) => Some(Err(self.invalid_data(&bucket, "an audit record"))),
            Err(error) => Some(Err(error)),
        })))
    }

    /// Imports the keyspace `group` from the snapshot into `store`, then applies the changes in
    /// `after`. Such changes exist only for the default keyspace, so for any other `group`, `after`
    /// must be empty.
    fn import(
        &self,
        group: GroupId,
        store: &Store,
        after: LaterChanges<'_>,
    ) -> Result<Keyspace, RestoreError> {
        let bucket = |name: &str| bucket_of(group, name);
        let (compact_revision, compaction_pending) = self.compaction(group)?;
        let mut import = Import::new(store, group, compact_revision);

        // The compact revision can exceed the revision of the newest key version: before 3.4.34 and
        // 3.5.16, etcd's compaction also removed that version if it was a tombstone.
        let mut revision = self.history(&bucket("key"), &mut import)?.max(compact_revision);

        let mut new_leases = Vec::new();
        let mut alive = None;
        for changes in after {
            let changes = changes?;
            for change in changes.changes {
                if change.revision <= revision {
                    continue;
                }
                if change.revision != revision + 1 {
                    return Err(
                        self.invalid_data("key", "consecutive revisions after the snapshot")
                    );
                }
                for (key, value) in change.versions {
                    import.push(&(&self.version("key", &key, value)?).into())?;
                }
                revision = change.revision;
            }
            new_leases.extend(changes.leases);
            alive = Some(changes.alive);
        }

        for row in self.audit(group, revision)? {
            import.push_audit(row?)?;
        }

        let mut leases = self.leases(group)?;
        let mut known: BTreeSet<LeaseId> = leases.iter().map(|lease| lease.id).collect();
        for (id, ttl_seconds) in new_leases {
            if known.insert(id) {
                leases.push(LeaseInfo { id, ttl_seconds, ..LeaseInfo::default() });
            }
        }
        let alive = alive.map_or_else(|| known.clone(), |alive| alive.into_iter().collect());

        let alarms = self.rows(&bucket("alarm"))?.into_keys().filter_map(rows::to_alarm);
        let state = ImportedState {
            revision,
            compaction_pending,
            ended_leases: known.difference(&alive).copied().collect(),
            leases,
            alarms: alarms.collect(),
            auth: self.users(group)?,
        };
        Ok(import.finish(state)?)
    }

    /// Adds all versions in `bucket` to `import`, and returns the latest revision.
    fn history(&self, bucket: &str, import: &mut Import) -> Result<i64, RestoreError> {
        let mut cursor = self.reader.bucket(bucket.as_bytes()).map_err(damaged)?;
        let mut newest = 1;
        while let Some((key, value)) = cursor.next_entry().map_err(damaged)? {
            let version = self.version(bucket, &key, value)?;
            import.push(&(&version).into())?;
            newest = version.revision.main;
        }
        Ok(newest)
    }

    /// Decodes and validates one entry of a `key` bucket.
    pub(super) fn version(
        &self,
        bucket: &str,
        key: &[u8],
        value: Bytes,
    ) -> Result<Version, RestoreError> {
        let found = rows::to_revision(key).zip(KeyValueRow::decode(value).ok());
        let Some(((main, sub, is_tombstone), row)) = found else {
            return Err(self.invalid_data(bucket, "a key-value record"));
        };

        let version = Version {
            revision: Revision::new(main, sub),
            create: row.create_revision,
            version: row.version,
            lease: LeaseId(row.lease),
            key: row.key,
            value: (!is_tombstone).then_some(row.value),
        };
        if !version.is_consistent() {
            return Err(self.invalid_data(bucket, "a valid version, create revision and lease"));
        }
        Ok(version)
    }
}

impl RestoreSource for Snapshot {
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError> {
        let nothing = || Box::new(std::iter::empty());
        self.groups()?.into_iter().map(|group| self.import(group, store, nothing())).collect()
    }

    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        let mut listed = BTreeMap::new();
        for group in self.groups()? {
            let bucket = bucket_of(group, "meta");
            if let Some(row) = self.rows(&bucket)?.get(rows::KEYSPACE) {
                let info = decode_group(&mut Reader::new(row));
                listed.insert(group, info.map_err(|error| self.invalid_data(&bucket, error.what))?);
            }
        }
        Ok(listed)
    }

    fn replicas(&self) -> Result<BTreeMap<GroupId, u64>, RestoreError> {
        Ok(self.manifest()?.replicas())
    }

    fn missing(&self) -> Result<Vec<MissingKeyspace>, RestoreError> {
        Ok(self.manifest()?.missing())
    }

    fn timestamp(&self) -> Option<Timestamp> {
        manifest::timestamp_of(&*self.file)
    }

    fn warnings(&self) -> Result<Vec<String>, RestoreError> {
        let manifest = self.manifest()?;
        let mut warnings = manifest.warnings();
        warnings.extend(self.etcd_wal.as_ref().map(|dir| {
            format!(
                "etcd's WAL in {} is not replayed by this command. If etcd crashed, its last \
                 writes may be missing. To include them, start etcd on the data directory, stop \
                 etcd with SIGTERM, and run this command again",
                dir.display()
            )
        }));

        // Warn if an earlier Quorate release wrote this snapshot. Detect that by ruling out the
        // other writers. etcd would have recorded its cluster version. This release would have
        // recorded the time or, in a snapshot of a single keyspace, a manifest.
        let has_time = self.timestamp().is_some_and(|time| time.is_recorded);
        if self.sum.is_present
            && !has_time
            && manifest.is_empty()
            && self.rows("cluster")?.is_empty()
        {
            warnings.push(
                "this snapshot may lack keyspaces: it was written by an earlier release of \
                 Quorate, which saved only the keyspaces on one member and left out those placed \
                 on other members. Restore each missing keyspace from its own backup"
                    .to_string(),
            );
        }
        Ok(warnings)
    }

    fn term(&self) -> Result<Term, RestoreError> {
        let stored = self.rows("meta")?.get(rows::TERM).and_then(|term| term[..].try_into().ok());
        Ok(Term(stored.map_or(0, u64::from_be_bytes)).max(self.wal_term))
    }
}

pub type AuditRows<'a> = Box<dyn Iterator<Item = Result<AuditRow, RestoreError>> + 'a>;

/// An iterator over the batches of changes that were made after a snapshot. Batches are read one at
/// a time, because together they may be far larger than memory.
pub type LaterChanges<'a> = Box<dyn Iterator<Item = Result<Changes, RestoreError>> + 'a>;

/// A snapshot plus later changes, which restores to the revision of the last change.
pub struct Series<'a> {
    pub base: Snapshot,
    pub after: LaterChanges<'a>,
}

impl RestoreSource for Series<'_> {
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError> {
        let after = std::mem::replace(&mut self.after, Box::new(std::iter::empty()));
        Ok(vec![self.base.import(GroupId::ROOT, store, after)?])
    }

    fn term(&self) -> Result<Term, RestoreError> {
        self.base.term()
    }
}

impl Snapshot {
    pub(super) fn manifest(&self) -> Result<Manifest, RestoreError> {
        let entries = self.rows(manifest::BUCKET)?.into_iter().map(|(key, value)| {
            manifest::decode(&key, value)
                .ok_or_else(|| self.invalid_data(manifest::BUCKET, "keyspace metadata"))
        });
        entries.collect::<Result<_, _>>().map(Manifest)
    }
}
