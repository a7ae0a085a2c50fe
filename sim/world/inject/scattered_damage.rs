//! Damage on several members at once, in places chosen so that one good copy of everything remains.
//! Every member must then start, keep running and repair itself (`checkers::repair`).
//!
//! Each group is damaged either in its logs or in its trees. A damaged entry stays intact on at
//! least one member, and one member keeps all of the group's pages.

use crate::faults::Fault;
use crate::world::World;
use crate::world::live_member::{Live, STORE};
use quorate::kv::types::{GroupId, LogIndex};
use quorate_engine::cluster::state::ROOT_TREE;
use quorate_engine::types::version::ClusterVersion;
use quorate_raft::types::prng::Prng;

/// Maximum number of entries or pages of one group that are damaged on one member.
const PLACES_MAX: u64 = 4;

impl World {
    pub(super) fn scatter_damage(&mut self, draw: u64) {
        let is_sound = self.slots.iter().all(|slot| {
            let is_intact =
                slot.damaged.is_none() && !slot.wiped && slot.armed_disk_fault.is_none();
            // Older segments cannot record that their last batch is in doubt.
            let has_mirrors = |live: &Live| live.member.log.wal.has_mirrors();
            is_intact && slot.settled && slot.live.as_ref().is_some_and(has_mirrors)
        });
        // The member with the good copy must keep its replica and its disk.
        let moves_replicas = |fault: &Fault| fault.changes_members() || *fault == Fault::GroupMove;
        if !is_sound
            || self.slots.len() < 2
            || self.chaos.roster.root.version < ClusterVersion::V2
            || Fault::ALL.iter().any(|fault| moves_replicas(fault) && self.plan.on(*fault))
        {
            return;
        }
        let mut rng = Prng::new(draw);
        self.report.faults.fired(Fault::ScatteredDamage);
        for group in self.groups() {
            match rng.chance(1, 2) {
                true => self.damage_entries(group, &mut rng),
                false => self.damage_pages(group, &mut rng),
            }
        }
        for m in 0..self.slots.len() {
            (self.slots[m].damaged, self.slots[m].must_restart) =
                (Some(Fault::ScatteredDamage), true);
            if rng.chance(2, 3) {
                self.power_off(m);
                self.schedule_restart(m, self.now_us + rng.between(1, 20) * self.plan.tick_us);
            }
        }
    }

    fn damage_entries(&mut self, group: GroupId, rng: &mut Prng) {
        let synced = |world: &World, m: usize| {
            world.checkers.safety.synced_log(world.slots[m].node, group).cloned()
        };
        let logs: Vec<_> =
            (0..self.slots.len()).map(|m| synced(self, m).unwrap_or_default()).collect();
        let last = logs.iter().map(|log| log.last().0).max().unwrap_or_default();
        // The last entries matter most, because no checkpoint covers them and no batch follows.
        let mut indexes: Vec<u64> =
            (0..PLACES_MAX).map(|i| last.saturating_sub(rng.below(1 << (2 * i)))).collect();
        indexes.sort_unstable();
        indexes.dedup();
        for index in indexes.into_iter().map(LogIndex) {
            let term =
                |m: usize| logs[m].terms.get(&index).filter(|_| !logs[m].torn.contains(&index));
            let keeper = rng.below(self.slots.len() as u64) as usize;
            for m in (0..self.slots.len()).filter(|m| *m != keeper) {
                let (slot, has_copy) =
                    (&self.slots[m], term(m).is_some() && term(m) == term(keeper));
                let place = slot
                    .live
                    .as_ref()
                    .and_then(|live| live.member.log.wal.location_of(group, index));
                let Some((path, data)) = place.filter(|(_, data)| has_copy && !data.is_empty())
                else {
                    continue;
                };
                // Skip a file with unsynced writes, one of which may have moved or replaced the entry.
                if slot.disk.contents(&path) != slot.disk.fork().contents(&path) {
                    continue;
                }
                match rng.chance(1, 2) {
                    true => {
                        slot.disk.flip_bit(&path, rng.between(data.start * 8, data.end * 8 - 1))
                    }
                    false => slot.disk.overwrite(
                        &path,
                        data.start,
                        &vec![0; (data.end - data.start) as usize],
                    ),
                }
                self.note(|| format!("{m}: entry {index} of group {group} is damaged"));
            }
        }
    }

    fn damage_pages(&mut self, group: GroupId, rng: &mut Prng) {
        // Choose a member that is up to date, or it could need a snapshot from the damaged ones.
        let applied = |m: &usize| self.slots[*m].live.as_ref().map(|live| live.applied(group));
        let Some(keeper) = (0..self.slots.len()).max_by_key(applied) else { return };
        for m in (0..self.slots.len()).filter(|m| *m != keeper) {
            let mut nodes = self.live(m).applier().store().nodes_of(group);
            // A member cannot find its peers without the membership.
            nodes.retain(|(kind, _)| kind.0 != ROOT_TREE);
            for _ in 0..rng.between(1, PLACES_MAX).min(nodes.len() as u64) {
                let (_, offset) = nodes.swap_remove(rng.below(nodes.len() as u64) as usize);
                self.slots[m].disk.flip_bit(STORE, offset * 8 + rng.below(4096 * 8));
                self.note(|| format!("{m}: the page of group {group} at {offset} is damaged"));
            }
        }
    }
}
