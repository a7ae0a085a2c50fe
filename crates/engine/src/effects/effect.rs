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

use super::action::{
    Action, AnswerOf, INTERNAL_SEQ, NotAdmitted, RequestResult, StopReason, Token,
};
use super::events::Event;
use super::jobs::{ApplyWorkerJob, StoreJob, WalJob};
use crate::StateMachine;
use crate::apply::{AppliedBatch, AppliedEntry, Outcome, Pressure};
use crate::cluster::state::ClusterState;
use crate::extension::{ApplyHooks, EffectOf};
use crate::multiraft::output::{SoftState, Stepped};
use crate::multiraft::wire::NodeMessage;
use crate::repair::{RepairEvent, WalRepairJob};
use crate::types::{GroupId, LogIndex, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An output of the core or of a worker, for the driver to execute.
#[derive(Debug)]
pub enum Effect<M: StateMachine> {
    /// Pass an action to the core.
    Core(Action<M>),
    /// Queue a job for the WAL worker.
    Log(WalJob),
    /// Queue a job for the apply worker.
    State(ApplyWorkerJob),
    /// Queue a job for the store worker.
    Store(StoreJob),

    /// Publishes this member's Raft roles and commit indexes to the frontend.
    ///
    /// This effect must run before the iteration's messages are sent. A member that is the only
    /// voter serves reads without a read-index round. When a second voter is added, this effect
    /// turns that shortcut off, which must happen before the new voter learns that it was added.
    Roles {
        /// The changes of leader, role or term.
        roles: Vec<SoftState>,
        /// The groups whose `Stepped` has changed in this iteration, and those that this member
        /// leads alone if they were stepped.
        stepped: BTreeMap<GroupId, Stepped>,
    },
    /// Send a message to a peer.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message to send.
        message: NodeMessage,
    },
    /// Like `Send`, but for snapshot chunks, which are not latency-sensitive.
    SendChunk {
        /// The recipient.
        to: NodeId,
        /// The message to send.
        message: NodeMessage,
    },
    /// Respond to a request.
    Answer {
        /// The request that is answered.
        token: Token,
        /// The response or error.
        answer: RequestResult<M>,
    },
    /// The membership or the catalogue has changed. The driver must update its peer connections to
    /// match the membership.
    Root(Arc<ClusterState>),
    /// A peer's message was rejected. The driver closes the connection, and the next handshake
    /// gives the peer the reason.
    Refuse(NodeId, NotAdmitted),

    /// A batch of entries was applied. The driver passes it to `publish`, and executes the effects
    /// that this returns.
    Publish(Box<AppliedBatch<M>>),
    /// Replaces the view (read-only snapshot) from which a group's clients read. Dropping the
    /// outdated view lets its pages be reused.
    View {
        /// The group that the view shows.
        group: GroupId,
        /// The index of the last entry that the view includes.
        applied: LogIndex,
        /// The new view.
        view: M::View,
    },
    /// Publishes the store's disk and memory usage to the frontend.
    Pressure(Pressure),
    /// An effect of the state machine's extension, for the frontend.
    Extension(EffectOf<M>),
    /// All other effects of the group's applied batch have run. The frontend may now wake clients
    /// that wait for the group's changes, such as watchers.
    Wake(GroupId),

    /// An event for logs and metrics only.
    Report(Event),
    /// The member must stop.
    Stop(StopReason),
}

impl<M: StateMachine> Effect<M> {
    /// Returns the effect's rank in the execution order of one iteration; lower ranks run first,
    /// and equal ranks keep their order. WAL jobs run late, so that messages and responses do not
    /// wait for the disk.
    pub(crate) fn sort_key(&self) -> u8 {
        match self {
            Effect::Roles { .. } => 0,
            Effect::Send { .. } => 1,
            Effect::State(ApplyWorkerJob::Apply(_) | ApplyWorkerJob::FollowWal(_)) => 2,
            // Publish the new membership before the responses, so that a client that changed it
            // sees its change.
            Effect::Root(_) => 3,
            // It explains the errors of the requests that it ends.
            Effect::Report(Event::Repair(RepairEvent::ReplicaFailed(..))) => 3,
            Effect::Answer { .. } => 4,
            // Discard before writing, because a WAL batch of the same iteration may append new
            // entries at the discarded indexes.
            Effect::Log(WalJob::Repair(WalRepairJob::Discard(..))) => 5,
            Effect::Log(WalJob::Write(_)) => 6,
            Effect::Log(_) => 7,
            Effect::Stop(_) => 8,
            _ => 5,
        }
    }
}

/// Returns the effects of an applied batch, in this order: the new read-only view for readers, the
/// extension's effects, and the answers to clients. A client that has its answer can therefore read
/// its own write.
///
/// `Effect::Wake` comes last, because waking thousands of watchers is slow and must not delay the
/// answers.
pub fn publish<M: StateMachine>(batch: Box<AppliedBatch<M>>) -> Vec<Effect<M>> {
    let mut effects = Vec::new();
    publish_into(batch, &mut effects);
    effects
}

/// Like `publish`, with a list that the caller reuses.
pub fn publish_into<M: StateMachine>(
    mut batch: Box<AppliedBatch<M>>,
    effects: &mut Vec<Effect<M>>,
) {
    let (group, applied) = (batch.group, batch.view_index);
    effects.reserve(5 + batch.results.len());

    effects.push(Effect::View { group, applied, view: batch.view.clone() });
    effects.push(Effect::Pressure(batch.pressure));
    M::Extension::publish(&mut batch, effects);
    answer(&mut batch.results, effects);
    effects.push(Effect::Core(Action::Applied { batch }));
    effects.push(Effect::Wake(group));
}

/// Adds an answer to `effects` for each of the applied `entries` that a client is waiting for. The
/// apply worker answers clients itself, so that they do not wait for the core's next iteration.
///
/// Two kinds of entry are left for the core to answer: its own internal requests, and those whose
/// outcome it must act on first. Answered entries stay in `entries`, marked `Outcome::Answered`, so
/// that the core can forget their requests.
pub(crate) fn answer<M: StateMachine>(
    entries: &mut [AppliedEntry<M>],
    effects: &mut Vec<Effect<M>>,
) {
    for entry in entries.iter_mut().filter(|entry| entry.id.seq < INTERNAL_SEQ) {
        let is_settled = matches!(entry.result, Ok(Outcome::Reply(_)) | Err(_));
        if is_settled {
            let result = std::mem::replace(&mut entry.result, Ok(Outcome::Answered));

            let answer = result.map(|outcome| {
                let Outcome::Reply(response) = outcome else {
                    unreachable!("other outcomes are left to the core")
                };
                AnswerOf::Applied { response, index: entry.index, term: entry.term }
            });
            effects.push(Effect::Answer { token: Token(entry.id.seq), answer });
        }
    }
}
