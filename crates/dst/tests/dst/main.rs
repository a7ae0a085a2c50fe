//! Tests of the simulator through its public interface, with correct and buggy state machines.

mod bank;
mod reports;
mod search;

use bank::{Bug, simulation};
use quorate_dst::kit::invariants::Violation;
use quorate_dst::kit::raft;
use quorate_dst::kit::trace::html;
use quorate_dst::{Failure, Fault, Summary};
use std::time::Duration;

/// Runs the default seeds with `bug` in the state machine. Asserts that they violate `invariant`,
/// and that the failure's message contains all `phrases`.
#[track_caller]
fn assert_found(bug: Bug, invariant: &str, phrases: &[&str]) -> Box<Failure> {
    let failure = simulation(bug).check().expect_err("the bug is found");
    println!("{failure}");
    assert_eq!(failure.invariant, invariant);
    for phrase in phrases {
        assert!(failure.message.contains(phrase), "the message lacks {phrase:?}");
    }
    failure
}

#[test]
fn a_correct_machine_passes() {
    let summary = simulation(Bug::None).seeds(0..12).check().unwrap();
    println!("{summary}");
    assert_eq!((summary.runs, summary.undecided), (12, 0));
    assert!(summary.commands > 100 && summary.reads > 50 && summary.duplicates > 0);
    assert!(summary.checkpoints > 0 && summary.snapshots > 0 && summary.evictions > 0);
}

/// Checks that a correct state machine passes many seeds, and that every fault is injected. Run it
/// with `QUORATE_SEEDS=0..5000 cargo test --release -p quorate-dst -- --ignored --nocapture`.
#[test]
#[ignore = "takes minutes"]
fn many_seeds_pass_and_inject_every_fault() {
    let summary = simulation(Bug::None).seeds(0..2_000).run();
    // Skip `HeavyTail`, whose count is always 0. That fault changes the distribution of all message
    // delays, so it has no separate injections to count.
    for fault in Fault::ALL.iter().filter(|fault| **fault != Fault::HeavyTail) {
        assert_eq!(summary.injected(*fault) > 0, !Fault::RACES.contains(fault), "{fault:?}");
    }
}

#[test]
fn seeds_inject_the_races_that_are_asked_for() {
    for race in Fault::RACES {
        let summary = simulation(Bug::None).faults(&[race]).members(3).seeds(0..1).check().unwrap();
        assert!(summary.injected(race) > 0, "{race:?}");
    }
}

#[test]
fn timed_runs_are_made_only_on_request() {
    let lasting =
        |summary: Summary| Fault::LASTING.map(|it| summary.injected(it)).iter().sum::<u64>();
    let simulation = || simulation(Bug::None).members(3).seeds(1..5);

    assert_eq!(lasting(simulation().check().unwrap()), 0);
    assert!(lasting(simulation().check_time().check().unwrap()) > 0);
}

#[test]
fn saving_a_hash_map_in_any_order_passes() {
    assert!(simulation(Bug::UnorderedSave).seeds(1..2).check().unwrap().commands > 0);
}

#[test]
fn reading_the_clock_is_found() {
    let phrases = ["`apply` is not deterministic", "The command Add {", "remark: ", "a clock"];
    assert_found(Bug::ReadsClock, "nondeterministic-apply", &phrases);
}

#[test]
fn depending_on_map_order_is_found() {
    let phrases = ["`apply` is not deterministic", "The command Add {", "HashMap"];
    assert_found(Bug::MapOrder, "nondeterministic-apply", &phrases);
}

#[test]
fn a_field_missing_from_the_snapshot_is_found() {
    let phrases = ["the snapshot omits state", "before saving", "fees: 1", "fees: 0"];
    assert_found(Bug::OmitsFees, "incomplete-snapshot", &phrases);
}

#[test]
fn a_hidden_field_missing_from_the_snapshot_is_found_by_its_effect() {
    let phrases = ["the snapshot omits state", "reopened from its saved state", "command Add {"];
    assert_found(Bug::OmitsSessions, "incomplete-snapshot", &phrases);
}

#[test]
fn a_retry_applied_twice_is_found() {
    let phrases = ["a retry was applied twice", "the command Add {", "sequence number"];
    assert_found(Bug::NoDeduplication, "retry-applied-twice", &phrases);
}

