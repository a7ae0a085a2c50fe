//! One member's core: everything it decides, as one function of what happens to it.
//!
//! `handle` takes one action; `end_turn` gives what should be done. Between the two nothing
//! leaves, so that all that has arrived shares one turn: one WAL batch, one frame per peer, one
//! read round per group.
//!
//! The core never blocks and never touches a disk, a socket or a clock. Requests it cannot serve
//! yet wait here, bounded in number and in time; every request is answered once, unless it is
//! cancelled.

use super::action::{Action, Answer, NotAdmitted, StopReason, Token};
use super::backpressure::Backpressure;
use super::changes::{Removal, WaitingConf};
use super::compactor::{Compactor, Retention};
use super::config::CoreConfig;
use super::deletions::Deletions;
use super::effect::{Effect, Told};
use super::full_disk::DiskState;
use super::group::{Group, Peer};
use super::groups::MembershipRead;
use super::lanes::log::LogJob;
use super::lanes::state::StateJob;
use super::lanes::store::StoreJob;
use super::leaders::Leaders;
use super::lessor::SCAN_MS;
use super::moves::Moves;
use super::news;
use super::reads::{ROUND_RETRY_MS, Reader};
use super::requests::{INSIDE_SEQ, Request, RequestKind};
use super::upgrade::Upgrade;
use super::weights::Weights;
use crate::multiraft::apply::{AppliedBatch, Pressure};
use crate::multiraft::folding::Folding;
use crate::multiraft::host::Host;
use crate::multiraft::outbox::Outbox;
use crate::multiraft::root::RootState;
use crate::multiraft::turn::SoftState;
use crate::multiraft::wire::{NodeMessage, Pulse};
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

/// Ticks made up for after a pause: more would only make a member that was paused campaign
/// before it has read what came in meanwhile.
const TICKS_AT_ONCE_MAX: u64 = 2;
/// Up to so many requests are counted again after every turn where tests run.
const REQUESTS_COUNTED_MAX: usize = 1_000;

/// What the core counts; every field only grows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounters {
    pub frames_refused: u64,
    pub snapshots_fetched: u64,
    /// Logs whose start was made up for at boot: the member had stopped between a raft snapshot's
    /// checkpoint and the log's new start.
    pub log_starts_amended: u64,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Core {
    pub(super) config: CoreConfig,
    pub(super) host: Host,
    pub(super) outbox: Outbox,
    /// What this turn has come to so far: what is wanted, whose role has changed, why to stop.
    pub(super) out: Vec<Effect>,
    pub(super) roles: Vec<SoftState>,
    pub(super) stop_for: Option<StopReason>,
    pub(super) groups: Folding<Group>,
    /// Groups that rest and are to wake with one of the next ticks.
    pub(super) roused: BTreeSet<GroupId>,
    /// Of these, those in which this member is to take over from an absent leader: they wake first.
    pub(super) inherited: BTreeSet<GroupId>,
    /// Groups in which something may fall due although they rest.
    pub(super) timed: BTreeSet<GroupId>,
    /// Further groups whose logs are longer than the store needs, and what it holds of each.
    pub(super) untrimmed: BTreeMap<GroupId, LogIndex>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) root: Arc<RootState>,
    pub(super) membership_read: MembershipRead,
    pub(super) now_ms: u64,
    ticked_ms: Option<u64>,
    pub(super) scanned_ms: u64,
    pub(super) requests: BTreeMap<u64, Request>,
    pub(super) tokens: Map<Token, u64>,
    /// Groups with proposals or reads that raft has not been given yet.
    pub(super) asking: BTreeSet<GroupId>,
    /// (deadline, request) in order; requests that are done are skipped.
    pub(super) deadlines: VecDeque<(u64, u64)>,
    /// Bytes of proposals that wait here for a leader.
    pub(super) parked_bytes: usize,
    pub(super) backpressure: Backpressure,
    /// What the proposals that are not answered yet are taken to add to the store.
    pub(super) promised_bytes: u64,
    /// The client that waits for the end of a defragmentation.
    pub(super) defragmenting: Option<Token>,
    pub(super) next_seq: u64,
    pub(super) next_context: u64,
    pub(super) prng: Prng,
    pub(super) pressure: Pressure,
    pub(super) disk: DiskState,
    pub(super) deletions: Deletions,
    pub(super) publishing: Option<u64>,
    /// Checked changes that another one keeps from being proposed.
    pub(super) confs_waiting: VecDeque<WaitingConf>,
    pub(super) stopping_since_ms: Option<u64>,
    pub(super) removal: Option<Removal>,
    /// The disk is an older copy: why it stops, and when. Until then it tells the leaders.
    pub(super) forgot: Option<(StopReason, u64)>,
    /// Logs of groups that the store's checkpoint does not hold: of some whose creation is about
    /// to be applied (again), and of those that are destroyed or have moved away.
    pub(super) orphans: BTreeMap<GroupId, raft::Boot>,
    /// Deleted keyspaces, and while this member leads group 1 when they are to end for good.
    pub(super) deleted: BTreeMap<GroupId, Option<u64>>,
    /// Destroyed groups whose logs go once no checkpoint holds them.
    pub(super) doomed: BTreeSet<GroupId>,
    pub(super) moves: Moves,
    pub(super) weights: Weights,
    pub(super) leaders: Leaders,
    pub(super) upgrade: Upgrade,
    /// No dropped proposal is logged before this time.
    pub(super) tell_dropped_at_ms: u64,
    pub(super) counters: CoreCounters,
}

