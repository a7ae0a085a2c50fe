//! The faults that stop, slow down or replace the member on one machine.
//!
//! Faults that test member identity (a wiped disk, another cluster at a member's address, another
//! cluster's data directory) replace a member with an impostor for a while. The real member then
//! returns, and the cluster must accept it again.

use super::plan::DAMAGES;
use super::world::{Role, World};
use super::{damage, membership, tasks};
use crate::checkers::invariants::control::control;
use crate::plan::{MS, SECOND};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::{ensure, rule};
use quorate_engine::io::MemDisk;
use quorate_storage::io::mem_disk::{Fault as DiskFault, FaultKind, FaultOp};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Time allowed for a process that is expected to exit by itself.
const STOP_US: u64 = 20 * SECOND;
/// Interval at which a condition is polled.
pub const POLL_US: u64 = 20 * MS;

#[derive(Clone, Copy)]
pub struct Target {
    pub host: usize,
    /// Decides the fault's details.
    pub number: u64,
    pub for_us: u64,
}

/// Injects a fault that stops or replaces the member on one machine. The machine is marked `busy`
/// until its real member runs again, so that no second fault of this kind hits it meanwhile.
pub fn inject(world: &Arc<World>, fault: Fault, target: Target) {
    let host = target.host;
    if world.member_process(host).is_none() || world.with(host, |machine| machine.busy) {
        return;
    }
    let impostor = matches!(fault, Fault::Wipe | Fault::ForeignPeer | Fault::OtherClusterDir);

    let degrades = fault == Fault::RemoveMember || DAMAGES.contains(&fault);
    if impostor || degrades {
        if world.is_degraded.load(Ordering::Relaxed) || !is_known_to_all_peers(world, host) {
            return;
        }
        world.is_degraded.store(degrades, Ordering::Relaxed);
    }
    world.recorder.fired(fault);
    world.with(host, |machine| machine.busy = true);
    let world = world.clone();
    tasks::spawn(async move {
        match fault {
            Fault::Crash | Fault::PowerLoss => crash(&world, fault, target).await,
            Fault::CrashInWrite => crash_in_write(&world, target).await,
            Fault::Pause => pause(&world, target).await,
            Fault::Stop => stop(&world, target).await,
            Fault::SlowDisk => slow_disk(&world, target).await,
            Fault::DiskError => disk_error(&world, target).await,
            Fault::NoSpace => fill_disk(&world, target).await,
            Fault::BitRot | Fault::LatentSector | Fault::ZeroedPage => {
                damage::inject(&world, host, fault, target.number).await;
            }
            Fault::RemoveMember => membership::replace(&world, host, target.for_us).await,
            Fault::Wipe => wipe(&world, target).await,
            Fault::ForeignPeer => {
                run_foreign_member(&world, host, target.for_us + SECOND).await;
                down_then_up(&world, host, target.for_us / 4).await;
            }
            Fault::OtherClusterDir => foreign_data(&world, target).await,
            other => unreachable!("{other:?} is not a single-machine fault"),
        }
        world.with(host, |machine| machine.busy = false);
    });
}

/// Returns whether every other member is running and knows the incarnation (data directory ID) of
/// the member on `host`. A peer that does not know it cannot detect a wiped disk (sim/findings.md,
/// "Known gaps").
fn is_known_to_all_peers(world: &World, host: usize) -> bool {
    let id = world.with(host, |machine| machine.member);
    world.hosts().filter(|other| *other != host).all(|other| {
        world.node(other).is_some_and(|node| {
            node.members().iter().any(|m| Some(m.id) == id && m.incarnation.is_some())
        })
    })
}

async fn down_then_up(world: &Arc<World>, host: usize, for_us: u64) {
    world.sleep_us(for_us).await;
    if !world.recorder.is_broken() && !world.is_lost.load(Ordering::Relaxed) {
        world.start(host, world.with(host, |machine| machine.member_role));
    }
}

async fn crash(world: &Arc<World>, fault: Fault, target: Target) {
    world.kill(target.host, fault == Fault::PowerLoss || target.number.is_multiple_of(2));
    world.recorder.mattered(fault);
    down_then_up(world, target.host, target.for_us).await;
}

