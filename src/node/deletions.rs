//! Admits a deletion only if the disk has enough space for it.
//!
//! Deleting keys uses space before it frees any (`mvcc::Deletion`). A deletion may use half of the
//! free space, which leaves the other half for the following compaction. A larger deletion is
//! refused before it is proposed, with the number of keys that would fit. If nothing is left to
//! compact, a small deletion is admitted however full the disk is; otherwise the store could not be
//! emptied.
//!
//! The core cannot read the trees. If the size of a range or lease matters, the apply worker
//! computes it first.

use super::action::Token;
use super::core::Core;
use super::effect::Effect;
use super::lanes::state::StateJob;
use crate::mvcc::{DeleteCost, Deletion};
use crate::types::auth::Caller;
use crate::types::{ApiError, Command, GroupId};
use std::collections::BTreeMap;

/// Bytes that a deletion may always use when nothing is left to compact.
const LAST_RESORT_BYTES: u64 = 1 << 20;

/// A client's command, before it is proposed.
#[derive(Debug)]
pub struct Unproposed {
    pub(super) group: GroupId,
    pub(super) token: Token,
    pub(super) caller: Option<Caller>,
    pub(super) command: Command,
}

/// A deletion that the core sends to the apply worker to have its cost computed.
#[derive(Debug)]
pub struct Counting {
    pub(super) request: Unproposed,
    pub(super) deletion: Deletion,
    pub(super) limit: u64,
    /// Filled in by the apply worker.
    pub(super) cost: DeleteCost,
}

#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The bytes that each pending deletion needs, by sequence number. `pending_bytes` is their
    /// sum.
    pending_costs: BTreeMap<u64, u64>,
    pending_bytes: u64,
    counting: usize,
}

impl Deletions {
    /// Releases the space reserved for a request that has ended.
    pub fn forget(&mut self, seq: u64) {
        self.pending_bytes -= self.pending_costs.remove(&seq).unwrap_or(0);
    }
}

impl Core {
    /// Returns the bytes that all pending deletions may use together.
    fn deletion_limit(&self, group: GroupId) -> u64 {
        let limit = self.store_free_bytes().saturating_sub(self.config.disk_reserve_bytes / 8) / 2;
        let entry = &self.groups[&group];
        let is_compacted = entry.compacted >= entry.revision;
        if is_compacted { limit.max(LAST_RESORT_BYTES) } else { limit }
    }

    /// Proposes the command, unless it is a deletion that needs more disk space than is available.
    pub(super) fn propose_within_space(&mut self, request: Unproposed) {
        let Some(deletion) = Deletion::of(&request.command) else {
            return self.propose_checked(request);
        };
        let limit = self.deletion_limit(request.group);
        let left = limit.saturating_sub(self.deletions.pending_bytes);
        if Deletion::cost_at_most(self.pressure.in_use_bytes) <= left {
            return self.propose_checked(request);
        }
        if let Some(bytes) = deletion.cost_of_single_keys().filter(|bytes| *bytes <= left) {
            return self.propose_deletion(request, bytes);
        }
        if self.deletions.counting >= self.config.pending_max {
            return self.reply(request.token, Err(ApiError::TooManyRequests));
        }
        self.deletions.counting += 1;
        let counting = Counting { request, deletion, limit, cost: DeleteCost::default() };
        self.out.push(Effect::State(StateJob::Count(Box::new(counting))));
    }

    pub(super) fn deletion_counted(&mut self, counting: Counting) {
        let Counting { request, limit, cost, .. } = counting;
        self.deletions.counting -= 1;
        if let Err(error) = self.check_open(request.group) {
            return self.reply(request.token, Err(error));
        }
        // A single key must be deletable regardless of its size.
        let is_usable = limit >= LAST_RESORT_BYTES;
        if cost.bytes > limit && !(cost.keys == 1 && is_usable) {
            let keys_max = cost.keys_in_half.max(is_usable.into());
            let keys_max = u32::try_from(keys_max).unwrap_or(u32::MAX);
            return self.reply(request.token, Err(ApiError::DeleteTooLarge { keys_max }));
        }
        let others = self.deletions.pending_bytes;
        if others > 0 && others + cost.bytes > self.deletion_limit(request.group) {
            return self.reply(request.token, Err(ApiError::TooManyRequests));
        }
        self.propose_deletion(request, cost.bytes);
    }

    fn propose_deletion(&mut self, request: Unproposed, bytes: u64) {
        let seq = request.token.0;
        self.propose_checked(request);
        if self.requests.contains_key(&seq) {
            self.deletions.pending_costs.insert(seq, bytes);
            self.deletions.pending_bytes += bytes;
        }
    }
}
