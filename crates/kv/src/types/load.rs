//! A backup split into chunks that fit into log entries, for restoring a keyspace in a running
//! cluster.

use super::{LeaseId, Revision};
use bytes::Bytes;

/// Upper limit on the key versions in any backup, and on the revisions in a chunk. No real keyspace
/// reaches it. It is far below `i64::MAX`, so later writes cannot overflow a restored counter.
pub(crate) const NUMBER_MAX: i64 = 1 << 61;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadChunk {
    /// The chunk's sequence number, from 0 without gaps. A repeated chunk is ignored.
    pub number: u64,
    /// Key versions, in revision order across all chunks.
    pub versions: Vec<Version>,
    /// Pairs of (lease ID, TTL in seconds). The leases' timers start when the keyspace starts
    /// serving clients.
    pub leases: Vec<(LeaseId, i64)>,
    /// Set only in the last chunk.
    pub end: Option<End>,
}

/// One version of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub revision: Revision,
    pub create: i64,
    pub version: i64,
    pub lease: LeaseId,
    pub key: Bytes,
    /// `None` for a tombstone.
    pub value: Option<Bytes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct End {
    /// The compaction revision, or a negative number if the keyspace was never compacted.
    pub compact_revision: i64,
    /// Number of revisions to skip after the latest one (etcdutl's `--bump-revision`). The history
    /// then counts as compacted up to the new revision.
    pub skip_revisions: i64,
    /// Users and roles, as `AuthState::rows` returns them.
    pub users: Vec<(Bytes, Bytes)>,
}

impl Version {
    /// Returns the version that marks `main` as the revision to which a recovery has skipped.
    pub fn marker(main: i64) -> Version {
        Version {
            revision: Revision::new(main, 0),
            create: main,
            version: 1,
            lease: LeaseId::NONE,
            key: Bytes::new(),
            value: Some(Bytes::new()),
        }
    }

    /// Whether the fields agree with each other. A backup file is untrusted, so every restore
    /// checks this before it stores a version.
    pub fn is_consistent(&self) -> bool {
        // A version with an empty key marks the revision that a recovery has skipped to. Like a
        // tombstone, it is invisible to clients, so no lease can hold it.
        if self.value.is_none() || self.key.is_empty() {
            return self.lease.is_none();
        }
        (1..NUMBER_MAX).contains(&self.version) && (1..=self.revision.main).contains(&self.create)
    }

    /// Returns the approximate size of this version in a log entry or in the store.
    pub fn cost_bytes(&self) -> usize {
        64 + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}
