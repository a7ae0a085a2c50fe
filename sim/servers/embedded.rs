//! A bank on `Node`, with the engine's start-up code and async runtime.
//!
//! The scenario has a cluster of its own, which begins with one to three members and grows to three.
//! Then one loses its disk, and must be refused until it has been replaced.
//! Every member must have each acknowledged deposit exactly once, and must vote in every group once its
//! promotion is reported.
//! Before all that, members may be started with configurations that contradict each other.

use super::embedded_bank::{Add, Bank};
use super::launch::peer_url;
use super::lost_disk::REACHED_US;
use super::operator::is_refused;
use super::own_connections;
use super::process::{Costs, SimProcess};
use super::process_io::io;
use super::retry::Client;
use super::select::{First, race};
use super::world::{Process, Role, World};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use madsim::runtime::Handle;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;
use quorate_engine::{Config, ExitError, InMemory, Member, RequestError, StartError};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

type Node = quorate_engine::Node<InMemory<Bank>>;

const PAUSE_US: u64 = 100 * MS;
/// A killed member never answers, so every request needs a timeout.
const ATTEMPT_US: u64 = 2 * SECOND;
/// Small, because every segment is filled with zeros.
const SEGMENT_BYTES: u64 = 64 << 10;

pub async fn run(world: &Arc<World>) -> Checked {
    let client = Client::new(world.clone(), "embedded");
    let initial = 1 + client.any_host();
    let scenario = Scenario { world, client, initial, nodes: Mutex::default(), acked: 0.into() };
    world.run_scenario("the bank's next step", Box::pin(scenario.run())).await
}

struct Scenario<'a> {
    world: &'a Arc<World>,
    client: Client,
    /// Number of initial members.
    initial: usize,
    /// The running members, by machine.
    nodes: Mutex<BTreeMap<usize, Node>>,
    /// Number of acknowledged deposits, each of one unit.
    acked: AtomicU64,
}

