//! Damage to an inner page on every replica of a group, at the end of a run.
//!
//! A leaf below each page is damaged too, so that no member can rebuild the page by itself, and no
//! member can send a whole snapshot. Every key keeps a good copy. The members must repair
//! themselves by key range, in some runs while a client writes other keys. Other runs
//! first leave some keys without a good copy, until one member's pages can be read again.

use crate::checkers::call::Call;
use crate::world::World;
use crate::world::methods::*;
use bytes::Bytes;
use quorate::kv::Action;
use quorate::kv::mvcc::BY_KEY;
use quorate::kv::types::command::{CompactRequest, PutRequest};
use quorate::kv::types::{Command, GroupId};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::rule;
use quorate_dst::world::client::CallId;
use quorate_dst::world::live_member::STORE;
use quorate_engine::core::effect::Effect;
use quorate_engine::repair::{ApplyRepairJob, RepairAction};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_raft::types::prng::Prng;
use std::ops::Range;

pub(super) const KEYS: usize = 54;
/// A smaller quota may not hold those keys beside the workload's.
const NEEDED_BYTES: u64 = 8 << 20;

/// Returns a key of which two fill a leaf, so that a few dozen need many inner pages.
pub(super) fn key(n: usize) -> Bytes {
    format!("~{n:04000}").into()
}

#[easy_ext::ext(RangeDamageExt)]
pub(crate) impl World {
    fn damage_every_replica(&mut self) -> Checked {
        if !self.plan.on(Fault::RangeDamage) {
            return Ok(());
        }
        let (mut rng, groups) = (self.plan.stream("range-damage-places"), self.groups());
        let group = groups[rng.below(groups.len() as u64) as usize];
        let has_alarm = !self.app.history.model(group).alarms().is_empty();
        let may_reach_quota = (1..NEEDED_BYTES).contains(&self.plan.quota_bytes);
        if self.range_sources(group).len() < 2 || has_alarm || may_reach_quota {
            return Ok(());
        }
        (0..KEYS).try_for_each(|n| self.put_and_wait(group, key(n)))?;
        self.settle()?;
        let (members, is_same_range) = (self.range_sources(group), rng.chance(1, 4));
        self.save_replicas(group, &members)?;
        if self.range_sources(group) != members {
            return Ok(());
        }
        let [first, second, ..] = members[..] else { return Ok(()) };
        let (latest, ..) = self.live(first).revisions_and_alarms(group);
        // Such a copy cannot fill a gap in the history, but still has the current values.
        let uncompacted = rng.chance(1, 3).then(|| self.slots[second].disk.fork());
        if uncompacted.is_some() {
            let compact = Command::Compact(CompactRequest { revision: latest, physical: true });
            let call =
                self.start_call_with_timeout(0, group, Call::Write(compact), self.plan.timeout_us);
            self.wait_for_call(call)?;
            self.settle()?;
            self.save_replicas(group, &members)?;
            if self.range_sources(group) != members {
                return Ok(());
            }
        }
        let same = rng.clone();
        let places: Vec<_> = members
            .iter()
            .filter_map(|m| match is_same_range {
                true => self.choose_pages(*m, group, &mut same.clone()),
                false => self.choose_pages(*m, group, &mut rng),
            })
            .collect();
        if places.len() < members.len() {
            return Ok(());
        }
        let lacks_copy = (0..KEYS).any(|n| places.iter().all(|(keys, _)| keys.contains(&n)));
        self.report.faults.fired(Fault::RangeDamage);
        let mut disks = Vec::from_iter(members.iter().map(|m| self.slots[*m].disk.fork()));
        if let Some(disk) = uncompacted {
            disks = vec![disks.swap_remove(0), disk];
        }
        let revisions: Vec<i64> = (0..members.len() as i64).map(|n| latest - n % 3 * 20).collect();
        self.check_combined_salvage(group, &disks, &revisions)?;
        let (store, first_pages) = (self.slots[first].disk.contents(STORE), places[0].1);
        for (&m, (keys, pages)) in members.iter().zip(places) {
            self.note(|| {
                format!("{m}: the pages over the keys {keys:?} of group {group} are lost")
            });
            pages.into_iter().for_each(|at| self.slots[m].disk.overwrite(STORE, at, &[0; 4096]));
        }
        for &m in &members {
            (self.slots[m].damaged, self.slots[m].must_restart) = (Some(Fault::RangeDamage), true);
            self.power_off(m);
            self.schedule_restart(m, self.now_us + 1);
        }
        self.run_until(self.now_us + self.plan.election_us())?;
        for &m in &members {
            self.dial_all(m)?;
            self.deliver(m, Action::Repair(RepairAction::StartScrub(self.now_us)));
        }
        if lacks_copy {
            self.run_until(self.now_us + 10 * self.plan.election_us())?;
            self.bring_pages_back(first, &store.expect("a member has a store"), first_pages)?;
        }
        for _ in 0..rng.below(2) * 60 {
            self.put_and_wait(group, "service".into())?;
            self.run_until(self.now_us + self.plan.election_us() / 10)?;
        }
        self.check_repaired()?;
        // Few other runs have trees that are deep enough to test the scrubber's walk.
        self.damage_deep_trees(members[0], &mut rng)?;
        self.check_salvage_of_entries(group)?;
        self.set_repairs_back(members[0], group, &mut rng)?;
        self.settle()?;
        self.compare_with_model()
    }

