//! Time, sessions and the stream of commands across retries, restarts and recoveries, on real processes.

use crate::line_server::answer_lines;
use crate::own_stores::{ALL, WAIT, start_processes};
use crate::service::Service;
use crate::tally::ARGUMENTS;
use quorate_engine::{
    Config, InMemory, LoadError, LogIndex, MemoryMachine, Node, RequestError, SessionId, Sessions,
    StoreError,
};
use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);
/// The number of entries in the map of a `once` request.
const ENTRIES: u32 = 64;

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

async fn answer<const VERSION: u32>(
    node: &Node<InMemory<Counter<VERSION>>>,
    line: &str,
) -> Result<String, StoreError> {
    let words: Vec<&str> = line.split(' ').collect();
    let number = |at: usize| words[at].parse::<u64>();
    let group = node.default_group();

    Ok(match words[0] {
        "count" => node.propose(HashMap::new()).await?.len().to_string(),
        "commands" => node.read().await?.read(|counter| counter.commands).to_string(),
        "index" => group.read_indexed().await?.index().0.to_string(),
        "time" => group.read_indexed().await?.time_ms().to_string(),
        "migrated-at" => node.read().await?.read(|counter| counter.migrated_at_ms).to_string(),
        "activate" => node.activate_version(VERSION).await.map(|()| "ok".to_owned())?,
        "open" => group.open_session(HOUR).await?.to_string(),
        "once" => {
            // Each new map has an order of its own.
            let length = number(3)? as usize;
            let command = HashMap::from_iter((0..ENTRIES).map(|key| (key, length)));
            group.propose_once(SessionId(number(1)?), number(2)?, command).await?.len().to_string()
        }
        "next" => match group.commands_after(LogIndex(number(1)?)).next().await {
            Err(RequestError::LogTrimmed { up_to }) => format!("lost up to {}", up_to.0),
            next => format!("command at {}", next?.0),
        },
        "stop" => {
            node.shutdown().await?;
            std::process::exit(0)
        }
        _ => return Err("unknown request".into()),
    })
}

#[tokio::main(flavor = "current_thread")]
async fn serve<const VERSION: u32>(config: Config, address: &str) -> Result<(), StoreError> {
    if config.data_dir.with_extension("forced").exists() {
        Node::<InMemory<Counter<VERSION>>>::force_new_cluster(&config)?;
    }

    let node = Node::<InMemory<Counter<VERSION>>>::start(config).await?;
    answer_lines(address, async |line| answer(&node, line).await).await
}

/// Starts three processes that run the calling test up to here, and counts one command.
fn start() -> Service {
    if let Ok(arguments) = std::env::var(ARGUMENTS) {
        let arguments = Vec::from_iter(arguments.lines());
        let config = Config::new("counter", arguments[0], arguments[2], arguments[3..].to_vec());
        let ended = match Path::new(arguments[0]).with_extension("upgraded").exists() {
            true => serve::<2>(config, arguments[1]),
            false => serve::<1>(config, arguments[1]),
        };
        panic!("the member has ended: {ended:?}");
    }

    let it = start_processes();
    it.number(0, "count");
    ALL.into_iter().for_each(|member| _ = it.number(member, "commands"));
    it
}

#[test]
fn a_replica_that_has_just_restarted_migrates_with_the_replicated_time() {
    let mut it = start();
    it.set(&ALL, "upgraded");
    it.restart(&ALL);
    it.number(0, "count");
    let time_ms = it.number(0, "time");
    assert_ne!(time_ms, 0);

    // After a checkpoint, the next start replays no entry that has a time.
    it.stop(0);
    it.spawn(0);
    it.number(0, "commands");

    WAIT.until("the version is active", || it.ask(1, "activate") == "ok");
    assert_eq!(ALL.map(|member| it.number(member, "migrated-at")), [time_ms; 3]);
}

#[test]
fn a_session_recognises_an_equal_map_after_a_kill() {
    let mut it = start();
    let session = it.number(0, "open");
    let once = format!("once {session} 1 1");
    assert_eq!(it.number(0, &once), u64::from(ENTRIES));
    let commands = it.number(0, "commands");

    it.restart(&ALL);
    assert_eq!(ALL.map(|member| it.number(member, &once)), [u64::from(ENTRIES); 3]);

    let used = RequestError::SequenceUsed { latest: 1 };
    assert_eq!(it.ask(1, &format!("once {session} 1 2")), format!("error: {used}"));
    assert_eq!(it.number(2, "commands"), commands);
}

#[test]
fn a_session_keeps_no_huge_reply() {
    let it = start();
    let once = format!("once {} 1 {}", it.number(0, "open"), 1 << 19);
    let commands = it.number(0, "commands");

    assert_eq!(it.number(0, &once), 32 << 20);
    assert_eq!(it.ask(1, &once), format!("error: {}", RequestError::ReplyLost));
    assert_eq!(it.number(2, "commands"), commands + 1);
}

#[test]
fn a_stream_that_was_ahead_of_the_survivor_says_that_it_has_lost_its_place() {
    let mut it = start();
    it.kill(0);
    (0..10).for_each(|_| _ = it.number(1, "count"));
    let position = it.number(1, "index");
    [1, 2].into_iter().for_each(|member| it.kill(member));

    it.set(&[0], "forced");
    it.spawn(0);
    (0..position).for_each(|_| _ = it.number(0, "count"));

    let resumed = it.ask(0, &format!("next {position}"));
    let up_to = resumed.strip_prefix("lost up to ").expect(&resumed);
    assert!(it.ask(0, &format!("next {up_to}")).starts_with("command at"));
}
