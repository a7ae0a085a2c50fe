//! The applier owns the store's trees, every keyspace and the membership, and applies committed
//! entries to them, one job at a time.
//!
//! The same entries produce the same state and results on every node. An entry at or below the
//! applied index is skipped, since entries are replayed after a crash. A gap is a broken invariant.
//! A `StorageError` stops the member, and no request of that batch is answered. An entry that
//! cannot be decoded is such an error, because another release may be able to apply it.
//!
//! The applier knows nothing of leaders, clocks or waiting clients. It filters results by this
//! process's `origin` only to avoid keeping replies that no local client needs.

use super::change::{RootChange, decode_context};
use super::checkpoint::{Causes, CheckpointPolicy, Running};
use super::defragment::Defragmentation;
use super::meta::GroupMeta;
use super::root::{ClusterState, ROOT_TREE};
use super::snapshots::{InstallReady, Pin};
use super::space::Space;
use super::unused::Eviction;
use crate::btree::{Store, Tree, TreeKind};
use crate::codec::command::decode_proposal;
use crate::codec::raft::decode_conf_change;
use crate::mvcc::{ApplyContext, DeferredRange, Keyspace, KeyspaceView, LeaseChange};
use crate::raft::conf_change;
use crate::types::auth::TokenChange;
use crate::types::command::{AlarmKind, CompactRequest, Proposal};
use crate::types::message::SnapshotMeta;
use crate::types::reply::{Event, Reply, RootReply};
use crate::types::{
    AnyCommand, ApiError, Command, ConfChange, ConfState, Entry, EntryKind, GroupId, LogIndex,
    Member, NodeId, RequestId, StorageError, Term,
};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// Number of applied bytes after which the free disk space is checked again.
const FREE_SPACE_CHECK_BYTES: u64 = 1 << 20;
/// Bytes of dirty tree nodes that one step may always add, however small the cache is.
const STEP_BYTES: u64 = 256 << 10;

/// The result of applying one entry, for the request that is waiting for it.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedEntry {
    /// The request that proposed the entry.
    pub id: RequestId,
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// The keyspace's revision after the entry.
    pub revision: i64,
    /// The command's outcome, or the reason why it was refused.
    pub result: Result<Outcome, ApiError>,
    /// The txn's deferred range reads, which the waiting client's thread performs.
    pub late: Vec<DeferredRange>,
}

/// The outcome of a successful entry. The variant also determines which component replies to the
/// client.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// A reply that is sent as soon as the new state is visible to readers.
    Reply(Reply),
    /// A reply that the core sends after it has acted on the change, so that the client finds the
    /// change in effect.
    Followed(Reply),
    /// The reply to a root command, which the core sends.
    Root(RootReply),
    /// The reply has already been sent.
    Answered,
    /// The result of a membership change.
    Members {
        /// The affected member, unless it was removed or the change affected several.
        member: Option<Member>,
        /// All members after the change.
        members: Vec<Member>,
    },
    /// A member's removal has begun. The reply follows when the removal is complete.
    Departing,
    /// A physical compaction has begun. The reply follows when it is complete, however long that
    /// takes.
    Compacting,
}

/// Disk and memory usage, which drives checkpoints, the quota and backpressure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Entry bytes of all groups that are applied but not yet checkpointed.
    pub unsaved_bytes: u64,
    /// Length of the store file.
    pub file_bytes: u64,
    /// Size of all trees, whether or not they are written yet. The quota applies to this.
    pub in_use_bytes: u64,
    /// Size of the modified tree nodes that are only in memory.
    pub dirty_bytes: u64,
    /// Size of all tree nodes in memory, clean and dirty.
    pub cache_bytes: u64,
    /// Space available to the store as of the last check: free disk space, free pages and the
    /// reserve file.
    pub free_bytes: u64,
}

