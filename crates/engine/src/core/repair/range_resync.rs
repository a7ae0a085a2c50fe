//! Combines a snapshot from the key ranges of several replicas, when no peer can send a whole one
//! because all of them are damaged.
//!
//! The member first collects offers at one log index, including its own (`range_offers`). Offers
//! with the same digest consist of the same sequence of items. The member then runs an ordinary
//! snapshot fetch, but asks for each chunk by its position in that sequence, and turns to the next
//! replica whenever one meets a damaged page. The fetch therefore succeeds if each item is intact
//! on one of them. The repaired member can then send whole snapshots to the others (`resync`).

use super::resync::Need;
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::multiraft::wire::{NodeMessage, SnapshotChunk, SnapshotFetch};
use crate::repair::{RangeFetch, RangeOffer, RepairMessage};
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use std::collections::{BTreeMap, VecDeque};

/// The wait after an attempt starts at two election timeouts, and doubles this many times. Attempts
/// delay writes, and all of them fail if some key has no good copy.
const DOUBLINGS_MAX: u32 = 5;
/// The snapshot ID under which the fetch sees the chunks of all sources. Real IDs are odd.
const COMBINED_ID: u64 = 2;

#[derive(Debug, Default)]
pub struct RangeResyncs(BTreeMap<GroupId, RangeResync>);

#[derive(Debug)]
struct RangeResync {
    failures: u32,
    stage: Stage,
    /// The transfer whose snapshot Raft is being asked to take.
    proposed: Option<Transfer>,
}

#[derive(Debug)]
enum Stage {
    Waiting { until_ms: u64 },
    Collecting(Round),
    Fetching(Transfer),
}

#[derive(Debug)]
pub struct Round {
    replicas: Vec<NodeId>,
    /// The highest index that was requested or offered. `offers` has only the offers at this index.
    index: LogIndex,
    offers: BTreeMap<NodeId, RangeOffer>,
    until_ms: u64,
}

#[derive(Debug)]
pub struct Transfer {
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

/// Who handles the reply that a chunk cannot be supplied.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    Handled,
    /// It does not concern a combined snapshot.
    ForFetch,
}

impl Round {
    /// Returns the transfer from the largest set of matching offers, if that has a peer and more than one
    /// source.
    pub fn combine(&self, node: NodeId) -> Option<(Transfer, SnapshotMeta)> {
        let matching = |offer: &RangeOffer| -> VecDeque<(NodeId, u64)> {
            let same = self.offers.iter().filter(|(_, other)| other.digest == offer.digest);
            same.map(|(source, other)| (*source, other.id)).collect()
        };
        let sources =
            self.offers.values().map(matching).max_by_key(VecDeque::len).unwrap_or_default();
        if sources.len() < self.offers.len() {
            probe("repair/range-offers-differ");
        }

        let &(sender, _) =
            sources.iter().find(|(source, _)| *source != node).filter(|_| sources.len() > 1)?;
        let chosen = &self.offers[&sender];
        debug_assert!(
            sources
                .iter()
                .map(|(source, _)| &self.offers[source])
                .all(|offer| offer.meta.index == self.index && offer.digest == chosen.digest),
            "ranges of different states are combined"
        );

        let transfer = Transfer {
            sender,
            index: self.index,
            sources,
            position: 0,
            unanswered: None,
            refusals: 0,
        };
        Some((transfer, chosen.meta.clone()))
    }

    pub fn release(&self, group: GroupId, out: &mut Decisions) {
        for &replica in &self.replicas {
            out.send_repair(replica, RepairMessage::RangeRelease { group });
        }
    }

    fn request(&self, group: GroupId, out: &mut Decisions) {
        for &replica in &self.replicas {
            out.send_repair(replica, RepairMessage::RangeRequest { group, at_least: self.index });
        }
    }
}

impl Transfer {
    pub fn sender(&self) -> NodeId {
        self.sender
    }

