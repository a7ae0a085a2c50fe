//! One running member: its core, its workers, and stand-ins for the state that the transport and
//! API keep in production.

use crate::checkers::call::{Answer, LeaseRow};
use crate::checkers::model::UserRows;
use crate::checkers::monotonic_reads::MonotonicReads;
use crate::checkers::older_checkpoint::without_newest_meta;
use crate::checkers::raft::{LogShape, RaftState};
use crate::coverage::{CoverageSample, conf_kind, peer_phase, role};
use crate::plan::Plan;
use crate::plan::watch::WatchPlan;
use quorate::kv::auth::AuthState;
use quorate::kv::mvcc::{Keyspace, KeyspaceView, ReadError};
use quorate::kv::types::auth::TokenChange;
use quorate::kv::types::command::{AlarmKind, RangeRequest};
use quorate::kv::types::reply::RangeReply;
use quorate::kv::types::{
    ApiError, ClusterId, GroupId, Incarnation, KeyRange, LogIndex, Member as MemberRow, NodeId,
    StorageError, Term,
};
use quorate::kv::{Action, Applier, BootConfig, Effect, Engine, Events};
use quorate::member::WatchRegistry;
use quorate::member::tokens::Tokens;
use quorate_dst::kit::disk::is_checkpointed;
use quorate_dst::kit::handshake;
use quorate_dst::kit::handshake::Endpoint;
use quorate_dst::kit::trace::hash_bytes;
use quorate_engine::apply::checkpoint::CheckpointPolicy;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::boot;
use quorate_engine::boot::{BootError, Bootstrap};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::core::quiescence::QuiescenceConfig;
use quorate_engine::core::upgrade::UpgradeConfig;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::multiraft::TrimPolicy;
use quorate_engine::repair::ScrubConfig;
use quorate_engine::transport::{LocalIdentity, PeerBook, Refusal};
use quorate_engine::types::version::ClusterVersion;
use quorate_raft::buggify;
use quorate_raft::{PeerState, PeerStatus};
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::wal::WalOptions;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

pub const CLUSTER: ClusterId = ClusterId(0xc1);
pub const FOREIGN_CLUSTER: ClusterId = ClusterId(0xf0e);
pub const WAL_DIR: &str = "/data/member/wal";
pub const STORE: &str = "/data/member/snap/db";
pub const SCRUB_BYTES_PER_TICK: u64 = 64 << 10;

/// The identity of a member, and the settings with which its data directory is created and opened.
#[derive(Clone, Debug)]
pub struct MemberSetup {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The URLs on which the member listens for peers.
    pub peer_urls: Vec<String>,
    pub origin: Origin,
    /// The release that the member runs from its next start on, and its upgrade-related flags.
    pub binary: UpgradeConfig,
}

/// How a data directory is initialized.
#[derive(Clone, Debug)]
pub enum Origin {
    /// The member bootstraps a new cluster of these members, each given with its peer URLs.
    New { members: Vec<(NodeId, Vec<String>)> },
    /// The member starts with an empty directory, and gets its state from the cluster that it
    /// joins.
    Join,
}

impl Origin {
    fn bootstrap(&self, groups: Vec<GroupId>) -> Bootstrap {
        match self {
            Origin::New { members } => {
                let row = |(id, urls): &(NodeId, Vec<String>)| MemberRow {
                    id: *id,
                    peer_urls: urls.clone(),
                    ..MemberRow::default()
                };
                Bootstrap::New { members: members.iter().map(row).collect(), groups }
            }
            Origin::Join => Bootstrap::Join,
        }
    }
}

/// The kinds of work that a member schedules. The discriminant is part of the trace hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Log,
    State,
    Store,
    /// Ends an iteration of the core's loop, and emits the effects of all actions since the
    /// previous one.
    Turn,
    /// Publishes applied entries to the watchers and the core.
    Publish,
    /// Sends due progress notifications, and serves watchers that are catching up.
    Upkeep,
}

impl Work {
    pub fn name(self) -> &'static str {
        match self {
            Work::Log => "log",
            Work::State => "state",
            Work::Store => "store",
            Work::Turn => "turn",
            Work::Publish => "publish",
            Work::Upkeep => "watch upkeep",
        }
    }
}

