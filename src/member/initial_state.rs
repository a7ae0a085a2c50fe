//! A fingerprint (hash) of the initial state, which is the data that a member has before it applies
//! any Raft log entry.
//!
//! Raft assumes that all initial members start from the same state, but never checks this. If
//! members were restored from different snapshots, or one was bootstrapped empty, they would apply
//! the same entries to different data. So each member computes a fingerprint at its first start and
//! presents it in the peer handshake, which refuses a peer with a different fingerprint.
//!
//! The fingerprint covers logical content only, not the member, the machine or the file's layout.
//! It is kept in the file `member/initial-state`. That file also holds a hash of the data
//! directory's random ID (`DirectoryMark`), so that a file left by an earlier member in the same
//! directory is ignored.
//!
//! A member that joins inherits the cluster's fingerprint. A member that has already applied
//! entries without computing a fingerprint has none, and all peers accept it.

use quorate_engine::boot::marker_file::MarkerFile;
use quorate_engine::io::Disk;
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::transport::handshake::Fingerprint;
use quorate_kv::Applier;
use quorate_kv::mvcc::{KeyspaceView, ReadError};
use quorate_kv::types::{GroupId, Incarnation, StorageError};
use sha1::{Digest, Sha1};
use std::path::Path;

const FILE: &str = "member/initial-state";
/// The fingerprint of a cluster that was bootstrapped without data.
pub(crate) const EMPTY: Fingerprint = Fingerprint(0x599e_7376_5ff9_2ec1);

/// Returns the fingerprint (hash) of the data that this member started from, as recorded in the
/// data directory. If none is recorded and no entry has been applied yet, computes one from the
/// whole store and records it.
pub(super) fn load_or_compute(
    disk: &dyn Disk,
    data_dir: &Path,
    applier: &Applier,
) -> Result<Option<Fingerprint>, StorageError> {
    let incarnation = applier.store().identity().incarnation;
    let content = MarkerFile::new(data_dir.join(FILE), incarnation).read(disk)?;
    let recorded = content.as_deref().and_then(Fingerprint::parse);
    if recorded.is_some() {
        return Ok(recorded);
    }
    let computed = compute(applier)?;
    if let Some(fingerprint) = computed {
        record(disk, data_dir, incarnation, fingerprint)?;
    }
    Ok(computed)
}

/// Writes the fingerprint of the member's initial state to the data directory. The file also holds
/// a hash of `incarnation`, the directory's random ID. If the directory is reused for a new member,
/// that ID changes, and the new member ignores the file.
pub fn record(
    disk: &dyn Disk,
    data_dir: &Path,
    incarnation: Incarnation,
    fingerprint: Fingerprint,
) -> Result<(), StorageError> {
    disk.create_dir_all(&data_dir.join("member"))?;
    MarkerFile::new(data_dir.join(FILE), incarnation).write(disk, &fingerprint.to_string())
}

fn compute(applier: &Applier) -> Result<Option<Fingerprint>, StorageError> {
    let root = applier.root();
    let groups = || [GroupId::ROOT].into_iter().chain(root.catalogue.groups.keys().copied());
    let is_initial = |group| applier.meta(group).is_some_and(|meta| meta.applied == BOOT_INDEX);
    // There is no fingerprint if the member has no peer to compare with, or if it has applied
    // entries and so no longer holds its initial state.
    if root.members.len() < 2 || !groups().all(is_initial) {
        return Ok(None);
    }

    let mut hash = Hash(Sha1::new());
    for group in groups() {
        hash.number(group.0);
        if let Some(listed) = root.catalogue.groups.get(&group) {
            hash.bytes(listed.keyspace.name.as_bytes());
            hash.number(listed.keyspace.quota_bytes);
        }
        // Include the running state hash, which replicas compare to detect corruption. Members with
        // equal keys can have different state hashes, because a restore from a store file keeps the
        // hash and a restore from a snapshot does not. Such members must not form a cluster,
        // because they would later raise a CORRUPT alarm.
        hash.number(applier.state_hash(group).map_or(0, |(_, running)| running));
        hash.keyspace(&applier.view(group).expect("the group has a meta"))?;
    }

    let head = hash.0.finalize()[..8].try_into().expect("SHA-1 has 20 bytes");
    Ok(Some(Fingerprint(u64::from_le_bytes(head))))
}

/// The hasher that computes the initial state's fingerprint. Its input format must never change,
/// because members of different releases compare fingerprints.
struct Hash(Sha1);

impl Hash {
    fn number(&mut self, number: u64) {
        self.0.update(number.to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.update(bytes);
    }

    fn keyspace(&mut self, view: &KeyspaceView) -> Result<(), StorageError> {
        self.number(view.revision() as u64);
        self.number(view.compact_revision() as u64);
        self.number(match view.hash_kv(0) {
            Ok(history) => history.hash.into(),
            Err(ReadError::Storage(error)) => return Err(error),
            Err(ReadError::Api(error)) => {
                unreachable!("the newest revision is readable: {error:?}")
            }
        });

        let leases = view.leases()?;
        self.number(leases.len() as u64);
        for lease in leases {
            self.number(lease.id.0 as u64);
            self.number(lease.ttl_seconds as u64);
        }

        let alarms = view.alarms(None);
        self.number(alarms.len() as u64);
        for (member, _) in alarms {
            self.number(member.0);
        }

        for (key, value) in view.auth().rows() {
            self.bytes(&key);
            self.bytes(&value);
        }

        if view.awaits_skip() {
            self.bytes(b"awaits a skip");
        }
        Ok(())
    }
}
