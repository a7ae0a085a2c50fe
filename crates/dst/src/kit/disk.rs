//! Inspects what a member has made durable.

use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::types::{GroupId, LogIndex};
use quorate_storage::btree::Store;

/// Returns whether the store's two newest checkpoints both include `group`'s entry at `index`. Both
/// are checked, because a restarted member could recover from either checkpoint.
pub fn is_checkpointed(store: &Store, group: GroupId, index: LogIndex) -> bool {
    [store.group_metas(), store.older_group_metas()].iter().all(|metas| {
        let meta = metas.get(&group).map(|bytes| GroupMeta::decode(bytes, store.path()));
        matches!(meta, Some(Ok(meta)) if meta.applied >= index)
    })
}
