//! Checks a core's decisions against what that process has been told. A wrong decision to discard,
//! finalize or skip a scrub rarely does harm in the same run, so these checks do not wait for any.
//!
//! `steps` gathers the observations. A core emits its effects only at the end of an
//! iteration, so a decision is accepted if it was right after any action of that iteration.

pub mod discards;
pub mod fetches;
pub mod files;
pub mod finalization;
mod latest_batch;
pub mod proposals;
pub mod scrub_schedule;
pub mod transfers;

use quorate_engine::types::{GroupId, LogIndex, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The monitors of one process.
#[derive(Default)]
pub struct Monitors {
    pub node: NodeId,
    pub files: files::Files,
    /// The Raft log entries that the replicas knew to be damaged when this process started.
    pub damaged_at_start: BTreeSet<(GroupId, LogIndex, Term)>,
    /// When all replicas are checked next, whether or not they have changed.
    pub full_check_at_us: u64,
    /// The groups that have applied entries in this iteration, which the core need not list as stepped.
    pub have_applied: Vec<GroupId>,

    /// The group of each pending write and read, by its token.
    pub requests: BTreeMap<u64, GroupId>,
    /// Each group's highest applied index, and the index that its readers see.
    pub applied: BTreeMap<GroupId, LogIndex>,
    pub published: BTreeMap<GroupId, LogIndex>,
    /// The groups into which this process was asked to import a backup.
    pub imports: BTreeSet<GroupId>,
    /// The index of the latest Raft snapshot that the member has offered for each group.
    pub pinned: BTreeMap<GroupId, LogIndex>,
    /// The last entry of the root group that the core has handled.
    pub followed_root: Option<LogIndex>,
    /// The store file's length, if the apply worker's running step ends a checkpoint.
    pub saved_file_bytes: Option<u64>,
    /// The checkpoints that have ended since the last step of a defragmentation that could go on.
    pub checkpoints_since_defragmenting: u32,

    pub discards: discards::Discards,
    pub fetches: fetches::Fetches,
    pub finalization: finalization::Finalization,
    pub proposals: proposals::Proposals,
    /// The priority for leadership that the process has last announced.
    pub announced_priority: Option<u8>,
    pub scrub: scrub_schedule::ScrubSchedule,
    pub transfers: transfers::Transfers,
    /// The peers that this process has ever known to be impaired.
    pub once_impaired: BTreeSet<NodeId>,
    /// The core's time at the end of its previous iteration.
    pub iteration_began_ms: u64,
    /// Whether the member led the root group at that time.
    pub leads_root: bool,
}

/// Runs the self-tests of these checkers.
pub fn self_check() {
    discards::self_check();
    fetches::self_check();
    finalization::self_check();
    proposals::self_check();
    scrub_schedule::self_check();
    transfers::self_check();
}
