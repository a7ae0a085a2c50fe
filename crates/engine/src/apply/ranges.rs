//! Reads snapshots whose key ranges can be combined with those of other replicas
//! (`core/repair/range_resync.rs`).

use super::snapshot_steps::Pin;
use crate::multiraft::wire::SnapshotItem;
use crate::types::StorageError;

/// Reads about `bytes_max` of items, skipping the snapshot's first `position` items. Also returns
/// whether they are the last. A damaged page ends the chunk, and is an error only if it holds the
/// first item.
pub(super) fn read_range(
    pin: &Pin,
    mut position: u64,
    bytes_max: usize,
) -> Result<(Vec<SnapshotItem>, bool), StorageError> {
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut read = || {
        for (kind, view) in &pin.trees {
            if let Some(rest) = position.checked_sub(view.len()) {
                position = rest;
                continue;
            }

            let mut cursor = view.cursor_once();
            cursor.seek_position(std::mem::take(&mut position))?;
            while let Some((key, value, live)) = cursor.next()? {
                let item = SnapshotItem { kind: kind.0, key, value, live };
                bytes += item.cost();
                items.push(item);
                if bytes >= bytes_max {
                    return Ok(false);
                }
            }
        }
        Ok::<_, StorageError>(true)
    };

    match read() {
        Err(error) if error.is_damaged_page() && !items.is_empty() => Ok((items, false)),
        is_last => Ok((items, is_last?)),
    }
}
