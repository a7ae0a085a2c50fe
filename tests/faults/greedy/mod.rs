//! Greedy clients send expensive requests to every RPC and HTTP route of three members. Meanwhile all
//! requests of a polite tenant must succeed, and each member's threads, memory and log must stay
//! bounded. The seed determines what is sent, but not the timing. tests/README.md lists the settings.

mod bounds;
mod habits;
mod plan;
mod polite;
mod requests;
mod tenants;

use crate::harness::{self, Cluster};
use bounds::Usage;
use plan::{BURST_DURATION, Plan};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};
use tenants::Tenants;
use tokio::task::JoinSet;

/// How long the polite tenant is measured alone.
const ALONE: Duration = Duration::from_secs(10);
/// How long the checks continue after the last burst, because abandoned work may still run.
const AFTERMATH: Duration = Duration::from_secs(10);
const FAILURES_SHOWN_MAX: usize = 20;

/// Returns whether the test has passed. The logs and the plan are written to `dir`.
pub async fn run(dir: &Path) -> bool {
    let flags = ["--auth-token-ttl=86400", "--quota-backend-bytes=4294967296"];
    let mut cluster = Cluster::prepare("greedy", crate::MEMBERS, &flags);
    for member in &mut cluster.members {
        member.log = dir.join(format!("greedy-{}.log", member.name));
    }
    bounds::start_capped(&mut cluster);
    let tenants = Tenants::create(&cluster).await;
    let plan = Plan::new(&requests::all(&tenants), &tenants);
    std::fs::write(dir.join("greedy-plan.txt"), plan.to_string()).expect("our own directory");
    let duration = BURST_DURATION * plan.rounds.len() as u32;
    println!("greedy: seed {}, {duration:?}", plan.seed);

    let alone = polite::run(&tenants, ALONE).await;
    assert!(alone.failures.is_empty(), "without greedy clients: {:?}", alone.failures);
    let mut usages: Vec<Usage> = cluster.members.iter().map(Usage::of).collect();
    // On their own thread, the greedy clients cannot delay the polite tenant's tasks.
    let greedy = std::thread::spawn(move || harness::runtime().block_on(send(plan)));
    let polite = async {
        let beside = polite::run(&tenants, duration).await;
        (beside, polite::run(&tenants, AFTERMATH).await)
    };
    let ((beside, after), ()) =
        futures_util::future::join(polite, bounds::sample(&mut usages, duration + AFTERMATH)).await;
    greedy.join().expect("the greedy clients end");

    polite::print_latencies(&alone, &beside);
    let mut failures = Vec::new();
    for (usage, member) in usages.iter().zip(&mut cluster.members) {
        failures.extend(usage.check(member, duration + AFTERMATH));
    }
    failures.extend(beside.failures);
    failures
        .extend(after.failures.iter().map(|failure| format!("after the last burst, {failure}")));
    for failure in failures.iter().take(FAILURES_SHOWN_MAX) {
        println!("FAILED: greedy: {failure}");
    }
    match failures.len() {
        0 => println!("ok: the greedy clients stopped nobody"),
        count => {
            println!("FAILED: greedy: {count} in all; greedy-plan.txt lists each second's bursts")
        }
    }
    failures.is_empty()
}

/// Sends all bursts, and reports how much of them the members have served.
async fn send(plan: Plan) {
    let (mut bursts, mut due) = (JoinSet::new(), Instant::now());
    for round in plan.rounds {
        for burst in round {
            bursts.spawn(async move { (habits::send(&burst).await, burst.name) });
        }
        due += BURST_DURATION;
        tokio::time::sleep_until(due.into()).await;
    }
    let (mut sent, mut tried, mut served) = (0, BTreeSet::new(), BTreeSet::new());
    for (counts, name) in bursts.join_all().await {
        sent += counts.sent.into_inner();
        if counts.served.into_inner() > 0 {
            served.insert(name.clone());
        }
        tried.insert(name);
    }
    println!("{sent} greedy requests to {} RPCs and routes", tried.len());
    println!(
        "no successful response was read from: {:?}",
        tried.difference(&served).collect::<Vec<_>>()
    );
    assert!(sent > 0, "the greedy clients could not connect");
}
