//! Decides how a restored keyspace skips the revisions that writes after its backup may have used.
//!
//! All members of the new cluster must reach the same result, although they are restored separately.

use super::RestoreConfig;
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::skipped::skip_target;
use quorate_kv::types::{KeyspaceInfo, Phase, StorageError};
use quorate_raft::probes::probe;
use quorate_raft::types::prng::Prng;

/// Skips revisions of a keyspace, or leaves that to the running cluster. `info` is `None` for the default
/// keyspace, and `version` is the newest cluster version whose formats may be written.
pub(super) fn skip_lost_revisions(
    keyspace: &mut Keyspace,
    info: Option<&KeyspaceInfo>,
    version: ClusterVersion,
    config: &RestoreConfig,
) -> Result<(), StorageError> {
    let is_loading = info.is_some_and(|info| info.phase == Phase::Loading);
    let has_own_revisions = keyspace.has_own_revisions() && !is_loading;
    let is_held = version < ClusterVersion::V6;
    if is_held {
        keyspace.compact_skipped();
    }

    match config.skip_revisions {
        Some(count) if count > 0 => {
            probe("restore/revisions-skipped");
            keyspace.skip_revisions(count)
        }
        Some(_) if !keyspace.awaits_skip() => Ok(()),
        _ if !has_own_revisions => Ok(()),
        _ if is_held => keyspace.skip_revisions(held_count(keyspace.revision(), config)),
        _ => keyspace.await_skip(),
    }
}

/// Returns how many revisions to skip if no log command can carry a target. Several members must derive
/// it from what they share, so it changes only with the cluster ID and the revision.
fn held_count(revision: i64, config: &RestoreConfig) -> i64 {
    let target = if config.members.len() == 1 {
        skip_target(revision, config.wall_ms, config.incarnation.0)
    } else {
        let random = Prng::stream(config.cluster.0, &revision.to_string()).next_u64();
        skip_target(revision, 0, random)
    };
    target - revision
}
