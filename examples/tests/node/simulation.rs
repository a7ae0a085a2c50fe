//! Runs the state machines of both examples in the simulator.

use crate::bank::{Bank, Command};
use crate::sharded_kv::{self, Shard, get};
use quorate_dst::{Simulation, Workload};
use quorate_engine::InMemory;
use std::collections::BTreeMap;

#[test]
fn bank() {
    const ACCOUNTS: [&str; 2] = ["alice", "bob"];
    let workload = Workload::<InMemory<Bank>>::new(|client| Command::Add {
        account: client.pick(&ACCOUNTS).to_owned(),
        amount: client.pick(&[-30, -5, 10, 20]),
    })
    .reads(
        |client| client.pick(&ACCOUNTS),
        |view, account| view.read(|bank| bank.0.get(*account).copied()),
    );
    let add = |balances: &mut BTreeMap<String, u64>, Command::Add { account, amount }: &Command| {
        let balance = balances.entry(account.clone()).or_default();
        *balance = balance.checked_add_signed(*amount).ok_or("balance out of range")?;
        Ok(*balance)
    };
    let summary = Simulation::new(workload, |view| view.read(|bank| bank.0.clone()))
        .model(BTreeMap::new(), add, |balances, account| balances.get(*account).copied())
        .seeds(0..5)
        .run();
    assert!(summary.commands > 0);
}

#[test]
fn sharded_kv() {
    use sharded_kv::Command;
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let workload = Workload::<Shard>::new(|client| {
        let key = client.pick(&KEYS).to_owned();
        match client.one_in(4) {
            true => Command::Delete { key },
            false => Command::Put { key, value: format!("{}/{}", client.id(), client.sequence()) },
        }
    })
    .reads(|client| client.pick(&KEYS), |view, key| get(view, key).unwrap());
    let apply = |map: &mut BTreeMap<String, String>, command: &Command| match command.clone() {
        Command::Put { key, value } => map.insert(key, value),
        Command::Delete { key } => map.remove(&key),
    };
    let summary = Simulation::new(workload, |view| KEYS.map(|key| get(view, key).unwrap()))
        .model(BTreeMap::new(), apply, |map, key| map.get(*key).cloned())
        .groups(8)
        .seeds(0..5)
        .run();
    assert!(summary.commands > 0);
}

#[test]
fn the_guide_shows_both_tests_in_at_most_30_lines_each() {
    let guide = include_str!("../../../docs/engine/simulator.md");
    let blocks = guide.split("```rust\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let blocks: Vec<&str> = blocks.collect();
    let [imports, bank, sharded_kv] = blocks[..] else { panic!("{} blocks", blocks.len()) };
    assert!(blocks.iter().all(|block| include_str!("simulation.rs").contains(block)));
    for test in [bank, sharded_kv] {
        // Each test must fit in 30 lines, including one more line to import the state machine.
        assert!(imports.lines().count() + test.lines().count() < 30, "{test}");
    }
}
