//! What one part of a member wants of another, or of the world outside. The parts (the core and the
//! lanes) reach each other in no other way.
//!
//! ```text
//!  core ──► log      write and sync, read          log ──► core     persisted, entries
//!       ──► state    apply, pin, defragment        state ► core     applied, saved, room
//!       ──► store    serve and take in states            ► store    checkpoints, pinned states
//!       ──► outside  messages, answers             store ► state    checkpoint done, state fetched
//! ```
//!
//! Effects are acted on in the order in which they are given. That order is decided here, once, for
//! whoever drives a member: threads in production, events in the simulator.

use super::action::{Action, Answer, Difference, NotAdmitted, StopReason, Token};
use super::compactor::Progress;
use super::full_disk::DiskReport;
use super::lanes::log::LogJob;
use super::lanes::state::{Compacted, StateJob};
use super::lanes::store::StoreJob;
use super::news::News;
use super::requests::INSIDE_SEQ;
use crate::btree::Sizes;
use crate::multiraft::apply::{AppliedBatch, AppliedEntry, Outcome, Pressure};
use crate::multiraft::checkpoint::Causes;
use crate::multiraft::defragment::Defragmented;
use crate::multiraft::root::RootState;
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

#[derive(Debug)]
pub enum Effect {
    Core(Action),
    Log(LogJob),
    State(StateJob),
    Store(StoreJob),

    /// Who leads what, as of this turn, and how far logs are committed: known here before anything
    /// leaves. A round that is no longer needed must not be skipped once a second voter has heard of
    /// its membership.
    Roles {
        roles: Vec<SoftState>,
        /// Groups to which anything has happened.
        stepped: BTreeMap<GroupId, Stepped>,
    },
    Send {
        to: NodeId,
        message: NodeMessage,
    },
    /// The same for a piece of a state, which may take its time.
    SendPiece {
        to: NodeId,
        message: NodeMessage,
    },
    Answer {
        token: Token,
        answer: Result<Answer, ApiError>,
    },
    /// The membership has changed: streams should be looked at again.
    Root(Arc<RootState>),
    /// A peer's frames were refused: tell it and close the stream.
    Refuse(NodeId, NotAdmitted),

    /// Something was applied: `publish` says what comes of it.
    Publish(Box<AppliedBatch>),
    /// What readers see from now on. An older view holds on to pages that are free otherwise.
    View {
        group: GroupId,
        applied: LogIndex,
        view: KeyspaceView,
    },
    /// How full things are.
    Pressure(Pressure),
    Tokens {
        group: GroupId,
        applied: LogIndex,
        changes: Vec<TokenChange>,
    },
    /// For watchers. Nobody is woken for it yet.
    Events {
        group: GroupId,
        events: Events,
    },
    /// Watchers of the group have something to take.
    Wake(GroupId),

    /// For people: nothing is done about it.
    Tell(Told),
    /// The member cannot or need not go on.
    Stop(StopReason),
}

/// What has happened to the keys of a group.
#[derive(Debug, Default)]
pub struct Events {
    /// Per revision, ascending.
    pub events: Vec<(i64, Vec<Event>)>,
    /// The newest revision.
    pub revision: i64,
    pub has_prev_kv: bool,
    /// The state has been replaced or loaded: the events do not say all that has happened.
    pub has_leapt: bool,
}

#[derive(Debug)]
pub enum Told {
    Note(GroupId, raft::Note),
    Difference(GroupId, Difference),
    News(News),
    /// A compaction that this member does by itself.
    Compacts(GroupId, Progress),
    /// NOSPACE is about to be taken back: there is room again.
    Room(GroupId),
    /// The free space of the disks, or what the member does about it, has changed.
    Disk(DiskReport),
    /// A snapshot that was being fetched does not fit on the disk. It is tried again later.
    SnapshotTooLarge(GroupId),
    /// A state is pinned for a follower.
    Offered {
        group: GroupId,
        to: NodeId,
        meta: SnapshotMeta,
    },
    /// A fetched state has taken the place of the old one.
    Installed {
        group: GroupId,
        meta: SnapshotMeta,
    },
    /// A checkpoint is durable, and has written so much.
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
    /// Where it stands among the effects of one turn of the core: those of one place stay as they came.
    /// Nothing is behind a disk that need not wait for it.
    pub(super) fn place(&self) -> u8 {
        match self {
            Effect::Roles { .. } => 0,
            Effect::Send { .. } => 1,
            Effect::State(StateJob::Apply(_)) => 2,
            // Before the answers: who has changed the membership finds it changed.
            Effect::Root(_) => 3,
            Effect::Answer { .. } => 4,
            Effect::Log(LogJob::Write(_)) => 6,
            Effect::Log(_) => 7,
            Effect::Stop(_) => 8,
            _ => 5,
        }
    }
}

/// What comes of an applied batch: first the state, then the events, then the answers. Who has the
/// answer to a put and then begins to watch "from now on" is not told of that put any more. Watchers are
/// woken last: there may be thousands, and whoever writes can go on meanwhile.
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

/// Answers the clients of applied entries, save those whom the core answers: because it has to act on
/// the outcome first, or because the request is its own. The core hears of all, but its thread may be
/// waiting for the disk by now.
pub(super) fn answer(entries: &mut [AppliedEntry], effects: &mut Vec<Effect>) {
    for entry in entries.iter_mut().filter(|entry| entry.id.seq < INSIDE_SEQ) {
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
