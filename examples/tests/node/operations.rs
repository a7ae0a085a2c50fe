//! Status, metrics, backups and the recovery from a lost quorum, for a store of the application's own.

use crate::harness::*;
use crate::ledger::Ledger;
use crate::machine::Shard;
use quorate_engine::{Config, Group, InStore, LogIndex, Node, RequestError};
use std::path::Path;
use std::time::Duration;

type Machine = InStore<Ledger>;

async fn add(group: &Group<Machine>, number: u64) {
    let session =
        settle(async || group.open_session(Duration::from_secs(600)).await).await.unwrap();
    settle(async || group.propose_once(session, 1, number).await).await.unwrap();
}

async fn numbers(node: &Node<Machine>, name: &str) -> Vec<u64> {
    let read = async || node.group(name).await?.read().await;
    settle(read).await.unwrap().lock().unwrap().clone()
}

#[tokio::test]
async fn a_learner_that_is_added_at_once_does_not_hold_back_a_new_cluster() {
    let (dir, urls) = (TempDir::new("at-once"), [free_url()]);
    let node = Node::<Machine>::start(dir.configs(&urls).remove(0)).await.unwrap();
    settle(async || node.add_learner(&free_url()).await).await.unwrap();
    add(node.default_group(), 1).await;
    stop_all([node]).await;
}

async fn restore(config: Config) -> Result<Node<Machine>, Box<dyn std::error::Error>> {
    let backup = config.data_dir.with_file_name("backup");
    Node::<Machine>::restore(&config, &[backup])?;
    let node = Node::<Machine>::start(config).await?;
    Ok(node)
}

#[track_caller]
fn assert_refused(config: &Config, files: &[&Path], phrase: &str) {
    let error = Node::<Machine>::restore(config, files).unwrap_err().to_string();
    assert!(error.contains(phrase), "{error}");
}

#[tokio::test]
async fn a_backup_restores_a_cluster_and_a_wrong_file_changes_nothing() {
    let (dir, urls) = (TempDir::new("backup"), [(); 3].map(|()| free_url()));
    let (configs, backup) = (dir.configs(&urls), dir.0.join("backup"));
    let nodes = start_all_of::<Machine>(&configs).await;
    settle(async || nodes[0].create_group("other").await).await.unwrap();
    add(nodes[0].default_group(), 1).await;
    add(&settle(async || nodes[1].group("other").await).await.unwrap(), 2).await;
    WAIT.until_async("the directory is found missing", async || {
        let error = nodes[2].backup(dir.0.join("missing/backup")).await.unwrap_err().to_string();
        error.contains("missing: ").then_some(())
    })
    .await;
    WAIT.until_async("a backup is saved", async || nodes[2].backup(&backup).await.ok()).await;
    add(nodes[0].default_group(), 3).await;
    let old_cluster = nodes[0].cluster_id();
    stop_all(nodes).await;

    assert_refused(&configs[0], &[&backup], "already holds a member");
    configs.iter().for_each(|config| std::fs::remove_dir_all(&config.data_dir).unwrap());
    let (bytes, wrong) = (std::fs::read(&backup).unwrap(), dir.0.join("wrong"));
    for (content, phrase) in [
        (&b"text"[..], "not written by"),
        (&bytes[..bytes.len() - 1], "truncated"),
        (&[&bytes[..], b"!"].concat(), "follows its end"),
    ] {
        std::fs::write(&wrong, content).unwrap();
        assert_refused(&configs[0], &[&wrong], phrase);
    }
    assert_refused(&configs[0], &[], "no backup file");
    let mut renamed = configs[0].clone();
    renamed.cluster_name = "another".into();
    assert_refused(&renamed, &[&backup], "a cluster named \"test\"");
    assert!(!configs[0].data_dir.exists());
    let error = Node::<Shard>::restore(&configs[0], &[&backup]).unwrap_err();
    assert!(error.to_string().contains("has no place for its data"), "{error}");

    let mut nodes = Vec::new();
    for config in &configs {
        if nodes.len() == 2 {
            // A quorum serves before the last member has started.
            add(Node::default_group(&nodes[1]), 4).await;
        }
        nodes.push(restore(config.clone()).await.unwrap());
    }
    assert_ne!(nodes[0].cluster_id(), old_cluster);
    assert_eq!(numbers(&nodes[2], "default").await, [1, 4]);
    assert_eq!(numbers(&nodes[0], "other").await, [2]);
    let mut commands = nodes[0].default_group().commands_after(LogIndex::ZERO);
    let Err(RequestError::LogTrimmed { up_to }) = commands.next().await else { panic!("no gap") };
    assert_eq!(nodes[0].default_group().commands_after(up_to).next().await.unwrap().1, 4);
    stop_all(nodes).await;
}

#[tokio::test]
async fn groups_on_other_members_are_named_and_restored_from_their_backups() {
    let (dir, urls) = (TempDir::new("parts"), [(); 2].map(|()| free_url()));
    let nodes = start_all_of::<Machine>(&dir.configs(&urls)).await;
    settle(async || nodes[0].create_placed_group("placed", 1).await).await.unwrap();
    let host = settle(async || nodes[0].hosts("placed").await).await.unwrap()[0].id;
    let (host, other) =
        if nodes[0].id() == host { (&nodes[0], &nodes[1]) } else { (&nodes[1], &nodes[0]) };
    add(&settle(async || host.group("placed").await).await.unwrap(), 1).await;
    let (with, without) = (dir.0.join("with"), dir.0.join("without"));
    WAIT.until_async("a backup is saved", async || host.backup(&with).await.ok()).await;
    add(other.default_group(), 2).await;
    assert_eq!(other.backup_hosted(&without).await.unwrap(), ["placed"]);
    stop_all(nodes).await;

    let config = dir.config("restored", &urls[0], &urls[..1]);
    assert_refused(&config, &[&without], "lacks the groups [\"placed\"]");
    Node::<Machine>::restore(&config, &[without, with]).unwrap();
    let node = Node::start(config).await.unwrap();
    assert_eq!(
        (numbers(&node, "default").await, numbers(&node, "placed").await),
        (vec![2], vec![1])
    );
    stop_all([node]).await;
}