/// The in-memory state of a member's running process.
pub struct Live {
    pub member: Engine,
    endpoint: Endpoint,
    /// The latest term of each group that was written to the WAL.
    pub terms: BTreeMap<GroupId, Term>,
    /// The index of the latest Raft snapshot that the member offered for each group.
    pub pinned: BTreeMap<GroupId, LogIndex>,
    /// Whether the WAL, apply and store workers, in this order, have a step scheduled.
    pub busy: [bool; 3],
    pub is_iteration_end_due: bool,
    /// Bytes of B-tree nodes that compaction has changed since a checkpoint last began.
    pub dirtied_by_compaction: u64,
    /// The root group's state at the beginning and at the end of the core's latest iteration.
    pub roots: [Arc<ClusterState>; 2],
    /// The effects of the apply worker's last step that have not yet been passed to the watchers
    /// and the core.
    pub publishing: Vec<Effect>,
    watch_hubs: BTreeMap<GroupId, WatchRegistry>,
    /// Each keyspace's stored state as of the last time it was evicted from memory. Readers and
    /// checkers use this copy, so that they do not load the keyspace again.
    evicted: BTreeMap<GroupId, (LogIndex, Keyspace)>,
    /// Each group's applied index, state hash and read-only view from before the apply worker's
    /// last step. Reads use this copy while the group is quarantined, which means that its state
    /// machine was dropped because of a damaged page. Only a member with injected damage keeps
    /// these copies.
    published: BTreeMap<GroupId, ((LogIndex, u64), KeyspaceView)>,
    watch: WatchPlan,
    /// Each group's simple auth tokens, as of the last published index.
    tokens: BTreeMap<GroupId, (LogIndex, Tokens)>,
    token_ttl_ms: u64,
    /// Whether this process began to upgrade its store to the new format at startup, without a
    /// request from an operator.
    pub has_prepared_at_boot: bool,
    /// The Raft log entries that the replicas knew to be damaged when this process started.
    pub damaged_at_start: BTreeSet<(GroupId, LogIndex, Term)>,
    pub monotonic_reads: MonotonicReads,
}

/// The state that would survive a power failure right after a member starts.
pub struct DurableState {
    pub logs: BTreeMap<GroupId, LogShape>,
    /// The number of the latest checkpoint, or what is wrong with the store.
    pub checkpoint: Result<u64, String>,
    /// The result of verifying that the member could also start from the store's previous
    /// checkpoint.
    pub older: Result<(), String>,
}

impl Live {
    pub fn boot(
        plan: &Plan,
        setup: &MemberSetup,
        incarnation: Incarnation,
        disk: &MemDisk,
        process: u64,
    ) -> Result<(Live, DurableState), BootError> {
        let config = Live::config(plan, setup, incarnation, process);
        Live::start(plan, setup, incarnation, disk, config)
    }

    /// Returns the settings with which `process` opens the member's data directory.
    pub fn config(
        plan: &Plan,
        setup: &MemberSetup,
        incarnation: Incarnation,
        process: u64,
    ) -> BootConfig {
        let origin =
            quorate_raft::types::prng::Prng::stream(plan.seed ^ process, "origin").next_u64();
        let mut core = CoreConfig::new(setup.cluster, setup.node, incarnation, origin);
        core.tick_ms = plan.tick_us / 1000;
        core.election_ticks = plan.election_ticks;
        core.healthy_ms = 5 * core.tick_ms;
        core.lost_ms = core.election_ms() * (1 + plan.seed % 4);
        core.learners_max = 2;
        core.upgrade = setup.binary;
        // A third of the seeds checkpoint the leases' remaining TTLs frequently.
        let mut draw = quorate_raft::types::prng::Prng::stream(plan.seed, "lease-checkpoints");
        let lease_checkpoint_ms = draw.next_u64().is_multiple_of(3).then_some(10 * core.tick_ms);
        core.deleted_grace_ms = plan.deleted_grace_us() / 1000;

        core.quota_bytes = plan.quota_bytes;
        // Half of the runs keep no free disk space in reserve, so that a member notices a full disk
        // only when it fails to allocate space.
        core.disk_reserve_bytes = (plan.seed % 2) * 4 * plan.segment_bytes;
        let groups = (1..=plan.groups).map(GroupId).collect();
        let bootstrap = setup.origin.bootstrap(groups);
        let mut config = with_small_limits(plan, BootConfig::new("/data", core, bootstrap));
        config.extension.lease_checkpoint_ms = lease_checkpoint_ms;
        config.extension.auto_compaction = crate::checkers::auto_compaction::retention(plan);
        config
    }

