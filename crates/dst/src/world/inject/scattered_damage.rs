//! Damage on several members at once. Every member must then start and keep running.
//!
//! Each group is damaged either in its Raft log entries or in its B-tree pages. Usually one member,
//! the *keeper*, is left with a good copy: of a damaged entry, or of all the group's pages. The
//! other members must repair themselves from the keeper (`checkers::repair`).
//!
//! Repair is not expected if there is no keeper, or if the keeper might lose its replica because
//! replicas move between members. The members must then wait, without discarding or serving
//! anything that is damaged. The simulator undoes such damage before the next liveness check, so
//! that the final checks can prove that nothing else was lost.

use super::aimed_damage::free_map_at;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::world::live_member::{STORE, WAL_DIR};
use crate::world::{Application, World};
use quorate_engine::cluster::state::ROOT_TREE;
use quorate_engine::io::MemDisk;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{GroupId, LogIndex, Term};
use quorate_raft::types::prng::Prng;
use quorate_storage::wal::{DamagedEntry, Wal, WalOptions};
use std::path::Path;
use std::sync::Arc;

/// Maximum number of entries or pages of one group that are damaged on one member.
const PLACES_MAX: u64 = 4;
const PAGE: usize = 4096;
/// The group ID that selects the store's catalogue (the B-tree that lists all other B-trees) in
/// `Store::nodes_of`.
pub(super) const CATALOGUE: GroupId = GroupId(0);

/// What is needed to undo one piece of damage on a member.
pub enum Undo {
    /// A log entry, and its original data.
    Entry(GroupId, LogIndex, Term, Vec<u8>),
    /// The offset of a page in the store file, its damaged bytes and its original bytes.
    Page(usize, Vec<u8>, Vec<u8>),
}

/// Returns the damaged entries that a start on `disk` would find.
fn damaged_entries(disk: MemDisk) -> Vec<DamagedEntry> {
    let scan = Wal::scan_with_damage(Arc::new(disk), Path::new(WAL_DIR), WalOptions::default());
    scan.map(|(scan, _)| scan.damaged_entries()).unwrap_or_default()
}

fn damage_page(disk: &MemDisk, at: u64, rng: &mut Prng) -> Undo {
    let file = disk.contents(STORE).expect("the member has a store");
    let (original, bit) = (file[at as usize..][..PAGE].to_vec(), rng.below(8 * PAGE as u64));
    let mut damaged = original.clone();
    damaged[bit as usize / 8] ^= 1 << (bit % 8);
    disk.overwrite(STORE, at, &damaged);
    Undo::Page(at as usize, damaged, original)
}

impl<A: Application> World<A> {
    pub(super) fn scatter_damage(&mut self, draw: u64) -> Checked {
        let is_sound = self.slots.iter().all(|slot| {
            let is_intact =
                slot.damaged.is_none() && !slot.wiped && slot.armed_disk_fault.is_none();
            is_intact && slot.settled && slot.live.is_some()
        });
        // Release 0.1 cannot repair anything.
        let can_repair = |m: &usize| {
            self.runs(*m).min(Some(self.slots[*m].setup.binary.supported))
                >= Some(ClusterVersion::V2)
        };
        let members: Vec<usize> = (0..self.slots.len()).filter(can_repair).collect();
        if !is_sound || members.len() < 2 {
            return Ok(());
        }
        // Damage log entries only if every WAL has mirrors (second copies of its metadata). Without
        // them, a member treats any damage to its last batch as a torn write, and discards the
        // batch.
        let has_mirrors = (0..self.slots.len()).all(|m| self.live(m).member.log.wal.has_mirrors());
        let changes_members = Fault::ALL.iter().any(|it| it.changes_members() && self.plan.on(*it));
        let mut rng = Prng::new(draw);
        self.report.faults.fired(Fault::ScatteredDamage);
        let sampled = members[rng.below(members.len() as u64) as usize];
        let intact = self.slots[sampled].disk.fork();
        let mut lacks_keeper = false;
        for group in self.groups() {
            let may_move =
                changes_members || self.plan.on(Fault::MoveGroup) && group != GroupId::ROOT;
            let (has_keeper, is_undone) = match rng.chance(1, 3) {
                true => (false, true),
                false => (true, may_move),
            };
            lacks_keeper |= !has_keeper;
            let undos = match has_mirrors && rng.chance(1, 2) {
                true => self.damage_entries(group, &members, has_keeper, is_undone, &mut rng),
                false => {
                    // Choose the member that has applied the most as the keeper, whose pages stay
                    // intact. A lagging member might need a Raft snapshot itself.
                    let applied =
                        |m: &usize| self.slots[*m].live.as_ref().map(|it| it.applied(group));
                    let keeper = (0..self.slots.len()).max_by_key(applied).filter(|_| has_keeper);
                    let mut undos = Vec::new();
                    for &m in members.iter().filter(|m| Some(**m) != keeper) {
                        let pages = self.damage_pages(m, group, false, &mut rng);
                        undos.extend(pages.into_iter().map(|undo| (m, undo)));
                    }
                    let can_supply = keeper.is_some_and(|m| members.contains(&m));
                    undos.retain(|_| is_undone || !can_supply);
                    undos
                }
            };
            self.chaos.undos.extend(undos);
        }
        for &m in &members {
            // Also damage the pages that hold the store's list of B-trees and the membership. A
            // member keeps second copies of these pages on its own disk, so it needs no good copy
            // on another member.
            for group in [CATALOGUE, GroupId::ROOT] {
                if rng.chance(1, 3) {
                    self.damage_pages(m, group, true, &mut rng);
                }
            }
        }
        A::on_damage(self, sampled, &intact)?;
        for m in members {
            (self.slots[m].damaged, self.slots[m].must_restart) =
                (Some(Fault::ScatteredDamage), true);
            // A member that keeps running still has the entries in memory, so none would be lost.
            if rng.chance(2, 3) || lacks_keeper {
                self.power_off(m);
                self.schedule_restart(m, self.now_us + rng.between(1, 20) * self.plan.tick_us);
            }
        }
        Ok(())
    }

