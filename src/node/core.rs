//! The core: a deterministic state machine that makes all of a member's decisions.
//!
//! `handle` processes one action, and `end_iteration` returns the resulting effects. Nothing is emitted
//! in between, so all actions of one iteration share one WAL batch, one frame per peer and one
//! read-index round per group.
//!
//! The core never blocks and never uses a disk, socket or clock. Requests that it cannot serve yet
//! wait here, limited in number and by a timeout. Every request is answered exactly once, unless it
//! is cancelled.

use super::action::{Action, Answer, NotAdmitted, StopReason, Token};
use super::backpressure::Backpressure;
use super::changes::{Removal, WaitingConf};
use super::compactor::{Compactor, Retention};
use super::config::CoreConfig;
use super::deletions::Deletions;
use super::effect::{Effect, LogEvent};
use super::full_disk::DiskState;
use super::group::{Group, Peer};
use super::groups::MembershipRead;
use super::lanes::log::WalJob;
use super::lanes::state::StateJob;
use super::lanes::store::StoreJob;
use super::leaders::Leaders;
use super::lessor::SCAN_MS;
use super::moves::Moves;
use super::news;
use super::reads::{ROUND_RETRY_MS, Reader};
use super::requests::{INTERNAL_SEQ, Request, RequestKind};
use super::upgrade::Upgrade;
use super::weights::Weights;
use crate::multiraft::apply::{AppliedBatch, Pressure};
use crate::multiraft::folding::EvictingMap;
use crate::multiraft::host::Host;
use crate::multiraft::outbox::Outbox;
use crate::multiraft::root::ClusterState;
use crate::multiraft::turn::SoftState;
use crate::multiraft::wire::{NodeHeartbeat, NodeMessage};
use crate::raft::{self, Input, Role};
use crate::types::auth::{Caller, ROOT};
use crate::types::command::{AlarmKind, CompactRequest};
use crate::types::map::Map;
use crate::types::prng::Prng;
use crate::types::{
    ApiError, Command, GroupId, HardState, Incarnation, LogIndex, MessageBody, NodeId, Phase,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Maximum number of Raft ticks to catch up after a pause. With more, a paused member would start
/// an election before reading the messages that arrived in the meantime.
const TICKS_AT_ONCE_MAX: u64 = 2;
/// Debug builds check the core's invariants only while at most this many requests are pending.
const REQUESTS_COUNTED_MAX: usize = 1_000;

/// Monotonic counters of the core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounters {
    pub frames_refused: u64,
    pub snapshots_fetched: u64,
    /// Number of log starts repaired at boot, because the member had stopped after checkpointing a
    /// Raft snapshot but before writing the log's new start.
    pub log_starts_amended: u64,
}

