//! An application on `Node` under the nemesis, with sessions, time, streams of commands and an upgrade.
//!
//! The `applications` tier drives the engine's core. This adds the async calls around it. The clients
//! are tasks of each member's process, as in a real application, so they pause and die with it.

mod calls;
mod journal;
pub(super) mod process;

use super::retry::Client;
use super::world::{Program, Role, World};
use super::{lost_disk, nemesis, own_connections, tasks};
use crate::isolation::lock;
use crate::plan::{MS, Plan, SECOND};
use calls::{Caller, GROUPS, Known};
use process::Orders;
use quorate_dst::faults::{Act, Fault};
use quorate_dst::kit::raft::Checked;
use quorate_dst::rule;
use quorate_engine::io::{BoxFuture, Io};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub fn plan(seed_plan: &Plan) -> Plan {
    let mut plan = super::plan::with_transient_faults(lost_disk::plan(seed_plan), seed_plan);
    // A session's expiry is checked against true time.
    plan.faults.remove(&Fault::ClockOffset);
    plan.chaos_us = 15 * SECOND;
    plan
}

/// A call that a process is asked to make.
#[derive(Clone, Copy)]
enum Order {
    Call(&'static str),
    Transfer { group: &'static str, to: usize },
    Activate,
    Damage,
}

#[derive(Default)]
struct Application {
    known: Arc<Mutex<Known>>,
    orders: Orders<Order>,
}

pub async fn run(world: &Arc<World>) -> Checked {
    let application = Arc::new(Application::default());
    let client = Client::new(world.clone(), "application");
    world.program.get_or_init(|| application.clone());
    let first_version = if client.draw(4) == 0 { 2 } else { 1 };
    for host in world.hosts() {
        lock(&application.known).binaries.insert(host, first_version);
        world.start(host, Role::Operated);
    }
    let load = tasks::spawn(application.clone().give_orders(client.clone()));
    world.recorder.allow_branches(true);
    nemesis::take_turns(world, world.plan.members, |act, number| {
        application.inject(&client, act, number);
    })
    .await;
    load.abort();
    nemesis::heal(world).await;
    world
        .run_scenario("a write to each group", Box::pin(application.write_to_all(&client)))
        .await?;

    // A stream that has begun after the last commands is further than any that a client has seen.
    let has_streamed_all = || {
        let known = lock(&application.known);
        let is_at_end = |name| {
            let positions = || world.hosts().map(|host| known.streamed.get(&(host, name)).copied());
            let end = positions().flatten().fold(known.groups[name].length(), usize::max);
            positions().all(|position| position == Some(end))
        };
        GROUPS.into_iter().all(is_at_end)
    };
    world.wait_for(rule!("no-service"), "the streams of commands", has_streamed_all).await?;

    world.run_scenario("a replica that differs", Box::pin(application.diverge(&client))).await
}

fn any_group(draw: u64) -> &'static str {
    GROUPS[draw as usize % GROUPS.len()]
}

impl Application {
    async fn give_orders(self: Arc<Self>, client: Client) {
        loop {
            // The longest pauses let groups quiesce, and short sessions expire.
            let pause_us = if client.draw(100) == 0 { 3 * SECOND } else { MS << client.draw(8) };
            client.world.sleep_us(pause_us).await;
            self.orders.give(client.any_host(), Order::Call(any_group(client.draw(3))));
            if client.draw(25) == 0 {
                self.operate(&client, client.any_host());
            }
        }
    }

    fn inject(self: &Arc<Self>, client: &Client, act: Act, number: u64) {
        let world = &client.world;
        match act {
            Act::Burst { draw, calls, .. } => {
                world.recorder.fired(Fault::Burst);
                let (application, client) = (self.clone(), client.clone());
                tasks::spawn(async move {
                    for _ in 0..3 * calls {
                        application.orders.give(client.any_host(), Order::Call(any_group(draw)));
                        let gap_us = client.draw(client.world.round_trips_us(draw) / 4);
                        client.world.sleep_us(gap_us).await;
                    }
                });
            }
            Act::Operate { member, .. } => {
                world.recorder.fired(Fault::OperatorStep);
                self.operate(client, member);
            }
            Act::Transfer { to } => {
                world.recorder.fired(Fault::Transfer);
                let transfer = Order::Transfer { group: any_group(number), to };
                world.hosts().for_each(|host| self.orders.give(host, transfer));
            }
            // With three groups, nearly every member leads one.
            Act::IsolateLeader => {
                nemesis::carry_out(world, Act::Partition { side: 1 << client.any_host() }, number);
            }
            _ => nemesis::carry_out(world, act, number),
        }
    }

