//! The applier: owns the store's trees, every keyspace and the membership, and runs committed
//! entries against them, one job at a time.
//!
//! What it promises: same entries in, same state and verdicts on every node. An entry at or below
//! the applied index is skipped (it comes again after a crash); a gap is a broken invariant. A
//! `StorageError` stops the member; nothing of the batch is then answered. An entry that cannot be
//! decoded is such an error, because another release may be able to apply it.
//!
//! What it refuses to know: terms and leaders, clocks, who waits (it filters by this process's
//! `origin` only so that it need not keep replies nobody here asked for).

use super::change::{RootChange, decode_context};
use super::checkpoint::{Causes, CheckpointPolicy, Running};
use super::defragment::Defragmentation;
use super::meta::GroupMeta;
use super::root::{ROOT_TREE, RootState};
use super::snapshots::{InstallReady, Pin};
use super::space::Space;
use super::unused::Unused;
use crate::btree::{Store, Tree, TreeKind};
use crate::codec::command::decode_proposal;
use crate::codec::raft::decode_conf_change;
use crate::mvcc::{ApplyContext, Keyspace, KeyspaceView, LateRange, LeaseChange};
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

/// Applied bytes after which the disk is asked again how much it has left.
const LOOK_AT_DISK_BYTES: u64 = 1 << 20;
/// Nodes that a step may add, however small the cache is.
const STEP_BYTES: u64 = 256 << 10;

/// What one entry came to, for the request that waits for it.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedEntry {
    pub id: RequestId,
    pub index: LogIndex,
    pub term: Term,
    /// The keyspace's revision after the entry.
    pub revision: i64,
    pub result: Result<Outcome, ApiError>,
    /// The ranges of a txn, for whoever waits to read them.
    pub late: Vec<LateRange>,
}

/// Who tells the client is decided where the outcome is known.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// Told as soon as the state is visible.
    Reply(Reply),
    /// Told by the core, which has to follow the change first: whoever hears of it finds it done.
    Followed(Reply),
    /// Told by the core as well.
    Root(RootReply),
    /// It was told.
    Answered,
    /// The membership after a change, and the member it was about.
    Members { member: Option<Member>, members: Vec<Member> },
    /// The removal has begun and is answered when it is done.
    Departing,
    /// A physical compaction has begun; its answer comes when it is done, however long that takes.
    Compacting,
}

/// How full things are: what decides on checkpoints, quota and back-pressure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Entry bytes applied since the newest checkpoint began, all groups together.
    pub unsaved_bytes: u64,
    pub file_bytes: u64,
    /// What the trees hold, written or not: what the quota is compared with.
    pub in_use_bytes: u64,
    pub dirty_bytes: u64,
    pub cache_bytes: u64,
    /// What the store can still use, as last looked at: the disk's free space, free pages and the reserve file.
    pub free_bytes: u64,
}