/// The deterministic state machine that makes all of a member's decisions. Feed it with `handle`
/// and collect its effects with `end_iteration`.
#[derive(Debug)]
pub struct Core {
    pub(super) config: CoreConfig,
    pub(super) host: Host,
    pub(super) outbox: Outbox,
    /// The effects of the current iteration so far. `roles` and `stop_reason` are added when it
    /// ends.
    pub(super) out: Vec<Effect>,
    pub(super) roles: Vec<SoftState>,
    pub(super) stop_reason: Option<StopReason>,
    pub(super) groups: EvictingMap<Group>,
    /// Quiesced groups that are queued to wake on one of the next ticks.
    pub(super) groups_to_wake: BTreeSet<GroupId>,
    /// The groups in `groups_to_wake` in which this member should take over from an absent leader.
    /// They wake first.
    pub(super) groups_to_take_over: BTreeSet<GroupId>,
    /// Groups that may have timed work even while they are quiesced.
    pub(super) timed: BTreeSet<GroupId>,
    /// Non-root groups whose Raft logs could be trimmed further, with their checkpointed index.
    pub(super) untrimmed: BTreeMap<GroupId, LogIndex>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) root: Arc<ClusterState>,
    pub(super) membership_read: MembershipRead,
    pub(super) now_ms: u64,
    ticked_ms: Option<u64>,
    pub(super) scanned_ms: u64,
    pub(super) requests: BTreeMap<u64, Request>,
    pub(super) tokens: Map<Token, u64>,
    /// Groups with proposals or reads that have not been passed to Raft yet.
    pub(super) groups_to_flush: BTreeSet<GroupId>,
    /// Deadline and sequence number of each request, in order. Entries of finished requests are
    /// skipped.
    pub(super) deadlines: VecDeque<(u64, u64)>,
    /// Total size of the parked proposals.
    pub(super) parked_bytes: usize,
    pub(super) backpressure: Backpressure,
    /// Estimated bytes that the pending proposals will add to the store.
    pub(super) pending_bytes: u64,
    /// The request that is waiting for the running defragmentation.
    pub(super) defragmenting: Option<Token>,
    pub(super) next_seq: u64,
    pub(super) next_context: u64,
    pub(super) prng: Prng,
    pub(super) pressure: Pressure,
    pub(super) disk: DiskState,
    pub(super) deletions: Deletions,
    pub(super) publishing: Option<u64>,
    /// Validated membership changes that are waiting for another change to finish.
    pub(super) confs_waiting: VecDeque<WaitingConf>,
    pub(super) stopping_since_ms: Option<u64>,
    pub(super) removal: Option<Removal>,
    /// Set if the data directory turns out to be an outdated copy: the stop reason and the time to
    /// stop. The delay lets this member inform the leaders first.
    pub(super) outdated_copy_stop: Option<(StopReason, u64)>,
    /// Raft logs of groups that are not in the store's checkpoint: groups whose creation has yet to
    /// be applied or replayed, and groups that were destroyed or moved away.
    pub(super) orphans: BTreeMap<GroupId, raft::Boot>,
    /// Deleted keyspaces. While this member leads the root group, each has the time at which it is
    /// destroyed permanently.
    pub(super) deleted: BTreeMap<GroupId, Option<u64>>,
    /// Destroyed groups whose Raft logs are dropped once no checkpoint contains the group.
    pub(super) logs_to_drop: BTreeSet<GroupId>,
    pub(super) moves: Moves,
    pub(super) weights: Weights,
    pub(super) leaders: Leaders,
    pub(super) upgrade: Upgrade,
    /// No dropped proposal is logged before this time.
    pub(super) log_dropped_at_ms: u64,
    pub(super) counters: CoreCounters,
}

/// The state of one replica at startup, recovered from the WAL and the store's checkpoint.
#[derive(Debug)]
pub struct GroupStart {
    pub group: GroupId,
    pub boot: raft::Boot,
    /// The applied state when the store was opened (`Applier::boot_batch`).
    pub state: AppliedBatch,
}

impl Core {
    /// Creates the core from the recovered replicas in `starts`. `orphans` are the Raft logs of
    /// groups that the store does not contain; only their fields that come from the WAL are used.
    pub fn new(
        config: CoreConfig,
        starts: Vec<GroupStart>,
        root: Arc<ClusterState>,
        orphans: BTreeMap<GroupId, raft::Boot>,
    ) -> Core {
        let mut host = Host::new(config.node, config.trim, config.election_ticks);
        let mut groups = EvictingMap::default();
        let mut pressure = Pressure::default();
        for GroupStart { group, boot, state } in starts {
            let alone = boot.conf.voters == [config.node] && !boot.conf.is_joint();
            let mut entry = Group::new(group, &boot);
            entry.state_hash = (state.index, state.state_hash);
            entry.follow_hash(state.sampled_hashes);
            entry.alarms = state.alarms.clone().unwrap_or_default();
            (entry.revision, entry.compacted) = (state.revision, state.view.compact_revision());
            entry.used_bytes = state.view.bytes();
            for &change in &state.lease_changes {
                entry.lessor.changed(change, 0);
            }
            pressure = state.pressure;
            groups.insert(group, entry);
            host.add(config.raft_config(group), boot);
            if alone {
                host.step(group, Input::Campaign);
            }
        }
        let prng = Prng::stream(config.seed, "leases");
        let next_context = Prng::stream(config.origin, "reads").next_u64();
        let gone = root.removed.contains(&config.node);
        let logs_to_drop =
            orphans.keys().copied().filter(|g| root.catalogue.is_destroyed(*g)).collect();
        let deleted = root
            .catalogue
            .groups
            .keys()
            .filter(|group| root.catalogue.phase(**group) == Phase::Deleted);
        let deleted = deleted.map(|group| (*group, None)).collect();
        Core {
            config,
            host,
            outbox: Outbox::default(),
            out: Vec::new(),
            roles: Vec::new(),
            stop_reason: None,
            groups,
            groups_to_wake: BTreeSet::new(),
            groups_to_take_over: BTreeSet::new(),
            timed: BTreeSet::new(),
            untrimmed: BTreeMap::new(),
            peers: BTreeMap::new(),
            root,
            membership_read: MembershipRead::None,
            now_ms: 0,
            ticked_ms: None,
            scanned_ms: 0,
            requests: BTreeMap::new(),
            tokens: Map::default(),
            groups_to_flush: BTreeSet::new(),
            deadlines: VecDeque::new(),
            parked_bytes: 0,
            backpressure: Backpressure::default(),
            pending_bytes: 0,
            defragmenting: None,
            next_seq: INTERNAL_SEQ,
            next_context,
            prng,
            pressure,
            disk: DiskState::default(),
            deletions: Deletions::default(),
            publishing: None,
            confs_waiting: VecDeque::new(),
            stopping_since_ms: None,
            removal: gone.then(Removal::default),
            outdated_copy_stop: None,
            orphans,
            deleted,
            logs_to_drop,
            moves: Moves::default(),
            weights: Weights::default(),
            leaders: Leaders::default(),
            upgrade: Upgrade::new(),
            log_dropped_at_ms: 0,
            counters: CoreCounters::default(),
        }
    }

