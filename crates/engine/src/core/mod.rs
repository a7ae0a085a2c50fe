//! The core: a deterministic state machine that makes all of a member's decisions.
//!
//! `handle` processes one action, and `end_iteration` returns the resulting effects. `handle`
//! itself emits nothing, so all actions of one iteration share one WAL batch, one frame per peer
//! and one read-index round per group.
//!
//! The core never blocks and never uses a disk, socket or clock. It queues the requests that it
//! cannot serve yet; their number is limited, and they time out. Every request is answered exactly
//! once, unless it is cancelled.
//!
//! Each concern has its own module, with its own state: `requests` (proposals), `read_index`,
//! `membership`, `lifecycle` (creating and destroying groups), `quiescence`, `shutdown` and so on.
//! Start with [`action`] and [`effect`], the core's inputs and outputs.

pub mod action;
mod admission;
mod applied;
mod backpressure;
mod chunk_timer;
pub mod config;
mod disk_report;
pub mod effect;
pub mod events;
pub mod full_disk;
mod group;
mod hash_check;
mod leader_balance;
mod leaderless;
mod leadership;
mod lifecycle;
mod log_reads;
mod log_repair;
mod membership;
mod outdated;
mod peers;
pub mod quiescence;
pub mod quota;
mod raft_output;
mod range_offers;
mod range_resync;
mod read_index;
pub mod reads;
mod repair;
mod replica_moves;
mod requests;
mod resync;
mod retention;
mod scrub;
mod shutdown;
mod snapshot_backoff;
mod snapshot_fetch;
mod store_repair;
mod succession;
mod tick;
mod trim;
pub mod upgrade;
mod weights;

use crate::workers::jobs::ApplyWorkerJob;
pub use admission::Admission;
pub use group::Group;
pub(crate) use requests::BATCH_BYTES_MAX;
pub use requests::PendingQuery;
pub use tick::SCAN_MS;

use crate::StateMachine;
use crate::apply::{AppliedBatch, Pressure};
use crate::cluster::state::ClusterState;
use crate::extension::{ConfigOf, CoreHooks, JobOf};
use crate::multiraft::evicting_map::EvictingMap;
use crate::multiraft::host::Host;
use crate::multiraft::outbox::Outbox;
use crate::multiraft::output::SoftState;
use crate::types::version::ClusterVersion;
use crate::types::{Error, GroupId, HardState, LogIndex};
use action::{Action, Answer, AnswerOf, RequestResult, Token};
use backpressure::Backpressure;
use config::CoreConfig;
use effect::Effect;
use full_disk::DiskState;
use leader_balance::Leaders;
use lifecycle::Lifecycle;
use membership::Membership;
use outdated::WalPositions;
use peers::Peers;
use quiescence::Quiescence;
use quorate_raft::Input;
use quorate_storage::wal::DamagedEntry;
use read_index::ReadRounds;
use repair::Repair;
use replica_moves::Moves;
use requests::Requests;
use shutdown::Shutdown;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use succession::Succession;
use tick::Ticker;
use trim::Untrimmed;
use upgrade::Upgrade;
use weights::Weights;

/// Debug builds check the core's invariants only while at most this many requests are pending.
const REQUESTS_COUNTED_MAX: usize = 1_000;

/// Monotonic counters of the core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounters {
    /// Number of times that input from a peer was dropped as unauthorized or invalid.
    pub frames_refused: u64,
    /// Number of Raft snapshots that were fetched and made durable.
    pub snapshots_fetched: u64,
    /// Number of Raft logs whose start index was repaired at boot, because the member had stopped
    /// after checkpointing a Raft snapshot but before recording the log's new start in the WAL.
    pub log_starts_amended: u64,
}