    fn start(
        plan: &Plan,
        setup: &MemberSetup,
        incarnation: Incarnation,
        disk: &MemDisk,
        config: BootConfig,
    ) -> Result<(Live, DurableState), BootError> {
        disk.set_folio_bytes(4096 << plan.stream("folio").below(8));
        let store_options = config.store;
        let arc: Arc<dyn Disk> = Arc::new(disk.clone());
        let mut member = boot::boot(arc, config)?;
        member.state.bounds = plan.state_bounds();
        // In a third of the seeds, the scrubber checks the member's files for damage all the time.
        // In the other seeds, damage is found only when the member reads the damaged data.
        let mut scrub = ScrubConfig::default();
        if plan.seed.is_multiple_of(3) {
            scrub.interval_ms = 5 * plan.election_us() / 1000;
        }
        scrub.bytes_per_second = SCRUB_BYTES_PER_TICK * 1_000_000 / plan.tick_us;
        member.core.configure_scrub(scrub);
        // Read the state that would survive a power failure right now. The caller checks that the
        // member's in-memory state equals it, because a member must start only from durable state.
        let durable: Arc<dyn Disk> = Arc::new(disk.fork());
        let checkpoint = durable_checkpoint(&durable, store_options);
        let logs = LogShape::read_all(durable, Path::new(WAL_DIR))?;
        let older = without_newest_meta(&disk.fork(), Path::new(STORE), store_options, Some(&logs));
        let found = DurableState { logs, checkpoint, older };
        let identity = LocalIdentity {
            cluster: setup.cluster,
            node: setup.node,
            incarnation,
            server_version: "sim".to_owned(),
            peer_urls: setup.peer_urls.clone(),
        };
        let mut live = Live {
            has_prepared_at_boot: member.state.applier.store().is_raising_format(),
            damaged_at_start: damaged_entries(&member),
            member,
            endpoint: Endpoint::new(identity, setup.binary.supported),
            terms: BTreeMap::new(),
            pinned: BTreeMap::new(),
            busy: [false; 3],
            is_iteration_end_due: false,
            dirtied_by_compaction: 0,
            roots: Default::default(),
            publishing: Vec::new(),
            watch_hubs: BTreeMap::new(),
            evicted: BTreeMap::new(),
            published: BTreeMap::new(),
            watch: plan.watch.clone(),
            tokens: BTreeMap::new(),
            token_ttl_ms: plan.auth.token_ttl_ms,
            monotonic_reads: MonotonicReads::default(),
        };
        for group in live.applier().groups().collect::<Vec<_>>() {
            let revision = live.view(group).map_or(1, |view| view.revision());
            live.create_watch_hub(group, revision);
        }
        let root = live.root();
        live.follow_root(&root);
        Ok((live, found))
    }

    /// Returns the newest cluster version that the member's release supports.
    pub fn supported(&self) -> ClusterVersion {
        self.member.core.config().upgrade.supported
    }

    pub fn applier(&self) -> &Applier {
        &self.member.state.applier
    }

    /// Evicts unused keyspaces. Returns the applied index and state hash that each had before its
    /// eviction.
    pub fn evict(
        &mut self,
        now_ms: u64,
    ) -> Result<BTreeMap<GroupId, (LogIndex, u64)>, StorageError> {
        let applier = &mut self.member.state.applier;
        if !applier.is_eviction_due(now_ms) {
            return Ok(BTreeMap::new());
        }
        let mut before: BTreeMap<_, _> = applier
            .groups()
            .filter_map(|group| Some((group, applier.state_hash(group)?)))
            .collect();
        applier.evict(now_ms, |_| true);
        before.retain(|group, _| applier.is_evicted(*group));
        let mut unreadable = Vec::new();
        for &group in before.keys() {
            let meta =
                applier.store().metas_of(group).0.expect("an evicted keyspace is in the store");
            let applied = GroupMeta::decode(&meta, Path::new(STORE))?.applied;
            match Keyspace::open(group, applier.store()) {
                // A damaged page prevents opening the evicted keyspace for reads. Load the keyspace
                // back into the applier below, as a read request would.
                Err(error) if error.is_damaged_page() => unreadable.push(group),
                opened => _ = self.evicted.insert(group, (applied, opened?)),
            }
        }
        for group in unreadable {
            before.remove(&group);
            self.member.state.applier.load(group)?;
        }
        Ok(before)
    }