/// The result of one apply job. Publish `view` to readers before notifying the core
/// (`Action::Applied`), so that a read barrier never passes before its state is visible.
#[derive(Debug)]
pub struct AppliedBatch {
    /// The group whose entries were applied.
    pub group: GroupId,
    /// Index of the last entry processed. It is the group's applied index unless the entries were
    /// skipped.
    pub index: LogIndex,
    /// Term of the entry at `index`.
    pub term: Term,
    /// The results of this process's own requests, in log order.
    pub results: Vec<AppliedEntry>,
    /// Watch events per revision, ascending.
    pub events: Vec<(i64, Vec<Event>)>,
    /// Whether `events` carry previous values (`Applier::want_prev_kv`).
    pub has_prev_kv: bool,
    /// Whether revisions were added without events, so that watchers must read them from the
    /// history.
    pub has_leapt: bool,
    /// Changes to leases, in log order.
    pub lease_changes: Vec<LeaseChange>,
    /// How many of `lease_changes` are expiries.
    pub leases_expired: u64,
    /// Counts of applied commands, for metrics: (command name, whether it succeeded, count).
    pub commands: Vec<(&'static str, bool, u32)>,
    /// Changes to auth tokens, in log order.
    pub tokens: Vec<TokenChange>,
    /// The index of each configuration change among the entries, with the change if Raft should
    /// apply it.
    pub confs: Vec<(LogIndex, Option<ConfChange>)>,
    /// All active alarms, if they changed.
    pub alarms: Option<Vec<(NodeId, AlarmKind)>>,
    /// The root state, if it changed.
    pub root: Option<Arc<ClusterState>>,
    /// The keyspace after the last entry.
    pub view: KeyspaceView,
    /// The keyspace's revision after the last entry.
    pub revision: i64,
    /// The rolling hash of the keyspace's state after the last entry.
    pub state_hash: u64,
    /// State hashes at sampled log indexes, for comparing replicas that are at different indexes.
    pub sampled_hashes: Vec<(LogIndex, u64)>,
    /// Disk and memory usage after the job.
    pub pressure: Pressure,
    /// Set if the batch installed a Raft snapshot instead of applying entries. `lease_changes` then
    /// lists every lease, watchers must catch up from the history, and all auth tokens are dropped.
    /// Raft is notified later (`Action::SnapshotDurable`).
    pub replaced: Option<SnapshotMeta>,
}

#[derive(Debug)]
pub(super) struct GroupState {
    pub keyspace: Keyspace,
    pub meta: GroupMeta,
    /// Replies to physical compactions that have not finished.
    pub deferred: Vec<AppliedEntry>,
    /// Whether an apply job has run since the group was last considered for eviction.
    pub is_used: bool,
}

/// The state machines of all groups on this member. It applies committed entries to the store, and
/// begins and finishes checkpoints.
#[derive(Debug)]
pub struct Applier {
    pub(super) store: Store,
    pub(super) path: PathBuf,
    pub(super) origin: u64,
    /// The groups that are loaded in memory, as opposed to evicted.
    pub(super) groups: BTreeMap<GroupId, Box<GroupState>>,
    pub(super) eviction: Eviction,
    pub(super) root: Arc<ClusterState>,
    pub(super) root_tree: Tree,
    pub(super) policy: CheckpointPolicy,
    /// The store's limit on tree nodes in memory, including dirty ones.
    pub(super) cache_bytes_max: u64,
    pub(super) running: Option<Running>,
    /// Whether a checkpoint was requested, or is needed to make an installed snapshot durable.
    pub(super) checkpoint_wanted: bool,
    pub(super) unsaved_bytes: u64,
    pub(super) unsaved_entries: u64,
    /// Background steps, such as compaction, that are not yet checkpointed. They change trees
    /// without an entry.
    pub(super) pending_background_steps: u64,
    /// Bytes dirtied by compaction and defragmentation since the last checkpoint began.
    pub(super) dirtied: Causes,
    pub(super) defragmentation: Option<Defragmentation>,
    /// Length of the file when it was last defragmented.
    pub(super) packed_bytes: u64,
    /// Space available to the store at the last check, which happened when `applied_bytes` was
    /// `free_checked_at_bytes`.
    pub(super) free_bytes: u64,
    pub(super) space: Space,
    pub(super) free_checked_at_bytes: u64,
    pub(super) applied_bytes: u64,
    /// Installed Raft snapshots that are not yet checkpointed.
    pub(super) pending_snapshots: Vec<(GroupId, SnapshotMeta)>,
    /// Groups whose background compaction may have something to remove.
    pub(super) compacting: BTreeSet<GroupId>,
    pub(super) begun: Vec<(GroupId, LogIndex, KeyspaceView)>,
    /// The root group's applied index in the older of the two checkpoints. Zero until this process
    /// has finished a checkpoint.
    pub(super) root_checkpointed: LogIndex,
    pub(super) next_pin: u64,
    /// Number of checkpoints finished since the applier was opened.
    pub(super) checkpoints: u64,
}

impl Applier {
    /// Opens every group in the store's latest checkpoint.
    pub fn open(
        store: Store,
        path: PathBuf,
        origin: u64,
        policy: CheckpointPolicy,
        cache_bytes_max: u64,
    ) -> Result<Applier, StorageError> {
        let mut groups = BTreeMap::new();
        let mut space = Space::default();
        space.reserve_file_bytes = store.reserve_file_bytes();
        for (group, bytes) in store.group_metas() {
            let meta = GroupMeta::decode(&bytes, &path)?;
            let keyspace = Keyspace::open(group, &store)?;
            space.set_expiry_cost(group, keyspace.expiry_cost());
            groups.insert(group, GroupState::new(keyspace, meta));
        }
        let root_tree = store.tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        let root = Arc::new(ClusterState::load(&root_tree)?);
        let mut applier = Applier {
            store,
            path,
            origin,
            compacting: groups.keys().copied().collect(),
            groups,
            eviction: Eviction::default(),
            root,
            root_tree,
            policy,
            cache_bytes_max,
            running: None,
            checkpoint_wanted: false,
            unsaved_bytes: 0,
            unsaved_entries: 0,
            pending_background_steps: 0,
            dirtied: Causes::default(),
            defragmentation: None,
            packed_bytes: 0,
            free_bytes: u64::MAX,
            space,
            free_checked_at_bytes: 0,
            applied_bytes: 0,
            pending_snapshots: Vec::new(),
            begun: Vec::new(),
            root_checkpointed: LogIndex::ZERO,
            next_pin: origin | 1,
            checkpoints: 0,
        };
        applier.measure_disk();
        applier.checkpoint_if_replica_left();
        Ok(applier)
    }

