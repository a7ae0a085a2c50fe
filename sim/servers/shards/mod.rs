//! A sharded application on `Node` under the nemesis, whose stores fail, differ and write incomplete
//! snapshots. Meanwhile its operator discards, moves, exports and imports groups.
//!
//! No member may stop, no wrong or incomplete state may be copied, and a right replica must survive.

mod calls;
mod fault_free;
mod machine;
mod post_office;

use super::application::process::{self, Orders};
use super::retry::Client;
use super::world::{Program, Role, World};
use super::{nemesis, tasks};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use calls::{Caller, EVERYWHERE, GROUPS, Known, Order, PLACED};
use machine::{Bug, Bugs, Machine};
use quorate_dst::faults::{Act, Fault};
use quorate_dst::kit::raft::Checked;
use quorate_dst::rule;
use quorate_engine::io::{BoxFuture, Io};
use std::sync::{Arc, Mutex};

const BUGS: [Bug; 4] = [Bug::OpenFails, Bug::ApplyFails, Bug::SyncFails, Bug::SnapshotIsIncomplete];
const RETRY_US: u64 = 200 * MS;

#[derive(Default)]
struct Shards {
    known: Arc<Mutex<Known>>,
    bugs: Arc<Mutex<Bugs>>,
    orders: Orders<Order>,
}

pub async fn run(world: &Arc<World>) -> Checked {
    if world.plan.stream("post-office").chance(2, 5) {
        return Box::pin(post_office::run(world)).await;
    }

    let shards = Arc::new(Shards::default());
    let client = Client::new(world.clone(), "shards");
    world.program.get_or_init(|| shards.clone());
    world.hosts().for_each(|host| world.start(host, Role::Operated));
    world.run_scenario("the creation of the groups", Box::pin(shards.create(&client))).await?;
    world.liveness.is_required.store(false, std::sync::atomic::Ordering::Relaxed);

    let miscounts = client.draw(2) == 0;
    if miscounts {
        lock(&world.checkers).safety.may_diverge = true;
        lock(&shards.bugs).active.insert((client.any_host(), PLACED.into(), Bug::Miscounts));
    }
    let load = tasks::spawn(shards.clone().give_orders(client.clone(), miscounts));
    world.recorder.allow_branches(true);
    nemesis::take_turns(world, world.plan.members, |act, number| match act {
        Act::Operate { member, .. } => {
            world.recorder.fired(Fault::OperatorStep);
            shards.operate(&client, member, miscounts);
        }
        // These need the server's clients.
        Act::Burst { .. } | Act::Transfer { .. } => {}
        act => {
            let isolates = matches!(act, Act::IsolateLeader);
            let act = if isolates { Act::Partition { side: 1 << client.any_host() } } else { act };
            lock(&shards.bugs).disturbed.extend(nemesis::victims(world, act));
            nemesis::carry_out(world, act, number)
        }
    })
    .await;
    load.abort();

    nemesis::heal(world).await;
    shards.recover(&client).await?;

    shards.discard_when_idle(&client).await?;
    lock(&world.checkers).safety.may_diverge = true;
    if miscounts { Ok(()) } else { shards.discard_beside_a_miscount(&client).await }
}

impl Shards {
    /// Creates the groups, and waits until every machine serves each.
    async fn create(&self, client: &Client) -> Checked {
        for name in GROUPS {
            while !lock(&self.known).created.contains(name) {
                self.orders.give(client.any_host(), Order::Create(name));
                client.world.sleep_us(SECOND).await;
            }
            self.read_everywhere(client, name).await;
            client.world.liveness.step_done();
        }
        Ok(())
    }

    /// Waits until each machine has read the right state of the group. Discards the replicas that differ.
    async fn read_everywhere(&self, client: &Client, name: &'static str) {
        for host in client.world.hosts() {
            lock(&self.known).right.remove(&(host, name));
        }

        let is_right = |host| lock(&self.known).right.contains(&(host, name));
        while !client.world.hosts().all(is_right) {
            if name == PLACED {
                self.orders.give(client.any_host(), Order::SetReplicas(3));
            }
            for host in client.world.hosts().filter(|host| !is_right(*host)) {
                let differs = lock(&self.known).diverged.remove(&(host, name));
                self.orders
                    .give(host, if differs { Order::Discard(name) } else { Order::Read(name) });
            }
            client.world.sleep_us(RETRY_US).await;
        }
    }

