//! The apply worker's steps that pin a group for a follower or a backup. They run outside its lock.

use super::ApplyWorker;
use super::lent_job::{Recipient, Work};
use crate::StateMachine;
use crate::apply::PinnedState;
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::effects::events::Event;
use crate::effects::jobs::StoreJob;
use crate::extension::opener::TransferError;
use crate::types::{GroupId, StorageError};

impl<M: StateMachine> ApplyWorker<M> {
    pub(super) fn lend_to_pin(
        &mut self,
        group: GroupId,
        recipient: Recipient,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<Option<Work<M>>, StorageError> {
        let is_peer = matches!(recipient, Recipient::Peer(_));
        if is_peer && self.applier.is_first_peer_unsaved(group) {
            self.applier.request_checkpoint();
        } else if let Some(loan) = self.applier.lend_to_pin(group)? {
            return Ok(Some(Work::Pin { loan, recipient: Some(recipient), parts: None }));
        }

        recipient.deliver(group, None, effects)?;
        Ok(None)
    }
}

impl Recipient {
    /// A peer's snapshot is registered with the store worker before that peer can learn of it.
    pub(super) fn deliver<M: StateMachine>(
        self,
        group: GroupId,
        state: Option<PinnedState>,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        let to = match self {
            Recipient::Peer(to) => to,
            Recipient::Backup(callback) => {
                callback.call(state);
                return Ok(());
            }
        };

        match state {
            Some(PinnedState { pin, records: Ok(records) }) => {
                let meta = pin.meta.clone();
                let offered = Event::SnapshotOffered { group, to, meta: meta.clone() };
                let job = match records {
                    Some(records) => StoreJob::OfferStreamed(Box::new((pin, records))),
                    None => StoreJob::Offer(pin),
                };
                let ready = Action::SnapshotReady { group, to, meta };
                effects.extend([Effect::Report(offered), Effect::Store(job), Effect::Core(ready)]);
                return Ok(());
            }
            Some(PinnedState { records: Err(error), .. }) => {
                let cause = TransferError::cause(error)?;
                effects.push(Effect::Core(Action::TransferFailed { group, fetched: None, cause }));
            }
            None => {}
        }

        effects.push(Effect::Core(Action::SnapshotFailed { group, to }));
        Ok(())
    }
}