    fn request(&mut self, fetch: SnapshotFetch, out: &mut Decisions) {
        if fetch.cursor.is_none() {
            self.position = 0;
        }

        // A request is repeated if its source has refused it or is silent.
        if self.unanswered.replace(fetch.clone()).is_some() {
            probe("repair/range-source-changed");
            self.sources.rotate_left(1);
        }

        let (source, id) = self.sources[0];
        let SnapshotFetch { group, meta_index: index, cursor: after, .. } = fetch;
        let fetch = RangeFetch { group, id, index, position: self.position, after };
        out.send_repair(source, RepairMessage::RangeFetch(fetch));
    }
}

impl RangeResyncs {
    /// Takes the next step for a group that may need a snapshot. `may_begin` says whether the replica could
    /// install one now, and has no prospect of a whole one. Returns a round that has ended.
    pub fn review(
        &mut self,
        facts: &Facts,
        group: GroupId,
        need: &Need,
        may_begin: bool,
        out: &mut Decisions,
    ) -> Option<Round> {
        if need.sources.is_empty() {
            self.forget(group);
            return None;
        }

        // Give the peers time to offer a whole snapshot. Members that have found their damage
        // together wait for different times, because only one of them needs to combine ranges.
        let rank = need.sources.iter().filter(|peer| **peer < facts.node()).count() as u64;
        let until_ms = facts.now_ms + 2 * facts.election_ms() + rank * facts.election_ms() / 2;
        let first = RangeResync { failures: 0, stage: Stage::Waiting { until_ms }, proposed: None };

        match &self.0.entry(group).or_insert(first).stage {
            Stage::Waiting { until_ms } if facts.now_ms >= *until_ms && may_begin => {
                self.begin_round(facts, group, need, out);
                None
            }
            Stage::Collecting(round) if facts.now_ms >= round.until_ms => {
                Some(self.end_round(facts, group))
            }
            _ => None,
        }
    }

    /// Delays the next attempt after a fetch has ended.
    pub fn on_fetch_ended(&mut self, facts: &Facts, group: GroupId) {
        let Some(resync) = self.0.get_mut(&group) else { return };
        let until_ms = match resync.stage {
            Stage::Fetching(_) => facts.now_ms + (facts.election_ms() << resync.failures),
            // A whole snapshot is requested again after two election timeouts. Try that first,
            // because it pauses no other replica.
            Stage::Waiting { until_ms } => until_ms.max(facts.now_ms + 3 * facts.election_ms()),
            Stage::Collecting(_) => return,
        };
        resync.stage = Stage::Waiting { until_ms };
    }

    /// Postpones this member's own attempt, because it is supplying ranges to another member. A
    /// replica accepts no entries while it fetches, so two fetches could cost the group its quorum.
    pub fn postpone(&mut self, facts: &Facts, group: GroupId) {
        if let Some(Stage::Waiting { until_ms }) = self.stage(group) {
            probe("repair/range-round-postponed");
            *until_ms = (facts.now_ms + 2 * facts.election_ms()).max(*until_ms);
        }
    }

    fn begin_round(&mut self, facts: &Facts, group: GroupId, need: &Need, out: &mut Decisions) {
        let request = RepairMessage::RangeRequest { group, at_least: need.at_least };
        let mut replicas = need.sources.clone();
        replicas.retain(|peer| facts.may_send_repair(*peer, &request));
        if replicas.is_empty() {
            return probe("repair/ranges-unsupported-by-peers");
        }
        probe("repair/range-round-begun");
        replicas.push(facts.node());

        // End the round before this replica's own pause ends, or it could pass the chosen index.
        let until_ms = facts.now_ms + facts.election_ms() * 3 / 4;
        let round = Round { replicas, index: need.at_least, offers: BTreeMap::new(), until_ms };
        round.request(group, out);
        *self.stage(group).expect("the group waits") = Stage::Collecting(round);
    }

