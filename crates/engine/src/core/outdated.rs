//! Detects that this member was started on an old copy of its data directory.
//!
//! Nothing in such a copy shows that votes and acknowledged entries are missing, but the number of
//! batches in a WAL never decreases. Each member therefore reports its number of synced batches to
//! its peers, together with the highest numbers that it has heard from all the others. A member that
//! hears of a higher number than its own WAL has had takes no further part, and stops.
//!
//! Only the member itself draws that conclusion, so a delayed report can never stop a healthy
//! member. Reports are not stored. They outlive restarts as long as one member keeps running.

use super::Core;
use super::action::StopReason;
use crate::StateMachine;
use crate::repair::{RepairEvent, RepairMessage, WalPosition, WalRepairJob};
use crate::types::version::ClusterVersion;
use crate::types::{LogIndex, NodeId};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct WalPositions {
    /// Number of batches in the WAL when this process started. Without it, nothing is detected.
    recovered: Option<u64>,
    /// The highest position that each member, this one included, is known to have reached.
    highest: BTreeMap<NodeId, WalPosition>,
    /// Whether the WAL worker has been asked for its position.
    is_asking: bool,
    is_outdated: bool,
}

impl WalPositions {
    pub fn set_recovered(&mut self, batches: u64) {
        self.recovered = Some(batches);
    }

    /// Returns whether a peer's report has shown that the data directory is an old copy.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }
}

impl<M: StateMachine> Core<M> {
    pub(super) fn measure_wal_position(&mut self) {
        // Report no position until this member's directory ID is in the membership. Before that, a
        // new member may legitimately start again with an empty data directory.
        let is_registered = self
            .root
            .members
            .get(&self.config.node)
            .is_some_and(|member| member.incarnation == Some(self.config.incarnation));
        let is_useful = self.root.version >= ClusterVersion::V2 && self.root.members.len() > 1;
        if is_registered && is_useful && !self.positions.is_asking {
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
        self.positions.highest.retain(|id, _| root.members.contains_key(id));
        for &peer in root.members.keys() {
            if peer != self.config.node && !self.peers.is_down(peer) {
                self.send_wal_positions(peer);
            }
        }
    }

    pub(super) fn send_wal_positions(&mut self, to: NodeId) {
        let WalPositions { ref highest, is_outdated, .. } = self.positions;
        if is_outdated || !highest.is_empty() {
            let positions = highest.values().copied().collect();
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
        for position in positions {
            if position.member == self.config.node {
                self.check_own_position(position);
            } else if self.root.members.contains_key(&position.member) {
                let known = self.positions.highest.entry(position.member).or_insert(position);
                *known = std::cmp::max_by_key(*known, position, |it| it.batches);
            }
        }
    }

    fn check_own_position(&mut self, reported: WalPosition) {
        let Some(recovered) = self.positions.recovered else { return };
        // Batches that this process has written do not make up for those of an earlier one. A
        // process is behind its own reports only if the machine's memory was reverted too.
        let own = self.positions.highest.get(&reported.member);
        let own = own.filter(|it| it.origin == reported.origin).map_or(recovered, |it| it.batches);
        if reported.batches > own && !self.positions.is_outdated {
            self.positions.is_outdated = true;
            let (acked, last) = (LogIndex(reported.batches), LogIndex(own));
            let at_ms = self.now_ms + self.config.election_ms();
            self.shutdown.stop_outdated_copy(StopReason::OlderCopy { acked, last }, at_ms);
            self.broadcast_wal_positions();
        }
    }
}