    /// Damages some of the last entries of the group's Raft log on `members`. If `has_keeper` is
    /// set, each entry stays intact on one member. If `is_undone` is set, the damage is to be
    /// undone later, and the result says how. Otherwise the result is empty.
    fn damage_entries(
        &mut self,
        group: GroupId,
        members: &[usize],
        has_keeper: bool,
        is_undone: bool,
        rng: &mut Prng,
    ) -> Vec<(usize, Undo)> {
        let synced = |world: &World<A>, m: usize| {
            world.checkers.safety.synced_log(world.slots[m].node, group).cloned()
        };
        let logs: Vec<_> =
            (0..self.slots.len()).map(|m| synced(self, m).unwrap_or_default()).collect();
        let last = logs.iter().map(|log| log.last().0).max().unwrap_or_default();
        // Favor the newest entries, which are the hardest case: no checkpoint includes them yet,
        // and no later WAL batch proves that they were synced.
        let mut indexes: Vec<u64> =
            (0..PLACES_MAX).map(|i| last.saturating_sub(rng.below(1 << (2 * i)))).collect();
        indexes.sort_unstable();
        indexes.dedup();
        let mut undos = Vec::new();
        for index in indexes.into_iter().map(LogIndex) {
            let term =
                |m: usize| logs[m].terms.get(&index).filter(|_| !logs[m].torn.contains(&index));
            let keeper = Some(rng.below(self.slots.len() as u64) as usize).filter(|_| has_keeper);
            // An entry that only one voter has was never committed, so it needs no good copy. The
            // member must discard it, unless a new leader overwrites it first. A copy that is still
            // being written counts, because once it is torn nobody can tell that it was not synced.
            let holders = (0..self.slots.len()).filter(|m| {
                let state = self.slots[*m].live.as_ref().and_then(|live| live.raft_state(group));
                logs[*m].terms.contains_key(&index) || state.is_some_and(|it| it.last >= index)
            });
            let is_uncommitted = index > self.checkers.safety.committed_index(group);
            let keeper = keeper.filter(|_| is_undone || !is_uncommitted || holders.count() > 1);
            for &m in members.iter().filter(|m| Some(**m) != keeper) {
                let Some(&own) = term(m).filter(|_| keeper.is_none_or(|it| term(it) == term(m)))
                else {
                    continue;
                };
                if let Some(data) = self.damage_entry(m, group, index, is_undone, rng) {
                    undos.extend(is_undone.then_some((m, Undo::Entry(group, index, own, data))));
                }
            }
        }
        undos
    }

    /// Damages one Raft log entry in member `m`'s WAL, and returns its original data. If
    /// `must_show` is set and the damage would look like a torn write, leaves the entry intact and
    /// returns `None`. The members would be right to discard a torn write.
    pub fn damage_entry(
        &mut self,
        m: usize,
        group: GroupId,
        index: LogIndex,
        must_show: bool,
        rng: &mut Prng,
    ) -> Option<Vec<u8>> {
        let disk = self.slots[m].disk.clone();
        let place = self.live(m).member.log.wal.location_of(group, index);
        let (path, data) = place.filter(|(_, data)| !data.is_empty())?;
        let file = self.synced_contents(m, &path)?;
        let original = file[data.start as usize..data.end as usize].to_vec();
        match rng.chance(1, 2) {
            true => disk.flip_bit(&path, rng.between(data.start * 8, data.end * 8 - 1)),
            false => disk.overwrite(&path, data.start, &vec![0; original.len()]),
        }
        if must_show && damaged_entries(disk.fork()).iter().any(|it| !it.was_synced) {
            disk.overwrite(&path, data.start, &original);
            return None;
        }
        self.note(|| format!("{m}: entry {index} of group {group} is damaged"));
        Some(original)
    }