    /// Records an offer, and returns the round if that has completed it.
    pub fn on_offer(
        &mut self,
        facts: &Facts,
        from: NodeId,
        offer: RangeOffer,
        out: &mut Decisions,
    ) -> Option<Round> {
        let group = offer.group;
        let Some(Stage::Collecting(round)) = self.stage(group) else { return None };
        if offer.meta.index < round.index || !round.replicas.contains(&from) {
            probe("repair/stale-range-offer-ignored");
            return None;
        }

        // The other replicas must advance to the highest offer.
        if offer.meta.index > round.index {
            probe("repair/range-round-advanced");
            round.index = offer.meta.index;
            round.offers = BTreeMap::from([(from, offer)]);
            round.request(group, out);
            return None;
        }

        round.offers.insert(from, offer);
        (round.offers.len() == round.replicas.len()).then(|| self.end_round(facts, group))
    }

    fn end_round(&mut self, facts: &Facts, group: GroupId) -> Round {
        let resync = self.0.get_mut(&group).expect("a round is running");

        // Count the attempt as failed. If it succeeds, the count is forgotten with the damage.
        resync.failures = resync.failures.min(DOUBLINGS_MAX) + 1;
        let until_ms = facts.now_ms + (facts.election_ms() << resync.failures);
        match std::mem::replace(&mut resync.stage, Stage::Waiting { until_ms }) {
            Stage::Collecting(round) => round,
            _ => unreachable!("a round is running"),
        }
    }

    /// Keeps `transfer` until Raft has taken or refused its snapshot.
    pub fn propose(&mut self, group: GroupId, transfer: Transfer) {
        self.0.get_mut(&group).expect("its round has just ended").proposed = Some(transfer);
    }

    pub fn on_restore(&mut self, group: GroupId, is_accepted: bool) {
        if let Some(resync) = self.0.get_mut(&group)
            && let Some(transfer) = resync.proposed.take()
            && is_accepted
        {
            probe("repair/range-fetch-begun");
            resync.stage = Stage::Fetching(transfer);
        }
    }

    /// Requests a chunk of a snapshot: from `sender`, or from the current source if the snapshot is
    /// a combined one.
    pub fn request_chunk(
        &mut self,
        facts: &Facts,
        sender: NodeId,
        fetch: SnapshotFetch,
        out: &mut Decisions,
    ) {
        match self.transfer(fetch.group, fetch.meta_index) {
            Some(transfer) if transfer.sender == sender => transfer.request(fetch, out),
            _ => {
                // The leader's snapshot may have taken the place of a combined one.
                self.on_fetch_ended(facts, fetch.group);
                out.send(sender, NodeMessage::SnapshotFetch(fetch));
            }
        }
    }

    /// Returns a chunk as its fetch is to see it. Those of a combined snapshot appear to come from one
    /// sender.
    pub fn on_chunk(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
    ) -> Option<(NodeId, SnapshotChunk)> {
        let Some(transfer) = self.transfer(chunk.group, chunk.meta_index) else {
            return Some((from, chunk));
        };
        if !transfer.sources.contains(&(from, chunk.id)) {
            return None;
        }
        transfer.unanswered.take_if(|fetch| fetch.cursor == chunk.after)?;

        transfer.position += chunk.items.len() as u64;
        transfer.refusals = 0;
        Some((transfer.sender, SnapshotChunk { id: COMBINED_ID, ..chunk }))
    }