    /// Returns the store that holds the trees of all groups.
    pub fn store(&self) -> &Store {
        &self.store
    }
    /// Returns the root state as of the root group's applied index.
    pub fn root(&self) -> Arc<ClusterState> {
        self.root.clone()
    }
    /// Returns the groups that are not evicted. `view`, `meta` and `state_hash` know only these
    /// groups. At startup no group is evicted.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }
    /// Returns the number of checkpoints finished since the applier was opened.
    #[cfg(any(test, feature = "inside"))]
    pub fn checkpoints(&self) -> u64 {
        self.checkpoints
    }
    /// Returns the number of keys in the group's overwrite buffer.
    #[cfg(any(test, feature = "inside"))]
    pub fn buffered_keys(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, |state| state.keyspace.buffered_keys())
    }
    /// Returns a view of the group's latest state, for readers.
    pub fn view(&self, group: GroupId) -> Option<KeyspaceView> {
        self.groups.get(&group).map(|state| state.keyspace.view())
    }
    /// Returns the group's applied index, term and configuration.
    pub fn meta(&self, group: GroupId) -> Option<&GroupMeta> {
        self.groups.get(&group).map(|state| &state.meta)
    }
    /// Returns the group's applied index and the rolling hash of its state, which is equal on every
    /// node at that index.
    pub fn state_hash(&self, group: GroupId) -> Option<(LogIndex, u64)> {
        let state = self.groups.get(&group)?;
        Some((state.meta.applied, state.keyspace.state_hash()))
    }