/// The deterministic state machine that makes all of a member's decisions. Feed it with `handle`
/// and collect its effects with `end_iteration`.
#[derive(Debug)]
pub struct Core<M: StateMachine> {
    /// The state of the state machine's extension.
    pub extension: M::Extension,
    config: CoreConfig,
    now_ms: u64,
    /// The Raft replicas of all groups.
    host: Host,
    groups: EvictingMap<Group<M>>,
    /// The cluster's membership and its catalogue (list) of groups, as of this member's applied
    /// index in the root group.
    root: Arc<ClusterState>,
    pressure: Pressure,
    counters: CoreCounters,

    /// The effects that the current iteration has produced. `end_iteration` adds the messages in
    /// `outbox` and the role changes in `roles`.
    out: Vec<Effect<M>>,
    outbox: Outbox,
    roles: Vec<SoftState>,
    /// Groups with reads that have not been passed to Raft yet.
    groups_to_flush: BTreeSet<GroupId>,

    requests: Requests<M>,
    read_rounds: ReadRounds,
    backpressure: Backpressure,
    membership: Membership,
    lifecycle: Lifecycle,
    quiescence: Quiescence,
    peers: Peers,
    ticker: Ticker,
    untrimmed: Untrimmed,
    retention: retention::Retention,
    disk: DiskState,
    /// The request that is waiting for the running defragmentation.
    defragmenting: Option<Token>,
    moves: Moves,
    weights: Weights,
    leaders: Leaders,
    succession: Succession,
    upgrade: Upgrade,
    repair: Repair,
    positions: WalPositions,
    shutdown: Shutdown,
}

/// The state of one replica at startup, recovered from the WAL and the store's checkpoint.
#[derive(Debug)]
pub struct GroupStart<M: StateMachine> {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's Raft state.
    pub boot: quorate_raft::Boot,
    /// The applied state when the store was opened (`Applier::boot_batch`).
    pub state: AppliedBatch<M>,
}

impl<M: StateMachine> Core<M> {
    /// Creates the core from the recovered replicas in `starts`. `orphans` holds the Raft logs that
    /// the WAL has for groups that are missing from the store. The `conf` and `applied` fields of
    /// each orphan are ignored.
    pub fn new(
        config: CoreConfig,
        extension: ConfigOf<M>,
        starts: Vec<GroupStart<M>>,
        root: Arc<ClusterState>,
        orphans: BTreeMap<GroupId, quorate_raft::Boot>,
    ) -> Core<M> {
        Core::with_damage(config, extension, starts, root, orphans, Vec::new())
    }

    /// Like `new`, for Raft logs in which the entries in `damaged` cannot be read.
    pub(crate) fn with_damage(
        config: CoreConfig,
        extension: ConfigOf<M>,
        starts: Vec<GroupStart<M>>,
        root: Arc<ClusterState>,
        orphans: BTreeMap<GroupId, quorate_raft::Boot>,
        damaged: Vec<DamagedEntry>,
    ) -> Core<M> {
        let mut core = Core {
            extension: M::Extension::new(extension, &config),
            now_ms: 0,
            host: Host::new(config.node, config.trim, config.election_ticks),
            groups: EvictingMap::default(),
            pressure: Pressure::default(),
            counters: CoreCounters::default(),
            out: Vec::new(),
            outbox: Outbox::default(),
            roles: Vec::new(),
            groups_to_flush: BTreeSet::new(),
            requests: Requests::new(),
            read_rounds: ReadRounds::new(config.origin),
            backpressure: Backpressure::default(),
            membership: Membership::default(),
            lifecycle: Lifecycle::new(&root.catalogue, orphans),
            quiescence: Quiescence::default(),
            peers: Peers::default(),
            ticker: Ticker::default(),
            untrimmed: Untrimmed::default(),
            retention: Default::default(),
            disk: DiskState::default(),
            defragmenting: None,
            moves: Moves::default(),
            weights: Weights::default(),
            leaders: Leaders::default(),
            succession: Succession::default(),
            upgrade: Upgrade::new(),
            repair: Repair::new(config.origin, damaged),
            positions: WalPositions::default(),
            shutdown: Shutdown::new(root.removed.contains(&config.node)),
            config,
            root,
        };
        starts.into_iter().for_each(|start| core.start_group(start));
        core
    }