/// What one apply job did. `view` is the state after its last entry: publish it to readers
/// before the core is told (`Action::Applied`), so that a barrier never runs ahead of it.
#[derive(Debug)]
pub struct AppliedBatch {
    pub group: GroupId,
    /// The last entry of the job; the group's applied index unless entries were skipped.
    pub index: LogIndex,
    pub term: Term,
    /// Entries of this process's own requests, in log order.
    pub results: Vec<AppliedEntry>,
    /// Watch events per revision, ascending.
    pub events: Vec<(i64, Vec<Event>)>,
    /// Whether these carry previous values (`Applier::want_prev_kv`).
    pub has_prev_kv: bool,
    /// Revisions have come without events: watchers find them in the history.
    pub has_leapt: bool,
    pub lease_changes: Vec<LeaseChange>,
    /// Leases among them that ended by themselves.
    pub leases_expired: u64,
    /// How many commands of each name were applied, by success. For metrics alone.
    pub commands: Vec<(&'static str, bool, u32)>,
    pub tokens: Vec<TokenChange>,
    /// A verdict for every configuration change among the entries.
    pub confs: Vec<(LogIndex, Option<ConfChange>)>,
    /// All active alarms, when they changed.
    pub alarms: Option<Vec<(NodeId, AlarmKind)>>,
    /// The membership, when it changed.
    pub root: Option<Arc<RootState>>,
    pub view: KeyspaceView,
    pub revision: i64,
    pub state_hash: u64,
    /// The same at some indexes on the way: what replicas at different places compare.
    pub sampled_hashes: Vec<(LogIndex, u64)>,
    pub pressure: Pressure,
    /// The state was replaced by a raft snapshot instead: `lease_changes` holds every lease,
    /// watchers must catch up anew, no token is remembered, and raft is told later
    /// (`Action::SnapshotDurable`).
    pub replaced: Option<SnapshotMeta>,
}

#[derive(Debug)]
pub(super) struct GroupState {
    pub keyspace: Keyspace,
    pub meta: GroupMeta,
    /// Answers to physical compactions that have not finished.
    pub deferred: Vec<AppliedEntry>,
    /// Since it was last looked at for folding.
    pub is_used: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Applier {
    pub(super) store: Store,
    pub(super) path: PathBuf,
    pub(super) origin: u64,
    /// Those that are not folded.
    pub(super) groups: BTreeMap<GroupId, Box<GroupState>>,
    pub(super) unused: Unused,
    pub(super) root: Arc<RootState>,
    pub(super) root_tree: Tree,
    pub(super) policy: CheckpointPolicy,
    /// The store's bound on nodes in memory, dirty ones included.
    pub(super) cache_bytes_max: u64,
    pub(super) running: Option<Running>,
    /// A checkpoint was asked for, or is owed to an installed snapshot.
    pub(super) wanted: bool,
    pub(super) unsaved_bytes: u64,
    pub(super) unsaved_entries: u64,
    /// Steps of background compaction: they change trees without an entry.
    pub(super) unsaved_removals: u64,
    /// What compactions and defragmentations have made dirty since a checkpoint last began.
    pub(super) dirtied: Causes,
    pub(super) defragmentation: Option<Defragmentation>,
    /// Length of the file when it was last defragmented.
    pub(super) packed_bytes: u64,
    /// What the disk had left when it was last asked, and how much had been applied then.
    pub(super) free_bytes: u64,
    pub(super) space: Space,
    pub(super) asked_at_bytes: u64,
    pub(super) applied_bytes: u64,
    /// Installed states that no checkpoint holds yet.
    pub(super) owed: Vec<(GroupId, SnapshotMeta)>,
    /// Groups whose background compaction may have something to remove.
    pub(super) compacting: BTreeSet<GroupId>,
    pub(super) begun: Vec<(GroupId, LogIndex, KeyspaceView)>,
    /// What both checkpoints hold of group 1, once one was finished.
    pub(super) root_saved: LogIndex,
    pub(super) next_pin: u64,
    /// How many checkpoints were finished.
    pub(super) checkpoints: u64,
}

impl Applier {
    /// Opens every group that the store's newest checkpoint knows.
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
        let root = Arc::new(RootState::load(&root_tree)?);
        let mut applier = Applier {
            store,
            path,
            origin,
            compacting: groups.keys().copied().collect(),
            groups,
            unused: Unused::default(),
            root,
            root_tree,
            policy,
            cache_bytes_max,
            running: None,
            wanted: false,
            unsaved_bytes: 0,
            unsaved_entries: 0,
            unsaved_removals: 0,
            dirtied: Causes::default(),
            defragmentation: None,
            packed_bytes: 0,
            free_bytes: u64::MAX,
            space,
            asked_at_bytes: 0,
            applied_bytes: 0,
            owed: Vec::new(),
            begun: Vec::new(),
            root_saved: LogIndex::ZERO,
            next_pin: origin | 1,
            checkpoints: 0,
        };
        applier.look_at_disk();
        applier.save_to_forget();
        Ok(applier)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }
    pub fn root(&self) -> Arc<RootState> {
        self.root.clone()
    }
    /// Those that are not folded, of which alone `view`, `meta` and `state_hash` know. At a start none is.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }
    #[cfg(any(test, feature = "inside"))]
    pub fn checkpoints(&self) -> u64 {
        self.checkpoints
    }
    #[cfg(any(test, feature = "inside"))]
    pub fn buffered_keys(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, |state| state.keyspace.buffered_keys())
    }
    /// The newest state of a group, for readers.
    pub fn view(&self, group: GroupId) -> Option<KeyspaceView> {
        self.groups.get(&group).map(|state| state.keyspace.view())
    }
    pub fn meta(&self, group: GroupId) -> Option<&GroupMeta> {
        self.groups.get(&group).map(|state| &state.meta)
    }
    /// The group's applied index and the rolling hash of its state there: equal on every node.
    pub fn state_hash(&self, group: GroupId) -> Option<(LogIndex, u64)> {
        let state = self.groups.get(&group)?;
        Some((state.meta.applied, state.keyspace.state_hash()))
    }

