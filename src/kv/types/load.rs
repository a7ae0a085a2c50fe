//! A backup split into chunks that fit into log entries, for restoring a keyspace in a running
//! cluster.

use super::{LeaseId, Revision};
use bytes::Bytes;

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
    /// Returns the approximate size of this version in a log entry or in the store.
    pub fn cost_bytes(&self) -> usize {
        64 + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}
