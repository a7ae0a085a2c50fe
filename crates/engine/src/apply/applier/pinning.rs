//! Pins a group's state for a Raft snapshot or a backup. That runs code of the application, so the group is
//! lent for it.

use super::Applier;
use crate::StateMachine;
use crate::apply::loan::{Loan, PinnedParts};
use crate::apply::records::RecordStream;
use crate::apply::snapshot_steps::Pin;
use crate::cluster::state::ROOT_TREE;
use crate::codec::checksum::crc32;
use crate::extension::ApplyHooks;
use crate::repair::RangeOffer;
use crate::types::{GroupId, StorageError};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::TreeKind;

/// One group's state at one log index.
#[derive(Debug)]
pub struct PinnedState {
    pub(crate) pin: Pin,
    /// The state outside the trees. An error here fails only the transfer.
    pub(crate) records: Result<Option<RecordStream>, StorageError>,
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
        let is_whole = self
            .change(group)
            .is_some_and(|state| !state.has_unfinished_command() && !state.is_ahead());
        Ok(if is_whole { self.lend(group) } else { None })
    }

    pub(crate) fn end_pin(
        &mut self,
        loan: Loan<M>,
        parts: Result<PinnedParts, StorageError>,
    ) -> Result<Option<PinnedState>, StorageError> {
        let group = loan.group();
        let meta = loan.meta().clone();
        let Some(PinnedParts { mut trees, records }) = self.take_back(loan, meta.applied, parts)?
        else {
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

    /// Like `pin`, but returns `None` while background work makes the group's trees differ from
    /// those of other replicas at the same index.
    pub(crate) fn pin_ranges(
        &mut self,
        group: GroupId,
    ) -> Result<Option<(Pin, RangeOffer)>, StorageError> {
        let Some(pin) = self.pin(group)? else { return Ok(None) };
        let machine = &self.state(group).machine;
        let compaction = M::Extension::compaction(machine);
        if !M::Extension::HAS_IDENTICAL_TREES || compaction.is_pending() || compaction.is_converting
        {
            probe("repair/ranges-withheld-during-compaction");
            return Ok(None);
        }

        let state = [machine.state_hash(), M::Extension::data_version(machine).0.into()];
        let sizes =
            pin.trees.iter().flat_map(|(kind, view)| [kind.0.into(), view.len(), view.live()]);
        let summary: Vec<u8> = sizes.chain(state).flat_map(u64::to_le_bytes).collect();
        let offer =
            RangeOffer { group, meta: pin.meta.clone(), id: pin.id, digest: crc32(&summary) };
        Ok(Some((pin, offer)))
    }

    /// Returns whether a snapshot of `group` must wait for a checkpoint, because the last one lists
    /// only this member. A member that restarts from such a checkpoint with a damaged root group cannot
    /// replay the addition of its peer, and so could not use that peer's copy. On a full disk the
    /// peer does not wait.
    pub(crate) fn is_first_peer_unsaved(&self, group: GroupId) -> bool {
        group == GroupId::ROOT
            && self.root.members.len() > 1
            && !self.is_checkpoint_postponed()
            && self.stored_meta(group).is_some_and(|meta| meta.conf.members().len() == 1)
    }
}
