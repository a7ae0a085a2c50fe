//! Inspects what a member has made durable.

use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::io::MemDisk;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{GroupId, LogIndex};
use quorate_storage::btree::{Store, format_of};

pub const WAL_DIR: &str = "/data/member/wal";
pub const STORE: &str = "/data/member/snap/db";
const META_PAGE_BYTES: usize = 4096;

/// Returns whether the store's two newest checkpoints both include `group`'s entry at `index`. Both
/// are checked, because a restarted member could recover from either checkpoint.
pub fn is_checkpointed(store: &Store, group: GroupId, index: LogIndex) -> bool {
    [store.group_metas(), store.older_group_metas()].iter().all(|metas| {
        let meta = metas.get(&group).map(|bytes| GroupMeta::decode(bytes, store.path()));
        matches!(meta, Some(Ok(meta)) if meta.applied >= index)
    })
}

/// Returns the cluster version that each of the store's intact meta pages requires, or nothing
/// if there is no store.
pub fn required_versions(disk: &MemDisk) -> Vec<ClusterVersion> {
    let bytes = disk.contents(STORE).unwrap_or_default();
    let formats = bytes.chunks(META_PAGE_BYTES).take(2).filter_map(format_of);
    formats.map(ClusterVersion::of_store_format).collect()
}