    /// Applies one job, or only a prefix of it if it dirties too much memory. The batch's `index`
    /// is the last entry processed. Returns `None` if the group no longer exists.
    ///
    /// The jobs of one group must come in log order, and a job must never end before the previous
    /// one.
    pub fn apply(
        &mut self,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<Option<AppliedBatch>, StorageError> {
        assert!(!self.is_far_ahead(), "changes wait while a checkpoint cannot keep up");
        self.load(group)?;
        let Some(state) = self.groups.get_mut(&group) else {
            // The group was destroyed while the job was queued.
            return Ok(None);
        };
        state.is_used = true;
        state.keyspace.set_buffer_bytes(self.policy.buffer_bytes);
        let mut last = entries.first().expect("an apply job has entries");
        // Limit the dirty memory per step: each entry may change different pages, and each page is
        // kept whole.
        let dirty_max = self.store.sizes().dirty_bytes + (self.cache_bytes_max / 8).max(STEP_BYTES);
        let before = state.meta.applied;
        let mut batch = BatchEffects::default();
        let mut root = (group == GroupId::ROOT)
            .then_some(Membership { root: &mut self.root, tree: &mut self.root_tree });
        for entry in entries {
            if self.store.sizes().dirty_bytes > dirty_max {
                break;
            }
            last = entry;
            if entry.index <= state.meta.applied {
                if entry.kind == EntryKind::ConfChange {
                    batch.confs.push((entry.index, None));
                }
                continue;
            }
            assert_eq!(entry.index, state.meta.applied.next(), "group {group}: a gap in the log");
            assert!(entry.term >= state.meta.term, "group {group}: the term falls in the log");
            match entry.kind {
                EntryKind::Empty => {}
                EntryKind::Command => {
                    state.command(entry, self.origin, root.as_mut(), &mut batch)?;
                }
                EntryKind::ConfChange => {
                    state.conf_change(entry, self.origin, root.as_mut(), &mut batch)?;
                }
            }
            state.meta.applied = entry.index;
            state.meta.term = entry.term;
            self.unsaved_bytes += entry.cost() as u64;
            self.applied_bytes += entry.cost() as u64;
            self.unsaved_entries += 1;
        }
        self.space.set_expiry_cost(group, state.keyspace.expiry_cost());
        if batch.compacts {
            self.compacting.insert(group);
        }
        if batch.root_changed {
            self.prepare_version(self.root.version);
            self.follow_catalogue()?;
        }
        self.store.enforce_cache_limit();
        if self.applied_bytes - self.free_checked_at_bytes >= FREE_SPACE_CHECK_BYTES {
            self.measure_disk();
        }
        let applied = self.batch(group, batch, before);
        Ok(Some(AppliedBatch { index: last.index, term: last.term, ..applied }))
    }

    /// Builds a batch from the effects of the entries after `before`, and the group's current
    /// state.
    fn batch(&self, group: GroupId, effects: BatchEffects, before: LogIndex) -> AppliedBatch {
        let state = self.groups.get(&group).expect("only groups of this store are asked for");
        let view = state.keyspace.view();
        AppliedBatch {
            group,
            index: state.meta.applied,
            term: state.meta.term,
            results: effects.results,
            events: effects.events,
            has_leapt: effects.has_leapt,
            has_prev_kv: state.keyspace.wants_prev_kv(),
            lease_changes: effects.lease_changes,
            leases_expired: effects.leases_expired,
            commands: effects.commands,
            tokens: effects.tokens,
            confs: effects.confs,
            alarms: effects.alarms_changed.then(|| view.alarms(None)),
            root: effects.root_changed.then(|| self.root.clone()),
            revision: state.keyspace.revision(),
            view,
            state_hash: state.keyspace.state_hash(),
            sampled_hashes: state.keyspace.sampled_hashes(before),
            pressure: self.pressure(),
            replaced: None,
        }
    }

    /// Sets whether the group's future watch events carry previous values. They do by default.
    pub fn want_prev_kv(&mut self, group: GroupId, enabled: bool) {
        if let Some(state) = self.groups.get_mut(&group) {
            state.keyspace.want_prev_kv(enabled);
        }
    }

    /// Runs one step of the group's background compaction. Returns whether more work remains, and
    /// the replies to the physical compactions that have completed.
    pub fn compact_step(
        &mut self,
        group: GroupId,
        budget: usize,
    ) -> Result<(bool, Vec<AppliedEntry>), StorageError> {
        let Some(state) = self.groups.get_mut(&group) else {
            return Ok((false, Vec::new()));
        };
        let dirty = self.store.sizes().dirty_bytes;
        let background_steps = u64::from(state.keyspace.compaction_pending());
        let more = state.keyspace.compact_step(budget)?;
        let answered = if more { Vec::new() } else { std::mem::take(&mut state.deferred) };
        if !more {
            self.compacting.remove(&group);
        }
        self.count_background_step(background_steps, dirty, |by| &mut by.compaction);
        Ok((more, answered))
    }

    /// Returns the target revision and the number of stored key versions, if the group is being
    /// compacted.
    pub fn compaction(&self, group: GroupId) -> Option<(i64, u64)> {
        let keyspace = &self.groups.get(&group)?.keyspace;
        let revision = keyspace.compact_revision();
        keyspace.compaction_pending().then(|| (revision, self.versions(group)))
    }
    /// Returns the number of key versions that the group stores, including tombstones.
    pub fn versions(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, |state| state.keyspace.versions())
    }

