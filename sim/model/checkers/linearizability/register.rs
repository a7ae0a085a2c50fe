//! The sequential model of one key: a register with revisions.

use super::{Op, State, Step};
use crate::checkers::describe;
use bytes::Bytes;
use quorate_dst::kit::linearizability::Operation;
use quorate_kv::types::command::{Compare, CompareResult, CompareTarget};
use quorate_kv::types::reply::KeyValue;
use std::cmp::Ordering;

impl Operation for Op {
    type State = State;

    fn interval(&self) -> (u64, Option<u64>) {
        (self.began, self.ended)
    }
    fn ways(&self) -> usize {
        self.executions.len()
    }
    fn run(&self, execution: usize, state: &State) -> Option<State> {
        run(&self.executions[execution], state)
    }
    fn describe(&self, _: &State) -> String {
        let each = self
            .executions
            .iter()
            .map(|it| Vec::from_iter(it.iter().map(describe_step)).join(", "));
        Vec::from_iter(each).join("; or ")
    }
}

fn describe_step(step: &Step) -> String {
    match step {
        Step::Pair { kv, value } => format!(
            "sees {} (created {}, modified {}, version {})",
            if *value { describe::bytes(&kv.value) } else { "the key".to_owned() },
            kv.create_revision,
            kv.mod_revision,
            kv.version
        ),
        Step::Present | Step::WasPresent => "finds the key".to_owned(),
        Step::Absent => "finds no key".to_owned(),
        Step::Compare { compare, holds } => format!("finds {} {holds}", describe::compare(compare)),
        Step::Put { value, revision } => {
            let value = value.as_deref().map_or("the same value".to_owned(), describe::bytes);
            if *revision == 0 {
                format!("puts {value}")
            } else {
                format!("puts {value} at revision {revision}")
            }
        }
        Step::Delete => "deletes the key".to_owned(),
    }
}

/// Returns the state after the steps in `execution`, or `None` if they are impossible in `state`.
fn run(execution: &[Step], state: &State) -> Option<State> {
    let was_present = state.version != 0;
    let mut state = state.clone();
    for step in execution {
        match step {
            Step::Absent if state.version != 0 => return None,
            Step::Present if state.version == 0 => return None,
            Step::WasPresent if !was_present => return None,
            Step::Absent | Step::Present | Step::WasPresent => {}
            Step::Pair { kv, value } => learn(&mut state, kv, *value)?,
            Step::Compare { compare, holds } => {
                if compares(compare, &state).is_some_and(|found| found != *holds) {
                    return None;
                }
            }
            Step::Put { value, revision } => {
                if state.version == 0 {
                    state.create = *revision;
                }
                if *revision != 0 && state.modified > *revision {
                    return None;
                }
                state.modified = *revision;
                state.version += 1;
                if let Some(value) = value {
                    (state.value, state.is_value_unknown) = (value.clone(), false);
                }
            }
            Step::Delete => state = State::default(),
        }
    }
    Some(state)
}

/// Returns what is known about the state after `execution`, whatever the state before it. Returns
/// `None` if it writes nothing.
pub fn after_write(execution: &[Step]) -> Option<State> {
    execution.iter().rev().find_map(|step| match step {
        Step::Delete => Some(State::default()),
        Step::Put { value, revision } => Some(State {
            value: value.clone().unwrap_or_default(),
            create: 0,
            modified: *revision,
            version: 1,
            is_version_unknown: true,
            is_value_unknown: value.is_none(),
        }),
        _ => None,
    })
}

/// Checks that the observed `kv` matches `state`, and returns `None` if not. The key's value is
/// compared only if `value` is true. On a match, any revisions that are still unknown (0) in
/// `state` are filled in from `kv`.
fn learn(state: &mut State, kv: &KeyValue, value: bool) -> Option<()> {
    let fits = |known: i64, seen: i64| known == 0 || known == seen;
    let same = (state.version == kv.version || state.is_version_unknown)
        && state.version > 0
        && (!value || state.is_value_unknown || state.value == kv.value)
        && fits(state.create, kv.create_revision)
        && fits(state.modified, kv.mod_revision);
    if !same {
        return None;
    }
    (state.create, state.modified) = (kv.create_revision, kv.mod_revision);
    (state.version, state.is_version_unknown) = (kv.version, false);
    if value && std::mem::take(&mut state.is_value_unknown) {
        state.value = kv.value.clone();
    }
    Some(())
}

/// Evaluates a compare. Returns `None` if the result depends on something unknown.
fn compares(compare: &Compare, state: &State) -> Option<bool> {
    let number =
        |known: i64, with: i64| (known != 0 || state.version == 0).then(|| known.cmp(&with));
    let order = match &compare.target {
        CompareTarget::Version(_) if state.is_version_unknown => return None,
        CompareTarget::Value(_) if state.is_value_unknown => return None,
        CompareTarget::Changed(_) => return None,
        CompareTarget::Version(with) => state.version.cmp(with),
        CompareTarget::Create(with) => number(state.create, *with)?,
        CompareTarget::Mod(with) => number(state.modified, *with)?,
        CompareTarget::Value(_) if state.version == 0 => return Some(false),
        CompareTarget::Value(with) => Bytes::cmp(&state.value, with),
        CompareTarget::Lease(with) => 0.cmp(with),
        CompareTarget::Unknown => Ordering::Equal,
    };
    Some(match compare.result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    })
}
