//! Runs one group's committed commands on state machines outside the cluster, to learn what every
//! replica must reply and contain.
//!
//! Two state machines apply every command. The *reference* is never saved, and the *twin* is saved
//! and reopened after every entry. Until a new application version is activated, a third runs the
//! previous binary, and is handed to the current one and back after every entry.

mod diagnosis;

use super::binaries::Previous;
use super::instance::{Instance, Place, Snapshot, failed};
use crate::command::{describe, shown};
use crate::kit::difference::{brief, contrast, differing_paths, path_text};
use crate::kit::invariants::{Checked, Violation};
use crate::machine::spec::Spec;
use crate::value::Value;
use crate::{broken, ensure};
use quorate_engine::extension::ApplyHooks;
use quorate_engine::managed::outbox::{Message, Position};
use quorate_engine::managed::{AnyView, Command, Operation, Reply, Services};
use quorate_engine::types::LogIndex;
use quorate_engine::{ApplyContext, Bytes, GroupId, NodeId, SessionId, StateMachine};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Number of earlier commands that a report shows for the part of the state that is wrong.
const SHOWN_COMMANDS_MAX: usize = 5;

/// A store of the application's own is restored from a snapshot after every this many commands.
const SNAPSHOT_INTERVAL: usize = 8;

/// A committed command, with the reply and the resulting state that every replica must have.
struct Step {
    at: ApplyContext,
    token: u64,
    /// Only between entries is a state ever saved.
    ends_entry: bool,
    command: Command,
    reply: Value,
    state: Value,
    /// Whether the state machine has applied the application's command.
    is_applied: bool,
}

/// The expected replies and states of one group. They come from applying the group's committed
/// commands to state machines outside the cluster.
pub struct Reference<'a> {
    spec: &'a Spec,
    group: GroupId,
    place: Place<'a>,
    machine: Instance<'a>,
    /// `None` only while it is being reopened.
    twin: Option<Instance<'a>>,
    previous: Option<Instance<'a>>,
    /// A snapshot of `machine`, which is read after the next command.
    snapshot: Option<Snapshot>,
    /// The highest sequence number that each session has applied.
    sequences: BTreeMap<SessionId, u64>,
    closed: BTreeSet<SessionId>,
    /// The members whose replicas have been compared.
    pub members: BTreeSet<NodeId>,
    /// The position of the last message that `take_sent` has returned.
    last_sent: Position,
    initial: Value,
    steps: Vec<Step>,
}

impl<'a> Reference<'a> {
    pub fn new(spec: &'a Spec, place: Place<'a>) -> Result<Self, Violation> {
        let (machine, twin) = (Instance::new(&place, None)?, Some(Instance::new(&place, None)?));
        let previous = spec.previous.as_ref().map(|it| Instance::new(&place, Some(it)));
        Ok(Reference {
            spec,
            group: place.group,
            initial: spec.observe(&machine.machine.view()),
            place,
            machine,
            twin,
            previous: previous.transpose()?,
            snapshot: None,
            sequences: BTreeMap::new(),
            closed: BTreeSet::new(),
            members: BTreeSet::new(),
            last_sent: Position::default(),
            steps: Vec::new(),
        })
    }

    pub fn version(&self) -> u32 {
        self.machine.machine.view().version()
    }

    pub fn time_ms(&self) -> u64 {
        self.machine.machine.view().time_ms()
    }

    pub fn due_ms(&self) -> Option<u64> {
        self.machine.machine.due_ms()
    }

    /// Returns the encoded commands that the state machine has applied at these indexes.
    pub fn applied_commands(&self, indexes: RangeInclusive<LogIndex>) -> Vec<(LogIndex, Bytes)> {
        let steps = self.steps.iter().filter(|it| it.is_applied && indexes.contains(&it.at.index));
        steps
            .filter_map(|step| Some((step.at.index, step.command.operation.command()?.clone())))
            .collect()
    }

