//! Joins a group's waiting commands into one entry, as the engine does, and answers them once this member has
//! applied that entry.

use crate::clients::Arguments;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The engine's limits.
const COMMANDS_MAX: usize = 128;
const TIMEOUT: Duration = Duration::from_secs(7);

pub struct Proposal {
    group: usize,
    command: String,
    reply: oneshot::Sender<u64>,
}

impl Proposal {
    /// Passes a command to `send`, and waits for the group's counter.
    pub async fn ask(group: usize, command: String, send: impl FnOnce(Proposal)) -> Option<u64> {
        let (reply, answer) = oneshot::channel();
        send(Proposal { group, command, reply });
        answer.await.ok()
    }
}

#[derive(Serialize, Deserialize)]
struct Batch<C> {
    origin: u32,
    id: u64,
    commands: Vec<C>,
}

struct Waiting {
    since: Instant,
    replies: Vec<oneshot::Sender<u64>>,
}

/// The batches that this member has proposed.
pub struct Batches {
    /// The ID of this process, so that an entry from before a restart answers no client.
    origin: u32,
    commands_max: usize,
    next_id: AtomicU64,
    waiting: Mutex<HashMap<u64, Waiting>>,
}

impl Batches {
    pub fn new(arguments: &Arguments) -> Batches {
        Batches {
            origin: std::process::id(),
            commands_max: if arguments.is_batched { COMMANDS_MAX } else { 1 },
            next_id: AtomicU64::new(0),
            waiting: Mutex::default(),
        }
    }

    /// Empties `proposals`, and returns the group, the ID and the data of each entry to propose.
    pub fn join(&self, proposals: &mut Vec<Proposal>) -> Vec<(usize, u64, Bytes)> {
        proposals.sort_unstable_by_key(|it| it.group);
        let mut rest = proposals.drain(..).peekable();
        let (mut entries, since) = (Vec::new(), Instant::now());

        while let Some(group) = rest.peek().map(|it| it.group) {
            let of_group = std::iter::from_fn(|| rest.next_if(|it| it.group == group));
            let (commands, replies) =
                of_group.take(self.commands_max).map(|it| (it.command, it.reply)).unzip();

            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            self.waiting.lock().unwrap().insert(id, Waiting { since, replies });
            let batch = Batch::<String> { origin: self.origin, id, commands };
            entries.push((group, id, postcard::to_stdvec(&batch).expect("it encodes").into()));
        }
        entries
    }

    /// Passes each of an entry's commands to `apply`, with the way to its client if that is here.
    pub fn apply(&self, data: &[u8], mut apply: impl FnMut(&str, Option<oneshot::Sender<u64>>)) {
        let batch: Batch<&str> = postcard::from_bytes(data).expect("an entry holds a batch");
        let own = (batch.origin == self.origin).then(|| self.take(batch.id)).flatten();
        let mut replies = own.map(|it| it.replies).unwrap_or_default().into_iter();

        for command in batch.commands {
            apply(command, replies.next());
        }
    }

    /// Applies an entry's commands to its group's counter.
    pub fn count(&self, data: &[u8], counter: &mut u64) {
        self.apply(data, |command, reply| {
            *counter += u64::from(!command.is_empty());
            if let Some(reply) = reply {
                let _ = reply.send(*counter);
            }
        });
    }

    pub fn fail(&self, id: u64) {
        self.take(id);
    }

    /// Fails the batches that a change of leader has lost.
    pub fn time_out(&self) {
        let now = Instant::now();
        self.waiting.lock().unwrap().retain(|_, it| now < it.since + TIMEOUT);
    }

    fn take(&self, id: u64) -> Option<Waiting> {
        self.waiting.lock().unwrap().remove(&id)
    }
}
