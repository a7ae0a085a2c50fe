//! Client threads that write, read, watch and maintain the keyspaces, and the checks of what they see.

use super::machine::{self, draw};
use crate::isolation::lock;
use crate::plan::{Plan, everything};
use bytes::Bytes;
use quorate::kv::mvcc::watch::{CreateRequest, WatchOut};
use quorate::kv::types::command::{CompactRequest, PutRequest, RequestOp, TxnRequest};
use quorate::kv::types::{ApiError, ClusterCommand, Command, GroupId, LeaseId};
use quorate::member::NodeHandle;
use quorate_dst::kit::raft::Checked;
use quorate_dst::{broken, ensure};
use quorate_engine::io::{Mono, TaskHandle, biased_select};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

const STEPS: usize = 20;
/// A pause in which the keyspaces are checkpointed, and can be evicted.
const EVICTING_MS: u64 = 2_560;
/// Each write gives all of these keys one value, so that a read can tell a part of a write.
const KEYS: [&str; 3] = ["a", "b", "c"];

pub struct Clients {
    pub plan: Plan,
    pub seen: Mutex<Seen>,
    /// Each watcher's keyspace and next revision.
    watchers: Mutex<BTreeMap<usize, (NodeHandle, i64)>>,
}

#[derive(Debug, Default)]
pub struct Seen {
    /// The value of each revision that a reply, a read or an event has shown.
    values: BTreeMap<GroupId, BTreeMap<i64, Bytes>>,
    /// By client, the open requests that need no timer.
    open: BTreeMap<usize, String>,
    pub answers: u64,
    pub is_stopping: bool,
}

pub fn groups(plan: &Plan) -> impl Iterator<Item = GroupId> + use<> {
    (1..=plan.groups).map(GroupId)
}

/// Runs `work` on a thread with its own wake queue, as the server does.
fn spawn_client<F: Future<Output = Checked> + Send + 'static>(
    node: &NodeHandle,
    work: impl FnOnce(NodeHandle) -> F,
) -> TaskHandle {
    let node = node.with_wake_queue();
    let work = work(node.clone());
    machine::spawn(Box::pin(async move {
        biased_select! {
            () = node.run_wake_queue() => {},
            checked = work => machine::check(checked),
        }
    }))
}

impl Clients {
    pub fn new(plan: Plan) -> Clients {
        Clients { plan, seen: Mutex::default(), watchers: Mutex::default() }
    }

    /// Starts the clients, and returns the threads of those that end by themselves.
    pub fn spawn(self: &Arc<Self>, root: &NodeHandle) -> Vec<TaskHandle> {
        for number in 0..draw(4) as usize {
            spawn_client(root, |root| self.clone().watch(root, number));
        }
        let client = |number| spawn_client(root, |root| self.clone().run(root, number));
        (0..self.plan.clients).map(client).collect()
    }

    /// Describes the clients that the member owes an answer or an event.
    pub fn waiting(&self) -> Vec<String> {
        if lock(&self.seen).is_stopping {
            return Vec::new();
        }
        let mut waiting = Vec::from_iter(lock(&self.seen).open.values().cloned());
        for (node, next) in lock(&self.watchers).values() {
            // A timer starts the catching up of a watcher that has fallen behind.
            if *next <= self.newest(node.group()) && node.watch_counts().unsynced == 0 {
                waiting.push(format!("a watcher of group {} for revision {next}", node.group()));
            }
        }
        waiting
    }

    fn newest(&self, group: GroupId) -> i64 {
        lock(&self.seen).values.entry(group).or_default().keys().last().copied().unwrap_or(1)
    }

    fn saw(&self, group: GroupId, revision: i64, value: &Bytes) -> Checked {
        let mut seen = lock(&self.seen);
        let first = seen.values.entry(group).or_default().entry(revision).or_insert(value.clone());
        ensure!(
            first == value,
            "wrong-read",
            "group {group}: revision {revision} is {first:?} and {value:?}"
        );
        Ok(())
    }

    async fn request<T>(&self, client: usize, what: String, request: impl Future<Output = T>) -> T {
        machine::note(|| format!("client {client} begins {what}"));
        lock(&self.seen).open.insert(client, what);
        let answer = request.await;
        machine::note(|| format!("client {client} has its answer"));
        let mut seen = lock(&self.seen);
        seen.open.remove(&client);
        seen.answers += 1;
        answer
    }

    /// Checks that the published view has whole writes, and all that any client has seen.
    pub fn read(&self, node: &NodeHandle) -> Checked {
        let group = node.group();
        let newest = self.newest(group);
        let view = node.view();
        let revision = view.revision();
        ensure!(
            revision >= newest,
            "linearizable-read",
            "group {group} shows revision {revision}, after a client has seen {newest}"
        );
        // Checkpoints and compactions must leave the view's pages alone.
        quorate_raft::buggify::preempt();
        let kvs = view.range(&everything()).expect("a view is readable").kvs;
        ensure!(
            revision == 1 || kvs.len() == KEYS.len(),
            "wrong-read",
            "group {group} has only {kvs:?}"
        );
        kvs.iter().try_for_each(|kv| self.saw(group, revision, &kv.value))
    }