    /// Handles the reply that `from` cannot supply the next chunk of its pinned snapshot `id`.
    pub fn on_refusal(
        &mut self,
        from: NodeId,
        group: GroupId,
        id: u64,
        index: LogIndex,
        out: &mut Decisions,
    ) -> Refusal {
        let transfer = self.transfer(group, index);
        let Some(transfer) = transfer.filter(|transfer| transfer.sources[0] == (from, id)) else {
            return Refusal::ForFetch;
        };
        let Some(fetch) = transfer.unanswered.clone() else { return Refusal::Handled };

        // Ask each source twice, because a refusal may be the late reply to an earlier request.
        transfer.refusals += 1;
        if transfer.refusals < 2 * transfer.sources.len() {
            transfer.request(fetch, out);
        } else {
            probe("repair/range-has-no-good-copy");
            out.push(Decision::RefuseFetch(group, index));
        }
        Refusal::Handled
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{GROUP, ME, MEMBERS, assert_decided, facts, snapshot_at};
    use crate::multiraft::wire::SnapshotItem;
    use bytes::Bytes;

    const INDEX: LogIndex = LogIndex(10);

    /// Returns the ID of the member's pinned snapshot.
    fn pin_of(member: NodeId) -> u64 {
        2 * member.0 + 1
    }

    /// A member whose peers have offered it no whole snapshot.
    struct Collector {
        facts: Facts,
        ranges: RangeResyncs,
        out: Decisions,
    }

    impl Collector {
        fn waiting() -> Collector {
            let mut it =
                Collector { facts: facts(), ranges: Default::default(), out: Default::default() };
            it.review(true);
            it
        }

        fn collecting() -> Collector {
            let mut it = Collector::waiting();
            assert_eq!(it.await_round(), 2 * it.facts.election_ms());
            it
        }

        /// Has requested the first chunk from itself, the first of three sources.
        fn fetching() -> Collector {
            let mut it = Collector::collecting();
            let round = MEMBERS.map(|from| it.offer(from, INDEX, 7)).into_iter().flatten().next();
            let (transfer, _) = round.unwrap().combine(ME).unwrap();
            it.ranges.propose(GROUP, transfer);
            it.ranges.on_restore(GROUP, true);

            it.request_chunk(None);
            assert_eq!(it.requested(), (ME, 0));
            it
        }

        fn review(&mut self, may_begin: bool) -> Option<Round> {
            let sources = self.facts.other_members();
            let need = Need { sources, at_least: INDEX, is_quarantined: false };
            self.ranges.review(&self.facts, GROUP, &need, may_begin, &mut self.out)
        }

        /// Ticks until a round begins, and returns how many milliseconds that took.
        fn await_round(&mut self) -> u64 {
            let start_ms = self.facts.now_ms;
            while self.out.is_empty() && self.facts.now_ms < start_ms + 100_000 {
                self.facts.now_ms += self.facts.config.tick_ms;
                self.review(true);
            }
            assert_eq!(self.out.take().len(), MEMBERS.len(), "it asks every replica and itself");
            self.facts.now_ms - start_ms
        }

        fn time_out_round(&mut self) -> Round {
            self.facts.now_ms += self.facts.election_ms() * 3 / 4;
            self.review(true).expect("the round ends before the replicas resume")
        }

        fn offer(&mut self, from: NodeId, index: LogIndex, digest: u32) -> Option<Round> {
            let offer =
                RangeOffer { group: GROUP, meta: snapshot_at(index.0), id: pin_of(from), digest };
            self.ranges.on_offer(&self.facts, from, offer, &mut self.out)
        }

        fn request_chunk(&mut self, cursor: Option<(u8, Bytes)>) {
            let fetch = SnapshotFetch { group: GROUP, id: 0, meta_index: INDEX, cursor };
            self.ranges.request_chunk(&self.facts, MEMBERS[1], fetch, &mut self.out);
        }

        fn refuse(&mut self, from: NodeId) -> Refusal {
            self.ranges.on_refusal(from, GROUP, pin_of(from), INDEX, &mut self.out)
        }

        /// Returns the source that was asked for a chunk, and the position of that chunk.
        fn requested(&mut self) -> (NodeId, u64) {
            match &self.out.take()[..] {
                [Decision::SendRepair(source, RepairMessage::RangeFetch(fetch))] => {
                    assert_eq!(fetch.id, pin_of(*source));
                    (*source, fetch.position)
                }
                other => panic!("decided {other:?}"),
            }
        }
    }

    fn sources_of(round: &Round) -> Option<Vec<NodeId>> {
        let (transfer, _) = round.combine(ME)?;
        Some(transfer.sources.iter().map(|(source, _)| *source).collect())
    }

    #[test]
    fn no_round_begins_while_a_whole_snapshot_is_in_prospect_or_a_peer_is_collecting() {
        let mut it = Collector::waiting();
        it.facts.now_ms = 10 * it.facts.election_ms();
        it.review(false);
        assert_decided!(it.out, []);

        it.ranges.postpone(&it.facts, GROUP);
        assert_eq!(it.await_round(), 2 * it.facts.election_ms());
    }

    #[test]
    fn the_wait_after_a_failed_round_doubles_up_to_a_limit() {
        let mut it = Collector::collecting();
        let waits = [(); 7].map(|()| {
            it.time_out_round();
            it.await_round() / it.facts.election_ms()
        });
        assert_eq!(waits, [2, 4, 8, 16, 32, 64, 64]);
    }

    #[test]
    fn a_higher_offer_makes_every_replica_advance_and_voids_the_lower_ones() {
        let mut it = Collector::collecting();
        let higher = INDEX.next();
        assert!(it.offer(ME, INDEX, 7).is_none());
        assert!(it.offer(MEMBERS[1], higher, 7).is_none());
        assert_decided!(
            it.out,
            [_, _, Decision::SendRepair(ME, RepairMessage::RangeRequest { at_least, .. })]
                if *at_least == higher
        );

        assert!(it.offer(MEMBERS[2], higher, 7).is_none());
        assert!(it.offer(ME, INDEX, 7).is_none());
        let round = it.offer(ME, higher, 7).expect("all three have offered");
        assert_eq!(round.combine(ME).unwrap().1.index, higher);
    }

    #[test]
    fn only_offers_with_the_same_digest_are_combined() {
        let mut it = Collector::collecting();
        it.offer(ME, INDEX, 7);
        it.offer(MEMBERS[1], INDEX, 8);
        let round = it.offer(MEMBERS[2], INDEX, 7).unwrap();
        assert_eq!(sources_of(&round), Some(vec![ME, MEMBERS[2]]));
    }

    #[test]
    fn one_offer_is_not_enough() {
        let mut it = Collector::collecting();
        it.offer(MEMBERS[1], INDEX, 7);
        assert_eq!(sources_of(&it.time_out_round()), None);
    }

    #[test]
    fn another_source_continues_at_the_item_where_one_meets_damage() {
        let mut it = Collector::fetching();
        let key = Bytes::from_static(b"key");
        let item = SnapshotItem { kind: 1, key: key.clone(), value: Bytes::new(), live: true };
        let chunk = SnapshotChunk {
            group: GROUP,
            id: pin_of(ME),
            meta_index: INDEX,
            items: vec![item; 3],
            ..SnapshotChunk::default()
        };

        let (sender, seen) = it.ranges.on_chunk(ME, chunk.clone()).unwrap();
        assert_eq!((sender, seen.id), (MEMBERS[1], COMBINED_ID));
        assert!(it.ranges.on_chunk(ME, chunk).is_none(), "its items must not count twice");

        it.request_chunk(Some((1, key)));
        assert_eq!(it.requested(), (ME, 3));
        assert_eq!(it.refuse(ME), Refusal::Handled);
        assert_eq!(it.requested(), (MEMBERS[1], 3));
    }

    #[test]
    fn a_fetch_fails_when_every_source_has_refused_an_item_twice() {
        let mut it = Collector::fetching();
        let mut source = ME;
        for next in [2, 3, 1, 2, 3].map(NodeId) {
            it.refuse(source);
            source = it.requested().0;
            assert_eq!(source, next);
        }

        it.refuse(source);
        assert_decided!(it.out, [Decision::RefuseFetch(GROUP, INDEX)]);
    }
}