    /// Upgrades a member, or tries to activate the new version through it.
    fn operate(&self, client: &Client, host: usize) {
        if lock(&self.known).binaries[&host] == 2 {
            return self.orders.give(host, Order::Activate);
        }
        let stop = Act::Server { fault: Fault::Stop, member: host, for_us: 100 * MS };
        nemesis::carry_out(&client.world, stop, 0);
    }

    async fn write_to_all(&self, client: &Client) -> Checked {
        for name in GROUPS {
            let length = || lock(&self.known).groups.get(name).map_or(0, |group| group.length());
            let before = length();
            while length() == before {
                self.orders.give(client.any_host(), Order::Call(name));
                client.world.sleep_us(50 * MS).await;
            }
            client.world.liveness.step_done();
        }
        Ok(())
    }

    /// Damages a replica, which must refuse reads. A restart repairs it, and it must then serve again.
    async fn diverge(&self, client: &Client) -> Checked {
        let (world, host) = (&client.world, client.any_host());
        if lock(&self.known).binaries.values().any(|version| *version == 1) {
            return Ok(());
        }
        lock(&self.known).damaged = Some(host);
        lock(&client.world.checkers).safety.may_diverge = true;
        while !lock(&self.known).is_refusing {
            self.orders.give(host, Order::Damage);
            self.orders.give(client.any_host(), Order::Call(GROUPS[0]));
            world.sleep_us(100 * MS).await;
        }
        world.liveness.step_done();
        // The other may be the leader, which then forgets its finding.
        for host in BTreeSet::from([host, client.any_host()]) {
            world.kill(host, client.draw(2) == 0);
            world.start(host, Role::Operated);
        }
        while lock(&self.known).is_refusing {
            self.orders.give(host, Order::Call(GROUPS[0]));
            world.sleep_us(20 * MS).await;
        }
        Ok(())
    }

    async fn serve<const VERSION: u32>(&self, client: Client, host: usize, io: Io) -> Checked {
        let world = client.world.clone();
        let mut config = process::config("journal", &world, host);
        config.evict_after = Duration::from_millis(100 << (2 * client.draw(4)));
        if client.draw(3) == 0 {
            config.connections =
                Some(own_connections::listen(&io, host, 64 << client.draw(10)).await);
        }
        let Some(node) = process::start(&world, host, &io, config).await? else { return Ok(()) };

        let caller = Caller::<VERSION> { node, host, client, known: self.known.clone() };
        for name in GROUPS {
            let caller = caller.clone();
            process::spawn(&world, &io, Box::pin(async move { caller.stream(name).await }));
        }
        let obey = |order| -> BoxFuture<Checked> { Box::pin(obey(caller.clone(), order)) };
        process::serve(&world, host, &io, &caller.node, &self.orders, obey).await
    }
}

async fn obey<const VERSION: u32>(caller: Caller<VERSION>, order: Order) -> Checked {
    match order {
        Order::Call(name) => caller.call(name).await,
        Order::Activate => caller.activate().await,
        Order::Damage => {
            if let Ok(view) = caller.node.stale_read().await {
                view.read(|journal| journal.damage.store(1 << 32, Relaxed));
            }
            caller.read_stale(caller.node.default_group()).await
        }
        Order::Transfer { group, to } => {
            if let Some(to) = caller.client.world.with(to, |machine| machine.member)
                && let Ok(group) = caller.node.group(group).await
                && group.transfer_leadership(to).await.is_ok()
            {
                caller.client.world.recorder.mattered(Fault::Transfer);
            }
            Ok(())
        }
    }
}

impl Program for Application {
    /// Every restart installs the new binary.
    fn run(self: Arc<Self>, world: Arc<World>, host: usize, io: Io) -> BoxFuture<Checked> {
        let mut known = lock(&self.known);
        known.streamed.retain(|(machine, _), _| *machine != host);
        if world.with(host, |machine| machine.member.is_some()) {
            known.binaries.insert(host, 2);
        }
        let version = known.binaries[&host];
        drop(known);
        let purpose = format!("caller-{host}-{}", world.process_count.load(Relaxed));
        let client = Client::new(world, &purpose);
        match version {
            1 => Box::pin(async move { self.serve::<1>(client, host, io).await }),
            _ => Box::pin(async move { self.serve::<2>(client, host, io).await }),
        }
    }
}