    async fn run(self: Arc<Self>, root: NodeHandle, client: usize) -> Checked {
        for step in 0..STEPS {
            if let Some(period_ms) = self.period_ms(step) {
                root.sleep_until(Mono((root.now().0 + 1).next_multiple_of(period_ms * 1_000_000)))
                    .await;
            }
            let group = GroupId(1 + draw(self.plan.groups));
            let loaded = self.request(client, format!("loading group {group}"), root.load(group));
            let Some(node) = loaded.await else { break };
            match self.step(&node, client, format!("c{client}-{step}")).await {
                Ok(()) | Err(ApiError::Compacted | ApiError::TooManyRequests) => {
                    self.read(&node)?
                }
                Err(_) if lock(&self.seen).is_stopping => break,
                Err(error) => return broken!("no-service", format!("client {client}: {error:?}")),
            }
        }
        Ok(())
    }

    /// Returns the period at whose end a step begins, if it waits. Clients that move in step collide, and
    /// then fall silent together, so that no later request makes up for a lost wake-up.
    fn period_ms(&self, step: usize) -> Option<u64> {
        match self.plan.seed % 4 {
            0 if step % 4 == 3 => Some(EVICTING_MS),
            0 | 1 => Some(64),
            _ => (draw(12) == 0).then(|| 1 << draw(9)),
        }
    }

    async fn step(&self, node: &NodeHandle, client: usize, name: String) -> Result<(), ApiError> {
        let group = node.group();
        let what = |request| format!("{request} in group {group}");
        match draw(40) {
            0 => _ = node.defragment().await?,
            1 => {
                let create = ClusterCommand::CreateGroup { name, quota_bytes: 0 };
                node.propose_cluster(create).await?;
            }
            2..=4 => {
                let compact = CompactRequest { revision: self.newest(group), physical: false };
                self.request(client, what("a compaction"), node.propose(Command::Compact(compact)))
                    .await?;
            }
            5..=10 => {
                self.request(client, what("a read"), node.read_barrier_in_any_phase()).await?
            }
            11..=17 => {
                // A scrape of the metrics competes for the watch hub's lock.
                for _ in 0..draw(100) {
                    node.watch_counts();
                }
            }
            18..=20 => node.propose_and_forget(None, write(&name.into())),
            21..=24 => self.request(client, what("a lease"), use_lease(node, client)).await?,
            _ => {
                let value = name.into();
                let done =
                    self.request(client, what("a write"), node.propose(write(&value))).await?;
                machine::check(self.saw(group, done.revision, &value));
            }
        }
        Ok(())
    }

    /// Opens one stream after another, often at a past revision.
    async fn watch(self: Arc<Self>, root: NodeHandle, number: usize) -> Checked {
        while !lock(&self.seen).is_stopping {
            let group = GroupId(1 + draw(self.plan.groups));
            let Some(node) = root.load(group).await else { break };
            let checked = self.follow(&node, number).await;
            let _entry = lock(&self.watchers).remove(&number);
            checked?;
        }
        Ok(())
    }

    async fn follow(&self, node: &NodeHandle, number: usize) -> Checked {
        let (group, Ok(stream)) = (node.group(), node.open_watch()) else { return Ok(()) };
        let mut next = (self.newest(group) + 1 - draw(3) as i64).max(2);
        let (range, prev_kv) = (everything().range, draw(3) == 0);
        stream.create(CreateRequest { range, start_revision: next, prev_kv, ..Default::default() });
        for _ in 0..2 + draw(12) {
            lock(&self.watchers).insert(number, (node.clone(), next));
            let Some(messages) = stream.next().await else { break };
            for message in messages {
                let batches = match message {
                    WatchOut::Events { batches, .. } => batches,
                    WatchOut::Canceled { .. } => return Ok(()),
                    _ => continue,
                };
                for events in batches {
                    let revision = events.revision;
                    ensure!(
                        revision == next,
                        "watch-order",
                        "group {group}: revision {revision} instead of {next}"
                    );
                    events
                        .iter()
                        .try_for_each(|event| self.saw(group, revision, &event.kv.value))?;
                    next += 1;
                }
            }
            self.read(node)?;
        }
        Ok(())
    }
}

/// Grants and revokes the client's lease, and checks that a renewal knows of each at once.
async fn use_lease(node: &NodeHandle, client: usize) -> Result<(), ApiError> {
    let id = LeaseId(1 + client as i64);
    let grant = Command::LeaseGrant { id, ttl_seconds: 1_000 };
    for (command, ttl) in
        [(grant, 1_000), (Command::LeaseRevoke { ids: vec![id], leader: None }, 0)]
    {
        match node.propose(command).await {
            Ok(_) | Err(ApiError::LeaseExists) => {}
            Err(error) => return Err(error),
        }
        let renewed = node.keep_alive(id).await?;
        if renewed != ttl {
            machine::check(broken!(
                "lease-time",
                format!("lease {id} has {renewed} s, not {ttl} s")
            ));
        }
    }
    Ok(())
}

fn write(value: &Bytes) -> Command {
    let put = |key: &'static str| {
        RequestOp::Put(PutRequest {
            key: key.into(),
            value: value.clone(),
            ..PutRequest::default()
        })
    };
    Command::Txn(TxnRequest { success: KEYS.map(put).into(), ..TxnRequest::default() })
}
