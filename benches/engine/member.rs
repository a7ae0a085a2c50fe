//! One member process of the Quorate cluster.

use crate::Result;
use crate::clients::{self, Arguments, Member, SETUP_TASKS};
use crate::counter::Counter;
use quorate_engine::{Config, Error, Group, InMemory, Node, NodeId, RequestError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long the creation of the groups may take.
const SETUP_LIMIT: Duration = Duration::from_secs(300);

type Machine<const BATCHES: bool> = InMemory<Counter<BATCHES>>;

struct Engine<const BATCHES: bool> {
    id: NodeId,
    groups: Vec<Group<Machine<BATCHES>>>,
}

impl<const BATCHES: bool> Member for Engine<BATCHES> {
    async fn propose(&self, group: usize, command: String) -> Option<u64> {
        self.groups[group].propose(command).await.ok()
    }

    fn leads(&self, group: usize) -> bool {
        self.groups[group].leader() == Some(self.id)
    }
}

pub fn run(args: &[String]) -> Result<()> {
    let arguments = Arguments::parse(args)?;
    if arguments.is_batched { serve::<true>(&arguments) } else { serve::<false>(&arguments) }
}

fn serve<const BATCHES: bool>(arguments: &Arguments) -> Result<()> {
    let urls = Vec::from_iter(arguments.addresses.iter().map(|it| format!("http://{it}")));
    let config = Config::new("bench", &arguments.dir, &urls[arguments.index], &urls);

    let runtime = clients::runtime()?;
    let node = runtime.block_on(Node::<Machine<BATCHES>>::start(config))?;
    let groups = runtime.block_on(open_groups(&node, arguments.groups, arguments.index == 0))?;
    clients::serve(&runtime, Engine { id: node.id(), groups }, arguments)
}

/// Waits until every group exists.
async fn open_groups<const BATCHES: bool>(
    node: &Node<Machine<BATCHES>>,
    count: usize,
    creates: bool,
) -> Result<Vec<Group<Machine<BATCHES>>>> {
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

async fn open_group<const BATCHES: bool>(
    node: &Node<Machine<BATCHES>>,
    name: &str,
    creates: bool,
) -> std::result::Result<Group<Machine<BATCHES>>, RequestError> {
    if creates {
        node.create_group(name).await?;
    }
    node.group(name).await
}
