//! Clusters that run inside the test process.

use crate::machine::Shard;
use crate::sharded_kv::{self, Command};
pub use crate::temporary::*;
use quorate_dst::Machine;
use quorate_engine::{Config, Group, Node, RequestError};
use std::fmt::Debug;

pub async fn start(config: &Config) -> Node<Shard> {
    Node::start(config.clone()).await.unwrap()
}

pub async fn start_all(configs: &[Config]) -> Vec<Node<Shard>> {
    start_all_of(configs).await
}

/// Starts the members, and waits until each of them sees all members as started.
pub async fn start_all_of<M: Machine>(configs: &[Config]) -> Vec<Node<M>> {
    let mut nodes = Vec::new();
    for config in configs {
        nodes.push(Node::start(config.clone()).await.unwrap());
    }
    for node in &nodes {
        WAIT.until_async("all members have started", async || {
            node.members().await.ok()?.iter().all(|it| !it.name.is_empty()).then_some(())
        })
        .await;
    }
    nodes
}

pub async fn stop_all<M: Machine>(nodes: impl IntoIterator<Item = Node<M>>) {
    let stop = |node: Node<M>| tokio::spawn(async move { node.shutdown().await });
    for stopping in nodes.into_iter().map(stop).collect::<Vec<_>>() {
        stopping.await.unwrap().unwrap();
    }
}

/// Repeats an idempotent request while it fails transiently, and returns its final result.
pub async fn settle<T: Debug>(
    mut request: impl AsyncFnMut() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let is_final = |it: &Result<T, RequestError>| !it.as_ref().is_err_and(|it| it.is_transient());
    WAIT.until_async("a request gets a final answer", async || {
        Some(request().await).filter(is_final)
    })
    .await
}

pub async fn group(node: &Node<Shard>, name: &str) -> Group<Shard> {
    settle(async || node.group(name).await).await.unwrap()
}

pub fn put_command(key: &str, value: &str) -> Command {
    Command::Put { key: key.into(), value: value.into() }
}

pub async fn put(group: &Group<Shard>, key: &str, value: &str) {
    // A put is idempotent, so it may also be repeated when its outcome is unknown.
    let is_final = |error: &RequestError| !error.is_transient() && !error.is_outcome_unknown();
    let put = async || Some(group.propose(put_command(key, value)).await);
    let ended = async || put().await.filter(|result| result.as_ref().err().is_none_or(is_final));
    WAIT.until_async("a put gets a final answer", ended).await.unwrap();
}

pub async fn get(group: &Group<Shard>, key: &str) -> Option<String> {
    sharded_kv::get(&settle(async || group.read().await).await.unwrap(), key).unwrap()
}
