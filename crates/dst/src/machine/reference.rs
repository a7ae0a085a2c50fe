//! Runs one group's committed commands on state machines outside the cluster, to learn what every
//! replica must reply and contain.
//!
//! Two state machines apply every command. The *reference* is never saved, and the *twin* is saved
//! and reopened after every command.
//!
//! When the twin or a replica differs from the reference, the cause is found by replaying the
//! commands on new state machines that are never saved. If a replay also differs from the
//! reference, `apply` is not deterministic. If all replays agree with the reference, saving and
//! reopening must have lost some state.

use crate::kit::difference::{brief, contrast, differing_paths, path_text};
use crate::kit::invariants::{Checked, Violation, catch_panic};
use crate::machine::spec::Spec;
use crate::value::Value;
use crate::{Machine, ensure};
use quorate_engine::apply::open_machine;
use quorate_engine::types::LogIndex;
use quorate_engine::{ApplyContext, GroupId, StorageError};
use quorate_storage::btree::{Store, Tree};
use std::rc::Rc;

/// Number of times that the committed commands must be replayed with the same results before
/// `apply` counts as deterministic. Many replays are needed, because an `apply` that iterates over
/// a hash map with two keys still gives the same results half of the time.
const DIAGNOSIS_REPLAYS: usize = 24;
/// Number of earlier commands that a report shows for the part of the state that is wrong.
const SHOWN_COMMANDS_MAX: usize = 5;

/// A committed command, with the reply and the resulting state that every replica must have.
struct Step<M: Machine> {
    at: ApplyContext,
    command: Rc<M::Command>,
    reply: Value,
    state: Value,
}

/// The expected replies and states of one group. They come from applying the group's committed
/// commands to state machines outside the cluster.
pub struct Reference<'a, M: Machine> {
    spec: &'a Spec<M>,
    group: GroupId,
    /// The store that supplies the empty B-trees for each new state machine. This store is never
    /// checkpointed.
    store: Store,
    machine: M,
    twin: M,
    initial: Value,
    steps: Vec<Step<M>>,
}

/// Copies a command through its encoding, as the log does.
pub fn copy_command<M: Machine>(command: &M::Command) -> Result<M::Command, Violation> {
    quorate_engine::decode(&quorate_engine::encode(command)).map_err(|error| Violation {
        rule: "command-encoding",
        detail: format!("the command {} does not survive postcard: {error}", brief(command)),
    })
}

fn failed(method: &str, error: &StorageError) -> Violation {
    Violation { rule: "storage-error", detail: format!("`{method}` failed: {error}") }
}

fn apply<M: Machine>(
    machine: &mut M,
    command: &M::Command,
    at: ApplyContext,
) -> Result<Value, Violation> {
    let copy = copy_command::<M>(command)?;
    let reply = catch_panic(|| machine.apply(copy, at)).map_err(|message| Violation {
        rule: "panic",
        detail: format!("`apply` panicked on the command {}: {message}", brief(command)),
    })?;
    reply.map(Value::new).map_err(|error| failed("apply", &error))
}

impl<'a, M: Machine> Reference<'a, M> {
    pub fn new(spec: &'a Spec<M>, group: GroupId, store: Store) -> Result<Self, Violation> {
        let open = || open_machine::<M>(group, &store).map_err(|error| failed("open", &error));
        let (machine, twin) = (open()?, open()?);
        let initial = (spec.state)(&machine.view());
        Ok(Reference { spec, group, store, machine, twin, initial, steps: Vec::new() })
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
        let changes_part = |step: &&Step<M>| {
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
            text += &format!("\n    index {}: {}", step.at.index, brief(&step.command));
        }
        text
    }

    /// Applies the next committed command. Returns the states before and after it.
    pub fn commit(
        &mut self,
        command: Rc<M::Command>,
        at: ApplyContext,
    ) -> Result<(Value, Value), Violation> {
        let before = self.state_at(at.index).clone();
        let reply = apply(&mut self.machine, &command, at)?;
        let state = (self.spec.state)(&self.machine.view());
        self.steps.push(Step { at, command: command.clone(), reply, state: state.clone() });
        let twin = "a replica that was reopened from its saved state";
        let twin_reply = apply(&mut self.twin, &command, at)?;
        self.check_reply(twin, at.index, &twin_reply)?;
        self.check_state(twin, at.index, &self.twin.view())?;
        self.reopen_twin()?;
        let reopened = (self.spec.state)(&self.twin.view());
        if reopened != state {
            return Err(self.diagnose(format!(
                "after the command {}, saving and reopening changes the state{}",
                brief(&command),
                self.contrast_states(
                    at.index,
                    ("before saving", &state),
                    ("after reopening", &reopened)
                )
            )));
        }
        for (name, holds) in &self.spec.invariants {
            ensure!(
                holds(&state),
                "invariant",
                "group {}: {name:?} does not hold after the command {} at index {}{}",
                self.group,
                brief(&command),
                at.index,
                self.contrast_states(at.index, ("before", &before), ("after", &state))
            );
        }
        Ok((before, state))
    }

