//! Checks that every Rust block of the engine's guides is an excerpt of an example or a test.

use crate::harness::*;
use crate::machine::Shard;
use crate::sharded_kv::Command;
use quorate_engine::{Config, Node, PeerTls, RequestError};

const GUIDE: &str = include_str!("../../../docs/engine/README.md");
const BANK: &str = include_str!("../../src/bin/bank.rs");
const PAGES: [&str; 11] = [
    GUIDE,
    include_str!("../../../docs/engine/cluster.md"),
    include_str!("../../../docs/engine/failed-groups.md"),
    include_str!("../../../docs/engine/operations.md"),
    include_str!("../../../docs/engine/sessions.md"),
    include_str!("../../../docs/engine/sharding.md"),
    include_str!("../../../docs/engine/simulator-features.md"),
    include_str!("../../../docs/engine/state.md"),
    include_str!("../../../docs/engine/own-store.md"),
    include_str!("../../../docs/engine/upgrades.md"),
    include_str!("../../../docs/engine/waiting.md"),
];
const SOURCES: [&str; 15] = [
    BANK,
    include_str!("../../src/bin/accounts/machine.rs"),
    include_str!("../../src/bin/accounts/main.rs"),
    include_str!("sharding.rs"),
    include_str!("simulated_accounts.rs"),
    include_str!("../../src/bin/sharded_kv.rs"),
    include_str!("../../src/bin/sqlite.rs"),
    include_str!("failures.rs"),
    include_str!("guide.rs"),
    include_str!("operations.rs"),
    include_str!("own_connections.rs"),
    include_str!("queue.rs"),
    include_str!("simulated_services.rs"),
    include_str!("versions.rs"),
    include_str!("waiting.rs"),
];

#[test]
fn the_bank_fits_in_70_lines_and_the_guide_has_all_of_them() {
    assert!(BANK.lines().count() <= 70, "it has {} lines", BANK.lines().count());
    assert!(GUIDE.contains(BANK));
}

#[test]
fn every_rust_block_is_an_excerpt() {
    let unindent = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let blocks: Vec<&str> = PAGES.iter().flat_map(|it| it.split("```rust\n").skip(1)).collect();
    assert!(!blocks.is_empty());
    for block in blocks.iter().map(|rest| rest.split_once("```").unwrap().0) {
        let is_excerpt = SOURCES.iter().any(|source| unindent(source).contains(&unindent(block)));
        assert!(is_excerpt, "this block of the guide is in no source file:\n{block}");
    }
}

#[tokio::test]
async fn the_snippets_run() {
    let (dir, urls, new_url) = (TempDir::new("guide"), [free_url()], free_url());
    let node = start_all(&dir.configs(&urls)).await.remove(0);
    settle(async || use_groups(&node, put_command("key", "order")).await).await.unwrap();
    assert_eq!(get(&group(&node, "orders").await, "key").await.unwrap(), "order");

    let mut config = dir.config("new", &new_url, &urls);
    let join =
        WAIT.until_async("the learner is added", async || Node::start(config.clone()).await.ok());
    let (added, new) = tokio::join!(add_member(&node, &new_url), join);
    added.unwrap();
    let is_promoted =
        async || node.members().await.ok()?.iter().all(|it| !it.is_learner).then_some(());
    WAIT.until_async("the learner is promoted", is_promoted).await;
    stop_all([node, new]).await;

    give_values(&mut config);
    assert_eq!(config.context.get::<Settings>().unwrap().workers, 4);
    enable_tls(&mut config);
    let refused = Node::<Shard>::start(config).await.unwrap_err();
    assert!(refused.to_string().contains("must be an https URL"), "{refused}");
}

async fn use_groups(node: &Node<Shard>, command: Command) -> Result<(), RequestError> {
    node.create_group("orders").await?;
    let orders = node.group("orders").await?;
    orders.propose(command).await?;
    Ok(())
}

async fn add_member(node: &Node<Shard>, new_url: &str) -> Result<(), RequestError> {
    let id = node.add_learner(new_url).await?;
    node.promote_when_ready(id).await?;
    // Start the new process now, with `new_url` as its own URL and an empty data directory.
    Ok(())
}

fn enable_tls(config: &mut Config) {
    config.tls = Some(PeerTls {
        cert_file: "tls/member.pem".into(),
        key_file: "tls/member-key.pem".into(),
        ca_file: "tls/ca.pem".into(),
    });
}

struct Settings {
    workers: usize,
}

fn give_values(config: &mut Config) {
    config.context.insert(Settings { workers: 4 });
}
