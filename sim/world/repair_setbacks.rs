//! Repairs that meet a second fault, at the end of a run. They use the deep key index that
//! `range_damage` leaves, in which no other workload touches the damaged pages.

use super::range_damage::{KEYS, key};
use crate::world::World;
use crate::world::methods::*;
use bytes::Bytes;
use quorate::kv::Action;
use quorate::kv::mvcc::BY_KEY;
use quorate::kv::types::{ClusterCommand, GroupId};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::world::live_member::STORE;
use quorate_engine::core::effect::Effect;
use quorate_engine::repair::{RepairAction, StoreRepairJob};
use quorate_engine::types::LogIndex;
use quorate_engine::workers::store::{StoreJob, StoreStep};
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::LostLeaf;

/// The number of the key whose pages are damaged.
pub(super) const KEY: usize = KEYS / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setback {
    /// One page is damaged, which must not cost a snapshot.
    Nothing,
    /// An inner page is damaged, and at first the disk has no space to overwrite it.
    FullDisk,
    /// An inner page is damaged, and so is the free-space map that would lead to its children.
    MapLost,
    /// A leaf's parent is damaged while a peer rebuilds the leaf.
    ParentLost,
    /// A leaf is damaged that the peers then change, while another replica is down.
    PeerDown,
    /// A deposed leader needs a snapshot, and its own log reaches beyond that snapshot's index.
    LongerLog,
    /// The leader loses the first entry that the recipient of a snapshot will need.
    EntryLost,
    /// The peer that is asked for an entry has lost it too.
    EntryLostTwice,
    /// An entry is lost that the member must replay after it has repaired a leaf.
    ReplayedEntryLost,
    /// Two members lose an entry of a group that is in none of their checkpoints.
    UnsavedEntryLost,
    /// The damaged group is destroyed or, if it is the root group, has just created another.
    GroupsChanged,
}

#[easy_ext::ext(RepairSetbacksExt)]
pub(crate) impl World {
    fn set_repairs_back(&mut self, m: usize, group: GroupId, rng: &mut Prng) -> Checked {
        use Setback::*;
        let pages = [Nothing, FullDisk, MapLost, ParentLost, PeerDown];
        let entries = [LongerLog, EntryLost, EntryLostTwice, ReplayedEntryLost, UnsavedEntryLost];
        for setback in pages.into_iter().chain(entries).chain([GroupsChanged]) {
            // Few plans allow these two.
            if rng.chance(1, 2) && !matches!(setback, EntryLost | LongerLog) {
                continue;
            }
            self.settle()?;
            let members = self.range_sources(group);
            if members.len() < 2 || !members.contains(&m) {
                break;
            }
            self.save_replicas(group, &members)?;
            let Some([parent, leaf]) = self.pages_of_key(m, group) else { break };
            self.note(|| format!("{m}: the next repair of group {group} meets {setback:?}"));
            match setback {
                Nothing => self.repair_in_place(m, if rng.chance(1, 2) { parent } else { leaf })?,
                FullDisk => {
                    self.block_overwrites(m)?;
                    // A defragmentation may have moved the page meanwhile.
                    if let Some([parent, _]) = self.pages_of_key(m, group) {
                        self.erase_page(m, parent);
                    }
                }
                MapLost => self.damage_page_and_map(m, parent, rng)?,
                ParentLost => self.lose_parent_during_repair(m, group, leaf)?,
                PeerDown => self.repair_without_peer(m, group, &members, leaf)?,
                LongerLog => self.return_with_longer_log(group, &members)?,
                EntryLost => self.lose_entry_after_snapshot(group, &members)?,
                EntryLostTwice => self.lose_entry_twice(group, &members, rng)?,
                ReplayedEntryLost => self.lose_replayed_entry(m, group, &members, leaf, rng)?,
                UnsavedEntryLost => self.lose_entry_of_unsaved_group(&members, rng)?,
                GroupsChanged if group == GroupId::ROOT => self.freeze_groups(m, leaf, rng)?,
                GroupsChanged => self.destroy_during_repair(m, group, leaf)?,
            }
            self.check_repaired()?;
            self.free_disk(m);
        }
        Ok(())
    }

    /// Returns the offsets of the parent of `KEY`'s leaf, and of that leaf.
    fn pages_of_key(&self, m: usize, group: GroupId) -> Option<[u64; 2]> {
        let store = self.slots[m].live.as_ref()?.applier().store();
        store.path_to(group, BY_KEY, &key(KEY)).last_chunk().copied()
    }