async fn crash_in_write(world: &Arc<World>, target: Target) {
    let host = target.host;
    let disk = world.with(host, |machine| machine.disk.clone());
    disk.set_crash_after(target.number);
    let until = world.recorder.now_us() + 4 * SECOND;
    while world.with(host, |m| m.process.is_some()) && world.recorder.now_us() < until {
        world.sleep_us(POLL_US).await;
    }
    disk.clear_crash_after();
    if world.with(host, |m| m.process.is_none()) {
        down_then_up(world, host, target.for_us).await;
    }
}

async fn pause(world: &Arc<World>, target: Target) {
    let sim_process =
        world.with(target.host, |m| m.process.as_ref().map(|p| p.sim_process.clone()));
    let Some(sim_process) = sim_process else { return };
    sim_process.pause();
    world.sleep_us(target.for_us).await;
    sim_process.resume();
    world.recorder.mattered(Fault::Pause);
}

/// Stops the member gracefully, as SIGTERM does, checks that it exits in time, and restarts it.
async fn stop(world: &Arc<World>, target: Target) {
    let host = target.host;
    if world.member_process(host).is_none() && world.program.get().is_none() {
        return;
    }
    world.terminate(host);
    if !wait_for_exit(world, host).await {
        world.violated(
            rule!("stop-hangs"),
            format!("machine {host} was asked to stop, but did not exit in time"),
        );
        return;
    }
    world.recorder.mattered(Fault::Stop);
    world.recorder.check(world.with(host, |it| super::clean_stop::check_stopped(host, &it.disk)));
    down_then_up(world, host, target.for_us).await;
}

/// Waits for the process to exit, and returns false if it does not within `STOP_US`.
async fn wait_for_exit(world: &Arc<World>, host: usize) -> bool {
    let until = world.recorder.now_us() + STOP_US;
    while world.with(host, |m| m.process.is_some()) {
        if world.recorder.now_us() > until || world.recorder.is_broken() {
            return false;
        }
        world.sleep_us(POLL_US).await;
    }
    true
}

async fn slow_disk(world: &Arc<World>, target: Target) {
    let sim_process =
        world.with(target.host, |m| m.process.as_ref().map(|p| p.sim_process.clone()));
    let Some(sim_process) = sim_process else { return };
    sim_process.slow_disk.store(true, Ordering::Relaxed);
    world.sleep_us(target.for_us * 2).await;
    sim_process.slow_disk.store(false, Ordering::Relaxed);
    world.recorder.mattered(Fault::SlowDisk);
}

/// Fills the disk for a while. The member must keep running.
async fn fill_disk(world: &Arc<World>, target: Target) {
    let disk = world.with(target.host, |machine| machine.disk.clone());
    disk.set_capacity(Some(disk.used_bytes() + (target.number % 4) * (16 << 10)));
    world.sleep_us(target.for_us).await;
    if world.node(target.host).is_some_and(|node| node.disk_report().is_full()) {
        world.recorder.mattered(Fault::NoSpace);
    }
    disk.set_capacity(None);
}

/// Fails one write or sync. The member must exit and report the error.
async fn disk_error(world: &Arc<World>, target: Target) {
    let host = target.host;
    let disk = world.with(host, |machine| {
        machine.armed_disk_fault = Some(Fault::DiskError);
        machine.disk.clone()
    });
    let op = [FaultOp::Write, FaultOp::Sync][(target.number % 2) as usize];
    disk.inject(DiskFault::nth(op, FaultKind::Io, 1 + target.number / 2 % 10));
    if wait_for_exit(world, host).await {
        world.with(host, |machine| machine.armed_disk_fault = None);
        let end = world.with(host, |machine| machine.end.clone());
        world.recorder.check(check_exit_reason(host, end.as_ref().map(|(_, text)| text.as_str())));
        down_then_up(world, host, target.for_us).await;
    }
    disk.clear_faults();
    world.with(host, |machine| machine.armed_disk_fault = None);
}

/// Checks that a member that exited after a disk failure reported the I/O error.
fn check_exit_reason(host: usize, end: Option<&str>) -> Checked {
    ensure!(
        end.is_some_and(|text| text.contains("Input/output error")),
        "silent-stop",
        "machine {host} did not report its disk's I/O error; its exit reason is {end:?}"
    );
    Ok(())
}

/// Checker self-test for `silent-stop`.
pub fn self_check() {
    control("silent-stop", |corrupt| {
        check_exit_reason(
            0,
            Some(if corrupt { "Asked" } else { "sync of a file: Input/output error" }),
        )
    });
}

