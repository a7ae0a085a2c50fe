//! One running member: its core, its workers, and a stand-in for its transport.

use crate::checkers::monitors::Monitors;
use crate::kit::disk::is_checkpointed;
pub use crate::kit::disk::{STORE, WAL_DIR};
use crate::kit::handshake;
use crate::kit::handshake::Endpoint;
use crate::kit::raft::RaftState;
use crate::kit::trace::hash_bytes;
use crate::plan::{Plan, pick};
use crate::world::limits::with_small_limits;
use quorate_engine::apply::Applier;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::boot::engine::Engine;
use quorate_engine::boot::{BootConfig, BootError, Bootstrap};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::core::action::Action;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::core::effect::Effect;
use quorate_engine::core::upgrade::UpgradeConfig;
use quorate_engine::extension::ApplyHooks as _;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::repair::ScrubConfig;
use quorate_engine::transport::{LocalIdentity, PeerBook, Refusal};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{
    ClusterId, GroupId, Incarnation, LogIndex, Member as MemberRow, NodeId, StorageError, Term,
};
use quorate_engine::workers::apply::LentJob;
use quorate_engine::{StateMachine, boot};
use quorate_raft::{PeerState, PeerStatus};
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

pub const CLUSTER: ClusterId = ClusterId(0xc1);
pub const FOREIGN_CLUSTER: ClusterId = ClusterId(0xf0e);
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
    /// Publishes applied entries to the application and the core.
    Publish,
    /// Runs the application's periodic work, and evicts unused groups.
    Upkeep,
    /// Runs an apply job that a step of the apply worker has lent to one of its threads.
    Apply,
    /// Continues a thread that was preempted before it had released its group.
    Release,
}

impl Work {
    pub fn name(self) -> &'static str {
        match self {
            Work::Log => "log",
            Work::State => "state",
            Work::Store => "store",
            Work::Turn => "turn",
            Work::Publish => "publish",
            Work::Upkeep => "upkeep",
            Work::Apply => "apply",
            Work::Release => "release",
        }
    }
}

/// An apply job that one of the member's threads is running.
pub struct Applying<M: StateMachine> {
    pub job: LentJob<M>,
    pub ends_us: u64,
    /// Whether the group was in the middle of a large command when the job began.
    pub took_steps: bool,
}

/// The effects of a step of the apply worker that have not yet been executed.
pub struct Publishing<M: StateMachine> {
    pub effects: Vec<Effect<M>>,
    /// How many of the last effects a thread executes without the worker's lock.
    pub unlocked: usize,
    /// The group that is held until then.
    pub held: Option<GroupId>,
}

/// The in-memory state of a member's running process.
pub struct Live<M: StateMachine> {
    pub member: Engine<M>,
    endpoint: Endpoint,
    /// The size of this process's cache.
    pub cache_bytes: usize,
    /// The interval between this process's ticks, and how many it has handled.
    pub tick_us: u64,
    pub ticks: u64,
    /// When the next tick is due, unless it is the first.
    pub tick_due_us: Option<u64>,
    /// When the WAL worker's latest step began, and the step of a checkpoint that is running.
    pub log_step_began_us: u64,
    pub store_step_began_us: Option<u64>,
    /// The latest term of each group that was written to the WAL.
    pub terms: BTreeMap<GroupId, Term>,
    /// Whether the WAL, apply and store workers, in this order, have a step scheduled.
    pub busy: [bool; 3],
    pub is_iteration_end_due: bool,
    /// Bytes of B-tree nodes that compaction has changed since a checkpoint last began.
    pub dirtied_by_compaction: u64,
    /// The root group's state at the beginning and at the end of the core's latest iteration.
    pub roots: [Arc<ClusterState>; 2],
    /// The number of threads that share the apply worker.
    pub apply_threads: usize,
    pub applying: Vec<Applying<M>>,
    pub publishing: VecDeque<Publishing<M>>,
    /// What the preempted apply threads have left, and when each continues.
    pub preempted: Vec<(u64, Publishing<M>)>,
    /// The kind of step that is held back next, and for how many microseconds.
    pub held_work: Option<(Work, u64)>,
    /// Each keyspace's stored state as of the last time it was evicted from memory. Readers and
    /// checkers use this copy, so that they do not load the keyspace again.
    evicted: BTreeMap<GroupId, (LogIndex, M)>,
    /// Each group's applied index, state hash and read-only view from before the apply worker's
    /// last step. Reads use this copy while the group is quarantined, which means that its state
    /// machine was dropped because of a damaged page. Only a member with injected damage keeps
    /// these copies.
    published: BTreeMap<GroupId, ((LogIndex, u64), M::View)>,
    pub monitors: Monitors,
}

