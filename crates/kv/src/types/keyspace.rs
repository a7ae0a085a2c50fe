//! A keyspace's settings. Each keyspace is one Raft group of the engine.

use super::{ClusterId, GroupId};
use quorate_engine::types::group::LimitId;
use sha1::{Digest, Sha1};

pub use quorate_engine::types::group::{
    GroupInfo as KeyspaceInfo, Limits, LoadId, Phase, ROOT_GROUP_NAME as DEFAULT_KEYSPACE,
    is_group_name as is_keyspace_name,
};

/// A per-keyspace limit other than the storage quota (`member::keyspace_limits`, `kv::compactor`). The
/// order of the variants is part of the disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Maximum number of keys.
    Keys,
    /// Maximum number of leases.
    Leases,
    /// Maximum number of watchers.
    Watchers,
    /// Maximum request rate.
    RequestsPerSecond,
    /// Maximum rate of bytes in writes, responses and watch events.
    BytesPerSecond,
    /// History older than this many milliseconds is compacted. At most one of `HistoryMs` and
    /// `HistoryRevisions` is set, and it overrides the members' auto-compaction flags.
    HistoryMs,
    /// History older than this many revisions is compacted.
    HistoryRevisions,
}

impl From<Limit> for LimitId {
    fn from(limit: Limit) -> LimitId {
        LimitId(limit as u8)
    }
}

/// Returns the cluster ID that a keyspace's clients see. For the default keyspace, this is the
/// cluster's own ID.
pub fn keyspace_id(cluster: ClusterId, group: GroupId) -> ClusterId {
    if group == GroupId::ROOT {
        return cluster;
    }
    let hash =
        Sha1::new().chain_update(cluster.0.to_be_bytes()).chain_update(group.0.to_be_bytes());
    ClusterId(u64::from_be_bytes(hash.finalize()[..8].try_into().expect("SHA-1 has 20 bytes")))
}
