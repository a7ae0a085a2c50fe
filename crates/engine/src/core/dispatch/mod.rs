//! The methods of `Core`. They pass each input to the parts that it concerns, and carry out what those
//! decide. A condition that joins the state of several parts, such as `is_idle`, is also here.
//!
//! A part that is given `&mut self.decisions` must be followed by `carry_out`.

mod applied;
mod failures;
mod groups;
mod leaders;
mod messages;
mod raft_output;
mod reads;
mod repair;
mod requests;
mod space;
mod status;
mod tick;

pub(super) use tick::Ticker;

use super::action::{Action, AnswerOf};
use super::config::CoreConfig;
use super::decision::Decision;
use super::effect::Effect;
use super::facts::Facts;
use super::lifecycle::Lifecycle;
use super::proposals::{Proposals, RequestKind};
use super::reads::ReadRounds;
use super::repair::Repair;
use super::shutdown::Shutdown;
use super::{Core, GroupStart};
use crate::StateMachine;
use crate::cluster::state::ClusterState;
use crate::effects::jobs::{ApplyWorkerJob, StoreJob, WalJob};
use crate::extension::{ConfigOf, CoreHooks, JobOf};
use crate::multiraft::output::BatchId;
use crate::types::GroupId;
use crate::types::health::Resource;
use crate::types::version::ClusterVersion;
use quorate_raft::Input;
use quorate_storage::wal::DamagedEntry;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Debug builds check the core's invariants only while at most this many requests are pending.
const REQUESTS_COUNTED_MAX: usize = 1_000;

impl<M: StateMachine> Core<M> {
    /// Creates the core from the recovered replicas in `starts`. `orphans` holds the Raft logs that
    /// the WAL has for groups that are missing from the store. The `conf` and `applied` fields of
    /// each orphan are ignored. The entries in `damaged` cannot be read.
    pub(crate) fn new(
        config: CoreConfig,
        extension: ConfigOf<M>,
        starts: Vec<GroupStart<M>>,
        root: Arc<ClusterState>,
        orphans: BTreeMap<GroupId, quorate_raft::Boot>,
        damaged: Vec<DamagedEntry>,
    ) -> Core<M> {
        let mut core = Core {
            extension: M::Extension::new(extension, &config),
            groups: Default::default(),
            counters: Default::default(),
            ticker: Default::default(),
            decisions: Default::default(),
            out: Vec::new(),
            outbox: Default::default(),
            roles: Vec::new(),

            // The parts.
            proposals: Proposals::new(),
            read_rounds: ReadRounds::new(config.origin),
            early_apply: Default::default(),
            health: Default::default(),
            leadership: Default::default(),
            membership: Default::default(),
            publication: Default::default(),
            lifecycle: Lifecycle::new(&root.catalogue, orphans),
            moves: Default::default(),
            weights: Default::default(),
            quiescence: Default::default(),
            disk: Default::default(),
            trimmer: Default::default(),
            fetches: Default::default(),
            backoffs: Default::default(),
            unchecked_offers: Default::default(),
            repair: Repair::new(config.origin, damaged),
            positions: Default::default(),
            upgrade: Default::default(),
            shutdown: Shutdown::new(root.removed.contains(&config.node)),
            facts: Facts::new(config, root),
        };

        for start in starts {
            core.start_group(start);
        }
        core.review_publication();
        core
    }

    /// Records the results of recovery. `prepared` is the cluster version that a binary must
    /// support to open the data directory. `log_starts_amended` is the number of Raft logs whose
    /// start index had to be repaired, and `batches` the number of batches in the WAL.
    pub(crate) fn recovered(
        &mut self,
        prepared: ClusterVersion,
        log_starts_amended: u64,
        batches: u64,
    ) {
        self.positions.set_recovered(batches);
        self.upgrade.set_recovered(prepared);
        self.counters.log_starts_amended = log_starts_amended;
    }

    /// Lets the core hand out committed entries before the WAL has synced them.
    pub(crate) fn allow_early_apply(&mut self) {
        self.early_apply.is_allowed = true;
    }

    /// Makes `Effect::Roles` list every group whose Raft state may have changed in any way, so that a
    /// simulator can check those.
    #[cfg(feature = "inside")]
    pub fn list_every_step(&mut self) {
        self.facts.host.lists_every_step = true;
    }

