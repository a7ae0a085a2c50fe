//! Repairs of log entries that meet a second fault, at the end of a run; see `repair_setbacks`.

use super::range_damage::key;
use super::repair_setbacks::KEY;
use crate::world::World;
use crate::world::methods::*;
use quorate::kv::types::{ClusterCommand, GroupId, LogIndex};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_raft::types::prng::Prng;

#[easy_ext::ext(EntrySetbacksExt)]
pub(crate) impl World {
    /// Writes a key, and returns the group's last index once all `members` have applied it.
    fn replicate_put(
        &mut self,
        group: GroupId,
        members: &[usize],
    ) -> Result<Option<LogIndex>, Violation> {
        self.put_and_wait(group, "service".into())?;
        let index = self.checkers.safety.committed_index(group);
        let is_applied = |world: &World| {
            let applied = |m: &usize| Some(world.slots[*m].live.as_ref()?.applied(group));
            members.iter().all(|m| applied(m) >= Some(index))
        };
        Ok(self.run_to(self.now_us + self.plan.election_us(), is_applied)?.then_some(index))
    }

    /// Lets the leader append entries that nobody else gets. Its successor writes fewer, and trims them.
    fn return_with_longer_log(&mut self, group: GroupId, members: &[usize]) -> Checked {
        let (kept, election_us) = (self.plan.trim_keep_entries, self.plan.election_us());
        if kept > 10 || !self.can_spare_a_member() {
            return Ok(());
        }
        self.put_and_wait(group, "service".into())?;
        let Some(leader) = self.leader_of(group) else { return Ok(()) };
        let others = Vec::from_iter(members.iter().copied().filter(|it| *it != leader));
        others.iter().for_each(|m| self.power_off(*m));
        let calls = Vec::from_iter((0..2 * kept + 20).map(|n| {
            self.clients[0].member = leader;
            self.start_put(group, format!("deposed/{n}").into())
        }));
        self.run_until(self.now_us + election_us / 2)?;
        self.power_off(leader);
        calls.into_iter().try_for_each(|call| self.give_up(0, call))?;
        others.iter().try_for_each(|m| self.restart(*m))?;
        self.run_until(self.now_us + 3 * election_us)?;
        for _ in 0..kept + 3 {
            self.clients[0].member = others[0];
            self.put_and_wait(group, key(0))?;
        }
        self.save_replicas(group, &others)?;
        self.run_until(self.now_us + election_us)?;
        self.restart(leader)?;
        self.settle()
    }

    /// Damages an entry on two members, of which one notices only when the other asks for it.
    fn lose_entry_twice(&mut self, group: GroupId, members: &[usize], rng: &mut Prng) -> Checked {
        let [m, peer, _, ..] = *members else { return Ok(()) };
        let Some(index) = self.replicate_put(group, members)? else { return Ok(()) };
        // After this restart, the peer does not have the entry in memory.
        self.save_replicas(group, &[peer])?;
        self.restart_idle_member(peer)?;
        for it in [m, peer] {
            if self.slots[it].live.is_some() {
                self.lose_entry(it, group, index, rng);
            }
        }
        self.restart_idle_member(m)?;
        self.dial_all(m)
    }

    /// Damages the leaf at `at`, and an entry that `m` must replay after it has repaired the leaf.
    fn lose_replayed_entry(
        &mut self,
        m: usize,
        group: GroupId,
        members: &[usize],
        at: u64,
        rng: &mut Prng,
    ) -> Checked {
        self.erase_page(m, at);
        self.restart_idle_member(m)?;
        self.dial_all(m)?;
        if let Some(index) = self.replicate_put(group, members)? {
            self.lose_entry(m, group, index, rng);
        }
        self.put_and_wait(group, key(KEY))
    }

    /// Damages an entry of a group that no checkpoint has, on two members. They restart, and one is
    /// slow to replay the group's creation, so it has the log but no replica when it is asked.
    fn lose_entry_of_unsaved_group(&mut self, members: &[usize], rng: &mut Prng) -> Checked {
        let [m, peer, _, ..] = *members else { return Ok(()) };
        let (groups, election_us) = (self.groups(), self.plan.election_us());
        for it in [m, peer] {
            self.slots[it].checkpoint_stalled_until_us = self.now_us + 8 * election_us;
        }
        let command = ClusterCommand::CreateGroup { name: "unstarted".into(), quota_bytes: 0 };
        self.propose_root_after(1, Fault::CreateGroup, command);
        self.run_until(self.now_us + 3 * election_us)?;
        let group = self.groups().into_iter().find(|it| !groups.contains(it));
        if let Some(group) = group
            && let Some(index) = self.replicate_put(group, members)?
        {
            for it in [m, peer] {
                self.lose_entry(it, group, index, rng);
                self.power_off(it);
                self.restart(it)?;
            }
            self.slots[peer].apply_stalled_until_us = self.now_us + 2 * election_us;
            self.start_fast_scrub(peer);
            self.dial_all(m)?;
            self.run_until(self.now_us + 2 * election_us)?;
        }
        [m, peer].into_iter().for_each(|it| self.slots[it].checkpoint_stalled_until_us = 0);
        Ok(())
    }
}
