//! Replaces a damaged replica's state with a snapshot from any peer. This is the remedy for
//! pages that cannot be rebuilt and for log entries that the peers have already trimmed. If every
//! peer is damaged too, the snapshot is combined from several replicas (`range_resync`).
//!
//! The snapshot must include every entry that was handed to the apply worker, so that the state
//! never goes back. Under steady writes, the replica is always slightly ahead of a peer's snapshot
//! by the time the offer arrives. The replica is therefore suspended, which means that it applies
//! no more entries, and then asks for a newer snapshot. It is suspended only after a peer has made
//! an offer, so that a replica that no peer can repair keeps serving its intact data.

use super::Core;
use super::effect::Effect;
use crate::StateMachine;
use crate::multiraft::wire::NodeMessage;
use crate::repair::{RepairEvent, RepairMessage, StoreRepairJob};
use crate::types::{GroupId, LogIndex, NodeId};
use crate::workers::jobs::ApplyWorkerJob;
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Resyncs {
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
}

impl<M: StateMachine> Core<M> {
    /// Returns the peers to ask for a snapshot that repairs the group. The list is empty if the
    /// group needs no snapshot.
    fn resync_sources(&self, group: GroupId) -> Vec<NodeId> {
        let mut peers = self.other_replicas(group);
        let request = RepairMessage::SnapshotRequest { group, at_least: LogIndex::ZERO };
        let request = NodeMessage::Repair(Box::new(request));
        // Leave out the peers that are disconnected or run an older release, because they never
        // answer repair requests. Otherwise `needs_snapshot`, which waits until every peer has
        // failed to rebuild a damaged B-tree leaf, would wait for them forever.
        peers
            .retain(|id| self.peers.connected_since(*id).is_some() && self.may_send(*id, &request));
        let is_quarantined = self.repair.store.quarantined_since_ms(group).is_some();
        let trimmed = self.repair.log.trimmed_by_peer(group);
        let lacks_entry =
            trimmed.is_some_and(|index| is_quarantined || index > self.groups[&group].applied);
        if lacks_entry {
            probe("repair/trimmed-entry-needs-snapshot");
        }
        if lacks_entry || self.repair.store.needs_snapshot(group, &peers) {
            peers
        } else {
            Vec::new()
        }
    }

    /// Returns the lowest index at which a snapshot may replace the group's state.
    pub(super) fn resync_index(&self, group: GroupId) -> LogIndex {
        let replica = self.host.replica(group).expect("a group with damage is hosted");
        let damaged = self.repair.log.trimmed_by_peer(group).unwrap_or_default();
        replica.handed_out().max(self.groups[&group].applied).max(damaged)
    }

    /// Suspends or resumes the group's replica, and asks for a snapshot if one is needed.
    pub(super) fn review_resync(&mut self, group: GroupId) {
        let (now, election_ms, retry_ms) =
            (self.now_ms, self.config.election_ms(), self.repair_retry_ms());
        let sources = self.resync_sources(group);
        let quarantined_ms = self.repair.store.quarantined_since_ms(group);
        let leads_alone = self.host.replica(group).is_some_and(|replica| replica.leads_alone());
        let leads_voters = self.groups[&group].leads() && !leads_alone;
        let has_fetch = self.groups[&group].fetch.is_some();
        let resync = self.repair.resyncs.own.entry(group).or_default();
        if resync.source.take_if(|(_, until)| now >= *until || sources.is_empty()).is_some() {
            probe("repair/snapshot-source-given-up");
            // No usable snapshot was offered in time, or the group no longer needs a snapshot. Let
            // the replica apply entries for a while before it asks for a snapshot again.
            resync.ask_at_ms = now + 2 * election_ms;
        }
        // A leader cannot install a snapshot, so it transfers leadership first, if there is another
        // voter. Rate-limit the transfers, because writes wait during each one, and the other
        // replicas may be damaged too.
        let should_suspend = resync.source.is_some() && !leads_voters;
        let should_transfer = leads_voters
            && (resync.source.is_some() || quarantined_ms.is_some())
            && now >= resync.transfer_at_ms;
        let voters = &self.groups[&group].conf.voters;
        let source = resync.source.map(|(peer, _)| peer).filter(|peer| voters.contains(peer));
        let was_suspended = std::mem::replace(&mut resync.is_suspended, should_suspend);
        let may_combine = resync.source.is_none() && !has_fetch && !leads_voters;
        let mut asked = None;
        if now >= resync.ask_at_ms && !has_fetch && !sources.is_empty() {
            resync.ask_at_ms = now + retry_ms;
            resync.requests += 1;
            let next = sources[resync.requests % sources.len()];
            asked = Some(resync.source.map_or(next, |(peer, _)| peer));
        }
        if sources.is_empty() && quarantined_ms.is_none() && !resync.is_fetching {
            self.repair.resyncs.own.remove(&group);
        }
        if was_suspended != should_suspend {
            if should_suspend {
                probe("repair/replica-suspended");
            }
            self.host.with_replica(group, |replica, fx| replica.set_suspended(should_suspend, fx));
        }
        if should_transfer {
            probe("repair/damaged-leader-transfers");
            self.transfer_to_best(group, |id| source.is_none_or(|source| id == source));
            // The leadership transfer may not have begun: it needs an active follower, and a quorum
            // check briefly marks all followers as inactive. Delay the next attempt only if the
            // transfer has begun.
            let has_begun = self.status(group).is_some_and(|status| !status.transferee.is_none());
            if let Some(resync) = self.repair.resyncs.own.get_mut(&group).filter(|_| has_begun) {
                resync.transfer_at_ms = now + 3 * election_ms;
            }
        }
        if let Some(peer) = asked {
            probe("repair/snapshot-requested");
            let at_least = self.resync_index(group);
            self.send_repair(peer, RepairMessage::SnapshotRequest { group, at_least });
        }
        self.review_range_resync(group, &sources, may_combine);
    }