    /// Advances the core's clock. The driver must call this at the start of every iteration, not
    /// only on ticks. Otherwise a lease granted after a disk stall would be timed from a stale
    /// clock and expire early.
    pub fn at(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Processes one action. Its effects are returned by the next `end_iteration`.
    pub fn handle(&mut self, action: Action) {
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
            Action::Propose { group, token, command } => self.propose(group, token, None, command),
            Action::ProposeAs { group, token, caller, command } => {
                self.propose(group, token, Some(caller), command);
            }
            Action::ProposeRoot { token, command } => self.propose_root(token, command),
            Action::Read { group, token } => self.read(group, token, self.check_served(group)),
            Action::ReadInAnyPhase { group, token } => {
                self.read(group, token, self.check_authenticated(group))
            }
            Action::KeepAlive { group, token, lease } => self.ask_lease(group, token, lease, true),
            Action::LeaseTtl { group, token, lease } => self.ask_lease(group, token, lease, false),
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
            Action::DeletionCounted(counting) => self.deletion_counted(*counting),
            Action::SnapshotTooLarge { group, index } => self.snapshot_too_large(group, index),
            Action::Defragment { token } => self.defragment(token),
            Action::Defragmented => {
                if let Some(token) = self.defragmenting.take() {
                    // Defragmentation gives up while a checkpoint is waiting for disk space.
                    let answer = match self.disk.store.missing_bytes {
                        0 => Ok(Answer::Defragmented { began: true }),
                        _ => Err(ApiError::NoSpace),
                    };
                    self.reply(token, answer);
                }
            }
            Action::SnapshotReady { group, to, meta } => self.snapshot_ready(group, to, meta),
            Action::SnapshotFailed { group, to } => {
                self.host.step(group, Input::SnapshotFailed { to });
            }
            Action::ChunkInstalled(installed) => self.chunk_installed(installed),
            Action::SnapshotDurable { group, meta } => self.snapshot_durable(group, meta),
            Action::SnapshotRefused { group, meta } => self.refuse_fetch(group, meta.index),
            Action::RemovalReported { by, agreed } => self.peer_reported_removal(by, agreed),
            Action::Stop => self.stop(),
        }
    }

    /// Ends the iteration and returns the effects of all actions handled during it, in execution
    /// order.
    pub fn end_iteration(&mut self) -> Vec<Effect> {
        // Raft's output can produce more input, as when a new leader unblocks parked requests, so
        // repeat until there is none. This terminates because dropped proposals and reads wait for
        // the next tick or leader.
        loop {
            self.flush();
            let Some(turn) = self.host.drain() else { break };
            self.handle_raft_output(turn);
        }
        let mut effects = std::mem::take(&mut self.out);
        effects.extend(self.host.seal().map(|batch| Effect::Log(WalJob::Write(batch))));
        self.outbox.drain(|to, message| effects.push(Effect::Send { to, message }));
        self.finish_stop();
        effects.extend(self.stop_reason.take().map(Effect::Stop));
        if !effects.is_empty() || !self.roles.is_empty() {
            let (roles, stepped) = (std::mem::take(&mut self.roles), self.host.take_stepped());
            effects.insert(0, Effect::Roles { roles, stepped });
        }
        effects.sort_by_key(Effect::place);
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
        let requests = || self.requests.values();
        let parked: usize = requests().map(Request::parked_bytes).sum();
        assert_eq!(parked, self.parked_bytes, "bytes of parked proposals");
        let pending_costs: u64 = requests().map(|request| request.cost).sum();
        assert_eq!(pending_costs, self.pending_bytes, "estimated bytes of pending proposals");
        let tokens = self.requests.iter().filter_map(|(seq, request)| Some((request.token?, seq)));
        let known = tokens.filter(|(token, seq)| self.tokens.get(token) == Some(seq)).count();
        assert_eq!(known, self.tokens.len(), "every waiting client has one request");
        assert_eq!(requests().filter(|request| request.token.is_some()).count(), known);
        let asks = |entry: &Group| !entry.outgoing.is_empty() || entry.reads.is_queued();
        let groups_to_flush =
            self.groups.loaded().filter(|(_, entry)| asks(entry)).map(|(group, _)| group);
        assert!(
            groups_to_flush.into_iter().all(|group| self.groups_to_flush.contains(group)),
            "a group with queued work is not scheduled for a flush"
        );
        let timed = requests().all(|request| self.groups.contains_key(&request.group));
        assert!(timed, "a request outlives its group");
    }