    fn evicted_state(&self, group: GroupId) -> Option<&(LogIndex, Keyspace)> {
        self.evicted.get(&group).filter(|_| self.applier().is_evicted(group))
    }

    /// Saves a read-only view of each group's current state. Reads need that view if the apply
    /// worker's next step finds a damaged page and drops (quarantines) the group's state machine.
    pub fn keep_views(&mut self) {
        let current = |group| Some((group, (self.state_hash(group)?, self.view(group)?)));
        self.published = self
            .member
            .core
            .group_ids()
            .chain(self.applier().groups())
            .filter_map(current)
            .collect();
    }
    /// Drops the views that `keep_views` has saved, except those of groups that are quarantined
    /// after damage. An unused view would keep the store from reusing its pages.
    pub fn drop_views(&mut self) {
        self.published.retain(|group, _| self.member.state.applier.is_quarantined(*group));
    }
    fn quarantined_state(&self, group: GroupId) -> Option<&((LogIndex, u64), KeyspaceView)> {
        self.published.get(&group).filter(|_| self.applier().is_quarantined(group))
    }
    pub fn view(&self, group: GroupId) -> Option<KeyspaceView> {
        let view = self.applier().view(group).or_else(|| Some(self.evicted_state(group)?.1.view()));
        view.or_else(|| Some(self.quarantined_state(group)?.1.clone()))
    }
    pub fn state_hash(&self, group: GroupId) -> Option<(LogIndex, u64)> {
        let evicted = || self.evicted_state(group).map(|(applied, it)| (*applied, it.state_hash()));
        self.applier()
            .state_hash(group)
            .or_else(evicted)
            .or_else(|| Some(self.quarantined_state(group)?.0))
    }
    /// Returns the number of key versions that each group holds.
    pub fn versions(&self) -> impl Iterator<Item = (GroupId, u64)> {
        let evicted = self
            .evicted
            .keys()
            .filter_map(|group| Some((*group, self.evicted_state(*group)?.1.versions())));
        self.applier()
            .groups()
            .map(|group| (group, self.applier().compaction(group).records))
            .chain(evicted)
    }

    /// Passes the current time and one action to the core.
    pub fn handle(&mut self, now_ms: u64, action: Action) {
        self.member.core.at(now_ms);
        if let Action::Tick { now_ms } = &action {
            self.member.store.server.tick(*now_ms);
        }
        self.member.core.handle(action);
    }

    pub fn end_iteration(&mut self) -> Vec<Effect> {
        self.is_iteration_end_due = false;
        self.roots = [self.roots[1].clone(), self.root()];
        self.member.core.end_iteration()
    }

    /// Updates the peer book (the transport's table of known peers) from the membership in `root`.
    pub fn follow_root(&mut self, root: &ClusterState) {
        self.endpoint.follow_root(root);
    }

    /// Returns whether this member has seen its own incarnation (data directory ID) recorded in the
    /// Raft log.
    pub fn is_bound(&self) -> bool {
        self.recorded_incarnation(self.endpoint.identity.node)
            == Some(self.endpoint.identity.incarnation)
    }

    /// Adds the members in `root`, which a peer has reported, to the transport's table of known
    /// peers. In production, `transport::roster` does this.
    pub fn add_reported_peers(&mut self, root: &ClusterState) {
        self.endpoint.learn_members(root);
    }

    /// Records that `peer` rejected this member's identity. Returns whether a majority of the peers
    /// has done so.
    pub fn is_refused_by(&mut self, peer: NodeId) -> bool {
        self.endpoint.book.refused_by(self.endpoint.identity.node, peer)
    }

    pub fn root(&self) -> Arc<ClusterState> {
        self.member.core.root().clone()
    }
    /// Returns whether this member's transport knows that `node` was removed. The transport learns
    /// of a removal slightly later than the core, after the messages of the same loop iteration are
    /// sent.
    pub fn has_removed(&self, node: NodeId) -> bool {
        self.endpoint.book.is_removed(node)
    }
    pub fn group_ids(&self) -> Vec<GroupId> {
        self.member.core.group_ids().collect()
    }

