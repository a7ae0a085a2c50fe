//! A depth-first search through all states of a `Model`, which shortens any failing history.

use super::model::{Action, InFlight, Model, State, WordHasher};
use hashbrown::HashMap;
use std::hash::BuildHasherDefault;

#[derive(Debug)]
pub struct Violation {
    pub message: String,
    /// A script that ends with the violation.
    pub script: String,
}

/// A state that is waiting to be expanded, and the actions that lead to it from its parent.
struct Pending {
    state: State,
    /// The number of actions that lead from the initial state to this state's parent.
    depth: usize,
    action: Option<Action>,
}

/// The states that the search has reached.
///
/// A state *covers* another that differs only in having fewer messages in flight. A message need never
/// arrive, so everything that can follow a covered state can also follow the one that covers it.
#[derive(Default)]
struct Reached {
    /// For each `State::fingerprint`, the messages of the states that no other state covers.
    uncovered: HashMap<u64, Vec<InFlight>, BuildHasherDefault<WordHasher>>,
}

impl Reached {
    /// Adds `state`, unless it has been reached or is covered. Returns whether it was added.
    fn insert(&mut self, state: &State) -> bool {
        let in_flight = state.in_flight();
        let others = self.uncovered.entry(state.fingerprint()).or_default();
        if others.iter().any(|other| other.includes(&in_flight)) {
            return false;
        }

        others.retain(|other| !in_flight.includes(other));
        // Most lists stay short, and there are millions of them.
        others.reserve_exact(1);
        others.push(in_flight);
        true
    }

    /// Returns true if `state`, which was added earlier, has been covered since.
    fn covers(&self, state: &State) -> bool {
        !self.uncovered[&state.fingerprint()].contains(&state.in_flight())
    }

    fn count(&self) -> u64 {
        self.uncovered.values().map(|states| states.len() as u64).sum()
    }
}

/// Visits every reachable state, or one that covers it. Returns the number of states that no other
/// covers.
pub fn exhaust(model: &mut Model) -> Result<u64, Violation> {
    let mut reached = Reached::default();
    let mut stack = vec![Pending { state: model.initial, depth: 0, action: None }];
    let (mut history, mut actions, mut successors) = (Vec::new(), Vec::new(), Vec::new());
    reached.insert(&model.initial);
    while let Some(Pending { state, depth, action }) = stack.pop() {
        if reached.covers(&state) {
            continue;
        }

        history.truncate(depth);
        history.extend(action);
        model.actions(&state, &mut actions);
        for action in actions.drain(..) {
            match model.next(&state, action) {
                Ok(None) => {}
                // `next` covers `state`, so it is enough to explore the other actions from there.
                Ok(Some(next)) if next.only_adds_messages_to(&state) => {
                    successors.clear();
                    successors.push((next, action));
                    break;
                }
                Ok(Some(next)) => successors.push((next, action)),
                Err(message) => {
                    history.push(action);
                    return Err(shorten(model, history, message));
                }
            }
        }
        for (state, action) in successors.drain(..) {
            if reached.insert(&state) {
                stack.push(Pending { state, depth: history.len(), action: Some(action) });
            }
        }
    }
    Ok(reached.count())
}

/// Removes actions from a failing history for as long as it still fails.
fn shorten(model: &mut Model, mut history: Vec<Action>, mut message: String) -> Violation {
    let mut at = 0;
    while at < history.len() {
        let mut shorter = history.clone();
        shorter.remove(at);
        match replay(model, &shorter) {
            Some(failure) => ((history, message), at) = (failure, 0),
            None => at += 1,
        }
    }
    Violation { message, script: model.script(&history) }
}

/// Runs `actions` from the initial state, skipping any that are not possible. If one causes a
/// safety violation, returns the actions that had an effect, and the violation's message.
fn replay(model: &mut Model, actions: &[Action]) -> Option<(Vec<Action>, String)> {
    let (mut state, mut taken) = (model.initial, Vec::new());
    for &action in actions {
        if !model.is_possible(&state, action) {
            continue;
        }
        let Some(outcome) = model.next(&state, action).transpose() else { continue };
        taken.push(action);
        match outcome {
            Ok(next) => state = next,
            Err(message) => return Some((taken, message)),
        }
    }
    None
}
