//! Pins and reads snapshots whose key ranges can be combined with those of other replicas
//! (`core/repair/range_resync.rs`).

use super::Applier;
use super::snapshot_steps::Pin;
use crate::StateMachine;
use crate::codec::checksum::crc32;
use crate::extension::ApplyHooks;
use crate::multiraft::wire::SnapshotItem;
use crate::repair::RangeOffer;
use crate::types::{GroupId, StorageError};
use quorate_raft::probes::probe;

impl<M: StateMachine> Applier<M> {
    /// Like `pin`, but returns `None` while background work makes the group's trees differ from
    /// those of other replicas at the same index.
    pub(crate) fn pin_ranges(
        &mut self,
        group: GroupId,
    ) -> Result<Option<(Pin, RangeOffer)>, StorageError> {
        let Some(pin) = self.pin(group)? else { return Ok(None) };
        let machine = &self.state(group).machine;
        let compaction = M::Extension::compaction(machine);
        if !M::Extension::HAS_IDENTICAL_TREES || compaction.is_pending() || compaction.is_converting
        {
            probe("repair/ranges-withheld-during-compaction");
            return Ok(None);
        }

        let state = [machine.state_hash(), M::Extension::data_version(machine).0.into()];
        let sizes =
            pin.trees.iter().flat_map(|(kind, view)| [kind.0.into(), view.len(), view.live()]);
        let summary: Vec<u8> = sizes.chain(state).flat_map(u64::to_le_bytes).collect();
        let offer =
            RangeOffer { group, meta: pin.meta.clone(), id: pin.id, digest: crc32(&summary) };
        Ok(Some((pin, offer)))
    }
}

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
