//! What a backup holds, cut into pieces that fit into a log: how a keyspace is filled in a cluster that runs.

use super::ids::{LeaseId, Revision};
use bytes::Bytes;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Piece {
    /// From 0, without gaps. One that comes again changes nothing.
    pub number: u64,
    /// In the order of revisions, over all pieces.
    pub versions: Vec<Version>,
    /// Each with its seconds to live, which begin when the keyspace is served.
    pub leases: Vec<(LeaseId, i64)>,
    /// Of the last piece.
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
    /// `None` where the key was deleted.
    pub value: Option<Bytes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct End {
    /// Below 0 if there never was a compaction.
    pub compact_revision: i64,
    /// Left out after the newest revision, which then counts as compacted: etcdutl's `--bump-revision`.
    pub skip_revisions: i64,
    /// Users and roles, as `AuthState::rows` gives them.
    pub users: Vec<(Bytes, Bytes)>,
}

impl Version {
    /// About what it takes in a log or a store.
    pub fn cost_bytes(&self) -> usize {
        64 + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}
