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

use super::action::StopReason;
use super::decision::{Decision, Decisions};
use super::facts::Facts;
use crate::repair::{RepairEvent, RepairMessage, WalPosition, WalRepairJob};
use crate::types::version::ClusterVersion;
use crate::types::{LogIndex, NodeId};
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

    /// Returns the number of batches that the WAL had when this process started.
    pub fn recovered(&self) -> u64 {
        self.recovered.unwrap_or_default()
    }

    /// Notes a batch that is about to be written. `out` must be carried out after that write.
    pub fn on_batch(&mut self, facts: &Facts, records: &[Record], out: &mut Decisions) {
        let is_promise = |record: &Record| !matches!(record, Record::Trim { .. });
        self.has_promised |= self.was_addressed && records.iter().any(is_promise);

        // A copy from before a vote could use that term again, and Raft would then take its entries
        // for the original's. So the count goes to the peers together with the vote.
        if std::mem::take(&mut self.has_unreported_vote) {
            self.is_asking = false;
            self.measure(facts, out);
        }
    }

    /// Asks the WAL worker for its number of synced batches, if that is to be reported.
    pub fn measure(&mut self, facts: &Facts, out: &mut Decisions) {
        let cluster = &facts.cluster;
        let is_useful = cluster.version >= ClusterVersion::V2 && cluster.members.len() > 1;

        // Until its data directory is registered, a new member may legitimately start again with an
        // empty one.
        if facts.is_registered() && is_useful && self.has_promised && !self.is_asking {
            self.is_asking = true;
            out.on_wal_worker(WalRepairJob::CountBatches);
        }
    }

    pub fn on_measured(&mut self, facts: &Facts, batches: Option<u64>, out: &mut Decisions) {
        self.is_asking = false;
        let Some(batches) = batches.filter(|_| !self.is_outdated) else { return };

        let own = WalPosition { member: facts.node(), origin: facts.config.origin, batches };
        if self.highest.insert(own.member, own) != Some(own) {
            self.broadcast(facts, out);
        }
    }

    fn broadcast(&mut self, facts: &Facts, out: &mut Decisions) {
        let members = &facts.cluster.members;
        self.forget_removed(facts.node(), |id| members.contains_key(id));

        for &peer in members.keys() {
            if peer != facts.node() && !facts.peers.is_down(peer) {
                self.send(peer, out);
            }
        }
    }

    pub fn send(&self, to: NodeId, out: &mut Decisions) {
        if self.is_outdated || !self.highest.is_empty() {
            let earlier = self.before_restart.get(&to);
            let positions = self.highest.values().chain(earlier).copied().collect();
            let is_outdated = self.is_outdated;
            out.send_repair(to, RepairMessage::WalPositions { positions, is_outdated });
        }
    }

    pub fn on_report(
        &mut self,
        facts: &Facts,
        from: NodeId,
        positions: Vec<WalPosition>,
        is_outdated: bool,
        out: &mut Decisions,
    ) {
        if is_outdated {
            return out.report_repair(RepairEvent::PeerOutdated(from));
        }

        let knew_this_process = self.confirming_peers.contains(&from);
        for position in positions {
            if position.member == facts.node() {
                let is_this_process = position.origin == facts.config.origin;
                if is_this_process {
                    self.confirming_peers.insert(from);
                }
                if is_this_process || !knew_this_process {
                    self.check_own(facts, position, out);
                }
            } else if facts.cluster.members.contains_key(&position.member) {
                self.record(position);
            }
        }
    }

    fn record(&mut self, position: WalPosition) {
        let known = self.highest.entry(position.member).or_insert(position);
        if position.origin != known.origin && position.batches >= known.batches {
            self.before_restart.insert(position.member, *known);
        }
        *known = std::cmp::max_by_key(*known, position, |it| it.batches);
    }

    fn check_own(&mut self, facts: &Facts, reported: WalPosition, out: &mut Decisions) {
        let Some(own) = self.own_count(reported) else { return };
        if reported.batches > own {
            self.stop_as_outdated(facts, reported.batches, own, out);
        }
    }

    pub fn stop_as_outdated(&mut self, facts: &Facts, acked: u64, last: u64, out: &mut Decisions) {
        if self.is_outdated {
            return;
        }
        probe("startup/outdated-copy-detected");
        self.is_outdated = true;

        let reason = StopReason::OlderCopy { acked: LogIndex(acked), last: LogIndex(last) };
        out.push(Decision::StopAsOutdated(reason));
        self.broadcast(facts, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{GROUP, facts};
    use quorate_raft::types::HardState;

    #[test]
    fn a_process_reports_nothing_until_it_has_written_something_for_a_peer() {
        let facts = facts();
        let mut positions = WalPositions::default();
        let mut out = Decisions::default();
        let vote = [Record::HardState { group: GROUP, hard: HardState::default() }];

        // An idle clone may write, but no peer relies on that.
        positions.on_batch(&facts, &vote, &mut out);
        positions.admit_message();
        positions.measure(&facts, &mut out);
        assert!(out.is_empty());

        positions.on_batch(&facts, &vote, &mut out);
        positions.measure(&facts, &mut out);
        assert!(!out.is_empty());
    }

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
