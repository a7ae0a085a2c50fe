//! The outputs of the core and the workers. They communicate with each other and with the outside
//! world only through effects.
//!
//! ```text
//!  core ──► WAL      write and sync, read        WAL ──► core     persisted, entries
//!       ──► apply    apply, pin, defragment      apply ► core     applied, checkpointed, space
//!       ──► store    serve, install snapshots          ► store    checkpoints, pinned snapshots
//!       ──► outside  messages, responses         store ► apply    checkpoint done, snapshot ready
//! ```
//!
//! Effects must be executed in the order in which they are returned. This module defines that order
//! for both drivers: the server's threads and the simulator's event loop.

use super::action::{Action, Answer, Difference, NotAdmitted, StopReason, Token};
use super::compactor::Progress;
use super::full_disk::DiskReport;
use super::lanes::log::WalJob;
use super::lanes::state::{Compacted, StateJob};
use super::lanes::store::StoreJob;
use super::news::ClusterEvent;
use super::requests::INTERNAL_SEQ;
use crate::btree::Sizes;
use crate::multiraft::apply::{AppliedBatch, AppliedEntry, Outcome, Pressure};
use crate::multiraft::checkpoint::Causes;
use crate::multiraft::defragment::Defragmented;
use crate::multiraft::root::ClusterState;
use crate::multiraft::turn::{SoftState, Stepped};
use crate::multiraft::wire::NodeMessage;
use crate::mvcc::KeyspaceView;
use crate::raft;
use crate::types::auth::TokenChange;
use crate::types::message::SnapshotMeta;
use crate::types::reply::Event;
use crate::types::{ApiError, GroupId, LogIndex, NodeId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// An output of the core or of a worker, for the driver to execute.
#[derive(Debug)]
pub enum Effect {
    Core(Action),
    Log(WalJob),
    State(StateJob),
    Store(StoreJob),

    /// Publishes the roles and commit indexes as of this iteration. It comes before any message is
    /// sent, because a sole voter must stop skipping read-index rounds before a second voter learns
    /// that it has been added.
    Roles {
        roles: Vec<SoftState>,
        /// The groups that were stepped.
        stepped: BTreeMap<GroupId, Stepped>,
    },
    Send {
        to: NodeId,
        message: NodeMessage,
    },
    /// Like `Send`, but for snapshot chunks, which are not latency-sensitive.
    SendChunk {
        to: NodeId,
        message: NodeMessage,
    },
    Answer {
        token: Token,
        answer: Result<Answer, ApiError>,
    },
    /// The root state has changed, so peer connections must be updated to match the membership.
    Root(Arc<ClusterState>),
    /// A peer's message was rejected. The driver closes the connection, and the next handshake
    /// gives the peer the reason.
    Refuse(NodeId, NotAdmitted),

    /// A batch was applied. `publish` expands it into further effects.
    Publish(Box<AppliedBatch>),
    /// Replaces the view that readers see. An outdated view keeps otherwise free pages from being
    /// reused.
    View {
        group: GroupId,
        applied: LogIndex,
        view: KeyspaceView,
    },
    /// Publishes the store's space usage.
    Pressure(Pressure),
    Tokens {
        group: GroupId,
        applied: LogIndex,
        changes: Vec<TokenChange>,
    },
    /// Queues events for watchers without waking them; `Wake` follows.
    Events {
        group: GroupId,
        events: Events,
    },
    /// Wakes the group's watch streams that have something to send.
    Wake(GroupId),

    /// An event for logs and metrics only.
    Tell(LogEvent),
    /// The member must stop.
    Stop(StopReason),
}

/// The watch events of one applied batch.
#[derive(Debug, Default)]
pub struct Events {
    /// The events of each revision, in ascending order.
    pub events: Vec<(i64, Vec<Event>)>,
    /// The newest revision.
    pub revision: i64,
    pub has_prev_kv: bool,
    /// The state was replaced by a snapshot or loaded from a backup, so `events` is incomplete.
    pub has_leapt: bool,
}

/// An event that is reported in logs and metrics, and has no other effect.
#[derive(Debug)]
pub enum LogEvent {
    Note(GroupId, raft::Note),
    Difference(GroupId, Difference),
    ClusterEvent(ClusterEvent),
    /// An automatic compaction by this member has started or finished.
    Compacts(GroupId, Progress),
    /// Space is available again, and the NOSPACE alarm is about to be disarmed.
    Room(GroupId),
    /// The free space of the disks, or what the member does about it, has changed.
    Disk(DiskReport),
    /// A snapshot that was being fetched does not fit on the disk. It is tried again later.
    SnapshotTooLarge(GroupId),
    /// A Raft snapshot was pinned for a follower.
    Offered {
        group: GroupId,
        to: NodeId,
        meta: SnapshotMeta,
    },
    /// A fetched Raft snapshot has replaced the group's state.
    Installed {
        group: GroupId,
        meta: SnapshotMeta,
    },
    /// A checkpoint is durable. Carries the bytes that it wrote, by cause.
    Saved(Causes),
    Compacted(Compacted),
    Defragments {
        path: PathBuf,
        sizes: Sizes,
    },
    Defragmented {
        path: PathBuf,
        done: Defragmented,
        took_ms: u64,
    },
}

impl Effect {
    /// Returns the sort key that orders the effects of one iteration; the sort is stable. WAL jobs
    /// come late, so that nothing waits for the disk unnecessarily.
    pub(super) fn place(&self) -> u8 {
        match self {
            Effect::Roles { .. } => 0,
            Effect::Send { .. } => 1,
            Effect::State(StateJob::Apply(_)) => 2,
            // Before the responses, so that a client that changed the membership sees its change.
            Effect::Root(_) => 3,
            Effect::Answer { .. } => 4,
            Effect::Log(WalJob::Write(_)) => 6,
            Effect::Log(_) => 7,
            Effect::Stop(_) => 8,
            _ => 5,
        }
    }
}

/// Expands an applied batch into effects: first the new view, then the watch events, then the
/// responses. This order ensures that a client that starts a watch at the current revision after
/// its put has returned does not receive that put. Watchers are woken last, because there may be
/// thousands and writers should not wait for them.
pub fn publish(mut batch: Box<AppliedBatch>) -> Vec<Effect> {
    let (group, applied) = (batch.group, batch.index);
    let mut effects = vec![
        Effect::View { group, applied, view: batch.view.clone() },
        Effect::Pressure(batch.pressure),
        Effect::Tokens { group, applied, changes: std::mem::take(&mut batch.tokens) },
        Effect::Events {
            group,
            events: Events {
                events: std::mem::take(&mut batch.events),
                revision: batch.revision,
                has_prev_kv: batch.has_prev_kv,
                has_leapt: batch.has_leapt,
            },
        },
    ];
    answer(&mut batch.results, &mut effects);
    effects.extend([Effect::Core(Action::Applied { batch }), Effect::Wake(group)]);
    effects
}

/// Responds to the clients of applied entries directly, because the core's thread may be blocked on
/// the disk. Skips internal requests and outcomes that the core must act on first; the core answers
/// those. The core is notified of all entries.
pub(super) fn answer(entries: &mut [AppliedEntry], effects: &mut Vec<Effect>) {
    for entry in entries.iter_mut().filter(|entry| entry.id.seq < INTERNAL_SEQ) {
        let is_settled = matches!(entry.result, Ok(Outcome::Reply(_)) | Err(_));
        if is_settled {
            let result = std::mem::replace(&mut entry.result, Ok(Outcome::Answered));
            let late = std::mem::take(&mut entry.late);
            let answer = result.map(|outcome| {
                let Outcome::Reply(reply) = outcome else {
                    unreachable!("other outcomes are left to the core")
                };
                let &mut AppliedEntry { revision, index, term, .. } = entry;
                Answer::Applied { reply, late, revision, index, term }
            });
            effects.push(Effect::Answer { token: Token(entry.id.seq), answer });
        }
    }
}