    /// Flushes `self.twin`, the second instance of the state machine, and reopens it from its
    /// B-trees. This imitates what a restart or a Raft snapshot does to a replica.
    fn reopen_twin(&mut self) -> Checked {
        self.twin.flush().map_err(|error| failed("flush", &error))?;
        let take = |tree: &mut Tree| {
            let empty = self.store.tree(self.group, tree.kind());
            std::mem::replace(tree, empty)
        };
        let trees: Vec<Tree> = self.twin.trees().into_iter().map(take).collect();
        let kinds: Vec<_> = trees.iter().map(Tree::kind).collect();
        ensure!(
            kinds == M::TREES,
            "incomplete-snapshot",
            "`trees` returns {kinds:?}, but must return all of `TREES` in order: {:?}",
            M::TREES
        );
        self.twin = M::open(self.group, trees).map_err(|error| Violation {
            rule: "incomplete-snapshot",
            detail: format!("the state that was just saved cannot be opened: {error}"),
        })?;
        Ok(())
    }

    /// Checks the reply that `replica` gave to the command at `index`.
    pub fn check_reply(&self, replica: &str, index: LogIndex, reply: &Value) -> Checked {
        let at = self.steps.binary_search_by_key(&index, |step| step.at.index);
        let step = &self.steps[at.expect("a command is committed before it is answered")];
        if *reply == step.reply {
            return Ok(());
        }
        Err(self.diagnose(format!(
            "{replica} replies differently to the command {} at index {index}{}",
            brief(&step.command),
            contrast(("expected", &step.reply), ("found", reply))
        )))
    }

    /// Checks the state of `replica`, which has applied the entry at `index`.
    pub fn check_state(&self, replica: &str, index: LogIndex, view: &M::View) -> Checked {
        let (expected, found) = (self.state_at(index), (self.spec.state)(view));
        if *expected == found {
            return Ok(());
        }
        let last = self.steps.iter().rev().find(|step| step.at.index <= index);
        Err(self.diagnose(format!(
            "{replica} has a different state at index {index}, after {}{}",
            last.map_or("no command".to_owned(), |it| format!(
                "the command {}",
                brief(&it.command)
            )),
            self.contrast_states(index, ("expected", expected), ("found", &found))
        )))
    }

    /// Checks that `self.twin`, which is reopened after every command, gives the same answer to
    /// `query` as `self.machine`, which is never reopened. Comparing their states is not enough,
    /// because the answer may depend on data that the user's `state` function leaves out.
    pub fn check_query(&self, query: &Value) -> Checked {
        let (expected, found) = (self.answer(&self.machine, query), self.answer(&self.twin, query));
        if expected == found {
            return Ok(());
        }
        Err(self.diagnose(format!(
            "a replica that was reopened from its saved state answers the query {} differently{}",
            brief(query),
            contrast(("expected", &expected), ("found", &found))
        )))
    }

    fn answer(&self, machine: &M, query: &Value) -> Value {
        let reads = self.spec.requests.reads.as_ref().expect("a query comes from the reads");
        (reads.answer)(&machine.view(), query)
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
        let (mut machine, mut expected) = (self.new_machine()?, None);
        for step in &self.steps {
            apply(&mut machine, &step.command, step.at)?;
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

    fn new_machine(&self) -> Result<M, Violation> {
        open_machine(self.group, &self.store).map_err(|error| failed("open", &error))
    }

    /// Applies all committed commands to a new state machine, and checks that it gives the same
    /// replies and states as the first time.
    pub fn replay(&self) -> Checked {
        let mut machine = self.new_machine()?;
        let initial = (self.spec.state)(&machine.view());
        ensure!(
            initial == self.initial,
            "nondeterministic-apply",
            "group {}: the initial state is not deterministic{}",
            self.group,
            contrast(("first time", &self.initial), ("second time", &initial))
        );
        for step in &self.steps {
            let reply = apply(&mut machine, &step.command, step.at)?;
            let state = (self.spec.state)(&machine.view());
            for (what, first, second) in
                [("replies", &step.reply, &reply), ("states", &step.state, &state)]
            {
                ensure!(
                    first == second,
                    "nondeterministic-apply",
                    "group {}: `apply` is not deterministic. The command {} at index {} gave \
                     different {what} after the same earlier commands{}\n  Look for a clock, a \
                     random number, a global variable, or iteration over a HashMap or HashSet.",
                    self.group,
                    brief(&step.command),
                    step.at.index,
                    contrast(("first time", first), ("second time", second))
                );
            }
        }
        Ok(())
    }

    /// Decides whether an unexpected reply or state, which `symptom` describes, comes from a
    /// nondeterministic `apply` or from an incomplete snapshot.
    fn diagnose(&self, symptom: String) -> Violation {
        (0..DIAGNOSIS_REPLAYS).find_map(|_| self.replay().err()).unwrap_or_else(|| Violation {
            rule: "incomplete-snapshot",
            detail: format!(
                "group {}: the snapshot omits state: {symptom}\n  Replicas that are never reopened \
                 agree. Check that `save` and `load` (or `flush` and `open`) cover every field.",
                self.group
            ),
        })
    }
}