    /// Runs one job, or as much of it as memory bears before the next checkpoint: the batch has the last entry
    /// that was. `None` for a group that is no more. Jobs of one group come in log order; the last entry of a job
    /// is never below the one of the job before.
    pub fn apply(
        &mut self,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<Option<AppliedBatch>, StorageError> {
        assert!(!self.is_far_ahead(), "changes wait while a checkpoint cannot keep up");
        self.unfold(group)?;
        let Some(state) = self.groups.get_mut(&group) else {
            // Destroyed while the job was on its way.
            return Ok(None);
        };
        state.is_used = true;
        state.keyspace.set_buffer_bytes(self.policy.buffer_bytes);
        let mut last = entries.first().expect("an apply job has entries");
        // Each entry may change pages of its own, of which every one is kept whole.
        let dirty_max = self.store.sizes().dirty_bytes + (self.cache_bytes_max / 8).max(STEP_BYTES);
        let before = state.meta.applied;
        let mut batch = Gathering::default();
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
        self.store.settle();
        if self.applied_bytes - self.asked_at_bytes >= LOOK_AT_DISK_BYTES {
            self.look_at_disk();
        }
        let applied = self.batch(group, batch, before);
        Ok(Some(AppliedBatch { index: last.index, term: last.term, ..applied }))
    }

    /// What was gathered behind the entry `before`, and the state of the group after it.
    fn batch(&self, group: GroupId, gathered: Gathering, before: LogIndex) -> AppliedBatch {
        let state = self.groups.get(&group).expect("only groups of this store are asked for");
        let view = state.keyspace.view();
        AppliedBatch {
            group,
            index: state.meta.applied,
            term: state.meta.term,
            results: gathered.results,
            events: gathered.events,
            has_leapt: gathered.has_leapt,
            has_prev_kv: state.keyspace.wants_prev_kv(),
            lease_changes: gathered.lease_changes,
            leases_expired: gathered.leases_expired,
            commands: gathered.commands,
            tokens: gathered.tokens,
            confs: gathered.confs,
            alarms: gathered.alarms_changed.then(|| view.alarms(None)),
            root: gathered.root_changed.then(|| self.root.clone()),
            revision: state.keyspace.revision(),
            view,
            state_hash: state.keyspace.state_hash(),
            sampled_hashes: state.keyspace.sampled_hashes(before),
            pressure: self.pressure(),
            replaced: None,
        }
    }

    /// Whether the events of the jobs to come carry previous values. On by default.
    pub fn want_prev_kv(&mut self, group: GroupId, wanted: bool) {
        if let Some(state) = self.groups.get_mut(&group) {
            state.keyspace.want_prev_kv(wanted);
        }
    }

    /// One step of the group's background compaction. Gives the answers of physical compactions
    /// that are complete, and whether there is more to do.
    pub fn compact_step(
        &mut self,
        group: GroupId,
        budget: usize,
    ) -> Result<(bool, Vec<AppliedEntry>), StorageError> {
        let Some(state) = self.groups.get_mut(&group) else {
            return Ok((false, Vec::new()));
        };
        let dirty = self.store.sizes().dirty_bytes;
        let removals = u64::from(state.keyspace.compaction_pending());
        let more = state.keyspace.compact_step(budget)?;
        let answered = if more { Vec::new() } else { std::mem::take(&mut state.deferred) };
        if !more {
            self.compacting.remove(&group);
        }
        self.count_upkeep(removals, dirty, |by| &mut by.compaction);
        Ok((more, answered))
    }

    /// The revision up to which the group is being compacted, and how many versions it holds.
    pub fn compaction(&self, group: GroupId) -> Option<(i64, u64)> {
        let keyspace = &self.groups.get(&group)?.keyspace;
        let revision = keyspace.compact_revision();
        keyspace.compaction_pending().then(|| (revision, self.versions(group)))
    }
    pub fn versions(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, |state| state.keyspace.versions())
    }