    /// Gives the erased `pages` their contents in `store` again, and restarts the member.
    fn bring_pages_back(&mut self, m: usize, store: &[u8], pages: [u64; 2]) -> Checked {
        self.power_off(m);
        let now = self.slots[m].disk.contents(STORE).unwrap_or_default();
        for at in pages {
            let page = at as usize..at as usize + 4096;
            if now.get(page.clone()) == Some(&[0; 4096]) {
                self.slots[m].disk.overwrite(STORE, at, &store[page]);
            }
        }
        self.note(|| format!("{m}: its lost pages can be read again"));
        self.restart(m)?;
        self.dial_all(m)
    }

    /// Forces checkpoints until both of each store have all of the group's entries. A replica that
    /// moves away meanwhile has nothing to save.
    fn save_replicas(&mut self, group: GroupId, members: &[usize]) -> Checked {
        let index = self.checkers.safety.committed_index(group);
        let waited = self.wait(Some(group), &mut |world, progress| {
            world.observe_compaction(members, progress);

            let mut is_saved = true;
            let replicas = world.checkers.safety.confs.newest(group).members();
            for &m in members {
                if !replicas.contains(&world.slots[m].node) {
                    continue;
                }
                let live = world.live(m);
                if live.applier().is_checkpoint_running() {
                    is_saved = false;
                } else if !live.is_checkpointed(group, index) {
                    is_saved = false;
                    let job = ApplyWorkerJob::Repair(ApplyRepairJob::Checkpoint(group));
                    world.perform(m, vec![Effect::State(job)])?;
                }
            }
            Ok(is_saved)
        })?;
        waited.or_fail(rule!("restless"), &format!("checkpoints of index {index} of group {group}"))
    }

    /// Returns the running members with a replica of the group, if the cluster can combine ranges.
    fn range_sources(&self, group: GroupId) -> Vec<usize> {
        let replicas = self.checkers.safety.confs.newest(group).members();
        let is_source = |m: &usize| {
            let slot = &self.slots[*m];
            let live = slot.live.as_ref().filter(|_| replicas.contains(&slot.node));
            live.is_some_and(|it| it.has_state(group) && it.root().version >= ClusterVersion::V3)
        };
        (0..self.slots.len()).filter(is_source).collect()
    }

    fn put_and_wait(&mut self, group: GroupId, key: Bytes) -> Checked {
        let call = self.start_put(group, key);
        self.wait_for_call(call)
    }

    fn start_put(&mut self, group: GroupId, key: Bytes) -> CallId {
        let value = Bytes::from(format!("range-{:040}", self.now_us));
        let put = Call::Write(Command::Put(PutRequest { key, value, ..PutRequest::default() }));
        self.start_call_with_timeout(0, group, put, self.plan.timeout_us)
    }

    fn wait_for_call(&mut self, call: CallId) -> Checked {
        self.run_to(self.now_us + self.plan.timeout_us, |world| !world.clients[0].waits_for(call))?;
        self.give_up(0, call)
    }

    /// Chooses an inner page of the key index on member `m`. Returns the numbers of the keys below
    /// it, and the offsets of the page and of one of its leaves.
    fn choose_pages(
        &mut self,
        m: usize,
        group: GroupId,
        rng: &mut Prng,
    ) -> Option<(Range<usize>, [u64; 2])> {
        let store = self.live(m).applier().store();
        let pages = |n| Some((n, *store.path_to(group, BY_KEY, &key(n)).last_chunk::<2>()?));
        let pages: Vec<_> = (0..KEYS).map(pages).collect::<Option<_>>()?;
        let parents: Vec<_> = pages.chunk_by(|a, b| a.1[0] == b.1[0]).collect();
        // The outermost pages also hold the workload's keys, and removing those reads their siblings.
        let inner = parents.get(2..parents.len().checked_sub(2)?).filter(|it| !it.is_empty())?;
        let chosen = inner[rng.below(inner.len() as u64) as usize];
        Some((chosen[0].0..chosen[0].0 + chosen.len(), chosen[0].1))
    }
}
