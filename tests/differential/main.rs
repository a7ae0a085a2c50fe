//! Differential test: sends the same generated requests to Quorate and to etcd 3.5, and compares
//! every response field by field, and every error by code and text.
//!
//! `generate` creates sequences of operations, and `runner` sends them to both servers in lockstep.
//! `normalise` masks the fields in which correct responses may differ (IDs, terms, sizes), and
//! `known` lists the intended differences. The first sequence that differs is shrunk and printed
//! with both responses.
//!
//! By default the test runs a few dozen sequences. Each sequence has its own seed, which is printed
//! on failure.
//!
//! | variable | meaning |
//! |---|---|
//! | `QUORATE_DIFFERENTIAL=N` | runs N sequences; with 2,000 or more, also fails if a listed difference never occurs |
//! | `QUORATE_DIFFERENTIAL_SEED` | sets the first seed |
//! | `QUORATE_DIFFERENTIAL_ALL=1` | continues after a difference, and does not shrink |

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the product tests run real processes on real files and sockets"
)]

mod call;
mod gateway;
mod generate;
mod inputs;
mod known;
mod migration;
mod normalise;
mod runner;
mod servers;
mod shrink;
mod symbols;
mod watch;

use generate::{SCENARIOS, Scenario, sequence};
use known::Differences;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use quorate::api::rpc_table::{RPCS, find};
use quorate_requires::requires;
use quorate_test_support::harness;
use runner::{Op, Runner};
use servers::Pair;
use shrink::Shrinker;
use std::fmt::Write as _;

const SHORT_SEQUENCES: u64 = 40;
/// Number of test sequences after which every intended difference in `known` should have occurred.
const STALE_AFTER: u64 = 2_000;
/// Maximum number of operations in a sequence.
const OPS_MAX: usize = 60;
/// Number of sequences that run on one pair of servers before the pair is replaced.
const PER_PAIR: u64 = 15;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

#[requires(etcd_35)]
#[test]
fn quorate_answers_as_etcd_does() {
    let etcd = servers::etcd_binary();
    harness::runtime().block_on(async {
        let long = number("QUORATE_DIFFERENTIAL");
        let first = number("QUORATE_DIFFERENTIAL_SEED").unwrap_or(1);
        let all = std::env::var_os("QUORATE_DIFFERENTIAL_ALL").is_some();
        let count = long.unwrap_or(SHORT_SEQUENCES);
        let mut known = Differences::new();
        let mut pair = Pair::start(&etcd, first / PER_PAIR).await;
        // `seen` counts the sequences that have run on the current pair of servers. `needs_restart`
        // is set when those servers cannot be reset for another sequence.
        let (mut seen, mut needs_restart) = (0, false);
        let (mut ops_run, mut differing, mut etcd_crashes) = (0, 0, 0);
        for seed in first..first + count {
            if seen == PER_PAIR || needs_restart {
                pair = Pair::start(&etcd, seed / PER_PAIR).await;
                seen = 0;
            }
            let mut ops = generated(seed);
            // Membership and downgrade RPCs affect the whole cluster, so skip them in a named
            // keyspace.
            let is_of_cluster = |op: &Op| find(op.path()).is_some_and(|rpc| RPCS[rpc].of_cluster);
            ops.retain(|op| !pair.is_named_keyspace || !is_of_cluster(op));
            let mut runner = Runner::new(&pair, &mut known);
            if seen > 0
                && let Some(difference) = runner.run(&runner::reset()).await
            {
                panic!("after seed {}, resetting: {difference:#?}", seed - 1);
            }
            let difference = runner.run(&ops).await;
            ops_run += runner.ops;
            seen += 1;
            needs_restart = difference.is_some() || scenario(seed).leaves_state();
            let Some(difference) = difference else { continue };
            if pair.has_etcd_crashed() {
                etcd_crashes += 1;
                continue;
            }
            if all {
                differing += 1;
                println!("seed {seed}, operation {}: {difference}", difference.at);
                continue;
            }
            let shrunk = Shrinker::new(&etcd, seed / PER_PAIR).shrink(ops.clone()).await;
            let is_reproducible = shrunk.is_some();
            let (ops, difference) = shrunk.unwrap_or((ops, difference));
            panic!("{}", failure_report(seed, is_reproducible, &ops, &difference));
        }
        println!("{count} sequences, {ops_run} operations; differences that are meant:");
        let stale = known.report();
        println!("etcd died {etcd_crashes} times of ranges that it could not make sense of");
        assert!(etcd_crashes <= 1 + count / 100, "too often for what it is taken for");
        assert_eq!(differing, 0, "of {count} sequences differ");
        assert!(
            long.is_none_or(|count| count < STALE_AFTER) || stale.is_empty(),
            "listed differences that never showed, to be struck out: {stale:?}"
        );
    });
}

fn scenario(seed: u64) -> Scenario {
    SCENARIOS[(seed % SCENARIOS.len() as u64) as usize]
}

/// Generates the sequence of operations for `seed`.
fn generated(seed: u64) -> Vec<Op> {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let tree = sequence(scenario(seed), OPS_MAX)
        .new_tree(&mut runner)
        .expect("the generator never rejects");
    tree.current()
}

/// Formats a failure report with the seed and operations needed to reproduce the difference.
fn failure_report(
    seed: u64,
    is_reproducible: bool,
    ops: &[Op],
    difference: &runner::Difference,
) -> String {
    let mut text = format!("seed {seed}: etcd and Quorate differ\n");
    if !is_reproducible {
        text.push_str("(fresh servers agree on it: it depends on an earlier sequence)\n");
    }
    for (at, op) in ops.iter().enumerate().take(difference.at + 1) {
        // Truncate the line, because a value can be megabytes long.
        let _ = writeln!(text, "{at:>3}. {} {:.2000}", op.path(), format!("{op:?}"));
    }
    let _ = writeln!(text, "{difference}");
    text
}
