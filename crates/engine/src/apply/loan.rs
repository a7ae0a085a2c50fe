//! Lends a group's state out of the applier, so that its entries can be applied without it.
//!
//! Several groups may be lent at once, each to another thread. A loan touches only its own group's
//! trees, so its result does not depend on the other loans. Until it is taken back, the applier
//! lacks the group, and must do nothing that concerns all groups, such as a checkpoint.
//!
//! A loan of the root group stops before a cluster command or a configuration change, unless it has the
//! cluster's state (`catalogue`).

use super::catalogue::LentCluster;
use super::commands::count_own;
use super::large::{Progress, Steps};
use super::meta::GroupMeta;
use super::policy::CheckpointPolicy;
use super::{AppliedBatch, Applier, BatchBuilder, GroupState, Membership, STEP_BYTES};
use crate::StateMachine;
use crate::codec::command_batch;
use crate::extension::ApplyHooks;
use crate::types::version::ClusterVersion;
use crate::types::{Entry, EntryKind, GroupId, LogIndex, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::{Store, cold_reads};

/// Number of applied bytes after which the free disk space is checked again.
const FREE_SPACE_CHECK_BYTES: u64 = 1 << 20;
/// Number of entries whose pages are prefetched after an entry has had to wait for the disk.
const READ_AHEAD_ENTRIES: usize = 64;
/// Limits the memory that a batch wastes if it ends before its job does.
const RESULTS_RESERVED_MAX: usize = 1024;

/// A group's state, with what is needed to apply one batch of entries to it.
#[derive(Debug)]
pub(crate) struct Loan<M: StateMachine> {
    pub(super) state: Box<GroupState<M>>,
    pub(super) store: Store,
    cluster: Option<Box<LentCluster<M>>>,
    origin: u64,
    pub(super) version: ClusterVersion,
    policy: CheckpointPolicy,
    /// The bytes of pages that the batch may dirty. Even a small entry can dirty several pages, and
    /// each of those stays in memory until it is checkpointed.
    step_bytes: u64,
    budget: Option<usize>,
    /// The group's applied index and the store's dirty bytes when the loan began.
    before: (LogIndex, u64),
    /// The number and size of the entries that have been applied. Each command of a batch counts, so
    /// that checkpoints limit the time that a replay takes.
    applied: (u64, u64),
    starts_compaction: bool,
    root_changed: bool,
    needs_membership: bool,
    /// `Ok(None)` until at least one entry is done.
    result: Result<Option<Box<AppliedBatch<M>>>, StorageError>,
}

impl<M: StateMachine> Loan<M> {
    pub fn group(&self) -> GroupId {
        self.state.group
    }

    pub fn meta(&self) -> &GroupMeta {
        &self.state.meta
    }

    #[cfg(feature = "inside")]
    pub fn machine(&self) -> &M {
        &self.state.machine
    }

    #[cfg(feature = "inside")]
    pub fn view(&self) -> M::View {
        self.state.view()
    }

    pub fn has_cluster_state(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns whether the batch has ended before an entry that needs the cluster's state.
    pub fn needs_membership(&self) -> bool {
        self.needs_membership
    }

    /// Applies `entries`, or as many as fit in one batch. `Applier::take_back` returns the result.
    pub fn apply(&mut self, entries: &[Entry]) {
        let mut cluster = self.cluster.take();
        let root =
            cluster.as_deref_mut().map(|LentCluster { root, tree, .. }| Membership { root, tree });
        self.result = self.apply_with(entries, root);
        if let Some(cluster) = cluster.as_mut().filter(|_| self.root_changed) {
            cluster.open_new_replicas(&self.store);
        }
        self.cluster = cluster;
    }

    fn apply_with(
        &mut self,
        entries: &[Entry],
        mut root: Option<Membership>,
    ) -> Result<Option<Box<AppliedBatch<M>>>, StorageError> {
        assert!(!entries.is_empty(), "an apply job has entries");
        let state = &mut *self.state;
        let budget = self.budget;
        state.is_used = true;
        if state.unfinished.is_none() {
            M::Extension::on_cluster_version(&mut state.machine, self.version);
            M::Extension::begin_batch(&mut state.machine, &self.policy);
        }

        let mut last = None;
        let mut prefetched_until = 0;
        let (_, dirty_before) = self.before;
        let dirty_max = dirty_before + self.step_bytes;
        let mut batch = BatchBuilder::new(Default::default());

        // Results are large, so growing their list would cost more than counting them.
        batch.results.reserve_exact(count_own(entries, self.origin).min(RESULTS_RESERVED_MAX));

        for (i, entry) in entries.iter().enumerate() {
            if last.is_some() && self.store.sizes().dirty_bytes > dirty_max {
                break;
            }

            // An entry that the state already includes is not applied again.
            if entry.index <= state.meta.applied {
                last = Some(entry);
                if entry.kind == EntryKind::ConfChange {
                    batch.confs.push((entry.index, None));
                }
                continue;
            }

            let steps = budget.map(|budget| Steps { budget, is_first: last.is_none() });
            let cold_before = cold_reads();
            let progress =
                state.apply_entry(entry, self.origin, root.as_mut(), &mut batch, steps)?;
            self.needs_membership = progress == Progress::NeedsMembership;
            if !progress.is_applied() {
                break;
            }

            last = Some(entry);
            let commands = command_batch::count(&entry.data) as u64;
            self.applied = (self.applied.0 + commands, self.applied.1 + entry.cost() as u64);
            if progress == Progress::AppliedLarge || batch.is_full(budget) {
                break;
            }

            // This entry needed the disk, so the next ones probably will too.
            if cold_reads() != cold_before && i >= prefetched_until {
                prefetched_until = entries.len().min(i + 1 + READ_AHEAD_ENTRIES);
                let ahead = entries[i + 1..prefetched_until].iter();
                let commands = ahead.filter(|entry| entry.kind == EntryKind::Command);
                let proposals = commands.flat_map(|entry| command_batch::proposals(&entry.data));
                state.prefetch(proposals.take(READ_AHEAD_ENTRIES));
            }
        }

        M::Extension::on_applied(&mut state.machine, state.meta.applied)?;
        state.used_bytes = M::bytes_in_trees(&mut state.machine);
        self.starts_compaction = batch.starts_compaction;
        self.root_changed = batch.root_changed;
        Ok(last.map(|last| {
            let mut applied = Box::new(state.batch(batch, self.before.0));
            applied.index = last.index;
            applied.term = last.term;
            applied
        }))
    }
}

impl<M: StateMachine> Applier<M> {
    /// Takes the group's state out of the applier. Returns `None` if the group no longer exists or is
    /// quarantined. A command that changes more than `budget` records is applied in several steps,
    /// one per loan (see the module `large`).
    pub(crate) fn lend(
        &mut self,
        group: GroupId,
        budget: Option<usize>,
    ) -> Result<Option<Loan<M>>, StorageError> {
        assert!(!self.is_far_ahead(), "changes wait while a checkpoint cannot keep up");
        self.take_out(group, budget)
    }

    pub(super) fn take_out(
        &mut self,
        group: GroupId,
        budget: Option<usize>,
    ) -> Result<Option<Loan<M>>, StorageError> {
        self.load(group)?;
        self.change(group);
        Ok(self.new_loan(group, budget))
    }

    pub(super) fn new_loan(&mut self, group: GroupId, budget: Option<usize>) -> Option<Loan<M>> {
        let state = self.groups.remove(&group)?;
        self.lent.push(group);
        let least_bytes = buggify::limit("apply-step", STEP_BYTES, 4 << 10);
        Some(Loan {
            before: (state.meta.applied, self.store.sizes().dirty_bytes),
            state,
            store: self.store.clone(),
            cluster: None,
            origin: self.origin,
            version: self.root.version,
            policy: self.policy,
            step_bytes: (self.cache_bytes_max / 8).max(least_bytes),
            budget,
            applied: (0, 0),
            starts_compaction: false,
            root_changed: false,
            needs_membership: false,
            result: Ok(None),
        })
    }

    /// Lets a loan of the root group change the cluster's state. None of the `removable_groups` may be lent
    /// when it is taken back.
    pub(crate) fn lend_cluster_state(&mut self, loan: &mut Loan<M>) {
        loan.cluster = Some(Box::new(self.take_cluster_state()));
    }

    pub(super) fn put_back(&mut self, state: Box<GroupState<M>>) {
        self.lent.retain(|group| *group != state.group);
        self.groups.insert(state.group, state);
    }

    /// Ends a loan, and returns its batch. There is none if the group has met a damaged page, or if
    /// the first entry needs more steps or the cluster's state.
    pub(crate) fn take_back(
        &mut self,
        loan: Loan<M>,
    ) -> Result<Option<Box<AppliedBatch<M>>>, StorageError> {
        let Loan { state, before: (before, dirty), applied: (entries, bytes), result, .. } = loan;
        let group = state.group;
        self.unsaved_entries += entries;
        self.unsaved_bytes += bytes;
        self.applied_bytes += bytes;

        let mut is_converting = false;
        if result.is_ok() {
            self.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&state.machine));
            is_converting = M::Extension::compaction(&state.machine).is_converting;
        }
        if !state.deferred.is_empty() {
            self.awaited.insert(group);
        }
        self.put_back(state);

        let created = loan.cluster.map(|cluster| {
            self.root_tree = cluster.tree;
            if result.is_ok() {
                self.root = cluster.root;
            }
            cluster.created
        });

        let mut batch = match self.guard(group, before, result)? {
            Some(Some(batch)) => batch,
            Some(None) if !loan.needs_membership => {
                return self.end_step(group, dirty).map(|()| None);
            }
            _ => return Ok(None),
        };

        self.unfinished.remove(&group);
        self.note_unflushed(group);
        if loan.starts_compaction || is_converting {
            self.compacting.insert(group);
        }
        if loan.root_changed {
            self.follow_version(loan.version);
            self.follow_catalogue(created.unwrap_or_default())?;
            batch.root = Some(self.root.clone());
        }

        self.store.enforce_cache_limit();
        let check_bytes = buggify::limit("free-space-check", FREE_SPACE_CHECK_BYTES, 4 << 10);
        if self.applied_bytes - self.free_checked_at_bytes >= check_bytes {
            self.measure_disk();
        }
        batch.pressure = self.pressure();
        Ok(Some(batch))
    }

    pub(super) fn assert_nothing_is_lent(&self) {
        assert!(self.lent.is_empty(), "a step that concerns all groups runs while one is lent");
    }
}