    pub(super) fn snapshot_requested(&mut self, peer: NodeId, group: GroupId, at_least: LogIndex) {
        let has_state =
            self.groups.get(&group).is_some_and(|group| group.applied >= at_least.max(LogIndex(1)));
        if !has_state {
            probe("repair/snapshot-withheld-as-old");
        }
        if self.repair.store.is_damaged(group) {
            probe("repair/snapshot-withheld-as-damaged");
        }
        if has_state
            && !self.repair.store.is_damaged(group)
            && self.repair.resyncs.pinning.insert((group, peer))
        {
            self.out.push(Effect::State(ApplyWorkerJob::Pin { group, to: peer }));
        }
    }

    /// Offers `peer` the snapshot that the apply worker has prepared, if `peer` asked for it to
    /// repair its replica. `meta` is `None` if the worker failed. Returns false if `peer` made no
    /// such request, which means that Raft asked for the snapshot.
    pub(super) fn offer_for_repair(
        &mut self,
        group: GroupId,
        peer: NodeId,
        meta: Option<&SnapshotMeta>,
    ) -> bool {
        let is_requested = self.repair.resyncs.pinning.remove(&(group, peer));
        if let Some(meta) = meta.filter(|_| is_requested) {
            self.send_repair(peer, RepairMessage::SnapshotOffer { group, meta: meta.clone() });
        }
        is_requested
    }

    /// Starts to fetch the offered snapshot if it can repair the group, and returns whether it has.
    pub(super) fn snapshot_offered(
        &mut self,
        peer: NodeId,
        group: GroupId,
        meta: SnapshotMeta,
    ) -> bool {
        let is_wanted = self.repair.resyncs.own.contains_key(&group)
            && self.groups[&group].fetch.is_none()
            && !self.repair.resyncs.is_fetching(group)
            && !self.resync_sources(group).is_empty();
        if !is_wanted {
            probe("repair/unwanted-snapshot-ignored");
            return false;
        }
        let is_accepted = meta.index >= self.resync_index(group)
            && self.host.with_replica(group, |replica, fx| replica.restore_from(peer, meta, fx));
        let until = self.now_ms + 2 * self.config.election_ms();
        let resync = self.repair.resyncs.own.get_mut(&group).expect("it was just looked up");
        resync.source.get_or_insert((peer, until));
        if is_accepted {
            probe("repair/snapshot-accepted");
            resync.is_fetching = true;
            self.report_repair(RepairEvent::Resyncing(group, peer));
        } else {
            probe("repair/newer-snapshot-awaited");
            self.review_resync(group);
        }
        is_accepted
    }

    /// Records that the group's snapshot fetch has ended. Installing a snapshot replaces the
    /// group's damaged B-trees, even if the leader sent the snapshot for a reason other than
    /// repair.
    pub(super) fn fetch_ended(&mut self, group: GroupId, is_installed: bool) {
        let ask_at_ms = self.now_ms + 2 * self.config.election_ms();
        if let Some(resync) = self.repair.resyncs.own.get_mut(&group) {
            self.repair.totals.snapshots_installed += u64::from(is_installed && resync.is_fetching);
            resync.is_fetching = false;
            resync.source = None;
            resync.ask_at_ms = ask_at_ms;
        }
        self.range_fetch_ended(group);
        if is_installed && self.repair.store.is_damaged(group) {
            probe("repair/trees-replaced");
            self.repair.store.trees_replaced(group);
            self.on_store_worker(StoreRepairJob::Examine);
        }
    }
}