    /// Damages some of the group's B-tree pages on member `m`. `with_copies` selects which: the
    /// pages of which the member keeps second copies on its own disk, or all the other pages.
    pub(super) fn damage_pages(
        &mut self,
        m: usize,
        group: GroupId,
        with_copies: bool,
        rng: &mut Prng,
    ) -> Vec<Undo> {
        let mut nodes = self.live(m).applier().store().nodes_of(group);
        nodes.retain(|(kind, _)| (group == CATALOGUE || kind.0 == ROOT_TREE) == with_copies);
        let mut undos = Vec::new();
        for _ in 0..rng.between(1, PLACES_MAX).min(nodes.len() as u64) {
            let (_, at) = nodes.swap_remove(rng.below(nodes.len() as u64) as usize);
            self.note(|| format!("{m}: the page of group {group} at {at} is damaged"));
            undos.push(damage_page(&self.slots[m].disk, at, rng));
        }
        undos
    }

    /// Damages the inner page at `at` and the free-space map, and lets the member write a checkpoint
    /// while no peer can help. It cannot tell then which pages are free. If the page turns out to be
    /// readable again, only a scrub can free them.
    pub fn damage_page_and_map(&mut self, m: usize, at: u64, rng: &mut Prng) -> Checked {
        self.power_off(m);
        let disk = self.slots[m].disk.clone();
        let store = disk.contents(STORE).expect("the member has a store");
        for at in [0, PAGE as u64].into_iter().filter_map(|it| free_map_at(&store, it)) {
            disk.overwrite(STORE, at, &[0; PAGE]);
        }
        let undo = damage_page(&disk, at, rng);
        (0..self.slots.len()).for_each(|peer| self.net.cut(m, peer, Fault::OneWay));
        self.boot(m)?;
        self.start_fast_scrub(m);
        self.run_until(self.now_us + self.plan.election_us())?;
        self.net.heal();
        self.chaos.undos.extend(rng.chance(2, 3).then_some((m, undo)));
        self.undo_damage();
        self.run_until(self.now_us + self.plan.election_us())
    }

    /// Damages the same leaf on every member of a cluster at version 2. The members that run that
    /// release know no key ranges, so nobody may ask them for any.
    pub fn damage_all_before_upgrade(&mut self) -> Checked {
        let members = self.up();
        let is_old = |m: &usize| self.runs(*m) == Some(ClusterVersion::V2);
        if !(self.plan.on(Fault::RangeDamage) || self.plan.on(Fault::ScatteredDamage))
            || self.chaos.roster.root.version != ClusterVersion::V2
            || members.len() < 2
            || !members.iter().any(is_old)
            || members.iter().any(|m| self.slots[*m].damaged.is_some() || !self.is_full_member(*m))
        {
            return Ok(());
        }
        let mut rng = self.plan.stream("damage-before-upgrade");
        self.report.faults.fired(Fault::ScatteredDamage);
        for &m in &members {
            let nodes = self.live(m).applier().store().nodes_of(GroupId::ROOT);
            self.power_off(m);
            let slot = &mut self.slots[m];
            (slot.damaged, slot.must_restart) = (Some(Fault::ScatteredDamage), true);
            let leaf = nodes.into_iter().rfind(|(kind, _)| kind.0 != ROOT_TREE);
            self.chaos.undos.extend(leaf.map(|(_, at)| (m, damage_page(&slot.disk, at, &mut rng))));
            self.boot(m)?;
            self.start_fast_scrub(m);
        }
        self.run_until(self.now_us + self.plan.election_us())?;
        members.iter().try_for_each(|m| self.dial_all(*m))?;
        self.run_until(self.now_us + 4 * self.plan.election_us())?;
        self.undo_damage();
        self.wait_for_torn_entries()?;
        self.settle()
    }

    /// Undoes the injected damage that the members were not expected to repair. Damage that has
    /// disappeared in the meantime is skipped.
    pub fn undo_damage(&mut self) {
        for (m, undo) in std::mem::take(&mut self.chaos.undos) {
            if self.slots[m].is_gone() || self.slots[m].wiped {
                continue;
            }
            // Restart the member, so that it forgets that it has seen the damage.
            self.power_off(m);
            self.schedule_restart(m, self.now_us + self.plan.tick_us);
            let disk = self.slots[m].disk.clone();
            let found = match undo {
                Undo::Entry(group, index, term, data) => {
                    let mut damaged = damaged_entries(disk.fork()).into_iter();
                    let entry =
                        damaged.find(|it| (it.group, it.index, it.term) == (group, index, term));
                    entry.map(|it| (it.path, it.offset, data))
                }
                Undo::Page(at, damaged, original) => {
                    let file = disk.contents(STORE).unwrap_or_default();
                    (file.get(at..at + PAGE) == Some(&damaged[..]))
                        .then(|| (STORE.into(), at as u64, original))
                }
            };
            if let Some((path, offset, bytes)) = found {
                disk.overwrite(&path, offset, &bytes);
                self.report.coverage.reached("damage-undone");
                self.note(|| {
                    format!("{m}: the damage in {} at {offset} is undone", path.display())
                });
            }
        }
    }
}
