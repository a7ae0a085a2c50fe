//! `Applier` passes each call to the parts, and carries out their decisions on the groups and the store.
//! It decides little itself: the rules and thresholds are in the parts.

mod catalogue;
mod checkpointing;
mod compacting;
mod defragmenting;
mod disk_space;
mod evicting;
mod failures;
mod forced_cluster;
mod installing;
mod lending;
mod own_stores;
mod pinning;
mod repairing;
mod spilling;

pub use checkpointing::CheckpointOutcome;
pub use disk_space::CheckpointAttempt;
pub use pinning::PinnedState;

use super::batch::{AppliedBatch, BatchBuilder};
use super::checkpoints::Checkpoints;
use super::compactions::Compactions;
use super::defragmentation::Defragmentation;
use super::eviction::Eviction;
use super::facts::Facts;
use super::group::GroupState;
use super::groups::{Group, Groups};
use super::known_trees::{self, check_stored_trees};
use super::large_commands::LargeCommands;
use super::meta::GroupMeta;
use super::opening::{replica, stored_trees};
use super::policy::CheckpointPolicy;
use super::quarantine::Quarantines;
use super::reports::Pressure;
use super::space::Space;
use crate::StateMachine;
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::extension::ApplyHooks;
use crate::extension::opener::Borrowing;
use crate::extension::opener::{FromTrees, Opener, Source};
use crate::types::{GroupId, LogIndex, StorageError};
use bytes::Bytes;
use quorate_storage::btree::{Store, Tree, TreeKind};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of groups that a start passes to `Opener::open_all` at a time.
const OPENED_AT_ONCE: usize = 128;

/// Owns the state machines of all groups on this member and applies committed entries to them. It
/// also begins and finishes the store's checkpoints.
#[derive(Debug)]
pub struct Applier<M: StateMachine> {
    store: Store,
    opener: Arc<dyn Opener<M>>,
    origin: u64,
    policy: CheckpointPolicy,
    cache_bytes_max: u64,

    groups: Groups<M>,
    root: Arc<ClusterState>,
    root_tree: Tree,

    pub(crate) checkpoints: Checkpoints,
    pub(crate) defragmentation: Defragmentation,
    pub(crate) quarantines: Quarantines,
    compactions: Compactions,
    eviction: Eviction,
    large_commands: LargeCommands,
    space: Space,

    /// What `take_opened` returns next.
    opened: Vec<(GroupId, LogIndex, M::View)>,
    /// The index and the machine of each snapshot that has been opened, but not installed yet.
    opened_snapshots: BTreeMap<GroupId, (LogIndex, Result<M, StorageError>)>,
    next_pin: u64,
}

impl<M: StateMachine> Applier<M> {
    /// Opens every group in the store's latest checkpoint, for a tool. A damaged page is an error.
    pub fn open(
        store: Store,
        origin: u64,
        policy: CheckpointPolicy,
        cache_bytes_max: u64,
    ) -> Result<Applier<M>, StorageError> {
        Applier::open_with(store, Arc::new(FromTrees), origin, policy, cache_bytes_max, false)
    }