    fn erase_page(&mut self, m: usize, at: u64) {
        self.slots[m].disk.overwrite(STORE, at, &[0; 4096]);
        self.note(|| format!("{m}: the page at {at} is erased"));
    }

    fn lose_entry(&mut self, m: usize, group: GroupId, index: LogIndex, rng: &mut Prng) {
        if self.damage_entry(m, group, index, false, rng).is_some() {
            self.expect_damage(m);
        }
    }

    /// Tells the checkers that `m`'s disk is damaged. A member that has become a replica or a source
    /// since the ranges were damaged is still taken for intact.
    fn expect_damage(&mut self, m: usize) {
        let slot = &mut self.slots[m];
        if slot.damaged.is_none() {
            (slot.damaged, slot.must_restart) = (Some(Fault::RangeDamage), true);
        }
    }

    fn repair_in_place(&mut self, m: usize, at: u64) -> Checked {
        self.erase_page(m, at);
        self.restart_idle_member(m)?;
        self.dial_all(m)?;
        self.check_repaired()?;
        ensure!(
            self.live(m).member.core.repair_status().snapshots_installed == 0,
            "damage-unrepaired",
            "member {m} fetches a snapshot, although the page at {at} can be rebuilt"
        );
        Ok(())
    }

    /// Returns whether every group keeps its quorum while any one member is down.
    fn can_spare_a_member(&self) -> bool {
        self.up().into_iter().all(|m| {
            let down = self.slots.iter().filter(|it| it.live.is_none() || it.wiped);
            self.has_quorum_without(&down.chain([&self.slots[m]]).map(|it| it.node).collect())
        })
    }

    fn repair_without_peer(
        &mut self,
        m: usize,
        group: GroupId,
        members: &[usize],
        at: u64,
    ) -> Checked {
        let peers = Vec::from_iter(members.iter().copied().filter(|it| *it != m));
        let ([peer, down, ..], true) = (&peers[..], self.can_spare_a_member()) else {
            return Ok(());
        };
        self.erase_page(m, at);
        self.restart_idle_member(m)?;
        self.power_off(*down);
        self.run_until(self.now_us + 3 * self.plan.election_us())?;
        self.clients[0].member = *peer;
        self.put_and_wait(group, key(KEY))?;
        self.check_scrub_repairs(vec![m])?;
        self.restart(*down)
    }

    /// Makes the leaf at `at` unreadable, and runs until the member is about to write a peer's copy.
    fn fetch_leaf(&mut self, m: usize, at: u64) -> Result<Option<(LostLeaf, Bytes)>, Violation> {
        self.slots[m].disk.make_unreadable(STORE, at, 1);
        self.restart_idle_member(m)?;
        self.dial_all(m)?;
        self.start_fast_scrub(m);
        let copy = |world: &World| match world.slots[m].live.as_ref()?.member.store.next()? {
            StoreStep::Job(StoreJob::Repair(StoreRepairJob::Replace(leaf, image))) => {
                Some((leaf.clone(), image.clone()))
            }
            _ => None,
        };
        self.run_to(self.now_us + self.plan.election_us(), |world| copy(world).is_some())?;
        Ok(copy(self))
    }

    fn lose_parent_during_repair(&mut self, m: usize, group: GroupId, at: u64) -> Checked {
        let Some(copy) = self.fetch_leaf(m, at)? else { return Ok(()) };
        self.pages_of_key(m, group).into_iter().flatten().for_each(|at| self.erase_page(m, at));
        self.check_repaired()?;
        self.check_late_copy(m, copy)
    }

    fn destroy_during_repair(&mut self, m: usize, group: GroupId, at: u64) -> Checked {
        let Some(copy) = self.fetch_leaf(m, at)? else { return Ok(()) };
        let command = ClusterCommand::DestroyGroup { group, only_in: None };
        self.propose_root_after(self.plan.election_us(), Fault::GroupDestroy, command);
        let is_gone = |world: &World| {
            world.slots[m].live.as_ref().is_some_and(|it| !it.group_ids().contains(&group))
        };
        if self.run_to(self.now_us + 5 * self.plan.election_us(), is_gone)?
            && let Some([_, at]) = self.pages_of_key(m, group)
        {
            // A read that began earlier meets new damage.
            self.erase_page(m, at);
            _ = self.live(m).verify_store();
            self.deliver(m, Action::Repair(RepairAction::PageDamaged));
        }
        self.check_repaired()?;
        self.check_late_copy(m, copy)
    }

