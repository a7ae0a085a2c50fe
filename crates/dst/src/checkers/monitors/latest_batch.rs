//! What a member has last written to its WAL.

use quorate_engine::types::{GroupId, NodeId, Term};
use quorate_storage::wal::Record;
use std::collections::BTreeMap;

/// What decides whether the sync of a member's latest WAL batch is checked.
#[derive(Default)]
pub struct LatestBatch {
    /// The term and vote that were last written for each group.
    votes: BTreeMap<GroupId, (Term, NodeId)>,
    /// Whether the batch has a new term or vote, or restarts or drops a log.
    pub is_rare: bool,
    /// The bytes that the batch's write has left for its sync.
    pub unsynced_bytes: u64,
}

impl LatestBatch {
    pub fn on_write(&mut self, records: &[Record]) {
        self.is_rare = false;
        for record in records {
            self.is_rare |= match record {
                Record::HardState { group, hard } => {
                    let vote = (hard.term, hard.vote);
                    self.votes.insert(*group, vote) != Some(vote)
                }
                Record::Append { .. } | Record::Trim { .. } => false,
                Record::LogStart { .. } | Record::DropGroup { .. } => true,
            };
        }
    }
}
