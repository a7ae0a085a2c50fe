//! Damage to the data that a member is about to use. Damage at a random offset mostly hits data
//! that is replaced before anything reads it.
//!
//! `Fault::AimedDamage` may hit one member repeatedly, so that a repair meets further damage. The
//! other members keep a quorum, and the member must repair everything (`checkers::repair`).
//!
//! `Fault::UnreplicatedDamage` hits an entry that only its leader has, and restarts all members.
//! Unless another leader overwrites the entry first, the member must discard it. If another voter is
//! lost too, the operator may have to.

use super::disk_corruption::has_mirrors;
use super::lost_files::{
    COPIES, any, damage_batch_heads, damage_segment_headers, erase_meta_pages, segments,
};
use crate::faults::Fault;
use crate::world::live_member::STORE;
use crate::world::{Application, World};
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::cluster::state::ROOT_TREE;
use quorate_engine::core::action::Action;
use quorate_engine::repair::RepairAction;
use quorate_engine::types::{GroupId, LogIndex};
use quorate_raft::types::prng::Prng;
use std::path::{Path, PathBuf};

const PAGE: u64 = 4096;
/// The offset in a meta page of the page number of the free-space map.
const FREE_MAP_AT: usize = 120;

/// Returns the offset of the free-space map that the meta page at `meta_at` refers to.
pub(super) fn free_map_at(store: &[u8], meta_at: u64) -> Option<u64> {
    let page = u64::from_le_bytes(*store[meta_at as usize + FREE_MAP_AT..].first_chunk()?);
    (2..store.len() as u64 / PAGE).contains(&page).then(|| page * PAGE)
}

impl<A: Application> World<A> {
    /// Returns whether the member runs, and can tell damage from a torn write.
    fn has_mirrored_wal(&self, m: usize) -> bool {
        let slot = &self.slots[m];
        slot.armed_disk_fault.is_none()
            && slot.live.as_ref().is_some_and(|it| it.member.log.wal.has_mirrors())
    }

    pub(super) fn aim_damage(&mut self, m: usize, draw: u64) {
        let (rng, is_first) = (&mut Prng::new(draw), self.may_damage(m));
        let may_repeat = self.slots[m].damaged == Some(Fault::AimedDamage)
            && self.has_quorum_without(&self.lost_voters());
        if !self.has_mirrored_wal(m) || !(is_first || may_repeat) {
            return;
        }
        self.report.faults.fired(Fault::AimedDamage);
        self.slots[m].damaged = Some(Fault::AimedDamage);
        self.slots[m].must_restart |= is_first;
        if is_first && rng.chance(1, 5) {
            self.damage_both_copies(m, rng);
            return self.deliver(m, Action::Repair(RepairAction::StartScrub(self.now_us)));
        }
        // A second hit could destroy the other copy of what no peer can supply.
        if is_first && rng.chance(1, 2) {
            self.damage_own_structure(m, rng);
        }
        for group in self.live(m).group_ids() {
            if rng.chance(1, 2) {
                self.damage_next_entry(m, group, rng);
            }
            if rng.chance(1, 2) {
                self.damage_next_pages(m, group, rng);
            }
        }
        match rng.below(3) {
            0 => {
                self.power_off(m);
                self.schedule_restart(m, self.now_us + self.plan.tick_us);
            }
            1 => self.deliver(m, Action::Repair(RepairAction::StartScrub(self.now_us))),
            _ => {}
        }
    }

    /// Damages the next entry to be applied, replayed or sent to the slowest peer, or the last.
    fn damage_next_entry(&mut self, m: usize, group: GroupId, rng: &mut Prng) {
        let lives = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        let slowest = lives.filter_map(|it| Some(it.member.core.logged(group)?.1)).min();
        let live = self.live(m);
        let stored = live.applier().store().metas_of(group).0;
        let stored = stored.and_then(|it| GroupMeta::decode(&it, Path::new(STORE)).ok());
        let before = [Some(live.applied(group)), stored.map(|it| it.applied), slowest];
        let mut indexes: Vec<_> = before.into_iter().flatten().map(LogIndex::next).collect();
        indexes.extend(live.member.core.logged(group).map(|(_, last)| last));
        indexes.retain(|index| live.member.log.wal.location_of(group, *index).is_some());
        if let Some(index) = any(rng, &indexes) {
            self.damage_entry(m, group, index, false, rng);
        }
    }

    /// Damages some of the root and the last nodes of each tree, which most writes need.
    fn damage_next_pages(&mut self, m: usize, group: GroupId, rng: &mut Prng) {
        let mut nodes = self.live(m).applier().store().nodes_of(group);
        nodes.retain(|(kind, _)| kind.0 != ROOT_TREE);
        for &(_, at) in nodes.chunk_by(|a, b| a.0 == b.0).flat_map(|tree| tree.iter().take(3)) {
            if rng.chance(1, 3) {
                self.slots[m].disk.flip_bit(STORE, 8 * at + rng.below(8 * PAGE));
                self.note(|| format!("{m}: the page of group {group} at {at} is damaged"));
            }
        }
    }

