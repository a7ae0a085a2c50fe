//! Combines a snapshot from the key ranges of several replicas, when no peer can send a whole one
//! because all of them are damaged.
//!
//! The member first collects offers at one log index, including its own (`range_offers`). Offers
//! with the same digest consist of the same sequence of items. The member then runs an ordinary
//! snapshot fetch, but asks for each chunk by its position in that sequence, and turns to the next
//! replica whenever one meets a damaged page. The fetch therefore succeeds if each item is intact
//! on one of them. The repaired member can then send whole snapshots to the others (`resync`).

use super::Core;
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::multiraft::wire::{NodeMessage, SnapshotChunk, SnapshotFetch};
use crate::repair::{RangeFetch, RangeOffer, RepairMessage};
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, VecDeque};

/// The wait after an attempt starts at two election timeouts, and doubles this many times. Attempts
/// delay writes, and all of them fail if some key has no good copy.
const DOUBLINGS_MAX: u32 = 5;
/// The snapshot ID under which the fetch sees the chunks of all sources. Real IDs are odd.
const COMBINED_ID: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct RangeResyncs(BTreeMap<GroupId, RangeResync>);

#[derive(Debug)]
struct RangeResync {
    failures: u32,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Waiting { until_ms: u64 },
    Collecting(Round),
    Fetching(Transfer),
}

#[derive(Debug)]
struct Round {
    replicas: Vec<NodeId>,
    /// The highest index that was requested or offered. `offers` has only the offers at this index.
    index: LogIndex,
    offers: BTreeMap<NodeId, RangeOffer>,
    until_ms: u64,
}

#[derive(Debug)]
struct Transfer {
    /// The peer that Raft and the fetch regard as the snapshot's sender.
    sender: NodeId,
    index: LogIndex,
    /// Each source and the ID of its pinned snapshot. Requests go to the first.
    sources: VecDeque<(NodeId, u64)>,
    /// Number of items that have arrived.
    position: u64,
    unanswered: Option<SnapshotFetch>,
    /// Number of times that the item at `position` was refused.
    refusals: usize,
}

impl RangeResyncs {
    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    fn stage(&mut self, group: GroupId) -> Option<&mut Stage> {
        self.0.get_mut(&group).map(|resync| &mut resync.stage)
    }

    fn transfer(&mut self, group: GroupId, index: LogIndex) -> Option<&mut Transfer> {
        match self.stage(group)? {
            Stage::Fetching(transfer) if transfer.index == index => Some(transfer),
            _ => None,
        }
    }
}

impl<M: StateMachine> Core<M> {
    /// Takes the next step for a group that needs a snapshot from `peers`. `may_begin` says whether
    /// the replica could install one now, and has no prospect of a whole one.
    pub(super) fn review_range_resync(
        &mut self,
        group: GroupId,
        peers: &[NodeId],
        may_begin: bool,
    ) {
        let (now, election_ms) = (self.now_ms, self.config.election_ms());
        if !M::Extension::HAS_IDENTICAL_TREES || self.repair.resyncs.is_fetching(group) {
            return;
        }
        if peers.is_empty() {
            return self.repair.ranges.forget(group);
        }
        // Give the peers time to offer a whole snapshot. Members that have found their damage
        // together wait for different times, because only one of them needs to combine ranges.
        let rank = peers.iter().filter(|peer| **peer < self.config.node).count() as u64;
        let stage = Stage::Waiting { until_ms: now + 2 * election_ms + rank * election_ms / 2 };
        let resync =
            self.repair.ranges.0.entry(group).or_insert(RangeResync { failures: 0, stage });
        match &resync.stage {
            Stage::Waiting { until_ms } if now >= *until_ms && may_begin => {
                self.begin_round(group, peers);
            }
            Stage::Collecting(round) if now >= round.until_ms => self.end_round(group),
            _ => {}
        }
    }

    /// Delays the next attempt after a fetch has ended.
    pub(super) fn range_fetch_ended(&mut self, group: GroupId) {
        let (now, election_ms) = (self.now_ms, self.config.election_ms());
        let Some(resync) = self.repair.ranges.0.get_mut(&group) else { return };
        let until_ms = match resync.stage {
            Stage::Fetching(_) => now + (election_ms << resync.failures),
            // A whole snapshot is requested again after two election timeouts. Try that first,
            // because it pauses no other replica.
            Stage::Waiting { until_ms } => until_ms.max(now + 3 * election_ms),
            Stage::Collecting(_) => return,
        };
        resync.stage = Stage::Waiting { until_ms };
    }

    /// Postpones this member's own attempt, because it is supplying ranges to another member. A
    /// replica accepts no entries while it fetches, so two fetches could cost the group its quorum.
    pub(super) fn postpone_range_resync(&mut self, group: GroupId) {
        if let Some(Stage::Waiting { until_ms }) = self.repair.ranges.stage(group) {
            probe("repair/range-round-postponed");
            *until_ms = (self.now_ms + 2 * self.config.election_ms()).max(*until_ms);
        }
    }

    fn begin_round(&mut self, group: GroupId, peers: &[NodeId]) {
        let index = self.resync_index(group);
        let request = RepairMessage::RangeRequest { group, at_least: index };
        let message = NodeMessage::Repair(Box::new(request.clone()));
        let mut replicas = peers.to_vec();
        replicas.retain(|peer| self.may_send(*peer, &message));
        if replicas.is_empty() {
            probe("repair/ranges-unsupported-by-peers");
            return;
        }
        probe("repair/range-round-begun");
        replicas.push(self.config.node);
        // End the round before this replica's own pause ends, or it could pass the chosen index.
        let until_ms = self.now_ms + self.config.election_ms() * 3 / 4;
        let round = Round { replicas: replicas.clone(), index, offers: BTreeMap::new(), until_ms };
        *self.repair.ranges.stage(group).expect("the group waits") = Stage::Collecting(round);
        replicas.into_iter().for_each(|replica| self.send_repair(replica, request.clone()));
    }

