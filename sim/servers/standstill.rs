//! Demands service while the partition that the nemesis has left is still there.

use super::lasting;
use super::world::World;
use crate::isolation::lock;
use crate::plan::SECOND;
use quorate_dst::ensure;
use quorate_dst::faults::links::largest_clique;
use quorate_dst::kit::raft::Checked;
use std::sync::atomic::Ordering::Relaxed;

/// As long as any other wait lasts without progress, with the rest of an episode's last delay.
const PATIENCE_ELECTIONS: u64 = 10;
const PATIENCE_US: u64 = 20 * SECOND;

/// If a majority can talk to each other, one of them must serve a linearizable read.
pub async fn check(world: &World) -> Checked {
    lasting::end(world);
    world.fabric.heal_all_but_cuts();

    let running = Vec::from_iter(world.hosts().filter(|host| world.node(*host).is_some()));
    let connected = largest_clique(&running, |from, to| world.fabric.connects(from, to));
    let is_promised = world.plan.pre_vote
        && 2 * connected.len() > world.plan.members
        && !world.is_degraded.load(Relaxed)
        && lock(&world.liveness.half_open_us).is_none();
    if !is_promised || connected.len() == running.len() {
        return Ok(());
    }

    world.recorder.note(|| "the faults stand still".to_owned());
    world.recorder.count("standstills", 1);
    let end_us =
        world.recorder.now_us() + PATIENCE_ELECTIONS * world.plan.election_us() + PATIENCE_US;
    for host in connected.iter().cycle() {
        let Some(node) = world.node(*host).filter(|_| !world.recorder.is_broken()) else { break };
        if node.read_barrier().await.is_ok() {
            break;
        }

        ensure!(
            world.recorder.now_us() < end_us,
            "no-service",
            "the members {connected:?} can talk to each other, but serve no read:\n  {}",
            world.states()
        );
        world.sleep_us(world.plan.tick_us).await;
    }
    Ok(())
}
