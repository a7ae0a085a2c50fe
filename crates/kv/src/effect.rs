//! The changes that applied commands report, and the etcd-specific outputs (effects) of the core
//! and the apply worker.

use super::retention::Progress;
use super::types::audit::{AdminChange, Author};
use super::types::auth::TokenChange;
use super::types::reply::{Event, LeaseChange};
use super::types::skipped::SkippedRevisions;
use super::types::{GroupId, KeyRange, LogIndex};

/// The watch events of one applied batch.
#[derive(Debug, Default)]
pub struct Events {
    /// The events of each revision, in ascending order.
    pub events: Vec<(i64, Vec<Event>)>,
    /// The newest revision.
    pub revision: i64,
    pub has_prev_kv: bool,
    /// Whether `events` is incomplete. That happens when data arrives through a Raft snapshot or a
    /// backup, neither of which produces events. It also happens when a command has too many events
    /// to hold in memory.
    pub has_leapt: bool,
}

/// The changes made by one batch of applied commands, in log order. After startup or after
/// installing a Raft snapshot, `lease_changes` instead lists all existing leases.
#[derive(Debug, Default)]
pub struct Changes {
    pub events: Events,
    /// A key range that includes every key that the batch's last command changed. Set only if that
    /// command's events, and no others, are missing from `events`.
    pub unreported: Option<KeyRange>,
    pub lease_changes: Vec<LeaseChange>,
    /// How many of `lease_changes` are expiries.
    pub leases_expired: u64,
    pub tokens: Vec<TokenChange>,
    /// The changes to log.
    pub audited: Vec<(Author, AdminChange)>,
    /// The keyspace's revision and compacted revision after the batch.
    pub revision: i64,
    pub compact_revision: i64,
    pub skipped: SkippedRevisions,
    /// Whether an alarm was raised or disarmed.
    pub alarms_changed: bool,
}

/// The outputs that the etcd layer adds to the engine's `Effect`.
#[derive(Debug)]
pub enum KvEffect {
    /// Auth tokens have changed, up to the log index `applied`.
    Tokens { group: GroupId, applied: LogIndex, changes: Vec<TokenChange> },
    /// Events to queue for the keyspace's watchers. Their streams are woken separately, by a later
    /// `Effect::Wake`.
    Events { group: GroupId, events: Events, unreported: Option<KeyRange> },
    /// An automatic compaction has begun or ended. It is only logged.
    AutoCompaction(GroupId, Progress),
    /// A keyspace that has a source, or had one before this batch, has a new view.
    Followed(GroupId),
    /// A count that the frontend runs, because it may read the disk (`KvExtension::has_reader`).
    Count(GroupId, Box<super::action::Counting>),
}