    /// Returns the group's watch registry, which is the production type and not a stand-in.
    pub fn watch_hub(&mut self, group: GroupId) -> Option<&mut WatchRegistry> {
        self.watch_hubs.get_mut(&group)
    }
    /// Creates the watch hub of a group that is new on this member, at `revision`.
    fn create_watch_hub(&mut self, group: GroupId, revision: i64) {
        let plan = &self.watch;
        let mut watch_hub = WatchRegistry::new(revision, plan.progress_ms);
        watch_hub.set_bounds(plan.buffer_bytes, plan.records);
        watch_hub.defer_large_revisions();
        self.watch_hubs.insert(group, watch_hub);
    }
    /// Drops the watch hub, tokens and record of reads of a group that has moved to other members.
    pub fn forget(&mut self, group: GroupId) {
        self.watch_hubs.remove(&group);
        self.tokens.remove(&group);
        self.monotonic_reads.forget(group);
    }
    /// Updates the group's simple auth tokens with `changes`, which come from the log entries up to
    /// index `applied`.
    pub fn follow_tokens(
        &mut self,
        group: GroupId,
        applied: LogIndex,
        changes: Vec<TokenChange>,
        now_ms: u64,
    ) {
        let ttl_ms = self.token_ttl_ms;
        let none = || (LogIndex::ZERO, Tokens::new(ttl_ms));
        let (at, tokens) = self.tokens.entry(group).or_insert_with(none);
        changes.into_iter().for_each(|change| tokens.changed(change, now_ms));
        *at = applied;
    }
    /// Publishes `events` to the group's watchers.
    pub fn publish_to_watchers(
        &mut self,
        group: GroupId,
        events: Events,
        unreported: Option<&KeyRange>,
    ) {
        match self.watch_hubs.get_mut(&group) {
            Some(watch_hub) => watch_hub.publish_within(events, unreported),
            None => self.create_watch_hub(group, events.revision),
        }
    }
    /// Returns the log index up to which this member has applied token changes, and the user that
    /// `token` belongs to.
    pub fn token_user(
        &mut self,
        group: GroupId,
        token: &str,
        now_ms: u64,
    ) -> (LogIndex, Option<String>) {
        match self.tokens.get_mut(&group) {
            Some((at, tokens)) => (*at, tokens.user(token, now_ms)),
            None => (LogIndex::ZERO, None),
        }
    }
    pub fn watch_hubs(&self) -> Vec<GroupId> {
        self.watch_hubs.keys().copied().collect()
    }

    pub fn raft_state(&self, group: GroupId) -> Option<RaftState> {
        self.status(group).map(RaftState::from)
    }

    /// Returns whether the member is fetching a Raft snapshot of the group, or has a follower that
    /// needs one.
    pub fn is_transferring_snapshot(&self, group: GroupId) -> bool {
        let behind = |peer: &PeerStatus| peer.state == PeerState::Snapshot;
        self.member.core.is_fetching(group)
            || self.status(group).is_some_and(|status| status.progress.iter().any(behind))
    }

    /// Summarizes this member's replica of `group`, which has this `status`, for state coverage.
    pub fn coverage_sample(&self, group: GroupId, status: &quorate_raft::Status) -> CoverageSample {
        let is_fetching = self.member.core.is_fetching(group);
        let mut phases = u16::from(is_fetching || self.member.store.is_installing())
            | u16::from(!status.transferee.is_none()) << 1;
        for peer in &status.progress {
            phases |= peer_phase(peer.state);
        }
        CoverageSample {
            up: true,
            role: role(status.role),
            term: status.term,
            last: status.last,
            commit: status.commit,
            phases,
            conf: conf_kind(&status.conf),
        }
    }

    pub fn status(&self, group: GroupId) -> Option<quorate_raft::Status> {
        self.member.core.status(group)
    }

    /// Returns the number of requests and jobs queued in the core and workers, which must stay
    /// bounded.
    pub fn waiting(&self) -> usize {
        let Engine { core, log, state, store, .. } = &self.member;
        core.pending() + log.waiting() + state.waiting() + store.waiting()
    }

    /// Returns whether the member's applier has the group's state machine. It does not have it
    /// before the group is created or its Raft snapshot is fetched, or after the group is
    /// destroyed.
    pub fn has_state(&self, group: GroupId) -> bool {
        self.state_hash(group).is_some()
    }

    pub fn applied(&self, group: GroupId) -> LogIndex {
        self.state_hash(group).map_or(LogIndex::ZERO, |s| s.0)
    }