    /// Accounts for one step of compaction or defragmentation. `dirty` is the store's dirty size
    /// before the step.
    ///
    /// Such work is checkpointed often. That costs no extra writes, because each page changes only
    /// once, and the freed pages are reused for the next steps. One checkpoint at the end would
    /// grow the file by the size of all changed pages.
    pub(super) fn count_background_step(
        &mut self,
        background_steps: u64,
        dirty: u64,
        cause: fn(&mut Causes) -> &mut u64,
    ) {
        self.pending_background_steps += background_steps;
        self.store.enforce_cache_limit();
        *cause(&mut self.dirtied) += self.store.sizes().dirty_bytes.saturating_sub(dirty);
        self.checkpoint_wanted |= self.is_background_work_ahead();
    }
    pub(super) fn is_compaction_awaited(&self) -> bool {
        self.compacting
            .iter()
            .filter_map(|group| self.groups.get(group))
            .any(|state| !state.deferred.is_empty())
    }
    pub(super) fn is_background_work_ahead(&self) -> bool {
        let limit = match self.is_held_back() {
            // The checkpoint does not fit on the disk, and only more compaction can shrink it.
            true => self.cache_bytes_max,
            false => (self.cache_bytes_max / 8).min((self.free_bytes / 8).max(STEP_BYTES)),
        };
        self.dirtied.background_bytes() >= limit.max(1)
    }

    /// Returns the groups whose background compaction has work. Returns none while checkpoints are
    /// falling behind.
    pub fn compacting(&self) -> impl Iterator<Item = GroupId> + '_ {
        let waits = self.is_overfull() || self.is_background_work_ahead();
        self.compacting.iter().copied().filter(move |_| !waits)
    }
}

struct Membership<'a> {
    root: &'a mut Arc<ClusterState>,
    tree: &'a mut Tree,
}

#[derive(Default)]
struct BatchEffects {
    results: Vec<AppliedEntry>,
    events: Vec<(i64, Vec<Event>)>,
    lease_changes: Vec<LeaseChange>,
    leases_expired: u64,
    commands: Vec<(&'static str, bool, u32)>,
    tokens: Vec<TokenChange>,
    confs: Vec<(LogIndex, Option<ConfChange>)>,
    alarms_changed: bool,
    root_changed: bool,
    compacts: bool,
    has_leapt: bool,
}

impl BatchEffects {
    fn count(&mut self, name: &'static str, is_ok: bool) {
        match self.commands.iter_mut().find(|(n, ok, _)| *n == name && *ok == is_ok) {
            Some((_, _, count)) => *count += 1,
            None => self.commands.push((name, is_ok, 1)),
        }
    }
}

impl GroupState {
    pub fn new(keyspace: Keyspace, meta: GroupMeta) -> Box<GroupState> {
        Box::new(GroupState { keyspace, meta, deferred: Vec::new(), is_used: true })
    }

    fn unknown_entry(&self, entry: &Entry, cause: impl ToString) -> StorageError {
        let (group, index) = (self.keyspace.group(), entry.index);
        StorageError::UnknownEntry { group, index, cause: cause.to_string() }
    }

