//! Repeated damage on one member of an idle cluster, at the end of a run.
//!
//! Under load, a broken repair would go unnoticed, because ordinary writes replace most damaged
//! data before anything reads it. Here no client writes, so the member must find and repair each
//! piece of damage itself. Damage and repair are repeated several times. The last entries of the
//! Raft log stay the same meanwhile, so the later damage hits the copies that the earlier repairs
//! have written. Half of the damage is hidden behind the page cache. One pass of the scrubber must
//! be enough, wherever its steps end, and in the WAL even if the disk is full at first.

use super::disk_corruption::has_mirrors;
use super::scattered_damage::CATALOGUE;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::world::live_member::{Live, STORE, WAL_DIR};
use crate::world::{Application, World};
use crate::{ensure, rule};
use quorate_engine::core::action::Action;
use quorate_engine::repair::{RepairAction, ScrubConfig};
use quorate_engine::types::{GroupId, LogIndex};
use quorate_raft::types::prng::Prng;
use std::path::{Path, PathBuf};

const ROUNDS: usize = 5;
const SECTOR: u64 = 512;
const PAGE: usize = 4096;
const COPIES: &str = "/data/member/snap/db.copies";

/// A pass of the scrubber is split into up to about this many steps.
const SCRUB_STEPS_MAX: u64 = 40;

/// Where a round of damage goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    LastEntry,
    /// An entry that may be in an older WAL segment.
    OlderEntry,
    /// The second copy of the newest WAL batch's metadata.
    Mirror,
    SegmentHeader,
    Pages,
    /// Pages of any kind, up to all of them, while the page cache has good copies.
    CachedPages,
    MetaPage,
    /// The second copies of the pages that a start needs, and after their repair those pages.
    Copies,
    /// A page of the catalogue and its second copy, so that only the memory has its contents.
    Catalogue,
    /// The pages of the membership, which have second copies.
    Membership,
}

const PLACES: &[Place] = {
    use Place::*;
    &[
        LastEntry,
        LastEntry,
        LastEntry,
        OlderEntry,
        Mirror,
        SegmentHeader,
        Pages,
        Pages,
        CachedPages,
        CachedPages,
        MetaPage,
        Copies,
        Catalogue,
        Membership,
    ]
};

/// Damaged bytes that must be gone after the repair. The product's own verification cannot vouch
/// for them, because it shares code with the scrubber or does not read them.
#[derive(Debug)]
struct DamagedBytes {
    path: PathBuf,
    offset: usize,
    bytes: Vec<u8>,
}

impl<A: Application> World<A> {
    pub fn damage_idle_member(&mut self) -> Checked {
        if !self.plan.on(Fault::IdleDamage) {
            return Ok(());
        }
        let mut rng = self.plan.stream("idle-damage-rounds");
        let is_intact = |m: &usize| self.slots[*m].damaged.is_none() && self.can_repair_all(*m);
        let members: Vec<usize> = (0..self.slots.len()).filter(is_intact).collect();
        if members.is_empty() {
            return Ok(());
        }
        let m = members[rng.below(members.len() as u64) as usize];
        let groups = self.groups_on(m);
        let group = groups[rng.below(groups.len() as u64) as usize];
        (self.slots[m].damaged, self.slots[m].must_restart) = (Some(Fault::IdleDamage), true);
        for _ in 0..ROUNDS {
            if self.can_repair_all(m) && self.groups_on(m).contains(&group) {
                let place = PLACES[rng.below(PLACES.len() as u64) as usize];
                self.damage_and_repair(m, group, place, &mut rng)?;
            }
        }
        self.settle()?;
        self.compare_with_model()
    }

    /// Damages more pages of a member that has just been repaired, and checks that one scrub finds
    /// them all. Its trees should be larger than its cache.
    pub fn damage_deep_trees(&mut self, m: usize, rng: &mut Prng) -> Checked {
        self.damage_when_idle(m, Place::CachedPages, rng)?;
        // Reading every key evicts the membership's pages, so that their second copies are needed.
        self.settle()?;
        self.compare_with_model()?;
        self.damage_when_idle(m, Place::Membership, rng)
    }

