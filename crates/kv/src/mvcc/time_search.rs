//! Finds the revision that a keyspace had at a time.
//!
//! The search goes back from the newest revision, because a corrected clock leaves the times unordered.
//! Its cost is thus proportional to the revisions since that time.

use super::view::KeyspaceView;
use crate::types::StorageError;

/// The result of a `TimeSearch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionAt {
    /// The last revision that was written at or before the time. It may be compacted.
    Known(i64),
    /// The revisions after `revision` are later than the time, and that one has no origin.
    Unknown { revision: i64 },
}

#[derive(Debug)]
pub struct TimeSearch {
    view: KeyspaceView,
    time_ms: u64,
    /// All later revisions are later than the time.
    candidate: i64,
}

impl KeyspaceView {
    pub fn search_time(&self, time_ms: u64) -> TimeSearch {
        TimeSearch { view: self.clone(), time_ms, candidate: self.revision() }
    }
}

impl TimeSearch {
    /// Returns the result, or `None` after about `budget` revisions.
    pub fn advance(&mut self, mut budget: usize) -> Result<Option<RevisionAt>, StorageError> {
        while budget > 0 {
            // Nobody has written the first revision, or the one that a recovery has skipped to.
            let revision = self.candidate;
            if revision <= 1 {
                return Ok(Some(RevisionAt::Known(1)));
            }
            if let Some(gap) = self.view.skipped().gaps().iter().find(|gap| gap.end == revision) {
                self.candidate = gap.start - 1;
                continue;
            }

            let mut run = self.view.audit().run_at(revision)?;
            run.retain(|origin| origin.revision <= revision);
            if run.last().is_none_or(|last| last.revision < revision) {
                return Ok(Some(RevisionAt::Unknown { revision }));
            }
            if let Some(found) = run.iter().rfind(|it| it.origin.time_ms <= self.time_ms) {
                return Ok(Some(RevisionAt::Known(found.revision)));
            }

            self.candidate = run[0].revision - 1;
            budget = budget.saturating_sub(run.len());
        }
        Ok(None)
    }
}
