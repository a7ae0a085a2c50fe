//! The applier owns the store's trees, every group's state machine and the cluster's state, and
//! applies committed entries to them. It can lend groups to several threads (`loan`).
//!
//! The same entries produce the same state and results on every node. An entry at or below the
//! applied index is skipped, since entries are replayed after a crash. A gap in the entries'
//! indexes is a bug, and panics. A damaged page quarantines its group (`quarantine`), and so does a
//! failure of an application's named group (`failures`). Any other `StorageError` stops the member, and
//! no request of that batch is answered. An entry that cannot be decoded is an error too. It must not be
//! skipped, because a member on another release may be able to apply it.
//!
//! The applier knows nothing of leaders, clocks or waiting clients. It returns an entry's result
//! only if this process proposed the entry (`RequestId::origin`), because no local client waits for
//! any other entry.

mod batch;
pub(crate) mod catalogue;
pub mod checkpoint;
mod commands;
pub(crate) mod compaction;
pub mod defragment;
mod entries;
pub(crate) mod eviction;
mod failures;
mod flushes;
mod install;
pub(crate) mod installer;
pub(crate) mod known_trees;
mod large;
pub(crate) mod loan;
pub mod meta;
pub(crate) mod pins;
pub mod policy;
mod promotions;
mod quarantine;
mod ranges;
pub mod records;
pub mod reports;
mod scope;
pub mod snapshot_steps;
pub mod snapshots;
pub mod space;
mod syncs;

pub use batch::{AppliedBatch, AppliedEntry, BatchBuilder, Outcome, UNKNOWN_HASH};
#[doc(hidden)]
pub use commands::EntryCommands;
pub use known_trees::check_stored_trees;
pub use quarantine::QuarantineChange;
pub use reports::Pressure;
#[doc(hidden)]
pub use syncs::WalNews;

use crate::StateMachine;
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::extension::ApplyHooks;
use crate::extension::opener::{FromTrees, Opener, Replica, Source};
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::{Entry, GroupId, LogIndex, StorageError};
use checkpoint::Running;
use defragment::Defragmentation;
use eviction::Eviction;
use large::Unfinished;
use meta::GroupMeta;
use policy::CheckpointPolicy;
use quarantine::Quarantines;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{CheckpointDone, Store, Tree, TreeKind, View};
use quorate_storage::types::group_map::GroupMap;
use reports::Causes;
use space::Space;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// One call to `apply` may dirty B+tree nodes up to an eighth of the cache size, or this many bytes
/// if that is more.
///
/// Background work (compaction and defragmentation) has a similar limit, which depends on the free
/// disk space (`is_background_work_ahead`). Low disk space never reduces that limit below this many
/// bytes.
const STEP_BYTES: u64 = 256 << 10;

/// The cluster-wide state (the membership and the list of groups) and the B+tree that stores it.
/// Only log entries of the root group may change them.
struct Membership<'a> {
    root: &'a mut Arc<ClusterState>,
    tree: &'a mut Tree,
}

#[derive(Debug)]
struct GroupState<M: StateMachine> {
    group: GroupId,
    machine: M,
    meta: GroupMeta,
    /// Size of the state machine's trees, as last reported to the core.
    used_bytes: u64,
    /// Replies that are held back until the group's background compaction finishes
    /// (`Outcome::AfterCompaction`).
    deferred: Vec<AppliedEntry<M>>,
    /// Whether an apply job has run since the group was last considered for eviction.
    is_used: bool,
    /// Whether the group is known to be in `Scope::changed`, which saves a lookup per batch.
    is_changed: bool,
    unfinished: Option<Box<Unfinished<M>>>,
}

impl<M: StateMachine> GroupState<M> {
    fn new(group: GroupId, mut machine: M, meta: GroupMeta) -> Box<GroupState<M>> {
        let used_bytes = M::bytes_in_trees(&mut machine);
        Box::new(GroupState {
            group,
            machine,
            meta,
            used_bytes,
            deferred: Vec::new(),
            is_used: true,
            is_changed: false,
            unfinished: None,
        })
    }