impl<M: StateMachine> Live<M> {
    /// Returns the settings with which `process` opens the member's data directory.
    pub(super) fn config(
        plan: &Plan,
        setup: &MemberSetup,
        incarnation: Incarnation,
        process: u64,
    ) -> BootConfig<M> {
        let plan = &*plan.of_process(process);
        let origin =
            quorate_raft::types::prng::Prng::stream(plan.seed ^ process, "origin").next_u64();
        let mut core = CoreConfig::new(setup.cluster, setup.node, incarnation, origin);
        core.tick_ms = plan.tick_us / 1000;
        core.election_ticks = plan.election_ticks;
        core.healthy_ms = 5 * core.tick_ms;
        core.lost_ms = core.election_ms() * (1 + plan.seed % 4);
        core.learners_max = 2;
        core.upgrade = setup.binary;

        core.deleted_grace_ms = plan.deleted_grace_us() / 1000;

        core.quota_bytes = plan.quota_bytes;
        // Half of the runs keep no free disk space in reserve, so that a member notices a full disk
        // only when it fails to allocate space.
        core.disk_reserve_bytes = (plan.seed % 2) * 4 * plan.segment_bytes;
        let groups = (1..=plan.groups).map(GroupId).collect();
        let bootstrap = setup.origin.bootstrap(groups);
        let mut config = with_small_limits(plan, BootConfig::new("/data", core, bootstrap));
        plan.apply_member_settings(&mut config.core);
        config
    }

    pub fn start(
        plan: &Plan,
        setup: &MemberSetup,
        incarnation: Incarnation,
        disk: &MemDisk,
        config: BootConfig<M>,
    ) -> Result<Live<M>, BootError> {
        disk.set_folio_bytes(4096 << plan.stream("folio").below(8));
        let store_options = config.store;
        let arc: Arc<dyn Disk> = Arc::new(disk.clone());
        let mut member = boot::boot(arc, config)?;
        member.core.list_every_step();
        member.state.bounds = plan.state_bounds();
        // In a third of the seeds, the scrubber checks the member's files for damage all the time.
        // In the other seeds, damage is found only when the member reads the damaged data.
        let mut scrub = ScrubConfig::default();
        if plan.seed.is_multiple_of(3) {
            scrub.interval_ms = 5 * plan.election_us() / 1000;
        }
        scrub.bytes_per_second = SCRUB_BYTES_PER_TICK * 1_000_000 / plan.tick_us;
        if let Some(mut rng) = plan.setting_of(member.core.config().origin, "scrub") {
            scrub.interval_ms =
                pick(&mut rng, &[0, scrub.interval_ms, 8 * plan.election_us() / 1000]);
            scrub.bytes_per_second = scrub.bytes_per_second * pick(&mut rng, &[1, 3, 100]) / 3;
        }
        member.core.configure_scrub(scrub);
        if setup.binary.supported >= ClusterVersion::V4 {
            let priority = plan.member_priority(member.core.config());
            member.core.handle(Action::SetLeaderPriority(priority));
        }
        // The number differs between members, so equal replicas show that it changes no result.
        let mut rng = plan.stream(&format!("apply-threads-{}", member.core.config().origin));
        let apply_threads = pick(&mut rng, &[1, 1, 2, 4]);

        let identity = LocalIdentity {
            cluster: setup.cluster,
            node: setup.node,
            incarnation,
            server_version: "sim".to_owned(),
            peer_urls: setup.peer_urls.clone(),
        };
        let mut live = Live {
            monitors: Monitors::default(),
            member,
            endpoint: Endpoint::new(identity, setup.binary.supported),
            cache_bytes: store_options.cache_bytes,
            tick_us: plan.timeouts_of(setup.node).0,
            ticks: 0,
            tick_due_us: None,
            log_step_began_us: 0,
            store_step_began_us: None,
            terms: BTreeMap::new(),
            busy: [false; 3],
            is_iteration_end_due: false,
            dirtied_by_compaction: 0,
            roots: Default::default(),
            apply_threads,
            applying: Vec::new(),
            publishing: VecDeque::new(),
            preempted: Vec::new(),
            held_work: None,
            evicted: BTreeMap::new(),
            published: BTreeMap::new(),
        };

        let root = live.root();
        live.follow_root(&root);
        Ok(live)
    }

    /// Returns the newest cluster version that the member's release supports.
    pub fn supported(&self) -> ClusterVersion {
        self.member.core.config().upgrade.supported
    }

    pub fn applier(&self) -> &Applier<M> {
        &self.member.state.applier
    }