    /// Returns the incarnation (data directory ID) that this member has on record for `node`.
    pub fn recorded_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        self.member.core.root().members.get(&node)?.incarnation
    }

    /// Returns whether the store's two newest checkpoints both include the group's entry at
    /// `index`. A restarted member could recover from either checkpoint.
    pub fn is_checkpointed(&self, group: GroupId, index: LogIndex) -> bool {
        is_checkpointed(self.applier().store(), group, index)
    }

    /// Reads every lease with its keys from the latest applied state.
    pub fn read_all_leases(&self, group: GroupId) -> Result<Answer, StorageError> {
        if !self.has_state(group) {
            // The member does not know the group yet, or has destroyed it.
            return Ok(Answer::Failed { error: ApiError::KeyspaceNotFound, never: false });
        }
        let leases = self.read_leases(group)?;
        Ok(Answer::Leases { leases, applied: self.applied(group) })
    }

    pub fn contents(
        &self,
        group: GroupId,
        request: &RangeRequest,
    ) -> Result<(RangeReply, i64), StorageError> {
        let view = self.view(group).expect("the member has the group");
        match view.range(request) {
            Ok(reply) => Ok((reply, view.revision())),
            Err(ReadError::Storage(error)) => Err(error),
            Err(ReadError::Api(error)) => panic!("a plain range read failed with {error:?}"),
        }
    }

    /// Returns each lease with its TTL and keys, ordered by ID.
    pub fn leases(&self, group: GroupId) -> Vec<LeaseRow> {
        self.read_leases(group).expect("leases can be read")
    }

    fn read_leases(&self, group: GroupId) -> Result<Vec<LeaseRow>, StorageError> {
        let view = self.view(group).expect("the member has the group");
        let mut all = Vec::new();
        for info in view.leases()? {
            let whole = view.lease(info.id, true)?;
            all.push((info.id, info.ttl_seconds, whole.map(|l| l.keys).unwrap_or_default()));
        }
        all.sort();
        Ok(all)
    }

    /// Returns the revision, compact revision and alarms of the applied state.
    pub fn revisions_and_alarms(&self, group: GroupId) -> (i64, i64, Vec<(NodeId, AlarmKind)>) {
        let view = self.view(group).expect("the member has the group");
        (view.revision(), view.compact_revision(), view.alarms(None))
    }

    pub fn users(&self, group: GroupId) -> UserRows {
        let view = self.view(group).expect("the member has the group");
        let auth = view.auth();
        let users = auth.users().map(|(name, user)| {
            (name.clone(), user.password_hash.clone(), user.roles.iter().cloned().collect())
        });
        let roles = auth.roles().map(|name| {
            let permissions = auth.permissions(name).expect("the role is listed");
            UserRows::role(name, permissions.into_iter())
        });
        UserRows {
            enabled: auth.is_enabled(),
            revision: auth.revision(),
            users: users.collect(),
            roles: roles.collect(),
        }
    }

    /// Returns the applied users and roles, or `None` if the member does not have the group.
    pub fn auth(&self, group: GroupId) -> Option<Arc<AuthState>> {
        self.view(group).map(|view| view.auth().clone())
    }

    /// Returns the group's HashKV at its newest revision, as (hash, compact revision).
    pub fn hash_kv(&self, group: GroupId) -> (u32, i64) {
        let view = self.view(group).expect("the member has the group");
        match view.hash_kv(0) {
            Ok(kv) => (kv.hash, kv.compact_revision),
            Err(error) => panic!("HashKV of the newest revision failed: {error:?}"),
        }
    }

    pub fn verify_store(&self) -> Result<(), String> {
        let report = self.applier().store().verify().map_err(|error| error.to_string())?;
        if report.problems.is_empty() { Ok(()) } else { Err(format!("{:?}", report.problems)) }
    }

    pub fn identity(&self) -> &LocalIdentity {
        &self.endpoint.identity
    }
    pub fn book(&self) -> &PeerBook {
        &self.endpoint.book
    }
    /// Returns the other members that this member knows.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        let own = self.endpoint.identity.node;
        self.member.core.root().members.keys().copied().filter(move |id| *id != own)
    }
    pub fn frames_refused(&self) -> u64 {
        self.member.core.counters().0.frames_refused
    }

    /// Returns a hash of the member's terms, votes, log positions, membership and data.
    pub fn fingerprint(&self) -> u64 {
        let groups: Vec<_> = self
            .member
            .core
            .group_ids()
            .map(|group| {
                let raft = self.member.core.status(group).expect("the core lists the group");
                let state = self.state_hash(group);
                let log = (raft.term, raft.vote, raft.commit, raft.applied, raft.last);
                (group, raft.role, raft.conf, log, state)
            })
            .collect();
        hash_bytes(format!("{groups:?} {:?}", self.member.core.root()).as_bytes())
    }
}

