//! The `applications` tier: the engine's features for other state machines than etcd's. A job queue and
//! a store of its own each use sessions, time, the stream of commands and, in half of the seeds, an upgrade.
//! In one seed of eight, groups send each other commands instead.

#[path = "../../examples/src/bin/accounts/machine.rs"]
mod accounts;
#[path = "../../examples/tests/node/forwarder.rs"]
mod forwarder;
#[expect(dead_code, reason = "the planted bugs are for the tests of `Simulation`")]
#[path = "../../examples/tests/node/ledger.rs"]
pub mod ledger;
#[expect(
    dead_code,
    clippy::disallowed_methods,
    reason = "the planted bugs are for the tests of `Simulation`"
)]
#[path = "../../examples/tests/node/queue.rs"]
mod queue;
#[path = "../../examples/tests/node/simulated_accounts.rs"]
mod simulated_accounts;
mod timed_ledger;

use queue::v2::{Command, Queue};
use queue::{Reply, v1};
use quorate_dst::job::{Job, Outcome};
use quorate_dst::{Retry, Simulation, Workload};
use quorate_engine::{InMemory, InStore, MemoryView};
use std::collections::BTreeMap;
use timed_ledger::TimedLedger;

/// The jobs, their leases, and the count that version 2 adds.
type Jobs = (BTreeMap<u64, String>, BTreeMap<u64, u64>, Option<u64>);

fn has_store(job: &Job) -> bool {
    job.seed.number & 1 == 1
}

fn is_upgraded(job: &Job) -> bool {
    job.seed.number & 2 == 2
}

fn has_messages(job: &Job) -> bool {
    job.seed.number % 16 >= 14
}

pub fn run(job: &Job) -> Outcome {
    match (has_store(job), is_upgraded(job)) {
        (false, _) if has_messages(job) => simulated_accounts::simulation::<false>().run_job(job),
        (true, _) if has_messages(job) => forwarder::simulation().run_job(job),
        (false, false) => queue().run_job(job),
        (false, true) => {
            let state = |view: &MemoryView<v1::Queue>| view.read(|queue| jobs(queue, None));
            queue().upgrade_from::<InMemory<v1::Queue>>(state).run_job(job)
        }
        (true, false) => ledger::<1>().run_job(job),
        (true, true) => ledger::<2>().upgrade_from::<InStore<TimedLedger<1>>>(numbers).run_job(job),
    }
}

pub fn describe_plan(job: &Job) -> Result<String, String> {
    if has_messages(job) {
        let plan = match has_store(job) {
            true => forwarder::simulation().describe_plan(job),
            false => simulated_accounts::simulation::<false>().describe_plan(job),
        };
        return Ok(format!("messages, own store {} {}", has_store(job), plan?));
    }

    let plan =
        if has_store(job) { ledger::<1>().describe_plan(job) } else { queue().describe_plan(job) };
    Ok(format!("own store {} upgrade {} {}", has_store(job), is_upgraded(job), plan?))
}

fn jobs(queue: &v1::Queue, finished: Option<u64>) -> Jobs {
    (queue.jobs.clone(), queue.leases.clone(), finished)
}

fn queue() -> Simulation<InMemory<Queue>, Jobs, (), u64> {
    let workload =
        Workload::<InMemory<Queue>>::with_replies(|client, replies| match replies.last() {
            Some(Reply::Claimed(Some((id, _)))) if !client.one_in(3) => Command::Finish(*id),
            Some(Reply::Pushed(id)) if client.one_in(5) => Command::Cancel(*id),
            _ if client.one_in(2) => Command::Claim { lease_ms: client.pick(&[1, 700, 3_000]) },
            _ => Command::Push(client.pick(&["a", "b"]).into()),
        });
    let workload = workload.reads(|_| (), |view, ()| view.read(|new| new.queue.pushed));
    Simulation::new(workload.retry(Retry::InSession), |view| {
        view.read(|new| jobs(&new.queue, new.finished))
    })
    .with_time_jumps()
}

fn numbers(view: &ledger::Numbers) -> Vec<u64> {
    crate::isolation::lock(view).clone()
}

fn ledger<const VERSION: u32>() -> Simulation<InStore<TimedLedger<VERSION>>, Vec<u64>, (), usize> {
    let workload = Workload::<InStore<TimedLedger<VERSION>>>::new(|client| client.between(0, 2));
    let workload = workload.reads(|_| (), |view, ()| numbers(view).len());
    Simulation::new(workload.retry(Retry::InSession), numbers).with_time_jumps()
}
