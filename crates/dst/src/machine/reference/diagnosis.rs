//! When the twin or a replica differs from the reference, the cause is found by replaying the
//! commands on new state machines that are never saved. If a replay also differs from the
//! reference, `apply` is not deterministic. If all replays agree with the reference, saving and
//! reopening must have lost some state.

use super::Reference;
use crate::command::describe;
use crate::ensure;
use crate::kit::difference::contrast;
use crate::kit::invariants::{Checked, Violation};
use crate::machine::instance::{Instance, Place};
use crate::value::Value;
use quorate_engine::StateMachine;
use quorate_engine::managed::Operation;

/// Number of times that the committed commands must be replayed with the same results before
/// `apply` counts as deterministic. Many replays are needed, because an `apply` that iterates over
/// a hash map with two keys still gives the same results half of the time.
const DIAGNOSIS_REPLAYS: usize = 24;

impl Reference<'_> {
    /// Applies all committed commands to a new state machine, and checks that it gives the same
    /// replies and states as the first time.
    pub fn replay(&self) -> Checked {
        let causes =
            "a clock, a random number, a global variable, or iteration over a HashMap or HashSet";
        self.replay_at(&self.place, causes)
    }

    fn replay_at(&self, place: &Place<'_>, causes: &str) -> Checked {
        let mut machine = Instance::new(place, None)?;
        let initial = self.spec.observe(&machine.machine.view());
        ensure!(
            initial == self.initial,
            "nondeterministic-apply",
            "group {}: the initial state is not deterministic{}\n  Look for {causes}.",
            self.group,
            contrast(("first time", &self.initial), ("second time", &initial))
        );
        for step in &self.steps {
            let method = match step.command.operation {
                _ if step.command.stamp.version > machine.machine.view().version() => "`migrate`",
                Operation::Advance => "`advance`",
                _ if self.spec.machine_type.uses_time => "`apply` or `advance`",
                _ => "`apply`",
            };
            let reply = machine.apply(&step.command, step.at)?;
            let state = self.spec.observe(&machine.machine.view());
            for (what, first, second) in
                [("replies", &step.reply, &reply), ("states", &step.state, &state)]
            {
                ensure!(
                    first == second,
                    "nondeterministic-apply",
                    "group {}: {method} is not deterministic. The command {} at index {} gave \
                     different {what} after the same earlier commands{}\n  Look for {causes}.",
                    self.group,
                    describe(&step.command),
                    step.at.index,
                    contrast(("first time", first), ("second time", second))
                );
            }
        }
        Ok(())
    }

    /// Decides whether an unexpected reply or state, which `symptom` describes, comes from a
    /// nondeterministic `apply` or from an incomplete snapshot.
    pub(super) fn diagnose(&self, symptom: String) -> Violation {
        self.nondeterminism().unwrap_or_else(|| self.not_saved(symptom))
    }

    /// Checks the state that the last command's migration has given a replica which had just been opened.
    /// That replica's state was right before, so no `sync` or `save` is to blame.
    pub(super) fn check_migration(&self, migrated: &Value) -> Checked {
        let step = self.last();
        if *migrated == step.state {
            return Ok(());
        }

        let detail = format!(
            "group {}: `migrate` at index {} gives another state in a replica that has just been \
             opened{}\n  It reads something that is not saved, such as a field that only `apply` or \
             `advance` sets.",
            self.group,
            step.at.index,
            contrast(("never reopened", &step.state), ("just opened", migrated))
        );
        Err(self.nondeterminism().unwrap_or(Violation { rule: "nondeterministic-apply", detail }))
    }

    pub(super) fn nondeterminism(&self) -> Option<Violation> {
        let on_member = |&member| {
            let causes =
                "a use of `OpenContext::member`, because the result differs between members";
            self.replay_at(&Place { member, ..self.place.clone() }, causes).err()
        };
        let by_chance = (0..DIAGNOSIS_REPLAYS).find_map(|_| self.replay().err());
        by_chance.or_else(|| self.members.iter().find_map(on_member))
    }

    pub(super) fn not_saved(&self, symptom: String) -> Violation {
        let group = self.group;
        if self.spec.has_own_store() {
            let detail = format!(
                "group {group}: the store claims more than is durable: {symptom}\n  `commit` must store \
                 the changes and their index atomically, `sync` must make them durable, and `open` \
                 must return that index."
            );
            return Violation { rule: "store-not-durable", detail };
        }
        let detail = format!(
            "group {group}: the snapshot omits state: {symptom}\n  Replicas that are never reopened \
             agree. Check that `save` and `load` (or `flush` and `open`) cover every field."
        );
        Violation { rule: "incomplete-snapshot", detail }
    }
}