    fn command(
        &mut self,
        entry: &Entry,
        origin: u64,
        root: Option<&mut Membership>,
        batch: &mut BatchEffects,
    ) -> Result<(), StorageError> {
        let Proposal { id, caller, command } =
            decode_proposal(&entry.data).map_err(|error| self.unknown_entry(entry, error))?;
        let command = match command {
            AnyCommand::Keyspace(command) => command,
            AnyCommand::Root(command) => {
                let name = command.name();
                let result = match root {
                    Some(membership) => {
                        Arc::make_mut(membership.root).run(membership.tree, entry.index, command)?
                    }
                    None => Err(ApiError::MemberNotFound),
                };
                batch.count(name, result.is_ok());
                batch.root_changed |= result.is_ok();
                self.answer(entry, id, origin, result.map(Outcome::Root), batch);
                return Ok(());
            }
        };
        let at = ApplyContext { index: entry.index, term: entry.term };
        let applied = self.keyspace.apply_for(caller.as_ref(), &command, &at)?;
        batch.count(command.name(), applied.reply.is_ok());
        if let Command::LeaseRevoke { leader: Some(_), .. } = command {
            batch.leases_expired += applied.lease_changes.len() as u64;
        }
        for event in applied.events {
            let revision = event.kv.mod_revision;
            match batch.events.last_mut() {
                Some((newest, events)) if *newest == revision => events.push(event),
                _ => batch.events.push((revision, vec![event])),
            }
        }
        batch.lease_changes.extend(applied.lease_changes);
        batch.tokens.extend(applied.tokens);
        batch.alarms_changed |= applied.alarm_changed;
        batch.has_leapt |= matches!(command, Command::Load(_));
        if matches!(command, Command::Compact(_) | Command::Load(_)) && applied.reply.is_ok() {
            batch.compacts = true;
        }
        // The core refuses writes based on the alarms it knows, so it must see the change before
        // the client does.
        let is_alarm = matches!(command, Command::Alarm(_));
        let outcome = if is_alarm { Outcome::Followed } else { Outcome::Reply };
        let physical = matches!(command, Command::Compact(CompactRequest { physical: true, .. }));
        if id.origin == origin {
            let (index, term, revision) = (entry.index, entry.term, applied.revision);
            let (result, late) = (applied.reply.map(outcome), applied.late);
            let mut answer = AppliedEntry { id, index, term, revision, result, late };
            if physical && answer.result.is_ok() {
                let begun =
                    AppliedEntry { result: Ok(Outcome::Compacting), late: Vec::new(), ..answer };
                self.deferred.push(std::mem::replace(&mut answer, begun));
            }
            batch.results.push(answer);
        }
        Ok(())
    }

    /// Applies a configuration change: decides whether Raft should adopt it, and in the root group
    /// also updates the membership.
    fn conf_change(
        &mut self,
        entry: &Entry,
        origin: u64,
        root: Option<&mut Membership>,
        batch: &mut BatchEffects,
    ) -> Result<(), StorageError> {
        let change =
            decode_conf_change(&entry.data).map_err(|error| self.unknown_entry(entry, error))?;
        let next = conf_change::changed(&self.meta.conf, &change).ok();
        let leaves = change.changes.is_empty();
        let verdict = match (root, decode_context(&change.context)) {
            (Some(_), None) if !change.context.is_empty() => {
                return Err(self.unknown_entry(
                    entry,
                    "the entry contains a kind of membership change that this release does not \
                     know",
                ));
            }
            (Some(membership), None) if leaves => {
                if let Some(conf) = &next {
                    Arc::make_mut(membership.root).on_left_joint(membership.tree, conf)?;
                    batch.root_changed = true;
                }
                next.is_some()
            }
            (Some(_), None) => false,
            (Some(membership), Some((id, member_change))) => {
                let before = membership.root.clone();
                let result = root_change(membership, &change, (id, member_change), next.as_ref())?;
                batch.root_changed |= !Arc::ptr_eq(&before, membership.root);
                let outcome = result.clone().map(|(_, outcome)| outcome);
                self.answer(entry, id, origin, outcome, batch);
                matches!(result, Ok((true, _)))
            }
            (None, _) => next.is_some(),
        };
        if let (true, Some(next)) = (verdict, next) {
            self.meta.conf = next;
            batch.confs.push((entry.index, Some(change)));
        } else {
            batch.confs.push((entry.index, None));
        }
        Ok(())
    }

