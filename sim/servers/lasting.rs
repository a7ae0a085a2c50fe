//! Begins and ends lasting faults. The disks and the network add their delays by themselves.

use super::tasks;
use super::world::World;
use crate::isolation::lock;
use quorate_dst::faults::Fault;
use quorate_dst::timed::{LastingFault, LastingFaults};
use std::sync::Arc;

/// Gives a run that is not timed its episodes, which `end` cuts short.
pub fn begin_episodes(world: &Arc<World>) {
    let episodes = LastingFaults::of(&world.plan);
    *lock(&world.recorder.lasting_faults) = episodes.clone();
    spawn(world, episodes);
}

pub fn end(world: &World) {
    lock(&world.recorder.lasting_faults).0.clear();
}

pub fn spawn(world: &Arc<World>, faults: LastingFaults) {
    for lasting in faults.0 {
        tasks::spawn(run(world.clone(), lasting));
    }
}

fn is_cut_short(world: &World) -> bool {
    world.is_quiet() || lock(&world.recorder.lasting_faults).0.is_empty()
}

async fn run(world: Arc<World>, lasting: LastingFault) {
    let recorder = &world.recorder;
    recorder.wheel.sleep_until(lasting.from_us * 1_000).await;
    if is_cut_short(&world) {
        return;
    }
    recorder.fired(lasting.fault);
    change(&world, &lasting, true);

    if lasting.fault == Fault::Starved {
        starve(&world, &lasting).await;
    }
    recorder.wheel.sleep_until(lasting.until_us * 1_000).await;
    change(&world, &lasting, false);
}

fn change(world: &World, lasting: &LastingFault, begins: bool) {
    let now_us = world.recorder.now_us();
    world.recorder.note(|| format!("{lasting} {}", if begins { "begins" } else { "ends" }));
    lock(&world.checkers).time.iter_mut().for_each(|time| time.on_fault(now_us, lasting, begins));

    for &(from, to) in lasting.links.iter().filter(|_| lasting.fault == Fault::CutLink) {
        match begins {
            true => world.fabric.cut(from, to, Fault::CutLink),
            false => world.fabric.heal_link(from, to),
        }
    }
}

async fn starve(world: &World, lasting: &LastingFault) {
    while !is_cut_short(world)
        && let left_us @ 1.. = lasting.until_us.saturating_sub(world.recorder.now_us())
    {
        let processes = lasting.members.iter().filter_map(|host| world.member_process(*host));
        let processes = Vec::from_iter(processes);

        processes.iter().for_each(|process| process.pause());
        world.recorder.mattered(Fault::Starved);
        world.sleep_us(lasting.delay_us.min(left_us)).await;

        processes.iter().for_each(|process| process.resume());
        world.sleep_us(lasting.gap_us).await;
    }
}