    /// Hands the store worker the copy of a leaf that it no longer uses, as a core does that was held
    /// up for a whole checkpoint. The page may have other data by now.
    fn check_late_copy(&mut self, m: usize, (leaf, image): (LostLeaf, Bytes)) -> Checked {
        let (disk, at, group) = (self.slots[m].disk.clone(), leaf.page as usize * 4096, leaf.group);
        let is_written = || {
            disk.contents(STORE).is_some_and(|it| it.get(at..at + image.len()) == Some(&image[..]))
        };
        if is_written() || self.slots[m].live.is_none() {
            return Ok(());
        }
        let job = StoreRepairJob::Replace(leaf, image.clone());
        self.perform(m, vec![Effect::Store(StoreJob::Repair(job))])?;
        self.run_until(self.now_us + self.plan.tick_us)?;
        ensure!(
            !is_written(),
            "store-structure",
            "member {m} writes a former leaf of group {group} over the page at {at}"
        );
        Ok(())
    }

    /// Lets a write meet the damaged leaf at `at` before a checkpoint has saved a new group.
    fn freeze_groups(&mut self, m: usize, at: u64, rng: &mut Prng) -> Checked {
        self.erase_page(m, at);
        self.restart_idle_member(m)?;
        self.put_and_wait(GroupId::ROOT, "service".into())?;
        let (groups, end_us) = (self.groups(), self.now_us + 5 * self.plan.election_us());
        let command = ClusterCommand::CreateGroup { name: "unsaved".into(), quota_bytes: 0 };
        self.propose_root_after(1, Fault::CreateGroup, command);
        self.run_to(end_us, |world| world.groups() != groups)?;
        let call = self.start_put(GroupId::ROOT, key(KEY));
        let is_frozen =
            |world: &World| world.slots[m].live.as_ref().is_some_and(|it| it.applier().is_frozen());
        if self.run_to(self.now_us + self.plan.election_us(), is_frozen)? {
            self.live(m).member.state.applier.request_checkpoint();
            self.run_until(self.now_us + rng.below(self.plan.tick_us))?;
            if rng.chance(1, 2) {
                self.restart_idle_member(m)?;
            }
        }
        self.wait_for_call(call)
    }

    fn lose_entry_after_snapshot(&mut self, group: GroupId, members: &[usize]) -> Checked {
        let (kept, conf) = (self.plan.trim_keep_entries, self.checkers.safety.confs.newest(group));
        let voters = members.iter().filter(|m| conf.voters.contains(&self.slots[**m].node)).count();
        if kept > 10 || voters <= conf.voters.len() / 2 + 1 {
            return Ok(());
        }
        self.put_and_wait(group, "service".into())?;
        let Some(leader) = self.leader_of(group) else { return Ok(()) };
        let m = members[usize::from(members[0] == leader)];
        let others = Vec::from_iter(members.iter().copied().filter(|it| *it != m));
        let trim_logs = |world: &mut World| {
            world.clients[0].member = leader;
            (0..kept + 3).try_for_each(|_| world.put_and_wait(group, key(0)))?;
            world.save_replicas(group, &others)
        };
        self.power_off(m);
        trim_logs(self)?;
        self.schedule_restart(m, self.now_us + 1);
        let is_fetching = |world: &World| {
            world.slots[m].live.as_ref().is_some_and(|it| it.member.core.is_fetching(group))
        };
        if !self.run_to(self.now_us + 2 * self.plan.election_us(), is_fetching)? {
            return Ok(());
        }
        self.slots[m].install_stalled_until_us = u64::MAX;
        trim_logs(self)?;
        self.slots[m].install_stalled_until_us = 0;
        if let Some(live) = &self.slots[leader].live
            && let Some(index) = live.monitors.pinned.get(&group).map(|it| it.next())
            && let Some((path, data)) = live.member.log.wal.location_of(group, index)
        {
            self.slots[leader].disk.flip_bit(path, 8 * data.start);
            self.expect_damage(leader);
            self.note(|| format!("{leader}: entry {index} of group {group} is damaged"));
        }
        self.settle()
    }
}
