//! Temporary directories, free addresses, and clusters that run inside the test process.

use crate::machine::Shard;
use crate::sharded_kv::{self, Command};
use quorate_engine::{Config, Group, Node, RequestError};
use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

/// How long a test waits for a condition. Only a failing test waits this long.
pub const PATIENCE: Duration = Duration::from_secs(120);
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a free loopback address. On Linux, each call returns a different IP address, so that no
/// other socket can take a member's port while that member is stopped.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [.., high, low] = std::process::id().to_be_bytes();
    let own = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed));
    let ip = if cfg!(target_os = "linux") { own } else { Ipv4Addr::LOCALHOST };
    TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap()
}

pub fn free_url() -> String {
    format!("http://{}", free_address())
}

/// A directory that is removed when the test ends.
pub struct TempDir(pub PathBuf);

impl TempDir {
    pub fn new(test: &str) -> TempDir {
        let path = std::env::temp_dir().join(format!("quorate-{test}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).unwrap();
        TempDir(path)
    }

    /// Returns the settings of the member at `url`, whose data directory is `name`.
    pub fn config(&self, name: &str, url: &str, peers: &[String]) -> Config {
        let mut config = Config::new("test", self.0.join(name), url, peers);
        config.heartbeat_interval = Duration::from_millis(50);
        config.election_timeout = Duration::from_millis(500);
        config
    }

    /// Returns the settings of the initial members at `urls`.
    pub fn configs(&self, urls: &[String]) -> Vec<Config> {
        urls.iter().enumerate().map(|(i, url)| self.config(&i.to_string(), url, urls)).collect()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

pub async fn start(config: &Config) -> Node<Shard> {
    Node::start(config.clone()).await.unwrap()
}

/// Starts the members, and waits until each of them sees all members as started.
pub async fn start_all(configs: &[Config]) -> Vec<Node<Shard>> {
    let mut nodes = Vec::new();
    for config in configs {
        nodes.push(start(config).await);
    }
    for node in &nodes {
        eventually("all members have started", async || {
            node.members().await.ok()?.iter().all(|it| !it.name.is_empty()).then_some(())
        })
        .await;
    }
    nodes
}

pub async fn stop_all(nodes: impl IntoIterator<Item = Node<Shard>>) {
    let stop = |node: Node<Shard>| tokio::spawn(async move { node.shutdown().await });
    for stopping in nodes.into_iter().map(stop).collect::<Vec<_>>() {
        stopping.await.unwrap().unwrap();
    }
}

/// Polls `check` until it returns a value.
pub async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Repeats an idempotent request while it fails transiently, and returns its final result.
pub async fn settle<T: Debug>(
    mut request: impl AsyncFnMut() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let is_final = |it: &Result<T, RequestError>| !it.as_ref().is_err_and(|it| it.is_transient());
    eventually("a request gets a final answer", async || Some(request().await).filter(is_final))
        .await
}

pub async fn group(node: &Node<Shard>, name: &str) -> Group<Shard> {
    settle(async || node.group(name).await).await.unwrap()
}

pub fn put_command(key: &str, value: &str) -> Command {
    Command::Put { key: key.into(), value: value.into() }
}

pub async fn put(group: &Group<Shard>, key: &str, value: &str) {
    settle(async || group.propose(put_command(key, value)).await).await.unwrap();
}

pub async fn get(group: &Group<Shard>, key: &str) -> Option<String> {
    sharded_kv::get(&settle(async || group.read().await).await.unwrap(), key).unwrap()
}
