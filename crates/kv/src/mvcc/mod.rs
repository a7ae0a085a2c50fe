//! etcd's v3 semantics for one keyspace, as a deterministic state machine over B+trees.
//!
//! A [`Keyspace`] is a replicated state machine. The same commands at the same log indexes give the
//! same replies, events and state hash on every node and after every restart. Applying a command
//! reads no clock, uses no randomness, and never depends on the progress of background work.
//!
//! ```text
//!   Command + (index, term) ──▶ Keyspace::apply ──▶ Applied { reply, revision, events, … }
//!                                   │ view()
//!                                   ▼
//!   RangeRequest ────────────▶ KeyspaceView ──▶ RangeRead   (any thread, never blocks apply)
//!                                   │ feed
//!                                   ▼
//!   events ──────────────────▶ watch::Hub ──▶ WatchOut per stream
//! ```
//!
//! ## Trees
//!
//! | kind | key | value |
//! |---|---|---|
//! | `BY_REV` | main, sub | every version of every key (`record`), for old reads, watch catch-up and HashKV |
//! | `BY_KEY` | user key | the key's latest version, which is *live* unless it is a tombstone |
//! | `BY_KEY_BUFFER` | user key | recent overwrites in a large keyspace, read as part of `BY_KEY` until merged into it |
//! | `META` | see `key` | counters, state hashes, alarms, the source, users and roles |
//! | `LEASES` | lease | TTL, checkpointed remaining TTL, index of the granting entry |
//! | `LEASE_KEYS` | lease, key | empty; records that the key is attached to the lease |
//! | `AUDIT` | see `codec::audit` | who wrote each revision and when; changes of users, members and keyspaces; limits of clients |
//!
//! Two puts and a delete of `a`, then a put of `b`, leave:
//!
//! ```text
//!   BY_REV  2.0 a=x v1      3.0 a=y v2 ←2.0     4.0 a ✝ ←3.0,2.0     5.0 b=z v1
//!   BY_KEY  a → 4.0 ✝ (not live)      b → 5.0 =z v1 (live)
//! ```
//!
//! The B+tree counts live keys in O(log n). A range at the latest revision reads only `BY_KEY` if
//! the values are small. A read at an older revision starts at the key's latest version and follows
//! the ancestor pointers in the records.
//!
//! ## Invariants
//!
//! - Each transaction that changes keys gets one main revision of its own; `sub` numbers its
//!   changes from 0. Commands that change nothing leave the revision alone.
//! - An error reply means that nothing was written.
//! - A compaction takes effect logically when it is applied. The progress of `compact_step` is
//!   never visible: reads below the compact revision are rejected, and feeds and hashes skip
//!   versions that await removal.
//! - `LEASE_KEYS` holds (lease, key) exactly while the key is live with that lease.
//!
//! ## Out of scope
//!
//! The engine, `member` and the rest of `kv` handle clocks, lease expiry and minimum TTLs, quotas,
//! passwords and tokens, membership and wire encodings. Whatever apply needs from these is carried
//! in the command.
//!
//! ## Why not one revision for an expiry of many leases?
//!
//! One `LeaseRevoke` may name many leases, to save log entries. Clients expect etcd's behaviour of
//! one revision per lease, and a watcher should see the same events whether leases expire together
//! or one by one. So each lease that has keys gets its own revision within the command.
//!
//! Read first: `apply`, then `put`, `range`, `record`.

mod alarm;
mod apply;
mod audit;
mod auth;
mod check;
mod compact;
mod compression;
mod conversion;
mod crc_concatenation;
mod deferred_range;
mod delete;
mod delete_cost;
mod error;
mod feed;
#[cfg(any(test, feature = "inside"))]
mod fuzz;
mod hash;
mod history;
mod import;
mod index_entries;
mod key;
mod keyspace;
mod known_counts;
mod lease;
mod load;
mod migration;
mod past_count;
mod put;
mod range;
mod range_entry;
mod range_read;
mod record;
mod replica;
mod revert;
mod salvage;
mod scan_cost;
mod skip;
mod sorter;
mod state_hash;
mod time_search;
mod txn;
mod txn_plan;
mod units;
mod varint;
mod view;
pub mod watch;
mod work;
mod write;