    pub(super) fn ranges_offered(&mut self, from: NodeId, offer: RangeOffer) {
        let (group, index) = (offer.group, offer.meta.index);
        let Some(Stage::Collecting(round)) = self.repair.ranges.stage(group) else { return };
        if index < round.index || !round.replicas.contains(&from) {
            probe("repair/stale-range-offer-ignored");
            return;
        }
        if index > round.index {
            probe("repair/range-round-advanced");
            (round.index, round.offers) = (index, BTreeMap::from([(from, offer)]));
            for replica in round.replicas.clone() {
                self.send_repair(replica, RepairMessage::RangeRequest { group, at_least: index });
            }
            return;
        }
        round.offers.insert(from, offer);
        if round.offers.len() == round.replicas.len() {
            self.end_round(group);
        }
    }

    /// Starts to fetch from the largest set of matching offers, and lets the replicas resume.
    fn end_round(&mut self, group: GroupId) {
        let node = self.config.node;
        let resync = self.repair.ranges.0.get_mut(&group).expect("a round is running");
        // Count the attempt as failed. If it succeeds, the count is forgotten with the damage.
        resync.failures = resync.failures.min(DOUBLINGS_MAX) + 1;
        let until_ms = self.now_ms + (self.config.election_ms() << resync.failures);
        let stage = std::mem::replace(&mut resync.stage, Stage::Waiting { until_ms });
        let Stage::Collecting(Round { replicas, index, offers, .. }) = stage else {
            unreachable!("a round is running")
        };
        let matching = |offer: &RangeOffer| -> VecDeque<(NodeId, u64)> {
            let same = offers.iter().filter(|(_, other)| other.digest == offer.digest);
            same.map(|(source, other)| (*source, other.id)).collect()
        };
        let sources = offers.values().map(matching).max_by_key(VecDeque::len).unwrap_or_default();
        if sources.len() < offers.len() {
            probe("repair/range-offers-differ");
        }
        if let Some(&(sender, _)) = sources.iter().find(|(source, _)| *source != node)
            && sources.len() > 1
            && self.snapshot_offered(sender, group, offers[&sender].meta.clone())
            && let Some(stage) = self.repair.ranges.stage(group)
        {
            probe("repair/range-fetch-begun");
            debug_assert!(
                sources.iter().map(|(source, _)| &offers[source]).all(|offer| (
                    offer.meta.index,
                    offer.digest
                ) == (
                    index,
                    offers[&sender].digest
                )),
                "ranges of different states are combined"
            );
            let (position, unanswered, refusals) = (0, None, 0);
            *stage = Stage::Fetching(Transfer {
                sender,
                index,
                sources,
                position,
                unanswered,
                refusals,
            });
        }
        for replica in replicas {
            self.send_repair(replica, RepairMessage::RangeRelease { group });
        }
    }

    /// Requests a chunk of a snapshot: from `sender`, or from the current source if the snapshot is
    /// a combined one.
    pub(super) fn send_fetch(&mut self, sender: NodeId, fetch: SnapshotFetch) {
        let transfer = self.repair.ranges.transfer(fetch.group, fetch.meta_index);
        let Some(transfer) = transfer.filter(|transfer| transfer.sender == sender) else {
            // The leader's snapshot may have taken the place of a combined one.
            self.range_fetch_ended(fetch.group);
            return self.send(sender, NodeMessage::SnapshotFetch(fetch));
        };
        if fetch.cursor.is_none() {
            transfer.position = 0;
        }
        // A request is repeated if its source has refused it or is silent.
        if transfer.unanswered.replace(fetch.clone()).is_some() {
            probe("repair/range-source-changed");
            transfer.sources.rotate_left(1);
        }
        let ((source, id), position) = (transfer.sources[0], transfer.position);
        let SnapshotFetch { group, meta_index: index, cursor: after, .. } = fetch;
        let fetch = RangeFetch { group, id, index, position, after };
        self.send_repair(source, RepairMessage::RangeFetch(fetch));
    }

    /// Passes a chunk to its fetch. Chunks of a combined snapshot appear to come from one sender.
    pub(super) fn route_chunk(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let Some(transfer) = self.repair.ranges.transfer(chunk.group, chunk.meta_index) else {
            return self.chunk_arrived(from, chunk);
        };
        if transfer.sources.contains(&(from, chunk.id))
            && transfer.unanswered.take_if(|fetch| fetch.cursor == chunk.after).is_some()
        {
            transfer.position += chunk.items.len() as u64;
            transfer.refusals = 0;
            let sender = transfer.sender;
            self.chunk_arrived(sender, SnapshotChunk { id: COMBINED_ID, ..chunk });
        }
    }

    /// Handles the reply that `from` cannot supply the next chunk of its pinned snapshot `id`.
    pub(super) fn chunk_refused(&mut self, from: NodeId, group: GroupId, id: u64, index: LogIndex) {
        let transfer = self.repair.ranges.transfer(group, index);
        let Some(transfer) = transfer.filter(|transfer| transfer.sources[0] == (from, id)) else {
            return self.snapshot_gone(from, group, id, index);
        };
        let Some(fetch) = transfer.unanswered.clone() else { return };
        transfer.refusals += 1;
        // Ask each source twice, because a refusal may be the late reply to an earlier request.
        if transfer.refusals >= 2 * transfer.sources.len() {
            probe("repair/range-has-no-good-copy");
            return self.refuse_fetch(group, index);
        }
        let sender = transfer.sender;
        self.send_fetch(sender, fetch);
    }
}