    /// Like `Applier::batch`, but without the cluster's state and the store's usage.
    fn batch(&self, built: BatchBuilder<M>, before: LogIndex) -> AppliedBatch<M> {
        let mut batch = AppliedBatch {
            group: self.group,
            index: self.meta.applied,
            term: self.meta.term,
            results: built.results,
            changes: built.changes,
            commands: built.commands,
            confs: built.confs,
            alarms: None,
            root: None,
            view: self.machine.view(),
            used_bytes: self.used_bytes,
            state_hash: self.machine.state_hash(),
            sampled_hashes: Vec::new(),
            pressure: Pressure::default(),
            replaced: None,
        };
        M::Extension::end_batch(&self.machine, before, &mut batch);
        batch
    }
}

/// Opens a group's state machine as of the store's latest checkpoint.
pub fn open_machine<M: StateMachine>(group: GroupId, store: &Store) -> Result<M, StorageError> {
    let meta = &GroupMeta::default();
    let member = store.identity();
    let replica = Replica {
        group,
        name: "",
        member,
        applied: meta.applied,
        installed: meta.installed.0,
        source: Source::Store,
    };
    known_trees::open(&FromTrees, store.path(), replica, stored_trees(M::TREES, group, store))
}

fn replica<'a>(
    root: &'a ClusterState,
    store: &Store,
    group: GroupId,
    meta: &GroupMeta,
    source: Source,
) -> Replica<'a> {
    let listed = root.catalogue.groups.get(&group);
    let name = listed.map_or(ROOT_GROUP_NAME, |entry| &entry.keyspace.name);
    let member = store.identity();
    Replica { group, name, member, applied: meta.applied, installed: meta.installed.0, source }
}

/// Returns a group's trees as of the store's latest checkpoint.
pub(crate) fn stored_trees(kinds: &[TreeKind], group: GroupId, store: &Store) -> Vec<Tree> {
    kinds.iter().map(|kind| store.tree(group, *kind)).collect()
}

/// Flushes a state machine, and returns immutable views of its trees.
pub fn flushed_trees<M: StateMachine>(
    machine: &mut M,
) -> Result<Vec<(TreeKind, View)>, StorageError> {
    machine.flush()?;
    Ok(machine.trees().iter().map(|tree| (tree.kind(), tree.view())).collect())
}

/// Owns the state machines of all groups on this member and applies committed entries to them. It
/// also begins and finishes the store's checkpoints.
#[derive(Debug)]
pub struct Applier<M: StateMachine> {
    store: Store,
    path: PathBuf,
    opener: Arc<dyn Opener<M>>,
    origin: u64,
    /// The groups that are loaded in memory, as opposed to evicted.
    groups: GroupMap<Box<GroupState<M>>>,
    /// The groups that are lent, and so are missing from `groups`.
    lent: Vec<GroupId>,
    /// The groups to flush before the next checkpoint (`flushes`).
    unflushed: BTreeSet<GroupId>,
    syncs: syncs::Syncs,
    eviction: Eviction,
    quarantines: Quarantines<M>,
    root: Arc<ClusterState>,
    root_tree: Tree,
    policy: CheckpointPolicy,
    /// The store's limit on tree nodes in memory, including dirty ones.
    cache_bytes_max: u64,
    running: Option<Running>,
    /// Whether a checkpoint was requested, or is needed to make an installed snapshot durable.
    checkpoint_wanted: bool,
    unsaved_bytes: u64,
    unsaved_entries: u64,
    scope: scope::Scope,
    /// Number of compaction and defragmentation steps that are not yet checkpointed. They are
    /// counted separately because they change trees without applying an entry.
    pending_background_steps: u64,
    /// Bytes dirtied by compaction and defragmentation since the last checkpoint began.
    dirtied: Causes,
    defragmentation: Option<Defragmentation>,
    /// Length of the store file after the last defragmentation, or 0 if this process has finished
    /// none.
    packed_bytes: u64,
    /// Whether automatic defragmentation is postponed, because the data is expected to grow again
    /// and reuse the store file's free pages.
    is_shrink_deferred: bool,
    /// Bytes of disk space available to the store, as last measured by `measure_disk`.
    free_bytes: u64,
    space: Space,
    /// The value of `applied_bytes` at the last `measure_disk`, used to schedule the next one.
    free_checked_at_bytes: u64,
    applied_bytes: u64,
    /// The index and the machine of each snapshot that has been opened, but not installed yet.
    opened_snapshots: BTreeMap<GroupId, (LogIndex, Result<M, StorageError>)>,
    /// Installed Raft snapshots that are not yet checkpointed.
    pending_snapshots: Vec<(GroupId, SnapshotMeta)>,
    /// Groups whose background compaction may have something to remove.
    compacting: BTreeSet<GroupId>,
    /// Groups in which a client may be waiting for that.
    awaited: BTreeSet<GroupId>,
    /// Groups that may be in the middle of a large command.
    unfinished: BTreeSet<GroupId>,
    opened: Vec<(GroupId, LogIndex, M::View)>,
    /// The store keeps two checkpoints, and this is the root group's applied index in the older
    /// one. It is zero until this process has finished a checkpoint.
    root_checkpointed: LogIndex,
    next_pin: u64,
    /// Number of checkpoints finished since the applier was opened.
    checkpoints: u64,
}

