//! Admits a deletion only if the disk has enough space for it.
//!
//! Deleting keys writes tombstones, and frees no space until a compaction (`mvcc::Deletion`). A
//! deletion may use half of the free space, which leaves the other half for that compaction. A
//! larger deletion is refused before it is proposed, and the error says how many keys would fit.
//!
//! If nothing is left to compact, a small deletion is admitted even on a full disk. Without this
//! exception, there would be no way to free space.
//!
//! The core decides whether to admit a deletion, but it cannot read the keyspace's trees. So when
//! it needs the number of keys in a range or a lease, the apply worker opens a view, and the
//! long-read worker counts them.

use super::action::Counting;
use super::mvcc::{DeleteCost, Deletion};
use super::request::Unproposed;
use super::types::{ApiError, GroupId, StorageError};
use super::{Action, Applier, Core, Effect, KvAction, KvEffect, admission};
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// Disk space in bytes that a deletion may use even on a full disk, provided that no compaction
/// could free space instead.
const LAST_RESORT_BYTES: u64 = 1 << 20;
/// Number of keys that one step counts.
const COUNTED_KEYS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The disk space in bytes that each pending deletion needs, by the sequence number of its
    /// request.
    pending_costs: BTreeMap<u64, u64>,
    /// The sum of `pending_costs`.
    pending_bytes: u64,
    counting: usize,
}

impl Deletions {
    /// Releases the space reserved for a request that has ended.
    pub fn forget(&mut self, seq: u64) {
        self.pending_bytes -= self.pending_costs.remove(&seq).unwrap_or(0);
    }
}

/// Returns the disk space in bytes that all pending deletions may use together.
fn deletion_limit(core: &Core, group: GroupId) -> u64 {
    let limit = core.store_free_bytes().saturating_sub(core.config().disk_reserve_bytes / 8) / 2;
    let entry = &core.group(group).expect("the request's group is hosted").extension;
    let is_compacted = entry.compacted >= entry.revision;
    if is_compacted { limit.max(LAST_RESORT_BYTES) } else { limit }
}

/// Proposes a command that deletes keys, unless it needs more disk space than is available.
pub(super) fn propose_within_space(core: &mut Core, unproposed: Unproposed, deletion: Deletion) {
    let limit = deletion_limit(core, unproposed.group);
    let left = limit.saturating_sub(core.extension.deletions.pending_bytes);
    if Deletion::cost_at_most(core.pressure().in_use_bytes) <= left {
        return admission::propose(core, unproposed);
    }
    if let Some(bytes) = deletion.cost_of_single_keys().filter(|bytes| *bytes <= left) {
        return propose_deletion(core, unproposed, bytes);
    }
    if core.extension.deletions.counting >= core.config().pending_max {
        return core.respond(unproposed.token, Err(ApiError::TooManyRequests));
    }
    core.extension.deletions.counting += 1;
    let counting = Counting {
        request: unproposed,
        deletion,
        limit,
        cost: DeleteCost::default(),
        unfinished: None,
        has_reader: core.extension.has_reader,
    };
    core.run_on_apply_worker(Box::new(counting));
}

pub(super) fn counted(core: &mut Core, counting: Counting) {
    if counting.unfinished.is_some() && core.check_open(counting.request.group).is_ok() {
        return core.run_on_apply_worker(Box::new(counting));
    }
    let Counting { request: unproposed, limit, cost, .. } = counting;
    core.extension.deletions.counting -= 1;
    if let Err(error) = core.check_open(unproposed.group) {
        return core.respond(unproposed.token, Err(error.into()));
    }
    // A single-key deletion cannot be split into smaller ones, so it may exceed `limit`. This
    // exception does not apply if the disk is so full that `limit` is below `LAST_RESORT_BYTES`.
    let is_usable = limit >= LAST_RESORT_BYTES;
    if cost.bytes > limit && !(cost.keys == 1 && is_usable) {
        let keys_max = cost.keys_in_half.max(is_usable.into());
        let keys_max = u32::try_from(keys_max).unwrap_or(u32::MAX);
        return core.respond(unproposed.token, Err(ApiError::DeleteTooLarge { keys_max }));
    }
    let others = core.extension.deletions.pending_bytes;
    if others > 0 && others + cost.bytes > deletion_limit(core, unproposed.group) {
        return core.respond(unproposed.token, Err(ApiError::TooManyRequests));
    }
    propose_deletion(core, unproposed, cost.bytes);
}

fn propose_deletion(core: &mut Core, unproposed: Unproposed, bytes: u64) {
    let seq = unproposed.token.0;
    admission::propose(core, unproposed);
    if core.is_pending(seq) {
        core.extension.deletions.pending_costs.insert(seq, bytes);
        core.extension.deletions.pending_bytes += bytes;
    }
}

/// Begins or continues a count on the apply worker.
pub(super) fn count(
    applier: &mut Applier,
    mut counting: Box<Counting>,
) -> Result<Effect, StorageError> {
    let group = counting.request.group;
    applier.load(group)?;
    let deletion = std::mem::take(&mut counting.deletion);
    let first = || Some(applier.machine(group)?.delete_counter(deletion, counting.limit));
    counting.unfinished = counting.unfinished.take().or_else(first);
    if counting.has_reader {
        return Ok(Effect::Extension(KvEffect::Count(group, counting)));
    }
    counting.advance()?;
    Ok(Effect::Core(Action::Extension(KvAction::DeletionCounted(counting))))
}

impl Counting {
    /// Runs one step, and returns whether the count is complete.
    pub fn advance(&mut self) -> Result<bool, StorageError> {
        let Some(mut counter) = self.unfinished.take() else { return Ok(true) };
        match counter.advance(buggify::limit("deletion-count", COUNTED_KEYS_MAX, 16)) {
            // A page is damaged, so the cost is unknown. Let the deletion proceed anyway: applying
            // it will read the same page, and wait until that page is repaired.
            Err(error) if error.is_damaged_page() => {}
            Err(error) => return Err(error),
            Ok(Some(cost)) => self.cost = cost,
            Ok(None) => self.unfinished = Some(counter),
        }
        Ok(self.unfinished.is_none())
    }
}
