//! Explores every history of a small cluster within a bound, on the real `Replica`.
//!
//! A scenario (`scenarios`) is a script that prepares a cluster, and a list of the commands that
//! may follow, each with a limit on how often. A message in flight may arrive at any time, any
//! number of times, or never. Only forwarded proposals and reads are not duplicated. Every step is
//! checked by `safety`, by `cluster` and by the replica's own assertions. A violation is printed as
//! a script.
//!
//! No clock ticks, because safety must not depend on timing. A command such as `campaign` or `wake`
//! stands for the timeout that would have caused it.
//!
//! A general model checker would copy, step and hash whole replicas for each transition. Here a
//! step involves one node, and the same node state recurs in many cluster states. So `model`
//! computes each step of a node only once, and `search` works on small arrays of numbers.

mod model;
mod scenarios;
mod search;

use model::Model;
use scenarios::{Scenario, Size};

/// Explores a scenario, and returns its number of distinct states.
fn explore(scenario: &Scenario, size: Size) -> u64 {
    let name = scenario.name;
    let mut model = Model::new(scenario, size);
    let states = search::exhaust(&mut model).unwrap_or_else(|violation| {
        panic!("scenario {name} fails: {}\n\n{}", violation.message, violation.script)
    });
    println!("{name}: {states} states, from {} states of single nodes", model.node_states());
    for note in scenario.reaches {
        assert!(model.has_seen(note), "scenario {name} never reaches {note}");
    }
    states
}

/// Explores all scenarios, or the one that `QUORATE_SCENARIO` names.
fn explore_all(size: Size) {
    let only = std::env::var("QUORATE_SCENARIO").ok();
    let chosen = scenarios::ALL.iter().filter(|s| only.as_ref().is_none_or(|only| only == s.name));
    let states: u64 = chosen.map(|scenario| explore(scenario, size)).sum();
    assert!(states > 0, "QUORATE_SCENARIO names no scenario");
    println!("{states} states in total");
}

#[test]
fn every_history_within_the_small_bounds_is_safe() {
    explore_all(Size::Small);
}

#[test]
#[ignore = "takes minutes; see README.md in this directory"]
fn every_history_within_the_large_bounds_is_safe() {
    explore_all(Size::Large);
}

#[test]
fn a_violation_is_reported_as_a_script_that_reproduces_it() {
    // Provoke a violation: the script's `boot 2` replaces the disk of node 2, and Raft is unsafe if
    // a disk loses what it has synced.
    let scenario = Scenario {
        name: "lost disk",
        setup: "
            > new 3 prevote=off quorum=off
            > campaign 1
            > receive 2 1 Vote t2 log 1/1
            > boot 2",
        limited: &[("campaign *", 1, 1)],
        unlimited: &[],
        reaches: &[],
    };
    let violation = search::exhaust(&mut Model::new(&scenario, Size::Small)).unwrap_err();
    assert!(violation.message.contains("2 votes twice in term 2"), "{}", violation.message);
    let steps = violation.script.split_once("> boot 2\n").unwrap().1;
    assert!(steps.lines().count() <= 2, "not shortened:\n{steps}");
    let replayed = model::catch(|| super::scripts::Script::run(&violation.script));
    assert_eq!(replayed.err(), Some(violation.message));
}