    /// Advances the core's clock. The driver must call this at the start of every iteration, not
    /// only on ticks. Otherwise a timer that starts after a pause would use a stale clock and
    /// fire early.
    pub fn at(&mut self, now_ms: u64) {
        self.facts.now_ms = self.facts.now_ms.max(now_ms);
    }

    /// Processes one action. Its effects are returned by the next `end_iteration`.
    pub fn handle(&mut self, action: Action<M>) {
        match action {
            Action::Tick { now_ms } => self.tick(now_ms),
            Action::Extension(action) => M::Extension::on_action(self, action),

            // From the transport.
            Action::Frame { from, incarnation, message } => {
                self.on_frame(from, incarnation, message)
            }
            Action::PeerUp { peer } => self.on_peer_up(peer),
            Action::PeerSupports { peer, version } => self.on_handshake(peer, version),
            Action::PeerDown { peer } => self.on_peer_down(peer),
            Action::Unreachable { peer } => self.on_unreachable(peer),
            Action::RemovalReported { by, agreed } => {
                self.shutdown.on_removal_reported(by, agreed);
                self.review_removal();
            }

            // From clients and operators.
            Action::Propose { group, token, command } => {
                M::Extension::submit(self, group, token, command)
            }
            Action::ProposeCluster { token, command } => self.propose_cluster(token, &command),
            Action::Read { group, token } => self.read(group, token, self.check_served(group)),
            Action::ReadInAnyPhase { group, token } => {
                self.read(group, token, self.check_hosted(group))
            }
            Action::ReadApplied { token, group, from } => self.read_applied(token, group, from),
            Action::Transfer { group, token, to } => self.request_transfer(group, token, to),
            Action::Membership { token, change } => self.request_change(token, &change),
            Action::UpgradeStatus { token } => {
                self.decisions.push(Decision::AnswerUpgradeStatus(token))
            }
            Action::FinalizeUpgrade { token } => {
                let admission = self.check_open(GroupId::ROOT);
                let root = &self.groups[&GroupId::ROOT].state;
                self.upgrade.finalize(&self.facts, root, token, admission, &mut self.decisions);
            }
            Action::Defragment { token } => self.defragment(token),
            Action::Cancel { token } => self.cancel(token),

            // From the runtime.
            Action::SeekPromotion => self.publication.seek_promotion(),
            Action::RetainLogs { ms, bytes } => self.trimmer.set_retention(ms, bytes),
            Action::SetLeaderPriority(priority) => self.set_priority(priority),
            Action::LimitWaitingWrites(bytes) => self.facts.config.waiting_bytes_max = bytes,
            Action::Delayed { by: Resource::Wal, ms } => self.health.on_synced(&self.facts, ms),
            Action::Delayed { by: Resource::Store, ms } => {
                self.health.on_running(&self.facts, Resource::Store, ms)
            }
            Action::Delayed { by, ms } => self.health.on_delay(&self.facts, by, ms),
            Action::HandOver => self.hand_over(),
            Action::Stop => self.stop(),

            // From the WAL worker.
            Action::Persisted { batch } => self.on_persisted(batch),
            Action::EntriesRead { group, purpose, from, entries } => {
                self.facts.host.step(group, Input::EntriesRead { purpose, from, entries });
            }
            Action::AppliedRead { token, group, entries } => {
                self.answer_entries(token, group, entries)
            }
            Action::WalMeasured { space, is_blocked } => {
                self.disk.on_wal_measured(space, is_blocked, self.facts.host.unsynced_bytes());
                self.review_disk();
            }

            // From the apply worker and the store worker.
            Action::Applied { batch } => self.on_applied(*batch),
            Action::Compacted { answered } => {
                answered.into_iter().for_each(|entry| self.answer_applied(entry))
            }
            Action::Resized { group, used_bytes } => self.on_resized(group, used_bytes),
            Action::CheckpointAwaitsWal => {
                self.early_apply.on_checkpoint_begun(&self.facts, &mut self.decisions)
            }
            Action::CheckpointDone { trim_to } => self.on_checkpoint(trim_to),
            Action::VersionPrepared { version } => {
                self.upgrade.on_prepared(&self.facts, version, &mut self.decisions);
                self.propose_version();
            }
            Action::Space { pressure } => {
                self.facts.pressure = pressure;
                self.review_disk();
                self.release_throttled();
            }
            Action::StoreSpace(space) => self.disk.on_store_measured(space),
            Action::Defragmented => self.on_defragmented(),

            // From the same workers, about snapshots and repairs.
            Action::SnapshotReady { group, to, meta } => {
                self.on_snapshot_pinned(group, to, Some(meta))
            }
            Action::SnapshotFailed { group, to } => self.on_snapshot_pinned(group, to, None),
            Action::ChunkInstalled(installed) => {
                let is_repair = self.repair.resyncs.is_fetching(installed.group);
                self.fetches.on_chunk_installed(
                    &self.facts,
                    installed,
                    is_repair,
                    &mut self.decisions,
                );
            }
            Action::SnapshotDurable { group, meta } => self.on_snapshot_durable(group, meta),
            Action::SnapshotRefused { group, meta } => self.refuse_fetch(group, meta.index),
            Action::SnapshotTooLarge { group, index } => self.on_snapshot_too_large(group, index),
            Action::TransferFailed { group, fetched, cause } => {
                self.on_snapshot_failure(group, fetched, cause)
            }
            Action::Repair(action) => self.on_repair_action(action),
        }
        self.carry_out();
    }