    fn observe(&self, instance: &Instance<'a>) -> Value {
        self.spec.observe(&instance.machine.view())
    }

    /// Returns the expected state once the entry at `index` has been applied.
    fn state_at(&self, index: LogIndex) -> &Value {
        let applied = self.steps.partition_point(|step| step.at.index <= index);
        self.steps[..applied].last().map_or(&self.initial, |step| &step.state)
    }

    /// Shows how two states differ, and the last commands up to `index` that changed the first part
    /// in which they do.
    fn contrast_states(&self, index: LogIndex, a: (&str, &Value), b: (&str, &Value)) -> String {
        let mut text = contrast((a.0, a.1), (b.0, b.1));
        let Some(part) = differing_paths(a.1, b.1).into_iter().next() else { return text };
        let changes_part = |step: &&Step| {
            let changed = differing_paths(self.state_at(step.at.index.prev()), &step.state);
            changed.iter().any(|it| it.starts_with(&part) || part.starts_with(it))
        };
        let earlier = self.steps.iter().rev().skip_while(|step| step.at.index > index);
        let steps: Vec<_> = earlier.filter(changes_part).take(SHOWN_COMMANDS_MAX).collect();
        if !steps.is_empty() {
            let name = if part.is_empty() { "the state".to_owned() } else { path_text(&part) };
            text += &format!("\n  The last commands that changed {name}:");
        }
        for step in steps.iter().rev() {
            text += &format!("\n    index {}: {}", step.at.index, describe(&step.command));
        }
        text
    }

    /// Applies the next committed command. Returns the states before and after its operation.
    pub fn commit(
        &mut self,
        token: u64,
        command: Command,
        at: ApplyContext,
        ends_entry: bool,
    ) -> Result<(Value, Value), Violation> {
        let before = self.apply_stamp(&command, at)?;
        let reply = self.machine.run(&command, at)?;
        let state = self.observe(&self.machine);
        let has_reply = matches!(reply.get::<Reply<Value>>(), Reply::Applied(_));
        let is_applied = match command.operation {
            Operation::ApplyOnce { id, sequence, .. } => {
                ensure!(
                    !has_reply || !self.closed.contains(&id),
                    "session-reply",
                    "group {}: session {id} replies at index {}, after it was closed",
                    self.group,
                    at.index
                );
                has_reply && self.sequences.insert(id, sequence) < Some(sequence)
            }
            Operation::CloseSession { id } => {
                self.closed.insert(id);
                false
            }
            _ => has_reply,
        };
        self.steps.push(Step {
            at,
            token,
            ends_entry,
            command,
            reply,
            state: state.clone(),
            is_applied,
        });
        self.follow_with_twin()?;
        self.follow_with_previous()?;
        self.check_snapshot()?;
        self.check_invariants(at.index, &shown(&self.last().command), &before, &state)?;
        Ok((before, state))
    }

    pub fn state(&self) -> &Value {
        self.steps.last().map_or(&self.initial, |step| &step.state)
    }

    /// Returns what the commands since the last call have sent. No receipt names a stream of the reference,
    /// so its outbox keeps everything.
    pub fn take_sent(&mut self) -> Result<Vec<(String, Message)>, Violation> {
        let new = |instance: &Instance<'a>| {
            let mut all = instance.machine.messages().map_err(|error| failed("outbox", &error))?;
            all.retain(|(_, message)| message.position > self.last_sent);
            Ok::<_, Violation>(all)
        };
        let (sent, by_twin) =
            (new(&self.machine)?, new(self.twin.as_ref().expect("the twin is open"))?);

