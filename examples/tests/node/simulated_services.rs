//! Simulates machines that use versions, time, sessions and stores of their own, with and without
//! planted bugs.

use crate::ledger::{self, Ledger};
use crate::queue::v2::{Bug, Command, Queue};
use crate::queue::{Reply, v1};
use quorate_dst::{Failure, Fault, Retry, Simulation, Summary, Workload};
use quorate_engine::{InMemory, InStore};
use std::collections::BTreeMap;
use std::time::Duration;

/// The jobs, the leases, and the number of jobs that the queue does not account for.
type State = (BTreeMap<u64, String>, BTreeMap<u64, u64>, u64);

fn state(queue: &v1::Queue, finished: Option<u64>) -> State {
    let lost = finished.map_or(0, |finished| queue.pushed - finished - queue.jobs.len() as u64);
    (queue.jobs.clone(), queue.leases.clone(), lost)
}

fn queue() -> Simulation<InMemory<Queue>, State> {
    let workload =
        Workload::<InMemory<Queue>>::with_replies(|client, replies| match replies.last() {
            Some(Reply::Claimed(Some((id, _)))) if !client.one_in(3) => Command::Finish(*id),
            Some(Reply::Pushed(id)) if client.one_in(5) => Command::Cancel(*id),
            _ if client.one_in(2) => Command::Claim { lease_ms: client.between(100, 2_000) },
            _ => Command::Push(format!("job at {}", client.now_ms())),
        })
        .retry(Retry::InSession);
    Simulation::new(workload, |view| view.read(|it| state(&it.queue, it.finished)))
        .upgrade_from::<InMemory<v1::Queue>>(|view| view.read(|queue| state(queue, None)))
        .invariant("no job is lost", |(_, _, lost)| *lost == 0)
}

fn ledger() -> Simulation<InStore<Ledger>, Vec<u64>, (), usize> {
    let workload = Workload::<InStore<Ledger>>::new(|client| client.between(0, 1 << 40))
        .reads(|_| (), |view, ()| view.lock().unwrap().len())
        .retry(Retry::InSession);
    Simulation::new(workload, |view| view.lock().unwrap().clone())
}

#[track_caller]
fn assert_reached(summary: &Summary, probes: &[&str]) {
    for probe in probes {
        assert!(summary.reached(probe) > 0, "{probe} was not reached");
    }
}

#[track_caller]
fn assert_found(result: Result<Summary, Box<Failure>>, invariant: &str, phrase: &str) {
    let failure = result.expect_err("the bug is found");
    assert!(failure.invariant == invariant && failure.message.contains(phrase), "{failure}");
}

#[test]
fn a_correct_queue_passes() {
    let summary = queue().seeds(0..10).run();
    assert_reached(
        &summary,
        &[
            "managed/state-migrated",
            "managed/newer-command-refused",
            "managed/activation-refused",
            "managed/idle-group-advanced",
            "managed/retry-recognized",
            "raft/lost-proposal-resent",
            "managed/expired-session-refused",
        ],
    );
}

/// Only in a burst do commands arrive together. With sessions they seldom do, because each of its
/// clients first opens one.
#[test]
fn a_correct_queue_passes_with_command_batches() {
    let faults = [Fault::Burst, Fault::Crash, Fault::LostReply];
    let workload = Workload::<InMemory<Queue>>::new(|_| Command::Push("job".into()));
    let simulation: Simulation<InMemory<Queue>, State> =
        Simulation::new(workload, |view| view.read(|it| state(&it.queue, it.finished)));

    let summary = simulation
        .upgrade_from::<InMemory<v1::Queue>>(|view| view.read(|queue| state(queue, None)))
        .invariant("no job is lost", |(_, _, lost)| *lost == 0)
        .faults(&faults)
        .search(40)
        .run();
    assert_reached(&summary, &["raft/commands-batched"]);
}

#[test]
fn a_tape_repeats_a_run_that_first_waits_for_its_versions() {
    for seed in 0..2 {
        let run = queue().seeds(seed..seed + 1).check().unwrap();
        assert_eq!(queue().replay(&queue().record(seed)).unwrap().trace_hash, run.trace_hash);
    }
}

#[test]
fn a_correct_store_passes() {
    let summary = ledger().seeds(0..10).run();
    assert!(summary.snapshots > 0 && summary.reads > 0);
    assert_reached(&summary, &["managed/store-deleted", "managed/retry-recognized"]);
    assert_reached(&summary, &["restore/left-out-group-returns"]);
}

#[test]
fn bugs_in_a_migration_and_in_the_use_of_time_are_found() {
    for (bug, invariant, phrase) in [
        (Bug::MigrationDropsClaimedJobs, "invariant", "migrates to version 2"),
        (Bug::MigrationDiffersByMember, "nondeterministic-apply", "`OpenContext::member`"),
        (Bug::ChangesEarly, "incompatible-versions", "gives different states"),
        (Bug::ReadsClock, "nondeterministic-apply", "a clock"),
        (Bug::LatestDeadline, "wrong-deadline", "changed the state"),
        (Bug::EarlyDeadline, "wrong-deadline", "without end"),
    ] {
        let began = std::time::Instant::now();
        assert_found(queue().context(bug).shrink_for(Duration::ZERO).check(), invariant, phrase);
        println!("{bug:?} was found in {:.1?}", began.elapsed());
    }
}

#[test]
fn bugs_in_a_store_are_found() {
    for (bug, invariant, phrase) in [
        (ledger::Bug::SyncDoesNothing, "store-not-durable", "but had synced index"),
        (ledger::Bug::SyncsOnlyItsIndex, "store-not-durable", "reopening changes the state"),
        (ledger::Bug::CommitsIndexFirst, "store-not-durable", "and their index atomically"),
        (ledger::Bug::SnapshotSeesLaterCommits, "incomplete-snapshot", "has another state"),
        (ledger::Bug::RestoreIsNotSynced, "incomplete-snapshot", "after it was restored"),
    ] {
        let began = std::time::Instant::now();
        assert_found(ledger().context(bug).shrink_for(Duration::ZERO).check(), invariant, phrase);
        println!("{bug:?} was found in {:.1?}", began.elapsed());
    }
}
