//! One member process of the Quorate cluster.

use crate::Result;
use crate::clients::{self, Arguments, Member, SETUP_TASKS};
use crate::counter::Counter;
use crate::store::Store;
use quorate_engine::{Config, Error, Group, InMemory, Node, NodeId, RequestError, StateMachine};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long the creation of the groups may take.
const SETUP_LIMIT: Duration = Duration::from_secs(300);

trait Machine: StateMachine<Command = String, Reply = u64, Extension = ()> {
    fn value_bytes(_view: &Self::View, _key: &str) -> Option<usize> {
        None
    }
}

impl<const BATCHES: bool> Machine for InMemory<Counter<BATCHES>> {}

impl<const BATCHES: bool> Machine for Store<BATCHES> {
    fn value_bytes(view: &Self::View, key: &str) -> Option<usize> {
        Some(view.get(key.as_bytes()).ok()?.map_or(0, |item| item.value.len()))
    }
}

struct Engine<M: Machine> {
    id: NodeId,
    groups: Vec<Group<M>>,
}

impl<M: Machine> Member for Engine<M> {
    async fn propose(&self, group: usize, command: String) -> Option<u64> {
        self.groups[group].propose(command).await.ok()
    }

    async fn read(&self, group: usize, key: &str) -> Option<usize> {
        M::value_bytes(&self.groups[group].read().await.ok()?, key)
    }

    fn leads(&self, group: usize) -> bool {
        self.groups[group].leader() == Some(self.id)
    }
}

pub fn run(args: &[String]) -> Result<()> {
    let arguments = Arguments::parse(args)?;
    match (arguments.is_store, arguments.is_batched) {
        (false, true) => serve::<InMemory<Counter<true>>>(&arguments),
        (false, false) => serve::<InMemory<Counter<false>>>(&arguments),
        (true, true) => serve::<Store<true>>(&arguments),
        (true, false) => serve::<Store<false>>(&arguments),
    }
}

fn serve<M: Machine>(arguments: &Arguments) -> Result<()> {
    let urls = Vec::from_iter(arguments.addresses.iter().map(|it| format!("http://{it}")));
    let config = Config::new("bench", &arguments.dir, &urls[arguments.index], &urls);

    let runtime = clients::runtime()?;
    let node = runtime.block_on(Node::<M>::start(config))?;
    let groups = runtime.block_on(open_groups(&node, arguments.groups, arguments.index == 0))?;
    clients::serve(&runtime, Engine { id: node.id(), groups }, arguments)
}

/// Waits until every group exists.
async fn open_groups<M: Machine>(
    node: &Node<M>,
    count: usize,
    creates: bool,
) -> Result<Vec<Group<M>>> {
    let (deadline, mut tasks) = (Instant::now() + SETUP_LIMIT, JoinSet::new());
    for first in 0..SETUP_TASKS {
        let node = node.clone();
        tasks.spawn(async move {
            let mut groups = Vec::new();
            for name in (first..count).step_by(SETUP_TASKS).map(|number| format!("g{number}")) {
                groups.push(loop {
                    match open_group(&node, &name, creates).await {
                        Err(error) if Instant::now() < deadline && is_early(&error) => {
                            tokio::time::sleep(Duration::from_millis(50)).await;
                        }
                        result => break result,
                    }
                });
            }
            groups
        });
    }
    Ok(tasks.join_all().await.into_iter().flatten().collect::<std::result::Result<_, _>>()?)
}

fn is_early(error: &RequestError) -> bool {
    error.is_transient() || *error == Error::GroupNotFound.into()
}

async fn open_group<M: Machine>(
    node: &Node<M>,
    name: &str,
    creates: bool,
) -> std::result::Result<Group<M>, RequestError> {
    if creates {
        node.create_group(name).await?;
    }
    node.group(name).await
}
