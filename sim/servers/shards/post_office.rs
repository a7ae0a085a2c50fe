//! A sharded application whose clients use every group through every member, and whose groups send each other
//! commands. Meanwhile the groups move, their leaders run tasks, and the operator makes backups.

#[path = "../../../examples/tests/node/post.rs"]
mod post;

use super::RETRY_US;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::application::process::{self, Orders};
use crate::servers::retry::Client;
use crate::servers::world::{Program, Role, World};
use crate::servers::{nemesis, tasks};
use futures_util::future::join_all;
use post::{Command, Counts, Post, ReadCounts};
use quorate_dst::faults::{Act, Fault};
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::{ensure, rule};
use quorate_engine::boot::{BootConfig, Bootstrap, boot};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{BoxFuture, Disk, Io, MemDisk};
use quorate_engine::managed::backup::{Backups, restore};
use quorate_engine::managed::{MachineType, Managed, Settings};
use quorate_engine::types::Incarnation;
use quorate_engine::{ClusterId, InMemory, Member, MemoryView, Node, NodeId, RequestError, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const NAME: &str = "post";
const GROUPS: [&str; 3] = ["east", "north", "west"];
const COMMANDS_IN_ORDER: u64 = 5;

#[derive(Clone, Copy, Debug)]
enum Order {
    Create(usize),
    /// Makes the first group send the second this many commands, at once.
    Send(usize, usize, u64),
    Read(usize),
    /// Takes a new mark through the groups, each after the previous one has it.
    Mark,
    Produce(usize),
    SetReplicas(usize, u64),
    Backup,
}

#[derive(Default)]
struct Known {
    created: BTreeSet<usize>,
    /// By sender and receiver: the highest acknowledged number, and how many commands may have been applied.
    sends: BTreeMap<(usize, usize), (u64, u64)>,
    /// The latest linearizable read of each group.
    reads: BTreeMap<usize, Counts>,
    /// The machine that has run each group's task in each term.
    leaders: BTreeMap<(usize, Term), usize>,
    /// The terms of the tasks that run now, by machine and group.
    running: BTreeMap<(usize, usize), Term>,
    numbers: u64,
    backups: u64,
}

#[derive(Default)]
struct Office {
    known: Arc<Mutex<Known>>,
    orders: Orders<Order>,
}

#[derive(Clone)]
struct Caller {
    node: Node<InMemory<Post>>,
    host: usize,
    io: Io,
    world: Arc<World>,
    known: Arc<Mutex<Known>>,
}

pub async fn run(world: &Arc<World>) -> Checked {
    let office = Arc::new(Office::default());
    let client = Client::new(world.clone(), NAME);
    world.program.get_or_init(|| office.clone());
    world.hosts().for_each(|host| world.start(host, Role::Operated));
    world.run_scenario("the creation of the groups", Box::pin(office.create(&client))).await?;
    world.liveness.is_required.store(false, std::sync::atomic::Ordering::Relaxed);

    let load = tasks::spawn(office.clone().give_orders(client.clone()));
    world.recorder.allow_branches(true);
    nemesis::take_turns(world, world.plan.members, |act, number| match act {
        Act::Operate { member, .. } => {
            world.recorder.fired(Fault::OperatorStep);
            office.operate(&client, member);
        }
        // These need the server's clients.
        Act::Burst { .. } | Act::Transfer { .. } => {}
        Act::IsolateLeader => {
            nemesis::carry_out(world, Act::Partition { side: 1 << client.any_host() }, number)
        }
        act => nemesis::carry_out(world, act, number),
    })
    .await;

    nemesis::heal(world).await;
    let backup = office.back_up(&client);
    world.require(rule!("backup-restore"), "a backup under load", backup).await?;
    load.abort();

    let rest = office.until_at_rest(&client);
    world.require(rule!("message-undelivered"), "every message and every leader's task", rest).await
}

impl Office {
    async fn create(&self, client: &Client) -> Checked {
        for group in 0..GROUPS.len() {
            while !lock(&self.known).created.contains(&group) {
                self.orders.give(client.any_host(), Order::Create(group));
                client.world.sleep_us(SECOND).await;
            }
            client.world.liveness.step_done();
        }
        Ok(())
    }

    async fn give_orders(self: Arc<Self>, client: Client) {
        loop {
            client.world.sleep_us((4 * MS) << client.draw(7)).await;
            let (group, host) = (client.draw(3) as usize, client.any_host());

            let order = match client.draw(16) {
                0..=6 => Order::Send(group, client.draw(3) as usize, 1 + client.draw(4)),
                7..=10 => Order::Read(group),
                11 | 12 => Order::Mark,
                13 | 14 => Order::Produce(group),
                _ => {
                    self.operate(&client, host);
                    continue;
                }
            };
            self.orders.give(host, order);
        }
    }

    fn operate(&self, client: &Client, host: usize) {
        let order = match client.draw(2) {
            0 => Order::Backup,
            _ => Order::SetReplicas(client.draw(3) as usize, 1 + client.draw(3)),
        };
        self.orders.give(host, order);
    }

    async fn back_up(&self, client: &Client) {
        let before = lock(&self.known).backups;
        while lock(&self.known).backups == before {
            self.orders.give(client.any_host(), Order::Backup);
            client.world.sleep_us(2 * SECOND).await;
        }
    }

    async fn until_at_rest(&self, client: &Client) {
        loop {
            lock(&self.known).reads.clear();
            (0..GROUPS.len())
                .for_each(|group| self.orders.give(client.any_host(), Order::Read(group)));
            client.world.sleep_us(RETRY_US + client.world.plan.election_us()).await;

            let Known { reads, running, leaders, .. } = &*lock(&self.known);
            let has_all = |(to, counts): (&usize, &Counts)| {
                reads.iter().all(|(from, it)| {
                    it.sent_to(GROUPS[*to]) == counts.received_from(GROUPS[*from])
                })
            };
            let has_task = |group: usize| {
                let latest = leaders.range((group, Term(0))..(group + 1, Term(0))).next_back();
                latest.is_some_and(|((_, term), host)| running.get(&(*host, group)) == Some(term))
            };
            if reads.len() == GROUPS.len()
                && reads.iter().all(has_all)
                && (0..GROUPS.len()).all(has_task)
            {
                return;
            }
        }
    }
}

/// Records a leader's task for as long as it runs.
struct Running(Arc<Mutex<Known>>, (usize, usize));

impl Drop for Running {
    fn drop(&mut self) {
        lock(&self.0).running.remove(&self.1);
    }
}

impl Caller {
    async fn obey(self, order: Order) -> Checked {
        let result = match order {
            Order::Create(group) => self.create(group).await,
            Order::Send(from, to, count) => {
                join_all((0..count).map(|_| self.send(from, to))).await.into_iter().collect()
            }
            Order::Read(group) => self.read(group).await?,
            Order::Mark => self.mark().await,
            Order::Produce(group) => self.produce(group).await?,
            Order::SetReplicas(group, count) => self.node.set_replicas(GROUPS[group], count).await,
            Order::Backup => return self.back_up().await,
        };

        self.world.recorder.event(0xe4, self.host as u64, format!("{order:?}").as_bytes());
        self.world.recorder.note(|| format!("{} {order:?}: {result:?}", self.host));
        Ok(())
    }

    fn new_number(&self) -> u64 {
        let mut known = lock(&self.known);
        known.numbers += 1;
        known.numbers
    }

    async fn create(&self, group: usize) -> Result<(), RequestError> {
        self.node.create_placed_group(GROUPS[group], 1 + group as u64).await?;
        lock(&self.known).created.insert(group);
        Ok(())
    }

    async fn send(&self, from: usize, to: usize) -> Result<(), RequestError> {
        let group = self.node.group(GROUPS[from]).await?;
        lock(&self.known).sends.entry((from, to)).or_default().1 += 1;
        let result = group.propose(Command::send(GROUPS[to])).await;

        let mut known = lock(&self.known);
        let (acknowledged, possible) = known.sends.entry((from, to)).or_default();
        *possible -= u64::from(result.as_ref().is_err_and(|error| !error.is_outcome_unknown()));
        *acknowledged = result?.max(*acknowledged);
        Ok(())
    }

    async fn read(&self, group: usize) -> Result<Result<(), RequestError>, Violation> {
        let before = lock(&self.known).sends.clone();
        let query = async { self.node.group(GROUPS[group]).await?.query(ReadCounts).await };
        let counts = match query.await {
            Ok(counts) => counts,
            Err(error) => return Ok(Err(error)),
        };

        let mut known = lock(&self.known);
        check_counts(group, &counts, &before, &known.sends)?;
        known.reads.insert(group, counts);
        Ok(Ok(()))
    }

    async fn mark(&self) -> Result<(), RequestError> {
        let mark = self.new_number();
        for name in GROUPS {
            self.node.group(name).await?.propose(Command::Mark(mark)).await?;
        }
        Ok(())
    }

    /// Sends a session's commands at once, with the first of them last, and then repeats one.
    async fn produce(&self, group: usize) -> Result<Result<(), RequestError>, Violation> {
        let open = async {
            let group = self.node.group(GROUPS[group]).await?;
            Ok((group.open_session(Duration::from_secs(600)).await?, group))
        };
        let (session, group) = match open.await {
            Ok(opened) => opened,
            Err(error) => return Ok(Err(error)),
        };

        let producer = format!("producer {}", self.new_number());
        let send = async |number| {
            let command = Command::receive(&producer, number);
            (number, group.propose_in_order(session, number, command).await)
        };
        let mut replies = join_all((2..=COMMANDS_IN_ORDER).chain([1]).map(send)).await;
        replies.push(send(2).await);

        for (number, reply) in &replies {
            let is_refused =
                matches!(reply, Err(RequestError::SequenceUsed { .. } | RequestError::ReplyLost));
            ensure!(
                reply.as_ref().map_or(!is_refused, |reply| reply == number),
                "session-reply",
                "command {number} of {producer} gets {reply:?}"
            );
        }
        Ok(replies.into_iter().try_for_each(|(_, reply)| reply.map(drop)))
    }

    async fn lead(self, group: usize) -> Checked {
        let task = async |_, term| {
            let other = lock(&self.known).leaders.insert((group, term), self.host);
            ensure!(
                other.is_none_or(|other| other == self.host),
                "leader-task",
                "machines {other:?} and {} run a task of group {group} in term {term}",
                self.host
            );

            lock(&self.known).running.insert((self.host, group), term);
            let _running = Running(self.known.clone(), (self.host, group));
            std::future::pending().await
        };

        loop {
            match self.node.while_leading(GROUPS[group], &task).await {
                Ok(checked) => return checked,
                Err(RequestError::Engine(quorate_engine::Error::Stopped)) => return Ok(()),
                // The group is yet to be created.
                Err(_) => self.world.sleep_us(SECOND).await,
            }
        }
    }

    async fn back_up(&self) -> Checked {
        let (path, before) =
            (format!("/data/backup-{}", self.new_number()), lock(&self.known).sends.clone());
        let saved = self.node.backup(&path).await;
        self.world.recorder.note(|| format!("{} backs up: {saved:?}", self.host));
        if saved.is_err() {
            return Ok(());
        }

        // A fault of the machine's disk may make the file unreadable.
        let Ok(backups) = Backups::open(&*self.io.disk, &[&path], NAME) else { return Ok(()) };
        let Some(groups) = restored(&backups) else { return Ok(()) };
        _ = self.io.disk.unlink(path.as_ref());

        let mut known = lock(&self.known);
        known.backups += 1;
        for (from, (counts, outbox)) in groups.iter().enumerate() {
            check_counts(from, counts, &before, &known.sends)?;

            let to_each = || {
                groups.iter().zip(GROUPS).map(|((other, _), name)| {
                    (counts.sent_to(name), other.received_from(GROUPS[from]))
                })
            };
            ensure!(
                to_each().all(|(sent, received)| received <= sent)
                    && to_each().map(|(sent, received)| sent - received).sum::<u64>() <= *outbox,
                "backup-restore",
                "a backup has a message of group {from} that was not sent, or lacks one: {groups:?}"
            );
        }
        ensure!(
            groups.is_sorted_by(|(a, _), (b, _)| a.mark >= b.mark),
            "backup-restore",
            "a backup has an effect without its cause: {groups:?}"
        );
        Ok(())
    }
}

type Sends = BTreeMap<(usize, usize), (u64, u64)>;

/// Checks a state that the group has had between two moments.
fn check_counts(group: usize, counts: &Counts, before: &Sends, after: &Sends) -> Checked {
    ensure!(counts.surprises == 0, "message-order", "group {group} has {counts:?}");

    for (to, name) in GROUPS.into_iter().enumerate() {
        let of = |sends: &Sends| sends.get(&(group, to)).copied().unwrap_or_default();
        let (sent, acknowledged, possible) = (counts.sent_to(name), of(before).0, of(after).1);
        ensure!(
            sent >= acknowledged,
            "linearizable-read",
            "group {group} has sent {name} {sent} commands, but {acknowledged} were acknowledged"
        );
        ensure!(
            sent <= possible,
            "refused-but-committed",
            "group {group} has sent {name} {sent} commands, but only {possible} may have been applied"
        );
    }
    Ok(())
}

/// Returns each group's state and the number of its messages, in a member that is restored from `backups`.
fn restored(backups: &Backups) -> Option<Vec<(Counts, u64)>> {
    let config = |bootstrap| {
        let core = CoreConfig::new(ClusterId(2), NodeId(2), Incarnation(2), 2);
        let mut config = BootConfig::<Managed>::new("/data", core, bootstrap);
        config.extension = Settings::new(MachineType::of::<InMemory<Post>>(), Default::default());
        config.wal.segment_bytes = 16 << 10;
        config
    };
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new(1));
    let members = vec![Member { id: NodeId(2), ..Member::default() }];
    restore(&disk, &config(Bootstrap::New { members, groups: Vec::new() }), backups, || Ok(()))
        .ok()?;

    let member = boot(disk, config(Bootstrap::Never)).expect("a restored member starts");
    let state = |name| {
        let group = member.core.root().catalogue.find(name).expect("the backup has every group");
        let view = member.state.applier.view(group).expect("a start loads every group");
        let post: &MemoryView<Post> = view.downcast_ref().expect("the view is of the machine");
        (post.read(|post| post.counts.clone()), member.core.extension.outbox_messages(group))
    };
    Some(GROUPS.map(state).into())
}

impl Program for Office {
    fn run(self: Arc<Self>, world: Arc<World>, host: usize, io: Io) -> BoxFuture<Checked> {
        Box::pin(async move {
            let config = process::config(NAME, &world, host);
            let Some(node) = process::start(&world, host, &io, config).await? else {
                return Ok(());
            };

            let known = self.known.clone();
            let caller =
                Caller { node: node.clone(), host, io: io.clone(), world: world.clone(), known };
            for group in 0..GROUPS.len() {
                process::spawn(&world, &io, Box::pin(caller.clone().lead(group)));
            }

            let obey = |order| -> BoxFuture<Checked> { Box::pin(caller.clone().obey(order)) };
            process::serve(&world, host, &io, &node, &self.orders, obey).await
        })
    }
}