    fn start_group(&mut self, GroupStart { group, boot, state }: GroupStart<M>) {
        let alone = boot.conf.voters == [self.config.node] && !boot.conf.is_joint();
        let mut entry = Group::new(group, &boot);
        // If the group's state could not be opened, `state` is an empty placeholder. The
        // placeholder's index is below Raft's applied index, so reads of the group wait.
        entry.applied = state.index;
        entry.state_hash = (state.index, state.state_hash);
        entry.follow_hash(state.sampled_hashes);
        entry.alarms = state.alarms.unwrap_or_default();
        entry.used_bytes = state.used_bytes;
        self.pressure = state.pressure;
        self.groups.insert(group, entry);
        M::Extension::on_changes(self, group, state.changes, false);
        self.host.add(self.config.raft_config(group), boot);
        self.mark_recovered_damage(group);
        if alone {
            self.host.step(group, Input::Campaign);
        }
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
        self.upgrade.prepared = prepared;
        self.counters.log_starts_amended = log_starts_amended;
    }

    /// Advances the core's clock. The driver must call this at the start of every iteration, not
    /// only on ticks. Otherwise a timer that starts after a disk stall would use a stale clock and
    /// fire early.
    pub fn at(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Processes one action. Its effects are returned by the next `end_iteration`.
    pub fn handle(&mut self, action: Action<M>) {
        match action {
            Action::Tick { now_ms } => self.tick(now_ms),
            Action::Frame { from, incarnation, message } => self.frame(from, incarnation, message),
            Action::PeerUp { peer } => self.peer(peer, true),
            Action::PeerSupports { peer, version } => self.peer_supports(peer, version),
            Action::PeerDown { peer } => {
                self.peer(peer, false);
                self.unreachable(peer);
            }
            Action::Unreachable { peer } => self.unreachable(peer),
            Action::Propose { group, token, command } => {
                M::Extension::submit(self, group, token, command)
            }
            Action::ProposeCluster { token, command } => self.propose_cluster(token, &command),
            Action::Read { group, token } => self.read(group, token, self.check_served(group)),
            Action::ReadInAnyPhase { group, token } => {
                self.read(group, token, self.check_hosted(group))
            }
            Action::Extension(action) => M::Extension::on_action(self, action),
            Action::Transfer { group, token, to } => self.transfer(group, token, to),
            Action::Membership { token, change } => self.change_membership(token, change),
            Action::UpgradeStatus { token } => self.reply_upgrade_status(token),
            Action::FinalizeUpgrade { token } => self.finalize_upgrade(token),
            Action::VersionPrepared { version } => self.version_prepared(version),
            Action::Cancel { token } => self.cancel(token),
            Action::Persisted { batch } => self.host.persisted(batch),
            Action::Applied { batch } => self.applied(*batch),
            Action::Compacted { answered } => {
                for entry in answered {
                    self.answer_applied(entry);
                }
            }
            Action::EntriesRead { group, purpose, from, entries } => {
                self.host.step(group, Input::EntriesRead { purpose, from, entries });
            }
            Action::CheckpointDone { held } => {
                self.drop_logs(&held);
                self.trim(held);
                if !self.has_spare_disk() {
                    self.trim_again();
                }
            }
            Action::Space { pressure } => {
                self.pressure = pressure;
                self.review_disk();
                self.release_throttled();
            }
            Action::StoreSpace(space) => self.disk.store = space,
            Action::WalMeasured { space, is_blocked } => self.wal_measured(space, is_blocked),

            Action::SnapshotTooLarge { group, index } => self.snapshot_too_large(group, index),
            Action::Defragment { token } => self.defragment(token),
            Action::Defragmented => {
                if let Some(token) = self.defragmenting.take() {
                    // A defragmentation also ends, unfinished, when a checkpoint lacks disk space.
                    // Report that case as an error.
                    let answer = match self.disk.store.missing_bytes {
                        0 => Ok(AnswerOf::Defragmented { began: true }),
                        _ => Err(Error::NoSpace),
                    };
                    self.reply(token, answer);
                }
            }
            Action::SnapshotReady { group, to, meta } => self.snapshot_ready(group, to, meta),
            Action::SnapshotFailed { group, to } => {
                if !self.offer_for_repair(group, to, None) {
                    self.host.step(group, Input::SnapshotFailed { to });
                }
            }
            Action::ChunkInstalled(installed) => self.chunk_installed(installed),
            Action::SnapshotDurable { group, meta } => self.snapshot_durable(group, meta),
            Action::SnapshotRefused { group, meta } => self.refuse_fetch(group, meta.index),
            Action::RemovalReported { by, agreed } => self.peer_reported_removal(by, agreed),
            Action::Repair(action) => self.on_repair_action(action),
            Action::ReadApplied { token, group, from } => self.read_applied(token, group, from),
            Action::AppliedRead { token, group, entries } => {
                self.answer_entries(token, group, entries)
            }
            Action::SeekPromotion => self.membership.seek_promotion(),
            Action::TransferFailed { group, fetched, cause } => {
                self.transfer_failed(group, fetched, cause)
            }
            Action::RetainLogs { ms, bytes } => self.retention.set(ms, bytes),
            Action::Stop => self.stop(),
            Action::HandOver => self.hand_over(),
            Action::SetLeaderPriority(priority) => self.set_priority(priority),
            Action::LimitWaitingWrites(bytes) => self.config.waiting_bytes_max = bytes,
        }
    }

    /// Ends the iteration and returns the effects of all actions handled during it, in execution
    /// order.
    pub fn end_iteration(&mut self) -> Vec<Effect<M>> {
        self.resend_lost();
        // Handling Raft's output can create more input for Raft; for example, a new leader unblocks
        // waiting requests. So repeat until there is no output. This terminates, because a proposal
        // or read that Raft drops is not retried before the next tick or leader change.
        loop {
            self.flush();
            let Some(output) = self.host.drain() else { break };
            self.handle_raft_output(output);
        }
        self.finish_stop();
        self.write_batch();
        let mut effects = std::mem::take(&mut self.out);
        self.outbox.drain(|to, message| effects.push(Effect::Send { to, message }));
        effects.extend(self.shutdown.take_reason().map(Effect::Stop));
        if !effects.is_empty() || !self.roles.is_empty() {
            let (roles, stepped) = (std::mem::take(&mut self.roles), self.host.take_stepped());
            effects.push(Effect::Roles { roles, stepped });
        }
        // Effects are large, and this sort moves each of them only once.
        effects.sort_by_cached_key(Effect::sort_key);
        self.check();
        effects
    }

    /// Asserts the invariants that hold after every iteration. This is linear in the number of
    /// requests, so it runs only with debug assertions (tests and the simulator).
    fn check(&self) {
        if !cfg!(debug_assertions) || self.requests.len() > REQUESTS_COUNTED_MAX {
            return;
        }
        assert!(self.groups.keys().copied().eq(self.host.groups()), "a group without a replica");
        self.check_quiesced();
        self.requests.check(|group| self.groups.contains_key(&group));
        for (group, entry) in self.groups.loaded() {
            assert!(
                !entry.reads.is_queued() || self.groups_to_flush.contains(group),
                "group {group} has requests that nothing will flush"
            );
        }
    }

    /// Returns the core's configuration.
    pub fn config(&self) -> &CoreConfig {
        &self.config
    }
    /// Returns the cluster state that this member has applied in the root group: the membership and
    /// the catalogue (list) of groups.
    pub fn root(&self) -> &Arc<ClusterState> {
        &self.root
    }
    /// Returns the counters and the number of Raft messages sent.
    #[cfg(any(test, feature = "inside"))]
    pub fn counters(&self) -> (CoreCounters, u64) {
        (self.counters, self.host.messages_out())
    }
    /// Returns the group's leader and term and this member's role, or `None` if it has no replica.
    pub fn soft(&self, group: GroupId) -> Option<SoftState> {
        self.groups.get(&group).map(|group| group.soft)
    }
    /// Returns the group's applied index, or `None` if this member has no replica.
    pub fn applied_index(&self, group: GroupId) -> Option<LogIndex> {
        self.groups.get(&group).map(|group| group.applied)
    }
    /// Returns the group's commit index, or `None` if this member has no replica.
    pub fn commit_index(&self, group: GroupId) -> Option<LogIndex> {
        self.host.replica(group).map(|replica| replica.commit())
    }
    /// Returns whether this member leads the group and has followers that expect its heartbeats.
    pub fn leads_others(&self, group: GroupId) -> bool {
        let entry = self.groups.get(&group);
        entry.is_some_and(|entry| entry.leads() && entry.conf.members().len() > 1)
    }
    /// Returns the number of unanswered requests, excluding reads.
    pub fn pending(&self) -> usize {
        self.requests.len()
    }
    /// Returns the groups that this member has a replica of.
    pub fn group_ids(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    /// Returns the Raft status of the group, or `None` if this member has no replica.
    pub fn status(&self, group: GroupId) -> Option<quorate_raft::Status> {
        self.host.replica(group).map(|replica| replica.status())
    }
    /// Returns the group's hard state and last log index. This also works for a group that has a
    /// Raft log but no replica yet, because the entry that creates it has not been replayed.
    pub fn logged(&self, group: GroupId) -> Option<(HardState, LogIndex)> {
        let replica = self.status(group).map(|raft| {
            (HardState { term: raft.term, vote: raft.vote, commit: raft.commit }, raft.last)
        });
        replica.or_else(|| self.lifecycle.orphan(group).map(|log| (log.hard, log.last)))
    }
    /// Returns whether this member is fetching a Raft snapshot of the group.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_fetching(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|entry| entry.fetch.is_some())
    }

    /// Returns the state of a group that this member hosts. Panics for any other group.
    pub fn group_mut(&mut self, group: GroupId) -> &mut Group<M> {
        self.groups.get_mut(&group).expect("this member hosts the group")
    }

    /// Returns the state of a group, if this member hosts it.
    pub fn group(&self, group: GroupId) -> Option<&Group<M>> {
        self.groups.get(&group)
    }

    /// Returns this member's Raft replica of a group.
    pub fn replica(&self, group: GroupId) -> Option<&quorate_raft::Replica> {
        self.host.replica(group)
    }

    /// Wakes a quiesced group.
    pub fn wake(&mut self, group: GroupId) {
        self.host.wake(group);
    }

    /// Returns the core's clock, in milliseconds since an arbitrary start.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the store's disk and memory usage, as last reported.
    pub fn pressure(&self) -> Pressure {
        self.pressure
    }

    /// Adds an effect to the current iteration.
    pub fn emit(&mut self, effect: Effect<M>) {
        self.out.push(effect);
    }

    /// Queues `job` for the apply worker, which passes it to `ApplyHooks::run_job`.
    pub fn run_on_apply_worker(&mut self, job: JobOf<M>) {
        self.out.push(Effect::State(ApplyWorkerJob::Extension(Box::new(job))));
    }

    /// Sends `answer` to the client with `token`. Use it for a request that was never registered as
    /// pending, such as one that is refused at once. For a pending request, use `finish`.
    pub fn respond(&mut self, token: Token, answer: RequestResult<M>) {
        self.out.push(Effect::Answer { token, answer });
    }

    fn reply(&mut self, token: Token, result: Result<Answer<M>, Error>) {
        self.respond(token, result.map_err(Into::into));
    }
}
