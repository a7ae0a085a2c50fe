//! The hooks through which an application extends the runtime.

use super::readiness::CatchingUp;
use super::shared::Shared;
use super::slots::GroupSlot;
use crate::StateMachine;
use crate::apply::snapshots::InstallStep;
use crate::apply::{AppliedBatch, Applier};
use crate::cluster::state::ClusterState;
use crate::effects::events::Event;
use crate::extension::EffectOf;
use crate::io::{Mono, TaskHandle};
use crate::multiraft::output::ApplyJob;
use crate::multiraft::wire::NodeMessage;
use crate::repair::RepairEvent;
use crate::transport::Roster;
use crate::types::{GroupId, GroupInfo, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// Something that the runtime has done or measured, for logs and metrics.
#[derive(Debug)]
#[non_exhaustive]
pub enum Observation<'a, M: StateMachine> {
    /// The core or a worker has reported an event.
    Event(Event),
    /// The cluster's membership or its list of groups has changed.
    ClusterChanged(&'a Arc<ClusterState>),
    /// The core has ticked. The value is the number of groups that are not quiesced.
    Ticked(usize),
    /// This member leads the root group, and its Raft tick ran late, which delays its heartbeats.
    /// The values are the configured tick interval and the actual time since the last tick.
    HeartbeatLate(Duration, Duration),
    /// A WAL batch was written: the time taken, and its size in bytes.
    WalWritten(Duration, u64),
    /// The WAL was synced. The value is how long the sync took.
    WalSynced(Duration),
    /// A batch of entries was applied, and is about to become visible to readers. The `Duration` is
    /// how long applying it took.
    Applied(&'a AppliedBatch<M>, Duration),
    /// A batch of entries was applied and made visible to readers. The `Duration` is how long both
    /// steps took.
    Published(&'a ApplyJob, Duration),
    /// The time at which the oldest entry that is not yet checkpointed was applied, or `None` if
    /// there is no such entry.
    StoreBehindSince(Option<Mono>),
    /// One chunk of a checkpoint was written and synced. The value is how long that took.
    CheckpointChunk(Duration),
    /// A step of installing a snapshot is about to run.
    Installing(&'a InstallStep),
    /// This member is answering the given peer's request for a chunk of a Raft snapshot. The
    /// message holds the chunk, or says that the snapshot is no longer available.
    ChunkSent(NodeId, &'a NodeMessage),
    /// Some replicas have yet to catch up. This repeats every few seconds until they have.
    CatchingUp {
        /// The number of replicas that are still catching up.
        count: usize,
        /// The group names of the first few replicas that are still catching up.
        names: &'a [String],
        /// The details for the first group in `names`: why it has to catch up, and whether it has a
        /// leader.
        first: &'a CatchingUp,
    },
    /// A majority of the peers have rejected this member, because they have another data directory
    /// registered for its ID. The member is about to stop. The value is the peer whose rejection
    /// completed the majority.
    DirectoryRefused(NodeId),
    /// The step that `Frontend::inspect` has announced has ended, with or without a batch.
    ApplyEnded(GroupId),
    /// The leader or the placement of this group, or else of any group, may have changed.
    GroupChanged(Option<GroupId>),
    /// A store of the application's own was synced, which took this long.
    StoreSynced(GroupId, Duration),
    /// An idle group was evicted from memory.
    Evicted,
    /// The connection to this peer was lost.
    PeerDown(NodeId),
    /// This peer is no longer a member.
    PeerRemoved(NodeId),
    /// A ping was answered: the peer, the round-trip time, and the difference between the clocks.
    RoundTrip(NodeId, Duration, Duration),
}

/// The hooks and state that an application adds to a running member. The implementing value is
/// stored in [`Shared::frontend`].
#[expect(unused_variables, reason = "the default hooks ignore their arguments")]
pub trait Frontend: Sized + Send + Sync + 'static {
    /// The state machine of every group.
    type Machine: StateMachine;
    /// The frontend's state for a group that is in memory.
    type Slot: Send + Sync;
    /// What the frontend remembers of an evicted group.
    type Summary: Clone + Send + Sync;

    /// Creates the frontend's state for a group that is new or is being loaded after an eviction.
    /// In the latter case, `summary` is what `summarize` returned.
    fn open_slot(
        shared: &Shared<Self>,
        group: GroupId,
        view: &ViewOf<Self>,
        summary: Option<&Self::Summary>,
    ) -> Self::Slot;

    /// Returns the part of a group's frontend state that must be kept while the group is evicted
    /// from memory.
    fn summarize(slot: &GroupSlot<Self>) -> Self::Summary;

    /// Returns whether clients at the peer port need credentials to change the membership, or `None`
    /// if that port serves no clients.
    fn authenticates_clients(shared: &Shared<Self>) -> Option<bool> {
        None
    }

    /// Returns whether the cluster was restored from a backup, and may have its predecessor's IDs.
    fn was_restored(shared: &Shared<Self>) -> bool {
        false
    }

    /// Returns whether this member started empty, but the initial member that sent `roster` was
    /// restored from a backup. It is asked only while the cluster has its initial members.
    fn missed_restore(shared: &Shared<Self>, roster: &Roster) -> bool {
        false
    }

    /// Returns a command that must be applied before this member serves a group that has caught up.
    /// The runtime proposes it, and asks again, until there is none.
    fn command_before_serving(
        shared: &Shared<Self>,
        group: GroupId,
    ) -> Option<<Self::Machine as StateMachine>::Command> {
        None
    }

    /// Runs when this member has applied the command of `command_before_serving`.
    fn on_command_before_serving(shared: &Shared<Self>, group: GroupId) {}

    /// Returns text to append to the event's log message, such as the command that remedies it.
    fn advice(event: &RepairEvent) -> &'static str {
        ""
    }

    /// Logs or counts something that the runtime has done.
    fn observe(shared: &Shared<Self>, observation: Observation<'_, Self::Machine>);

    /// Returns whether an idle group that no client holds may be evicted.
    fn may_evict(slot: &Self::Slot, now: Mono) -> bool {
        true
    }

    /// Returns whether this member has shown its clients a newer state of the group than its own replica
    /// has, by passing on another member's answers. The member would forget that in an eviction or a
    /// restart, so the group then stays in memory, and must catch up after a restart.
    fn is_behind_its_clients(slot: &GroupSlot<Self>) -> bool {
        false
    }

    /// Runs just before readers can see `view`.
    fn on_view(slot: &Self::Slot, view: &ViewOf<Self>) {}

    /// Runs when a non-root group is opened, and when its settings change.
    fn on_settings(slot: &Self::Slot, settings: &GroupInfo) {}

    /// Wakes the group's waiting clients, because this member has started or stopped serving the
    /// group, or is shutting down.
    fn interrupt(slot: &Self::Slot) {}

    /// Frees the memory and store pages that `view` holds. Called when the view's group has left
    /// this member. The runtime cannot simply drop the view, because clients may still hold the
    /// [`GroupSlot`] that owns it.
    fn release_view(view: &mut ViewOf<Self>) {}

    /// Runs on the apply worker before it applies a job of the group.
    fn before_apply(shared: &Shared<Self>, applier: &mut Applier<Self::Machine>, group: GroupId) {}

    /// Returns whether the job is so little work that the core's thread may apply it.
    fn is_quick(shared: &Shared<Self>, job: &ApplyJob) -> bool {
        false
    }

    /// Inspects committed entries just before they are applied.
    fn inspect(shared: &Shared<Self>, job: &ApplyJob) {}

    /// Executes an effect of the state machine's extension.
    fn execute(shared: &Shared<Self>, effect: EffectOf<Self::Machine>) {}

    /// Runs after a batch of the group's applied entries became visible to readers, and the clients
    /// that proposed them were answered.
    fn after_publish(shared: &Shared<Self>, group: GroupId) {}

    /// Spawns the frontend's own tasks. The member's shutdown waits for them to exit.
    fn spawn_tasks(shared: &Arc<Shared<Self>>) -> Vec<TaskHandle> {
        Vec::new()
    }
}

/// The view type of a frontend's state machine.
pub type ViewOf<F> = <<F as Frontend>::Machine as StateMachine>::View;
