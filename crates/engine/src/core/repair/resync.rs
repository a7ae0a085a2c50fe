//! Replaces a damaged replica's state with a snapshot from any peer. This is the remedy for
//! pages that cannot be rebuilt and for log entries that the peers have already trimmed. If every
//! peer is damaged too, the snapshot is combined from several replicas (`range_resync`).
//!
//! The snapshot must include every entry that was handed to the apply worker, so that the state
//! never goes back. Under steady writes, the replica is always slightly ahead of a peer's snapshot
//! by the time the offer arrives. The replica is therefore suspended, which means that it applies
//! no more entries, and then asks for a newer snapshot. It is suspended only after a peer has made
//! an offer, so that a replica that no peer can repair keeps serving its intact data.

use super::{Subject, retry_ms};
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::effects::jobs::ApplyWorkerJob;
use crate::repair::{RepairEvent, RepairMessage};
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use std::collections::{BTreeMap, BTreeSet};

/// What a group needs of a snapshot.
#[derive(Debug)]
pub struct Need {
    /// The peers to ask. Empty if the group needs no snapshot.
    pub sources: Vec<NodeId>,
    /// The lowest index at which a snapshot may replace the group's state.
    pub at_least: LogIndex,
    pub is_quarantined: bool,
}

#[derive(Debug, Default)]
pub struct Resyncs {
    snapshots_installed: u64,
    own: BTreeMap<GroupId, Resync>,
    /// The snapshots that the apply worker is preparing for peers with damaged replicas, as (group,
    /// requesting peer).
    pinning: BTreeSet<(GroupId, NodeId)>,
}

#[derive(Debug, Default)]
struct Resync {
    /// Whether the Raft replica is suspended.
    is_suspended: bool,
    /// The peer that has offered a snapshot, and a deadline. Until the deadline, the replica is
    /// suspended (applies no entries), so that the peer can offer a snapshot that is new enough.
    source: Option<(NodeId, u64)>,
    /// Number of snapshot requests sent so far. It is used to ask the peers in rotation.
    requests: usize,
    ask_at_ms: u64,
    transfer_at_ms: u64,
    is_fetching: bool,
}

