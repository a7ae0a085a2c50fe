//! The backups and data directories that tests/compat/record/engine.rs wrote with earlier releases
//! open with all their content.

use crate::bank::Bank;
use crate::harness::*;
use crate::ledger::Ledger;
use crate::machine::Shard;
use quorate_dst::Machine;
use quorate_engine::{InMemory, InStore, Node, SessionId};
use std::process::Command;

const RELEASES: [&str; 3] = ["0ecce281", "21e25368", "1b4d005d"];
const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/compat/data");

/// Starts one member on the recorded data directory, and one on the restored backup.
async fn open<M: Machine>(commit: &str, name: &str) -> (TempDir, Vec<Node<M>>) {
    let dir = TempDir::new(&format!("compat-{commit}-{name}"));
    let archive = format!("{DATA}/{commit}-engine.tar.gz");
    let unpacked = Command::new("tar").args(["-xzf", &archive, "-C"]).arg(&dir.0).status();
    assert!(unpacked.unwrap().success());
    let configs = [name, "restored"].map(|name| {
        let urls = [free_url()];
        dir.config(name, &urls[0], &urls)
    });
    Node::<M>::restore(&configs[1], &[dir.0.join(format!("{name}.backup"))]).unwrap();
    (dir, start_all_of(&configs).await)
}

#[tokio::test]
async fn a_released_state_in_memory_opens() {
    for commit in RELEASES {
        let (_dir, nodes) = open::<InMemory<Bank>>(commit, "memory").await;
        for node in &nodes {
            let balance = async || Ok(node.read().await?.read(|bank| bank.0["alice"]));
            assert_eq!(settle(balance).await, Ok(7));
        }
        stop_all(nodes).await;
    }
}

#[tokio::test]
async fn released_trees_open_in_every_group() {
    for commit in RELEASES {
        let (_dir, nodes) = open::<Shard>(commit, "trees").await;
        for node in &nodes {
            for name in ["default", "everywhere", "placed"] {
                assert_eq!(get(&group(node, name).await, "name").await, Some(name.repeat(1_000)));
            }
        }
        stop_all(nodes).await;
    }
}

#[tokio::test]
async fn a_released_store_opens_with_its_session() {
    for commit in RELEASES {
        let (dir, nodes) = open::<InStore<Ledger>>(commit, "store").await;
        let session =
            SessionId(std::fs::read_to_string(dir.0.join("session")).unwrap().parse().unwrap());
        for node in &nodes {
            let retry = async || node.default_group().propose_once(session, 2, 20).await;
            assert_eq!(settle(retry).await, Ok(2));
            let numbers = settle(async || node.read().await).await.unwrap();
            assert_eq!(*numbers.lock().unwrap(), [10, 20]);
        }
        stop_all(nodes).await;
    }
}
