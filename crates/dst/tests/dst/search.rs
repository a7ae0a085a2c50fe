//! Tests of the guided search.

use crate::bank::{Bank, Books, Bug, simulation};
use quorate_dst::coverage::{Kind, Mark};
use quorate_dst::job::Outcome;
use quorate_dst::kit::tape::Tape;
use quorate_dst::kit::trace::hash_bytes;
use quorate_dst::plan::{Plan, SECOND, Seed, variation};
use quorate_dst::search::simplify::simplify;
use quorate_dst::search::{Search, Space};
use quorate_dst::{Fault, Simulation};
use quorate_engine::InMemory;

/// The budget for the bug that needs three faults.
const RUNS: u64 = 200;

fn forgetful_bank() -> Simulation<InMemory<Bank>, Books, u64, i64> {
    let faults = [Fault::Crash, Fault::PowerLoss, Fault::Transfer];
    simulation(Bug::ForgetsAfterRetries).faults(&faults).members(3).groups(1)
}

#[test]
fn the_search_finds_a_bug_that_needs_three_faults_in_order() {
    let failure = forgetful_bank().search(RUNS).check().expect_err("the search finds the bug");
    assert_eq!(failure.invariant, "retry-applied-twice");
    assert_eq!(
        forgetful_bank().replay(&failure.tape).expect_err("the tape fails").message,
        failure.message
    );
}

#[test]
#[ignore = "takes minutes"]
fn independent_seeds_miss_that_bug() {
    assert!(forgetful_bank().seeds(0..RUNS).check().unwrap().reached("first retry") > 0);
}

/// Runs a search with made-up results. Up to `workers` runs are in progress, and the newest ends first.
fn search(workers: usize, corpus: Vec<Seed>) -> (Vec<Seed>, Search) {
    let mut search = Search::new(1, Space::of(Fault::ALL), corpus);
    let (mut seeds, mut running) = (Vec::new(), Vec::new());
    while seeds.len() < 300 || !running.is_empty() {
        if seeds.len() < 300
            && running.len() < workers
            && let Some(seed) = search.next_seed()
        {
            running.push(seeds.len());
            seeds.push(seed);
            continue;
        }
        let n = running.pop().expect("the search waits only for a run in progress");
        let hash = hash_bytes(seeds[n].to_string().as_bytes());
        let mut outcome = Outcome { events: hash % 1_000, ..Outcome::default() };
        let mark = Mark { at_us: hash % 9_000_000, member: Some(1), waiting: None };
        outcome
            .features
            .insert((Kind::Probe, hash % 50), (!hash.is_multiple_of(3)).then_some(mark));
        search.finish(n as u64, &seeds[n], &outcome);
    }
    search.end();
    (seeds, search)
}

#[test]
fn a_search_makes_the_same_runs_on_any_number_of_cores() {
    let seeds = search(1, Vec::new()).0;
    assert_eq!(seeds, search(16, Vec::new()).0);
    assert!(
        seeds.iter().any(|it| it.reseeded.iter().filter_map(variation::Branch::parse).count() > 1)
    );
    for seed in seeds {
        assert_eq!(variation::parse(&seed.to_string()), Ok(seed));
    }
}

#[test]
fn a_search_continues_from_its_corpus_with_new_plans() {
    let (first, ended) = search(1, Vec::new());
    let corpus: Vec<Seed> = ended.corpus().into_iter().cloned().collect();
    let second = search(1, corpus.clone()).0;
    assert!(!corpus.is_empty() && corpus.iter().all(|it| second.contains(it)));
    assert!(second.iter().all(|it| corpus.contains(it) || !first.contains(it)));
}

#[test]
fn a_mistyped_variation_is_refused() {
    for text in ["1/with.meteor:1", "1/crash.1:5", "1/crash.1.18446744073709551615:5"] {
        assert!(variation::parse(text).unwrap_err().contains("is not a seed"));
    }
}

#[test]
fn a_lasting_fault_makes_a_run_timed_and_no_timed_run_is_a_small_world() {
    let mut plan = Plan::of(&variation::parse("1/small:2/with.slow-wal:1").unwrap(), |_| {});
    plan.vary(&|_, _| true);
    assert!(plan.is_timed && plan.on(Fault::SlowWal) && !plan.is_small());
}

#[test]
fn a_tape_can_hold_the_long_heartbeat_interval_of_a_slow_cluster() {
    let plan = |seed| {
        let seed = variation::parse(&format!("{seed}/with.distant-link:1")).unwrap();
        let mut plan = Plan::of(&seed, |plan| plan.clients = 1);
        plan.vary(&|_, _| true);
        plan
    };
    let slowest = (1..500).map(plan).max_by_key(|plan| plan.tick_us).unwrap();

    assert!(slowest.tick_us > SECOND);
    assert_eq!(slowest.validate(&Tape(Vec::new())), Ok(()));
}

#[test]
fn a_seed_without_a_tape_shrinks_to_the_faults_and_the_time_that_it_needs() {
    let faults = [Fault::Crash, Fault::Pause, Fault::Reset];
    let plan = |seed: &Seed| {
        let mut plan = Plan::of(seed, |_| {});
        plan.vary(&|_, _| true);
        plan
    };
    let fails = |seed: &Seed| {
        let plan = plan(seed);
        let mut outcome = Outcome { events: plan.chaos_us, ..Outcome::default() };
        faults.into_iter().filter(|it| plan.on(*it)).for_each(|it| outcome.faults.fired(it));
        (plan.on(Fault::Pause) && plan.chaos_us >= 4 * SECOND).then_some(outcome)
    };
    let seed = variation::parse("1/with.crash:1/with.pause:1/with.reset:1").unwrap();
    let shrunk = plan(&simplify(&Space::of(&faults), &seed, &fails(&seed).unwrap(), &fails));
    assert_eq!(
        (faults.map(|it| shrunk.on(it)), shrunk.chaos_us),
        ([false, true, false], 4 * SECOND)
    );
}