    /// Evicts unused keyspaces. Returns the applied index and state hash that each had before its
    /// eviction.
    pub fn evict(
        &mut self,
        now_ms: u64,
    ) -> Result<BTreeMap<GroupId, (LogIndex, u64)>, StorageError> {
        let applier = &self.member.state.applier;
        let mut before: BTreeMap<_, _> = applier
            .groups()
            .filter_map(|group| Some((group, applier.state_hash(group)?)))
            .collect();
        self.member.state.evict(now_ms, |_| true);
        let applier = &self.member.state.applier;
        before.retain(|group, _| applier.is_evicted(*group));
        let mut unreadable = Vec::new();
        for &group in before.keys() {
            let meta =
                applier.store().metas_of(group).0.expect("an evicted keyspace is in the store");
            let meta = GroupMeta::decode(&meta, Path::new(STORE))?;
            match applier.open_stored(group, &meta) {
                // A damaged page prevents opening the evicted keyspace for reads. Load the keyspace
                // back into the applier below, as a read request would.
                Err(error) if error.is_damaged_page() => unreadable.push(group),
                opened => _ = self.evicted.insert(group, (meta.applied, opened?)),
            }
        }
        for group in unreadable {
            before.remove(&group);
            self.member.state.applier.load(group)?;
        }
        Ok(before)
    }

    fn evicted_state(&self, group: GroupId) -> Option<&(LogIndex, M)> {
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
            .chain(self.applying.iter().map(|it| it.job.group()))
            .filter_map(current)
            .collect();
    }
    /// Drops the views that `keep_views` has saved, except those of groups that are quarantined
    /// after damage. An unused view would keep the store from reusing its pages.
    pub fn drop_views(&mut self) {
        self.published.retain(|group, _| self.member.state.applier.is_quarantined(*group));
    }
    fn quarantined_state(&self, group: GroupId) -> Option<&((LogIndex, u64), M::View)> {
        self.published.get(&group).filter(|_| self.applier().is_quarantined(group))
    }

    /// Returns the job to which the group is lent. It changes nothing until its event.
    fn lent(&self, group: GroupId) -> Option<&LentJob<M>> {
        self.applying.iter().map(|it| &it.job).rfind(|job| job.group() == group)
    }
    /// Returns the group's state machine, even if it is evicted or lent.
    pub fn machine(&self, group: GroupId) -> Option<&M> {
        let own = self.applier().machine(group).or_else(|| Some(&self.evicted_state(group)?.1));
        own.or_else(|| self.lent(group)?.machine())
    }

    pub fn view(&self, group: GroupId) -> Option<M::View> {
        let view = self.applier().view(group).or_else(|| Some(self.evicted_state(group)?.1.view()));
        let view = view.or_else(|| self.lent(group)?.view());
        view.or_else(|| Some(self.quarantined_state(group)?.1.clone()))
    }
    pub fn state_hash(&self, group: GroupId) -> Option<(LogIndex, u64)> {
        let evicted = || self.evicted_state(group).map(|(applied, it)| (*applied, it.state_hash()));
        self.applier()
            .state_hash(group)
            .or_else(evicted)
            .or_else(|| {
                self.lent(group).and_then(|job| Some((job.applied(), job.machine()?.state_hash())))
            })
            .or_else(|| Some(self.quarantined_state(group)?.0))
    }
    /// Returns whether a loaded group is in the middle of a large command.
    pub fn has_unfinished_command(&self) -> bool {
        self.applier().groups().any(|group| self.applier().has_unfinished_command(group))
    }
    /// Returns the number of records that each group holds.
    pub fn versions(&self) -> impl Iterator<Item = (GroupId, u64)> {
        let evicted = self.evicted.keys().filter_map(|group| {
            Some((*group, M::Extension::compaction(&self.evicted_state(*group)?.1).records))
        });
        self.applier()
            .groups()
            .map(|group| (group, self.applier().compaction(group).records))
            .chain(self.applying.iter().filter_map(|Applying { job, .. }| {
                Some((job.group(), M::Extension::compaction(job.machine()?).records))
            }))
            .chain(evicted)
    }

    /// Passes the current time and one action to the core.
    pub fn handle(&mut self, now_ms: u64, action: Action<M>) {
        self.member.core.at(now_ms);
        if let Action::Tick { now_ms } = &action {
            self.ticks += 1;
            self.member.store.server.tick(*now_ms);
        }
        self.member.core.handle(action);
    }

    pub fn end_iteration(&mut self) -> Vec<Effect<M>> {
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

/// Performs the handshake in both directions. Returns the refusals by `a` and by `b`, if any.
pub fn shake_hands<M: StateMachine>(
    a: &mut Live<M>,
    b: &mut Live<M>,
) -> (Option<Refusal>, Option<Refusal>) {
    handshake::shake_hands(&mut a.endpoint, &mut b.endpoint)
}