#[test]
fn a_stale_read_is_found_and_has_a_timeline() {
    let phrases = ["stale read", "acknowledged before the read began", "without a read barrier"];
    let failure = assert_found(Bug::StaleRead, "stale-read", &phrases);
    let story = html::embedded(&failure.timeline, "story").unwrap().to_string();
    let violation = Violation { rule: failure.invariant, detail: failure.message };
    html::check_page("0", &violation, &story).unwrap();
}

#[test]
fn a_violated_invariant_is_found() {
    assert_found(
        Bug::Overdraws,
        "invariant",
        &["\"no overdraft\" does not hold", "amount: -", "commands that changed balances["],
    );
}

#[test]
fn a_reply_that_contradicts_the_model_is_found() {
    assert_found(
        Bug::WrongReply,
        "not-linearizable",
        &["returned 20, and the model returns 2", "set of calls that no order explains"],
    );
}

#[test]
fn a_panic_names_its_command() {
    assert_found(Bug::Panics, "panic", &["`apply` panicked on the command Add {", "too rich"]);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let hash = |seed| simulation(Bug::None).seeds(seed..seed + 1).check().unwrap().trace_hash;
    let first = hash(1);
    assert_eq!(first, hash(1));
    assert_ne!(first, hash(2));
}

#[test]
fn a_tape_reproduces_its_run() {
    for seed in 3..5 {
        let simulation = simulation(Bug::None).seeds(seed..seed + 1);
        let tape = simulation.record(seed);
        let drawn = simulation.check().unwrap();
        assert_eq!(simulation.replay(&tape).unwrap().trace_hash, drawn.trace_hash);
    }
}

#[test]
fn a_shrunk_failure_is_smaller_and_still_fails() {
    let simulation = simulation(Bug::NoDeduplication)
        .faults(&[Fault::LostReply, Fault::Drop])
        .shrink_for(Duration::from_secs(600));
    let failure = simulation.check().expect_err("the bug is found");
    println!("{failure}\n{}", failure.tape);
    assert!(failure.decisions <= 1 && failure.original_decisions > 1);
    let again = simulation.replay(&failure.tape).expect_err("the shrunk tape fails");
    assert_eq!((again.invariant, &again.message), (failure.invariant, &failure.message));
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the report names real files")]
fn a_report_names_a_tape_that_fails_and_its_timeline() {
    let simulation = simulation(Bug::Overdraws);
    let report = quorate_dst::kit::invariants::catch_panic(|| simulation.run())
        .expect_err("the bug is found");
    assert!(report.contains("QUORATE_SEED=0 cargo test"), "{report}");
    let read = |after: &str, before: &str| {
        let path = report.split_once(after).unwrap().1.split(before).next().unwrap();
        std::fs::read_to_string(path).unwrap()
    };
    let tape = read("QUORATE_TAPE=", " cargo test");
    assert_eq!(simulation.replay(&tape).expect_err("the tape fails").invariant, "invariant");
    assert!(read("timeline: ", "\n").contains("no overdraft"));
}

#[test]
fn only_the_allowed_faults_are_injected() {
    let simulation = simulation(Bug::None).faults(&[Fault::PowerLoss]).members(1).seeds(0..1);
    let summary = simulation.check().unwrap();
    for fault in Fault::ALL {
        assert_eq!(summary.injected(*fault) > 0, *fault == Fault::PowerLoss, "{fault:?}");
    }
}

#[test]
fn invalid_tapes_are_rejected() {
    for (tape, message) in [
        ("", "no line `plan name SEED`"),
        ("nonsense", "not a decision: nonsense"),
        ("plan name 1\nplan members 0", "members must be in 1..=7"),
        ("plan name 1\nplan color red", "no field color"),
        ("plan name 1\nact at 5 word 5 Meteor", "not a known fault"),
    ] {
        let failure = simulation(Bug::None).replay(tape).expect_err("the tape is invalid");
        assert_eq!(failure.invariant, "tape");
        assert!(failure.message.contains(message), "{failure}");
    }
}

#[test]
fn a_tape_of_release_0_2_replays() {
    let tape = "plan name 1\nplan read_percent 30\nplan faults {PowerLoss: true}\n\
                act at 2000000 word 5 Act { fault: PowerLoss, member: 41, for_us: 300000 }";
    assert!(simulation(Bug::None).replay(tape).unwrap().injected(Fault::PowerLoss) > 0);
}

#[test]
fn the_raft_checkers_detect_violations() {
    raft::self_check();
    raft::votes::self_check();
    raft::committed_log::self_check();
}