    /// Checks whether to accept messages from `from`, whose data directory is `incarnation`. An
    /// unset `incarnation` passes, because the handshake has then pinned the peer to the directory
    /// that it was first seen with. An unknown member passes too: it may have been added in an
    /// entry that is not applied here yet, and the handshake has verified that it belongs to the
    /// cluster.
    pub fn admit(&self, from: NodeId, incarnation: Incarnation) -> Result<(), NotAdmitted> {
        if self.root.removed.contains(&from) {
            return Err(NotAdmitted::RemovedMember);
        }
        match self.root.members.get(&from).and_then(|member| member.incarnation) {
            Some(bound) if !incarnation.is_none() && bound != incarnation => {
                Err(NotAdmitted::IncarnationMismatch)
            }
            _ => Ok(()),
        }
    }

    /// Returns the core's configuration.
    pub fn config(&self) -> &CoreConfig {
        &self.config
    }
    /// Returns the applied root state: the membership and the catalogue.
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
    /// Returns whether linearizable reads can skip the read-index round. That is the case if this
    /// member is the group's leader and only voter, because every acknowledged write is then
    /// visible here. It stays true until a configuration with a second voter takes effect, which
    /// requires this member.
    pub fn reads_alone(&self, group: GroupId) -> bool {
        let (Some(entry), Some(replica)) = (self.groups.get(&group), self.host.replica(group))
        else {
            return false;
        };
        replica.leads_alone()
            && replica.log_term(replica.commit()) == Some(replica.term())
            // Entries committed in earlier terms may not be applied yet.
            && replica.log_term(entry.applied) == Some(replica.term())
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
    pub fn status(&self, group: GroupId) -> Option<raft::Status> {
        self.host.replica(group).map(|replica| replica.status())
    }
    /// Returns the group's hard state and last log index, even if the group's creation has not been
    /// replayed yet.
    pub fn logged(&self, group: GroupId) -> Option<(HardState, LogIndex)> {
        let replica = self.status(group).map(|raft| {
            (HardState { term: raft.term, vote: raft.vote, commit: raft.commit }, raft.last)
        });
        replica.or_else(|| self.orphans.get(&group).map(|log| (log.hard, log.last)))
    }
    /// Returns whether this member is fetching a Raft snapshot of the group.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_fetching(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|entry| entry.fetch.is_some())
    }

    fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let now = self.now_ms;
        let last = *self.ticked_ms.get_or_insert(now);
        let due = (now - last) / self.config.tick_ms;
        if due > TICKS_AT_ONCE_MAX {
            self.ticked_ms = Some(now);
        } else {
            self.ticked_ms = Some(last + due * self.config.tick_ms);
        }
        let due = due.min(TICKS_AT_ONCE_MAX);
        for _ in 0..due {
            self.wake_queued();
            self.host.tick();
        }
        self.time_out_requests();
        let groups = self.host.awake();
        let mut pulse = (due > 0 && self.sends_node_heartbeats()).then(NodeHeartbeat::default);
        // Use a single pass: with thousands of groups, a second pass would miss the CPU cache.
        for &group in &groups {
            if let Some(pulse) = pulse.as_mut().filter(|_| group != GroupId::ROOT) {
                self.review_quiescence(group, pulse);
            }
            if self.host.is_awake(group) {
                self.tick_group(group, due);
            }
        }
        if let Some(pulse) = pulse {
            self.send_node_heartbeat(&pulse);
        }
        self.retry_lease_asks();
        self.retry_confs();
        if now >= self.scanned_ms + SCAN_MS {
            self.scanned_ms = now;
            self.scan_disk();
            self.timed.extend(groups);
            for group in self.timed.iter().copied().collect::<Vec<_>>() {
                self.expire_leases(group);
                self.checkpoint_leases(group);
                self.compact_history(group);
                self.offer_leadership(group);
                self.review_nospace(group);
            }
            self.timed.retain(|group| self.groups[group].has_timed_work());
            self.destroy_deleted();
            self.plan_moves();
            self.evict();
        }
        self.report_forgotten();
        self.tick_leaders();
        self.publish();
        self.release_throttled();
        self.tick_upgrade();
        self.tick_removal();
        if let Some((stop, _)) = self.outdated_copy_stop.filter(|(_, at)| now >= *at) {
            self.stop_reason = Some(stop);
        }
        self.tick_stop();
        self.check_deadlines();
    }

    fn tick_group(&mut self, group: GroupId, ticks: u64) {
        (0..ticks).for_each(|_| self.host.tick_group(group));
        self.time_out_transfers(group);
        self.time_out_reads(group);
        self.hurry_first_election(group);
        self.retry_parked(group);
        self.tick_fetch(group);
        self.compare_replicas(group);
        self.report_leaderless(group);
        self.lead_membership(group);
    }

    /// Asserts that, after a tick, no read or membership change is past its deadline and no lease
    /// request is overdue for a retry.
    fn check_deadlines(&self) {
        if !cfg!(debug_assertions) || self.requests.len() > REQUESTS_COUNTED_MAX {
            return;
        }
        let now = self.now_ms;
        for (group, entry) in self.groups.loaded() {
            assert!(!entry.reads.is_late(now), "group {group}: a read waits beyond its time");
        }
        for (seq, request) in &self.requests {
            if let RequestKind::Lease { lease, asked_ms: Some(at), .. } = request.kind {
                assert!(now < at + ROUND_RETRY_MS, "request {seq}: nobody asks on about {lease}");
            }
        }
        let is_late = |(_, _, until): &WaitingConf| now >= *until;
        assert!(!self.confs_waiting.iter().any(is_late), "a change waits beyond its time");
    }

    /// Runs automatic compaction if it is configured. Keyspaces that are not serving clients are
    /// left alone.
    fn compact_history(&mut self, group: GroupId) {
        let retention = match self.root.catalogue.groups.get(&group).map(|it| &it.keyspace) {
            Some(keyspace) if keyspace.phase != Phase::Serving => None,
            Some(keyspace) => Retention::of(&keyspace.limits).or(self.config.auto_compaction),
            None => self.config.auto_compaction,
        };
        let now = self.now_ms;
        let entry = self.group_mut(group);
        let Some(retention) = retention else { return entry.compactor = None };
        let (revision, compacted, leads) = (entry.revision, entry.compacted, entry.leads());
        let compactor = entry.compactor.get_or_insert_with(|| Compactor::new(retention));
        // Keep the compactor's samples when the retention changes, so that a shorter retention
        // frees space immediately.
        compactor.retention = retention;
        let Some(progress) = compactor.look(now, revision, compacted, leads) else { return };
        self.out.push(Effect::Report(LogEvent::Compacts(group, progress)));
        let compact =
            Command::Compact(CompactRequest { revision: progress.revision, physical: false });
        // With auth enabled, only root may compact. The operator who configured the server has
        // root's rights.
        let root = Some(Caller { user: ROOT.to_string(), auth_revision: 0 });
        self.propose_internal_as(group, root, compact, RequestKind::Proposal);
    }

    fn frame(&mut self, from: NodeId, incarnation: Incarnation, message: NodeMessage) {
        if let Err(refusal) = self.admit(from, incarnation) {
            self.counters.frames_refused += 1;
            self.out.push(Effect::Refuse(from, refusal));
            return;
        }
        self.heard_from(from);
        match message {
            NodeMessage::NodeHeartbeat(pulse) => self.pulse(from, pulse),
            NodeMessage::Raft(messages) => {
                for mut message in messages {
                    if message.from != from {
                        self.counters.frames_refused += 1;
                    } else if self.is_for_current_replica(&message)
                        && self.admits_forwarded(&mut message)
                        && self.disk_admits(&mut message)
                    {
                        match message.body {
                            MessageBody::Propose { data } if self.is_behind() => {
                                for data in data {
                                    self.throttle_forwarded(message.group, data);
                                }
                            }
                            MessageBody::Propose { data }
                                if self.must_buffer_proposals(message.group) =>
                            {
                                self.buffer_proposals(message.group, data);
                            }
                            _ => self.host.receive(message),
                        }
                    }
                }
            }
            NodeMessage::SnapshotFetch(fetch) => {
                self.out.push(Effect::Store(StoreJob::Serve { to: from, fetch }));
            }
            NodeMessage::SnapshotChunk(chunk) => self.chunk_arrived(from, chunk),
            NodeMessage::SnapshotGone { group, id, meta_index } => {
                self.snapshot_gone(from, group, id, meta_index);
            }
            NodeMessage::LeaseAsk { group, id, lease, renew } => {
                self.lease_request_received(from, group, id, lease, renew);
            }
            NodeMessage::LeaseTold { group: _, id, outcome } => {
                self.lease_reply_received(id, outcome)
            }
            NodeMessage::StateHashes { group, hashes } => {
                if let Some(entry) = self.groups.get_mut(&group).filter(|entry| entry.leads()) {
                    entry.agreement.record(from, hashes);
                }
            }
            NodeMessage::VersionReport(report) => self.version_reported(from, report),
            NodeMessage::PrepareVersion { version, is_automatic } => {
                self.prepare_version(version, is_automatic);
            }
            NodeMessage::MembershipRequest { id, change } => {
                self.membership_request_received(from, id, &change)
            }
            NodeMessage::MembershipRefused { id, error } => {
                if id.origin == self.config.origin
                    && self.requests.get(&id.seq).is_some_and(Request::is_membership)
                {
                    self.finish(id.seq, Err(error));
                }
            }
        }
    }

    fn peer(&mut self, peer: NodeId, up: bool) {
        let now = self.now_ms;
        let entry = self.peers.entry(peer).or_insert(Peer { up: !up, since_ms: now });
        if entry.up != up {
            *entry = Peer { up, since_ms: now };
            if up {
                self.hurry_elections();
                self.publish_again(peer);
            }
        }
    }

    fn unreachable(&mut self, peer: NodeId) {
        for group in self.host.awake() {
            let entry = &self.groups[&group];
            if entry.leads() && entry.conf.members().contains(&peer) {
                self.host.step(group, Input::Unreachable(peer));
            }
        }
    }

    /// Returns when the current connection to `peer` came up, or `None` if it is down.
    pub(super) fn connected_since(&self, peer: NodeId) -> Option<u64> {
        self.peers.get(&peer).filter(|peer| peer.up).map(|peer| peer.since_ms)
    }

    /// Passes the queued proposals and reads to their Raft groups.
    fn flush(&mut self) {
        if self.groups_to_flush.is_empty() {
            return;
        }
        let (now, groups_to_flush) = (self.now_ms, std::mem::take(&mut self.groups_to_flush));
        for id in groups_to_flush {
            let Some(group) = self.groups.get_mut(&id) else { continue };
            self.host.wake(id);
            if !group.outgoing.is_empty() {
                let data = std::mem::take(&mut group.outgoing);
                self.host.step(id, Input::Propose { data });
            }
            let context = self.next_context.max(1);
            if group.reads.issue(now, context) {
                self.next_context = context.wrapping_add(1);
                self.host.step(id, Input::ReadIndex { context });
            }
            if group.reads.is_queued() {
                self.groups_to_flush.insert(id);
            }
        }
    }

    fn handle_raft_output(&mut self, turn: crate::multiraft::turn::HostOutput) {
        for message in turn.messages {
            self.outbox.raft(message);
        }
        let applies = turn.applies.into_iter().map(StateJob::Apply);
        self.out.extend(applies.map(Effect::State));
        let reads = turn.log_reads.into_iter().map(WalJob::Read);
        self.out.extend(reads.map(Effect::Log));
        for (group, note) in turn.notes {
            if let raft::Note::OlderCopy { acked, last } = note {
                let stop = StopReason::OlderCopy { acked, last };
                self.outdated_copy_stop
                    .get_or_insert((stop, self.now_ms + self.config.election_ms()));
            }
            self.out.push(Effect::Report(LogEvent::Note(group, note)));
        }
        for (group, conf) in turn.confs {
            self.group_mut(group).conf = conf;
        }
        for (group, context, index) in turn.reads_ready {
            self.group_mut(group).reads.ready(context, index);
            self.serve_reads(group);
        }
        for (group, context) in turn.reads_dropped {
            let now = self.now_ms;
            self.group_mut(group).reads.dropped(context, now);
            self.groups_to_flush.insert(group);
        }
        for (group, data, reason) in turn.dropped {
            self.proposals_dropped(group, data, reason);
        }
        for (group, change, reason) in turn.conf_dropped {
            self.conf_dropped(group, &change, reason);
        }
        for soft in turn.soft {
            self.soft_state(soft);
        }
        for (group, to) in turn.snapshots_wanted {
            self.out.push(Effect::State(StateJob::Pin { group, to }));
        }
        for wanted in turn.installs_wanted {
            self.begin_fetch(wanted);
        }
    }

    pub(super) fn group_mut(&mut self, group: GroupId) -> &mut Group {
        self.groups.get_mut(&group).expect("every group of the host is known to the core")
    }

    fn soft_state(&mut self, soft: SoftState) {
        let (now, election_ticks) = (self.now_ms, self.config.election_ticks);
        let leads_from = self.host.replica(soft.group).and_then(|replica| replica.leads_from());
        let group = self.group_mut(soft.group);
        let before = std::mem::replace(&mut group.soft, soft);
        let leader_changed = before.leader != soft.leader;
        let began_to_lead =
            soft.role == Role::Leader && (before.role != Role::Leader || before.term != soft.term);
        if began_to_lead {
            group.lessor.demote();
            group.counts_from = leads_from;
            group.mover = None;
            if self.root.catalogue.is_drained(self.config.node) {
                self.leaders.to_rebalance.insert(soft.group);
            }
            self.start_lease_timers(soft.group);
        } else if soft.role != Role::Leader && before.role == Role::Leader {
            group.lessor.demote();
            group.counts_from = None;
            group.sending.clear();
            group.deposed_ticks = election_ticks;
        }
        self.report_leader(before.leader, soft);
        let group = self.group_mut(soft.group);
        if leader_changed {
            group.reset_hash_comparison();
        }
        if leader_changed && !soft.leader.is_none() {
            group.led_since_ms = now;
            for waiting in group.reads.leader_changed() {
                // Non-root groups change leaders in normal operation, so retry client reads with
                // the new leader instead of failing them.
                if soft.group != GroupId::ROOT && matches!(waiting.reader, Reader::Client(_)) {
                    self.group_mut(soft.group).reads.push(waiting);
                    self.groups_to_flush.insert(soft.group);
                } else {
                    self.fail_read(soft.group, waiting, ApiError::LeaderChanged);
                }
            }
        }
        let has_lost = before.role == Role::Candidate && soft.role == Role::Follower;
        if has_lost && before.term == soft.term {
            // The vote was split. Stagger the next campaigns so that it does not split again.
            self.hurry_election(soft.group, 1);
        }
        self.transfers_seen(soft);
        if !soft.leader.is_none() {
            self.retry_parked(soft.group);
            self.forward_buffered();
            self.publish();
        }
        self.roles.push(soft);
    }

    fn applied(&mut self, batch: AppliedBatch) {
        let AppliedBatch { group, index, .. } = batch;
        let now = self.now_ms;
        self.pressure = batch.pressure;
        self.release_throttled();
        // The group may have been destroyed since the job ran.
        let Some(entry) = self.groups.get_mut(&group) else { return };
        entry.applied = entry.applied.max(index);
        entry.state_hash = (entry.applied, batch.state_hash);
        entry.follow_hash(batch.sampled_hashes);
        if let Some(alarms) = batch.alarms {
            let news = news::of_alarms(group, &entry.alarms, &alarms).into_iter();
            self.out.extend(news.map(|news| Effect::Report(LogEvent::ClusterEvent(news))));
            let has_nospace = |all: &[(_, _)]| all.iter().any(|it| it.1 == AlarmKind::NoSpace);
            entry.is_disarmed |= has_nospace(&entry.alarms) && !has_nospace(&alarms);
            entry.alarms = alarms;
            entry.nospace_proposed_ms = None;
        }
        (entry.revision, entry.compacted) = (batch.revision, batch.view.compact_revision());
        entry.is_disarmed &= batch.view.bytes() <= entry.used_bytes;
        entry.used_bytes = batch.view.bytes();
        let done = entry.compactor.as_mut().and_then(|c| c.compacted(now, entry.compacted));
        self.out.extend(done.map(|done| Effect::Report(LogEvent::Compacts(group, done))));
        if let Some(meta) = &batch.replaced {
            entry.lessor.clear();
            entry.replaced = meta.index;
        }
        // A job that was already queued when a snapshot was installed had its entries skipped, so
        // its configuration changes are unknown. Do not report it to Raft, which learns of the
        // snapshot once that is durable.
        let overtaken = index <= entry.replaced;
        for change in batch.lease_changes {
            entry.lessor.changed(change, now);
        }
        let root_before = batch.root.is_some().then(|| self.root.clone());
        if let Some(root) = batch.root {
            let news = news::of_members(&self.root, &root).into_iter();
            let news = news.chain(news::of_moves(&self.root, &root));
            self.out.extend(news.map(|news| Effect::Report(LogEvent::ClusterEvent(news))));
            self.root = root.clone();
            self.out.push(Effect::Root(root));
        }
        // Respond before `root_changed`, so that a client that asked this member to remove itself
        // gets a success.
        for result in batch.results {
            self.answer_applied(result);
        }
        if let Some(before) = root_before {
            self.root_changed(&before);
        }
        if !overtaken {
            self.host.applied(group, index, batch.confs);
        }
        self.start_lease_timers(group);
        self.serve_reads(group);
    }

    /// Updates this member's groups and requests after the root state has changed.
    fn root_changed(&mut self, before: &ClusterState) {
        let node = self.config.node;
        self.follow_catalogue();
        self.check_removal();
        self.follow_version();
        let bound = self.root.members.get(&node).and_then(|member| member.incarnation);
        if bound.is_some_and(|bound| bound != self.config.incarnation) {
            self.stop_reason = Some(StopReason::IncarnationRefused);
        }
        let root = self.root.clone();
        for group in root.catalogue.changed_since(&before.catalogue) {
            self.host.wake(group);
            // A keyspace that is undeleted and deleted again gets a full new grace period.
            match root.catalogue.phase(group) {
                Phase::Deleted => _ = self.deleted.entry(group).or_default(),
                _ => _ = self.deleted.remove(&group),
            }
        }
        if (&root.members, &root.departing) != (&before.members, &before.departing) {
            self.queue_wakes(|core, group| core.is_changing(group));
        }
        if root.catalogue.sites != before.catalogue.sites {
            self.review_leaders();
        }
        self.moves.settled = None;
        for group in self.host.awake() {
            self.retry_parked(group);
            self.start_lease_timers(group);
        }
    }

    /// Trims the Raft logs up to the indexes that both checkpoints cover. Keeps the entries after a
    /// snapshot that a follower is still fetching, because the follower would otherwise need
    /// another snapshot immediately.
    pub(super) fn trim(&mut self, held: Vec<(GroupId, LogIndex)>) {
        for (group, held) in held {
            let mut index = held;
            let (Some(entry), Some(replica)) =
                (self.groups.get_mut(&group), self.host.replica(group))
            else {
                continue;
            };
            let now = self.now_ms;
            entry.sending.retain(|peer, (from, until)| {
                let progress =
                    replica.status().progress.into_iter().find(|progress| progress.id == *peer);
                now < *until && progress.is_some_and(|p| p.matched < *from)
            });
            for (from, _) in entry.sending.values() {
                index = index.min(*from);
            }
            // When disk space is short, keep no extra entries: slow followers can be sent a
            // snapshot instead.
            let is_short = !self.has_spare_disk();
            let keeps_nothing = is_short || self.is_quiesced_everywhere(group);
            self.host.trim(group, index, keeps_nothing);
            if keeps_nothing && self.groups[&group].sending.is_empty() {
                self.untrimmed.remove(&group);
            } else if group != GroupId::ROOT {
                self.untrimmed.insert(group, held);
            }
        }
    }

    /// Retries the postponed trims. Checkpoints do not report evicted keyspaces, so they would not
    /// trigger a retry.
    pub(super) fn trim_again(&mut self) {
        let held = std::mem::take(&mut self.untrimmed);
        self.trim(held.into_iter().collect());
    }

    pub(super) fn send(&mut self, to: NodeId, message: NodeMessage) {
        assert!(self.may_send(to, &message), "member {to} may not know the message {message:?}");
        self.outbox.other(to, message);
    }

    pub(super) fn reply(&mut self, token: Token, result: Result<Answer, ApiError>) {
        self.out.push(Effect::Answer { token, answer: result });
    }
}
