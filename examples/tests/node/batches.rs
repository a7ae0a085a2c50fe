//! Commands that share a log entry.

use crate::harness::*;
use futures_util::FutureExt;
use quorate_engine::{Group, InMemory, LoadError, LogIndex, MemoryMachine, Sessions};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;

const CLIENTS: u64 = 64;
const ROUNDS: u64 = 10;

#[derive(Default)]
struct Counter<const BATCHES: bool>(u64);

impl<const BATCHES: bool> MemoryMachine for Counter<BATCHES> {
    type Command = u64;
    type Reply = (u64, u64);

    const BATCHES: bool = BATCHES;
    const SESSIONS: Sessions<(u64, u64)> = Sessions::ON;

    fn apply(&mut self, command: u64) -> (u64, u64) {
        self.0 += 1;
        (command, self.0)
    }
    fn save(&self) -> Vec<u8> {
        quorate_engine::encode(&self.0)
    }
    fn load(bytes: &[u8]) -> Result<Self, LoadError> {
        quorate_engine::decode(bytes).map(Counter)
    }
}

/// Returns the commands in the order of their replies. Every third one is sent twice.
async fn write<const BATCHES: bool>(group: &Group<InMemory<Counter<BATCHES>>>) -> Vec<u64> {
    let client = |client: u64| {
        let group = group.clone();
        async move {
            let session =
                settle(async || group.open_session(Duration::from_secs(600)).await).await.unwrap();
            let mut replies = Vec::new();
            for sequence in 1..=ROUNDS {
                let command = client * ROUNDS + sequence;
                let reply = group.propose_once(session, sequence, command).await.unwrap();
                if command.is_multiple_of(3) {
                    assert_eq!(group.propose_once(session, sequence, command).await, Ok(reply));
                }
                assert_eq!(reply.0, command);
                replies.push((reply.1, command));
            }
            replies
        }
    };
    let run = async {
        let mut clients = JoinSet::new();
        (0..CLIENTS).for_each(|number: u64| drop(clients.spawn_local(client(number))));
        clients.join_all().await.concat()
    };
    BTreeMap::from_iter(tokio::task::LocalSet::new().run_until(run).await).into_values().collect()
}

/// Checks the stream of commands after a restart, and the indexed reads. Returns the number of entries.
async fn entries<const BATCHES: bool>(name: &str) -> u64 {
    let dir = TempDir::new(name);
    let configs = dir.configs(&[free_url()]);
    let nodes = start_all_of::<InMemory<Counter<BATCHES>>>(&configs).await;
    let view = settle(async || nodes[0].default_group().read().await).await.unwrap();
    let is_done = Arc::new(AtomicBool::new(false));
    let reader = std::thread::spawn({
        let is_done = is_done.clone();
        move || {
            let mut seen = Vec::new();
            while !is_done.load(Relaxed) {
                seen.push(view.read_indexed(|counter, index| (index, counter.0)));
                std::thread::sleep(Duration::from_micros(50));
            }
            seen
        }
    });
    let written = write(nodes[0].default_group()).await;
    is_done.store(true, Relaxed);
    stop_all(nodes).await;

    let nodes = start_all_of::<InMemory<Counter<BATCHES>>>(&configs).await;
    let mut commands = nodes[0].default_group().commands_after(LogIndex::ZERO);
    let mut counts = BTreeMap::from([(LogIndex::ZERO, 0)]);
    for (count, expected) in (1..).zip(written) {
        let (index, command) = commands.next().await.unwrap();
        assert_eq!((command, counts.get(&index)), (expected, None));
        if commands.is_index_complete() {
            counts.insert(index, count);
        }
    }
    for (index, count) in reader.join().unwrap() {
        assert_eq!(*counts.range(..=index).next_back().unwrap().1, count, "at {index}");
    }
    stop_all(nodes).await;
    counts.len() as u64 - 1
}

#[tokio::test]
async fn commands_share_entries_only_if_the_application_allows_it() {
    assert_eq!(entries::<false>("unbatched").await, CLIENTS * ROUNDS);
    assert!(entries::<true>("batched").await < CLIENTS * ROUNDS);
}

#[tokio::test]
async fn commands_that_share_a_request_keep_their_replies_although_callers_leave() {
    let dir = TempDir::new("joined");
    let nodes = start_all_of::<InMemory<Counter<true>>>(&dir.configs(&[free_url()])).await;
    let group = nodes[0].default_group();
    let is_upgraded = async || (nodes[0].status().await.ok()?.cluster_version.0 >= 6).then_some(());
    WAIT.until_async("the cluster has its version", is_upgraded).await;

    // Some callers leave after their first poll, and some are not polled again.
    let mut calls =
        Vec::from_iter((0..900).map(|number| (number, Box::pin(group.propose(number)))));
    calls.retain_mut(|(_, call)| call.now_or_never().is_none());
    calls.retain(|(number, _)| number % 3 > 0);

    let mut counts = BTreeMap::new();
    for (number, call) in calls.iter_mut().rev().filter(|(number, _)| number % 3 == 1) {
        let (command, count) = call.await.unwrap();
        assert_eq!((command, counts.insert(count, command)), (*number, None));
    }

    let mut commands = group.commands_after(LogIndex::ZERO);
    let mut indexes = Vec::new();
    for count in 1..=*counts.keys().next_back().unwrap() {
        let (index, command) = commands.next().await.unwrap();
        assert!(counts.get(&count).is_none_or(|expected| *expected == command));
        indexes.push(index);
    }
    assert!(indexes.windows(2).any(|pair| pair[0] == pair[1]), "no two commands share an entry");

    drop(calls);
    stop_all(nodes).await;
}
