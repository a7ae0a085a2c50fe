//! Damages one member's store file or WAL.
//!
//! The member must repair what it finds while it runs. It may refuse to start, and must then name
//! the file; the final checks replace such a member. The other checkers ensure that no client ever
//! receives the damaged data.

use super::world::{Condition, Machine, Role, World};
use crate::checkers::invariants::control::control;
use crate::plan::SECOND;
use quorate::kv::BootConfig;
use quorate::kv::types::NodeId;
use quorate::member::NodeHandle;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::progress::ELECTIONS;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::live_member::{STORE, WAL_DIR};
use quorate_engine::boot;
use quorate_engine::boot::damage::{Discarded, discard_damaged_entries};
use quorate_engine::boot::{BootError, Bootstrap};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Disk, MemDisk};
use quorate_raft::types::prng::Prng;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;
/// Maximum number of damaged pages or sectors.
const PLACES_MAX: u64 = 8;

pub async fn inject(world: &Arc<World>, host: usize, fault: Fault, seed: u64) {
    let mut rng = Prng::new(seed);
    // A running member has most data cached, and would usually overwrite the damage unread.
    let restarts = rng.chance(2, 3);
    if restarts {
        world.kill(host, true);
    }
    let disk = world.with(host, |machine| {
        machine.condition = Condition::Damaged;
        machine.disk.clone()
    });
    if rng.chance(1, 2) {
        damage_file(&disk, Path::new(STORE), PAGE_BYTES, fault, &mut rng);
    } else {
        let mut segments = disk.files();
        segments.retain(|path| path.starts_with(WAL_DIR));
        let path = &segments[rng.below(segments.len() as u64) as usize];
        damage_file(&disk, path, SECTOR_BYTES, fault, &mut rng);
    }
    if restarts {
        world.recorder.mattered(fault);
        world.sleep_us(world.plan.tick_us).await;
        world.start(host, Role::Member);
    }
}

fn damage_file(disk: &MemDisk, path: &Path, unit_bytes: usize, fault: Fault, rng: &mut Prng) {
    let Some(synced) = disk.fork().contents(path) else { return };
    // Unsynced writes would hide the damage, or overwrite it.
    if disk.contents(path).as_ref() != Some(&synced) {
        return;
    }
    let units = synced.chunks_exact(unit_bytes).enumerate();
    let written: Vec<u64> = units
        .filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0))
        .map(|(number, _)| (number * unit_bytes) as u64)
        .collect();
    // Several damaged sectors at the end of a WAL can look like a torn write, which is a known
    // limit (docs/failures.md).
    let places = if unit_bytes == PAGE_BYTES { rng.between(1, PLACES_MAX) } else { 1 };
    for _ in 0..places.min(written.len() as u64) {
        let offset = written[rng.below(written.len() as u64) as usize];
        match fault {
            Fault::BitRot => disk.flip_bit(path, offset * 8 + rng.below(unit_bytes as u64 * 8)),
            Fault::LatentSector => disk.make_unreadable(path, offset, 1),
            _ => disk.overwrite(path, offset, &vec![0; unit_bytes]),
        }
    }
}

/// Returns the members that refuse to start because of damage.
fn lost_members(world: &World) -> Vec<NodeId> {
    let refuses = |machine: &Machine| {
        matches!(machine.condition, Condition::Lost | Condition::Leaving)
            && machine.process.is_none()
            && machine.end.as_ref().is_some_and(|(_, reason)| reason.starts_with("Refused"))
    };
    world
        .hosts()
        .filter_map(|host| world.with(host, |it| it.member.filter(|_| refuses(it))))
        .collect()
}

/// Follows docs/recovery/damage.md whenever a member logs that its damaged entry needs an answer
/// from a lost member, and from no other.
///
/// Only the lost member's disk was damaged, so the entry is a torn write that was never
/// acknowledged. The checkers therefore still require that no write is lost.
pub async fn discard_torn_entries(world: &Arc<World>) -> Infallible {
    world.log_counts.take_missing_entries();
    loop {
        world.sleep_us(SECOND).await;
        for (host, report) in world.log_counts.take_missing_entries() {
            let awaits = |id: &NodeId| report.contains(&format!("to answer: {id}."));
            if world.node(host).is_some() && lost_members(world).iter().any(awaits) {
                world.kill(host, false);
                let disk: Arc<dyn Disk> = Arc::new(world.with(host, |it| it.disk.clone()));
                let discarded = discard(&disk);
                world.recorder.note(|| format!("{host} discards damaged entries: {discarded:?}"));
                world.start(host, Role::Member);
            }
        }
    }
}

fn discard(disk: &Arc<dyn Disk>) -> Result<Vec<Discarded>, BootError> {
    let data_dir = Path::new("/data");
    let (member, _) = boot::whose(disk, data_dir, None)?.expect("the member has run");
    let core = CoreConfig::new(member.cluster, member.node, member.incarnation, 1);
    discard_damaged_entries(disk, &BootConfig::new(data_dir, core, Bootstrap::Never), false)
}

/// Returns the name of a keyspace that has no leader, because a member that refuses to start holds
/// one of its only two replicas. A keyspace starts with two replicas if the third member is
/// unreachable when it is created.
fn keyspace_without_quorum(world: &World) -> Option<String> {
    let nodes: Vec<_> = world.hosts().filter_map(|host| world.node(host)).collect();
    let state = nodes.iter().max_by_key(|node| node.status().applied_index)?.cluster_state();
    let lost = lost_members(world);
    let (group, _) = state.catalogue.placements().find(|(group, it)| {
        let leads =
            |node: &NodeHandle| node.stats(*group).is_some_and(|it| it.leader == node.member_id());
        it.homes.len() == 2
            && lost.iter().any(|id| it.homes.contains(id))
            && !nodes.iter().any(leads)
    })?;
    Some(state.catalogue.groups[&group].keyspace.name.clone())
}

/// Returns the name of a keyspace once it has lost its quorum permanently. Its list of replicas may
/// be outdated, so it gets the time for an election first.
pub async fn until_quorum_is_lost(world: &World) -> String {
    let mut rounds = 0;
    loop {
        world.sleep_us(world.plan.election_us()).await;
        match keyspace_without_quorum(world) {
            Some(name) if rounds == ELECTIONS => return name,
            Some(_) => rounds += 1,
            None => rounds = 0,
        }
    }
}

/// Checks the error with which a damaged member has refused to start.
pub fn check_refusal(host: usize, error: &str) -> Checked {
    ensure!(
        error.contains("/data/member/"),
        "damage-unnamed",
        "member {host} refused to start with an error that names none of its files: {error}"
    );
    Ok(())
}

/// Checker self-test.
pub fn self_check() {
    control("damage-unnamed", |corrupt| check_refusal(0, if corrupt { "failed" } else { STORE }));
}
