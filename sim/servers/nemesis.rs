//! Carries out the actions of `quorate_dst`'s nemesis on whole servers.

use super::machine_faults::{self, POLL_US, Target};
use super::plan::is_act;
use super::retry::Client;
use super::rpc::Channel;
use super::world::{Condition, World};
use super::{clients, tasks, unknown_peer};
use crate::isolation::lock;
use crate::plan::pick;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_dst::faults::{Act, Fault};
use quorate_dst::nemesis::Nemesis;
use quorate_raft::types::prng::Prng;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

/// Passes each action, and a number for its details, to `inject` until the plan's fault phase ends.
pub async fn take_turns(world: &World, members: usize, mut inject: impl FnMut(Act, u64)) {
    let (plan, recorder) = (&world.plan, &world.recorder);
    let end_us = recorder.now_us() + plan.faults_end_us();
    let mut nemesis = Nemesis::new(plan, is_act);
    let mut next_us = nemesis.begin(plan, recorder.now_us());
    loop {
        world.sleep_us(next_us.min(end_us).saturating_sub(recorder.now_us())).await;
        if recorder.now_us() >= end_us || recorder.is_broken() {
            break;
        }
        let turn = nemesis.turn(plan, members, recorder.now_us());
        next_us = turn.next_us;
        if let Some(act) = turn.act {
            lock(&recorder.coverage).injected(act.kind(), recorder.now_us());
            recorder.event(0xf0, turn.word, act.kind().as_bytes());
            recorder.note(|| format!("nemesis: {act:?}"));
            inject(act, turn.word);
        }
    }
    recorder.allow_branches(false);
}

/// Draws an action of any fault that the plan injects at random.
pub fn any_act(world: &World, draw: u64) -> Option<Act> {
    let (plan, mut rng) = (&world.plan, Prng::new(draw));
    let faults = Vec::from_iter(
        Fault::LISTED.iter().copied().filter(|fault| is_act(*fault) && plan.draws(*fault)),
    );
    let fault = (!faults.is_empty()).then(|| pick(&mut rng, &faults))?;
    let for_us = rng.between(plan.tick_us, 5 * plan.election_us());
    Nemesis::act(
        (plan.tick_us, plan.election_us()),
        plan.members,
        fault,
        for_us,
        [(); 3].map(|()| rng.next_u64()),
    )
}

/// Ends the transient faults.
pub async fn heal(world: &World) {
    world.fabric.heal_all();
    while world.hosts().any(|host| world.with(host, |machine| machine.busy)) {
        world.sleep_us(POLL_US).await;
    }
    world.liveness.is_required.store(true, Ordering::Relaxed);
}

/// Injects faults until the plan's fault phase ends.
pub async fn run(world: Arc<World>) {
    world.recorder.allow_branches(true);
    take_turns(&world, world.plan.members, |act, number| carry_out(&world, act, number)).await;
    world.join_racers().await;
    // Wait for the faults in progress, each of which restores its machine. A membership change
    // needs a working network for that.
    if world.is_degraded.load(Ordering::Relaxed) {
        world.fabric.heal_all();
    }
    let busy = || world.hosts().filter(|host| world.with(*host, |it| it.busy)).count();
    let is_damaged =
        |host| world.with(host, |it| matches!(it.condition, Condition::Damaged | Condition::Lost));
    while busy() > 0 && !world.recorder.is_broken() {
        // The other faults end by themselves. A membership change must advance once they have.
        if world.is_degraded.load(Ordering::Relaxed)
            && busy() == 1
            && !world.hosts().any(is_damaged)
        {
            world.liveness.is_required.store(true, Ordering::Relaxed);
        }
        world.sleep_us(POLL_US).await;
    }
}

