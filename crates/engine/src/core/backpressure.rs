//! Back-pressure: writes wait while checkpoints lag far behind the WAL, or while the leader has too
//! many uncommitted entries.
//!
//! A client that waits for each answer is thereby slowed to the rate of the disk. "Too many
//! requests" is returned only when the waiting writes exceed `CoreConfig::waiting_bytes_max`, or
//! when one has waited for the whole request timeout. Raft has not taken a waiting write, so
//! refusing it is safe.
//!
//! Other members' proposals also wait here during a leadership transfer. If it fails, this member
//! appends them. If it succeeds, their proposers resend those with a stamp (`requests::resend`), and
//! this member passes the others on.

use super::Core;
use crate::StateMachine;
use crate::types::{GroupId, Term};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Memory overhead of a queued proposal, in addition to its data.
const OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Backpressure {
    /// Groups in which requests of this member's clients are queued because of back-pressure.
    groups: BTreeSet<GroupId>,
    /// Proposals forwarded by other members, each with its stamp and the time at which it is dropped.
    forwarded: BTreeMap<GroupId, VecDeque<(Term, Bytes, u64)>>,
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

    /// Returns whether forwarded proposals must wait, or pass through `release_forwarded` to the next
    /// leader.
    pub(super) fn must_queue_forwarded(&self, group: GroupId, stamp: Term) -> bool {
        let Some(replica) = self.host.replica(group) else { return false };
        let is_kept = match stamp {
            Term::ZERO if group == GroupId::ROOT && !self.disk.is_full => false,
            Term::ZERO => replica.leads_from().is_none() || replica.is_transferring_leadership(),
            _ => replica.is_transferring_leadership(),
        };
        is_kept || self.is_behind()
    }

    /// Queues a forwarded proposal. If the queue is full, the proposal is dropped and times out on
    /// the member that forwarded it.
    pub(super) fn throttle_forwarded(&mut self, group: GroupId, stamp: Term, data: Bytes) {
        let state = &mut self.backpressure;
        let bytes = state.forwarded_bytes + data.len() + OVERHEAD_BYTES;
        if bytes <= self.config.waiting_bytes_max {
            state.forwarded_bytes = bytes;
            let until_ms = self.now_ms + self.config.request_ms();
            state.forwarded.entry(group).or_default().push_back((stamp, data, until_ms));
        }
    }

    /// Passes the group's forwarded proposals to Raft if it can take them, and drops the late ones.
    pub(super) fn release_forwarded(&mut self, group: GroupId) {
        let Some(mut queue) = self.backpressure.forwarded.remove(&group) else { return };
        let accepts = !self.is_behind()
            && self.host.replica(group).is_some_and(|replica| {
                !replica.leader().is_none() && !replica.is_transferring_leadership()
            });
        let now = self.now_ms;
        while let Some((stamp, data, until_ms)) = queue.pop_front_if(|it| accepts || now >= it.2) {
            self.backpressure.forwarded_bytes -= data.len() + OVERHEAD_BYTES;
            if now < until_ms {
                self.host.wake(group);
                self.queue_forwarded(group, stamp, data);
            }
        }
        if !queue.is_empty() {
            self.backpressure.forwarded.insert(group, queue);
        }
    }

    /// Retries the writes that were queued because of back-pressure. They stay queued while
    /// checkpoints still lag far behind the WAL (`is_behind`).
    pub(super) fn release_throttled(&mut self) {
        if self.backpressure.forwarded.is_empty() && self.backpressure.groups.is_empty() {
            return;
        }
        for group in Vec::from_iter(self.backpressure.forwarded.keys().copied()) {
            self.release_forwarded(group);
        }
        if !self.is_behind() {
            for group in std::mem::take(&mut self.backpressure.groups) {
                self.retry_parked(group);
            }
        }
    }
}
