//! A state machine that notices any command which is lost, repeated or out of order.

use quorate_engine::{
    LoadError, MemoryMachine, MemoryView, OpenContext, Outbox, Query, Routing, Sessions,
    StorageError,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Sends the group `to` its next number, with some bytes.
    Send { to: String, padding: usize },
    /// The next number of a group or of a client.
    Receive { from: String, number: u64, padding: String },
    /// Raises the mark to this number.
    Mark(u64),
}

impl Command {
    pub fn send(to: &str) -> Command {
        Command::Send { to: to.into(), padding: 0 }
    }

    pub fn receive(from: &str, number: u64) -> Command {
        Command::Receive { from: from.into(), number, padding: String::new() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Counts {
    pub sent: BTreeMap<String, u64>,
    /// The last number from each sender.
    pub received: BTreeMap<String, u64>,
    /// How many numbers have not followed their predecessors.
    pub surprises: u64,
    pub mark: u64,
}

impl Counts {
    pub fn sent_to(&self, name: &str) -> u64 {
        self.sent.get(name).copied().unwrap_or(0)
    }

    pub fn received_from(&self, name: &str) -> u64 {
        self.received.get(name).copied().unwrap_or(0)
    }
}

#[derive(Default)]
pub struct Post {
    pub counts: Counts,
    name: String,
    outbox: Outbox<Command>,
}

impl MemoryMachine for Post {
    type Command = Command;
    /// The command's number, or 0 if it could not be sent.
    type Reply = u64;

    const BATCHES: bool = true;
    const SESSIONS: Sessions<u64> = Sessions::ON;
    const ROUTING: Routing<u64, MemoryView<Post>> = Routing::with_query::<ReadCounts>();

    fn apply(&mut self, command: Command) -> u64 {
        match command {
            Command::Send { to, padding } => {
                let (from, number) = (self.name.clone(), self.counts.sent_to(&to) + 1);
                let message = Command::Receive { from, number, padding: " ".repeat(padding) };
                if self.outbox.send(&to, &message).is_err() {
                    return 0;
                }
                self.counts.sent.insert(to, number);
                number
            }
            Command::Receive { from, number, .. } => {
                let previous = self.counts.received.insert(from, number).unwrap_or(0);
                self.counts.surprises += u64::from(number != previous + 1);
                number
            }
            Command::Mark(mark) => {
                self.counts.mark = mark.max(self.counts.mark);
                self.counts.mark
            }
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Command>> {
        Some(&mut self.outbox)
    }

    fn init(&mut self, context: &OpenContext) -> Result<(), LoadError> {
        self.name = context.name.clone();
        Ok(())
    }

    fn save(&self) -> Vec<u8> {
        quorate_engine::encode(&self.counts)
    }

    fn load(bytes: &[u8]) -> Result<Post, LoadError> {
        Ok(Post { counts: quorate_engine::decode(bytes)?, ..Post::default() })
    }
}

#[derive(Serialize, Deserialize)]
pub struct ReadCounts;

impl Query for ReadCounts {
    type View = MemoryView<Post>;
    type Answer = Counts;

    fn answer(&self, view: &MemoryView<Post>) -> Result<Counts, StorageError> {
        Ok(view.read(|post| post.counts.clone()))
    }
}