pub fn carry_out(world: &Arc<World>, act: Act, number: u64) {
    let (members, recorder) = (world.plan.members, &world.recorder);
    let on_machine =
        |fault, host, for_us| machine_faults::inject(world, fault, Target { host, number, for_us });
    // For the actions that name no duration.
    let a_while_us = world.plan.tick_us + (number >> 8) % (4 * world.plan.election_us());
    match act {
        Act::Heal => heal_links(world),
        Act::Partition { .. }
        | Act::OneWay { .. }
        | Act::IsolateLeader
        | Act::Minority { .. }
        | Act::Bridge { .. }
        | Act::Ring => {
            if let Some((fault, links)) = act.cut_links(members, world.leader()) {
                recorder.fired(fault);
                links.into_iter().for_each(|(from, to)| world.fabric.cut(from, to, fault));
            }
        }
        Act::SlowLink { from, to } => {
            recorder.fired(Fault::SlowLink);
            world.fabric.set_slow(from, to, true);
        }
        Act::Reset { .. } => {
            if (number >> 48).is_multiple_of(2) {
                world.fabric.make_tunnels_fragile();
            }
            let hits_client = (number >> 32).is_multiple_of(4) && world.connections.reset(number);
            if hits_client || world.fabric.reset(number) {
                recorder.fired(Fault::Reset);
                recorder.mattered(Fault::Reset);
            }
        }
        Act::HalfOpen { .. } => {
            *lock(&world.liveness.half_open_us) = Some(recorder.now_us());
            if world.fabric.black_hole(number) {
                recorder.fired(Fault::HalfOpen);
            }
        }
        Act::DeafPeer { member, for_us } => deafen(world, member, for_us),
        Act::Transfer { to } => transfer(world, to),
        Act::Defragment { member } | Act::Operate { member, .. } => defragment(world, member),
        Act::Burst { draw, calls, .. } => {
            lock(&world.racers).push(tasks::spawn(clients::burst(world.clone(), draw, calls)))
        }
        Act::Cancel { member } => {
            recorder.fired(Fault::Cancel);
            world.cancellations[member].notify_waiters();
        }
        Act::HoldMessage { from, to, draw } => {
            world.fabric.hold(from, to, world.round_trips_us(draw))
        }
        Act::HoldWorker { member, draw } => {
            if let Some(process) = world.member_process(member) {
                process.hold_a_task(draw % 12, world.round_trips_us(draw));
            }
        }
        Act::Server { fault: Fault::Garbled, .. } => {
            if world.fabric.garble(number) {
                recorder.fired(Fault::Garbled);
            }
        }
        Act::Server { fault: Fault::Undialable, member, .. } => {
            world.fabric.make_undialable(member)
        }
        Act::Server { fault: Fault::Stranger, member, .. } => {
            call_as_stranger(world, member, number)
        }
        Act::Server { fault: Fault::Resize, member, .. } => resize(world, member, number),
        Act::Server { fault, member, for_us } => on_machine(fault, member, for_us),
        Act::Crash { member, down_us } => on_machine(Fault::Crash, member, down_us),
        Act::PowerLoss { down_us } => {
            world.hosts().for_each(|host| on_machine(Fault::PowerLoss, host, down_us));
        }
        Act::CrashInWrite { member, after_ops, down_us } => {
            let target = Target { host: member, number: after_ops, for_us: down_us };
            machine_faults::inject(world, Fault::CrashInWrite, target);
        }
        Act::Pause { member, for_us } => on_machine(Fault::Pause, member, for_us),
        Act::SlowDisk { member, for_us } => on_machine(Fault::SlowDisk, member, for_us),
        Act::DiskError { member, down_us } => on_machine(Fault::DiskError, member, down_us),
        Act::NoSpace { member, for_us, .. } => on_machine(Fault::NoSpace, member, for_us),
        Act::PrepareDamage { member, fault, .. } => on_machine(fault, member, 0),
        Act::Members { fault, draw } => on_machine(fault, draw as usize % members, a_while_us),
        Act::Wipe { member } => on_machine(Fault::Wipe, member, a_while_us),
        Act::ForeignPeer { member, for_us } => on_machine(Fault::ForeignPeer, member, for_us),
        Act::OtherClusterDir { member } => on_machine(Fault::OtherClusterDir, member, a_while_us),
        other => unreachable!("{other:?} is not among the faults of this tier"),
    }
}

