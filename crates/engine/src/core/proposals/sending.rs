//! Decides whether a request goes to Raft now or is parked, and collects an iteration's proposals into
//! one step for each group.
//!
//! Back-pressure: writes wait while checkpoints lag far behind the WAL, or while the leader has too
//! many uncommitted entries.
//!
//! A client that waits for each answer is thereby slowed to the rate of the disk. "Too many
//! requests" is returned only when the waiting writes exceed `CoreConfig::waiting_bytes_max`, or
//! when one has waited for the whole request timeout. Raft has not taken a waiting write, so
//! refusing it is safe.

use super::Proposals;
use super::request::{RequestKind, Stage};
use crate::codec::command_batch;
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::version::ClusterVersion;
use crate::types::{ConfState, Error, GroupId, NodeId, RequestId, Term};
use bytes::Bytes;
use quorate_raft::{Dropped, Input, quorum};
use std::collections::VecDeque;

/// The requests that wait in one group.
#[derive(Debug, Default)]
pub struct GroupQueue {
    /// Sequence numbers of the requests that are waiting to be dispatched.
    parked: VecDeque<u64>,
    /// The request that the commands of this iteration join.
    pub(super) open_batch: Option<u64>,
    /// Estimated bytes that the group's pending proposals will add to the store.
    pending_bytes: u64,
}

impl GroupQueue {
    pub fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.open_batch.is_none()
    }

    pub fn has_open_batch(&self) -> bool {
        self.open_batch.is_some()
    }

    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    pub fn reserve(&mut self, bytes: u64) {
        self.pending_bytes = self.pending_bytes.saturating_add(bytes);
    }

    pub fn release(&mut self, bytes: u64) {
        self.pending_bytes = self.pending_bytes.saturating_sub(bytes);
    }

    pub fn park(&mut self, seq: u64) {
        self.parked.push_back(seq);
    }

    /// Returns the parked requests, oldest first, to be dispatched again.
    pub fn take_parked(&mut self) -> Vec<u64> {
        if self.parked.is_empty() {
            return Vec::new();
        }
        let mut parked: Vec<u64> = std::mem::take(&mut self.parked).into();
        parked.sort_unstable();
        parked.dedup();
        parked
    }

    pub fn shrink(&mut self) {
        self.parked.shrink_to_fit();
    }
}

/// A proposal that waits for the end of the iteration.
#[derive(Debug)]
pub struct Outgoing {
    pub group: GroupId,
    /// The only term in which it may enter the log, or 0 for any.
    pub stamp: Term,
    pub data: Bytes,
}

/// Who takes a request further.
#[derive(Debug, PartialEq, Eq)]
pub enum Route {
    /// Nobody needs to. It is parked, or `flush` passes it to Raft.
    Queued,
    /// The state machine's extension.
    Query,
    /// The root group's leader, which validates this membership change.
    Leader { stamp: Term, change: Bytes },
}

impl<Q, A> Proposals<Q, A> {
    /// Notes whether this member and a quorum of the root group have published the IDs of their data
    /// directories. Call it whenever the membership or `root`, that group's configuration, has changed.
    ///
    /// Client writes wait for this. Until its ID is published, a member could lose its disk and
    /// rejoin undetected. It could then vote for a candidate that lacks writes that it had
    /// acknowledged.
    pub fn review_publication(&mut self, facts: &Facts, root: &ConfState) {
        self.is_published =
            facts.is_registered() && quorum::holds(root, |id| facts.incarnation_of(id).is_some());
    }

    /// Sends the pending request `seq` on its way, or parks it if that is not possible yet.
    pub fn dispatch(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        queue: &mut GroupQueue,
        seq: u64,
    ) -> Route {
        let request = self.table.get(seq).expect("the request is pending");
        let is_gated = match request.kind {
            RequestKind::Query(_) => return Route::Query,
            RequestKind::Publish | RequestKind::Membership | RequestKind::Compacting => false,
            RequestKind::Proposal | RequestKind::ForQuery(..) => !self.is_published,
        };

        let is_client_write =
            request.token.is_some() && matches!(request.kind, RequestKind::Proposal);
        if is_client_write && facts.is_disk_behind() {
            self.throttled.insert(group.id());
            self.held_since_ms.get_or_insert(facts.now_ms);
            queue.park(seq);
            return Route::Queued;
        }

        // A proposal for a disconnected leader would be lost, and its outcome unknown.
        let is_disconnected = group.leader() != facts.node() && facts.peers.is_down(group.leader());
        // Raft may have lost the leader in this iteration. The attempt must name the one that gets it.
        let is_leaderless = !group.has_leader()
            || facts.host.replica(group.id()).is_some_and(|replica| replica.leader().is_none());
        if is_gated || is_disconnected || is_leaderless {
            queue.park(seq);
            return Route::Queued;
        }

        let is_membership = matches!(request.kind, RequestKind::Membership);
        match self.take_to_send(facts, group, seq) {
            Some(Outgoing { stamp, data, .. }) if is_membership => {
                return Route::Leader { stamp, change: data };
            }
            Some(proposal) => self.outgoing.push(proposal),
            None => {}
        }
        Route::Queued
    }