    /// If `quarantines` is true, a damaged page stops only its group, both while opening and afterwards.
    pub(crate) fn open_with(
        store: Store,
        opener: Arc<dyn Opener<M>>,
        origin: u64,
        policy: CheckpointPolicy,
        cache_bytes_max: u64,
        quarantines: bool,
    ) -> Result<Applier<M>, StorageError> {
        check_stored_trees(opener.trees(), &store)?;
        let space = Space::new(store.reserve_file_bytes());
        let root_tree = store.tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        let root = Arc::new(ClusterState::load(&root_tree)?);

        let mut applier = Applier {
            quarantines: Quarantines::new(quarantines, opener.may_block()),
            store,
            opener,
            origin,
            policy,
            cache_bytes_max,
            groups: Groups::new(),
            root,
            root_tree,
            checkpoints: Checkpoints::default(),
            defragmentation: Defragmentation::default(),
            compactions: Compactions::default(),
            eviction: Eviction::default(),
            large_commands: LargeCommands::default(),
            space,
            opened: Vec::new(),
            opened_snapshots: BTreeMap::new(),
            next_pin: origin | 1,
        };

        // The root group goes first and alone, because its error or panic ends the start.
        let metas = Vec::from_iter(applier.store.group_metas());
        let (root, named) = metas.split_at(metas.len().min(1));
        for metas in [root].into_iter().chain(named.chunks(OPENED_AT_ONCE)) {
            applier.open_at_start(metas)?;
        }

        applier.measure_disk();
        applier.checkpoint_if_replica_left();

        // What an earlier process has left goes first, because its names are used again.
        applier.opener.clean_up()?;
        applier.delete_unused_records(applier.checkpoints.scope.changed())?;
        applier.opener.clean_up()?;
        Ok(applier)
    }