    fn damage_when_idle(&mut self, m: usize, place: Place, rng: &mut Prng) -> Checked {
        // Shrinking the file after a snapshot takes one checkpoint after another.
        let is_idle = |live: &Live<A::Machine>| {
            !live.applier().is_checkpoint_running() && !live.applier().is_defragmenting()
        };
        let goal = format!("member {m} to finish its checkpoints");
        let waited = self.wait(None, &mut |world, progress| {
            world.observe_compaction(&[m], progress);
            Ok(world.slots[m].live.as_ref().is_none_or(is_idle))
        })?;
        waited.or_fail(rule!("restless"), &goal)?;
        if !self.can_repair_all(m) {
            return Ok(());
        }
        self.damage_and_repair(m, GroupId::ROOT, place, rng)
    }

    /// Returns whether the member runs, and has a running peer for each of its groups.
    fn can_repair_all(&self, m: usize) -> bool {
        let has_replica = |m: usize, group: GroupId| {
            let live = self.slots[m].live.as_ref().filter(|_| !self.is_removed(m));
            live.is_some_and(|it| it.member.log.wal.has_mirrors() && it.has_state(group))
                && self.checkers.safety.confs.newest(group).members().contains(&self.slots[m].node)
        };
        let is_shared = |group: GroupId| {
            (0..self.slots.len()).any(|other| other != m && has_replica(other, group))
        };
        has_replica(m, GroupId::ROOT) && self.groups_on(m).into_iter().all(is_shared)
    }

    fn damage_and_repair(
        &mut self,
        m: usize,
        group: GroupId,
        place: Place,
        rng: &mut Prng,
    ) -> Checked {
        self.report.faults.fired(Fault::IdleDamage);
        let disk = self.slots[m].disk.clone();
        self.note(|| format!("{m}: the next damage goes to {place:?}"));
        let is_cached = place == Place::CachedPages;
        let is_in_wal = matches!(
            place,
            Place::LastEntry | Place::OlderEntry | Place::Mirror | Place::SegmentHeader
        );
        let may_fill = [Fault::NoSpace, Fault::SharedBlocks, Fault::DiskQuota];
        let is_full = (is_in_wal || matches!(place, Place::Pages | Place::Copies))
            && may_fill.into_iter().any(|it| self.plan.on(it))
            && rng.chance(1, 2);
        if is_full {
            self.restart_idle_member(m)?;
            self.block_overwrites(m)?;
            if !self.can_repair_all(m) {
                self.free_disk(m);
                return Ok(());
            }
        }
        if is_cached {
            // This fills the page cache.
            _ = self.live(m).verify_store();
        }
        let checkpoint = self.live(m).applier().store().checkpoint();
        let (process, before) = (self.slots[m].process, self.live(m).member.core.repair_status());
        let is_hidden = is_cached || rng.chance(1, 2);
        let mut damage = || self.damage_place(m, group, place, rng);
        let mut damaged = if is_hidden { disk.on_device(damage) } else { damage() };
        let may_restart = !matches!(
            place,
            Place::CachedPages | Place::MetaPage | Place::Catalogue | Place::Membership
        );
        if may_restart && !is_full && rng.chance(1, 2) {
            self.restart_idle_member(m)?;
        }
        self.split_next_scrub(m, rng);
        // A pass cannot read below an inner page that it has no space to repair.
        if is_full && !is_in_wal {
            self.scrub(&[m])?;
        }
        self.check_scrub_repairs(vec![m])?;
        self.free_disk(m);
        if let Some(live) = self.slots[m].live.as_ref().filter(|_| self.slots[m].process == process)
        {
            let (now, applier) = (live.member.core.repair_status(), live.applier());
            ensure!(
                !is_cached || now.snapshots_installed == before.snapshots_installed,
                "damage-unrepaired",
                "member {m} fetches a snapshot, although its page cache has good copies"
            );
            // A scrub leaves the meta pages to a running checkpoint (docs/recovery/damage.md).
            let has_saved =
                applier.store().checkpoint() > checkpoint || applier.is_checkpoint_running();
            damaged.take_if(|_| {
                place == Place::MetaPage
                    && has_saved
                    && now.structures_rebuilt == before.structures_rebuilt
            });
        }
        if let Some(damaged) = damaged {
            self.wait_until_gone(m, &damaged)?;
        }
        if place == Place::Copies && is_full {
            // Only a later pass writes the copies for which the disk had no space.
            self.scrub(&[m])?;
        }
        if place == Place::Copies && self.slots[m].live.is_some() {
            for group in [CATALOGUE, GroupId::ROOT] {
                self.damage_pages(m, group, true, rng);
            }
            self.restart_idle_member(m)?;
            self.check_repaired()?;
        }
        Ok(())
    }