    fn answer(
        &self,
        entry: &Entry,
        id: RequestId,
        origin: u64,
        result: Result<Outcome, ApiError>,
        batch: &mut BatchEffects,
    ) {
        if id.origin == origin {
            let (index, term) = (entry.index, entry.term);
            let revision = self.keyspace.revision();
            let late = Vec::new();
            batch.results.push(AppliedEntry { id, index, term, revision, result, late });
        }
    }
}

/// Checks and applies a membership change. The returned flag says whether Raft's configuration
/// changes. `next` is the configuration after the change, or `None` if that would be invalid.
#[allow(clippy::type_complexity)]
fn root_change(
    membership: &mut Membership,
    change: &ConfChange,
    (request, member_change): (RequestId, RootChange),
    next: Option<&ConfState>,
) -> Result<Result<(bool, Outcome), ApiError>, StorageError> {
    let verdict = match (membership.root.verdict(change, &member_change), next) {
        (Ok(true), None) => Err(ApiError::NotEnoughStarted),
        // `next` is `None` here only if Raft's configuration does not change, and then it does not
        // matter.
        (Ok(reconfigures), next) => Ok((reconfigures, next.cloned().unwrap_or_default())),
        (Err(error), _) => Err(error),
    };
    let (reconfigures, conf) = match verdict {
        Ok(verdict) => verdict,
        Err(error) => {
            if membership
                .root
                .departing
                .as_ref()
                .is_some_and(|(_, departing)| *departing == member_change)
            {
                // The refused change is the one that members were departing for, so they stay.
                Arc::make_mut(membership.root).set_departing(membership.tree, None)?;
            }
            return Ok(Err(error));
        }
    };
    let (id, departs) = (member_change.id(), matches!(member_change, RootChange::Depart(_)));
    let root = Arc::make_mut(membership.root);
    root.apply(membership.tree, request, member_change, &conf)?;
    if departs {
        // The removal itself replies later, under the same request ID.
        return Ok(Ok((false, Outcome::Departing)));
    }
    let member = root.members.get(&id).cloned();
    let members = root.members.values().cloned().collect();
    Ok(Ok((reconfigures, Outcome::Members { member, members })))
}

impl Applier {
    /// Creates and removes local replicas to match the catalogue.
    pub(super) fn follow_catalogue(&mut self) -> Result<(), StorageError> {
        let node = self.store.identity().node;
        let root = self.root.clone();
        let gone: Vec<GroupId> = self
            .groups
            .keys()
            .chain(&self.eviction.evicted)
            .copied()
            .filter(|group| !root.catalogue.is_on(*group, node))
            .collect();
        for group in gone {
            self.groups.remove(&group);
            self.eviction.evicted.remove(&group);
            self.space.set_expiry_cost(group, 0);
            self.eviction.left.insert(group);
            self.compacting.remove(&group);
            self.forget_pending_snapshot(group);
            // The next checkpoint omits the group, which frees its pages.
            self.unsaved_entries += 1;
        }
        for (&group, listed) in &root.catalogue.groups {
            if self.groups.contains_key(&group) || self.is_evicted(group) || !listed.is_on(node) {
                continue;
            }
            self.open_group(group, GroupMeta::born(listed, node))?;
            self.unsaved_entries += 1;
        }
        self.checkpoint_if_replica_left();
        Ok(())
    }

    /// Takes the groups that were created or loaded since the last call, each with its applied
    /// index and view at that time.
    pub fn take_opened(&mut self) -> Vec<(GroupId, LogIndex, KeyspaceView)> {
        std::mem::take(&mut self.begun)
    }

    /// Replaces the root state with the one in a Raft snapshot of the root group.
    fn replace_root(&mut self, trees: &mut BTreeMap<TreeKind, Tree>) -> Result<(), StorageError> {
        let tree = trees.remove(&TreeKind(ROOT_TREE)).ok_or_else(|| {
            StorageError::corrupt(&self.path, 0, "the membership tree", "no such tree")
        })?;
        self.root = Arc::new(ClusterState::load(&tree)?);
        self.root_tree = tree;
        self.follow_catalogue()
    }