impl Scenario<'_> {
    async fn run(&self) -> Checked {
        if self.client.draw(2) == 0 {
            self.misconfigure().await?;
        }
        for host in self.world.hosts() {
            if host < self.initial { self.start(host).await? } else { self.join(host).await? }
        }
        self.replace(self.client.any_host()).await?;
        self.check_balances().await
    }

    /// Starts two clusters of the same name, and members that fit neither. Then wipes all disks.
    async fn misconfigure(&self) -> Checked {
        let clusters =
            [self.launch_as(0, "bank", &[0, 2]).await, self.launch_as(1, "bank", &[1]).await];
        ensure!(clusters.iter().all(Result::is_ok), "boot", "two banks: {clusters:?}");
        self.check_refused("bank", &[0, 1, 2], "a different cluster than the other peers").await?;
        self.check_refused("bank", &[1], "has no member with this member's URL").await?;
        self.check_refused("bank", &[1, 2], "has no member with this member's URL").await?;
        self.check_refused("shop", &[0], "does not belong to a cluster named").await?;
        self.check_refused("shop", &[0, 2], "does not belong to a cluster named").await?;
        self.wipe(1, false);
        self.check_refused("bank", &[0, 1, 2], "with other initial members").await?;
        self.wipe(0, false);
        Ok(())
    }

    /// Checks that a first start on machine 2 is refused with `cause`, and creates no file.
    async fn check_refused(&self, name: &str, peers: &[usize], cause: &str) -> Checked {
        self.world.recorder.fired(Fault::WrongFlags);
        let error = self.launch_as(2, name, peers).await.err().map(|it| it.to_string());
        self.kill(2, false);
        let what = format!("the start of a {name} with the peers {peers:?}");
        is_refused(&what, error, cause)?;
        self.world.recorder.mattered(Fault::WrongFlags);
        let files = self.world.with(2, |it| it.disk.files());
        ensure!(files.is_empty(), "refusal-destroys", "{what} failed, but created {files:?}");
        Ok(())
    }

    /// Wipes a member's disk, checks that it is refused, and replaces it.
    async fn replace(&self, host: usize) -> Checked {
        let (world, id) = (self.world, self.node(host).id());
        // A member may start again from nothing until it has registered its data directory.
        while self.member(host).await.is_none_or(|it| it.name.is_empty()) {
            world.sleep_us(PAUSE_US).await;
        }
        self.check_balances().await?;
        world.recorder.fired(Fault::Wipe);
        self.wipe(host, self.client.draw(2) == 0);
        world.sleep_us(self.client.draw(2 * SECOND)).await;
        let started = self.launch(host).await;
        let is_refused = match &started {
            // The only initial member has no peer to ask, and may start before one calls.
            Ok(node) if self.initial == 1 && host == 0 => matches!(
                race(node.exited(), world.pause_us(REACHED_US)).await,
                First::A(Err(ExitError::DataLost))
            ),
            other => matches!(other, Err(StartError::DataLost { .. })),
        };
        ensure!(is_refused, "second-cluster", "the wiped bank on machine {host}: {started:?}");
        world.recorder.mattered(Fault::Wipe);
        self.kill(host, false);
        while self.member(host).await.is_some() {
            self.attempt(None, |node| async move { node.remove_member(id).await }).await;
        }
        world.liveness.step_done();
        self.join(host).await
    }

    async fn join(&self, host: usize) -> Checked {
        for number in 0..self.client.draw(4) {
            let name = &format!("branch-{host}-{number}");
            self.attempt(None, |node| async move { node.create_group(name).await }).await;
        }
        while self.member(host).await.is_none() {
            self.attempt(None, |node| async move { node.add_learner(&peer_url(host)).await }).await;
        }
        // Afterwards every member has applied the addition, so the start must succeed.
        self.check_balances().await?;
        self.start(host).await?;
        let id = self.node(host).id();
        let is_automatic = self.client.draw(2) == 0;
        let promote = |node: Node| async move {
            if is_automatic {
                // This fails if an earlier attempt has succeeded.
                let _ = node.promote_when_ready(id).await;
            } else if node.promote(id).await.is_ok() {
                return node.status().await;
            }
            while node.members().await?.iter().any(|it| it.id == id && it.is_learner) {
                self.world.sleep_us(5 * MS).await;
            }
            node.status().await
        };
        let status = self.retry(None, promote).await;
        // A replica that waits for its first snapshot knows no voters.
        let lacking =
            status.groups.iter().find(|it| !it.voters.is_empty() && !it.voters.contains(&id));
        ensure!(
            lacking.is_none(),
            "told-too-early",
            "{} reports {id} as a voter, but has {lacking:?}",
            status.id
        );
        Ok(())
    }

    async fn deposit(&self) -> Checked {
        let seq = self.acked.load(Relaxed) + 1;
        let add = &Add { client: 1, seq, account: "savings".into(), amount: 1 };
        let reply = self.retry(None, |node| async move { node.propose(add.clone()).await }).await;
        ensure!(
            reply == Ok(seq),
            "acked-not-committed",
            "deposit {seq} left {reply:?} in the bank"
        );
        self.acked.store(seq, Relaxed);
        Ok(())
    }

    async fn check_balances(&self) -> Checked {
        self.deposit().await?;
        self.world.liveness.step_done();
        let hosts: Vec<usize> = lock(&self.nodes).keys().copied().collect();
        for host in hosts {
            let view = self.retry(Some(host), |node| async move { node.read().await }).await;
            let balance: u64 = view.read(|bank| bank.balances.values().sum());
            let acked = self.acked.load(Relaxed);
            ensure!(
                balance == acked,
                "linearizable-read",
                "the bank on machine {host} holds {balance} after {acked} deposits"
            );
        }
        Ok(())
    }

    async fn member(&self, host: usize) -> Option<Member> {
        let members = self.retry(None, |node| async move { node.members().await }).await;
        members.into_iter().find(|it| it.peer_urls == [peer_url(host)])
    }

    async fn retry<T, F>(&self, host: Option<usize>, request: impl Fn(Node) -> F) -> T
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        loop {
            if let Some(answer) = self.attempt(host, &request).await {
                return answer;
            }
        }
    }

    /// Pauses, and sends a request to `host` or to a random machine.
    async fn attempt<T, F>(&self, host: Option<usize>, request: impl Fn(Node) -> F) -> Option<T>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        self.world.sleep_us(PAUSE_US).await;
        let host = host.unwrap_or_else(|| self.client.any_host());
        let node = lock(&self.nodes).get(&host).cloned()?;
        let First::A(answer) = race(request(node), self.world.sleep_us(ATTEMPT_US)).await else {
            return None;
        };
        answer.inspect_err(|error| self.world.recorder.note(|| format!("{host}: {error}"))).ok()
    }

    fn node(&self, host: usize) -> Node {
        lock(&self.nodes)[&host].clone()
    }

    fn kill(&self, host: usize, power: bool) {
        self.world.kill(host, power);
        lock(&self.nodes).remove(&host);
    }

    fn wipe(&self, host: usize, power: bool) {
        self.kill(host, power);
        self.world.with(host, |it| it.disk = MemDisk::new(self.client.draw(u64::MAX)));
    }

    async fn start(&self, host: usize) -> Checked {
        let started = self.launch(host).await;
        ensure!(started.is_ok(), "boot", "the bank on machine {host}: {started:?}");
        lock(&self.nodes).extend(started.ok().map(|node| (host, node)));
        Ok(())
    }

    /// Starts a process on `host`, always with the same configuration.
    async fn launch(&self, host: usize) -> Result<Node, StartError> {
        self.launch_as(host, "bank", &Vec::from_iter(0..self.initial)).await
    }

    async fn launch_as(
        &self,
        host: usize,
        name: &str,
        peers: &[usize],
    ) -> Result<Node, StartError> {
        let (world, weak) = (self.world, Arc::downgrade(self.world));
        let number = world.process_count.fetch_add(1, Relaxed) + 1;
        world.recorder.note(|| format!("{host} starts process {number} as a bank"));
        world.fabric.power_on(host);
        let node = Handle::current().create_node().build();
        world.recorder.add_process(node.id(), host);
        let costs = Costs { write_us: world.plan.write_us, sync_us: world.plan.sync_us };
        let power = Box::new(move || weak.upgrade().iter().for_each(|it| it.kill(host, true)));
        let process = SimProcess::new(number, host, costs, world.recorder.clone(), node, power);
        let disk = world.with(host, |machine| {
            machine.process = Some(Process::new(process.clone(), Role::Operated));
            machine.disk.clone()
        });
        let io = io(world, &process, &disk, Role::Operated);
        let mut config =
            Config::new(name, "/data", peer_url(host), peers.iter().copied().map(peer_url));
        config.cache_bytes = 1 << 20;
        let (sender, started) = oneshot::channel();
        let has_own_connections = self.client.draw(3) == 0;
        process.spawn(async move {
            if has_own_connections {
                config.connections = Some(own_connections::listen(&io, host, 1 << 10).await);
            }
            drop(sender.send(Node::start_on(io, config, SEGMENT_BYTES).await));
        });
        let started = started.await.expect("no process is killed while it starts");
        world.liveness.step_done();
        started.inspect(|node| world.recorder.name(node.id(), host))
    }
}
