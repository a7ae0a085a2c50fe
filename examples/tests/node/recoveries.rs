//! Time, sessions and the stream of commands across retries, restarts and recoveries.

use crate::harness::*;
use quorate_engine::{InMemory, LoadError, MemoryMachine, Node, RequestError, Sessions};
use std::collections::HashMap;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

/// Counts its commands, and replies with as many bytes as their values add up to.
#[derive(Default)]
struct Counter<const VERSION: u32> {
    commands: u64,
    migrated_at_ms: u64,
    /// It is not saved, as the guide allows.
    now_ms: u64,
}

impl<const VERSION: u32> MemoryMachine for Counter<VERSION> {
    type Command = HashMap<u32, usize>;
    type Reply = String;

    const VERSION: u32 = VERSION;
    const USES_TIME: bool = true;
    const SESSIONS: Sessions<String> = Sessions::ON;

    fn apply(&mut self, lengths: Self::Command) -> String {
        self.commands += 1;
        "x".repeat(lengths.values().sum())
    }

    fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    fn migrate(&mut self, _: u32) {
        self.migrated_at_ms = self.now_ms;
    }

    fn save(&self) -> Vec<u8> {
        quorate_engine::encode(&(self.commands, self.migrated_at_ms))
    }

    fn load(bytes: &[u8]) -> Result<Self, LoadError> {
        let (commands, migrated_at_ms) = quorate_engine::decode(bytes)?;
        Ok(Counter { commands, migrated_at_ms, now_ms: 0 })
    }
}

type Old = InMemory<Counter<1>>;
type New = InMemory<Counter<2>>;

async fn count(node: &Node<Old>) {
    settle(async || node.propose(HashMap::new()).await).await.unwrap();
}

#[tokio::test]
async fn a_replica_that_has_just_restarted_migrates_with_the_replicated_time() {
    let (dir, urls) = (TempDir::new("migration-time"), [free_url()]);
    let configs = dir.configs(&urls);
    let old = start_all_of::<Old>(&configs).await.remove(0);
    count(&old).await;
    let before_ms =
        settle(async || old.default_group().read_indexed().await).await.unwrap().time_ms();
    assert_ne!(before_ms, 0);
    stop_all([old]).await;

    let new = start_all_of::<New>(&configs).await.remove(0);
    settle(async || new.activate_version(2).await).await.unwrap();
    let view = settle(async || new.read().await).await.unwrap();
    assert_eq!(view.read(|counter| counter.migrated_at_ms), before_ms);
    stop_all([new]).await;
}

#[tokio::test]
async fn a_session_recognises_an_equal_map_and_keeps_no_huge_reply() {
    let (dir, urls) = (TempDir::new("equal-map"), [free_url()]);
    let node = start_all_of::<Old>(&dir.configs(&urls)).await.remove(0);
    let group = node.default_group();
    let session = settle(async || group.open_session(HOUR).await).await.unwrap();

    // Each new map has an order of its own.
    let propose = async |sequence, length| {
        let command = || HashMap::from_iter((0..64).map(|key| (key, length)));
        let reply = settle(async || group.propose_once(session, sequence, command()).await).await;
        reply.map(|reply| reply.len())
    };
    assert_eq!(propose(1, 1).await, Ok(64));
    assert_eq!(propose(1, 1).await, Ok(64));
    assert_eq!(propose(1, 2).await, Err(RequestError::SequenceUsed { latest: 1 }));

    assert_eq!(propose(2, 1 << 19).await, Ok(32 << 20));
    assert_eq!(propose(2, 1 << 19).await, Err(RequestError::ReplyLost));
    assert_eq!(settle(async || node.read().await).await.unwrap().read(|it| it.commands), 2);
    stop_all([node]).await;
}

#[tokio::test]
async fn a_stream_that_was_ahead_of_the_survivor_says_that_it_has_lost_its_place() {
    let (dir, urls) = (TempDir::new("lost-place"), [(); 3].map(|()| free_url()));
    let configs = dir.configs(&urls);
    let mut nodes = start_all_of::<Old>(&configs).await;
    count(&nodes[0]).await;
    stop_all([nodes.remove(0)]).await;

    for _ in 0..10 {
        count(&nodes[0]).await;
    }
    let view = settle(async || nodes[0].default_group().read_indexed().await).await;
    let position = view.unwrap().index();
    stop_all(nodes).await;

    Node::<Old>::force_new_cluster(&configs[0]).unwrap();
    let survivor = Node::<Old>::start(configs[0].clone()).await.unwrap();
    for _ in 0..position.0 {
        count(&survivor).await;
    }

    let resumed = survivor.default_group().commands_after(position).next().await;
    let Err(RequestError::LogTrimmed { up_to }) = resumed else { panic!("{resumed:?}") };
    assert!(survivor.default_group().commands_after(up_to).next().await.is_ok());
    stop_all([survivor]).await;
}
