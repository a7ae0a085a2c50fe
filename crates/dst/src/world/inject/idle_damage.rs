//! Repeated damage on one member of an idle cluster, at the end of a run.
//!
//! Under load, a broken repair would go unnoticed, because ordinary writes replace most damaged
//! data before anything reads it. Here no client writes, so the member must find and repair each
//! piece of damage itself. Damage and repair are repeated several times. The last entries of the
//! Raft log stay the same meanwhile, so the later damage hits the copies that the earlier repairs
//! have written. Half of the damage is hidden behind the page cache.

use super::disk_corruption::has_mirrors;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::rule;
use crate::world::{Application, World};
use quorate_engine::types::{GroupId, LogIndex};
use quorate_raft::types::prng::Prng;
use std::path::{Path, PathBuf};

const ROUNDS: usize = 5;
const SECTOR: u64 = 512;

/// One byte of a WAL segment, and its damaged value.
struct DamagedByte {
    path: PathBuf,
    offset: usize,
    value: u8,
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
                self.damage_and_repair(m, group, &mut rng)?;
            }
        }
        self.settle()?;
        self.compare_with_model()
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

    fn damage_and_repair(&mut self, m: usize, group: GroupId, rng: &mut Prng) -> Checked {
        self.report.faults.fired(Fault::IdleDamage);
        let (mut mirror, is_hidden, disk) = (None, rng.chance(1, 2), self.slots[m].disk.clone());
        let mut damage = || match rng.below(6) {
            0 => mirror = self.damage_mirror(m),
            1 | 2 => drop(self.damage_pages(m, group, false, rng)),
            _ => self.damage_last_entry(m, group, rng),
        };
        if is_hidden {
            disk.on_device(damage)
        } else {
            damage()
        }
        if rng.chance(1, 2) {
            self.power_off(m);
            self.schedule_restart(m, self.now_us + 1);
            self.run_until(self.now_us + self.plan.election_us())?;
        }
        self.scrub(&[m])?;
        // If a mirror (the second copy of a WAL batch's metadata) was damaged, check directly that
        // the damaged byte is gone. `check_repaired` is not enough, because it relies on the WAL's
        // own recovery code to see damage. An unusable mirror would show only after a second
        // failure.
        if let Some(DamagedByte { path, offset, value }) = mirror {
            let disk = self.slots[m].disk.clone();
            let is_gone = || disk.contents(&path).is_none_or(|it| it.get(offset) != Some(&value));
            let goal =
                format!("member {m} to replace the mirror in {} at {offset}", path.display());
            self.wait_for(rule!("damage-unrepaired"), &goal, |_| is_gone())?;
        }
        self.check_repaired()
    }

    /// Returns the contents of member `m`'s file at `path`, or `None` if the file has unsynced
    /// writes. Such a file is unsuitable for injecting damage: the unsynced writes could hide the
    /// damage, or may have moved the data that is to be damaged.
    pub(super) fn synced_contents(&self, m: usize, path: &Path) -> Option<Vec<u8>> {
        let disk = &self.slots[m].disk;
        disk.contents(path).filter(|it| disk.fork().contents(path).as_ref() == Some(it))
    }

    fn damage_mirror(&mut self, m: usize) -> Option<DamagedByte> {
        let (path, offset) = self.live(m).member.log.wal.newest_mirror()?;
        let value = !self.synced_contents(m, &path)?[offset as usize];
        self.slots[m].disk.overwrite(&path, offset, &[value]);
        self.note(|| format!("{m}: the mirror in {} at {offset} is damaged", path.display()));
        Some(DamagedByte { path, offset: offset as usize, value })
    }

    /// Returns whether member `m` is the group's only voter, and has not yet sent the entry to a
    /// learner. Damage to that entry would be the loss that docs/failures.md lists as a known limit.
    fn has_only_committed_copy(&self, m: usize, group: GroupId, index: LogIndex) -> bool {
        let has_entry = |other: usize| {
            let state = self.slots[other].live.as_ref().and_then(|it| it.raft_state(group));
            state.is_some_and(|it| it.last >= index)
        };
        self.checkers.safety.confs.newest(group).voters == [self.slots[m].node]
            && !(0..self.slots.len()).any(|other| other != m && has_entry(other))
    }

    /// Damages the last entry with a payload in the group's Raft log on member `m`. Either one bit
    /// of the entry is flipped, or the whole disk sector in which the entry starts is lost. That
    /// sector usually also holds metadata of the WAL batch that contains the entry.
    fn damage_last_entry(&mut self, m: usize, group: GroupId, rng: &mut Prng) {
        let live = self.live(m);
        let last = live.raft_state(group).map_or(0, |it| it.last.0);
        let locate = |index| Some((index, live.member.log.wal.location_of(group, index)?));
        let mut places = (1..=last).rev().map(LogIndex).map_while(locate);
        let Some((index, (path, data))) = places.find(|(_, (_, data))| !data.is_empty()) else {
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
