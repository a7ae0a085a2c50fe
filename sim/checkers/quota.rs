//! Checks that members respect the quota and recover after reaching it.
//!
//! During a run, each member's B-trees must stay within the quota, and only requests that add data
//! may be refused because of the quota (`history::responses` checks this).
//!
//! In the final fault-free phase, all keys are deleted and compacted and the members are
//! defragmented. The NOSPACE alarms must then clear by themselves, and writes must succeed. Before
//! that, runs with the `no-space` fault check in a similar way that members recover after another
//! program has filled their disks.

use super::call::Call;
use super::invariants::is_corrupted;
use super::raft::{Checked, ensure};
use crate::faults::Fault;
use crate::plan::SECOND;
use crate::world::World;
use crate::world::live_member::CLUSTER;
use bytes::Bytes;
use quorate::kv::Action;
use quorate::kv::types::command::{
    AlarmKind, CompactRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use quorate::kv::types::{Command, GroupId, KeyRange};
use quorate_engine::core::action::Token;

/// Allowance, in bytes, for the B-trees of an empty group and for the store's own overhead.
const EMPTY_BYTES: u64 = 12 * 4096;

/// The WAL space that a batch with one small entry can take, padding included.
const SMALL_BATCH_BYTES: u64 = 1024;

impl World {
    pub(crate) fn defragment(&mut self, m: usize) {
        let slot = &self.slots[m];
        if slot.live.is_none() || slot.wiped {
            return;
        }
        self.report.faults.fired(Fault::Defragment);
        self.deliver_after(1, m, Action::Defragment { token: Token(0) });
    }

    /// Checks that the data on member `m` stays within the storage quota plus two allowances: one
    /// for concurrent writes, and one for tombstones.
    ///
    /// The allowance for concurrent writes is one full quota per member. A member does not see the
    /// writes that other members have admitted until it applies them, so all members may admit a
    /// full quota of writes at the same time. Tombstones need an allowance because a delete uses
    /// space before it frees any.
    ///
    /// Runs with the `freeze-all` fault, which pauses all members, are not checked. In those runs,
    /// requests time out but stay in the Raft logs, where no member counts them against the quota.
    pub fn check_quota(&mut self, m: usize) -> Checked {
        let plan = &self.plan;
        if plan.quota_bytes == 0 || plan.on(Fault::FreezeAll) {
            return Ok(());
        }
        let keys = plan.hot_keys + plan.cold_keys;
        let tombstones = keys * (plan.key_stem_bytes as u64 + 200) * 4;
        let groups = plan.groups + 2;
        let others = plan.quota_bytes * self.slots.len() as u64;
        let bound = plan.quota_bytes + others + groups * (EMPTY_BYTES + tombstones);
        let corrupt = u64::from(is_corrupted("over-quota")) << 40;
        let held = self.live(m).applier().pressure().in_use_bytes + corrupt;
        ensure!(
            held <= bound,
            "over-quota",
            "member {m} holds {held} bytes, but the quota is {} bytes, or at most {bound} with \
             writes in flight",
            self.plan.quota_bytes
        );
        Ok(())
    }

    /// Checks that members survive full disks. Fills one disk and then all disks, while a client
    /// puts, deletes all keys and compacts. These requests may be refused, but no member may stop
    /// (`stop_for_space`). Once space is free again, the alarms must clear and puts must succeed.
    fn survives_full_disks(&mut self) -> Checked {
        let is_corrupt = self.checkers.history.model(GroupId::ROOT).has_alarm(AlarmKind::Corrupt);
        if !self.plan.on(Fault::NoSpace) || self.plan.auth.on || is_corrupt {
            return Ok(());
        }
        self.commits_with_a_full_member()?;
        let (group, bound_us) = (GroupId::ROOT, self.bound_us());
        let for_us = 4 * self.plan.timeout_us + 6 * self.plan.election_us();
        let first = self.plan.seed as usize % self.slots.len();
        self.fill_disk(first, 0, for_us);
        let key = Bytes::from_static(b"room");
        let value = Bytes::from(format!("full-{}", self.now_us));
        self.write_and_wait(group, Command::Put(PutRequest { key, value, ..Default::default() }))?;
        self.run_until(self.now_us + 3 * self.plan.election_us())?;
        for m in 0..self.slots.len() {
            self.fill_disk(m, 0, for_us);
        }
        let until_us = self.now_us + for_us;
        self.delete_everything(group)?;
        self.run_until(until_us + 2 * SECOND)?;
        self.settle()?;
        // Expect writes to succeed only in runs without a quota. With one, the store may still be
        // at its quota although the disk has space again.
        if self.plan.quota_bytes == 0 {
            self.check_alarms_clear(group, bound_us)?;
            self.check_accepts_put(group, bound_us)?;
        }
        self.settle()
    }

    /// Lets a follower with a full disk fall behind, and then stops voters until the quorum needs it.
    /// The root group must commit again, provided that the follower's WAL can hold what it lacks.
    fn commits_with_a_full_member(&mut self) -> Checked {
        let group = GroupId::ROOT;
        let voters = self.checkers.safety.confs.newest(group).voters.clone();
        let mut up = self.up();
        up.retain(|m| voters.contains(&self.slots[*m].node));
        let quorum = voters.len() / 2 + 1;
        let Some(leader) = self.leader_of(group).filter(|_| up.len() > quorum) else {
            return Ok(());
        };
        let first = (self.plan.seed / 2) as usize % up.len();
        up.rotate_left(first);
        let full = up.remove(usize::from(up[0] == leader));
        let (healthy, stopped) = up.split_at(quorum - 1);
        let (for_us, bound_us) = (SECOND + self.plan.election_us(), self.bound_us());
        let disk = self.slots[full].disk.clone();
        disk.set_capacity(Some(disk.used_bytes()));
        self.checkers.history.full_disk = true;
        self.run_until(self.now_us + for_us)?;
        for _ in 0..1 + self.plan.seed % 7 {
            let (key, value) = ("room".into(), format!("missed-{}", self.now_us).into());
            self.clients[0].member = leader;
            self.write_and_wait(
                group,
                Command::Put(PutRequest { key, value, ..Default::default() }),
            )?;
        }
        self.run_until(self.now_us + for_us)?;
        stopped.iter().for_each(|m| self.power_off(*m));
        let before = self.checkers.safety.committed_index(group);
        let commits = |w: &World| w.checkers.safety.committed_index(group) > before;
        let end_us = self.now_us + bound_us;
        while !commits(self) && self.now_us < end_us {
            let range = KeyRange::single(Bytes::from_static(b"room"));
            self.clients[0].member = healthy[0];
            self.write_and_wait(
                group,
                Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false }),
            )?;
            self.run_to(self.now_us + for_us, commits)?;
        }
        ensure!(
            commits(self) || !self.can_store_backlog(full, healthy[0]),
            "no-service",
            "the root group commits nothing, although a quorum is up, and member {full}, whose disk \
             is full, has WAL space for the entries that it lacks"
        );
        disk.set_capacity(None);
        stopped.iter().for_each(|m| self.schedule_restart(*m, self.now_us + 1));
        self.settle()
    }

    /// Returns whether `from` still has the root group's entries that `m` lacks, and they fit into the
    /// WAL of `m`.
    fn can_store_backlog(&mut self, m: usize, from: usize) -> bool {
        let logged = |w: &mut World, m| w.live(m).status(GroupId::ROOT).expect("it is a voter");
        let (own, source) = (logged(self, m), logged(self, from));
        let member = &self.live(m).member;
        let kept_for_votes = member.core.config().disk_reserve_bytes / 256;
        let backlog = source.last.0.saturating_sub(own.last.0) * SMALL_BATCH_BYTES;
        source.start <= own.last
            && member.log.wal.space().writable_bytes >= backlog + kept_for_votes
    }

    fn delete_everything(&mut self, group: GroupId) -> Checked {
        let range = KeyRange::new(vec![0], vec![0]);
        self.write_and_wait(
            group,
            Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false }),
        )?;
        let revision = self.checkers.history.model(group).revision();
        self.write_and_wait(group, Command::Compact(CompactRequest { revision, physical: true }))
    }

    /// Frees space as an operator would after reaching the quota, and checks that the cluster
    /// accepts writes again.
    pub fn free_space(&mut self) -> Checked {
        self.survives_full_disks()?;
        // With auth enabled, the client may not be allowed to delete all keys.
        if self.plan.quota_bytes == 0 || self.plan.auth.on {
            return Ok(());
        }
        let corrupt =
            |w: &World, group| w.checkers.history.model(group).has_alarm(AlarmKind::Corrupt);
        let groups: Vec<GroupId> =
            self.groups().into_iter().filter(|group| !corrupt(self, *group)).collect();
        for &group in &groups {
            self.delete_everything(group)?;
        }
        for m in 0..self.slots.len() {
            self.defragment(m);
        }
        let bound_us = self.bound_us();
        if !self.run_to(self.now_us + bound_us, World::has_free_space)? {
            // Skip the remaining checks. The quota is so small that the groups use most of it even
            // with all keys deleted.
            return Ok(());
        }
        for group in groups {
            self.check_alarms_clear(group, bound_us)?;
            self.check_accepts_put(group, bound_us)?;
        }
        self.settle()
    }

    /// Returns the bytes that count against the quota on each running member.
    fn held_bytes(&self) -> impl Iterator<Item = u64> {
        let live = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        live.map(|live| live.applier().pressure().in_use_bytes)
    }

    /// Returns whether every running member has more than a quarter of its quota free.
    fn has_free_space(&self) -> bool {
        let quota = self.plan.quota_bytes;
        self.held_bytes().max().is_some_and(|held| quota == 0 || held < quota / 4 * 3)
    }

    /// Checks that the group's NOSPACE alarms clear by themselves. Alarms of members that are
    /// unknown or permanently down are ignored, because only an operator can clear those.
    pub fn check_alarms_clear(&mut self, group: GroupId, bound_us: u64) -> Checked {
        let members = self.chaos.roster.root.members.clone();
        let done = |w: &World| {
            if !w.groups().contains(&group) {
                return true;
            }
            let lives = |id| w.index_of(CLUSTER, id).is_some_and(|m| !w.slots[m].is_gone());
            let alarms = w.checkers.history.model(group).alarms();
            !alarms.iter().any(|(id, kind)| {
                *kind == AlarmKind::NoSpace && members.contains_key(id) && lives(*id)
            })
        };
        // Writes to the groups checked earlier may have used up the space again.
        ensure!(
            self.run_to(self.now_us + bound_us + 10 * SECOND, done)? || !self.has_free_space(),
            "alarm-stays",
            "group {group}: the alarms {:?} remain although there is free space; the quota is {} \
             bytes, and the members hold {:?}",
            self.checkers.history.model(group).alarms(),
            self.plan.quota_bytes,
            self.held_bytes().collect::<Vec<_>>()
        );
        Ok(())
    }

    /// Checks that the group accepts a put within `bound_us`. Does nothing if the group still has
    /// an alarm.
    pub fn check_accepts_put(&mut self, group: GroupId, bound_us: u64) -> Checked {
        if !self.checkers.history.model(group).alarms().is_empty() {
            return Ok(());
        }
        let key = Bytes::from_static(b"room");
        let value = Bytes::from(format!("room-{}", self.now_us));
        let put = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
        let end = self.now_us + bound_us;
        let there = |w: &World| {
            let range = RangeRequest { range: KeyRange::single(key.clone()), ..Default::default() };
            let model = w.checkers.history.model(group);
            model.range_at(&range, model.revision()).kvs.iter().any(|kv| kv.value == value)
        };
        // The group may disappear meanwhile, if an earlier request to destroy it commits.
        while !there(self) && self.groups().contains(&group) && self.now_us < end {
            self.write_and_wait(group, Command::Put(put.clone()))?;
            self.run_until(self.now_us + self.plan.tick_us)?;
        }
        ensure!(
            there(self) || !self.groups().contains(&group),
            "room-refused",
            "group {group} accepts no put although there is free space and no alarm"
        );
        Ok(())
    }

    /// Sends `command` as the first client, and waits for any response or the timeout.
    pub fn write_and_wait(&mut self, group: GroupId, command: Command) -> Checked {
        let time_limit_us = self.plan.timeout_us;
        let call = self.start_call_with_timeout(0, group, Call::Write(command), time_limit_us);
        self.run_to(self.now_us + time_limit_us, |w| !w.clients[0].waits_for(call))?;
        if self.clients[0].waits_for(call) {
            self.give_up(0, call)?;
            self.switch_member(0);
        }
        Ok(())
    }
}
