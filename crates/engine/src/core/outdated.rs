//! Detects that this member was started on an old copy of its data directory.
//!
//! Nothing in such a copy shows that votes and acknowledged entries are missing. But the number of
//! batches in a WAL never decreases, so the peers can reveal the loss. Each member reports to its
//! peers how many batches it has synced, and the highest count that it has heard for every other
//! member. If a member hears a count for itself that is higher than its WAL has reached, it takes
//! no further part, and stops.
//!
//! As the rule in `identity` demands, a member stops only itself, and a process reports nothing
//! until it has written something for a peer. The runtime keeps the reports across restarts, and
//! compares them in each handshake (`identity::History`).

use super::Core;
use super::action::StopReason;
use super::effect::Effect;
use crate::StateMachine;
use crate::repair::{RepairEvent, RepairMessage, WalPosition, WalRepairJob};
use crate::types::version::ClusterVersion;
use crate::types::{LogIndex, NodeId};
use crate::workers::jobs::WalJob;
use quorate_raft::probes::probe;
use quorate_storage::wal::Record;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct WalPositions {
    /// Number of batches in the WAL when this process started. While this is `None`, the member
    /// cannot detect that its data directory is an old copy.
    recovered: Option<u64>,
    /// For each member, including this one, the highest number of WAL batches that it is known to
    /// have synced.
    highest: BTreeMap<NodeId, WalPosition>,
    /// For each peer, the count that a later process of that peer has surpassed. An old copy can write
    /// and report more batches than it has lost before it hears from anyone.
    before_restart: BTreeMap<NodeId, WalPosition>,
    /// Whether a request to the WAL worker for its number of synced batches is pending.
    is_asking: bool,
    is_outdated: bool,
    /// Whether a leader has contradicted a committed entry of any group.
    has_diverged: bool,
    /// Whether a peer has sent this process a message.
    was_addressed: bool,
    /// Whether this process has since written a vote or an entry, on which a peer may rely.
    has_promised: bool,
    /// Whether the next batch has a vote.
    has_unreported_vote: bool,
    /// The peers that have reported this very process's count back to it. Another process that they
    /// report later may be a clone of this one.
    confirming_peers: BTreeSet<NodeId>,
}

impl WalPositions {
    pub fn set_recovered(&mut self, batches: u64) {
        self.recovered = Some(batches);
    }

    pub fn note_vote(&mut self) {
        self.has_unreported_vote = true;
    }

    pub fn set_diverged(&mut self) {
        self.has_diverged = true;
    }

    /// Notes that a peer's message has arrived, and returns whether the member may act on it.
    pub fn admit_message(&mut self) -> bool {
        self.was_addressed = true;
        !self.is_outdated && !self.has_diverged
    }

    /// Forgets the counts of removed members. The count of `own` is kept even after its removal,
    /// because peers that have not learned of the removal still report it.
    fn forget_removed(&mut self, own: NodeId, is_member: impl Fn(&NodeId) -> bool) {
        self.highest.retain(|id, _| *id == own || is_member(id));
        self.before_restart.retain(|id, _| is_member(id));
        self.confirming_peers.retain(is_member);
    }

    /// Returns the highest count that a peer's report about this member may have, if the data
    /// directory is current.
    fn own_count(&self, reported: WalPosition) -> Option<u64> {
        // If the report dates from before this member's restart, compare it with the number of
        // batches at startup, because batches written since then do not make up for lost ones. If
        // the report came from this process, compare it with this process's latest count. Such a
        // report can be higher only if the machine's memory was reverted along with its disk.
        let recovered = self.recovered?;
        let own = self
            .highest
            .get(&reported.member)
            .filter(|position| position.origin == reported.origin);
        Some(own.map_or(recovered, |it| it.batches))
    }
}

impl<M: StateMachine> Core<M> {
    /// Passes the iteration's batch to the WAL worker.
    pub(super) fn write_batch(&mut self) {
        let Some(sealed) = self.host.seal() else { return };
        let is_promise = |record: &Record| !matches!(record, Record::Trim { .. });
        self.positions.has_promised |=
            self.positions.was_addressed && sealed.batch.records.iter().any(is_promise);
        self.out.push(Effect::Log(WalJob::Write(sealed)));
        // A copy from before a vote could use that term again, and Raft would then take its entries
        // for the original's. So the count goes to the peers together with the vote.
        if std::mem::take(&mut self.positions.has_unreported_vote) {
            self.positions.is_asking = false;
            self.measure_wal_position();
        }
    }

