//! Injects a timed run's crashes, stops and transfers.

use super::{POLL_US, TimedRun};
use crate::servers::world::{Role, World};
use crate::servers::{lasting, tasks};
use quorate::api::proto::etcdserverpb::MoveLeaderRequest;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::{Absence, Disturbance, LastingFault, Target, TimeChecker, millis, script};
use std::sync::Arc;

/// The election timeouts that a graceful stop may take beyond the request timeout.
const STOP_ELECTIONS: u64 = 8;

pub(super) fn spawn(run: &Arc<TimedRun>) {
    let faults = run.checker().faults.clone();
    if !run.keyspace.is_placed {
        for disturbance in script(&run.world.plan, &faults) {
            tasks::spawn(disturb(run.clone(), disturbance));
        }
    }
    lasting::spawn(&run.world, faults);
}

/// Tells the checker of the members' priorities.
pub(super) fn observe_members(world: &World, checker: &mut TimeChecker) {
    for host in world.hosts() {
        let Some(process) = world.member_process(host) else { continue };
        checker.on_priority(host, world.plan.leader_priority(process.number));
    }
}

async fn disturb(run: Arc<TimedRun>, disturbance: Disturbance) {
    let Disturbance { at_us, fault, target, for_us } = disturbance;
    let world = &run.world;
    world.recorder.wheel.sleep_until(at_us * 1_000).await;

    let host = match target {
        Target::Leader => world.leader().unwrap_or(0),
        Target::Member(host) => host,
    };

    // A member that is already away stays as it is, except that its crash loop continues.
    let Some(process) = world.member_process(host) else { return };
    run.observe();
    if fault != Fault::CrashLoop {
        let mut checker = run.checker();
        if !checker.was_present(host, at_us, at_us) {
            return;
        }
        checker.on_single_event(at_us);
    }
    world.recorder.note(|| format!("{host} gets the fault {} for {for_us} us", fault.name()));
    let counted = if fault == Fault::RollingRestart { Fault::Stop } else { fault };
    world.recorder.fired(counted);
    world.recorder.mattered(counted);

    let leave = |how| run.checker().on_absence(run.now_us(), host, how);
    match fault {
        Fault::Transfer => return transfer(&run, host).await,
        Fault::Pause => {
            leave(Absence::Frozen);
            process.pause();
            world.sleep_us(for_us).await;
            process.resume();
            if !process.is_dead() {
                run.checker().on_return(run.now_us(), host);
            }
            return;
        }
        Fault::RollingRestart => {
            leave(Absence::Stopping);
            world.terminate(host);
            while !process.is_dead() {
                world.sleep_us(POLL_US).await;
                world.recorder.check(check_stop(&run, host, run.now_us() - at_us));
            }
            leave(Absence::Closed);
        }
        _ => {
            let loses_power = fault == Fault::HalfOpen;
            leave(if loses_power { Absence::Silent } else { Absence::Closed });
            world.kill(host, loses_power);
        }
    }

    world.sleep_us(for_us).await;
    if !world.is_quiet() && world.with(host, |machine| machine.process.is_none()) {
        restart(&run, host).await;
    }
}

/// A start can wait for the member's disks, and its check for corruption can wait for the peers.
async fn restart(run: &TimedRun, host: usize) {
    let (world, began_us) = (&run.world, run.now_us());
    world.start(host, Role::Operated);
    let process = world.with(host, |it| Some(it.process.as_ref()?.sim_process.clone()));
    let is_running = || process.as_ref().is_some_and(|it| !it.is_dead()) && !world.is_quiet();

    while is_running() && world.client_port(host).is_none() {
        world.sleep_us(POLL_US).await;
        world.recorder.check(check_start(run, host, run.now_us() - began_us));
    }
    if is_running() {
        run.checker().on_return(run.now_us(), host);
    }
}

fn is_stalled(run: &TimedRun, host: usize) -> bool {
    let stalls = |it: &LastingFault| it.affects(host) && !it.fault.needs_link();
    run.checker().faults.0.iter().filter(|it| it.fault != Fault::CrashLoop).any(stalls)
}

fn check_start(run: &TimedRun, host: usize, took_us: u64) -> Checked {
    let plan = &run.world.plan;

    // The tick is for the start's own work.
    let limit_us = plan.request_timeout_us() + plan.election_us() + plan.tick_us;
    ensure!(
        took_us <= limit_us || is_stalled(run, host),
        "slow-request",
        "member {host} still accepts no clients {} after its start",
        millis(took_us)
    );
    Ok(())
}

/// The manual allows a graceful stop 15 s with the default timeouts. A stalled member cannot keep that.
fn check_stop(run: &TimedRun, host: usize, took_us: u64) -> Checked {
    let plan = &run.world.plan;
    let limit_us = plan.request_timeout_us() + STOP_ELECTIONS * plan.election_us();
    ensure!(
        took_us <= limit_us || is_stalled(run, host),
        "stop-hangs",
        "member {host} is still running {} after it was asked to stop",
        millis(took_us)
    );
    Ok(())
}

/// The checker learns of the transfer from the leader's event. The request itself may fail.
async fn transfer(run: &TimedRun, to: usize) {
    let (Some(leader), Some(id)) = (run.world.leader(), run.world.with(to, |it| it.member)) else {
        return;
    };
    let mut maintenance = MaintenanceClient::new(run.client.channel(leader));
    let moved = run.client.attempt(maintenance.move_leader(MoveLeaderRequest { target_id: id.0 }));
    let outcome = moved.await.map(drop);
    run.world.recorder.note(|| format!("{leader} answers move-leader to {to}: {outcome:?}"));
}