    /// Carries out what a part has just decided.
    #[inline]
    fn carry_out(&mut self) {
        // Most calls find nothing to do. Without the recursion, this much can be inlined.
        if !self.decisions.is_empty() {
            self.execute_all();
        }
    }

    #[inline(never)]
    fn execute_all(&mut self) {
        for decision in self.decisions.take() {
            self.execute(decision);
            self.carry_out();
        }
    }

    #[inline(never)]
    fn execute(&mut self, decision: Decision) {
        let host = &mut self.facts.host;
        match decision {
            Decision::Step(group, input) => host.step(group, input),
            Decision::Receive(message) => host.receive(message),
            Decision::Suspend { group, is_suspended } => {
                host.with_replica(group, |replica, fx| replica.set_suspended(is_suspended, fx));
            }
            Decision::LimitApplying { group, limit } => {
                host.with_replica(group, |replica, fx| replica.set_apply_limit(limit, fx));
            }
            Decision::DiscardEntries { group, from } => host.discard_damaged(group, from),
            Decision::TrimLog { group, index, keeps_nothing } => {
                host.trim(group, index, keeps_nothing)
            }
            Decision::DropLog(group) => {
                host.drop_log(group);
                self.lifecycle.on_log_dropped(group);
            }
            Decision::Restore { group, from, meta } => {
                let is_accepted =
                    host.with_replica(group, |replica, fx| replica.restore_from(from, meta, fx));
                self.repair.on_restore(group, from, is_accepted, &mut self.decisions);
            }

            Decision::Send(to, message) => self.send(to, message),
            Decision::SendRepair(to, message) => self.send_repair(to, message),
            Decision::SendMembership { to, stamp, message } => {
                self.send_membership(to, stamp, message)
            }
            Decision::ProposeCluster(command) => {
                _ = self.propose_own_cluster(&command, RequestKind::Proposal)
            }
            Decision::ProposeAlarm { group, member, kind, is_raised } => {
                if let Some(command) = M::Extension::alarm_command(member, kind, is_raised) {
                    self.propose_internal(group, &command);
                }
            }

            // These would pile up behind a disk that hangs.
            Decision::Wal(WalJob::Repair(job)) if job.is_repeated() && self.is_wal_hung() => {}
            Decision::Wal(job) => self.emit(Effect::Log(job)),
            Decision::Store(job) => self.emit(Effect::Store(job)),
            Decision::Apply(job) => self.emit(Effect::State(job)),
            Decision::Report(event) => self.emit(Effect::Report(event)),

            Decision::Refuse(token, error) => self.reply(token, Err(error)),
            Decision::FailRequest { seq, error } => self.finish(seq, Err(error)),
            Decision::ConfirmTransfer(token) => self.reply(token, Ok(AnswerOf::Transferred)),
            Decision::AnswerUpgradeStatus(token) => {
                self.reply(token, Ok(AnswerOf::Upgrade(Box::new(self.upgrade_status()))));
            }

            Decision::RequestChunk(to, fetch) if self.repair.imports.contains(fetch.group) => {
                self.emit(Effect::Store(StoreJob::Serve { to, fetch }))
            }
            Decision::RequestChunk(from, fetch) => {
                self.repair.ranges.request_chunk(&self.facts, from, fetch, &mut self.decisions);
            }
            Decision::RefuseFetch(group, index) => self.refuse_fetch(group, index),
            Decision::ReviewResync(group) => self.review_resync(group),
            Decision::HandOverDamaged { group, source } => self.hand_over_damaged(group, source),
            Decision::StopAsOutdated(reason) => {
                self.shutdown
                    .stop_outdated_copy(reason, self.facts.now_ms + self.facts.election_ms());
            }
        }
    }