    /// After a step of it, before which so much was `dirty`. It is saved often: its pages are changed once
    /// each, so that costs nothing, and what they leave free takes the next ones. All at once would
    /// make the file longer by as much.
    pub(super) fn count_upkeep(
        &mut self,
        removals: u64,
        dirty: u64,
        cause: fn(&mut Causes) -> &mut u64,
    ) {
        self.unsaved_removals += removals;
        self.store.settle();
        *cause(&mut self.dirtied) += self.store.sizes().dirty_bytes.saturating_sub(dirty);
        self.wanted |= self.is_upkeep_ahead();
    }
    pub(super) fn is_compaction_awaited(&self) -> bool {
        self.compacting
            .iter()
            .filter_map(|group| self.groups.get(group))
            .any(|state| !state.deferred.is_empty())
    }
    pub(super) fn is_upkeep_ahead(&self) -> bool {
        let limit = match self.is_held_back() {
            // Only compacting further can make the checkpoint smaller.
            true => self.cache_bytes_max,
            false => (self.cache_bytes_max / 8).min((self.free_bytes / 8).max(STEP_BYTES)),
        };
        self.dirtied.upkeep() >= limit.max(1)
    }

    /// Groups whose background compaction has work. While a checkpoint cannot keep up, none has.
    pub fn compacting(&self) -> impl Iterator<Item = GroupId> + '_ {
        let waits = self.is_overfull() || self.is_upkeep_ahead();
        self.compacting.iter().copied().filter(move |_| !waits)
    }
}

struct Membership<'a> {
    root: &'a mut Arc<RootState>,
    tree: &'a mut Tree,
}

