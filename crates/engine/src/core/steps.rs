//! Lets the driver step the Raft replicas of an iteration on several threads.
//!
//! The actions that a steady load consists of only queue their Raft steps in the host. Before any other
//! action the queues are run, so that its handler sees the replicas as they are after all earlier ones.

use super::Core;
use super::action::Action;
use crate::StateMachine;
use crate::multiraft::host::LentShard;
use crate::multiraft::wire::NodeMessage;

/// Returns whether the handler of `action` is correct even if the replicas have queued steps.
pub(super) fn is_routine<M: StateMachine>(action: &Action<M>) -> bool {
    match action {
        Action::Propose { .. }
        | Action::Read { .. }
        | Action::Persisted { .. }
        | Action::Frame {
            message: NodeMessage::Raft(_) | NodeMessage::StateHashes { .. }, ..
        } => true,
        Action::Applied { batch } => {
            batch.root.is_none() && batch.replaced.is_none() && batch.confs.is_empty()
        }
        _ => false,
    }
}

impl<M: StateMachine> Core<M> {
    /// Returns the shards that each of `threads` threads should run, beginning with the caller's own.
    /// Another thread gets shards only if they have `steps_min` steps. The result is empty if the steps
    /// are not worth dividing. Calling this is optional. It must be followed by `give_back` for each shard, and then by
    /// `end_iteration`.
    #[doc(hidden)]
    pub fn lend_shards(&mut self, threads: usize, steps_min: usize) -> Vec<Vec<LentShard>> {
        if threads < 2 {
            return Vec::new();
        }
        self.flush();
        if self.host.divisible_steps() < steps_min {
            return Vec::new();
        }
        let lend = |thread| self.host.lend(thread, threads, steps_min * thread.min(1));
        (0..threads).map(lend).collect()
    }

    /// Takes back a shard from `lend_shards`.
    #[doc(hidden)]
    pub fn give_back(&mut self, shard: LentShard) {
        self.host.give_back(shard);
    }
}
