//! Damages one member's store file or WAL.
//!
//! The member must repair the damage, at the latest after one scrub. It may refuse to start only in
//! the cases that docs/concepts/failures.md lists, and must then name the file; the final checks replace such
//! a member. The other checkers ensure that no client ever receives the damaged data.

use super::world::{Condition, Machine, Role, World};
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::SECOND;
use quorate::kv::BootConfig;
use quorate::kv::types::NodeId;
use quorate::member::NodeHandle;
use quorate_dst::coverage::unrecorded;
use quorate_dst::faults::Fault;
use quorate_dst::kit::progress::ELECTIONS;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::live_member::{STORE, WAL_DIR};
use quorate_dst::{ensure, rule};
use quorate_engine::boot;
use quorate_engine::boot::damage::{Discarded, discard_damaged_entries};
use quorate_engine::boot::{BootError, Bootstrap};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Disk, MemDisk};
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::wal::{Wal, WalOptions};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;
/// Offset of the format number in a WAL segment.
const WAL_FORMAT_AT: usize = 8;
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
        (machine.condition, machine.damage) = (Condition::Damaged, Some(fault));
        machine.disk.clone()
    });
    let must_start = if rng.chance(1, 2) {
        let lowest = damage_file(&disk, Path::new(STORE), PAGE_BYTES, fault, &mut rng);
        // A full disk may have had no space for the second copies of pages.
        lowest >= 2 * PAGE_BYTES as u64 && !world.plan.on(Fault::NoSpace)
    } else {
        let mut segments = disk.files();
        segments.retain(|path| path.starts_with(WAL_DIR) && !path.ends_with("history"));
        let path = &segments[rng.below(segments.len() as u64) as usize];
        let format = disk.contents(path).and_then(|it| it.get(WAL_FORMAT_AT).copied());
        let is_mirrored = format >= Some(2);
        world.with(host, |machine| machine.may_lose_wal_tail |= format == Some(1));
        damage_file(&disk, path, SECTOR_BYTES, fault, &mut rng);
        is_mirrored
    };
    if restarts {
        world.recorder.mattered(fault);
        world.sleep_us(world.plan.tick_us).await;
        world.start(host, Role::Member);
        if must_start {
            world.recorder.check(check_starts(world, host).await);
        }
    }
}

async fn check_starts(world: &World, host: usize) -> Checked {
    while world.node(host).is_none() && world.with(host, |it| it.process.is_some()) {
        world.sleep_us(world.plan.tick_us).await;
    }
    let (condition, end) = world.with(host, |it| (it.condition, it.end.clone()));
    ensure!(
        condition != Condition::Lost,
        "damage-unrepaired",
        "member {host} refuses to start, although its damage can be repaired: {end:?}"
    );
    Ok(())
}

/// Scrubs each damaged member once, and checks that its files are then intact.
pub async fn check_repaired(world: &Arc<World>) -> Checked {
    for host in world.hosts().filter(|it| world.with(*it, |it| it.condition == Condition::Damaged))
    {
        // A keyspace with one replica has no good copy elsewhere.
        let Some(node) = world.node(host).filter(|it| {
            it.cluster_state().catalogue.placements().all(|(_, it)| it.homes.len() > 1)
        }) else {
            continue;
        };
        let (request, goal) =
            (node.start_scrub(), format!("member {host} to scrub and repair its files"));
        while let scrub = node.repair_status().scrub
            && scrub.request_done < request
            && !world.recorder.is_broken()
        {
            world
                .wait_for(rule!("damage-unrepaired"), &goal, || node.repair_status().scrub != scrub)
                .await?;
        }
        let is_repaired = || {
            node.repair_status().damaged_groups.is_empty()
                && unrecorded(|| is_intact(world.with(host, |it| it.disk.fork())))
        };
        world.wait_for(rule!("damage-unrepaired"), &goal, is_repaired).await?;
    }
    Ok(())
}

fn is_intact(disk: MemDisk) -> bool {
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let store = Store::open_to_read(disk.clone(), Path::new(STORE), StoreOptions::default());
    let wal = Wal::scan(disk, Path::new(WAL_DIR), WalOptions::default());
    // Unused pages that were below a lost inner page are freed by the following pass.
    store
        .and_then(|it| it.verify())
        .is_ok_and(|it| it.problems.iter().all(|it| it.what.contains("nothing in the store file")))
        && wal.is_ok_and(|(scan, _)| scan.segments_with_damaged_metadata().is_empty())
}

/// Returns the lowest offset that it has damaged.
fn damage_file(
    disk: &MemDisk,
    path: &Path,
    unit_bytes: usize,
    fault: Fault,
    rng: &mut Prng,
) -> u64 {
    let mut lowest = u64::MAX;
    let Some(synced) = disk.fork().contents(path) else { return lowest };
    // Unsynced writes would hide the damage, or overwrite it.
    if disk.contents(path).as_ref() != Some(&synced) {
        return lowest;
    }
    let units = synced.chunks_exact(unit_bytes).enumerate();
    let written: Vec<u64> = units
        .filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0))
        .map(|(number, _)| (number * unit_bytes) as u64)
        .collect();
    // Several damaged sectors at the end of a WAL can look like a torn write, which is a known
    // limit (docs/concepts/failures.md).
    let places = if unit_bytes == PAGE_BYTES { rng.between(1, PLACES_MAX) } else { 1 };
    for _ in 0..places.min(written.len() as u64) {
        let offset = written[rng.below(written.len() as u64) as usize];
        lowest = lowest.min(offset);
        match fault {
            Fault::BitRot => disk.flip_bit(path, offset * 8 + rng.below(unit_bytes as u64 * 8)),
            Fault::LatentSector => disk.make_unreadable(path, offset, 1),
            _ => disk.overwrite(path, offset, &vec![0; unit_bytes]),
        }
    }
    lowest
}

/// Returns the members that refuse to start because of damage.
fn lost_members(world: &World) -> Vec<NodeId> {
    let refuses = |machine: &Machine| {
        matches!(machine.condition, Condition::Lost | Condition::Leaving)
            && machine.process.is_none()
            && machine.end.as_ref().is_some_and(|(_, reason)| {
                reason.starts_with("Refused") || reason.contains("OlderCopy")
            })
    };
    world
        .hosts()
        .filter_map(|host| world.with(host, |it| it.member.filter(|_| refuses(it))))
        .collect()
}

/// Follows docs/recovery/damage.md whenever a member reports that its damaged entry needs an answer
/// from a lost member, and from no other.
///
/// Only the lost member's disk was damaged, so the entry is a torn write that was never
/// acknowledged. The checkers therefore still require that no write is lost.
pub async fn discard_torn_entries(world: &Arc<World>) -> Infallible {
    let take_awaited = |host| world.with(host, |it| std::mem::take(&mut it.awaits_answers_of));
    world.hosts().for_each(|host| drop(take_awaited(host)));

    loop {
        world.sleep_us(SECOND).await;
        for host in world.hosts() {
            if let (Some(node), [awaited]) = (world.node(host), &take_awaited(host)[..])
                && lost_members(world).contains(awaited)
            {
                world.kill(host, false);
                let disk: Arc<dyn Disk> = Arc::new(world.with(host, |it| it.disk.clone()));
                let discarded = discard(&disk);
                world.recorder.note(|| format!("{host} discards damaged entries: {discarded:?}"));

                for Discarded { first, .. } in discarded.into_iter().flatten() {
                    let safety = &mut lock(&world.checkers).safety;
                    world.recorder.check(safety.on_discard(
                        node.member_id(),
                        first.group,
                        first.index,
                    ));
                }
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
