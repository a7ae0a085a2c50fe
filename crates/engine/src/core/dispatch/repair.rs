//! Routes the inputs that concern damage to `Repair`, and those that concern snapshots to `Fetches`. The
//! two meet here, because a snapshot may be a repair.

use crate::StateMachine;
use crate::core::Core;
use crate::core::Group;
use crate::core::effect::Effect;
use crate::core::events::Event;
use crate::core::hash_check;
use crate::core::repair::{Refusal, Subject, answer_entry_request, send_entries};
use crate::core::snapshots::{Fetches, Release};
use crate::effects::jobs::StoreJob;
use crate::extension::{ApplyHooks, CoreHooks};
use crate::multiraft::evicting_map::EvictingMap;
use crate::multiraft::wire::{NodeMessage, SnapshotFetch};
use crate::repair::{
    ApplyRepairJob, RepairAction, RepairMessage, ScrubConfig, StoreRepairJob, WalRepairJob,
};
use crate::types::{GroupId, LogIndex, NodeId, Term, limits};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_raft::{Damage, Input};
use quorate_storage::wal::DamagedEntry;
use std::path::PathBuf;

fn subject<'a, M: StateMachine>(
    groups: &'a EvictingMap<Group<M>>,
    fetches: &Fetches,
    group: GroupId,
) -> Option<Subject<'a>> {
    Some(Subject { state: &groups.get(&group)?.state, is_fetching: fetches.contains(group) })
}

impl<M: StateMachine> Core<M> {
    /// Sets how often and how fast the scrubber runs.
    pub fn configure_scrub(&mut self, config: ScrubConfig) {
        self.repair.scrubber.configure(config);
    }

    /// Reports a part of the store file that the start has rebuilt.
    pub(crate) fn structure_rebuilt(&mut self, name: &'static str) {
        self.repair.scrubber.on_structure_rebuilt(name, &mut self.decisions);
        self.carry_out();
    }

