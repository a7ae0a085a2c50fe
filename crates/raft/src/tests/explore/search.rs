//! A depth-first search through all states of a `Model`, which shortens any failing history.

use super::model::{Action, Model, State, WordHasher};
use hashbrown::HashSet;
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

/// Visits every reachable state, and returns how many there are.
pub fn exhaust(model: &mut Model) -> Result<u64, Violation> {
    let mut visited = HashSet::<u64, BuildHasherDefault<WordHasher>>::default();
    let mut stack = vec![Pending { state: model.initial, depth: 0, action: None }];
    let (mut history, mut actions, mut successors) = (Vec::new(), Vec::new(), Vec::new());
    visited.insert(model.initial.fingerprint());
    while let Some(Pending { state, depth, action }) = stack.pop() {
        history.truncate(depth);
        history.extend(action);
        model.actions(&state, &mut actions);
        for action in actions.drain(..) {
            match model.next(&state, action) {
                Ok(None) => {}
                // This action only adds messages, and a message need never arrive. So everything
                // that can follow `state` can also follow `next`, and it is enough to explore the
                // other actions from `next`.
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
            if visited.insert(state.fingerprint()) {
                stack.push(Pending { state, depth: history.len(), action: Some(action) });
            }
        }
    }
    Ok(visited.len() as u64)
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