fn heal_links(world: &World) {
    for from in world.hosts() {
        for to in world.hosts() {
            world.fabric.heal_link(from, to);
            world.fabric.set_slow(from, to, false);
        }
    }
}

fn deafen(world: &Arc<World>, host: usize, for_us: u64) {
    world.recorder.fired(Fault::DeafPeer);
    world.fabric.set_deaf(host, true);
    let world = world.clone();
    tasks::spawn(async move {
        world.sleep_us(for_us).await;
        world.fabric.set_deaf(host, false);
    });
}

fn call_as_stranger(world: &Arc<World>, host: usize, number: u64) {
    let (world, from) = (world.clone(), (host + 1) % world.plan.members);
    // Other faults may cut the link or pause the member, so it need not close the connection in time.
    tasks::spawn(async move {
        unknown_peer::call(&world, from, host, number % unknown_peer::KINDS, number).await;
    });
}

fn transfer(world: &Arc<World>, to: usize) {
    let target = world.with(to, |machine| machine.member);
    let (Some(leader), Some(target)) = (world.leader(), target) else { return };
    world.recorder.fired(Fault::Transfer);
    let world = world.clone();
    tasks::spawn(async move {
        let delays = world.plan.stream("transfer-line");
        let channel = Channel::new(world.clone(), leader, Arc::new(Mutex::new(delays)));
        let request = pb::MoveLeaderRequest { target_id: target.0 };
        let response = MaintenanceClient::new(channel).move_leader(request).await;
        world
            .recorder
            .note(|| format!("{leader} is asked to transfer leadership to {to}: {response:?}"));
        if response.is_ok() && leader != to {
            world.recorder.mattered(Fault::Transfer);
        }
    });
}

fn resize(world: &World, host: usize, number: u64) {
    let Some(node) = world.node(host) else { return };
    let cache_bytes: usize = (64 << 10) << (number % 8);
    let buffer_bytes = cache_bytes.max(1 << 20);
    node.resize_cache(cache_bytes);
    node.resize_buffers(buffer_bytes, buffer_bytes);
    world.recorder.fired(Fault::Resize);
    if node.status().db_bytes_in_use > cache_bytes as u64 {
        world.recorder.mattered(Fault::Resize);
    }
}

fn defragment(world: &Arc<World>, host: usize) {
    world.recorder.fired(Fault::Defragment);
    let client = Client::new(world.clone(), "defragment");
    tasks::spawn(async move {
        let mut maintenance = MaintenanceClient::new(client.channel(host));
        if client.attempt(maintenance.defragment(pb::DefragmentRequest {})).await.is_ok() {
            client.world.recorder.mattered(Fault::Defragment);
        }
    });
}

/// Returns the machines that `act` hits, or whose links it does.
pub fn victims(world: &World, act: Act) -> Vec<usize> {
    match act {
        Act::Heal | Act::Transfer { .. } | Act::Cancel { .. } => Vec::new(),
        Act::Partition { side } => {
            let (inside, outside) = world.hosts().partition::<Vec<_>, _>(|it| side >> it & 1 == 1);
            std::cmp::min_by_key(inside, outside, Vec::len)
        }
        Act::Crash { member, .. }
        | Act::CrashInWrite { member, .. }
        | Act::Pause { member, .. }
        | Act::SlowDisk { member, .. }
        | Act::HoldWorker { member, .. }
        | Act::Server { member, .. } => vec![member],
        Act::OneWay { from, to } | Act::SlowLink { from, to } => vec![from, to],
        Act::HoldMessage { from, to, .. } => vec![from, to],
        Act::IsolateLeader => Vec::from_iter(world.leader()),
        _ => world.hosts().collect(),
    }
}
