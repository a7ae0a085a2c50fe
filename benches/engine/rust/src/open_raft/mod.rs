//! A member on openraft, which runs each group as tasks on one Tokio runtime.

mod network;
mod storage;

use crate::batches::{Batches, Proposal};
use crate::clients::{self, Arguments, Member};
use crate::log::Wal;
use crate::{ELECTION_TICKS, HEARTBEAT_TICKS, Result, TICK_MS, index_of, node_id};
use bytes::Bytes;
use network::{Message, Network, Route};
use openraft::storage::IOFlushed;
use openraft::{Config, EmptyNode, SnapshotPolicy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use storage::{Log, Machine};
use tokio::sync::mpsc;

/// The proposer takes at most this many commands at once.
const PROPOSALS_MAX: usize = 4_096;

openraft::declare_raft_types!(pub Types: D = Data, R = (), Node = EmptyNode);

type Raft = openraft::Raft<Types, Machine>;

/// An encoded batch of commands.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Data(Bytes);

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

struct Handle {
    proposals: mpsc::UnboundedSender<Proposal>,
    groups: Arc<[Raft]>,
}

impl Member for Handle {
    async fn propose(&self, group: usize, command: String) -> Option<u64> {
        Proposal::ask(group, command, |it| _ = self.proposals.send(it)).await
    }

    fn leads(&self, group: usize) -> bool {
        self.groups[group].is_leader()
    }
}

/// Joins the clients' commands, and forwards them to the leaders, which openraft leaves to its user.
async fn propose(
    mut queue: mpsc::UnboundedReceiver<Proposal>,
    groups: Arc<[Raft]>,
    batches: Arc<Batches>,
    network: Arc<Network>,
) {
    let mut proposals = Vec::new();
    while queue.recv_many(&mut proposals, PROPOSALS_MAX).await > 0 {
        for (group, id, data) in batches.join(&mut proposals) {
            match groups[group].current_leader().await.map(index_of) {
                Some(leader) if leader == network.index => {
                    groups[group].write(Data(data)).await.expect("the group runs")
                }
                Some(leader) => network.send(leader, Message::Propose(group, Data(data))),
                None => batches.fail(id),
            }
        }
    }
}

async fn time_out(batches: Arc<Batches>) {
    loop {
        tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        batches.time_out();
    }
}

/// The defaults, with the engine's timers. Replication replaces the heartbeats of a busy group.
fn config() -> Result<Config> {
    let config = Config {
        heartbeat_interval: HEARTBEAT_TICKS * TICK_MS,
        heartbeat_min_interval: Some(HEARTBEAT_TICKS * TICK_MS),
        election_timeout_min: ELECTION_TICKS * TICK_MS,
        election_timeout_max: 2 * ELECTION_TICKS * TICK_MS,
        max_payload_entries: 1_024,
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    Ok(config.validate()?)
}

async fn start(arguments: &Arguments) -> Result<Handle> {
    let complete = |done: Vec<IOFlushed<Types>>| {
        done.into_iter().for_each(|callback| callback.io_completed(Ok(())))
    };
    let wal = Arc::new(Wal::open(&arguments.dir, complete)?);
    let (network, incoming) = Network::open(arguments)?;
    let (batches, config) = (Arc::new(Batches::new(arguments)), Arc::new(config()?));

    let mut groups = Vec::new();
    for group in 0..arguments.groups {
        let log = Log::new(group as u64, wal.clone());
        let machine = Machine::new(log.clone(), batches.clone());
        let route = Route { network: network.clone(), group, to: arguments.index };
        groups
            .push(Raft::new(node_id(arguments.index), config.clone(), route, log, machine).await?);
    }
    let groups: Arc<[Raft]> = groups.into();

    let (proposals, queue) = mpsc::unbounded_channel();
    tokio::spawn(network.clone().serve(incoming, groups.clone()));
    tokio::spawn(propose(queue, groups.clone(), batches.clone(), network));
    tokio::spawn(time_out(batches));

    for raft in groups.iter().skip(arguments.index).step_by(3) {
        raft.initialize(BTreeSet::from_iter((0..3).map(node_id))).await?;
    }
    Ok(Handle { proposals, groups })
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_time().build()?;
    let handle = runtime.block_on(start(arguments))?;
    clients::serve(&clients::runtime()?, handle, arguments)
}