impl Resyncs {
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.own.keys().copied()
    }

    pub fn forget(&mut self, group: GroupId) {
        self.own.remove(&group);
        self.pinning.retain(|(other, _)| *other != group);
    }

    /// Returns whether the snapshot that the group is fetching is for a repair.
    pub fn is_fetching(&self, group: GroupId) -> bool {
        self.own.get(&group).is_some_and(|resync| resync.is_fetching)
    }

    pub fn snapshots_installed(&self) -> u64 {
        self.snapshots_installed
    }

    /// Suspends or resumes the group's replica, and asks for a snapshot if one is needed. Returns whether
    /// the replica could install one now, and has no prospect of a whole one.
    pub fn review(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        need: &Need,
        out: &mut Decisions,
    ) -> bool {
        let group = subject.state.id();
        let now_ms = facts.now_ms;
        let resync = self.own.entry(group).or_default();

        // No usable snapshot was offered in time, or the group no longer needs one. Let the replica
        // apply entries for a while before it asks again.
        if resync
            .source
            .take_if(|(_, until_ms)| now_ms >= *until_ms || need.sources.is_empty())
            .is_some()
        {
            probe("repair/snapshot-source-given-up");
            resync.ask_at_ms = now_ms + 2 * facts.election_ms();
        }
        let source = resync.source.map(|(peer, _)| peer);

        // A leader cannot install a snapshot, so it first hands over, if there is another voter.
        let leads_voters = subject.state.leads() && !facts.replica(group).leads_alone();
        let is_suspended = source.is_some() && !leads_voters;
        if is_suspended != resync.is_suspended {
            if is_suspended {
                probe("repair/replica-suspended");
            }
            resync.is_suspended = is_suspended;
            out.push(Decision::Suspend { group, is_suspended });
        }
        if leads_voters
            && (source.is_some() || need.is_quarantined)
            && now_ms >= resync.transfer_at_ms
        {
            probe("repair/damaged-leader-transfers");
            let source = source.filter(|peer| subject.state.conf.voters.contains(peer));
            out.push(Decision::HandOverDamaged { group, source });
        }

        if now_ms >= resync.ask_at_ms && !subject.is_fetching && !need.sources.is_empty() {
            probe("repair/snapshot-requested");
            resync.ask_at_ms = now_ms + retry_ms(facts);
            let peer = source.unwrap_or(need.sources[resync.requests % need.sources.len()]);
            resync.requests += 1;
            out.send_repair(
                peer,
                RepairMessage::SnapshotRequest { group, at_least: need.at_least },
            );
        }

        if need.sources.is_empty() && !need.is_quarantined && !resync.is_fetching {
            self.own.remove(&group);
        }
        source.is_none() && !subject.is_fetching && !leads_voters
    }

    /// Delays the next transfer, because writes wait during each, and the other replicas may be damaged too.
    pub fn on_transfer_begun(&mut self, facts: &Facts, group: GroupId) {
        if let Some(resync) = self.own.get_mut(&group) {
            resync.transfer_at_ms = facts.now_ms + 3 * facts.election_ms();
        }
    }

    /// Prepares a snapshot for a peer that is damaged, unless this replica is too, or is too far behind.
    pub fn on_request(
        &mut self,
        peer: NodeId,
        group: &GroupState,
        at_least: LogIndex,
        is_damaged: bool,
        out: &mut Decisions,
    ) {
        let has_state = group.applied >= at_least.max(LogIndex(1));
        if !has_state {
            probe("repair/snapshot-withheld-as-old");
        }
        if is_damaged {
            probe("repair/snapshot-withheld-as-damaged");
        }

        if has_state && !is_damaged && self.pinning.insert((group.id(), peer)) {
            out.push(Decision::Apply(ApplyWorkerJob::Pin { group: group.id(), to: peer }));
        }
    }

    /// Offers `peer` the snapshot that the apply worker has prepared, if `peer` asked for it to
    /// repair its replica. `meta` is `None` if the worker failed. Returns false if `peer` made no
    /// such request, which means that Raft asked for the snapshot.
    pub fn on_pinned(
        &mut self,
        group: GroupId,
        peer: NodeId,
        meta: Option<&SnapshotMeta>,
        out: &mut Decisions,
    ) -> bool {
        let is_requested = self.pinning.remove(&(group, peer));
        if let Some(meta) = meta.filter(|_| is_requested) {
            out.send_repair(peer, RepairMessage::SnapshotOffer { group, meta: meta.clone() });
        }
        is_requested
    }

    /// Passes a peer's snapshot on to Raft if it can repair the group, and returns whether it has.
    pub fn on_offer(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        need: &Need,
        (from, meta): (NodeId, SnapshotMeta),
        out: &mut Decisions,
    ) -> bool {
        let group = subject.state.id();
        let is_wanted = |resync: &&mut Resync| {
            !resync.is_fetching && !subject.is_fetching && !need.sources.is_empty()
        };
        let Some(resync) = self.own.get_mut(&group).filter(is_wanted) else {
            probe("repair/unwanted-snapshot-ignored");
            return false;
        };
        resync.source.get_or_insert((from, facts.now_ms + 2 * facts.election_ms()));

        if meta.index < need.at_least {
            self.on_restore(group, from, false, out);
            return false;
        }
        out.push(Decision::Restore { group, from, meta });
        true
    }

    pub fn on_restore(
        &mut self,
        group: GroupId,
        from: NodeId,
        is_accepted: bool,
        out: &mut Decisions,
    ) {
        if !is_accepted {
            probe("repair/newer-snapshot-awaited");
            return out.push(Decision::ReviewResync(group));
        }

        probe("repair/snapshot-accepted");
        self.own.get_mut(&group).expect("the snapshot was wanted").is_fetching = true;
        out.report_repair(RepairEvent::Resyncing(group, from));
    }

    pub fn on_fetch_ended(&mut self, facts: &Facts, group: GroupId, is_installed: bool) {
        let Some(resync) = self.own.get_mut(&group) else { return };
        self.snapshots_installed += u64::from(is_installed && resync.is_fetching);
        resync.is_fetching = false;
        resync.source = None;
        resync.ask_at_ms = facts.now_ms + 2 * facts.election_ms();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{
        GROUP, ME, MEMBERS, add_follower, add_leader, assert_decided, facts, group_led_by,
        snapshot_at,
    };

    const SOURCE: NodeId = MEMBERS[1];

    /// A replica that needs a snapshot at index 10 or later, and has asked a peer for one.
    struct Damaged {
        facts: Facts,
        state: GroupState,
        need: Need,
        resyncs: Resyncs,
        out: Decisions,
    }

    impl Damaged {
        fn led_by(leader: NodeId) -> Damaged {
            let mut facts = facts();
            if leader == ME {
                add_leader(&mut facts, GROUP, 10);
            } else {
                add_follower(&mut facts, GROUP, 10);
            }

            let sources = facts.other_members();
            let mut it = Damaged {
                facts,
                state: group_led_by(leader),
                need: Need { sources, at_least: LogIndex(10), is_quarantined: false },
                resyncs: Resyncs::default(),
                out: Decisions::default(),
            };
            it.review();
            assert_decided!(
                it.out,
                [Decision::SendRepair(_, RepairMessage::SnapshotRequest { .. })]
            );
            it
        }

        fn review(&mut self) -> bool {
            let subject = Subject { state: &self.state, is_fetching: false };
            self.resyncs.review(&self.facts, subject, &self.need, &mut self.out)
        }

        fn offer(&mut self, index: u64) -> bool {
            let subject = Subject { state: &self.state, is_fetching: false };
            let offer = (SOURCE, snapshot_at(index));
            self.resyncs.on_offer(&self.facts, subject, &self.need, offer, &mut self.out)
        }

        fn offer_an_old_snapshot(&mut self) {
            assert!(!self.offer(9));
            assert_decided!(self.out, [Decision::ReviewResync(GROUP)]);
        }
    }

    #[test]
    fn without_an_offer_the_replica_keeps_applying_and_asks_the_peers_in_turn() {
        let mut it = Damaged::led_by(SOURCE);
        for expected in [MEMBERS[2], MEMBERS[1], MEMBERS[2]] {
            it.facts.now_ms += retry_ms(&it.facts);
            assert!(it.review());
            assert!(it.review());
            assert_decided!(it.out, [Decision::SendRepair(peer, _)] if *peer == expected);
        }
    }

    #[test]
    fn an_old_snapshot_suspends_the_replica_until_the_same_peer_offers_a_new_one() {
        let mut it = Damaged::led_by(SOURCE);
        it.offer_an_old_snapshot();
        assert!(!it.review());
        assert_decided!(it.out, [Decision::Suspend { group: GROUP, is_suspended: true }]);

        for _ in 0..2 {
            it.facts.now_ms += retry_ms(&it.facts);
            it.review();
            assert_decided!(it.out, [Decision::SendRepair(SOURCE, _)]);
        }

        assert!(it.offer(10));
        assert_decided!(it.out, [Decision::Restore { group: GROUP, from: SOURCE, .. }]);
    }

    #[test]
    fn a_suspension_ends_after_two_election_timeouts_and_is_followed_by_as_long_a_rest() {
        let mut it = Damaged::led_by(SOURCE);
        it.offer_an_old_snapshot();
        it.review();
        it.out.take();

        let wait_ms = 2 * it.facts.election_ms();
        it.facts.now_ms = wait_ms;
        it.review();
        it.facts.now_ms = 2 * wait_ms - 1;
        it.review();
        assert_decided!(it.out, [Decision::Suspend { group: GROUP, is_suspended: false }]);

        it.facts.now_ms = 2 * wait_ms;
        it.review();
        assert_decided!(it.out, [Decision::SendRepair(..)]);
    }

    #[test]
    fn a_leader_hands_over_to_the_source_instead_of_suspending_itself() {
        let mut it = Damaged::led_by(ME);
        it.offer_an_old_snapshot();
        assert!(!it.review());
        assert_decided!(it.out, [Decision::HandOverDamaged { group: GROUP, source: Some(SOURCE) }]);

        it.resyncs.on_transfer_begun(&it.facts, GROUP);
        it.review();
        assert_decided!(it.out, []);
    }

    #[test]
    fn an_offer_is_ignored_during_a_fetch_and_after_the_repair() {
        let mut it = Damaged::led_by(SOURCE);
        it.resyncs.on_restore(GROUP, SOURCE, true, &mut Decisions::default());
        assert!(!it.offer(20));

        it.resyncs.on_fetch_ended(&it.facts, GROUP, true);
        it.need.sources.clear();
        assert!(!it.offer(20));
        it.review();
        assert_decided!(it.out, []);
        assert_eq!(it.resyncs.groups().count(), 0);
        assert_eq!(it.resyncs.snapshots_installed(), 1);
    }

    #[test]
    fn only_an_intact_replica_that_is_far_enough_prepares_a_snapshot_and_only_once() {
        let state = GroupState { applied: LogIndex(10), ..group_led_by(ME) };
        let mut resyncs = Resyncs::default();
        let mut out = Decisions::default();
        resyncs.on_request(SOURCE, &state, LogIndex(11), false, &mut out);
        resyncs.on_request(SOURCE, &state, LogIndex(10), true, &mut out);
        assert_decided!(out, []);

        resyncs.on_request(SOURCE, &state, LogIndex(10), false, &mut out);
        resyncs.on_request(SOURCE, &state, LogIndex(10), false, &mut out);
        assert_decided!(out, [Decision::Apply(ApplyWorkerJob::Pin { group: GROUP, to: SOURCE })]);

        let meta = snapshot_at(10);
        assert!(resyncs.on_pinned(GROUP, SOURCE, Some(&meta), &mut out));
        assert!(!resyncs.on_pinned(GROUP, SOURCE, Some(&meta), &mut out), "that one is Raft's");
        assert_decided!(out, [Decision::SendRepair(SOURCE, RepairMessage::SnapshotOffer { .. })]);
    }
}
