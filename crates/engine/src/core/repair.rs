//! Routes the inputs that concern damage, and reports the member's `RepairStatus`. The module
//! `crate::repair` has an overview.

use super::Core;
use super::effect::Effect;
use super::events::Event;
use super::log_repair::LogRepair;
use super::range_offers::Pauses;
use super::range_resync::RangeResyncs;
use super::resync::Resyncs;
use super::scrub::Scrubber;
use super::snapshot_backoff::SnapshotBackoffs;
use super::store_repair::StoreRepair;
use crate::StateMachine;
use crate::multiraft::wire::NodeMessage;
use crate::repair::{
    ApplyRepairJob, RepairAction, RepairEvent, RepairMessage, RepairStatus, StoreRepairJob,
    WalRepairJob,
};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, LogIndex, NodeId};
use crate::workers::jobs::{ApplyWorkerJob, StoreJob, WalJob};
use quorate_storage::wal::DamagedEntry;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The state of all repairs.
#[derive(Debug)]
pub(super) struct Repair {
    pub log: LogRepair,
    pub store: StoreRepair,
    pub resyncs: Resyncs,
    pub ranges: RangeResyncs,
    pub pauses: Pauses,
    pub backoffs: SnapshotBackoffs,
    pub scrubber: Scrubber,
    /// The counts of repairs since the member started. `repair_status` fills in the other fields.
    pub totals: RepairStatus,
    reported: RepairStatus,
    wal_format: u32,
}

impl Repair {
    /// Creates the repair state. `origin` is the number from which requests for log entries are
    /// numbered, and must differ after every restart. `damaged` holds the log entries that WAL
    /// recovery has found damaged.
    pub fn new(origin: u64, damaged: Vec<DamagedEntry>) -> Repair {
        Repair {
            log: LogRepair::new(origin, damaged),
            store: StoreRepair::default(),
            resyncs: Resyncs::default(),
            ranges: RangeResyncs::default(),
            pauses: Pauses::default(),
            backoffs: SnapshotBackoffs::default(),
            scrubber: Scrubber::default(),
            totals: RepairStatus::default(),
            reported: RepairStatus::default(),
            wal_format: ClusterVersion::V1.wal_format(),
        }
    }

    pub fn has_damage(&self) -> bool {
        !self.log.groups().is_empty() || !self.store.groups().is_empty()
    }

    /// Forgets a group that this member no longer hosts.
    pub fn forget(&mut self, group: GroupId) {
        self.log.forget(group);
        self.store.forget(group);
        self.resyncs.forget(group);
        self.ranges.forget(group);
        self.pauses.forget(group);
    }
}

impl<M: StateMachine> Core<M> {
    pub(super) fn on_repair_action(&mut self, action: RepairAction) {
        match action {
            RepairAction::EntriesDamaged(entries) => self.entries_damaged(entries),
            RepairAction::ReadForPeer(to, request, entries) => {
                self.send_entries(to, request, entries)
            }
            RepairAction::ReadForReplay(group, entries) => {
                self.on_apply_worker(ApplyRepairJob::Replay(group, entries));
            }
            RepairAction::EntriesReplaced(group, entries) => self.entries_replaced(group, &entries),
            RepairAction::BatchesCounted(batches) => self.wal_position_measured(batches),
            RepairAction::PageDamaged => self.on_store_worker(StoreRepairJob::Examine),
            RepairAction::Examined(found) => self.pages_examined(found),
            RepairAction::LeafReplaced(leaf, is_written) => self.leaf_replaced(&leaf, is_written),
            RepairAction::Quarantined { group, can_reopen } => self.quarantined(group, can_reopen),
            RepairAction::ReplayWanted { group, from, to } => {
                self.on_wal_worker(WalRepairJob::ReadForReplay { group, from, to });
            }
            RepairAction::Outdated { acked, last } => self.stop_as_outdated(acked, last),
            RepairAction::Released(group) => self.released(group),
            RepairAction::RangesPinned(offer) => self.ranges_pinned(&offer),
            RepairAction::RangeRead(reply) => match *reply {
                NodeMessage::SnapshotChunk(chunk) => self.route_chunk(self.config.node, chunk),
                NodeMessage::SnapshotGone { group, id, meta_index } => {
                    self.chunk_refused(self.config.node, group, id, meta_index);
                }
                _ => unreachable!("a fetch has no other replies"),
            },
            RepairAction::ConfigureScrub(config) => self.configure_scrub(config),
            RepairAction::FilesDeleted(files) => self.files_deleted(files),
            RepairAction::StartScrub(request) => self.start_scrub(request),
            RepairAction::Scrubbed { bytes, is_done, rebuilt, retired } => {
                if !rebuilt.is_empty() {
                    self.on_apply_worker(ApplyRepairJob::Checkpoint(GroupId::ROOT));
                }
                rebuilt.into_iter().for_each(|name| self.structure_rebuilt(name));
                retired.into_iter().for_each(|path| self.segment_retired(path));
                self.scrubbed(bytes, is_done);
            }
        }
    }

    /// Reports that a part of the store file that all groups share, such as its free-space map, is
    /// damaged and is being rebuilt.
    pub(crate) fn structure_rebuilt(&mut self, name: &'static str) {
        self.repair.totals.structures_rebuilt += 1;
        self.report_repair(RepairEvent::StructureRebuilt(name));
    }

