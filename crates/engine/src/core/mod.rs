//! The core: a deterministic state machine that makes all of a member's decisions.
//!
//! `handle` processes one action, and `end_iteration` returns the resulting effects. `handle`
//! itself emits nothing, so all actions of one iteration share one WAL batch, one frame per peer
//! and one read-index round per group.
//!
//! The core never blocks and never uses a disk, socket or clock. It queues the requests that it
//! cannot serve yet; their number is limited, and they time out. Every request is answered exactly
//! once, unless it is cancelled.
//!
//! Each concern is a state machine of its own, called a *part*. A part owns its state, reads `Facts`
//! and `GroupState`s, and returns a result or `Decision`s. It names neither `Core` nor another part.
//! `dispatch` passes each input to the parts, and carries out their decisions. It alone steps the
//! Raft replicas and calls the state machine's hooks.
//!
//! Start with [`action`] and [`effect`], the core's inputs and outputs, and then `dispatch`.

// The inputs and outputs.
pub use crate::effects::{action, effect, events};
mod admission;
pub mod config;

// What the parts read and return.
mod decision;
mod facts;
mod group_state;
mod peers;
mod target_conf;
#[cfg(test)]
mod testing;

// The parts.
mod disk_space;
mod early_apply;
mod hash_check;
mod health;
mod leadership;
mod lifecycle;
mod membership;
mod placement;
mod proposals;
pub mod quiescence;
pub mod reads;
mod repair;
mod shutdown;
mod snapshots;
mod trim;
pub mod upgrade;
mod wal_positions;

// What joins them.
mod dispatch;
mod group;

/// The state of a member's disks.
pub mod full_disk {
    pub use crate::effects::disk_report::DiskReport;
}

/// The arithmetic of storage quotas.
pub mod quota {
    pub use super::disk_space::{fits, is_roomy};
}

pub use admission::Admission;
pub use config::SCAN_MS;
pub use group::Group;
pub(crate) use proposals::BATCH_BYTES_MAX;
pub use proposals::PendingQuery;

use crate::StateMachine;
use crate::apply::AppliedBatch;
use crate::extension::{QueryAnswerOf, QueryOf};
use crate::multiraft::evicting_map::EvictingMap;
use crate::multiraft::outbox::Outbox;
use crate::multiraft::output::SoftState;
use crate::types::GroupId;
use effect::Effect;

/// Monotonic counters of the core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounters {
    /// Number of times that input from a peer was dropped as unauthorized or invalid.
    pub frames_refused: u64,
    /// Number of Raft snapshots that were fetched and made durable.
    pub snapshots_fetched: u64,
    /// Number of Raft logs whose start index was repaired at boot, because the member had stopped
    /// after checkpointing a Raft snapshot but before recording the log's new start in the WAL.
    pub log_starts_amended: u64,
}

/// The deterministic state machine that makes all of a member's decisions. Feed it with `handle`
/// and collect its effects with `end_iteration`.
#[derive(Debug)]
pub struct Core<M: StateMachine> {
    /// The state of the state machine's extension.
    pub extension: M::Extension,
    facts: facts::Facts,
    groups: EvictingMap<Group<M>>,
    counters: CoreCounters,
    ticker: dispatch::Ticker,

    /// What a part has just decided. `carry_out` empties it.
    decisions: decision::Decisions,
    /// The effects that the current iteration has produced. `end_iteration` adds the messages in
    /// `outbox` and the role changes in `roles`.
    out: Vec<Effect<M>>,
    outbox: Outbox,
    roles: Vec<SoftState>,

    proposals: proposals::Proposals<QueryOf<M>, QueryAnswerOf<M>>,
    read_rounds: reads::ReadRounds,
    early_apply: early_apply::EarlyApply,
    health: health::Health,
    leadership: leadership::Leadership,
    membership: membership::Membership,
    publication: membership::Publication,
    lifecycle: lifecycle::Lifecycle,
    moves: placement::Moves,
    weights: placement::Weights,
    quiescence: quiescence::Quiescence,
    disk: disk_space::DiskSpace,
    trimmer: trim::Trimmer,
    fetches: snapshots::Fetches,
    backoffs: snapshots::Backoffs,
    unchecked_offers: snapshots::UncheckedOffers,
    repair: repair::Repair,
    positions: wal_positions::WalPositions,
    upgrade: upgrade::Upgrade,
    shutdown: shutdown::Shutdown,
}

/// The state of one replica at startup, recovered from the WAL and the store's checkpoint.
#[derive(Debug)]
pub struct GroupStart<M: StateMachine> {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's Raft state.
    pub boot: quorate_raft::Boot,
    /// The applied state when the store was opened (`Applier::boot_batch`).
    pub state: AppliedBatch<M>,
}