    /// Reports a damaged WAL segment that the start has found.
    pub(crate) fn segment_retired(&mut self, path: PathBuf) {
        self.repair.scrubber.on_segment_retired(path, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn on_repair_action(&mut self, action: RepairAction) {
        let Core { facts, groups, fetches, repair, decisions: out, .. } = self;
        match action {
            RepairAction::EntriesDamaged(entries) => self.on_entries_damaged(&entries),
            RepairAction::EntriesReplaced(group, entries) => {
                self.on_entries_replaced(group, &entries)
            }
            RepairAction::ReadForPeer(to, request, entries) => {
                send_entries(facts, to, request, entries, out)
            }

            RepairAction::PageDamaged => out.on_store_worker(StoreRepairJob::Examine),
            RepairAction::Examined(found) => {
                repair.store.on_examined(found, |group| groups.contains_key(&group), out);
                self.review_stores();
            }
            RepairAction::LeafReplaced(leaf, is_written) => {
                if let Some(subject) = subject(groups, fetches, leaf.group) {
                    repair.store.on_leaf_replaced(facts, subject, &leaf, is_written, out);
                }
            }

            RepairAction::Quarantined { group, can_reopen } => {
                if groups.contains_key(&group) {
                    repair.store.on_quarantined(facts, group, can_reopen, out);
                }
            }
            RepairAction::Failed(group, failure) => self.on_replica_failed(group, failure),
            RepairAction::Import { group, start, items, outcome } => {
                self.begin_import(group, start, *items, outcome)
            }
            RepairAction::ReplayWanted { group, from, to } => match facts.host.replica(group) {
                Some(replica) if from > replica.persisted() => {
                    let entries = replica.cached_entries(from, to, limits::APPEND_BYTES_MAX);
                    out.on_apply_worker(ApplyRepairJob::Replay(group, entries))
                }
                replica => {
                    let to = replica.map_or(to, |replica| to.min(replica.persisted()));
                    out.on_wal_worker(WalRepairJob::ReadForReplay { group, from, to })
                }
            },
            RepairAction::ReadForReplay(group, entries) => {
                out.on_apply_worker(ApplyRepairJob::Replay(group, entries))
            }
            RepairAction::Released(group) => {
                repair.failures.on_released(group, fetches.contains(group), out);
                if let Some(subject) = subject(groups, fetches, group) {
                    repair.store.on_released(facts, subject, out);
                }
            }

            RepairAction::RangesPinned(offer) => repair.pauses.on_pinned(&offer, out),
            RepairAction::RangeRead(reply) => self.on_chunk_reply(self.facts.node(), *reply),

            RepairAction::BatchesCounted(batches) => {
                self.positions.on_measured(facts, batches, out)
            }
            RepairAction::Outdated { acked, last } => {
                self.positions.stop_as_outdated(facts, acked, last, out)
            }

            RepairAction::ConfigureScrub(config) => repair.scrubber.configure(config),
            RepairAction::StartScrub(request) => repair.scrubber.request(request),
            RepairAction::FilesDeleted(files) => {
                repair.scrubber.on_files_deleted(facts.now_ms, files, out)
            }
            RepairAction::Scrubbed { bytes, is_done, rebuilt, retired } => {
                if !rebuilt.is_empty() {
                    out.on_apply_worker(ApplyRepairJob::Checkpoint(GroupId::ROOT));
                }
                rebuilt
                    .into_iter()
                    .for_each(|name| repair.scrubber.on_structure_rebuilt(name, out));
                retired.into_iter().for_each(|path| repair.scrubber.on_segment_retired(path, out));
                repair.scrubber.on_step(facts, bytes, is_done, out);
            }
        }
    }

    pub(super) fn on_repair_message(&mut self, from: NodeId, message: RepairMessage) {
        let Core { facts, groups, fetches, repair, decisions: out, .. } = self;
        match message {
            RepairMessage::EntryRequest(request) => {
                let unstarted_last = self.lifecycle.orphan(request.group).map(|log| log.last);
                answer_entry_request(facts, from, request, unstarted_last, out);
            }
            RepairMessage::EntryReply { request, holding, committed } => {
                if repair.log.on_answer(facts, (from, request), holding, committed, out) {
                    self.carry_out();
                    self.review_log(request.group);
                }
            }

            RepairMessage::LeafRequest(leaf) => {
                out.on_store_worker(StoreRepairJob::Rebuild(from, leaf))
            }
            RepairMessage::LeafReply { leaf, image } => {
                repair.store.on_leaf(from, leaf, image, out)
            }

            RepairMessage::SnapshotRequest { group, at_least } => {
                if let Some(entry) = groups.get(&group) {
                    let is_damaged =
                        repair.store.is_damaged(group) || repair.failures.contains(group);
                    repair.resyncs.on_request(from, &entry.state, at_least, is_damaged, out);
                }
            }
            RepairMessage::SnapshotOffer { group, meta } => {
                if let Some(subject) = subject(groups, fetches, group) {
                    repair.on_snapshot_offer(facts, subject, from, meta, out);
                }
            }

            RepairMessage::RangeRequest { group, at_least } => {
                repair.ranges.postpone(facts, group);
                if let Some(entry) = groups.get(&group) {
                    repair.pauses.on_request(facts, &entry.state, from, at_least, out);
                }
            }
            RepairMessage::RangeOffer(offer) => {
                if let Some(subject) = subject(groups, fetches, offer.group) {
                    repair.on_range_offer(facts, subject, from, offer, out);
                }
            }
            RepairMessage::RangeRelease { group } => {
                repair.pauses.on_release(facts.now_ms, from, group, out)
            }
            RepairMessage::RangeFetch(fetch) => {
                repair.ranges.postpone(facts, fetch.group);
                out.on_store_worker(StoreRepairJob::ReadRange(from, fetch));
            }

            RepairMessage::WalPositions { positions, is_outdated } => {
                self.positions.on_report(facts, from, positions, is_outdated, out);
            }
        }
    }

    pub(super) fn send_repair(&mut self, to: NodeId, message: RepairMessage) {
        if to == self.facts.node() {
            return self.on_repair_message(to, message);
        }

        let message = NodeMessage::Repair(Box::new(message));
        if self.facts.may_send(to, &message) {
            self.send(to, message);
        }
    }

    pub(super) fn tick_repair(&mut self) {
        self.repair.follow_cluster_version(&self.facts, &mut self.decisions);
        for group in self.repair.log.groups() {
            self.review_log(group);
        }
        self.review_stores();
        let is_fetching = |group| self.fetches.contains(group);
        self.repair.failures.tick(&self.facts, is_fetching, &mut self.decisions);
        for group in self.repair.groups_to_resync() {
            self.review_resync(group);
        }
        self.repair.pauses.end_due(self.facts.now_ms, &mut self.decisions);

        if self.backoffs.end_pauses(self.facts.now_ms) {
            self.start_fetches();
        }
        let leads = |group| self.groups.get(&group).is_some_and(Group::leads);
        let is_damaged = |group| self.repair.store.is_damaged(group);
        self.backoffs.tick(self.facts.now_ms, leads, is_damaged, &mut self.decisions);
        self.review_offers();

        self.repair.scrubber.tick(&self.facts, self.shutdown.is_leaving(), &mut self.decisions);
        self.repair.report(&self.facts, &mut self.decisions);
        self.carry_out();
    }

    fn review_log(&mut self, group: GroupId) {
        let subject =
            subject(&self.groups, &self.fetches, group).expect("a damaged group is hosted");
        self.repair.log.review(&self.facts, subject, &mut self.decisions);
        self.carry_out();
    }

    fn review_stores(&mut self) {
        for group in self.repair.store.groups() {
            let subject =
                subject(&self.groups, &self.fetches, group).expect("a damaged group is hosted");
            self.repair.store.review(&self.facts, subject, &mut self.decisions);
        }
        self.carry_out();
    }

    pub(super) fn review_resync(&mut self, group: GroupId) {
        let before =
            subject(&self.groups, &self.fetches, group).expect("a damaged group is hosted");
        let may_combine = self.repair.review_resync(&self.facts, before, &mut self.decisions);
        self.carry_out();

        if M::Extension::HAS_IDENTICAL_TREES {
            let after = subject(&self.groups, &self.fetches, group).expect("it is still hosted");
            self.repair.review_ranges(&self.facts, after, may_combine, &mut self.decisions);
            self.carry_out();
        }
    }

    /// Tells the group's replica which of its log entries were found damaged during WAL recovery.
    /// Called before the replica's first step.
    pub(super) fn mark_recovered_damage(&mut self, group: GroupId) {
        let entries = self.repair.log.take_kept(group);
        self.on_entries_damaged(&entries);
    }

    fn on_entries_damaged(&mut self, entries: &[DamagedEntry]) {
        for of_group in entries.chunk_by(|a, b| a.group == b.group) {
            let group = of_group[0].group;
            if !self.groups.contains_key(&group) {
                self.repair.log.keep_for_later(group, of_group);
                continue;
            }

            let mark = |entry: &&DamagedEntry| {
                let damage =
                    Damage { index: entry.index, term: entry.term, was_synced: entry.was_synced };
                self.facts.host.with_replica(group, |replica, _| replica.mark_damaged(damage))
            };
            let new: Vec<&DamagedEntry> = of_group.iter().filter(mark).collect();
            self.repair.log.on_damaged(&new, &mut self.decisions);
        }
        self.carry_out();
    }

    fn on_entries_replaced(&mut self, group: GroupId, entries: &[(LogIndex, Term)]) {
        if self.repair.log.is_damaged(group) {
            let count = self
                .facts
                .host
                .with_replica(group, |replica, fx| replica.mark_repaired(entries, fx));
            self.repair.log.on_repaired(count);
            self.review_log(group);
        }
    }

    /// Carries out what has been decided, and then starts the queued fetches that may run.
    pub(super) fn start_fetches(&mut self) {
        self.carry_out();
        if self.disk.pauses_fetches(self.facts.now_ms) {
            return probe("raft/fetch-waits-for-space");
        }

        let is_paused = |group| self.backoffs.is_paused(group);
        let is_root_damaged = self.repair.store.is_damaged(GroupId::ROOT);
        if self.fetches.start(self.facts.now_ms, is_paused, is_root_damaged, &mut self.decisions) {
            self.disk.on_fetch_begun(&self.facts);
        }
        self.carry_out();
    }

    /// Handles a chunk of a snapshot, or the reply that `from` cannot supply it.
    pub(super) fn on_chunk_reply(&mut self, from: NodeId, reply: NodeMessage) {
        let out = &mut self.decisions;
        match reply {
            NodeMessage::SnapshotChunk(chunk) => {
                if let Some((sender, chunk)) = self.repair.ranges.on_chunk(from, chunk) {
                    self.fetches.on_chunk(self.facts.now_ms, sender, chunk, out);
                }
            }
            NodeMessage::SnapshotGone { group, id, meta_index } => {
                if self.repair.ranges.on_refusal(from, group, id, meta_index, out)
                    == Refusal::ForFetch
                {
                    self.fetches.on_gone(from, group, id, meta_index, out);
                }
            }
            _ => unreachable!("a fetch has no other replies"),
        }
    }

    /// Notifies Raft that the snapshot is in a durable checkpoint, so that the log may start at its
    /// index.
    pub(super) fn on_snapshot_durable(&mut self, group: GroupId, meta: SnapshotMeta) {
        probe("raft/snapshot-durable");
        self.counters.snapshots_fetched += 1;
        self.disk.on_snapshot_installed(group);
        self.fetches.on_durable(group);

        if let Some(entry) = self.groups.get_mut(&group) {
            entry.state.conf = meta.conf.clone();
            self.review_publication();
        }
        self.extension.on_state_replaced(group, meta.index);
        self.facts.host.step(group, Input::SnapshotInstalled { meta });

        self.repair.imports.end(group, Ok(()));
        self.repair.on_fetch_ended(&self.facts, group, true, &mut self.decisions);
        self.start_fetches();
    }

    pub(super) fn on_snapshot_too_large(&mut self, group: GroupId, index: LogIndex) {
        if self.fetches.is_loading(group, index) {
            probe("raft/snapshot-lacks-space");
            self.emit(Effect::Report(Event::SnapshotTooLarge(group)));
            self.disk.on_snapshot_too_large(self.facts.now_ms);
            self.repair.imports.end(group, Err("the disk has no space for the state"));
            self.refuse_fetch(group, index);
        }
    }

    /// Handles a failure to produce a snapshot, or to restore the one at `fetched`.
    pub(super) fn on_snapshot_failure(
        &mut self,
        group: GroupId,
        fetched: Option<LogIndex>,
        cause: String,
    ) {
        self.repair.imports.end(group, Err(&cause));
        self.emit(Effect::Report(Event::TransferFailed(group, cause)));
        self.backoffs.pause(&self.facts, group);
        if let Some(index) = fetched {
            self.refuse_fetch(group, index);
        }
    }

    /// Aborts the fetch of the snapshot at `index`, and notifies Raft that the snapshot was not
    /// installed.
    pub(super) fn refuse_fetch(&mut self, group: GroupId, index: LogIndex) {
        if self.fetches.abort(group, Some(index), &mut self.decisions) {
            self.repair.on_fetch_ended(&self.facts, group, false, &mut self.decisions);
        }
        self.repair.imports.end(group, Err("the installation was interrupted"));
        self.facts.host.step(group, Input::SnapshotRefused { index });
        self.start_fetches();
    }

    /// Handles the apply worker's report that a snapshot is ready for `to` to fetch, or that it could
    /// not prepare one. Either that peer has asked for it to repair its replica, or Raft has.
    pub(super) fn on_snapshot_pinned(
        &mut self,
        group: GroupId,
        to: NodeId,
        meta: Option<SnapshotMeta>,
    ) {
        if let Some(meta) = &meta {
            self.note_offer(group, to, meta.index);
        }
        if self.repair.resyncs.on_pinned(group, to, meta.as_ref(), &mut self.decisions) {
            return;
        }
        let Some(meta) = meta else {
            return self.facts.host.step(group, Input::SnapshotFailed { to });
        };

        if self.groups.get(&group).is_some() {
            self.trimmer.on_snapshot_offered(self.facts.now_ms, group, to, meta.index);
        }
        self.facts.host.step(group, Input::SnapshotReady { to, meta });
    }

    /// Makes a leader's snapshot wait for a comparison. A group that has quiesced has had one.
    fn note_offer(&mut self, group: GroupId, to: NodeId, index: LogIndex) {
        if self.groups.get(&group).is_some_and(Group::leads) && self.facts.host.is_awake(group) {
            let until_ms = self.facts.now_ms + hash_check::majority_wait_ms(&self.facts);
            self.unchecked_offers.add(group, to, index, until_ms);
        } else {
            self.unchecked_offers.remove(group, to);
        }
    }

    pub(super) fn on_chunk_requested(&mut self, from: NodeId, fetch: SnapshotFetch) {
        match self.unchecked_offers.withhold(from, fetch) {
            Some(fetch) => self.serve_chunk(from, fetch),
            None => self.review_offers(),
        }
    }

    fn review_offers(&mut self) {
        let mut offers = std::mem::take(&mut self.unchecked_offers);
        let standing = |group, to, index| {
            let Group { state, hashes, .. } = self.groups.get(&group).filter(|it| it.leads())?;
            let has_state = !self.repair.failures.contains(group);
            has_state.then(|| hashes.own_standing(&self.facts, state, to, index))
        };

        let is_in_doubt = |group| M::Extension::withholds_snapshot(self, group);

        let releases = offers.review(self.facts.now_ms, standing, is_in_doubt);
        self.unchecked_offers = offers;

        for release in releases {
            match release {
                Release::Serve(to, fetch) => self.serve_chunk(to, fetch),
                Release::Refuse(to, SnapshotFetch { group, id, meta_index, .. }) => {
                    self.send(to, NodeMessage::SnapshotGone { group, id, meta_index })
                }
            }
        }
    }

    /// Passes a peer's request for a chunk to the store worker.
    fn serve_chunk(&mut self, from: NodeId, fetch: SnapshotFetch) {
        let SnapshotFetch { group, id, meta_index, .. } = fetch;
        if self.extension.is_diverged(group) {
            self.send(from, NodeMessage::SnapshotGone { group, id, meta_index });
            return self.on_snapshot_failure(
                group,
                None,
                "this replica differs from the others".into(),
            );
        }
        // The peer asks again.
        if M::Extension::withholds_snapshot(self, group) {
            return;
        }

        if let Some(entry) = self.groups.get(&group) {
            self.trimmer.on_chunk_requested(self.facts.now_ms, &entry.state, from, meta_index);
        }
        self.emit(Effect::Store(StoreJob::Serve { to: from, fetch }));
    }
}