/// Sets internal limits that no flag exposes, to values small enough for a run to reach in seconds.
pub fn with_small_limits(plan: &Plan, mut boot: BootConfig) -> BootConfig {
    boot.wal = WalOptions { segment_bytes: plan.segment_bytes, spare_segments: 2 };
    boot.store.cache_bytes = plan.cache_bytes;
    boot.checkpoint = CheckpointPolicy {
        tail_bytes: plan.wal_tail_bytes,
        tail_entries: plan.tail_entries,
        slack_bytes: plan.slack_bytes(),
        fold_ms: plan.evict_after_ms(),
        buffer_bytes: plan.buffer_bytes(),
    };
    boot.chunk_bytes = plan.snapshot_chunk_bytes;
    let core = &mut boot.core;
    core.pre_vote = plan.pre_vote;
    core.quiescence =
        QuiescenceConfig { after_ticks: plan.rest_ticks, woken_per_tick: plan.woken_per_tick };
    core.tail_bytes = plan.wal_tail_bytes.max(64 << 10);
    core.trim =
        TrimPolicy { keep_entries: plan.trim_keep_entries, keep_bytes: 64 << 20, step_entries: 1 };
    core.bounds.log_cache_bytes_max = plan.log_cache_bytes;
    core.bounds.append_bytes_max = plan.append_bytes;
    core.bounds.inflight_appends_max = plan.inflight_appends;
    let bounds = &mut core.bounds;
    bounds.append_entries_max = buggify::limit("append-entries", bounds.append_entries_max, 4);
    bounds.inflight_bytes_max =
        buggify::limit("inflight-bytes", bounds.inflight_bytes_max, 2 << 10);
    bounds.uncommitted_bytes_max =
        buggify::limit("uncommitted-bytes", bounds.uncommitted_bytes_max, 4 << 10);
    bounds.apply_bytes_max = buggify::limit("apply-bytes", bounds.apply_bytes_max, 512);
    bounds.reads_pending_max = buggify::limit("pending-reads", bounds.reads_pending_max, 4);
    core.pending_max = buggify::limit("pending-proposals", core.pending_max, 8);
    core.waiting_bytes_max = buggify::limit("waiting-writes", core.waiting_bytes_max, 4 << 10);
    boot
}

/// Returns whether `with_small_limits` lets so few entries be in flight that clients can write
/// faster than a replica outside the quorum receives their entries.
pub fn is_replication_throttled(plan: &Plan) -> bool {
    plan.append_bytes * plan.inflight_appends <= 8 << 10
        || buggify::limit("inflight-bytes", false, true)
        || buggify::limit("append-entries", false, true) && plan.inflight_appends == 1
}

/// Performs the handshake in both directions. Returns the refusals by `a` and by `b`, if any.
pub fn shake_hands(a: &mut Live, b: &mut Live) -> (Option<Refusal>, Option<Refusal>) {
    handshake::shake_hands(&mut a.endpoint, &mut b.endpoint)
}

/// Returns whether a proposal that failed with `error` is guaranteed never to be applied.
pub fn is_never(error: &ApiError) -> bool {
    matches!(error, ApiError::TooManyRequests)
}

fn damaged_entries(member: &Engine) -> BTreeSet<(GroupId, LogIndex, Term)> {
    let mut damaged = BTreeSet::new();
    for group in member.core.group_ids() {
        if let Some(replica) = member.core.replica(group) {
            damaged
                .extend(replica.damaged_from(LogIndex::ZERO).map(|it| (group, it.index, it.term)));
        }
    }
    damaged
}

fn durable_checkpoint(disk: &Arc<dyn Disk>, options: StoreOptions) -> Result<u64, String> {
    let store = Store::open(disk.clone(), Path::new(STORE), options).map_err(|e| e.to_string())?;
    let report = store.verify().map_err(|e| e.to_string())?;
    if report.problems.is_empty() {
        Ok(store.checkpoint())
    } else {
        Err(format!("checkpoint {} fails verification: {:?}", store.checkpoint(), report.problems))
    }
}