    /// Reports a WAL segment that is being replaced because it is damaged.
    pub(crate) fn segment_retired(&mut self, path: PathBuf) {
        self.repair.totals.structures_rebuilt += 1;
        self.report_repair(RepairEvent::SegmentRetired(path));
    }

    pub(super) fn on_repair_message(&mut self, from: NodeId, message: RepairMessage) {
        match message {
            RepairMessage::EntryRequest(request) => self.entries_requested(from, request),
            RepairMessage::EntryReply { request, holding, committed } => {
                self.entries_arrived(from, request, holding, committed);
            }
            RepairMessage::LeafRequest(leaf) => {
                self.on_store_worker(StoreRepairJob::Rebuild(from, leaf));
            }
            RepairMessage::LeafReply { leaf, image } => self.leaf_arrived(from, leaf, image),
            RepairMessage::SnapshotRequest { group, at_least } => {
                self.snapshot_requested(from, group, at_least);
            }
            RepairMessage::SnapshotOffer { group, meta } => {
                self.snapshot_offered(from, group, meta);
            }
            RepairMessage::RangeRequest { group, at_least } => {
                self.postpone_range_resync(group);
                self.ranges_requested(from, group, at_least);
            }
            RepairMessage::RangeOffer(offer) => self.ranges_offered(from, offer),
            RepairMessage::RangeRelease { group } => self.ranges_released(from, group),
            RepairMessage::RangeFetch(fetch) => {
                self.postpone_range_resync(fetch.group);
                self.on_store_worker(StoreRepairJob::ReadRange(from, fetch));
            }
            RepairMessage::WalPositions { positions, is_outdated } => {
                self.wal_positions_arrived(from, positions, is_outdated);
            }
        }
    }

    pub(super) fn tick_repair(&mut self) {
        // Older releases cannot read a newer WAL format, so it follows the cluster version, which rules
        // out a rollback to them.
        let format = self.root.version.wal_format();
        if self.repair.wal_format < format {
            self.repair.wal_format = format;
            self.on_wal_worker(WalRepairJob::RaiseFormat(format));
        }
        self.repair.log.groups().into_iter().for_each(|group| self.review_log(group));
        self.repair.store.groups().into_iter().for_each(|group| self.review_store(group));
        let mut groups: BTreeSet<GroupId> = self.repair.resyncs.groups().collect();
        groups.extend(self.repair.log.groups().into_iter().chain(self.repair.store.groups()));
        groups.into_iter().for_each(|group| self.review_resync(group));
        self.end_pauses();
        self.offer_postponed_snapshots();
        self.tick_scrub();
        let status = self.repair_status();
        if status != self.repair.reported {
            self.repair.reported = status.clone();
            self.report_repair(RepairEvent::Status(Box::new(status)));
        }
    }

    /// Returns the damage that this member knows of, and what it has repaired.
    pub fn repair_status(&self) -> RepairStatus {
        let Repair { log, store, scrubber, totals, .. } = &self.repair;
        let replicas = log.groups().into_iter().filter_map(|group| self.host.replica(group));
        let groups: BTreeSet<GroupId> = log.groups().into_iter().chain(store.groups()).collect();
        RepairStatus {
            damaged_entries: replicas
                .map(|replica| replica.damaged_from(LogIndex::ZERO).count() as u64)
                .sum(),
            damaged_pages: store.damaged_pages(),
            damaged_groups: groups.into_iter().collect(),
            scrub: scrubber.status(),
            ..totals.clone()
        }
    }

    /// Returns the time after which an unanswered request to a peer is repeated.
    pub(super) fn repair_retry_ms(&self) -> u64 {
        (self.config.election_ms() / 4).max(self.config.tick_ms)
    }

    /// Returns the other members that may have a replica of the group.
    pub(super) fn other_replicas(&self, group: GroupId) -> Vec<NodeId> {
        let mut peers = self.groups[&group].conf.members();
        let is_on = |id: &NodeId| self.root.catalogue.is_on(group, *id);
        peers.extend(self.root.members.keys().copied().filter(is_on));
        peers.sort_unstable();
        peers.dedup();
        peers.retain(|id| *id != self.config.node && !self.root.removed.contains(id));
        peers
    }

    /// Sends `message`, unless the peer's release does not know it. A message to this member itself
    /// is handled at once.
    pub(super) fn send_repair(&mut self, to: NodeId, message: RepairMessage) {
        if to == self.config.node {
            return self.on_repair_message(to, message);
        }
        let message = NodeMessage::Repair(Box::new(message));
        if self.may_send(to, &message) {
            self.send(to, message);
        }
    }

    pub(super) fn report_repair(&mut self, event: RepairEvent) {
        self.out.push(Effect::Report(Event::Repair(event)));
    }
    pub(super) fn on_wal_worker(&mut self, job: WalRepairJob) {
        self.out.push(Effect::Log(WalJob::Repair(job)));
    }
    pub(super) fn on_store_worker(&mut self, job: StoreRepairJob) {
        self.out.push(Effect::Store(StoreJob::Repair(job)));
    }
    pub(super) fn on_apply_worker(&mut self, job: ApplyRepairJob) {
        self.out.push(Effect::State(ApplyWorkerJob::Repair(job)));
    }
}
