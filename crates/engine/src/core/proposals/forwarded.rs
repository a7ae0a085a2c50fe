//! The proposals that other members have forwarded to this one.
//!
//! They wait here under back-pressure, and during a leadership transfer. If that fails, this member
//! appends them. If it succeeds, their proposers resend those with a stamp (`resend`), and this member
//! passes the others on.

use super::Proposals;
use super::sending::Outgoing;
use crate::core::facts::Facts;
use crate::types::{GroupId, Term};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Memory overhead of a queued proposal, in addition to its data.
const OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub struct Forwarded {
    held: BTreeMap<GroupId, VecDeque<Held>>,
    held_bytes: usize,
    /// No refused proposal is reported before this time.
    report_at_ms: u64,
}

#[derive(Debug)]
struct Held {
    stamp: Term,
    data: Bytes,
    /// When it is dropped.
    until_ms: u64,
}

impl<Q, A> Proposals<Q, A> {
    /// Returns whether forwarded proposals must wait, or pass through `release_forwarded` to the next
    /// leader.
    pub fn must_hold_forwarded(
        &self,
        facts: &Facts,
        group: GroupId,
        stamp: Term,
        is_disk_full: bool,
    ) -> bool {
        let Some(replica) = facts.host.replica(group) else { return false };
        let is_kept = match stamp {
            Term::ZERO if group == GroupId::ROOT && !is_disk_full => false,
            Term::ZERO => replica.leads_from().is_none() || replica.is_transferring_leadership(),
            _ => replica.is_transferring_leadership(),
        };
        is_kept || facts.is_disk_behind()
    }

    /// Queues a forwarded proposal for the end of this iteration.
    pub fn queue_forwarded(&mut self, group: GroupId, stamp: Term, data: Bytes) {
        self.outgoing.push(Outgoing { group, stamp, data });
    }

    /// Keeps a forwarded proposal for later. If there is no room, it is dropped and times out on the
    /// member that forwarded it.
    pub fn hold_forwarded(&mut self, facts: &Facts, group: GroupId, stamp: Term, data: Bytes) {
        let bytes = self.forwarded.held_bytes + data.len() + OVERHEAD_BYTES;
        if bytes > facts.config.waiting_bytes_max {
            return;
        }

        self.forwarded.held_bytes = bytes;
        let until_ms = facts.now_ms + facts.config.request_ms();
        self.forwarded.held.entry(group).or_default().push_back(Held { stamp, data, until_ms });
    }

    pub fn groups_with_forwarded(&self) -> Vec<GroupId> {
        self.forwarded.held.keys().copied().collect()
    }

    /// Queues the group's forwarded proposals if Raft can take them, and drops the late ones. Returns
    /// whether it has queued any.
    pub fn release_forwarded(&mut self, facts: &Facts, group: GroupId) -> bool {
        let Some(mut queue) = self.forwarded.held.remove(&group) else { return false };
        let accepts = !facts.is_disk_behind()
            && facts.host.replica(group).is_some_and(|replica| {
                !replica.leader().is_none() && !replica.is_transferring_leadership()
            });

        let mut has_queued = false;
        while let Some(held) = queue.pop_front_if(|held| accepts || facts.now_ms >= held.until_ms) {
            self.forwarded.held_bytes -= held.data.len() + OVERHEAD_BYTES;
            if facts.now_ms < held.until_ms {
                self.queue_forwarded(group, held.stamp, held.data);
                has_queued = true;
            }
        }

        if !queue.is_empty() {
            self.forwarded.held.insert(group, queue);
        }
        has_queued
    }

    /// Returns whether to report that a forwarded proposal was refused, which happens at most once per
    /// election timeout.
    pub fn take_refusal_report(&mut self, facts: &Facts) -> bool {
        let is_due = facts.now_ms >= self.forwarded.report_at_ms;
        if is_due {
            self.forwarded.report_at_ms = facts.now_ms + facts.election_ms();
        }
        is_due
    }
}