    /// Installs a fetched Raft snapshot, unless the group's state is at least as new. It requests a
    /// checkpoint, which must be durable before the Raft log may restart at the snapshot's index.
    pub fn install(&mut self, ready: InstallReady) -> Result<Option<AppliedBatch>, StorageError> {
        let InstallReady { group, meta, mut trees } = ready;
        self.load(group)?;
        // The group may have been destroyed during the fetch.
        if self.groups.get(&group).is_none_or(|state| meta.index <= state.meta.applied) {
            return Ok(None);
        }
        if group == GroupId::ROOT {
            self.replace_root(&mut trees)?;
            self.prepare_version(self.root.version);
        }
        let keyspace = Keyspace::from_trees(group, trees)?;
        self.space.set_expiry_cost(group, keyspace.expiry_cost());
        let installed = (meta.index, meta.term);
        let conf = meta.conf.clone();
        let known = GroupMeta { applied: meta.index, term: meta.term, conf, installed };
        // Pending physical compactions are answered once the snapshot's state has been compacted
        // too.
        let before = self.groups.remove(&group).map(|state| state.deferred);
        let mut state = GroupState::new(keyspace, known);
        state.deferred = before.unwrap_or_default();
        self.compacting.insert(group);
        self.groups.insert(group, state);
        self.unsaved_entries += 1;
        self.forget_pending_snapshot(group);
        self.pending_snapshots.push((group, meta.clone()));
        self.checkpoint_wanted = true;
        let mut batch = self.boot_batch(group)?;
        batch.replaced = Some(meta);
        batch.has_leapt = true;
        // The skipped entries may have revoked tokens, and the snapshot does not say which.
        batch.tokens.push(TokenChange::AllGone);
        Ok(Some(batch))
    }

    /// Returns a batch that describes the group's whole state: all leases, all alarms and, for the
    /// root group, the membership.
    pub fn boot_batch(&self, group: GroupId) -> Result<AppliedBatch, StorageError> {
        let state = self.groups.get(&group).expect("only groups of this store are asked for");
        let mut lease_changes = Vec::new();
        for info in state.keyspace.view().leases()? {
            if info.granted > state.meta.applied {
                // No leader could ever expire this lease (see `LeaseLeader`).
                let found = format!(
                    "lease {}, granted by log entry {}, which this replica has not applied yet",
                    info.id, info.granted
                );
                let path = self.store.path();
                return Err(StorageError::corrupt(
                    path,
                    0,
                    "only leases granted by applied log entries of this replica",
                    found,
                ));
            }
            lease_changes.push(LeaseChange::Granted { id: info.id, ttl_seconds: info.ttl_seconds });
            if info.remaining_seconds > 0 {
                lease_changes.push(LeaseChange::Checkpoint {
                    id: info.id,
                    remaining_seconds: info.remaining_seconds,
                });
            }
        }
        let effects = BatchEffects {
            lease_changes,
            alarms_changed: true,
            root_changed: group == GroupId::ROOT,
            ..BatchEffects::default()
        };
        Ok(self.batch(group, effects, LogIndex::ZERO))
    }

    /// Pins the group's current state as a Raft snapshot for another node to fetch.
    pub fn pin(&mut self, group: GroupId) -> Result<Option<Pin>, StorageError> {
        self.load(group)?;
        let Some(state) = self.groups.get_mut(&group) else {
            return Ok(None);
        };
        let mut trees = state.keyspace.trees_to_send()?;
        if group == GroupId::ROOT {
            trees.push((TreeKind(ROOT_TREE), self.root_tree.view()));
        }
        trees.sort_by_key(|(kind, _)| kind.0);
        let meta = SnapshotMeta {
            index: state.meta.applied,
            term: state.meta.term,
            conf: state.meta.conf.clone(),
        };
        // The IDs start at a random number, so that a fetch from before a restart never matches a
        // new pin.
        let id = self.next_pin;
        self.next_pin = self.next_pin.wrapping_add(2);
        Ok(Some(Pin { group, id, meta, trees }))
    }
}