    /// Damages one of the structures that a member rebuilds without a peer.
    fn damage_own_structure(&mut self, m: usize, rng: &mut Prng) {
        let (disk, meta_at) = (self.slots[m].disk.clone(), rng.below(2) * PAGE);
        let path = match rng.below(5) {
            0 => any(rng, &segments(&disk)).unwrap_or_default(),
            1 => PathBuf::from(COPIES),
            _ => PathBuf::from(STORE),
        };
        let Some(file) = self.synced_contents(m, &path).filter(|it| !it.is_empty()) else { return };
        let at = if path == Path::new(COPIES) {
            rng.below(file.len() as u64) / PAGE * PAGE
        } else if path != Path::new(STORE) {
            if !has_mirrors(&file) {
                return;
            }
            0
        } else if rng.chance(1, 2) {
            // The other meta page may be torn, or older than a snapshot (docs/concepts/failures.md).
            self.slots[m].must_restart = false;
            meta_at
        } else {
            let Some(at) = free_map_at(&file, meta_at) else { return };
            at
        };
        disk.flip_bit(&path, 8 * (at + 16) + rng.below(256));
        self.note(|| format!("{m}: the header in {} at {at} is damaged", path.display()));
    }

    /// Damages both copies of a structure that the running member also has in memory. If it stops
    /// before it has rewritten the structure, it may refuse to start.
    fn damage_both_copies(&mut self, m: usize, rng: &mut Prng) {
        let disk = self.slots[m].disk.clone();
        let segment = any(rng, &segments(&disk)).filter(|_| rng.chance(2, 3));
        let path = segment.as_deref().unwrap_or(Path::new(COPIES));
        let Some(file) = self.synced_contents(m, path).filter(|it| !it.is_empty()) else { return };
        if segment.is_none() {
            let nodes = self.live(m).applier().store().nodes_of(GroupId(0));
            let Some((_, at)) = any(rng, &nodes) else { return };
            disk.flip_bit(STORE, 8 * at + rng.below(8 * PAGE));
            disk.overwrite(path, 0, &vec![0; file.len()]);
        } else if rng.chance(1, 2) {
            damage_segment_headers(&disk, path);
        } else {
            damage_batch_heads(&disk, path, rng);
        }
        self.slots[m].must_restart = false;
        self.note(|| format!("{m}: a structure and its copy in {} are damaged", path.display()));
    }

    /// Returns the entries that have not reached a second member, and so are not committed.
    fn unreplicated_entries(&self) -> Vec<(usize, GroupId, LogIndex)> {
        let mut entries = Vec::new();
        for group in self.groups() {
            let replica = |m: usize| self.slots[m].live.as_ref()?.member.core.replica(group);
            let committed = self.checkers.safety.committed_index(group);
            for m in 0..self.slots.len() {
                let Some(own) = replica(m).filter(|it| it.status().conf.voters.len() > 1) else {
                    continue;
                };
                let is_alone = |index: &LogIndex| {
                    let all = (0..self.slots.len()).filter_map(replica);
                    all.filter(|it| it.log_term(*index) == own.log_term(*index)).count() == 1
                };
                let open = (committed.max(own.commit()).0 + 1..=own.last().0).map(LogIndex);
                entries.extend(open.filter(is_alone).map(|index| (m, group, index)));
            }
        }
        entries
    }

    pub(super) fn damage_unreplicated_entry(&mut self, draw: u64) {
        let (rng, members) = (&mut Prng::new(draw), self.slots.len());
        let is_sound = |m: usize| {
            let is_intact = self.slots[m].damaged.is_none() && !self.slots[m].wiped;
            is_intact && self.is_full_member(m) && self.has_mirrored_wal(m)
        };
        if !(0..members).all(is_sound) || !self.is_membership_quiet() {
            return;
        }
        let Some((m, group, index)) = any(rng, &self.unreplicated_entries()) else { return };
        if self.damage_entry(m, group, index, false, rng).is_none() {
            return;
        }
        self.report.faults.fired(Fault::UnreplicatedDamage);
        self.net.heal();
        let other = (m + 1) % members;
        let loses_other = rng.chance(1, 3) && self.may_damage(other);
        // A member that returns late may hear of a new leader before the answers about its entry.
        let late_us = if rng.chance(1, 3) { 3 * self.plan.election_us() } else { 0 };
        for it in 0..members {
            self.power_off(it);
            let down_us = rng.between(1, 8) * self.plan.tick_us + u64::from(it == m) * late_us;
            self.schedule_restart(it, self.now_us + down_us);
        }
        (self.slots[m].damaged, self.slots[m].must_restart) =
            (Some(Fault::UnreplicatedDamage), true);
        if loses_other {
            erase_meta_pages(&self.slots[other].disk);
            self.slots[other].damaged = Some(Fault::LostFiles);
            self.note(|| format!("{other}: both meta pages are erased"));
        }
    }
}