/// One group's replica at start: what the WAL and the store's checkpoint say.
#[derive(Debug)]
pub struct GroupStart {
    pub group: GroupId,
    pub boot: raft::Boot,
    /// The state as the applier opened it (`Applier::boot_batch`).
    pub state: AppliedBatch,
}

impl Core {
    /// `orphans` are the logs found beside those of `starts`; of each only what the log itself
    /// says counts.
    pub fn new(
        config: CoreConfig,
        starts: Vec<GroupStart>,
        root: Arc<RootState>,
        orphans: BTreeMap<GroupId, raft::Boot>,
    ) -> Core {
        let mut host = Host::new(config.node, config.trim, config.election_ticks);
        let mut groups = Folding::default();
        let mut pressure = Pressure::default();
        for GroupStart { group, boot, state } in starts {
            let alone = boot.conf.voters == [config.node] && !boot.conf.is_joint();
            let mut entry = Group::new(group, &boot);
            entry.state_hash = (state.index, state.state_hash);
            entry.follow_hash(state.sampled_hashes);
            entry.alarms = state.alarms.clone().unwrap_or_default();
            (entry.revision, entry.compacted) = (state.revision, state.view.compact_revision());
            entry.held_bytes = state.view.bytes();
            for &change in &state.lease_changes {
                entry.lessor.changed(change, 0);
            }
            pressure = state.pressure;
            groups.insert(group, entry);
            host.add(config.of_group(group), boot);
            if alone {
                host.step(group, Input::Campaign);
            }
        }
        let prng = Prng::stream(config.seed, "leases");
        let next_context = Prng::stream(config.origin, "reads").next_u64();
        let gone = root.removed.contains(&config.node);
        let doomed = orphans.keys().copied().filter(|g| root.catalogue.is_destroyed(*g)).collect();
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
            stop_for: None,
            groups,
            roused: BTreeSet::new(),
            inherited: BTreeSet::new(),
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
            asking: BTreeSet::new(),
            deadlines: VecDeque::new(),
            parked_bytes: 0,
            backpressure: Backpressure::default(),
            promised_bytes: 0,
            defragmenting: None,
            next_seq: INSIDE_SEQ,
            next_context,
            prng,
            pressure,
            disk: DiskState::default(),
            deletions: Deletions::default(),
            publishing: None,
            confs_waiting: VecDeque::new(),
            stopping_since_ms: None,
            removal: gone.then(Removal::default),
            forgot: None,
            orphans,
            deleted,
            doomed,
            moves: Moves::default(),
            weights: Weights::default(),
            leaders: Leaders::default(),
            upgrade: Upgrade::new(),
            tell_dropped_at_ms: 0,
            counters: CoreCounters::default(),
        }
    }

    /// What time it is. A driver says so before the actions of every turn, not only with ticks:
    /// what is timed from a stale clock (a lease that was granted after a stalled disk) would
    /// end early.
    pub fn at(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Takes one thing that happened.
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
                self.read(group, token, self.check_known(group))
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
                    // It gives up while a checkpoint is held back.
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
            Action::ToldRemoved { by, agreed } => self.told_removed(by, agreed),
            Action::Stop => self.stop(),
        }
    }

    /// What should be done about everything handled since the last turn.
    pub fn end_turn(&mut self) -> Vec<Effect> {
        // What the groups yield can make the core step them again (a leader appears, and requests
        // were waiting for one): all of it belongs to this turn. It comes to rest because what is
        // dropped waits for the next tick or leader.
        loop {
            self.flush();
            let Some(turn) = self.host.drain() else { break };
            self.digest(turn);
        }
        let mut effects = std::mem::take(&mut self.out);
        effects.extend(self.host.seal().map(|batch| Effect::Log(LogJob::Write(batch))));
        self.outbox.drain(|to, message| effects.push(Effect::Send { to, message }));
        self.finish_stop();
        effects.extend(self.stop_for.take().map(Effect::Stop));
        if !effects.is_empty() || !self.roles.is_empty() {
            let (roles, stepped) = (std::mem::take(&mut self.roles), self.host.take_stepped());
            effects.insert(0, Effect::Roles { roles, stepped });
        }
        effects.sort_by_key(Effect::place);
        self.check();
        effects
    }

    /// What holds at the end of every turn. Counting again takes as long as there are requests:
    /// only tests and the simulator do.
    fn check(&self) {
        if !cfg!(debug_assertions) || self.requests.len() > REQUESTS_COUNTED_MAX {
            return;
        }
        assert!(self.groups.keys().copied().eq(self.host.groups()), "a group without a replica");
        self.check_rest();
        let requests = || self.requests.values();
        let parked: usize = requests().map(Request::parked_bytes).sum();
        assert_eq!(parked, self.parked_bytes, "bytes of parked proposals");
        let promised: u64 = requests().map(|request| request.cost).sum();
        assert_eq!(promised, self.promised_bytes, "what unanswered proposals will store");
        let tokens = self.requests.iter().filter_map(|(seq, request)| Some((request.token?, seq)));
        let known = tokens.filter(|(token, seq)| self.tokens.get(token) == Some(seq)).count();
        assert_eq!(known, self.tokens.len(), "every waiting client has one request");
        assert_eq!(requests().filter(|request| request.token.is_some()).count(), known);
        let asks = |entry: &Group| !entry.outgoing.is_empty() || entry.reads.is_queued();
        let asking =
            self.groups.unfolded().filter(|(_, entry)| asks(entry)).map(|(group, _)| group);
        assert!(
            asking.into_iter().all(|group| self.asking.contains(group)),
            "nobody asks for a group"
        );
        let timed = requests().all(|request| self.groups.contains_key(&request.group));
        assert!(timed, "a request outlives its group");
    }

    /// Whether a frame of `from`, whose data directory is `incarnation` (none: the handshake has held
    /// it to the one that it was met with), may be taken. A member this one has not heard of is let
    /// in: it may have been added after what this one has applied, and the handshake has seen to it
    /// that it belongs to the cluster.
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

    pub fn config(&self) -> &CoreConfig {
        &self.config
    }
    pub fn root(&self) -> &Arc<RootState> {
        &self.root
    }
    /// What is counted, and how many messages of raft have left.
    #[cfg(any(test, feature = "inside"))]
    pub fn counters(&self) -> (CoreCounters, u64) {
        (self.counters, self.host.messages_out())
    }
    pub fn soft(&self, group: GroupId) -> Option<SoftState> {
        self.groups.get(&group).map(|group| group.soft)
    }
    pub fn applied_index(&self, group: GroupId) -> Option<LogIndex> {
        self.groups.get(&group).map(|group| group.applied)
    }
    pub fn commit_index(&self, group: GroupId) -> Option<LogIndex> {
        self.host.replica(group).map(|replica| replica.commit())
    }
    /// Whether this member is the group's only voter and leads it: then what it has made visible
    /// is all that was ever acknowledged, and a read needs no round. It holds until a
    /// configuration with a second voter is in force, which cannot be without this member.
    pub fn reads_alone(&self, group: GroupId) -> bool {
        let (Some(entry), Some(replica)) = (self.groups.get(&group), self.host.replica(group))
        else {
            return false;
        };
        replica.leads_alone()
            && replica.log_term(replica.commit()) == Some(replica.term())
            // What was committed before this leadership may not be visible yet.
            && replica.log_term(entry.applied) == Some(replica.term())
    }
    /// Whether anybody waits for this member's heartbeats in the group.
    pub fn leads_others(&self, group: GroupId) -> bool {
        let entry = self.groups.get(&group);
        entry.is_some_and(|entry| entry.leads() && entry.conf.members().len() > 1)
    }
    /// Requests not yet answered, reads apart.
    pub fn pending(&self) -> usize {
        self.requests.len()
    }
    pub fn group_ids(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    pub fn status(&self, group: GroupId) -> Option<raft::Status> {
        self.host.replica(group).map(|replica| replica.status())
    }
    /// What the log holds of a group, and its last entry, also while the group's creation is not applied again.
    pub fn logged(&self, group: GroupId) -> Option<(HardState, LogIndex)> {
        let replica = self.status(group).map(|raft| {
            (HardState { term: raft.term, vote: raft.vote, commit: raft.commit }, raft.last)
        });
        replica.or_else(|| self.orphans.get(&group).map(|log| (log.hard, log.last)))
    }
    /// Whether the group's state is on its way here from another member.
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
            self.wake_roused();
            self.host.tick();
        }
        self.time_out_requests();
        let groups = self.host.awake();
        let mut pulse = (due > 0 && self.has_pulse()).then(Pulse::default);
        // Once through all: of thousands, the first has left the processor's caches before the last is done.
        for &group in &groups {
            if let Some(pulse) = pulse.as_mut().filter(|_| group != GroupId::ROOT) {
                self.review_rest(group, pulse);
            }
            if self.host.is_awake(group) {
                self.tick_group(group, due);
            }
        }
        if let Some(pulse) = pulse {
            self.send_pulse(&pulse);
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
            self.timed.retain(|group| self.groups[group].is_timed());
            self.end_deleted();
            self.plan_moves();
            self.fold();
        }
        self.tell_forgotten();
        self.tick_leaders();
        self.publish();
        self.release_throttled();
        self.tick_upgrade();
        self.tick_removal();
        if let Some((stop, _)) = self.forgot.filter(|(_, at)| now >= *at) {
            self.stop_for = Some(stop);
        }
        self.tick_stop();
        self.check_times();
    }

    fn tick_group(&mut self, group: GroupId, ticks: u64) {
        (0..ticks).for_each(|_| self.host.tick_group(group));
        self.time_out_transfers(group);
        self.time_out_reads(group);
        self.lead_newborn(group);
        self.retry_parked(group);
        self.tick_fetch(group);
        self.compare_replicas(group);
        self.tell_leaderless(group);
        self.lead_membership(group);
    }

    /// After a tick nothing waits beyond its time, and nothing that may have got lost is left at that.
    fn check_times(&self) {
        if !cfg!(debug_assertions) || self.requests.len() > REQUESTS_COUNTED_MAX {
            return;
        }
        let now = self.now_ms;
        for (group, entry) in self.groups.unfolded() {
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

    /// Shortens the history, where the operator asked for it. A keyspace that is not served stays as it is.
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
        // What it has seen stays true: a shorter time frees space at once.
        compactor.retention = retention;
        let Some(progress) = compactor.look(now, revision, compacted, leads) else { return };
        self.out.push(Effect::Tell(Told::Compacts(group, progress)));
        let compact =
            Command::Compact(CompactRequest { revision: progress.revision, physical: false });
        // Who starts the server may do what root may; where users count, only root may compact.
        let root = Some(Caller { user: ROOT.to_string(), auth_revision: 0 });
        self.propose_inside_as(group, root, compact, RequestKind::Proposal);
    }

    fn frame(&mut self, from: NodeId, incarnation: Incarnation, message: NodeMessage) {
        if let Err(refusal) = self.admit(from, incarnation) {
            self.counters.frames_refused += 1;
            self.out.push(Effect::Refuse(from, refusal));
            return;
        }
        self.heard_from(from);
        match message {
            NodeMessage::Pulse(pulse) => self.pulse(from, pulse),
            NodeMessage::Raft(messages) => {
                for mut message in messages {
                    if message.from != from {
                        self.counters.frames_refused += 1;
                    } else if self.is_of_this_life(&message)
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
                                if self.keeps_proposals(message.group) =>
                            {
                                self.keep_proposals(message.group, data);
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
                self.lease_asked(from, group, id, lease, renew);
            }
            NodeMessage::LeaseTold { group: _, id, outcome } => self.lease_told(id, outcome),
            NodeMessage::StateHashes { group, hashes } => {
                if let Some(entry) = self.groups.get_mut(&group).filter(|entry| entry.leads()) {
                    entry.agreement.told(from, hashes);
                }
            }
            NodeMessage::VersionReport(report) => self.version_reported(from, report),
            NodeMessage::PrepareVersion { version, is_automatic } => {
                self.prepare_version(version, is_automatic);
            }
            NodeMessage::MembershipAsk { id, change } => self.membership_asked(from, id, &change),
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

    /// Since when the stream to `peer` has been up without a break.
    pub(super) fn connected_since(&self, peer: NodeId) -> Option<u64> {
        self.peers.get(&peer).filter(|peer| peer.up).map(|peer| peer.since_ms)
    }

    /// Hands what has gathered to the groups.
    fn flush(&mut self) {
        if self.asking.is_empty() {
            return;
        }
        let (now, asking) = (self.now_ms, std::mem::take(&mut self.asking));
        for id in asking {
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
                self.asking.insert(id);
            }
        }
    }

    fn digest(&mut self, turn: crate::multiraft::turn::Turn) {
        for message in turn.messages {
            self.outbox.raft(message);
        }
        let applies = turn.applies.into_iter().map(StateJob::Apply);
        self.out.extend(applies.map(Effect::State));
        let reads = turn.log_reads.into_iter().map(LogJob::Read);
        self.out.extend(reads.map(Effect::Log));
        for (group, note) in turn.notes {
            if let raft::Note::OlderCopy { acked, last } = note {
                let stop = StopReason::OlderCopy { acked, last };
                self.forgot.get_or_insert((stop, self.now_ms + self.config.election_ms()));
            }
            self.out.push(Effect::Tell(Told::Note(group, note)));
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
            self.asking.insert(group);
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
        self.groups.get_mut(&group).expect("the host has only groups of this core")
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
                self.leaders.to_give_back.insert(soft.group);
            }
            self.count_leases(soft.group);
        } else if soft.role != Role::Leader && before.role == Role::Leader {
            group.lessor.demote();
            group.counts_from = None;
            group.sending.clear();
            group.deposed_ticks = election_ticks;
        }
        self.tell_leader(before.leader, soft);
        let group = self.group_mut(soft.group);
        if leader_changed {
            group.forget_comparisons();
        }
        if leader_changed && !soft.leader.is_none() {
            group.led_since_ms = now;
            for waiting in group.reads.leader_changed() {
                // Further groups change leaders without a fault: their clients' reads ask the next one.
                if soft.group != GroupId::ROOT && matches!(waiting.reader, Reader::Client(_)) {
                    self.group_mut(soft.group).reads.push(waiting);
                    self.asking.insert(soft.group);
                } else {
                    self.fail_read(soft.group, waiting, ApiError::LeaderChanged);
                }
            }
        }
        let has_lost = before.role == Role::Candidate && soft.role == Role::Follower;
        if has_lost && before.term == soft.term {
            // The votes were split. If the next campaigns come in turn they will not be.
            self.hurry_election(soft.group, 1);
        }
        self.transfers_seen(soft);
        if !soft.leader.is_none() {
            self.retry_parked(soft.group);
            self.pass_on_kept();
            self.publish();
        }
        self.roles.push(soft);
    }

    fn applied(&mut self, batch: AppliedBatch) {
        let AppliedBatch { group, index, .. } = batch;
        let now = self.now_ms;
        self.pressure = batch.pressure;
        self.release_throttled();
        // It may have been destroyed since the job ran.
        let Some(entry) = self.groups.get_mut(&group) else { return };
        entry.applied = entry.applied.max(index);
        entry.state_hash = (entry.applied, batch.state_hash);
        entry.follow_hash(batch.sampled_hashes);
        if let Some(alarms) = batch.alarms {
            let news = news::of_alarms(group, &entry.alarms, &alarms).into_iter();
            self.out.extend(news.map(|news| Effect::Tell(Told::News(news))));
            let has_nospace = |all: &[(_, _)]| all.iter().any(|it| it.1 == AlarmKind::NoSpace);
            entry.is_disarmed |= has_nospace(&entry.alarms) && !has_nospace(&alarms);
            entry.alarms = alarms;
            entry.nospace_told_ms = None;
        }
        (entry.revision, entry.compacted) = (batch.revision, batch.view.compact_revision());
        entry.is_disarmed &= batch.view.bytes() <= entry.held_bytes;
        entry.held_bytes = batch.view.bytes();
        let done = entry.compactor.as_mut().and_then(|c| c.compacted(now, entry.compacted));
        self.out.extend(done.map(|done| Effect::Tell(Told::Compacts(group, done))));
        if let Some(meta) = &batch.replaced {
            entry.lessor.clear();
            entry.replaced = meta.index;
        }
        // Raft hears of a fetched state when it is durable. A job that was on its way came after
        // it: its entries were passed over, and nothing can be said of the changes among them.
        let overtaken = index <= entry.replaced;
        for change in batch.lease_changes {
            entry.lessor.changed(change, now);
        }
        let root_before = batch.root.is_some().then(|| self.root.clone());
        if let Some(root) = batch.root {
            let news = news::of_members(&self.root, &root).into_iter();
            let news = news.chain(news::of_moves(&self.root, &root));
            self.out.extend(news.map(|news| Effect::Tell(Told::News(news))));
            self.root = root.clone();
            self.out.push(Effect::Root(root));
        }
        // First: whoever asked this very member to remove itself is told that it is done.
        for result in batch.results {
            self.answer_applied(result);
        }
        if let Some(before) = root_before {
            self.root_changed(&before);
        }
        if !overtaken {
            self.host.applied(group, index, batch.confs);
        }
        self.count_leases(group);
        self.serve_reads(group);
    }

    /// Looks at what a new membership means for this member and its requests.
    fn root_changed(&mut self, before: &RootState) {
        let node = self.config.node;
        self.follow_catalogue();
        self.check_removal();
        self.follow_version();
        let bound = self.root.members.get(&node).and_then(|member| member.incarnation);
        if bound.is_some_and(|bound| bound != self.config.incarnation) {
            self.stop_for = Some(StopReason::IncarnationRefused);
        }
        let root = self.root.clone();
        for group in root.catalogue.changed_since(&before.catalogue) {
            self.host.wake(group);
            // Who was called back and is deleted again has all the time there is.
            match root.catalogue.phase(group) {
                Phase::Deleted => _ = self.deleted.entry(group).or_default(),
                _ => _ = self.deleted.remove(&group),
            }
        }
        if (&root.members, &root.departing) != (&before.members, &before.departing) {
            self.rouse(|core, group| core.is_changing(group));
        }
        if root.catalogue.sites != before.catalogue.sites {
            self.review_leaders();
        }
        self.moves.settled = None;
        for group in self.host.awake() {
            self.retry_parked(group);
            self.count_leases(group);
        }
    }

    /// Frees the logs up to what both checkpoints hold, but not after a state that a follower is
    /// still fetching: it would need another one at once.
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
            // Followers that are slow can be sent the state instead.
            let is_short = !self.has_spare_disk();
            let keeps_nothing = is_short || self.rests_everywhere(group);
            self.host.trim(group, index, keeps_nothing);
            if keeps_nothing && self.groups[&group].sending.is_empty() {
                self.untrimmed.remove(&group);
            } else if group != GroupId::ROOT {
                self.untrimmed.insert(group, held);
            }
        }
    }

    /// No checkpoint speaks of a keyspace that is folded.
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