impl<M: StateMachine> Applier<M> {
    /// Opens every group in the store's latest checkpoint.
    pub fn open(
        store: Store,
        path: PathBuf,
        origin: u64,
        policy: CheckpointPolicy,
        cache_bytes_max: u64,
    ) -> Result<Applier<M>, StorageError> {
        let opener = Arc::new(FromTrees);
        Applier::open_with(store, path, opener, origin, policy, cache_bytes_max, false)
    }

    /// Like `open`, but `quarantines` chooses how the applier handles a damaged page, both while
    /// opening and afterwards. If it is true, only the page's group stops applying entries until it
    /// is repaired. If it is false, a damaged page is an error.
    pub(crate) fn open_with(
        store: Store,
        path: PathBuf,
        opener: Arc<dyn Opener<M>>,
        origin: u64,
        policy: CheckpointPolicy,
        cache_bytes_max: u64,
        quarantines: bool,
    ) -> Result<Applier<M>, StorageError> {
        check_stored_trees(opener.trees(), &store)?;
        let mut space = Space::default();
        space.reserve_file_bytes = store.reserve_file_bytes();
        let root_tree = store.tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        let root = Arc::new(ClusterState::load(&root_tree)?);

        let mut applier = Applier {
            store,
            path,
            opener,
            origin,
            compacting: BTreeSet::new(),
            awaited: BTreeSet::new(),
            unfinished: BTreeSet::new(),
            groups: GroupMap::default(),
            lent: Vec::new(),
            syncs: Default::default(),
            eviction: Eviction::default(),
            quarantines: Quarantines::new(quarantines),
            root,
            root_tree,
            policy,
            cache_bytes_max,
            running: None,
            checkpoint_wanted: false,
            unsaved_bytes: 0,
            unsaved_entries: 0,
            scope: Default::default(),
            pending_background_steps: 0,
            dirtied: Causes::default(),
            defragmentation: None,
            packed_bytes: 0,
            is_shrink_deferred: false,
            free_bytes: u64::MAX,
            space,
            free_checked_at_bytes: 0,
            applied_bytes: 0,
            opened_snapshots: BTreeMap::new(),
            pending_snapshots: Vec::new(),
            opened: Vec::new(),
            root_checkpointed: LogIndex::ZERO,
            next_pin: origin | 1,
            checkpoints: 0,
            unflushed: BTreeSet::new(),
        };

        for (group, bytes) in applier.store.group_metas() {
            let meta = GroupMeta::decode(&bytes, &applier.path)?;
            let opened = applier.open_stored(group, &meta);
            if let Some(failure) = applier.failure_in(group, &opened) {
                applier.fail_unopened(group, &meta, failure)?;
                continue;
            }

            let Some(machine) = applier.unless_unrepairable(group, opened)? else {
                applier.quarantine_unopened(group, &meta)?;
                continue;
            };
            applier.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&machine));
            applier.insert(GroupState::new(group, machine, meta));
            applier.compacting.insert(group);
        }

        applier.measure_disk();
        applier.checkpoint_if_replica_left();
        // What an earlier process has left goes first, because its names are used again.
        applier.opener.clean_up()?;
        applier.delete_unused_records(&applier.scope.changed)?;
        applier.opener.clean_up()?;
        Ok(applier)
    }

    /// Opens a group's state machine from the store's latest checkpoint, whose metadata is `meta`.
    #[doc(hidden)]
    pub fn open_stored(&self, group: GroupId, meta: &GroupMeta) -> Result<M, StorageError> {
        self.open_from(group, meta, Source::Store, stored_trees(self.trees(), group, &self.store))
    }

    fn open_from(
        &self,
        group: GroupId,
        meta: &GroupMeta,
        source: Source,
        trees: Vec<Tree>,
    ) -> Result<M, StorageError> {
        let replica = replica(&self.root, &self.store, group, meta, source);
        known_trees::open(&*self.opener, &self.path, replica, trees)
    }

    /// Returns the trees that each group has.
    #[doc(hidden)]
    pub fn trees(&self) -> &'static [TreeKind] {
        self.opener.trees()
    }
    /// Returns the store that holds the trees of all groups.
    pub fn store(&self) -> &Store {
        &self.store
    }
    /// Returns the cluster's membership and catalogue of groups, as of the root group's applied
    /// index.
    pub fn root(&self) -> Arc<ClusterState> {
        self.root.clone()
    }
    /// Returns the groups that are loaded, that is, not evicted. All groups are loaded at startup.
    /// `view`, `meta` and `state_hash` return `None` for any other group.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }
    /// Returns the number of checkpoints finished since the applier was opened.
    #[cfg(any(test, feature = "inside"))]
    pub fn checkpoints(&self) -> u64 {
        self.checkpoints
    }
    /// Returns the group's state machine, unless it is evicted. It may be in the middle of a large
    /// command, so readers must use `view` instead.
    pub fn machine(&self, group: GroupId) -> Option<&M> {
        self.groups.get(&group).map(|state| &state.machine)
    }
    /// Returns the group's state machine mutably, unless it is evicted. Use it only to change
    /// settings that do not affect the replicated state.
    pub fn machine_mut(&mut self, group: GroupId) -> Option<&mut M> {
        self.change(group).map(|state| &mut state.machine)
    }
    /// Returns a view of the group's latest state, for readers.
    pub fn view(&self, group: GroupId) -> Option<M::View> {
        self.groups.get(&group).map(|state| state.view())
    }
    /// Returns the group's applied index, term and configuration.
    pub fn meta(&self, group: GroupId) -> Option<&GroupMeta> {
        self.groups.get(&group).map(|state| &state.meta)
    }
    /// Returns the group's applied index and the rolling hash of its state, which is equal on every
    /// node at that index.
    pub fn state_hash(&self, group: GroupId) -> Option<(LogIndex, u64)> {
        let state = self.groups.get(&group)?;
        Some((state.meta.applied, state.machine.state_hash()))
    }

    /// Applies committed entries to a group. It stops early if they dirty too much memory, and the
    /// returned batch's `index` is then the last entry processed. Returns `None` if the group no
    /// longer exists or is quarantined.
    ///
    /// Calls for one group must come in log order: the last index of `entries` must never be lower
    /// than in the previous call.
    pub fn apply(
        &mut self,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<Option<AppliedBatch<M>>, StorageError> {
        self.apply_within(group, entries, None)
    }

    /// Like `apply`, but a command that changes more than `budget` records is applied in several
    /// steps, one step per call (see the module `large`). For such a command, every call except the
    /// last returns `None`.
    pub(crate) fn apply_within(
        &mut self,
        group: GroupId,
        entries: &[Entry],
        budget: Option<usize>,
    ) -> Result<Option<AppliedBatch<M>>, StorageError> {
        let Some(mut loan) = self.lend(group, budget)? else { return Ok(None) };
        if group == GroupId::ROOT {
            self.lend_cluster_state(&mut loan);
        }
        loan.apply(entries);
        Ok(self.take_back(loan)?.map(|batch| *batch))
    }

    /// Returns the group's state. If damage kept the state from being opened at startup, returns an
    /// empty placeholder instead.
    fn state(&self, group: GroupId) -> &GroupState<M> {
        let state = self.groups.get(&group).map(|state| &**state);
        let state = state.or_else(|| self.quarantines.placeholder(group));
        state.expect("only groups of this store are asked for")
    }

    /// Builds the `AppliedBatch` for the entries after index `before`, from their collected results
    /// and the group's current state.
    fn batch(&self, group: GroupId, built: BatchBuilder<M>, before: LogIndex) -> AppliedBatch<M> {
        let root = built.root_changed.then(|| self.root.clone());
        AppliedBatch { root, pressure: self.pressure(), ..self.state(group).batch(built, before) }
    }
}

