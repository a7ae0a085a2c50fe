//! A state machine that only records its commands, and what the clients have seen of one group of it.

use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::{LoadError, MemoryMachine, SessionId, Sessions, decode, encode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Command {
    pub id: u64,
    /// The application version that it needs.
    pub version: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub position: usize,
    pub command: Command,
    pub time_ms: u64,
    pub version: u32,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Journal<const VERSION: u32> {
    pub records: Vec<Record>,
    pub migrations: u32,
    now_ms: u64,
    /// Makes the hash differ until the process ends.
    #[serde(skip)]
    pub damage: AtomicU64,
}

impl<const VERSION: u32> MemoryMachine for Journal<VERSION> {
    type Command = Command;
    type Reply = Record;

    const VERSION: u32 = VERSION;
    const USES_TIME: bool = true;
    const BATCHES: bool = true;
    const SESSIONS: Sessions<Record> = Sessions::ON;

    fn apply(&mut self, command: Command) -> Record {
        let version = 1 + self.migrations;
        let record =
            Record { position: self.records.len(), command, time_ms: self.now_ms, version };
        self.records.push(record);
        record
    }

    fn command_version(command: &Command) -> u32 {
        command.version
    }

    fn migrate(&mut self, _: u32) {
        self.migrations += 1;
    }

    fn advance(&mut self, now_ms: u64) {
        assert!(now_ms >= self.now_ms, "a group's time never decreases");
        self.now_ms = now_ms;
    }

    /// The second binary adds the hash.
    fn state_hash(&self) -> u64 {
        if VERSION == 1 { 0 } else { self.records.len() as u64 + self.damage.load(Relaxed) }
    }

    fn save(&self) -> Vec<u8> {
        encode(self)
    }

    fn load(bytes: &[u8]) -> Result<Self, LoadError> {
        decode(bytes)
    }
}

/// A session, and the command that any client may send in it until one has the reply.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    pub id: SessionId,
    pub ttl_us: u64,
    /// When the first call for the last acknowledged command began, or else the opening.
    pub used_us: u64,
    pub sequence: u64,
    /// With the time at which it was first sent.
    pub pending: Option<(Command, u64)>,
}

#[derive(Default)]
pub struct History {
    pub is_created: bool,
    pub sessions: [Option<Session>; 2],
    /// By machine, the most records that it has shown.
    pub served: BTreeMap<usize, usize>,
    commands: BTreeMap<usize, Command>,
    records: BTreeMap<Command, Record>,
    refused: BTreeSet<Command>,
}

impl History {
    /// Returns the number of records that clients know to exist.
    pub fn length(&self) -> usize {
        self.commands.last_key_value().map_or(0, |(position, _)| position + 1)
    }

    pub fn saw_command(&mut self, position: usize, command: Command) -> Checked {
        let first = *self.commands.entry(position).or_insert(command);
        ensure!(
            first == command,
            "wrong-read",
            "position {position} has {first:?} and {command:?}"
        );
        Ok(())
    }

    pub fn saw(&mut self, host: usize, record: Record) -> Checked {
        let Record { position, command, version, .. } = record;
        self.saw_command(position, command)?;
        let first = *self.records.entry(command).or_insert(record);
        ensure!(first == record, "wrong-read", "one command has become {first:?} and {record:?}");
        ensure!(command.version <= version, "version-gate", "applied too early: {record:?}");
        let served = self.served.entry(host).or_default();
        *served = (*served).max(position + 1);
        self.check_refusal(command)
    }

    pub fn refused(&mut self, command: Command) -> Checked {
        self.refused.insert(command);
        self.check_refusal(command)
    }

    fn check_refusal(&self, command: Command) -> Checked {
        ensure!(
            !self.refused.contains(&command) || !self.records.contains_key(&command),
            "wrong-read",
            "{command:?} was refused, and also applied"
        );
        Ok(())
    }
}
