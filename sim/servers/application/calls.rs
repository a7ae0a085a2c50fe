//! The calls that one process of the application makes, and the checks of their results.

use super::journal::{Command, History, Journal, Session};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::retry::Client;
use crate::servers::select::{First, cancel_at, race};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::{Error, InMemory, Node, RequestError};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub const GROUPS: [&str; 3] = ["default", "a", "b"];

type Group<const VERSION: u32> = quorate_engine::Group<InMemory<Journal<VERSION>>>;

/// What all clients know together.
#[derive(Default)]
pub struct Known {
    pub groups: BTreeMap<String, History>,
    /// By machine, the version of its binary.
    pub binaries: BTreeMap<usize, u32>,
    /// The newest version whose activation has been acknowledged.
    pub active: u32,
    /// By machine and group, the position that its stream of commands has reached.
    pub streamed: BTreeMap<(usize, &'static str), usize>,
    /// The machine whose replica of the default group has been damaged.
    pub damaged: Option<usize>,
    /// Whether that replica's last answer to a stale read was `Diverged`.
    pub is_refusing: bool,
    commands: u64,
}

#[derive(Clone)]
pub struct Caller<const VERSION: u32> {
    pub node: Node<InMemory<Journal<VERSION>>>,
    pub host: usize,
    pub client: Client,
    pub known: Arc<Mutex<Known>>,
}

impl<const VERSION: u32> Caller<VERSION> {
    fn history<T>(&self, name: &str, act: impl FnOnce(&mut History) -> T) -> T {
        act(lock(&self.known).groups.entry(name.to_owned()).or_default())
    }

    fn note(&self, name: &str, call: &str, result: &dyn std::fmt::Debug) {
        let recorder = &self.client.world.recorder;
        recorder.event(0xe2, self.host as u64, call.as_bytes());
        recorder.note(|| format!("{} group {name} {call}: {result:?}", self.host));
    }

    fn new_command(&self, version: u32) -> Command {
        let mut known = lock(&self.known);
        known.commands += 1;
        Command { id: known.commands, version }
    }

    /// Makes any call to the group, which it creates if necessary.
    pub async fn call(&self, name: &str) -> Checked {
        let is_created = self.history(name, |history| history.is_created);
        let group = match self.node.group(name).await {
            Ok(group) => group,
            Err(RequestError::Engine(Error::GroupNotFound)) => {
                ensure!(!is_created, "linearizable-read", "{} lacks the group {name}", self.host);
                let is_created = self.node.create_group(name).await.is_ok();
                self.history(name, |history| history.is_created |= is_created);
                return Ok(());
            }
            Err(_) => return Ok(()),
        };
        match self.client.draw(9) {
            0 | 1 => self.propose(&group).await,
            2..=4 => self.propose_once(&group).await,
            5 | 6 => self.read(&group).await,
            7 => self.read_stale(&group).await,
            _ => self.wait_for_change(&group).await,
        }
    }

    async fn propose(&self, group: &Group<VERSION>) -> Checked {
        let command = self.new_command(1 + self.client.draw(VERSION.into()) as u32);
        let active = lock(&self.known).active;
        let result = group.propose(command).await;
        self.note(group.name(), "propose", &(command, &result));
        let version = match result {
            Ok(record) => record.version,
            Err(RequestError::VersionNotActive { active, .. }) => active,
            Err(_) => active,
        };
        ensure!(version >= active, "version-gate", "version {active} is active, but {result:?}");
        match result {
            Ok(record) => {
                ensure!(record.command == command, "wrong-read", "{command:?} got {record:?}");
                self.history(group.name(), |history| history.saw(self.host, record))?;
                self.read_stale(group).await
            }
            Err(error) if error.is_outcome_unknown() => Ok(()),
            Err(_) => self.history(group.name(), |history| history.refused(command)),
        }
    }

    /// Sends a session's pending command, which another member may be sending too.
    async fn propose_once(&self, group: &Group<VERSION>) -> Checked {
        let (name, recorder) = (group.name(), &self.client.world.recorder);
        let slot = self.client.draw(2) as usize;
        let new = (self.new_command(1), recorder.now_us());
        let sent = self.history(name, |history| {
            let session = history.sessions[slot].as_mut()?;
            Some((*session.pending.get_or_insert(new), *session))
        });
        let Some(((command, sent_us), session)) = sent else {
            self.open_session(group, slot).await;
            return Ok(());
        };
        let result = group.propose_once(session.id, session.sequence, command).await;
        self.note(name, "propose once", &(session, &result));
        let is_same = |now: Session| (now.id, now.sequence) == (session.id, session.sequence);
        let is_pending = self.history(name, |history| history.sessions[slot].is_some_and(is_same));
        let next = match result {
            Ok(record) => {
                ensure!(record.command == command, "wrong-read", "{command:?} got {record:?}");
                self.history(name, |history| history.saw(self.host, record))?;
                // A client that has missed the reply sends the command again.
                if self.client.draw(4) == 0 {
                    return Ok(());
                }
                let sequence = session.sequence + 1;
                Some(Session { used_us: sent_us, sequence, pending: None, ..session })
            }
            Err(RequestError::SessionExpired) => {
                // Each member rounds its clock to milliseconds.
                let is_due = recorder.now_us() + 2 * MS >= session.used_us + session.ttl_us;
                ensure!(is_due, "lease-early", "{session:?} has expired");
                None
            }
            Err(RequestError::SequenceUsed { .. } | RequestError::ReplyLost) => {
                ensure!(!is_pending, "wrong-read", "{session:?} got {result:?}");
                return Ok(());
            }
            Err(_) => return Ok(()),
        };
        if is_pending {
            self.history(name, |history| history.sessions[slot] = next);
        }
        Ok(())
    }

