//! The nemesis of the `servers` tier, which chooses and injects faults.
//!
//! Faults that test member identity (a wiped disk, another cluster at a member's address, another
//! cluster's data directory) replace a member with an impostor for a while. The real member then
//! returns, and the cluster must accept it again.

use super::plan::{DAMAGES, FAULTS, PERMANENT};
use super::retry::Client;
use super::rpc::Channel;
use super::world::{Condition, Role, World};
use super::{damage, membership, tasks, unknown_peer};
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_dst::coverage::Mark;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::{ensure, rule};
use quorate_engine::io::MemDisk;
use quorate_storage::io::mem_disk::{Fault as DiskFault, FaultKind, FaultOp};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

/// Time allowed for a process that is expected to exit by itself.
const STOP_US: u64 = 20 * SECOND;
/// Interval at which a condition is polled.
const POLL_US: u64 = 20 * MS;

/// Injects faults until the plan's fault phase ends.
pub async fn run(world: Arc<World>) {
    let plan = world.plan.clone();
    let mut rng = plan.stream("nemesis-servers");
    let choices: Vec<Fault> = FAULTS
        .iter()
        .copied()
        .filter(|fault| plan.draws(*fault) && !PERMANENT.contains(fault))
        .collect();
    let end = world.recorder.now_us() + plan.faults_end_us();
    let mut branches = plan.branches().filter(|it| !PERMANENT.contains(&it.fault)).peekable();
    lock(&world.recorder.coverage).mark = Some(Mark { at_us: 0, member: None });
    while world.recorder.now_us() < end && !world.recorder.is_broken() {
        let (now_us, gap_us) =
            (world.recorder.now_us(), rng.between(plan.fault_gap_us / 4, plan.fault_gap_us * 2));
        let branch = branches.next_if(|it| it.at_us <= now_us + gap_us);
        world.sleep_us(branch.map_or(gap_us, |it| it.at_us.saturating_sub(now_us))).await;
        if let Some(branch) = branch {
            rng = plan.stream(&format!("branch-{}", branch.word));
        }
        let heal = rng.chance(1, 4);
        let draw = Draw {
            what: rng.next_u64(),
            host: rng.below(plan.members as u64) as usize,
            other: 1 + rng.below((plan.members as u64 - 1).max(1)) as usize,
            number: rng.next_u64(),
            for_us: rng.between(plan.tick_us, plan.election_us() * 4),
        };
        if let Some(branch) = branch {
            inject_fault(&world, branch.fault, Draw { host: branch.member % plan.members, ..draw });
        } else if heal {
            world.recorder.note(|| "all links are healed".to_owned());
            for from in world.hosts() {
                for to in world.hosts() {
                    world.fabric.heal_link(from, to);
                    world.fabric.set_slow(from, to, false);
                }
            }
        } else if !choices.is_empty() {
            let fault = choices[(draw.what % choices.len() as u64) as usize];
            inject_fault(&world, fault, draw);
        }
    }
    lock(&world.recorder.coverage).mark = None;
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

#[derive(Clone, Copy)]
struct Draw {
    what: u64,
    host: usize,
    /// For faults that involve two machines, the second is `(host + other) % members`.
    other: usize,
    number: u64,
    for_us: u64,
}

fn inject_fault(world: &Arc<World>, fault: Fault, draw: Draw) {
    let members = world.plan.members;
    let (host, other) = (draw.host, (draw.host + draw.other) % members);
    lock(&world.recorder.coverage).injected(fault.name(), world.recorder.now_us());
    world.recorder.event(0xf0, fault as u64, &draw.number.to_le_bytes());
    world.recorder.note(|| format!("fault {} on {host} ({other})", fault.name()));
    match fault {
        Fault::Partition => {
            let side = 1 + draw.number % ((1 << members) - 2);
            separate(world, fault, |host| side >> host & 1 == 1);
        }
        Fault::IsolateLeader => {
            if let Some(leader) = world.leader() {
                separate(world, fault, |host| host == leader);
            }
        }
        Fault::OneWay => {
            world.recorder.fired(fault);
            world.fabric.cut(host, other, fault);
        }
        Fault::Undialable => world.fabric.make_undialable(host),
        Fault::SlowLink => {
            world.recorder.fired(fault);
            world.fabric.set_slow(host, other, true);
        }
        Fault::Reset | Fault::HalfOpen => {
            let done = if fault == Fault::Reset {
                world.fabric.reset(draw.number)
            } else {
                *lock(&world.liveness.half_open_us) = Some(world.recorder.now_us());
                world.fabric.black_hole(draw.number)
            };
            if done {
                world.recorder.fired(fault);
                if fault == Fault::Reset {
                    world.recorder.mattered(fault);
                }
            }
        }
        Fault::DeafPeer => {
            world.recorder.fired(fault);
            world.fabric.set_deaf(host, true);
            let world = world.clone();
            tasks::spawn(async move {
                world.sleep_us(draw.for_us * 2).await;
                world.fabric.set_deaf(host, false);
            });
        }
        Fault::Garbled => {
            if world.fabric.garble(draw.number) {
                world.recorder.fired(fault);
            }
        }
        Fault::Stranger => {
            let world = world.clone();
            tasks::spawn(async move {
                // Do not check that the member closes the connection in time. Other faults may cut
                // the link or pause the member meanwhile.
                unknown_peer::call(
                    &world,
                    other,
                    host,
                    draw.number % unknown_peer::KINDS,
                    draw.number,
                )
                .await;
            });
        }
        Fault::Transfer => transfer(world, host),
        Fault::Defragment => defragment(world, host),
        Fault::Resize => resize(world, host, draw.number),
        _ => inject_on_machine(world, fault, draw),
    }
}

fn separate(world: &World, fault: Fault, side: impl Fn(usize) -> bool) {
    world.recorder.fired(fault);
    for from in world.hosts() {
        for to in world.hosts() {
            if side(from) != side(to) {
                world.fabric.cut(from, to, fault);
            }
        }
    }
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

/// Injects a fault that stops or replaces the member on one machine. The machine is marked `busy`
/// until its real member runs again, so that no second fault of this kind hits it meanwhile.
fn inject_on_machine(world: &Arc<World>, fault: Fault, draw: Draw) {
    let host = draw.host;
    if world.node(host).is_none() || world.with(host, |machine| machine.busy) {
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
            Fault::Crash => crash(&world, draw).await,
            Fault::CrashInWrite => crash_in_write(&world, draw).await,
            Fault::Pause => pause(&world, draw).await,
            Fault::Stop => stop(&world, draw).await,
            Fault::SlowDisk => slow_disk(&world, draw).await,
            Fault::DiskError => disk_error(&world, draw).await,
            Fault::NoSpace => fill_disk(&world, draw).await,
            Fault::BitRot | Fault::LatentSector | Fault::ZeroedPage => {
                damage::inject(&world, host, fault, draw.number).await;
            }
            Fault::RemoveMember => membership::replace(&world, host, draw.for_us).await,
            Fault::Wipe => wipe(&world, draw).await,
            Fault::ForeignPeer => {
                run_foreign_member(&world, host, draw.for_us + SECOND).await;
                down_then_up(&world, host, draw.for_us / 4).await;
            }
            Fault::OtherClusterDir => foreign_data(&world, draw).await,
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
    if !world.recorder.is_broken() {
        world.start(host, Role::Member);
    }
}

async fn crash(world: &Arc<World>, draw: Draw) {
    world.kill(draw.host, draw.number.is_multiple_of(2));
    world.recorder.mattered(Fault::Crash);
    down_then_up(world, draw.host, draw.for_us).await;
}

async fn crash_in_write(world: &Arc<World>, draw: Draw) {
    let host = draw.host;
    let disk = world.with(host, |machine| machine.disk.clone());
    disk.set_crash_after(1 + draw.number % 60);
    let until = world.recorder.now_us() + 4 * SECOND;
    while world.with(host, |m| m.process.is_some()) && world.recorder.now_us() < until {
        world.sleep_us(POLL_US).await;
    }
    disk.clear_crash_after();
    if world.with(host, |m| m.process.is_none()) {
        down_then_up(world, host, draw.for_us).await;
    }
}

async fn pause(world: &Arc<World>, draw: Draw) {
    let sim_process = world.with(draw.host, |m| m.process.as_ref().map(|p| p.sim_process.clone()));
    let Some(sim_process) = sim_process else { return };
    sim_process.pause();
    world.sleep_us(draw.for_us).await;
    sim_process.resume();
    world.recorder.mattered(Fault::Pause);
}

/// Stops the member gracefully, as SIGTERM does, checks that it exits in time, and restarts it.
async fn stop(world: &Arc<World>, draw: Draw) {
    let host = draw.host;
    let running = world.with(host, |machine| {
        machine.stopping = true;
        machine.process.as_ref().and_then(|p| p.running.clone())
    });
    let Some(running) = running else { return };
    running.stop();
    if !wait_for_exit(world, host).await {
        world.violated(
            rule!("stop-hangs"),
            format!("machine {host} was asked to stop, but did not exit in time"),
        );
        return;
    }
    world.recorder.mattered(Fault::Stop);
    down_then_up(world, host, draw.for_us).await;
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

async fn slow_disk(world: &Arc<World>, draw: Draw) {
    let sim_process = world.with(draw.host, |m| m.process.as_ref().map(|p| p.sim_process.clone()));
    let Some(sim_process) = sim_process else { return };
    sim_process.slow_disk.store(true, Ordering::Relaxed);
    world.sleep_us(draw.for_us * 2).await;
    sim_process.slow_disk.store(false, Ordering::Relaxed);
    world.recorder.mattered(Fault::SlowDisk);
}

/// Fills the disk for a while. The member must keep running.
async fn fill_disk(world: &Arc<World>, draw: Draw) {
    let disk = world.with(draw.host, |machine| machine.disk.clone());
    lock(&world.checker).history.full_disk = true;
    disk.set_capacity(Some(disk.used_bytes() + (draw.number % 4) * (16 << 10)));
    world.sleep_us(draw.for_us * 2).await;
    if world.node(draw.host).is_some_and(|node| node.disk_report().is_full()) {
        world.recorder.mattered(Fault::NoSpace);
    }
    disk.set_capacity(None);
}

/// Fails one write or sync. The member must exit and report the error.
async fn disk_error(world: &Arc<World>, draw: Draw) {
    let host = draw.host;
    let disk = world.with(host, |machine| {
        machine.armed_disk_fault = Some(Fault::DiskError);
        machine.disk.clone()
    });
    let op = [FaultOp::Write, FaultOp::Sync][(draw.number % 2) as usize];
    disk.inject(DiskFault::nth(op, FaultKind::Io, 1 + draw.number / 2 % 10));
    if wait_for_exit(world, host).await {
        world.with(host, |machine| machine.armed_disk_fault = None);
        let end = world.with(host, |machine| machine.end.clone());
        world.recorder.check(check_exit_reason(host, end.as_ref().map(|(_, text)| text.as_str())));
        down_then_up(world, host, draw.for_us).await;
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
async fn wipe(world: &Arc<World>, draw: Draw) {
    let host = draw.host;
    world.kill(host, true);
    let empty = MemDisk::new(draw.number);
    let own = world.with(host, |machine| std::mem::replace(&mut machine.disk, empty));
    world.sleep_us(draw.for_us / 4).await;
    world.start(host, Role::Wiped);
    let mut is_detectable = true;
    // Allow extra time for the peers to refuse the wiped member, because links may be cut for a
    // while.
    let until = world.recorder.now_us() + 2 * draw.for_us;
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
    down_then_up(world, host, draw.for_us / 4).await;
}

/// Runs a member of another cluster at the address of `host`, where it accepts and dials
/// connections. Returns whether both sides logged a cluster ID mismatch.
pub async fn run_foreign_member(world: &Arc<World>, host: usize, for_us: u64) -> bool {
    let log_counts = &world.log_counts;
    world.kill(host, false);
    let empty = MemDisk::new(world.plan.seed);
    let own = world.with(host, |machine| std::mem::replace(&mut machine.disk, empty));
    let (by_it, by_us) = (log_counts.refused_by(host), log_counts.refused_by_others(host));
    world.start(host, Role::Foreign);
    world.sleep_us(for_us).await;
    if has_leader(world, host) {
        world.violated(
            rule!("foreign-heard"),
            format!("machine {host} belongs to another cluster, but has a leader"),
        );
    }
    let both = log_counts.refused_by(host) > by_it && log_counts.refused_by_others(host) > by_us;
    if both {
        world.recorder.mattered(Fault::ForeignPeer);
    }
    world.kill(host, false);
    world.with(host, |machine| machine.disk = own);
    both
}

/// Starts the member on another cluster's data directory. If it can reach a peer named in its
/// flags, it must exit with an error. Otherwise it keeps running, and the peers must ignore it.
async fn foreign_data(world: &Arc<World>, draw: Draw) {
    let host = draw.host;
    world.kill(host, false);
    let own = world.with(host, |m| std::mem::replace(&mut m.disk, MemDisk::new(draw.number)));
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
    down_then_up(world, host, draw.for_us / 4).await;
}
