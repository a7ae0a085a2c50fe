//! Lends a group's state, and takes it back with the result of a batch of entries.

use super::Applier;
use crate::StateMachine;
use crate::apply::AppliedBatch;
use crate::apply::checkpoints::Saving;
use crate::apply::loan::{BatchLoan, LentCluster, Loan};
use crate::cluster::state::ROOT_TREE;
use crate::extension::ApplyHooks;
use crate::types::{Entry, GroupId, LogIndex, StorageError};
use quorate_storage::btree::TreeKind;

impl<M: StateMachine> Applier<M> {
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
    /// steps, one step per call (see `large_commands`). For such a command, every call except the
    /// last returns `None`.
    pub(crate) fn apply_within(
        &mut self,
        group: GroupId,
        entries: &[Entry],
        budget: Option<usize>,
    ) -> Result<Option<AppliedBatch<M>>, StorageError> {
        let Some(mut loan) = self.lend_to_apply(group, budget)? else { return Ok(None) };
        if group == GroupId::ROOT {
            self.lend_cluster_state(&mut loan);
        }
        loan.apply(entries);
        Ok(self.end_batch(loan)?.map(|batch| *batch))
    }

    /// Takes a loaded group's state out of the applier.
    pub(super) fn lend(&mut self, group: GroupId) -> Option<Loan<M>> {
        Some(Loan {
            state: self.groups.lend(group)?,
            store: self.store.clone(),
            version: self.root.version,
            dirty_before: self.store.sizes().dirty_bytes,
        })
    }

    /// Like `lend`, for work that changes the trees. Returns `None` if the group no longer exists or is
    /// quarantined.
    pub(super) fn lend_to_change(
        &mut self,
        group: GroupId,
    ) -> Result<Option<Loan<M>>, StorageError> {
        self.load(group)?;
        self.change(group);
        Ok(self.lend(group))
    }

    /// Ends a loan whose work has had this `result`. Returns `None` if that quarantines the group, whose
    /// readers have the state at `published`.
    pub(super) fn take_back<T>(
        &mut self,
        loan: Loan<M>,
        published: LogIndex,
        result: Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let group = loan.group();
        self.groups.put_back(loan.state);
        self.guard(group, published, result)
    }

    /// A command that changes more than `budget` records is applied in several steps, one per loan.
    pub(crate) fn lend_to_apply(
        &mut self,
        group: GroupId,
        budget: Option<usize>,
    ) -> Result<Option<BatchLoan<M>>, StorageError> {
        let facts = self.facts();
        let is_far_ahead =
            self.checkpoints.is_running() && self.checkpoints.is_tail_too_long(&facts);
        assert!(!is_far_ahead, "changes wait while a checkpoint cannot keep up");

        let loan = self.lend_to_change(group)?;
        Ok(loan.map(|loan| BatchLoan::new(loan, &facts, self.origin, budget)))
    }

    /// Lets a loan of the root group change the cluster's state. None of the `removable_groups` may be lent
    /// when it is taken back.
    pub(crate) fn lend_cluster_state(&mut self, loan: &mut BatchLoan<M>) {
        let empty = self.store.empty_tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        let tree = std::mem::replace(&mut self.root_tree, empty);
        loan.cluster =
            Some(Box::new(LentCluster::new(self.root.clone(), tree, self.opener.clone())));
    }

    /// Ends a loan, and returns its batch. There is none if the group has met a damaged page, or if
    /// the first entry needs more steps or the cluster's state.
    pub(crate) fn end_batch(
        &mut self,
        ended: BatchLoan<M>,
    ) -> Result<Option<Box<AppliedBatch<M>>>, StorageError> {
        let BatchLoan { loan, result, .. } = ended;
        let Loan { version, dirty_before, .. } = loan;
        let group = loan.group();
        self.checkpoints.count_entries(ended.commands, ended.bytes);
        self.space.count_applied(ended.bytes);

        // A machine that has failed must not be called again.
        let mut is_converting = false;
        if result.is_ok() {
            self.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&loan.state.machine));
            is_converting = M::Extension::compaction(&loan.state.machine).is_converting;
        }
        if !loan.state.deferred.is_empty() {
            self.compactions.note_awaited(group);
        }

        let created = ended.cluster.map(|cluster| {
            self.root_tree = cluster.tree;
            if result.is_ok() {
                self.root = cluster.root;
            }
            cluster.created
        });

        let mut batch = match self.take_back(loan, ended.applied_before, result)? {
            Some(Some(batch)) => batch,
            Some(None) if !ended.needs_membership => {
                if !ended.continues_command {
                    self.large_commands.begin(group);
                }
                return self.spill_if_due(group, dirty_before).map(|()| None);
            }
            _ => return Ok(None),
        };

        self.large_commands.end(group);
        if self.quarantines.may_fail_alone(group) && !self.opener.has_own_stores() {
            self.checkpoints.syncs.require(Saving::Flush, group);
        }
        if ended.starts_compaction || is_converting {
            self.compactions.schedule(group);
        }
        if ended.root_changed {
            self.follow_version(version);
            self.follow_catalogue(created.unwrap_or_default())?;
            batch.root = Some(self.root.clone());
        }

        self.store.enforce_cache_limit();
        if self.space.is_measurement_due() {
            self.measure_disk();
        }
        batch.pressure = self.pressure();
        Ok(Some(batch))
    }
}