impl<M: StateMachine> Applier<M> {
    /// Takes the groups that were created or loaded since the last call, each with its applied
    /// index and view at that time.
    pub fn take_opened(&mut self) -> Vec<(GroupId, LogIndex, M::View)> {
        std::mem::take(&mut self.opened)
    }

    /// Returns a batch that describes the group's whole state. At startup, the core initializes its
    /// own state for the group from this batch.
    pub fn boot_batch(&self, group: GroupId) -> Result<AppliedBatch<M>, StorageError> {
        self.describe(group, false)
    }

    /// Like `boot_batch`, but a damaged page is not an error. Instead, the group is quarantined (it
    /// applies no entries until it is repaired), and the returned batch describes an empty state at
    /// index 0.
    pub(crate) fn boot_batch_or_placeholder(
        &mut self,
        group: GroupId,
    ) -> Result<AppliedBatch<M>, StorageError> {
        if let Some(batch) = self.unless_unrepairable(group, self.boot_batch(group))? {
            return Ok(batch);
        }
        let meta = self.state(group).meta.clone();
        self.quarantine_unopened(group, &meta)?;
        self.boot_batch(group)
    }

    /// Turns a damaged-page error in `result` into `Ok(None)`, as `unless_damaged` does. The
    /// exception is the root group of a single-member cluster, whose damage stays an error. No peer
    /// could repair that damage, and without the root group the member could never serve anything.
    fn unless_unrepairable<T>(
        &self,
        group: GroupId,
        result: Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        if group == GroupId::ROOT && self.root.is_only_member(self.store.identity().node) {
            result.map(Some)
        } else {
            self.unless_damaged(result)
        }
    }

    fn describe(&self, group: GroupId, is_snapshot: bool) -> Result<AppliedBatch<M>, StorageError> {
        let state = self.state(group);
        let changes = M::Extension::describe(
            &state.machine,
            state.meta.applied,
            self.store.path(),
            is_snapshot,
        )?;
        let built =
            BatchBuilder { root_changed: group == GroupId::ROOT, ..BatchBuilder::new(changes) };
        Ok(self.batch(group, built, LogIndex::ZERO))
    }
}

/// Makes a state machine's trees adopt the pages that the checkpoint `done` has written: in-memory
/// tree nodes are replaced with references to those pages, so that their memory can be freed. Then
/// runs `ApplyHooks::on_checkpoint`.
pub fn adopt_checkpoint<M: StateMachine>(machine: &mut M, done: &CheckpointDone) {
    machine.trees().into_iter().for_each(|tree| tree.adopt(done));
    M::Extension::on_checkpoint(machine);
}
