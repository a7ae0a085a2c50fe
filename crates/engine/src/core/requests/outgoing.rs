//! Passes an iteration's proposals to Raft, in one step for each group.

use crate::StateMachine;
use crate::core::Core;
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::{GroupId, Term};
use bytes::Bytes;
use quorate_raft::Input;

/// A proposal that waits for the end of the iteration.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub group: GroupId,
    /// The only term in which it may enter the log, or 0 for any.
    pub stamp: Term,
    pub data: Bytes,
}

impl<M: StateMachine> Core<M> {
    /// Queues what another member has proposed.
    pub(in crate::core) fn queue_forwarded(&mut self, group: GroupId, stamp: Term, data: Bytes) {
        self.requests.outgoing.push(Outgoing { group, stamp, data });
    }

    pub(in crate::core) fn flush_proposals(&mut self) {
        while let Some(group) = self.requests.open_batches.pop() {
            self.close_batch(group);
        }
        let outgoing = &mut self.requests.outgoing;
        outgoing.sort_by_key(|proposal| proposal.group);
        for run in outgoing.chunk_by_mut(|a, b| (a.group, a.stamp) == (b.group, b.stamp)) {
            let data = run.iter_mut().map(|proposal| std::mem::take(&mut proposal.data)).collect();
            self.host.step(run[0].group, Input::ProposeInTerm { term: run[0].stamp, data });
        }
        if outgoing.len() < QUEUE_CAPACITY_KEPT {
            outgoing.shrink_to(4 * QUEUE_CAPACITY_KEPT);
        }
        outgoing.clear();
    }
}
