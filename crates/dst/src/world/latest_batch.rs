//! What a member has last written to its WAL.

use quorate_engine::types::{GroupId, NodeId, Term};
use quorate_storage::wal::Record;
use std::collections::BTreeMap;

/// What decides whether the sync of a member's latest WAL batch is checked.
#[derive(Default)]
pub struct LatestBatch {
    /// The term and vote that were last written for each group.
    votes: BTreeMap<GroupId, (Term, NodeId)>,
    pub has_new_vote: bool,
    /// The bytes that the batch's write has left for its sync.
    pub unsynced_bytes: u64,
}

impl LatestBatch {
    pub fn on_write(&mut self, records: &[Record], unsynced_bytes: u64) {
        self.unsynced_bytes = unsynced_bytes;
        self.has_new_vote = false;
        for record in records {
            if let Record::HardState { group, hard } = record {
                let vote = (hard.term, hard.vote);
                self.has_new_vote |= self.votes.insert(*group, vote) != Some(vote);
            }
        }
    }
}
