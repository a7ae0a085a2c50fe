//! What the simulated world needs from the application that it runs: clients, and checks of their
//! responses and of the replicas.
//!
//! `machine` implements this for a `Simulation`, `cluster` for scripted tests, and the etcd server's
//! simulator for that server. Faults and invariants that concern only the engine need no hook.

use crate::faults::Act;
use crate::job::Outcome;
use crate::kit::difference::brief;
use crate::kit::raft::{Checked, Violation};
use crate::kit::tape::Decision;
use crate::kit::trace::{CallRequest, CallResult, Describer};
use crate::timed::Demand;
use crate::world::client::{CallId, ClientState, Open};
use crate::world::{Checkers, Slot, World};
use bytes::Bytes;
use quorate_engine::apply::AppliedBatch;
use quorate_engine::boot::BootConfig;
use quorate_engine::codec::command_batch;
use quorate_engine::core::action::RequestResult;
use quorate_engine::core::effect::Effect;
use quorate_engine::extension::{ApplyHooks as _, ConfigOf, EffectOf};
use quorate_engine::io::MemDisk;
use quorate_engine::types::{Entry, EntryKind, GroupId, Payload};
use quorate_engine::{Error, StateMachine, StorageError};
use quorate_raft::Status;
use quorate_raft::types::prng::Prng;
use std::fmt::Debug;
use std::ops::DerefMut;
use std::sync::Arc;

/// What a call needs from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// One member can answer it alone.
    Local,
    Read,
    Write,
}

/// How a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Done,
    /// It failed, with an error that shows that the group works.
    Denied,
    Failed,
}

/// A call that a check makes through the first client.
#[derive(Clone, Copy, Debug)]
pub enum Probe {
    /// A write that adds data. The label names the check.
    Write(&'static str),
    /// A write that adds no data, if the application has one.
    Free,
    Read,
    /// A linearizable read that would reveal any lost write.
    ReadAll,
}

/// The points of a run at which an application can add steps, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    BeforeStart,
    Started,
    /// A timed run checks what is overdue, several times per tick.
    TimeChecked,
    /// One member was forced to form a new cluster.
    NewCluster,
    /// The faults are healed, the clients have stopped, and all members have caught up.
    Healed,
    DisksFull,
    SpaceFreed,
    /// All members have caught up again.
    Settled,
    /// The replicas were compared with the model.
    Compared,
    /// The same, after a power failure on all members.
    AfterPowerLoss,
    End,
}

/// In the hooks, `m` is the index of a member and `c` that of a client.
#[expect(unused_variables, reason = "the default hooks ignore their arguments")]
pub trait Application: Sized {
    type Machine: StateMachine;
    type Client: DerefMut<Target = ClientState<Self::Call>>;
    type Call: Debug;
    type Answer: Debug;
    type Event;

    const DESCRIBER: Describer = Describer {
        proposal: |data| match decode::<Self>(data) {
            Some((_, Payload::Machine(command))) => Self::describe_command(&command),
            Some((_, Payload::Cluster(command))) => brief(&command),
            None => format!("{} bytes", data.len()),
        },
        extension: |data| format!("{} bytes", data.len()),
    };
    /// Whether each command changes only a few pages, so that the limits on memory must hold.
    const HAS_SMALL_WRITES: bool = false;
    /// Whether a timed run fails if the engine does not mask a slow member. An application can do
    /// nothing about that.
    const IS_MASKING_CHECKED: bool = false;
    /// Whether the state machine of a named group can fail or hang, and so be quarantined without damage.
    const MAY_FAIL: bool = false;

    // Clients.

    /// Returns how long the client waits before its next call.
    fn pause_us(world: &mut World<Self>, c: usize, now_us: u64) -> u64 {
        world.clients[c].think_us(&world.plan)
    }
    /// Draws a call to one of `groups`. A replay names the group of the recorded call.
    fn next_call(
        world: &mut World<Self>,
        c: usize,
        groups: &[GroupId],
        replayed: Option<GroupId>,
    ) -> (GroupId, Self::Call);
    fn probe(world: &mut World<Self>, group: GroupId, probe: Probe) -> Self::Call;
    fn failure(error: Error) -> Self::Answer;
    fn describe_call(call: &Self::Call) -> CallRequest;
    fn describe_answer(answer: &Self::Answer) -> CallResult;
    fn kind(call: &Self::Call) -> CallKind {
        CallKind::Write
    }
    fn ending(answer: &Self::Answer) -> Ending {
        Ending::Done
    }
    /// Returns what a timed run allows the call, which has got `answer` or none. A call without
    /// demands is not checked.
    fn demands(
        world: &World<Self>,
        call: &Self::Call,
        answer: Option<&Self::Answer>,
    ) -> Vec<Demand> {
        vec![match Self::kind(call) {
            CallKind::Local => Demand::Local,
            CallKind::Read => Demand::Read,
            CallKind::Write => Demand::Write,
        }]
    }
    /// Returns whether the answer says that the cluster could not serve the call.
    fn is_unserved(answer: &Self::Answer) -> bool {
        Self::ending(answer) == Ending::Failed
    }
    /// Records a call that is being sent. Returns the kind of service that a healthy cluster owes it.
    fn begin_call(
        world: &mut World<Self>,
        c: usize,
        id: CallId,
        group: GroupId,
        call: &Self::Call,
    ) -> CallKind {
        Self::kind(call)
    }
    /// Serves a call on a member, usually by passing it to the core with `id` as its token.
    fn on_request(
        world: &mut World<Self>,
        m: usize,
        id: CallId,
        group: GroupId,
        call: &Arc<Self::Call>,
    ) -> Checked {
        Ok(())
    }
    /// Handles the core's answer to any request. `World::answer` sends a response to the client.
    fn on_answer(
        world: &mut World<Self>,
        m: usize,
        id: CallId,
        result: RequestResult<Self::Machine>,
    ) -> Checked;
    fn on_reply(
        world: &mut World<Self>,
        c: usize,
        id: CallId,
        open: &Open<Self::Call>,
        answer: Self::Answer,
    ) -> Checked {
        Ok(())
    }
    fn on_abandon(world: &mut World<Self>, c: usize, id: CallId, open: &Open<Self::Call>) {}