    async fn give_orders(self: Arc<Self>, client: Client, miscounts: bool) {
        loop {
            client.world.sleep_us(MS << client.draw(8)).await;
            let name = GROUPS[client.draw(3) as usize];
            let order = if client.draw(3) == 0 { Order::Read(name) } else { Order::Write(name) };
            self.orders.give(client.any_host(), order);

            match client.draw(12) {
                0 => self.operate(&client, client.any_host(), miscounts),
                1..=3 => self.orders.give(client.any_host(), Order::ReadCopy),
                _ => {}
            }
        }
    }

    /// Gives a store a bug or takes it away, or makes a call of the operator.
    fn operate(&self, client: &Client, host: usize, miscounts: bool) {
        let name = [EVERYWHERE, PLACED][client.draw(2) as usize];
        let is_found = lock(&self.known).is_miscount_found;

        // Only a majority can tell which replica is wrong, so the three stay until all have the command.
        let is_decidable = self.have_all_applied_the_miscount(client);
        let mut bugs = lock(&self.bugs);

        // A failed replica has no hash, so one right replica must work until the miscount is found.
        let wrong = bugs.miscounted.map(|(wrong, _)| wrong);
        let is_spare = is_decidable
            && client.world.hosts().any(|other| {
                other != host && Some(other) != wrong && !bugs.failed.contains(&other)
            });
        let is_unfound = name == PLACED && miscounts && !is_found;

        match client.draw(8) {
            0 | 1 if !is_unfound || is_spare => {
                let bug = BUGS[client.draw(BUGS.len() as u64) as usize];
                client.world.recorder.note(|| format!("{host} group {name} gets the bug {bug:?}"));
                bugs.active.insert((host, name.into(), bug));
                bugs.failed.extend((name == PLACED).then_some(host));
                bugs.disturbed.insert(host);
            }
            2 | 3 => bugs.active.retain(|(other, _, bug)| *other != host || *bug == Bug::Miscounts),
            4 => {
                bugs.disturbed.extend((name == PLACED).then_some(host));
                self.orders.give(host, Order::Discard(name))
            }
            5 | 6 if !miscounts || is_decidable => {
                bugs.disturbed.extend(client.world.hosts());
                self.orders.give(host, Order::SetReplicas(1 + client.draw(3)))
            }
            7 => self.orders.give(host, Order::Copy),
            _ => {}
        }
    }

    fn have_all_applied_the_miscount(&self, client: &Client) -> bool {
        let bugs = lock(&self.bugs);
        let Some((_, position)) = bugs.miscounted else { return false };
        client.world.hosts().all(|host| bugs.applied.get(&(host, PLACED.into())) >= Some(&position))
    }

    /// Deploys a binary without bugs, after which every replica must become right.
    async fn recover(&self, client: &Client) -> Checked {
        let world = &client.world;
        lock(&self.bugs).active.clear();
        for host in world.hosts() {
            world.kill(host, client.draw(2) == 0);
            world.start(host, Role::Operated);
        }

        for name in GROUPS {
            let goal = format!("a right replica of group {name} on every member");
            world.require(rule!("copy-dropped"), &goal, self.read_everywhere(client, name)).await?;
        }

        let import = async {
            let before = lock(&self.known).imports;
            while lock(&self.known).imports == before {
                self.orders.give(client.any_host(), Order::Copy);
                world.sleep_us(2 * SECOND).await;
            }
            Ok(())
        };
        world.run_scenario("an import", Box::pin(import)).await
    }
}

impl Program for Shards {
    fn run(self: Arc<Self>, world: Arc<World>, host: usize, io: Io) -> BoxFuture<Checked> {
        Box::pin(async move {
            let mut config = process::config("shards", &world, host);
            config.context.insert(Machine { host, bugs: self.bugs.clone() });
            config.open_stores_max =
                [1, 2, 100][world.plan.stream("open-stores").below(3) as usize];
            config.log_retention_bytes = 0;

            let Some(node) = process::start(&world, host, &io, config).await? else {
                return Ok(());
            };
            let (known, bugs) = (self.known.clone(), self.bugs.clone());
            let caller = Caller { node: node.clone(), host, world: world.clone(), known, bugs };
            let obey = |order| -> BoxFuture<Checked> { Box::pin(caller.clone().obey(order)) };
            process::serve(&world, host, &io, &node, &self.orders, obey).await
        })
    }
}
