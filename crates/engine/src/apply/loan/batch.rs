//! Applies one batch of entries to a lent group.

use super::Loan;
use super::cluster::LentCluster;
use crate::StateMachine;
use crate::apply::facts::{Facts, STEP_BYTES};
use crate::apply::group::{Membership, Progress, Steps, count_own};
use crate::apply::policy::CheckpointPolicy;
use crate::apply::{AppliedBatch, BatchBuilder};
use crate::codec::command_batch;
use crate::extension::ApplyHooks;
use crate::types::{Entry, EntryKind, LogIndex, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::cold_reads;

/// Number of entries whose pages are prefetched after an entry has had to wait for the disk.
const READ_AHEAD_ENTRIES: usize = 64;
/// Limits the memory that a batch wastes if it ends before its job does.
const RESULTS_RESERVED_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct BatchLoan<M: StateMachine> {
    pub loan: Loan<M>,
    pub(in crate::apply) cluster: Option<Box<LentCluster<M>>>,
    origin: u64,
    policy: CheckpointPolicy,
    /// The bytes of pages that the batch may dirty. Even a small entry can dirty several pages, and
    /// each of those stays in memory until it is checkpointed.
    step_bytes: u64,
    budget: Option<usize>,
    pub(in crate::apply) applied_before: LogIndex,
    /// Whether an earlier loan has begun a large command that this one goes on with.
    pub(in crate::apply) continues_command: bool,
    /// What has been applied. Each command of a command batch counts, so that checkpoints limit the time
    /// that a replay takes.
    pub(in crate::apply) commands: u64,
    pub(in crate::apply) bytes: u64,
    pub(in crate::apply) starts_compaction: bool,
    pub(in crate::apply) root_changed: bool,
    pub(in crate::apply) needs_membership: bool,
    /// `Ok(None)` until at least one entry is done.
    pub(in crate::apply) result: Result<Option<Box<AppliedBatch<M>>>, StorageError>,
}

impl<M: StateMachine> BatchLoan<M> {
    pub(in crate::apply) fn new(
        loan: Loan<M>,
        facts: &Facts,
        origin: u64,
        budget: Option<usize>,
    ) -> BatchLoan<M> {
        let least_bytes = buggify::limit("apply-step", STEP_BYTES, 4 << 10);
        BatchLoan {
            applied_before: loan.state.meta.applied,
            continues_command: loan.state.has_unfinished_command(),
            loan,
            cluster: None,
            origin,
            policy: facts.policy,
            step_bytes: (facts.cache_bytes_max / 8).max(least_bytes),
            budget,
            commands: 0,
            bytes: 0,
            starts_compaction: false,
            root_changed: false,
            needs_membership: false,
            result: Ok(None),
        }
    }

    pub fn has_cluster_state(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns whether the batch has ended before an entry that needs the cluster's state.
    pub fn needs_membership(&self) -> bool {
        self.needs_membership
    }

    /// Applies `entries`, or as many as fit in one batch. `Applier::end_batch` returns the result.
    pub fn apply(&mut self, entries: &[Entry]) {
        let mut cluster = self.cluster.take();
        let root =
            cluster.as_deref_mut().map(|LentCluster { root, tree, .. }| Membership { root, tree });
        self.result = self.apply_with(entries, root);
        if let Some(cluster) = cluster.as_mut().filter(|_| self.root_changed) {
            cluster.open_new_replicas(&self.loan.store);
        }
        self.cluster = cluster;
    }

    fn apply_with(
        &mut self,
        entries: &[Entry],
        mut root: Option<Membership>,
    ) -> Result<Option<Box<AppliedBatch<M>>>, StorageError> {
        assert!(!entries.is_empty(), "an apply job has entries");
        let state = &mut *self.loan.state;
        let budget = self.budget;
        state.is_used = true;
        if !state.has_unfinished_command() {
            M::Extension::on_cluster_version(&mut state.machine, self.loan.version);
            M::Extension::begin_batch(&mut state.machine, &self.policy);
        }

        let mut last = None;
        let mut prefetched_until = 0;
        let dirty_max = self.loan.dirty_before + self.step_bytes;
        let mut batch = BatchBuilder::new(Default::default());

        // Results are large, so growing their list would cost more than counting them.
        batch.results.reserve_exact(count_own(entries, self.origin).min(RESULTS_RESERVED_MAX));

        for (i, entry) in entries.iter().enumerate() {
            if last.is_some() && self.loan.store.sizes().dirty_bytes > dirty_max {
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
            self.commands += command_batch::count(&entry.data) as u64;
            self.bytes += entry.cost() as u64;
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
            let mut applied = Box::new(state.batch(batch, self.applied_before));
            applied.index = last.index;
            applied.term = last.term;
            applied
        }))
    }
}