#[cfg(test)]
mod tests;

pub use apply::Applied;
pub use audit::AuditView;
pub use check::{
    check_delete, check_put, check_range, check_txn, is_read_only, quota_cost, total_ops_max,
};
#[cfg(any(test, feature = "inside"))]
pub use compression::incompressible_text;
pub(crate) use compression::is_worth_trying;
pub use compression::{Codec, Compressor};
pub use deferred_range::DeferredRange;
pub(crate) use delete_cost::DeleteCounter;
pub use delete_cost::{DeleteCost, Deletion};
pub use error::ReadError;
pub use feed::{Feed, FeedEnd, FeedLimits, FeedRevision, event_bytes};
#[cfg(any(test, feature = "inside"))]
pub use fuzz::fuzz_record;
pub use hash::{HashKv, HashRead};
pub use history::{HistoryRead, HistoryValue};
pub use import::{Import, ImportedState};
pub use keyspace::{AUDIT, BY_KEY, BY_KEY_BUFFER, BY_REV, LEASE_KEYS, LEASES, META, TREE_KINDS};
pub use lease::{LeaseInfo, LeaseKeysRead};
pub use quorate_engine::ApplyContext;
pub use range_entry::{KeptEntry, RangeEntry};
pub use range_read::{EntryCallback, RangeRead, SuspendedRead, Totals};
pub use record::NewRecord;
pub use replica::History;
pub use revert::{PastState, Revert, RevertAction, RevertPage};
pub use salvage::Loss;
pub use scan_cost::Scans;
pub use time_search::RevisionAt;
pub use txn::TxnRead;
#[cfg(any(test, feature = "inside"))]
pub use txn::complete;
pub use view::KeyspaceView;
pub use work::{is_simple_write, long_keys, rewritten_keys};

use super::auth::AuthState;
use super::types::command::AlarmKind;
use super::types::migration::Migration;
use super::types::skipped::SkippedRevisions;
use super::types::{GroupId, LogIndex, NodeId, Revision};
use compact::CompactionRound;
use conversion::Compression;
use keyspace::State;
use known_counts::KnownCounts;
use quorate_storage::btree::{Buffered, Tree};
use std::collections::BTreeSet;
use std::sync::Arc;
use write::WriteState;

/// The raised alarms, by member.
type Alarms = BTreeSet<(NodeId, AlarmKind)>;

/// One keyspace. A single writer (the applier) owns it; readers take a [`KeyspaceView`].
#[derive(Debug)]
pub struct Keyspace {
    group: GroupId,
    by_rev: Tree,
    by_key: Buffered,
    meta: Tree,
    leases: Tree,
    lease_keys: Tree,
    audit: audit::Audit,
    state: State,
    alarms: Arc<Alarms>,
    auth: Arc<AuthState>,
    known_counts: Arc<KnownCounts>,
    /// Number of the next backup chunk that `load` expects.
    next_chunk: u64,
    /// Set if the keyspace follows another cluster, or has taken over from one.
    migration: Option<Arc<Migration>>,
    skipped: SkippedRevisions,
    /// Whether the keyspace was restored, and has yet to skip the revisions of the lost writes.
    awaits_skip: bool,
    /// Whether events carry previous values.
    want_prev_kv: bool,
    /// Whether a compressed value must be decompressed for its event.
    is_watched: bool,
    /// The index of the latest entry with an event that has a placeholder instead of its value.
    placeholders_at: LogIndex,
    /// The batch of obsolete versions that physical compaction is collecting or removing.
    round: Option<CompactionRound>,
    /// The applied index and the progress of compaction and compression, as last written to the
    /// META tree. If the current values differ, `state` must be written again.
    stored_progress: Option<(LogIndex, i64, Revision, Compression)>,
    /// The large command that `apply_step` has begun and not finished.
    suspended: Option<Box<WriteState>>,
    command_batch: Option<apply::CommandBatch>,
}
