//! Back-pressure: writes wait while checkpoints lag far behind the WAL, or while the leader has too
//! many uncommitted entries.
//!
//! A client that waits for each answer is thereby slowed to the rate of the disk. "Too many
//! requests" is returned only when the waiting writes exceed `CoreConfig::waiting_bytes_max`, or
//! when one has waited for the whole request timeout. Raft has not taken a waiting write, so
//! refusing it is safe.

use super::Core;
use crate::StateMachine;
use crate::types::GroupId;
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};

/// Memory overhead of a queued proposal, in addition to its data.
const OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Backpressure {
    /// Groups in which requests of this member's clients are queued because of back-pressure.
    groups: BTreeSet<GroupId>,
    /// Proposals forwarded by other members, each with the time at which its request times out.
    forwarded: VecDeque<(GroupId, Bytes, u64)>,
    forwarded_bytes: usize,
}

impl Backpressure {
    /// Returns whether any of the group's requests are queued because of back-pressure.
    pub fn is_throttling(&self, group: GroupId) -> bool {
        self.groups.contains(&group)
    }
}

impl<M: StateMachine> Core<M> {
    /// Returns whether the store is so far behind the WAL that writes must wait for a checkpoint.
    pub(super) fn is_behind(&self) -> bool {
        self.pressure.unsaved_bytes >= self.config.tail_bytes.saturating_mul(2)
    }

    /// Queues this member's request `seq` until `release_throttled` retries it.
    pub(super) fn throttle(&mut self, group: GroupId, seq: u64) {
        self.backpressure.groups.insert(group);
        self.group_mut(group).parked.push_back(seq);
    }

    /// Queues a forwarded proposal. If the queue is full, the proposal is dropped and times out on
    /// the member that forwarded it.
    pub(super) fn throttle_forwarded(&mut self, group: GroupId, data: Bytes) {
        let state = &mut self.backpressure;
        let bytes = state.forwarded_bytes + data.len() + OVERHEAD_BYTES;
        if bytes <= self.config.waiting_bytes_max {
            state.forwarded_bytes = bytes;
            state.forwarded.push_back((group, data, self.now_ms + self.config.request_ms()));
        }
    }

    /// Retries the writes that were queued because of back-pressure. They stay queued while
    /// checkpoints still lag far behind the WAL (`is_behind`).
    pub(super) fn release_throttled(&mut self) {
        let (is_behind, now) = (self.is_behind(), self.now_ms);
        while let Some((group, data, until_ms)) = self
            .backpressure
            .forwarded
            .pop_front_if(|(.., until_ms)| !is_behind || now >= *until_ms)
        {
            self.backpressure.forwarded_bytes -= data.len() + OVERHEAD_BYTES;
            if now < until_ms && self.groups.contains_key(&group) {
                self.host.wake(group);
                self.buffer_proposals(group, vec![data]);
            }
        }
        if !is_behind {
            for group in std::mem::take(&mut self.backpressure.groups) {
                self.retry_parked(group);
            }
        }
    }
}
