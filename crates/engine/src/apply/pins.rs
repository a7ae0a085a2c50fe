//! Pins a group's state for a Raft snapshot or a backup. That runs code of the application, so the group is
//! lent for it.

use super::Applier;
use super::loan::Loan;
use super::records::RecordStream;
use super::snapshot_steps::Pin;
use crate::StateMachine;
use crate::cluster::state::ROOT_TREE;
use crate::extension::ApplyHooks;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, StorageError};
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{TreeKind, View};

/// One group's state at one log index.
#[derive(Debug)]
pub struct PinnedState {
    pub(crate) pin: Pin,
    /// The state outside the trees. An error here fails only the transfer.
    pub(crate) records: Result<Option<RecordStream>, StorageError>,
}

/// What a loan has read of its state machine.
#[derive(Debug)]
pub(crate) struct Parts {
    trees: Vec<(TreeKind, View)>,
    records: Result<Option<RecordStream>, StorageError>,
}

impl<M: StateMachine> Loan<M> {
    pub fn pin(&mut self) -> Result<Parts, StorageError> {
        let machine = &mut self.state.machine;
        M::Extension::on_cluster_version(machine, self.version);
        let trees = M::Extension::snapshot_trees(machine)?;

        let may_split = self.version >= ClusterVersion::V4;
        let source = machine.backing().map_or(Ok(None), |backing| backing.records());
        let records = source.map(|source| source.map(|it| RecordStream::new(it, may_split)));
        Ok(Parts { trees, records })
    }
}

impl<M: StateMachine> Applier<M> {
    /// Pins the group's current state as a Raft snapshot for another member to fetch. Returns
    /// `None` while the group is partway through a command that is applied in steps, or has state
    /// beyond its applied index. Raft then asks for a snapshot again later.
    pub fn pin(&mut self, group: GroupId) -> Result<Option<Pin>, StorageError> {
        Ok(self.pin_state(group)?.map(|state| state.pin))
    }

    /// Like `pin`, with the state outside the trees.
    pub(crate) fn pin_state(
        &mut self,
        group: GroupId,
    ) -> Result<Option<PinnedState>, StorageError> {
        let Some(mut loan) = self.lend_to_pin(group)? else { return Ok(None) };
        let parts = loan.pin();
        self.end_pin(loan, parts)
    }

    pub(crate) fn lend_to_pin(&mut self, group: GroupId) -> Result<Option<Loan<M>>, StorageError> {
        self.load(group)?;
        let is_whole =
            self.change(group).is_some_and(|state| state.unfinished.is_none() && !state.is_ahead());
        Ok(if is_whole { self.new_loan(group, None) } else { None })
    }

    pub(crate) fn end_pin(
        &mut self,
        loan: Loan<M>,
        parts: Result<Parts, StorageError>,
    ) -> Result<Option<PinnedState>, StorageError> {
        let group = loan.group();
        let meta = loan.meta().clone();
        self.put_back(loan.state);

        let Some(Parts { mut trees, records }) = self.guard(group, meta.applied, parts)? else {
            return Ok(None);
        };
        if group == GroupId::ROOT {
            trees.push((TreeKind(ROOT_TREE), self.root_tree.view()));
        }
        trees.sort_by_key(|(kind, _)| kind.0);

        // The IDs of pinned snapshots start at a random number in each process. So if this member
        // restarts while a follower is fetching, the follower's old ID does not match a new
        // snapshot.
        let id = self.next_pin;
        self.next_pin = self.next_pin.wrapping_add(2);

        let meta = SnapshotMeta { index: meta.applied, term: meta.term, conf: meta.conf };
        Ok(Some(PinnedState { pin: Pin { group, id, meta, trees }, records }))
    }
}
