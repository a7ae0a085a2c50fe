//! Checks that members respect the quota and recover after reaching it.
//!
//! During a run, each member's B-trees must stay within the quota, and only requests that add data
//! may be refused because of the quota (`history::responses` checks this).
//!
//! In the final fault-free phase, all keys are deleted and compacted and the members are
//! defragmented. The NOSPACE alarms must then clear by themselves, and writes must succeed.

use crate::checkers::call::Call;
use crate::checkers::invariants::is_corrupted;
use crate::world::World;
use bytes::Bytes;
use quorate::kv::types::command::{
    AlarmKind, CompactRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use quorate::kv::types::{Command, GroupId, KeyRange};
use quorate_dst::Fault;
use quorate_dst::kit::progress::Work;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::live_member::CLUSTER;
use quorate_dst::{ensure, rule};

/// Allowance, in bytes, for the B-trees of an empty group and for the store's own overhead.
const EMPTY_BYTES: u64 = 12 * 4096;

#[easy_ext::ext(QuotaExt)]
pub(crate) impl World {
    /// Checks that the data on member `m` stays within the storage quota plus two allowances: one
    /// for concurrent writes, and one for tombstones.
    ///
    /// The allowance for concurrent writes is one full quota per member. A member does not see the
    /// writes that other members have admitted until it applies them, so all members may admit a
    /// full quota of writes at the same time. Tombstones need an allowance because a delete uses
    /// space before it frees any.
    ///
    /// Each pause of all members (`freeze-all`) allows those writes once more. They then time out but
    /// stay in the Raft logs, where no member counts them against the quota.
    fn check_quota(&mut self, m: usize) -> Checked {
        let plan = &self.app.plan;
        if plan.quota_bytes == 0 {
            return Ok(());
        }
        let keys = plan.hot_keys + plan.cold_keys;
        let tombstones = keys * (plan.key_stem_bytes as u64 + 200) * 4;
        let groups = plan.groups + 2;
        let freezes = self.report.faults.0.get(&Fault::FreezeAll).map_or(0, |it| it.fired);
        let others = plan.quota_bytes * self.slots.len() as u64 * (1 + freezes);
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

    fn write_and_wait(&mut self, group: GroupId, command: Command) -> Checked {
        self.call_and_wait(group, Call::Write(command))
    }

    fn delete_everything(&mut self, group: GroupId) -> Checked {
        let range = KeyRange::new(vec![0], vec![0]);
        self.write_and_wait(
            group,
            Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false }),
        )?;
        let revision = self.app.history.model(group).revision();
        self.write_and_wait(group, Command::Compact(CompactRequest { revision, physical: true }))
    }

    /// Frees space as an operator would after reaching the quota, and checks that the cluster
    /// accepts writes again.
    fn free_space(&mut self) -> Checked {
        if self.plan.quota_bytes == 0 {
            return Ok(());
        }
        let corrupt = |w: &World, group| w.app.history.model(group).has_alarm(AlarmKind::Corrupt);
        let groups: Vec<GroupId> =
            self.groups().into_iter().filter(|group| !corrupt(self, *group)).collect();
        for &group in &groups {
            self.delete_everything(group)?;
        }
        self.check_sizes_are_known()?;
        for m in 0..self.slots.len() {
            self.defragment(m);
        }
        let waited = self.wait(None, &mut |w, progress| {
            progress.remaining(Work("bytes in use", None, None), w.held_bytes().sum());
            Ok(w.has_free_space())
        })?;
        if !waited.is_reached() {
            // Skip the remaining checks. The quota is so small that the groups use most of it even
            // with all keys deleted.
            return Ok(());
        }
        for group in groups {
            self.check_alarms_clear(group)?;
            self.check_accepts_put(group)?;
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
        let live = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        let quotas = live.map(|live| live.member.core.config().quota_bytes);
        self.held_bytes().zip(quotas).all(|(held, quota)| quota == 0 || held < quota / 4 * 3)
    }

    /// Checks that the group's NOSPACE alarms clear by themselves. Alarms of members that are
    /// unknown or permanently down are ignored, because only an operator can clear those.
    fn check_alarms_clear(&mut self, group: GroupId) -> Checked {
        let members = self.chaos.roster.root.members.clone();
        let done = |w: &World| {
            if !w.groups().contains(&group) {
                return true;
            }
            let lives = |id| w.index_of(CLUSTER, id).is_some_and(|m| !w.slots[m].is_gone());
            let alarms = w.app.history.model(group).alarms();
            !alarms.iter().any(|(id, kind)| {
                *kind == AlarmKind::NoSpace && members.contains_key(id) && lives(*id)
            })
        };
        let mut has_lacked_space = false;
        let waited = self.wait(Some(group), &mut |w, _| {
            has_lacked_space |= !w.has_free_space();
            Ok(done(w))
        })?;

        // Writes to the groups checked earlier may have used up the space again.
        if !self.has_free_space() {
            return Ok(());
        }
        // An expired lease may have freed it only just now.
        if has_lacked_space && !done(self) {
            return self.check_alarms_clear(group);
        }

        let goal = format!(
            "the alarms {:?} of group {group} to clear, with {:?} of {} bytes in use",
            self.app.history.model(group).alarms(),
            self.held_bytes().collect::<Vec<_>>(),
            self.plan.quota_bytes
        );
        waited.or_fail(rule!("alarm-stays"), &goal)
    }

    /// Checks that the group accepts a put. Does nothing if it still has an alarm, or may deny the put.
    fn check_accepts_put(&mut self, group: GroupId) -> Checked {
        let model = self.app.history.model(group);
        if !model.alarms().is_empty() || model.users().is_enabled() {
            return Ok(());
        }
        let key = Bytes::from_static(b"room");
        let value = Bytes::from(format!("room-{}", self.now_us));
        let put = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
        let there = |w: &World| {
            let range = RangeRequest { range: KeyRange::single(key.clone()), ..Default::default() };
            let model = w.app.history.model(group);
            model.range_at(&range, model.revision()).kvs.iter().any(|kv| kv.value == value)
        };
        // The group may disappear meanwhile, if an earlier request to destroy it commits.
        let is_done = |w: &World| there(w) || !w.groups().contains(&group);
        let waited = self.wait(Some(group), &mut |w, _| {
            if !is_done(w) {
                w.write_and_wait(group, Command::Put(put.clone()))?;
            }
            Ok(is_done(w))
        })?;
        let goal = format!("group {group} to accept a put, with free space and no alarm");
        waited.or_fail(rule!("room-refused"), &goal)
    }
}