    // Members.

    /// Returns the settings with which a check opens a data directory outside the cluster.
    fn extension(&self) -> ConfigOf<Self::Machine> {
        Default::default()
    }
    fn configure(&self, m: usize, config: &mut BootConfig<Self::Machine>) {}
    fn on_start(world: &mut World<Self>, m: usize) {}
    fn on_stop(world: &mut World<Self>, m: usize) {}
    /// Returns whether the member was right to stop with `error`, and can now be started again.
    fn expects_stop(world: &mut World<Self>, m: usize, error: &StorageError) -> bool {
        false
    }
    fn needs_upkeep(&self) -> bool {
        true
    }
    fn upkeep(world: &mut World<Self>, m: usize) -> Checked {
        Ok(())
    }
    fn on_event(world: &mut World<Self>, event: Self::Event) -> Checked {
        Ok(())
    }
    /// Sees each effect first, and returns it unless the world is to ignore it.
    fn on_effect(
        world: &mut World<Self>,
        m: usize,
        effect: Effect<Self::Machine>,
    ) -> Result<Option<Effect<Self::Machine>>, Violation> {
        Ok(Some(effect))
    }
    /// Returns whether clients can see the effect, which makes it a crash point.
    fn is_publication(effect: &EffectOf<Self::Machine>) -> bool {
        false
    }
    /// Returns the group that a peer message of the application concerns.
    fn group_of_message(message: &Bytes) -> Option<GroupId> {
        None
    }
    fn before_apply(&mut self, m: usize, group: GroupId, machine: &mut Self::Machine) {}
    /// Injects a fault that only this application has.
    fn inject(world: &mut World<Self>, act: Act) -> Checked {
        Ok(())
    }

    /// Returns a call of a burst, which should conflict with the burst's other calls.
    fn racing_call(
        world: &mut World<Self>,
        c: usize,
        group: GroupId,
        kind: CallKind,
        rng: Prng,
    ) -> Self::Call {
        Self::probe(
            world,
            group,
            if kind == CallKind::Write { Probe::Write("service") } else { Probe::Read },
        )
    }

    // Checks.

    /// Called when the files of several members were damaged. `intact` is an earlier copy of one's disk.
    fn on_damage(world: &mut World<Self>, m: usize, intact: &MemDisk) -> Checked {
        Ok(())
    }
    /// Announces a group that was created during the run.
    fn add_group(&mut self, group: GroupId) -> Checked {
        Ok(())
    }
    /// Announces each committed entry once, before any replica applies it.
    fn on_commit(world: &mut World<Self>, group: GroupId, entry: &Entry) -> Checked;
    /// `took_steps` says whether the batch ends a command that was applied in several steps.
    fn on_applied(
        world: &mut World<Self>,
        m: usize,
        batch: &AppliedBatch<Self::Machine>,
        took_steps: bool,
    ) -> Checked {
        Ok(())
    }
    fn check_leader(
        &mut self,
        checkers: &Checkers,
        now_us: u64,
        slot: &Slot<Self>,
        group: GroupId,
        status: &Status,
    ) -> Checked {
        Ok(())
    }
    /// Compares all of a replica that has caught up with the model.
    fn compare_replica(world: &mut World<Self>, m: usize, group: GroupId) -> Checked {
        Ok(())
    }
    fn at(world: &mut World<Self>, stage: Stage) -> Checked {
        Ok(())
    }
    /// Returns whether the first client may change any data of the root group now.
    fn accepts_probes(&self) -> bool {
        true
    }
    /// Returns the number of timers that keep an idle group busy, and a measure of their remaining time.
    fn timers_left(&self, group: GroupId) -> (usize, i64) {
        (0, 0)
    }
    /// Returns the number of records that remain once the group's compaction has finished.
    fn records_kept(&self, group: GroupId) -> u64 {
        0
    }

    // Reports.

    fn describe_command(command: &CommandOf<Self>) -> String {
        brief(command)
    }
    /// Returns the lines of a tape that hold the plan.
    fn plan_fields(&self) -> Vec<Decision> {
        Vec::new()
    }
    /// Returns the number of lanes that the timeline needs besides those of members and clients.
    fn observers(&self) -> usize {
        0
    }
    /// Describes the newest committed entry, and returns the number by which clients know the new state.
    fn describe_commit(&self, group: GroupId, entry: &Entry) -> (String, i64) {
        (Self::DESCRIBER.entry(entry), entry.index.0 as i64)
    }
    fn finish(&self, outcome: &mut Outcome) {}
}

type CommandOf<A> = <<A as Application>::Machine as StateMachine>::Command;

/// Decodes a proposal into the token of its request and its command.
pub fn decode<A: Application>(data: &Bytes) -> Option<(CallId, Payload<CommandOf<A>>)> {
    let proposal = <A::Machine as StateMachine>::Extension::decode(data).ok()?;
    Some((proposal.id.seq, proposal.payload))
}

/// Decodes the proposals of a log entry.
pub fn decode_entry<A: Application>(entry: &Entry) -> Vec<(CallId, Payload<CommandOf<A>>)> {
    let proposals =
        command_batch::proposals(&entry.data).filter(|_| entry.kind == EntryKind::Command);
    proposals.filter_map(|data| decode::<A>(&data)).collect()
}
