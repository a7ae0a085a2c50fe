//! Checks that every Rust block of docs/engine.md is an excerpt of an example, or of the functions
//! in this file.

use crate::harness::*;
use crate::machine::Shard;
use crate::sharded_kv::Command;
use quorate_engine::{Config, Node, PeerTls, RequestError};
use std::time::Duration;

const GUIDE: &str = include_str!("../../../docs/engine.md");
const BANK: &str = include_str!("../../src/bin/bank.rs");
const SOURCES: [&str; 3] =
    [BANK, include_str!("../../src/bin/sharded_kv.rs"), include_str!("guide.rs")];

#[test]
fn the_bank_fits_in_80_lines_and_the_guide_has_all_of_them() {
    assert!(BANK.lines().count() <= 80, "it has {} lines", BANK.lines().count());
    assert!(GUIDE.contains(BANK));
}

#[test]
fn every_rust_block_is_an_excerpt() {
    let unindent = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let blocks: Vec<&str> = GUIDE.split("```rust\n").skip(1).collect();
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
    assert_eq!(retry(&node, put_command("key", "value")).await, Ok(None));
    settle(async || use_groups(&node, put_command("key", "order")).await).await.unwrap();
    assert_eq!(get(&group(&node, "orders").await, "key").await.unwrap(), "order");

    let mut config = dir.config("new", &new_url, &urls);
    let join = eventually("the learner is added", async || Node::start(config.clone()).await.ok());
    let (added, new) = tokio::join!(add_member(&node, &new_url), join);
    added.unwrap();
    let members = settle(async || node.members().await).await.unwrap();
    assert_eq!(members.iter().filter(|member| !member.is_learner).count(), 2);
    stop_all([node, new]).await;

    enable_tls(&mut config);
    let refused = Node::<Shard>::start(config).await.unwrap_err();
    assert!(refused.to_string().contains("must be an https URL"), "{refused}");
}

async fn retry(node: &Node<Shard>, command: Command) -> Result<Option<String>, RequestError> {
    loop {
        match node.propose(command.clone()).await {
            Err(error) if error.is_transient() => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return result,
        }
    }
}

async fn use_groups(node: &Node<Shard>, command: Command) -> Result<(), RequestError> {
    node.create_group("orders").await?;
    let orders = node.group("orders").await?;
    orders.propose(command).await?;
    Ok(())
}

async fn add_member(node: &Node<Shard>, new_url: &str) -> Result<(), RequestError> {
    let id = node.add_learner(new_url).await?;
    // Start the new process now, with `new_url` as its own URL and an empty data directory.
    while let Err(error) = node.promote(id).await {
        if !error.is_transient() {
            return Err(error);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

fn enable_tls(config: &mut Config) {
    config.tls = Some(PeerTls {
        cert_file: "tls/member.pem".into(),
        key_file: "tls/member-key.pem".into(),
        ca_file: "tls/ca.pem".into(),
    });
}
