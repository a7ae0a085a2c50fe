//! A job queue with leases, in two releases. The guides quote it.

use quorate_engine::{LoadError, MemoryMachine, OpenContext, Sessions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    Pushed(u64),
    Claimed(Option<(u64, String)>),
    Removed(bool),
}

pub mod v1 {
    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub enum Command {
        Push(String),
        Claim { lease_ms: u64 },
        Finish(u64),
    }

    #[derive(Default, Serialize, Deserialize)]
    pub struct Queue {
        pub jobs: BTreeMap<u64, String>,
        /// When the lease of each claimed job ends.
        pub leases: BTreeMap<u64, u64>,
        pub pushed: u64,
        #[serde(skip)]
        pub now_ms: u64,
    }

    impl MemoryMachine for Queue {
        type Command = Command;
        type Reply = Reply;

        const SESSIONS: Sessions<Reply> = Sessions::ON;

        const BATCHES: bool = true;

        const USES_TIME: bool = true;

        fn advance(&mut self, now_ms: u64) {
            self.now_ms = now_ms;
            self.leases.retain(|_, ends_ms| *ends_ms > now_ms);
        }

        fn deadline(&self) -> Option<u64> {
            self.leases.values().min().copied()
        }

        fn apply(&mut self, command: Command) -> Reply {
            match command {
                Command::Push(job) => {
                    self.pushed += 1;
                    self.jobs.insert(self.pushed, job);
                    Reply::Pushed(self.pushed)
                }
                Command::Claim { lease_ms } => {
                    let free = self.jobs.iter().find(|(id, _)| !self.leases.contains_key(id));
                    let free = free.map(|(id, job)| (*id, job.clone()));
                    let ends_ms = self.now_ms.saturating_add(lease_ms);
                    self.leases.extend(free.iter().map(|(id, _)| (*id, ends_ms)));
                    Reply::Claimed(free)
                }
                Command::Finish(id) => Reply::Removed(
                    self.leases.remove(&id).and_then(|_| self.jobs.remove(&id)).is_some(),
                ),
            }
        }

        fn save(&self) -> Vec<u8> {
            quorate_engine::encode(self)
        }

        fn load(bytes: &[u8]) -> Result<Queue, LoadError> {
            quorate_engine::decode(bytes)
        }
    }
}

pub mod v2 {
    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub enum Command {
        Push(String),
        Claim { lease_ms: u64 },
        Finish(u64),
        Cancel(u64),
    }

    #[derive(Default, Serialize, Deserialize)]
    pub struct Queue {
        pub queue: v1::Queue,
        /// The number of finished jobs. It is `None` until the migration.
        pub finished: Option<u64>,
        #[serde(skip)]
        bug: Bug,
        #[serde(skip)]
        member: u64,
    }

    impl MemoryMachine for Queue {
        type Command = Command;
        type Reply = Reply;

        const VERSION: u32 = 2;

        fn command_version(command: &Command) -> u32 {
            if matches!(command, Command::Cancel(_)) { 2 } else { 1 }
        }

        fn save_as(&self, version: u32) -> Vec<u8> {
            if version == 1 { self.queue.save() } else { self.save() }
        }

        fn load_as(bytes: &[u8], version: u32) -> Result<Queue, LoadError> {
            match version {
                1 => Ok(Queue { queue: v1::Queue::load(bytes)?, ..Queue::default() }),
                _ => Queue::load(bytes),
            }
        }

        fn migrate(&mut self, _version: u32) {
            self.finished = Some(self.count_finished());
        }

        const SESSIONS: Sessions<Reply> = Sessions::ON;
        const USES_TIME: bool = true;

        fn init(&mut self, context: &OpenContext) -> Result<(), LoadError> {
            self.bug = context.values.get().copied().unwrap_or_default();
            self.member = context.member.0;
            Ok(())
        }

        fn advance(&mut self, now_ms: u64) {
            self.queue.advance(now_ms);
            if self.bug == Bug::ReadsClock {
                self.queue.now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
            }
        }

        fn deadline(&self) -> Option<u64> {
            match self.bug {
                Bug::LatestDeadline => self.queue.leases.values().max().copied(),
                Bug::EarlyDeadline => self.queue.deadline().map(|at_ms| at_ms - 200),
                _ => self.queue.deadline(),
            }
        }

        fn apply(&mut self, command: Command) -> Reply {
            let old = match command {
                Command::Push(job) if self.bug == Bug::ChangesEarly => v1::Command::Push(job + "!"),
                Command::Push(job) => v1::Command::Push(job),
                Command::Claim { lease_ms } => v1::Command::Claim { lease_ms },
                Command::Finish(id) => v1::Command::Finish(id),
                Command::Cancel(id) => {
                    self.queue.leases.insert(id, 0);
                    v1::Command::Finish(id)
                }
            };
            let reply = self.queue.apply(old);
            self.finished = self.finished.map(|it| it + u64::from(reply == Reply::Removed(true)));
            reply
        }

        fn save(&self) -> Vec<u8> {
            quorate_engine::encode(self)
        }

        fn load(bytes: &[u8]) -> Result<Queue, LoadError> {
            quorate_engine::decode(bytes)
        }
    }

    /// A mistake that the simulator must find.
    #[derive(Clone, Copy, Debug, Default, PartialEq)]
    pub enum Bug {
        #[default]
        None,
        MigrationDropsClaimedJobs,
        MigrationDiffersByMember,
        ChangesEarly,
        ReadsClock,
        LatestDeadline,
        EarlyDeadline,
    }

    impl Queue {
        fn count_finished(&mut self) -> u64 {
            let finished = self.queue.pushed - self.queue.jobs.len() as u64;
            if self.bug == Bug::MigrationDiffersByMember {
                self.queue.apply(v1::Command::Push(self.member.to_string()));
            }
            if self.bug == Bug::MigrationDropsClaimedJobs {
                self.queue.jobs.retain(|id, _| !self.queue.leases.contains_key(id));
            }
            finished
        }
    }
}
