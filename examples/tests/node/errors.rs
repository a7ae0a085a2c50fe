//! Invalid settings, wrong data directories and refused requests.

use crate::harness::*;
use crate::machine::{PANIC, POISON, Shard};
use crate::sharded_kv::Command;
use quorate_engine::{
    Config, Error, ExitError, InMemory, LoadError, MemoryMachine, Node, PeerTls, StartError,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

async fn refusal(config: &Config, change: impl FnOnce(&mut Config)) -> StartError {
    let mut config = config.clone();
    change(&mut config);
    Node::<Shard>::start(config).await.unwrap_err()
}

#[tokio::test]
async fn an_invalid_setting_is_named_and_nothing_is_written() {
    let dir = TempDir::new("settings");
    let config = dir.configs(&[free_url(), free_url()]).remove(0);
    fn missing_files(config: &Config) -> Option<PeerTls> {
        let file = || config.data_dir.join("missing.pem");
        Some(PeerTls { cert_file: file(), key_file: file(), ca_file: file() })
    }
    type Change = fn(&mut Config);
    let cases: [(Change, &str); 13] = [
        (|it| it.cluster_name.clear(), "cluster_name"),
        (|it| it.url = free_address().to_string(), "an http or https URL"),
        (|it| it.url = it.url.replace("http", "https"), "tls is not set"),
        (|it| it.url = "http://127.0.0.1:0".into(), "cannot connect to"),
        (|it| it.peers.clear(), "peers is empty"),
        (|it| it.peers.push(it.url.clone()), "twice"),
        (|it| it.listen = Some("7100".into()), "host:port"),
        (|it| it.heartbeat_interval = Duration::ZERO, "heartbeat_interval"),
        (|it| it.election_timeout = it.heartbeat_interval, "election_timeout"),
        (|it| it.command_bytes_max = usize::MAX, "command_bytes_max"),
        (|it| it.tls = missing_files(it), "must be an https URL"),
        (|it| it.url = free_url(), "no peer answered"),
        (
            |it| {
                it.url = it.url.replace("http", "https");
                (it.peers, it.tls) = (vec![it.url.clone()], missing_files(it));
            },
            "missing.pem",
        ),
    ];
    for (change, expected) in cases {
        let error = refusal(&config, change).await.to_string();
        assert!(error.contains(expected), "{error:?} lacks {expected:?}");
    }
    let _taken = std::net::TcpListener::bind(&config.url["http://".len()..]).unwrap();
    let alone = |it: &mut Config| it.peers = vec![it.url.clone()];
    assert!(matches!(refusal(&config, alone).await, StartError::Listen { .. }));
    assert!(!config.data_dir.exists());
}

#[tokio::test]
async fn a_directory_or_peer_of_another_owner_is_refused() {
    let (dir, urls) = (TempDir::new("owner"), [free_url(), free_url()]);
    let configs = dir.configs(&urls);
    let node = start(&configs[0]).await;
    let in_use = refusal(&configs[0], |_| {}).await.to_string();
    assert!(in_use.contains("in use by another process"), "{in_use}");

    // A member with an empty data directory is refused if a running peer has different settings.
    let renamed = refusal(&configs[1], |it| it.cluster_name = "other".into()).await;
    assert!(renamed.to_string().contains("a cluster named \"other\""), "{renamed}");
    let longer = refusal(&configs[1], |it| it.peers.push(free_url())).await;
    assert!(longer.to_string().contains("other initial members"), "{longer}");

    // A member is refused if its data directory comes from a different cluster than its peers, even
    // though both clusters have the same name.
    let lone = dir.config("lone", &urls[1], &urls[1..]);
    start(&lone).await.shutdown().await.unwrap();
    let mixed = refusal(&lone, |it| it.peers = urls.to_vec()).await;
    assert!(matches!(mixed, StartError::OtherCluster(_)), "{mixed}");
    node.shutdown().await.unwrap();

    let renamed = refusal(&configs[0], |it| it.cluster_name = "other".into()).await;
    assert!(renamed.to_string().contains("belongs to the cluster named \"test\""), "{renamed}");
    let swapped = refusal(&configs[0], |it| it.url = urls[1].clone()).await;
    assert!(matches!(swapped, StartError::OtherMember { .. }), "{swapped}");

    // Without the `cluster-name` file, the directory looks as if Quorate's etcd-compatible server
    // had created it, because that server uses the same store and WAL formats.
    std::fs::remove_file(configs[0].data_dir.join("member/cluster-name")).unwrap();
    assert!(matches!(refusal(&configs[0], |_| {}).await, StartError::ForeignDirectory { .. }));
    // etcd's database starts with a page header and bbolt's magic number.
    std::fs::create_dir_all(configs[1].data_dir.join("member/snap")).unwrap();
    let database = [&[0; 16][..], &[0xed, 0xda, 0x0c, 0xed], &[0; 4076]].concat();
    std::fs::write(configs[1].data_dir.join("member/snap/db"), database).unwrap();
    assert!(matches!(refusal(&configs[1], |_| {}).await, StartError::ForeignDirectory { .. }));
}

#[tokio::test]
async fn a_refused_request_leaves_the_member_running_until_it_is_dropped() {
    let dir = TempDir::new("requests");
    let mut config = dir.configs(&[free_url()]).remove(0);
    (config.command_bytes_max, config.quota_bytes) = (100_000, Some(200_000));
    let node = start(&config).await;
    let write = async |key: &str, bytes| {
        settle(async || node.propose(put_command(key, &"x".repeat(bytes))).await).await
    };
    assert_eq!(write("large", 100_000).await, Err(Error::RequestTooLarge.into()));
    for url in ["nonsense", "http://127.0.0.1:0", &format!("https://{}", free_address())] {
        assert_eq!(node.add_learner(url).await, Err(Error::BadMemberUrls.into()), "{url}");
    }
    let mut keys = 0;
    let full = WAIT.until_async("the quota is reached", async || {
        keys += 1;
        write(&keys.to_string(), 90_000).await.err()
    });
    assert_eq!(full.await, Error::NoSpace.into());

    drop(node);
    config.quota_bytes = None;
    let restart = async || Node::<Shard>::start(config.clone()).await.ok();
    let node = WAIT.until_async("the dropped member has released its directory", restart).await;
    let root = group(&node, "default").await;
    put(&root, "more", "value").await;
    assert_eq!(get(&root, "1").await.unwrap().len(), 90_000);
    stop_all([node]).await;
}

#[tokio::test]
async fn an_error_of_the_state_machine_stops_the_member_with_that_reason() {
    let dir = TempDir::new("poison");
    let node = start(&dir.configs(&[free_url()])[0]).await;
    let failed = settle(async || node.propose(put_command(POISON, "")).await).await.unwrap_err();
    assert!(failed == Error::Stopped.into() && failed.is_outcome_unknown(), "{failed}");
    for exit in [node.exited().await, node.shutdown().await] {
        assert!(matches!(&exit, Err(ExitError::Storage(it)) if it.to_string().contains(POISON)));
    }
}

/// A command that postcard can encode but not decode when `value` is `None`, because the field is
/// then skipped.
#[derive(Debug, Serialize, Deserialize)]
struct Sparse {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<u64>,
}

#[derive(Default)]
struct Echo;

impl MemoryMachine for Echo {
    type Command = Sparse;
    type Reply = Option<u64>;

    fn apply(&mut self, command: Sparse) -> Option<u64> {
        command.value
    }

    fn save(&self) -> Vec<u8> {
        Vec::new()
    }

    fn load(_: &[u8]) -> Result<Echo, LoadError> {
        Ok(Echo)
    }
}

#[tokio::test]
async fn a_command_that_does_not_decode_is_refused_as_such() {
    let dir = TempDir::new("undecodable");
    let node = Node::<InMemory<Echo>>::start(dir.configs(&[free_url()]).remove(0)).await.unwrap();
    let echo = async |value| settle(async || node.propose(Sparse { value }).await).await;
    assert_eq!(echo(None).await, Err(Error::UndecodableCommand.into()));
    assert_eq!(echo(Some(7)).await, Ok(Some(7)));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_member_that_is_out_of_space_accepts_deletes_and_then_writes() {
    let dir = TempDir::new("frees-space");
    let mut config = dir.configs(&[free_url()]).remove(0);
    config.quota_bytes = Some(500_000);
    let node = start(&config).await;
    let write = async |key: &str| {
        settle(async || node.propose(put_command(key, &"x".repeat(90_000))).await).await
    };
    let mut keys = 0;
    let full = WAIT.until_async("the quota is reached", async || {
        keys += 1;
        write(&keys.to_string()).await.err()
    });
    assert_eq!(full.await, Error::NoSpace.into());

    for key in 1..=keys {
        let delete = async || node.propose(Command::Delete { key: key.to_string() }).await;
        settle(delete).await.unwrap();
    }
    WAIT.until_async("the freed space is usable", async || write("again").await.ok()).await;
    stop_all([node]).await;
}

/// A panic in the default group aborts the process, so the test runs itself as a child.
#[tokio::test]
async fn a_panic_in_apply_names_the_group_and_the_index() {
    const VARIABLE: &str = "QUORATE_PANIC_DIR";
    if let Some(dir) = std::env::var_os(VARIABLE) {
        let url = free_url();
        let node = start(&Config::new("test", dir, &url, [&url])).await;
        return put(&group(&node, "default").await, PANIC, "").await;
    }
    let dir = TempDir::new("panic");
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let output =
        child.args(["a_panic_in_apply", "--nocapture"]).env(VARIABLE, &dir.0).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    let index = text.lines().find_map(|line| line.strip_prefix("planted at index ")).expect(&text);
    assert!(text.contains(&format!("log entry {index} of Raft group \"default\"")), "{text}");
    assert!(!output.status.success());
}
