//! The learners that are to be promoted once they have caught up.

use super::Applier;
use crate::StateMachine;
use crate::cluster::state::ClusterState;
use crate::types::{NodeId, StorageError};

impl<M: StateMachine> Applier<M> {
    /// Returns whether this member is such a learner. If a damaged page hides the answer, it is no.
    pub(crate) fn awaits_promotion(&self) -> Result<bool, StorageError> {
        let node: NodeId = self.store.identity().node;
        if !self.root.members.get(&node).is_some_and(|member| member.is_learner) {
            return Ok(false);
        }
        let found = ClusterState::awaits_promotion(&self.root_tree, node);
        Ok(self.unless_damaged(found)?.unwrap_or(false))
    }
}