    pub(super) fn measure_wal_position(&mut self) {
        // Do not report the number of WAL batches until the ID of this member's data directory is
        // registered in the membership. Until then, a new member may legitimately start again with
        // an empty data directory.
        let is_registered = self
            .root
            .members
            .get(&self.config.node)
            .is_some_and(|member| member.incarnation == Some(self.config.incarnation));
        let is_useful = self.root.version >= ClusterVersion::V2 && self.root.members.len() > 1;
        if is_registered && is_useful && self.positions.has_promised && !self.positions.is_asking {
            self.positions.is_asking = true;
            self.on_wal_worker(WalRepairJob::CountBatches);
        }
    }

    pub(super) fn wal_position_measured(&mut self, batches: Option<u64>) {
        let (member, origin, positions) =
            (self.config.node, self.config.origin, &mut self.positions);
        positions.is_asking = false;
        let Some(batches) = batches.filter(|_| !positions.is_outdated) else { return };
        let own = WalPosition { member, origin, batches };
        if positions.highest.insert(member, own) != Some(own) {
            self.broadcast_wal_positions();
        }
    }

    fn broadcast_wal_positions(&mut self) {
        let root = self.root.clone();
        self.positions.forget_removed(self.config.node, |id| root.members.contains_key(id));
        for &peer in root.members.keys() {
            if peer != self.config.node && !self.peers.is_down(peer) {
                self.send_wal_positions(peer);
            }
        }
    }

    pub(super) fn send_wal_positions(&mut self, to: NodeId) {
        let WalPositions { ref highest, is_outdated, .. } = self.positions;
        if is_outdated || !highest.is_empty() {
            let earlier = self.positions.before_restart.get(&to);
            let positions = highest.values().chain(earlier).copied().collect();
            self.send_repair(to, RepairMessage::WalPositions { positions, is_outdated });
        }
    }

    pub(super) fn wal_positions_arrived(
        &mut self,
        from: NodeId,
        positions: Vec<WalPosition>,
        is_outdated: bool,
    ) {
        if is_outdated {
            return self.report_repair(RepairEvent::PeerOutdated(from));
        }
        let knew_this_process = self.positions.confirming_peers.contains(&from);
        for position in positions {
            if position.member == self.config.node {
                let is_this_process = position.origin == self.config.origin;
                if is_this_process {
                    self.positions.confirming_peers.insert(from);
                }
                if is_this_process || !knew_this_process {
                    self.check_own_position(position);
                }
            } else if self.root.members.contains_key(&position.member) {
                let known = self.positions.highest.entry(position.member).or_insert(position);
                if position.origin != known.origin && position.batches >= known.batches {
                    self.positions.before_restart.insert(position.member, *known);
                }
                *known = std::cmp::max_by_key(*known, position, |it| it.batches);
            }
        }
    }

    fn check_own_position(&mut self, reported: WalPosition) {
        let Some(own) = self.positions.own_count(reported) else { return };
        if reported.batches > own {
            self.stop_as_outdated(reported.batches, own);
        }
    }

    pub(super) fn stop_as_outdated(&mut self, acked: u64, last: u64) {
        if !self.positions.is_outdated {
            probe("startup/outdated-copy-detected");
            self.positions.is_outdated = true;
            let (acked, last) = (LogIndex(acked), LogIndex(last));
            let at_ms = self.now_ms + self.config.election_ms();
            self.shutdown.stop_outdated_copy(StopReason::OlderCopy { acked, last }, at_ms);
            self.broadcast_wal_positions();
        }
    }

    /// Returns the number of batches that the WAL had when this process started.
    pub(crate) fn recovered_batches(&self) -> u64 {
        self.positions.recovered.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_member_still_knows_its_own_count() {
        let own = WalPosition { member: NodeId(1), origin: 7, batches: 350 };
        let removed_peer = WalPosition { member: NodeId(2), ..own };
        let mut positions = WalPositions::default();
        positions.set_recovered(108);
        positions.highest.extend([own, removed_peer].map(|it| (it.member, it)));
        positions.forget_removed(own.member, |_| false);
        assert_eq!(Vec::from_iter(positions.highest.values()), [&own]);
        assert_eq!(positions.own_count(own), Some(350));
        assert_eq!(positions.own_count(WalPosition { origin: 6, ..own }), Some(108));
    }
}
