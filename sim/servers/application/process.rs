//! One process of an application on `Node`, which makes the calls that its scenario orders.

use crate::isolation::lock;
use crate::servers::launch::peer_url;
use crate::servers::machine_faults::POLL_US;
use crate::servers::select::{First, race};
use crate::servers::world::{Role, World};
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::{Machine, ensure};
use quorate_engine::io::{BoxFuture, Io, TaskKind};
use quorate_engine::{Config, Node};
use std::collections::BTreeMap;
use std::sync::Mutex;
use tokio::sync::mpsc;

/// Small, because every segment is filled with zeros.
const SEGMENT_BYTES: u64 = 64 << 10;

/// The way to each machine's latest process.
pub struct Orders<T>(Mutex<BTreeMap<usize, mpsc::UnboundedSender<T>>>);

impl<T> Default for Orders<T> {
    fn default() -> Orders<T> {
        Orders(Mutex::default())
    }
}

impl<T> Orders<T> {
    /// An order to a process that has ended is lost.
    pub fn give(&self, host: usize, order: T) {
        _ = lock(&self.0).get(&host).map(|orders| orders.send(order));
    }
}

pub fn config(name: &str, world: &World, host: usize) -> Config {
    let mut config = Config::new(name, "/data", peer_url(host), world.hosts().map(peer_url));
    config.cache_bytes = 1 << 20;
    config
}

/// Starts the member. Returns `None` if the process was killed meanwhile.
pub async fn start<M: Machine>(
    world: &World,
    host: usize,
    io: &Io,
    config: Config,
) -> Result<Option<Node<M>>, Violation> {
    let started = Node::start_on(io.clone(), config, SEGMENT_BYTES).await;

    // A power failure inside a write kills the process, but its task runs until it next waits.
    if world.with(host, |machine| machine.process.is_none()) {
        return Ok(None);
    }
    ensure!(started.is_ok(), "boot", "the application on machine {host}: {started:?}");
    let Ok(node) = started else { return Ok(None) };

    world.recorder.name(node.id(), host);
    world.with(host, |machine| {
        machine.member = Some(node.id());
        machine.member_role = Role::Operated;
    });
    Ok(Some(node))
}

/// Runs a client as a task of the process.
pub fn spawn(world: &World, io: &Io, work: BoxFuture<Checked>) {
    let recorder = world.recorder.clone();
    io.tasks.spawn("call", TaskKind::Shared, Box::pin(async move { recorder.check(work.await) }));
}

/// Obeys orders until the machine is to stop. The member must not stop before that.
pub async fn serve<M: Machine, T>(
    world: &World,
    host: usize,
    io: &Io,
    node: &Node<M>,
    orders: &Orders<T>,
    obey: impl Fn(T) -> BoxFuture<Checked>,
) -> Checked {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    lock(&orders.0).insert(host, sender);
    let obey_all = async {
        while let Some(order) = receiver.recv().await {
            spawn(world, io, obey(order));
        }
    };
    let stop = async {
        while !world.with(host, |machine| machine.stopping) {
            world.sleep_us(POLL_US).await;
        }
        node.shutdown().await
    };

    if let First::A(First::A(exit) | First::B(exit)) =
        race(race(stop, node.stopped()), obey_all).await
    {
        ensure!(exit.is_ok(), "unwanted-stop", "the application on machine {host}: {exit:?}");
    }
    Ok(())
}