#[derive(Default)]
struct Gathering {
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

impl Gathering {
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
        batch: &mut Gathering,
    ) -> Result<(), StorageError> {
        let Proposal { id, caller, command } =
            decode_proposal(&entry.data).map_err(|error| self.unknown_entry(entry, error))?;
        let command = match command {
            AnyCommand::Keyspace(command) => command,
            AnyCommand::Root(command) => {
                let name = command.name();
                let result = match root {
                    Some(place) => {
                        Arc::make_mut(place.root).run(place.tree, entry.index, command)?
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
        // The core refuses writes by the alarms it knows.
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

    /// Decides a configuration change: a verdict for raft, and in the root group what it means
    /// for the membership.
    fn conf_change(
        &mut self,
        entry: &Entry,
        origin: u64,
        root: Option<&mut Membership>,
        batch: &mut Gathering,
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
            (Some(place), None) if leaves => {
                if let Some(conf) = &next {
                    Arc::make_mut(place.root).on_left_joint(place.tree, conf)?;
                    batch.root_changed = true;
                }
                next.is_some()
            }
            (Some(_), None) => false,
            (Some(place), Some((id, meaning))) => {
                let before = place.root.clone();
                let result = root_change(place, &change, (id, meaning), next.as_ref())?;
                batch.root_changed |= !Arc::ptr_eq(&before, place.root);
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
        batch: &mut Gathering,
    ) {
        if id.origin == origin {
            let (index, term) = (entry.index, entry.term);
            let revision = self.keyspace.revision();
            let late = Vec::new();
            batch.results.push(AppliedEntry { id, index, term, revision, result, late });
        }
    }
}

/// `Ok((whether raft's configuration changes, ..))`. `next` is the configuration after the
/// change, if it fits.
#[allow(clippy::type_complexity)]
fn root_change(
    place: &mut Membership,
    change: &ConfChange,
    (request, meaning): (RequestId, RootChange),
    next: Option<&ConfState>,
) -> Result<Result<(bool, Outcome), ApiError>, StorageError> {
    let verdict = match (place.root.verdict(change, &meaning), next) {
        (Ok(true), None) => Err(ApiError::NotEnoughStarted),
        // It changes nothing for raft: whether it would fit does not matter.
        (Ok(reconfigures), next) => Ok((reconfigures, next.cloned().unwrap_or_default())),
        (Err(error), _) => Err(error),
    };
    let (reconfigures, conf) = match verdict {
        Ok(verdict) => verdict,
        Err(error) => {
            if place.root.departing.as_ref().is_some_and(|(_, departing)| *departing == meaning) {
                // The members were departing for this: they stay.
                Arc::make_mut(place.root).set_departing(place.tree, None)?;
            }
            return Ok(Err(error));
        }
    };
    let (id, departs) = (meaning.id(), matches!(meaning, RootChange::Depart(_)));
    let root = Arc::make_mut(place.root);
    root.apply(place.tree, request, meaning, &conf)?;
    if departs {
        // Answered when it is done: by the removal, under the same request.
        return Ok(Ok((false, Outcome::Departing)));
    }
    let member = root.members.get(&id).cloned();
    let members = root.members.values().cloned().collect();
    Ok(Ok((reconfigures, Outcome::Members { member, members })))
}

impl Applier {
    /// Begins and ends groups as the catalogue says.
    pub(super) fn follow_catalogue(&mut self) -> Result<(), StorageError> {
        let node = self.store.identity().node;
        let root = self.root.clone();
        let gone: Vec<GroupId> = self
            .groups
            .keys()
            .chain(&self.unused.folded)
            .copied()
            .filter(|group| !root.catalogue.is_on(*group, node))
            .collect();
        for group in gone {
            self.groups.remove(&group);
            self.unused.folded.remove(&group);
            self.space.set_expiry_cost(group, 0);
            self.unused.left.insert(group);
            self.compacting.remove(&group);
            self.forget_owed(group);
            // The next checkpoint lists it no more: its pages are free then.
            self.unsaved_entries += 1;
        }
        for (&group, listed) in &root.catalogue.groups {
            if self.groups.contains_key(&group) || self.is_folded(group) || !listed.is_on(node) {
                continue;
            }
            self.begin(group, GroupMeta::born(listed, node))?;
            self.unsaved_entries += 1;
        }
        self.save_to_forget();
        Ok(())
    }

    /// Groups that were born or unfolded since this was last asked, as they were then.
    pub fn take_begun(&mut self) -> Vec<(GroupId, LogIndex, KeyspaceView)> {
        std::mem::take(&mut self.begun)
    }

    /// The membership of a fetched state of group 1 takes the place of the old one.
    fn replace_root(&mut self, trees: &mut BTreeMap<TreeKind, Tree>) -> Result<(), StorageError> {
        let tree = trees.remove(&TreeKind(ROOT_TREE)).ok_or_else(|| {
            StorageError::corrupt(&self.path, 0, "the membership tree", "no such tree")
        })?;
        self.root = Arc::new(RootState::load(&tree)?);
        self.root_tree = tree;
        self.follow_catalogue()
    }

    /// Takes over a fetched state, unless the group already has it or a newer one. A checkpoint
    /// is owed to it: only when that is durable may the log be told to start there.
    pub fn install(&mut self, ready: InstallReady) -> Result<Option<AppliedBatch>, StorageError> {
        let InstallReady { group, meta, mut trees } = ready;
        self.unfold(group)?;
        // It may have been destroyed meanwhile.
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
        // Physical compactions that wait are answered once the new state is compacted as well.
        let before = self.groups.remove(&group).map(|state| state.deferred);
        let mut state = GroupState::new(keyspace, known);
        state.deferred = before.unwrap_or_default();
        self.compacting.insert(group);
        self.groups.insert(group, state);
        self.unsaved_entries += 1;
        self.forget_owed(group);
        self.owed.push((group, meta.clone()));
        self.wanted = true;
        let mut batch = self.boot_batch(group)?;
        batch.replaced = Some(meta);
        batch.has_leapt = true;
        // What was skipped may have taken tokens back, and the state does not say which.
        batch.tokens.push(TokenChange::AllGone);
        Ok(Some(batch))
    }

    /// The state of a group as if it had just been applied in one piece: all leases, all alarms,
    /// the membership.
    pub fn boot_batch(&self, group: GroupId) -> Result<AppliedBatch, StorageError> {
        let state = self.groups.get(&group).expect("only groups of this store are asked for");
        let mut lease_changes = Vec::new();
        for info in state.keyspace.view().leases()? {
            if info.granted > state.meta.applied {
                // No leader could ever end it: see `LeaseLeader`.
                let found = format!(
                    "lease {}, granted by log entry {}, which has not been applied",
                    info.id, info.granted
                );
                let path = self.store.path();
                return Err(StorageError::corrupt(
                    path,
                    0,
                    "only leases granted by applied log entries",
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
        let gathered = Gathering {
            lease_changes,
            alarms_changed: true,
            root_changed: group == GroupId::ROOT,
            ..Gathering::default()
        };
        Ok(self.batch(group, gathered, LogIndex::ZERO))
    }

    /// Pins the state of a group as it is, for another node to fetch.
    pub fn pin(&mut self, group: GroupId) -> Result<Option<Pin>, StorageError> {
        self.unfold(group)?;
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
        // Starts at a number drawn per process: a pin of an earlier life is never continued.
        let id = self.next_pin;
        self.next_pin = self.next_pin.wrapping_add(2);
        Ok(Some(Pin { group, id, meta, trees }))
    }
}
