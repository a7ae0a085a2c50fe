//! Runs the checker self-tests, in which the expected invariant must detect a deliberate error.

#![allow(clippy::disallowed_methods, reason = "the self-tests read the documentation")]

mod promises;

use crate::checkers::invariants::Control;
use crate::checkers::invariants::control::assert_detected;
use crate::checkers::{auto_compaction, history, invariants, linearizability, model, watch};
use crate::isolation::{on_fresh_thread, simulated};
use crate::plan::{Plan, Seed};
use crate::{servers, workload, world};
use quorate_dst::job::{Job, Outcome};
use quorate_dst::kit::raft;
use quorate_dst::kit::raft::{committed_log, votes};
use quorate_dst::kit::trace::html;

/// A seed of the `servers` tier that finishes quickly.
const SERVERS_SEED: u64 = 3;
const MANUAL_BYTES: usize = 10_000;

/// The checker self-tests. To add one, list a function that panics if its checker misses an error.
const SELF_TESTS: &[(&str, fn())] = &[
    ("model", model::self_check),
    ("history", history::self_check),
    ("tape", crate::plan::self_check),
    ("watch", watch::self_check),
    ("black-box linearizability", linearizability::self_check),
    ("programs", workload::self_check),
    ("timed runs", quorate_dst::timed::self_check),
    ("progress", quorate_dst::kit::progress::self_check),
    ("votes", votes::self_check),
    ("Raft safety", raft::self_check),
    ("committed", committed_log::self_check),
    ("early checks", quorate_dst::checkers::early::self_check),
    ("core monitors", quorate_dst::checkers::monitors::self_check),
    ("leases", crate::world::leases::self_check),
    ("automatic compaction", auto_compaction::self_check),
    ("grace periods", quorate_dst::checkers::grace_periods::self_check),
    ("monotonic reads", crate::checkers::monotonic_reads::self_check),
    ("picture", html::self_check),
    ("determinism", quorate_dst::runner::scheduler::self_check),
    ("servers tier", servers::self_check),
    ("threads tier", crate::threads::self_check),
    ("manual", manual),
    ("probes", crate::probes::self_check),
    ("promises", promises::self_check),
    ("canary", canary),
];

/// Self-tests that take seconds, and so run only in full runs.
const SLOW_SELF_TESTS: &[(&str, fn())] =
    &[("members tier", quorate_dst::world::self_test::self_check::<world::Etcd>)];

/// A deliberately broken run, as (its name, the invariant that it must violate, the function that
/// runs it).
type Canary = (&'static str, &'static str, fn() -> Outcome);

/// Canaries: deliberately broken runs that must violate a given invariant. `checkers::invariants`
/// refers to them by name.
const CANARIES: &[Canary] = &[
    ("panic", "panic", member_canary),
    ("endless server", "hang", server_canary),
    ("a task that spins", "busy-loop", server_canary),
    ("stalled watchers", "watch-silent", server_canary),
    ("a server that does not stop", "stop-hangs", server_canary),
];

/// Runs the checker self-tests and returns the number that failed. If `full` is set, also runs the
/// slow self-tests and the deliberately broken runs in `CANARIES`.
pub fn run(full: bool) -> usize {
    let mut failed = 0;
    let long = SLOW_SELF_TESTS.iter().filter(|_| full);
    for (name, check) in SELF_TESTS.iter().chain(long) {
        failed += usize::from(!passes(name, *check));
    }
    for (name, rule, play) in CANARIES.iter().filter(|_| full) {
        let notice = move || {
            assert_detected(rule, || invariants::corrupt(rule, play).violation.map_or(Ok(()), Err))
        };
        failed += usize::from(!passes(name, notice));
    }
    failed
        + usize::from(
            full && !passes("every invariant has a self-test", every_invariant_has_a_self_test),
        )
}

fn passes(name: &str, check: impl FnOnce() + Send + 'static) -> bool {
    let message = on_fresh_thread(check).err();
    if let Some(message) = &message {
        println!("self-test {name} FAILED: {message}");
    }
    message.is_none()
}

/// Asserts that a self-test has triggered every invariant. A check that never fails may be broken.
fn every_invariant_has_a_self_test() {
    let rules = quorate_dst::checkers::invariants::ALL.iter().chain(invariants::ALL);
    for rule in rules.clone() {
        if let Control::Canary(name) = rule.control {
            let there = CANARIES.iter().any(|(canary, of, _)| (*canary, *of) == (name, rule.id));
            assert!(there, "[{}]: its canary run {name:?} does not exist", rule.id);
        }
        assert!(!rule.meaning.is_empty(), "[{}] has no description", rule.id);
    }
    let untested = invariants::never_violated(rules);
    assert!(untested.is_empty(), "invariants without a self-test: {}", untested.join(" "));
}

fn member_canary() -> Outcome {
    simulated(1, async { world::new(Plan::new(1), &Job::default()).play() })
}

fn server_canary() -> Outcome {
    simulated(SERVERS_SEED, servers::run_seed(Job::new(Seed::new(SERVERS_SEED))))
}

/// Asserts that the simulator's manual, SIMULATION.md, has at most `MANUAL_BYTES`. It must stay
/// short, because everyone who replays a seed has to read it.
fn manual() {
    let bytes = include_str!("../SIMULATION.md").len();
    assert!(bytes <= MANUAL_BYTES, "SIMULATION.md has {bytes} bytes, more than {MANUAL_BYTES}");
}

/// Asserts that a run with a corrupted reply violates `wrong-reply`. This tests the whole path from
/// a member's response to the failure report.
fn canary() {
    let play = || {
        let mut world = world::new(Plan::new(1), &Job { verbose: true, ..Job::default() });
        world.app.corrupts_next_reply = true;
        world.play()
    };
    let Outcome { violation, renderings, .. } = play();
    let rule = violation.as_ref().map(|v| v.rule);
    assert_eq!(rule, Some("wrong-reply"), "a corrupted reply gave {violation:?}");
    let violation = violation.expect("checked above");
    html::check_page("1", &violation, &renderings.timeline)
        .expect("the timeline shows the violation");
    // With the invariant disabled, the same run must no longer report it.
    let blind = invariants::with_rule_disabled("wrong-reply", play).violation;
    let rule = blind.as_ref().map(|v| v.rule);
    assert_ne!(rule, Some("wrong-reply"), "a disabled invariant is still reported: {blind:?}");
}