/// Returns whether the process on `host` knows of a leader other than itself as the only member.
/// For a wiped or foreign member, this
/// means that a member of the real cluster has wrongly talked to it.
fn has_leader(world: &World, host: usize) -> bool {
    let led = world.with(host, |machine| {
        let running = machine.process.as_ref()?.running.clone()?;
        Some(running.handle.has_leader() && running.handle.members().len() != 1)
    });
    led == Some(true)
}

/// Restarts the member on an empty disk for a while, and then restores the original disk.
///
/// The peers must refuse the wiped member and send it no Raft messages, and it must then exit. Only
/// the peers can detect the wipe, because a member with an empty disk accepts any handshake.
async fn wipe(world: &Arc<World>, target: Target) {
    let host = target.host;
    world.kill(host, true);
    let empty = MemDisk::new(target.number);
    let own = world.with(host, |machine| std::mem::replace(&mut machine.disk, empty));
    world.sleep_us(target.for_us / 4).await;
    world.start(host, Role::Wiped);
    let mut is_detectable = true;
    // Allow extra time for the peers to refuse the wiped member, because links may be cut for a
    // while.
    let until = world.recorder.now_us() + 2 * target.for_us;
    while world.with(host, |m| m.process.is_some()) && world.recorder.now_us() < until {
        // Stop checking if some peer cannot detect the wipe. A peer that has just restarted may not
        // have applied the log entry that records this member's incarnation (data directory ID)
        // yet.
        is_detectable &= is_known_to_all_peers(world, host);
        if is_detectable && has_leader(world, host) {
            world.violated(
                rule!("wiped-heard"),
                format!("machine {host} was wiped, but follows a leader"),
            );
        }
        world.sleep_us(POLL_US).await;
    }
    if world.with(host, |m| m.process.is_none()) {
        world.recorder.mattered(Fault::Wipe);
    }
    world.kill(host, true);
    world.with(host, |machine| machine.disk = own);
    down_then_up(world, host, target.for_us / 4).await;
}

/// Runs a member of another cluster at the address of `host`, where it accepts and dials
/// connections. Returns whether both sides have seen a cluster ID mismatch.
pub async fn run_foreign_member(world: &Arc<World>, host: usize, for_us: u64) -> bool {
    let mismatches = || {
        let of = |host| world.with(host, |machine| machine.cluster_id_mismatches);
        (of(host), world.hosts().filter(|other| *other != host).map(of).sum::<u64>())
    };

    world.kill(host, false);
    let empty = MemDisk::new(world.plan.seed);
    let own = world.with(host, |machine| std::mem::replace(&mut machine.disk, empty));
    let (by_it, by_us) = mismatches();
    world.start(host, Role::Foreign);
    world.sleep_us(for_us).await;
    if has_leader(world, host) {
        world.violated(
            rule!("foreign-heard"),
            format!("machine {host} belongs to another cluster, but has a leader"),
        );
    }
    let both = mismatches().0 > by_it && mismatches().1 > by_us;
    if both {
        world.recorder.mattered(Fault::ForeignPeer);
    }
    world.kill(host, false);
    world.with(host, |machine| machine.disk = own);
    both
}

/// Starts the member on another cluster's data directory. If it can reach a peer named in its
/// flags, it must exit with an error. Otherwise it keeps running, and the peers must ignore it.
async fn foreign_data(world: &Arc<World>, target: Target) {
    let host = target.host;
    world.kill(host, false);
    let own = world.with(host, |m| std::mem::replace(&mut m.disk, MemDisk::new(target.number)));
    // Create the other cluster's data directory, by briefly running a member of that cluster.
    world.start(host, Role::Foreign);
    world.sleep_us(100 * MS).await;
    world.kill(host, false);
    let bootstrapped = world.with(host, |machine| !machine.disk.files().is_empty());
    world.start(host, Role::Misplaced);
    if bootstrapped && wait_for_exit(world, host).await {
        world.recorder.mattered(Fault::OtherClusterDir);
    } else if bootstrapped && has_leader(world, host) {
        world.violated(
            rule!("foreign-heard"),
            format!("machine {host} runs on another cluster's data, but has a leader"),
        );
    }
    world.kill(host, false);
    world.with(host, |machine| machine.disk = own);
    down_then_up(world, host, target.for_us / 4).await;
}