    fn open_at_start(&mut self, metas: &[(GroupId, Bytes)]) -> Result<(), StorageError> {
        let (opener, path) = (&*self.opener, self.store.path());
        let decode =
            |(group, bytes): &(GroupId, Bytes)| Ok((*group, GroupMeta::decode(bytes, path)?, None));
        let mut groups = metas.iter().map(decode).collect::<Result<Vec<_>, StorageError>>()?;

        let mut calls: Vec<Borrowing<'_>> = Vec::new();
        for (group, meta, opened) in &mut groups {
            let replica = replica(&self.root, &self.store, *group, meta, Source::Store);
            let trees = stored_trees(self.trees(), *group, &self.store);
            calls.push(Box::new(move || {
                *opened = Some(known_trees::open(opener, path, replica, trees))
            }));
        }
        opener.open_all(calls);

        for (group, meta, opened) in groups {
            let opened = opened.expect("every call has been made");
            if let Some(failure) = self.quarantines.failure_in(group, &opened) {
                self.fail_unopened(group, &meta, failure)?;
                continue;
            }

            let Some(machine) = self.unless_unrepairable(group, opened)? else {
                self.quarantine_unopened(group, &meta)?;
                continue;
            };
            self.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&machine));
            self.insert(GroupState::new(group, machine, meta));
            self.compactions.schedule(group);
        }
        Ok(())
    }

    /// Opens a group's state machine from the store's latest checkpoint, whose metadata is `meta`.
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
        known_trees::open(&*self.opener, self.store.path(), replica, trees)
    }

    #[inline]
    pub(crate) fn facts(&self) -> Facts {
        Facts {
            sizes: self.store.sizes(),
            policy: self.policy,
            cache_bytes_max: self.cache_bytes_max,
            free_bytes: self.space.free_bytes(),
            is_checkpoint_postponed: self.space.is_checkpoint_postponed(),
            is_short_of_space: self.space.is_short(),
        }
    }

    /// Returns whether changes wait for the running checkpoint to free memory.
    pub fn is_overfull(&self) -> bool {
        self.checkpoints.is_overfull(&self.facts())
    }

    /// Returns the current disk and memory usage.
    pub fn pressure(&self) -> Pressure {
        let sizes = self.store.sizes();
        Pressure {
            unsaved_bytes: self.checkpoints.unsaved_bytes(),
            file_bytes: sizes.file_bytes,
            in_use_bytes: sizes.in_use_bytes,
            dirty_bytes: sizes.dirty_bytes,
            cache_bytes: sizes.cache_bytes,
            free_bytes: self.space.free_bytes(),
        }
    }

    /// Changes the size of the store's cache, and the limits that are derived from it.
    pub(crate) fn resize_cache(&mut self, bytes: usize) {
        self.cache_bytes_max = bytes as u64;
        self.policy.buffer_bytes = crate::types::limits::buffer_bytes(bytes);
        self.store.resize_cache(bytes);
    }

    /// Returns the trees that each group has.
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
        self.groups.all_loaded().map(|state| state.group)
    }

    /// Returns the group's state machine, unless it is evicted. It may be in the middle of a large
    /// command, so readers must use `view` instead.
    pub fn machine(&self, group: GroupId) -> Option<&M> {
        self.groups.loaded(group).map(|state| &state.machine)
    }

    /// Returns the group's state machine mutably, unless it is evicted. Use it only to change
    /// settings that do not affect the replicated state.
    pub fn machine_mut(&mut self, group: GroupId) -> Option<&mut M> {
        self.change(group).map(|state| &mut state.machine)
    }

    /// Returns a view of the group's latest state, for readers.
    pub fn view(&self, group: GroupId) -> Option<M::View> {
        self.groups.loaded(group).map(|state| state.view())
    }

    /// Returns the group's applied index, term and configuration.
    pub fn meta(&self, group: GroupId) -> Option<&GroupMeta> {
        self.groups.loaded(group).map(|state| &state.meta)
    }

    /// Returns the group's applied index and the rolling hash of its state, which is equal on every
    /// node at that index.
    pub fn state_hash(&self, group: GroupId) -> Option<(LogIndex, u64)> {
        let state = self.groups.loaded(group)?;
        Some((state.meta.applied, state.machine.state_hash()))
    }

    /// Returns a loaded group's state, and includes the group in the next checkpoint.
    fn change(&mut self, group: GroupId) -> Option<&mut GroupState<M>> {
        let state = self.groups.loaded_mut(group)?;
        if !std::mem::replace(&mut state.is_changed, true) {
            self.checkpoints.scope.add(group);
        }
        Some(state)
    }

    /// Loads a state that has been opened, includes it in the next checkpoint, and returns what it replaces.
    fn insert(&mut self, state: Box<GroupState<M>>) -> Option<Group<M>> {
        self.checkpoints.scope.add(state.group);
        self.groups.set(state.group, Group::Loaded(state))
    }

    /// Adds a state machine that has just been opened, and queues a read-only view of it. The apply
    /// worker collects that view with `take_opened` and publishes it to readers.
    fn add_group(&mut self, group: GroupId, machine: M, meta: GroupMeta) {
        self.opened.push((group, meta.applied, machine.view()));
        self.insert(GroupState::new(group, machine, meta));
    }

    /// Takes the groups that were created or loaded since the last call, each with its applied
    /// index and view at that time.
    pub fn take_opened(&mut self) -> Vec<(GroupId, LogIndex, M::View)> {
        std::mem::take(&mut self.opened)
    }

    /// Returns the group's state. If damage kept the state from being opened at startup, returns an
    /// empty placeholder instead.
    fn state(&self, group: GroupId) -> &GroupState<M> {
        let placeholder = || self.groups.quarantined(group)?.placeholder.as_deref();
        let state = self.groups.loaded(group).or_else(placeholder);
        state.expect("only groups of this store are asked for")
    }

    /// Builds the `AppliedBatch` for the entries after index `before`, from their collected results
    /// and the group's current state.
    fn batch(&self, group: GroupId, built: BatchBuilder<M>, before: LogIndex) -> AppliedBatch<M> {
        let root = built.root_changed.then(|| self.root.clone());
        AppliedBatch { root, pressure: self.pressure(), ..self.state(group).batch(built, before) }
    }

    /// Returns a batch that describes the group's whole state, from which the core initializes its own at
    /// startup. If that meets a damaged page, the group is quarantined, and the batch describes an empty state
    /// at index 0.
    pub(crate) fn boot_batch(&mut self, group: GroupId) -> Result<AppliedBatch<M>, StorageError> {
        if let Some(batch) = self.unless_unrepairable(group, self.describe(group, false))? {
            return Ok(batch);
        }

        let meta = self.state(group).meta.clone();
        self.quarantine_unopened(group, &meta)?;
        self.describe(group, false)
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
            self.quarantines.unless_damaged(result)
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