    /// Takes a parked request's proposal. Its stamp is 0 if it will not be resent.
    #[inline]
    fn take_to_send(&mut self, facts: &Facts, group: &GroupState, seq: u64) -> Option<Outgoing> {
        let request = self.table.get(seq)?;
        let Stage::Parked(parked) = &request.stage else { return None };

        // A command that has ended is never sent again.
        let mut rest = None;
        if request.has_ended_commands() {
            rest = Some(self.without_ended(parked)?);
        }

        const UNSTAMPED: (Term, NodeId) = (Term::ZERO, NodeId::NONE);
        let (stamp, leader) = match request.kind {
            // An earlier release ignores the stamp.
            _ if facts.cluster.version < ClusterVersion::V4 => UNSTAMPED,
            _ if self.table.totals().sent_bytes >= facts.config.waiting_bytes_max => UNSTAMPED,
            // The core's own decisions are made again by whoever leads next.
            RequestKind::Proposal if request.token.is_none() => UNSTAMPED,
            // It goes to the leader that the core knows, not through Raft.
            RequestKind::Membership => (group.soft.term, group.leader()),
            _ => {
                let replica = facts.replica(group.id());
                (replica.term(), replica.leader())
            }
        };

        self.table.update(seq, |request| {
            let Stage::Parked(parked) = std::mem::take(&mut request.stage) else {
                unreachable!("it was parked just now")
            };
            let data = rest.unwrap_or(parked);
            if stamp != Term::ZERO {
                request.stage = Stage::Sent { stamp, leader, data: data.clone() };
            }
            Outgoing { group: group.id(), stamp, data }
        })
    }

    /// Passes the iteration's proposals to `step`, together where their group and stamp are the same.
    pub fn flush(&mut self, mut step: impl FnMut(GroupId, Input)) {
        let outgoing = &mut self.outgoing;
        outgoing.sort_by_key(|proposal| proposal.group);
        for run in outgoing.chunk_by_mut(|a, b| (a.group, a.stamp) == (b.group, b.stamp)) {
            let data = run.iter_mut().map(|proposal| std::mem::take(&mut proposal.data)).collect();
            step(run[0].group, Input::Propose { term: run[0].stamp, data });
        }

        if outgoing.len() < QUEUE_CAPACITY_KEPT {
            outgoing.shrink_to(4 * QUEUE_CAPACITY_KEPT);
        }
        outgoing.clear();
    }

    /// Handles a proposal that Raft dropped. This member's own is parked for a retry. One that another
    /// member has forwarded is kept if this member may still append it.
    pub fn on_dropped(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        queue: &mut GroupQueue,
        (data, reason): (Bytes, Dropped),
        out: &mut Decisions,
    ) {
        let is_load = reason == Dropped::TooMany;
        let ids: Vec<RequestId> = command_batch::request_ids(&data).collect();

        if ids.iter().any(|id| id.origin != facts.config.origin) {
            // Raft does not return the stamps. This member has led since before this iteration's
            // inputs, or was a candidate, so its term is the one that any stamp has named.
            if is_load || reason == Dropped::Transferring {
                self.hold_forwarded(facts, group.id(), group.soft.term, data);
            }
            return;
        }

        let Some(seq) = ids.iter().find_map(|id| self.request_of(id.seq)) else { return };
        if is_load && !self.has_room(facts, data.len()) {
            for id in ids {
                out.push(Decision::FailRequest { seq: id.seq, error: Error::TooManyRequests });
            }
            return;
        }

        self.table.update(seq, |request| request.stage = Stage::Parked(data));
        queue.park(seq);
        if is_load {
            self.throttled.insert(group.id());
        }
    }

    /// Returns the groups whose writes were parked because of back-pressure, once the store has caught up.
    pub fn take_throttled(&mut self, facts: &Facts) -> Vec<GroupId> {
        if self.throttled.is_empty() || facts.is_disk_behind() {
            return Vec::new();
        }
        self.held_since_ms = None;
        std::mem::take(&mut self.throttled).into_iter().collect()
    }

    /// Returns since when this member's disks have kept every client's write waiting.
    pub fn held_since_ms(&self) -> Option<u64> {
        self.held_since_ms
    }
}