    fn wait_until_gone(&mut self, m: usize, damaged: &DamagedBytes) -> Checked {
        let DamagedBytes { path, offset, bytes } = damaged;
        let disk = self.slots[m].disk.clone();
        let is_gone = || {
            disk.contents(path)
                .is_none_or(|it| it.get(*offset..offset + bytes.len()) != Some(bytes))
        };
        let goal = format!("member {m} to repair {} at {offset}", path.display());
        self.wait_for(rule!("damage-unrepaired"), &goal, |_| is_gone())
    }

    pub fn restart_idle_member(&mut self, m: usize) -> Checked {
        self.power_off(m);
        self.schedule_restart(m, self.now_us + 1);
        self.run_until(self.now_us + self.plan.election_us())
    }

    /// Requests a scrub, with the current time as its number, that takes as few steps as possible.
    pub fn start_fast_scrub(&mut self, m: usize) {
        let mut config = ScrubConfig::default();
        (config.interval_ms, config.bytes_per_second) = (0, 1 << 30);
        self.deliver_after(1, m, Action::Repair(RepairAction::ConfigureScrub(config)));
        self.deliver(m, Action::Repair(RepairAction::StartScrub(self.now_us)));
    }

    /// Sets the scrubber's rate so that its steps end at random places, and turns off the periodic
    /// passes, which would make up for one that misses something.
    fn split_next_scrub(&mut self, m: usize, rng: &mut Prng) {
        let Some(mut config) =
            self.slots[m].live.as_ref().and_then(|it| it.member.core.scrub_config())
        else {
            return;
        };
        let step_bytes = self.slots[m].disk.used_below("/data").1 / rng.between(1, SCRUB_STEPS_MAX);
        (config.interval_ms, config.bytes_per_second) =
            (0, step_bytes * 1_000_000 / self.plan.tick_us);
        self.deliver_after(1, m, Action::Repair(RepairAction::ConfigureScrub(config)));
    }

    fn damage_place(
        &mut self,
        m: usize,
        group: GroupId,
        place: Place,
        rng: &mut Prng,
    ) -> Option<DamagedBytes> {
        let is_saving = self.live(m).applier().is_checkpoint_running();
        match place {
            Place::LastEntry => self.damage_entry_before(m, group, 0, rng),
            Place::OlderEntry => self.damage_entry_before(m, group, rng.below(256) as usize, rng),
            Place::Pages => drop(self.damage_pages(m, group, false, rng)),
            Place::Mirror => {
                let (path, offset) = self.live(m).member.log.wal.newest_mirror()?;
                return self.invert(m, path, offset as usize);
            }
            Place::SegmentHeader => {
                let mut segments = self.slots[m].disk.files();
                segments.retain(|it| {
                    it.starts_with(WAL_DIR) && it.extension().is_some_and(|it| it == "wal")
                });
                let path = segments.swap_remove(rng.below(segments.len() as u64) as usize);
                self.synced_contents(m, &path).filter(|it| has_mirrors(it))?;
                return self.invert(m, path, rng.between(16, 72) as usize);
            }
            // A running checkpoint has pages that no scrub reads yet.
            _ if is_saving => {}
            Place::MetaPage => {
                return self.invert(m, STORE.into(), rng.below(2) as usize * PAGE + 32);
            }
            Place::CachedPages => self.damage_written_pages(m, STORE, 2, 1 << rng.below(5), rng),
            Place::Copies => self.damage_written_pages(m, COPIES, 0, 1, rng),
            Place::Membership => drop(self.damage_pages(m, GroupId::ROOT, true, rng)),
            Place::Catalogue => {
                self.damage_pages(m, CATALOGUE, true, rng);
                self.damage_written_pages(m, COPIES, 0, 1, rng);
            }
        }
        None
    }

