//! Passes an iteration's proposals to Raft, and joins those of one group into command batches.
//!
//! Nothing waits for a batch to fill. A batch exists only on its way through the log: each of its
//! requests is answered, cancelled, timed out and resent by itself.

use crate::StateMachine;
use crate::codec::command_batch::{self, COMMANDS_MAX};
use crate::core::Core;
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::{GroupId, Term};
use bytes::Bytes;
use quorate_raft::probes::probe;
use quorate_raft::{Input, buggify};

/// Joining copies the proposals, which for larger ones would cost more than their own entries do.
const BATCH_BYTES_MAX: usize = 32 << 10;

/// A proposal that waits for the end of the iteration.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub group: GroupId,
    /// The only term in which it may enter the log, or 0 for any.
    pub stamp: Term,
    pub data: Bytes,
    /// This member's request, if it keeps the data in order to resend it.
    pub keeper: Option<u64>,
    pub may_batch: bool,
}

/// Returns how many of the first `proposals` share an entry.
fn batch_len(proposals: &[Outgoing]) -> usize {
    let mut bytes = 0;
    let fits = |proposal: &&Outgoing| {
        bytes += proposal.data.len();
        proposal.may_batch && bytes <= BATCH_BYTES_MAX
    };
    let len_max = buggify::limit("command-batch", COMMANDS_MAX, 3);
    proposals.iter().take(len_max).take_while(fits).count().max(1)
}

impl<M: StateMachine> Core<M> {
    /// Queues what another member has proposed.
    pub(in crate::core) fn queue_forwarded(&mut self, group: GroupId, stamp: Term, data: Bytes) {
        self.requests.outgoing.push(Outgoing {
            group,
            stamp,
            data,
            keeper: None,
            may_batch: false,
        });
    }

    pub(in crate::core) fn flush_proposals(&mut self) {
        let mut outgoing = std::mem::take(&mut self.requests.outgoing);
        outgoing.sort_by_key(|proposal| proposal.group);
        for mut rest in outgoing.chunk_by_mut(|a, b| (a.group, a.stamp) == (b.group, b.stamp)) {
            let (group, term, mut data) = (rest[0].group, rest[0].stamp, Vec::new());
            while !rest.is_empty() {
                let shared;
                (shared, rest) = rest.split_at_mut(batch_len(rest));
                data.push(match &*shared {
                    [alone] => alone.data.clone(),
                    _ => {
                        probe("raft/commands-batched");
                        if shared.len() == COMMANDS_MAX {
                            probe("raft/command-batch-filled");
                        }
                        command_batch::encode(shared.iter().map(|proposal| &proposal.data))
                    }
                });
                shared.iter_mut().for_each(|proposal| self.requests.keep_sent(proposal));
            }
            self.host.step(group, Input::ProposeInTerm { term, data });
        }
        if outgoing.len() < QUEUE_CAPACITY_KEPT {
            outgoing.shrink_to(4 * QUEUE_CAPACITY_KEPT);
        }
        outgoing.clear();
        self.requests.outgoing = outgoing;
    }
}
