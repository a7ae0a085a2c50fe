//! How much history automatic compaction keeps, and how its progress is logged.

use super::types::keyspace::{Limit, Limits};
use std::fmt;

/// How much history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    Time { ms: u64 },
    Revisions(i64),
}

impl Retention {
    /// Returns the retention that a keyspace's limits specify, if any.
    pub fn of(limits: &Limits) -> Option<Retention> {
        let count = limits.of(Limit::HistoryRevisions).map(|it| it.try_into().unwrap_or(i64::MAX));
        let time = limits.of(Limit::HistoryMs).map(|ms| Retention::Time { ms });
        time.or(count.map(Retention::Revisions))
    }
}

/// The start or end of an automatic compaction, for logging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub retention: Retention,
    pub revision: i64,
    /// How long the compaction took, or `None` if it is starting.
    pub took_ms: Option<u64>,
}

/// Formats the start or end of a compaction with the same text that etcd logs.
impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.took_ms.is_some() { "completed" } else { "starting" };
        let mode = match self.retention {
            Retention::Time { .. } => "periodic",
            Retention::Revisions(_) => "revision",
        };
        write!(f, "{what} auto {mode} compaction")
    }
}