        if sent != by_twin {
            return Err(self.diagnose(format!(
                "a replica that was reopened from its saved state sends other commands after the command {}{}",
                describe(&self.last().command),
                contrast(("expected", &Value::new(sent)), ("found", &Value::new(by_twin)))
            )));
        }
        self.last_sent = sent.iter().map(|(_, it)| it.position).fold(self.last_sent, Position::max);
        Ok(sent)
    }

    pub fn last_reply(&self) -> &Value {
        &self.last().reply
    }

    fn last(&self) -> &Step {
        self.steps.last().expect("a command has been committed")
    }

    fn check_invariants(
        &self,
        index: LogIndex,
        after: &dyn std::fmt::Debug,
        before: &Value,
        state: &Value,
    ) -> Checked {
        for (name, holds) in &self.spec.invariants {
            ensure!(
                holds(state),
                "invariant",
                "group {}: {name:?} does not hold after the command {} at index {index}{}",
                self.group,
                brief(&after),
                self.contrast_states(index, ("before", before), ("after", state))
            );
        }
        Ok(())
    }

    /// Migrates the reference and advances its time. Returns the state after that.
    fn apply_stamp(&mut self, command: &Command, at: ApplyContext) -> Result<Value, Violation> {
        let (mut state, version) = (self.state_at(at.index).clone(), self.version());
        self.machine.migrate(command, at)?;
        if self.version() > version {
            let before = std::mem::replace(&mut state, self.observe(&self.machine));
            let migration = format_args!("that migrates to version {}", command.stamp.version);
            self.check_invariants(at.index, &migration, &before, &state)?;
        }
        let deadline = self.machine.deadline();
        self.machine.advance(command, at)?;
        if !self.spec.machine_type.uses_time {
            return Ok(state);
        }
        let (advanced, now_ms, group) = (self.observe(&self.machine), self.time_ms(), self.group);
        ensure!(
            advanced == state || deadline.is_some_and(|it| it <= now_ms),
            "wrong-deadline",
            "group {group}: `advance({now_ms})` changed the state, but `deadline` was {deadline:?}, so \
             an idle group would not have made that change{}\n  `deadline` must return the earliest \
             time at which `advance` has work. Leave the time itself out of the simulation's state.",
            self.contrast_states(at.index, ("before", &state), ("after", &advanced))
        );
        let next = self.machine.deadline();
        ensure!(
            advanced != state || next != deadline || next.is_none_or(|it| it > now_ms),
            "wrong-deadline",
            "group {group}: `advance({now_ms})` did nothing about the deadline {}, so an idle group \
             would write to its log without end",
            next.unwrap_or_default()
        );
        Ok(advanced)
    }

    /// Applies the last command to the twin, and reopens it.
    fn follow_with_twin(&mut self) -> Checked {
        let mut twin = self.twin.take().expect("the twin is open");
        let Step { at, token, ends_entry, command, state, .. } = self.last();
        let name = "a replica that was reopened from its saved state";
        let version = twin.machine.view().version();
        let reply = twin.apply(command, *at)?;
        if twin.machine.view().version() > version {
            self.check_migration(&self.observe(&twin))?;
        }
        self.check_reply(name, (at.index, *token), &reply)?;
        self.check_state(name, at.index, &twin.machine.view())?;
        self.check_hash(&twin)?;
        if !ends_entry {
            self.twin = Some(twin);
            return Ok(());
        }
        let twin = twin.reopen(None)?.map_err(|error| {
            self.not_saved(format!("the state that was just saved cannot be opened: {error}"))
        })?;
        let reopened = self.observe(&twin);
        if reopened != *state {
            return Err(self.diagnose(format!(
                "after the command {}, saving and reopening changes the state{}",
                describe(command),
                self.contrast_states(
                    at.index,
                    ("before saving", state),
                    ("after reopening", &reopened)
                )
            )));
        }
        self.twin = Some(twin);
        Ok(())
    }

    /// Checks that the engine would not take the twin, whose state is right, for a replica that differs.
    fn check_hash(&self, twin: &Instance<'a>) -> Checked {
        let is_hashed = matches!(self.last().command.operation, Operation::Hash(_));
        ensure!(
            !is_hashed || twin.machine.state_hash() == self.machine.machine.state_hash(),
            "state-equality",
            "group {}: two replicas with the same state store different data at index {}, so the \
             engine would report that they differ\n  `save` or `flush` must give equal replicas equal \
             data. Otherwise implement `state_hash`.",
            self.group,
            self.last().at.index
        );
        Ok(())
    }

    /// Applies the last command in the previous binary, upgrades that instance, and rolls it back. At
    /// the migration it stays upgraded.
    fn follow_with_previous(&mut self) -> Checked {
        let (Some(mut instance), Some(previous)) = (self.previous.take(), &self.spec.previous)
        else {
            return Ok(());
        };
        let Step { at, ends_entry, command, reply, .. } = self.last();
        let is_migration = command.stamp.version > previous.machine_type.version;
        if is_migration {
            if self.steps.iter().rev().nth(1).is_some_and(|step| !step.ends_entry) {
                return Ok(());
            }
            instance = self.hand_over(instance, None, self.state_at(at.index.prev()))?;
        }
        let found = instance.apply(command, *at).map_err(|it| self.incompatible(it.detail))?;
        let state = self.observe(&instance);
        for (what, current, found) in
            [("replies", reply, &found), ("states", &self.last().state, &state)]
        {
            if current != found {
                return Err(self.incompatible(format!(
                    "the command {} at index {} gives different {what} in a replica that has run the \
                     previous binary{}",
                    describe(command),
                    at.index,
                    contrast(("current", current), ("previous", found))
                )));
            }
        }
        if !is_migration && !ends_entry {
            self.previous = Some(instance);
        } else if !is_migration {
            let upgraded = self.hand_over(instance, None, &state)?;
            self.previous = Some(self.hand_over(upgraded, Some(previous), &state)?);
        }
        Ok(())
    }

    /// Reopens `instance` in the binary `to`, or else the current one, which must find `state`.
    fn hand_over(
        &self,
        instance: Instance<'a>,
        to: Option<&Previous>,
        state: &Value,
    ) -> Result<Instance<'a>, Violation> {
        let change = if to.is_some() { "a rollback" } else { "an upgrade" };
        let opened = instance.reopen(to)?.map_err(|error| {
            self.incompatible(format!("after {change}, the saved state cannot be opened: {error}"))
        })?;
        let found = self.observe(&opened);
        if found != *state {
            let difference = contrast(("before", state), ("after", &found));
            return Err(self.incompatible(format!("{change} changes the state{difference}")));
        }
        Ok(opened)
    }

    fn incompatible(&self, symptom: String) -> Violation {
        self.nondeterminism().unwrap_or_else(|| Violation {
            rule: "incompatible-versions",
            detail: format!(
                "group {}: {symptom}\n  Until `migrate` is called, the current binary must behave and \
                 save its state exactly like the previous one.",
                self.group
            ),
        })
    }

    /// Restores the snapshot that was begun before the last command, and sometimes begins one.
    fn check_snapshot(&mut self) -> Checked {
        if let Some(snapshot) = self.snapshot.take() {
            let index = snapshot.index;
            let found = Instance::restore(&self.place, snapshot).map(|it| (self.observe(&it), it));
            let problem = match found {
                Ok((found, restored)) if found == *self.state_at(index) => {
                    return self.check_torn_commit(restored);
                }
                Ok((found, _)) => {
                    let difference =
                        contrast(("expected", self.state_at(index)), ("restored", &found));
                    format!("has another state{difference}")
                }
                Err(error) => format!("cannot be used: {error}"),
            };
            return broken!(
                "incomplete-snapshot",
                format!(
                    "group {}: a store that was restored from the snapshot at index {index} {problem}\n  \
                     The records must hold the whole state and no later change, and `finish` must make \
                     it durable.",
                    self.group
                )
            );
        }
        if self.spec.has_own_store()
            && self.last().ends_entry
            && self.steps.len().is_multiple_of(SNAPSHOT_INTERVAL)
        {
            self.snapshot = self.machine.snapshot().map_err(|error| failed("snapshot", &error))?;
        }
        Ok(())
    }

    /// Cuts the power while `store` commits the last command. Its data must then fit its index.
    fn check_torn_commit(&self, store: Instance<'a>) -> Checked {
        let Step { at, command, .. } = self.last();
        let name = "a store that has lost power during a commit";
        let torn = store
            .tear(command, *at)
            .map_err(|error| self.not_saved(format!("{name} cannot be opened: {error}")))?;
        self.check_state(name, Services::stored_index(&torn.machine), &torn.machine.view())
    }

    /// Checks the reply that `replica` gave to the request `token` in the entry at `index`.
    pub fn check_reply(
        &self,
        replica: &str,
        (index, token): (LogIndex, u64),
        reply: &Value,
    ) -> Checked {
        let mut steps = self.steps.iter().rev().filter(|step| step.at.index == index);
        // An entry of the engine's own may answer another request.
        let step = steps.clone().find(|step| step.token == token).or_else(|| steps.next());
        let step = step.expect("a command is committed before it is answered");
        if *reply == step.reply {
            return Ok(());
        }
        Err(self.diagnose(format!(
            "{replica} replies differently to the command {} at index {index}{}",
            describe(&step.command),
            contrast(("expected", &step.reply), ("found", reply))
        )))
    }

    /// Checks the state of `replica`, which has applied the entry at `index`.
    pub fn check_state(&self, replica: &str, index: LogIndex, view: &AnyView) -> Checked {
        let (expected, found) = (self.state_at(index), self.spec.observe(view));
        if *expected == found {
            return Ok(());
        }
        let last = self.steps.iter().rev().find(|step| step.at.index <= index);
        Err(self.diagnose(format!(
            "{replica} has a different state at index {index}, after {}{}",
            last.map_or("no command".to_owned(), |it| format!(
                "the command {}",
                describe(&it.command)
            )),
            self.contrast_states(index, ("expected", expected), ("found", &found))
        )))
    }

    /// Checks that `self.twin`, which is reopened after every command, gives the same answer to
    /// `query` as `self.machine`, which is never reopened. Comparing their states is not enough,
    /// because the answer may depend on data that the user's `state` function leaves out.
    pub fn check_query(&self, query: &Value) -> Checked {
        let twin = self.twin.as_ref().expect("the twin is open");
        let (expected, found) = (self.answer(&self.machine, query), self.answer(twin, query));
        if expected == found {
            return Ok(());
        }
        Err(self.diagnose(format!(
            "a replica that was reopened from its saved state answers the query {} differently{}",
            brief(query),
            contrast(("expected", &expected), ("found", &found))
        )))
    }

    fn answer(&self, instance: &Instance<'a>, query: &Value) -> Value {
        let reads = self.spec.requests.reads.as_ref().expect("a query comes from the reads");
        (reads.answer)(&instance.machine.view(), query)
    }

    /// Returns the expected answer to `query` if the read's `answer` is stale, and `None` if it is
    /// valid. `floor` is the log index of the newest write that the read must reflect. An answer is
    /// valid if the state at `floor` or any later state gives it. The expected answer is the one at
    /// `floor`.
    pub fn stale_read_expectation(
        &self,
        query: &Value,
        answer: &Value,
        floor: LogIndex,
    ) -> Result<Option<Value>, Violation> {
        if self.answer(&self.machine, query) == *answer {
            return Ok(None);
        }
        let (mut machine, mut expected) = (Instance::new(&self.place, None)?, None);
        for step in &self.steps {
            machine.apply(&step.command, step.at)?;
            if step.at.index >= floor {
                let possible = self.answer(&machine, query);
                if possible == *answer {
                    return Ok(None);
                }
                expected.get_or_insert(possible);
            }
        }
        Ok(expected)
    }
}