    async fn open_session(&self, group: &Group<VERSION>, slot: usize) {
        let used_us = self.client.world.recorder.now_us();
        let ttl_us = [SECOND, 60 * SECOND][slot];
        if let Ok(id) = group.open_session(Duration::from_micros(ttl_us)).await {
            let session = Session { id, ttl_us, used_us, sequence: 1, pending: None };
            self.history(group.name(), |history| history.sessions[slot] = Some(session));
        }
    }

    pub async fn read(&self, group: &Group<VERSION>) -> Checked {
        let length = self.history(group.name(), |history| history.length());
        let active = lock(&self.known).active;
        let Ok(view) = group.read().await else { return Ok(()) };
        view.read(|journal| {
            let found = (journal.records.len(), 1 + journal.migrations);
            self.note(group.name(), "read", &found);
            ensure!(
                found.0 >= length && found.1 >= active,
                "linearizable-read",
                "{group:?} has the length and version {found:?}, after {length} and {active}"
            );
            self.saw_journal(group.name(), journal)
        })
    }

    pub async fn read_stale(&self, group: &Group<VERSION>) -> Checked {
        let served = self.history(group.name(), |history| history.served.get(&self.host).copied());
        let result = group.stale_read().await;
        let is_refused = matches!(result, Err(RequestError::Diverged));
        if is_refused || result.is_ok() {
            let mut known = lock(&self.known);
            let is_damaged = known.damaged == Some(self.host) && group.name() == GROUPS[0];
            ensure!(!is_refused || is_damaged, "false-damage", "{group:?} is said to differ");
            if is_damaged {
                known.is_refusing = is_refused;
            }
        }
        let Ok(view) = result else { return Ok(()) };
        view.read(|journal| {
            let length = journal.records.len();
            ensure!(Some(length) >= served, "served-stale", "{group:?}: {length} after {served:?}");
            self.saw_journal(group.name(), journal)
        })
    }

    /// Checks the records that the machine has not shown before, and the last few that it has.
    fn saw_journal(&self, name: &str, journal: &Journal<VERSION>) -> Checked {
        self.history(name, |history| {
            let served = history.served.get(&self.host).copied().unwrap_or(0);
            let mut records = journal.records.iter().skip(served.saturating_sub(4));
            records.try_for_each(|record| history.saw(self.host, *record))
        })
    }

    async fn wait_for_change(&self, group: &Group<VERSION>) -> Checked {
        let changed = race(group.watch().changed(), self.client.world.sleep_us(300 * MS)).await;
        if let First::A(Ok(index)) = changed
            && let Ok(view) = group.stale_read_indexed().await
        {
            let found = view.index();
            ensure!(found >= index, "served-stale", "{group:?} announced {index}, and has {found}");
        }
        Ok(())
    }

    /// Reads the group's state and follows its commands from there, for as long as the process runs.
    pub async fn stream(&self, name: &'static str) -> Checked {
        let world = &self.client.world;
        loop {
            world.sleep_us(500 * MS).await;
            let Ok(group) = self.node.group(name).await else { continue };
            let Ok(view) = group.stale_read().await else { continue };
            let (mut position, index) =
                view.read_indexed(|journal, at| (journal.records.len(), at));
            let mut commands = group.commands_after(index);
            loop {
                lock(&self.known).streamed.insert((self.host, name), position);
                let next = match self.client.draw(2) {
                    // An impatient reader drops its call, and falls behind.
                    0 => cancel_at(1 + self.client.draw(3), commands.next()).await,
                    _ => Some(commands.next().await),
                };
                if let Some(Err(error)) = &next {
                    world.recorder.note(|| format!("{} group {name} stream: {error:?}", self.host));
                }

                match next {
                    Some(Ok((_, command))) => {
                        self.history(name, |history| history.saw_command(position, command))?;
                        position += 1;
                    }
                    Some(Err(RequestError::LogTrimmed { .. })) => break,
                    _ if world.liveness.is_required.load(Relaxed) => world.sleep_us(10 * MS).await,
                    // The group may be evicted meanwhile.
                    _ => world.sleep_us(MS << (4 * self.client.draw(4))).await,
                }
            }
        }
    }

    pub async fn activate(&self) -> Checked {
        let result = self.node.activate_version(2).await;
        self.note("default", "activate", &result);
        if result.is_err() {
            return Ok(());
        }

        lock(&self.known).active = 2;
        let mut binaries = lock(&self.known).binaries.clone();
        if binaries.values().all(|version| *version == 2) {
            return Ok(());
        }

        // A member that has never registered counts only while it runs.
        let Ok(members) = self.node.members().await else { return Ok(()) };
        let counts = |host: usize| {
            let (id, is_running) =
                self.client.world.with(host, |it| (it.member, it.process.is_some()));
            is_running || members.iter().any(|it| Some(it.id) == id && !it.name.is_empty())
        };
        let restarted = lock(&self.known).binaries.clone();
        binaries.retain(|host, version| restarted[host] == *version && counts(*host));

        let is_supported = binaries.values().all(|version| *version == 2);
        ensure!(is_supported, "version-gate", "activated on the binaries {binaries:?}");
        Ok(())
    }
}