#[tokio::test]
async fn members_that_started_empty_give_way_to_a_restored_one() {
    let (dir, urls) = (TempDir::new("missed"), [(); 3].map(|()| free_url()));
    let source = Node::<Machine>::start(dir.config("source", &urls[0], &urls[..1])).await.unwrap();
    add(source.default_group(), 1).await;
    WAIT.until_async("a backup is saved", async || source.backup(dir.0.join("backup")).await.ok())
        .await;
    stop_all([source]).await;

    let configs = dir.configs(&urls);
    let mut missed = Vec::new();
    for config in &configs[1..] {
        missed.push(Node::<Machine>::start(config.clone()).await.unwrap());
    }
    settle(async || missed[0].members().await).await.unwrap();
    let first = restore(configs[0].clone()).await.unwrap();

    for (node, config) in missed.iter().zip(&configs[1..]) {
        let exited = tokio::time::timeout(Duration::from_secs(30), node.exited()).await;
        assert!(exited.expect("the member gives way").is_err());
        let refusal = Node::<Machine>::start(config.clone()).await.err().unwrap().to_string();
        assert!(refusal.contains("was restored from a backup"), "{refusal}");
    }
    std::fs::remove_dir_all(&configs[1].data_dir).unwrap();
    let second = restore(configs[1].clone()).await.unwrap();
    assert_eq!(numbers(&second, "default").await, [1]);
    stop_all([first, second]).await;
}

#[tokio::test]
async fn force_new_cluster_acts_again_only_after_a_start_without_it() {
    let (dir, urls) = (TempDir::new("force-once"), [free_url()]);
    let config = dir.configs(&urls).remove(0);
    stop_all(start_all_of::<Machine>(std::slice::from_ref(&config)).await).await;

    for (is_forced, members) in [(true, 1), (true, 2), (true, 2), (false, 2), (true, 1)] {
        if is_forced {
            Node::<Machine>::force_new_cluster(&config).unwrap();
        }
        let node = Node::<Machine>::start(config.clone()).await.unwrap();
        assert_eq!(settle(async || node.members().await).await.unwrap().len(), members);
        if members == 1 {
            settle(async || node.add_learner(&free_url()).await).await.unwrap();
        }
        stop_all([node]).await;
    }
}

#[tokio::test]
async fn a_survivor_becomes_a_cluster_and_its_learners_are_promoted() {
    let (dir, urls) = (TempDir::new("survivor"), [(); 4].map(|()| free_url()));
    let configs = dir.configs(&urls[..2]);
    let nodes = start_all_of::<Machine>(&configs).await;
    settle(async || nodes[0].create_group("other").await).await.unwrap();
    add(&settle(async || nodes[0].group("other").await).await.unwrap(), 1).await;
    let running = Node::<Machine>::force_new_cluster(&configs[0]).unwrap_err();
    assert!(running.to_string().contains("in use"), "{running}");
    stop_all(nodes).await;
    assert!(Node::<Machine>::force_new_cluster(&dir.config("empty", &urls[0], &urls)).is_err());

    assert!(Node::<Machine>::force_new_cluster(&configs[0]).unwrap().is_empty());
    let mut nodes = vec![Node::<Machine>::start(configs[0].clone()).await.unwrap()];
    for url in &urls[2..] {
        let id = settle(async || nodes[0].add_learner(url).await).await.unwrap();
        settle(async || nodes[0].promote_when_ready(id).await).await.unwrap();
    }
    for (name, url) in ["c", "d"].into_iter().zip(&urls[2..]) {
        nodes.push(Node::start(dir.config(name, url, &urls[..1])).await.unwrap());
    }
    WAIT.until_async("both learners are voters", async || {
        let members = nodes[0].members().await.ok()?;
        (members.iter().filter(|member| !member.is_learner).count() == 3).then_some(())
    })
    .await;
    assert_eq!(numbers(&nodes[2], "other").await, [1]);

    let status = WAIT
        .until_async("a leader's followers have caught up", async || {
            let leader = nodes.iter().find(|node| node.leader() == Some(node.id()))?;
            let status = leader.status().await.ok()?;
            let lags: Vec<u64> = status.groups[0].peers.iter().map(|peer| peer.lag).collect();
            (lags == [0, 0]).then_some(status)
        })
        .await;
    assert_eq!(Vec::from_iter(status.groups.iter().map(|it| &it.name)), ["default", "other"]);
    assert_eq!(Vec::from_iter(status.peers.into_values()), [true, true]);
    let metrics = nodes[2].metrics().await.unwrap();
    assert!(metrics.contains("\nquorate_engine_groups 2\n"), "{metrics}");
    let page = include_str!("../../../docs/engine/operations.md");
    for line in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE quorate_engine_")) {
        assert!(page.contains(&format!("`{}`", line.split(' ').next().unwrap())), "{line}");
    }
    assert_eq!(nodes[1].scrub().await.unwrap().pages, 0);
    stop_all(nodes).await;

    let stores = configs[0].data_dir.join("member/state");
    std::fs::remove_dir_all(&stores).unwrap();
    let node = Node::<Machine>::start(configs[0].clone()).await.unwrap();
    let error = node.exited().await.unwrap_err();
    assert!(error.to_string().contains("its files were deleted"), "{error}");
}