    /// Ends the iteration and returns the effects of all actions handled during it, in execution
    /// order.
    pub fn end_iteration(&mut self) -> Vec<Effect<M>> {
        self.resend_lost();

        // A checkpoint that waits for a full WAL could not free space, nor could it end a stop.
        self.facts.host.applies_early =
            self.early_apply.is_allowed && !self.is_disk_short() && !self.is_leaving();

        // Handling Raft's output can create more input for Raft; for example, a new leader unblocks
        // waiting requests. So repeat until there is no output. This terminates, because a proposal
        // or read that Raft drops is not retried before the next tick or leader change.
        loop {
            self.flush_proposals();
            self.flush_reads();
            let Some(output) = self.facts.host.drain() else { break };
            self.on_raft_output(output);
        }
        self.resend_to_reconnected();
        self.finish_stop();
        self.write_batch();

        let stop_reason = self.shutdown.take_reason();
        if stop_reason.is_some() {
            self.early_apply.before_stop(&self.facts, &mut self.decisions);
            self.carry_out();
        }

        self.out.extend(stop_reason.map(Effect::Stop));
        self.check();
        self.take_effects()
    }

    /// Returns the iteration's effects in the order of `Effect::sort_key`.
    fn take_effects(&mut self) -> Vec<Effect<M>> {
        let mut unsorted = std::mem::take(&mut self.out);
        let count = self.outbox.len() + unsorted.len();
        if count == 0 && self.roles.is_empty() {
            return Vec::new();
        }

        let mut effects = Vec::with_capacity(1 + count);
        let roles = std::mem::take(&mut self.roles);
        effects.push(Effect::Roles { roles, stepped: self.facts.host.take_stepped() });
        self.outbox.drain(|to, message| effects.push(Effect::Send { to, message }));

        // Effects are large and have few ranks, so this moves them less often than a sort would.
        while let Some(rank) = unsorted.iter().map(Effect::sort_key).min() {
            effects.extend(unsorted.extract_if(.., |effect| effect.sort_key() == rank));
        }
        effects
    }

    /// Passes the iteration's batch to the WAL worker.
    fn write_batch(&mut self) {
        let Some(sealed) = self.facts.host.seal() else { return };
        self.positions.on_batch(&self.facts, &sealed.batch.records, &mut self.decisions);
        self.emit(Effect::Log(WalJob::Write(sealed)));
        self.carry_out();
    }

    fn is_wal_hung(&self) -> bool {
        self.facts.host.is_wal_stalled() && !self.disk.is_wal_blocked()
    }

    fn on_persisted(&mut self, batch: BatchId) {
        let was_behind = self.facts.is_wal_behind();
        self.facts.host.persisted(batch);

        self.early_apply.on_synced(&self.facts, &mut self.decisions);
        self.carry_out();
        if was_behind {
            self.release_throttled();
        }
    }

    /// Asserts the invariants that hold after every iteration. This is linear in the number of
    /// requests, so it runs only with debug assertions (tests and the simulator).
    fn check(&self) {
        assert!(self.decisions.is_empty(), "a decision was not carried out");
        if !cfg!(debug_assertions) || self.proposals.len() > REQUESTS_COUNTED_MAX {
            return;
        }

        assert!(self.group_ids().eq(self.facts.host.groups()), "a group without a replica");
        self.check_quiesced();
        self.proposals.check(|group| self.groups.contains_key(&group));
        for (group, entry) in self.groups.loaded() {
            assert!(
                !entry.reads.is_queued() || self.read_rounds.is_due(*group),
                "group {group} has requests that nothing will flush"
            );
        }
    }

    /// Wakes a quiesced group.
    pub fn wake(&mut self, group: GroupId) {
        self.facts.host.wake(group);
    }

    /// Adds an effect to the current iteration.
    pub fn emit(&mut self, effect: Effect<M>) {
        self.out.push(effect);
    }

    /// Queues `job` for the apply worker, which passes it to `ApplyHooks::run_job`.
    pub fn run_on_apply_worker(&mut self, job: JobOf<M>) {
        self.out.push(Effect::State(ApplyWorkerJob::Extension(Box::new(job))));
    }
}