    /// Flips a bit in one of every `one_in` pages of a file, from page `first` on.
    fn damage_written_pages(
        &mut self,
        m: usize,
        path: &str,
        first: usize,
        one_in: u64,
        rng: &mut Prng,
    ) {
        let file = self.synced_contents(m, Path::new(path)).unwrap_or_default();
        for (number, page) in file.chunks_exact(PAGE).enumerate().skip(first) {
            if rng.chance(1, one_in) && page.iter().any(|it| *it != 0) {
                self.slots[m]
                    .disk
                    .flip_bit(path, (number * PAGE * 8) as u64 + rng.below(8 * PAGE as u64));
            }
        }
    }

    /// Returns the contents of member `m`'s file at `path`, or `None` if the file has unsynced
    /// writes. Such a file is unsuitable for injecting damage: the unsynced writes could hide the
    /// damage, or may have moved the data that is to be damaged.
    pub(super) fn synced_contents(&self, m: usize, path: &Path) -> Option<Vec<u8>> {
        let disk = &self.slots[m].disk;
        disk.contents(path).filter(|it| disk.fork().contents(path).as_ref() == Some(it))
    }

    fn invert(&mut self, m: usize, path: PathBuf, offset: usize) -> Option<DamagedBytes> {
        let bytes: Vec<u8> =
            self.synced_contents(m, &path)?[offset..offset + 8].iter().map(|it| !it).collect();
        self.slots[m].disk.overwrite(&path, offset as u64, &bytes);
        self.note(|| format!("{m}: {} is damaged at {offset}", path.display()));
        Some(DamagedBytes { path, offset, bytes })
    }

    /// Returns whether member `m` is the group's only voter, and has not yet sent the entry to a
    /// learner. Damage to that entry would be the loss that docs/concepts/failures.md lists as a known limit.
    fn has_only_committed_copy(&self, m: usize, group: GroupId, index: LogIndex) -> bool {
        let has_entry = |other: usize| {
            let state = self.slots[other].live.as_ref().and_then(|it| it.raft_state(group));
            state.is_some_and(|it| it.last >= index)
        };
        self.checkers.safety.confs.newest(group).voters == [self.slots[m].node]
            && !(0..self.slots.len()).any(|other| other != m && has_entry(other))
    }

    /// Damages an entry with a payload, up to `skipped` such entries before the end of the group's
    /// Raft log on member `m`. Either one bit is flipped, or the whole disk sector in which the
    /// entry starts is lost. That sector usually also holds metadata of the entry's WAL batch.
    fn damage_entry_before(&mut self, m: usize, group: GroupId, skipped: usize, rng: &mut Prng) {
        let live = self.live(m);
        let last = live.raft_state(group).map_or(0, |it| it.last.0);
        let locate = |index| Some((index, live.member.log.wal.location_of(group, index)?));
        let places = (1..=last).rev().map(LogIndex).map_while(locate);
        let Some((index, (path, data))) =
            places.filter(|(_, (_, data))| !data.is_empty()).take(skipped + 1).last()
        else {
            return;
        };
        if self.has_only_committed_copy(m, group, index) {
            return;
        }
        // Skip a WAL segment that was written before an upgrade. It has no mirrors (second copies
        // of its metadata), so it cannot survive the loss of a sector.
        if !self.synced_contents(m, &path).is_some_and(|it| has_mirrors(&it)) {
            return;
        }
        let (disk, sector) = (&self.slots[m].disk, data.start - data.start % SECTOR);
        match rng.below(3) {
            0 => disk.flip_bit(&path, data.start * 8),
            1 => disk.overwrite(&path, sector, &[0; SECTOR as usize]),
            _ => disk.make_unreadable(&path, sector, 1),
        }
        self.note(|| format!("{m}: the entry in {} at {} is damaged", path.display(), data.start));
    }
}
