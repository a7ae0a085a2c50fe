//! What an operator does about a replica that has failed or differs from the others.

use super::hosts;
use crate::effects::jobs::ApplyWorkerJob;
use crate::managed::RequestError;
use crate::node::Group;
use crate::repair::ApplyRepairJob;
use crate::types::failure::FailureKind;
use crate::{Error, GroupId, StateMachine};

impl<M: StateMachine> Group<M> {
    /// Replaces this member's replica of a named group with a snapshot from another member, and waits
    /// until that is done. Use it if the replica has failed, or differs from the others.
    ///
    /// The old state stays on the disk until the snapshot has arrived, and the replica serves nothing
    /// meanwhile. If no other replica works, the call keeps waiting. Only a restart cancels it.
    pub async fn discard_replica(&self) -> Result<(), RequestError> {
        let id = self.id();
        if id == GroupId::ROOT {
            return Err(RequestError::DefaultGroup);
        }
        self.check_hosted()?;
        if hosts(&self.member.cluster_state(), id).len() == 1 {
            return Err(RequestError::OnlyReplica);
        }

        let shared = self.shared();
        let is_discarded =
            || shared.failed.get(id).is_some_and(|it| it.kind == FailureKind::Discarded);
        let discards = shared.failed.discards(id);
        let is_repeated = is_discarded();
        if !is_repeated {
            shared.state.send(ApplyWorkerJob::Repair(ApplyRepairJob::Discard(id)));
        }

        let has_begun = || is_repeated || shared.failed.discards(id) > discards;
        while !has_begun() || is_discarded() {
            self.member.sleep(self.member.heartbeat / 4).await?;
            self.check_hosted()?;
        }

        // A replica that has differed serves again once its new state is durable.
        let mut backoff = self.backoff();
        while shared.frontend.diverged.contains(id) && backoff.wait().await? {}
        self.check_usable()
    }

    /// Fails if this replica has failed, or is known to differ from the majority's.
    pub(crate) fn check_usable(&self) -> Result<(), RequestError> {
        self.check_works()?;
        if !self.shared().frontend.diverged.contains(self.id()) {
            return Ok(());
        }
        self.check_hosted().and(Err(RequestError::Diverged))
    }

    pub(crate) fn check_works(&self) -> Result<(), RequestError> {
        let Some(failure) = self.shared().failed.get(self.id()) else { return Ok(()) };
        self.check_hosted()?;
        Err(RequestError::ReplicaFailed { failure: Box::new(failure), is_outcome_unknown: false })
    }

    /// Replaces the core's error with the replica's failure, if that has caused it.
    pub(super) fn blame_failure(&self, error: Error) -> RequestError {
        let is_outcome_unknown = match error {
            Error::Timeout => true,
            Error::Damaged => false,
            _ => return error.into(),
        };
        match self.shared().failed.get(self.id()) {
            Some(failure) => {
                RequestError::ReplicaFailed { failure: Box::new(failure), is_outcome_unknown }
            }
            None => error.into(),
        }
    }
}
