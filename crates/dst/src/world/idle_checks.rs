//! Checks the background work of an idle, healthy cluster. No response depends on this work, so it
//! needs its own checks: members must checkpoint, remove compacted versions, keep their leaders,
//! and quiesce their groups.

use super::World;
use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::progress::{Progress, Work};
use crate::kit::raft::Checked;
use crate::plan::MS;
use crate::world::Application;
use crate::{ensure, rule};
use quorate_engine::types::{GroupId, NodeId, Term};
use std::collections::BTreeMap;

/// The idle checks cover only the members that take a checkpoint after at most this many
/// milliseconds of idleness.
const IDLE_MS_MAX: u64 = 1_000;
/// After a trickle of writes, the store file may be this many idle periods behind (docs/recovery/store-file.md).
const FILE_AGES_MAX: u64 = 5;

impl<A: Application> World<A> {
    pub fn check_idle_cluster(&mut self) -> Checked {
        // A rolling restart that began in the fault phase may still be stopping members. Wait for
        // those stops.
        let last_stop = self.now_us + 2 * self.plan.election_us() * self.slots.len() as u64;
        self.run_to(last_stop, |world| {
            !world.slots.iter().any(|slot| slot.rolling && slot.live.is_some())
        })?;
        // Wait for any message that a fault has delayed by a long time. Later messages on its link
        // queue behind it, which could cause elections during the check.
        if self.net.busy_until_us() > self.now_us + self.plan.election_us() {
            self.run_until(self.net.busy_until_us())?;
        }
        // A replayed leadership transfer from the fault phase can cause an election too.
        if self.net.last_replayed_transfer_us() > self.now_us {
            self.run_until(self.net.last_replayed_transfer_us())?;
        }
        // The first reset may cost an election, because it looks like a crash.
        for _ in 0..2 {
            let reset_us = self.now_us;
            self.reset_all_connections()?;
            // Allow time for an election, in case the leader has just been removed.
            self.run_until(self.now_us + 3 * self.plan.election_us())?;

            // A member that has started since, or has got a group since, has not met the reset.
            let has_missed_it = self.slots.iter().any(|slot| slot.started_us >= reset_us)
                || self.checkers.transfer_us >= reset_us;
            if !(has_missed_it && self.plan.on(Fault::Reset)) {
                break;
            }
        }
        // Wait until every group has a leader. This can take several rounds of split votes, if
        // pre-vote is off and the quorum needs every remaining member.
        let is_led =
            |world: &World<A>| world.groups().iter().all(|g| world.leader_of(*g).is_some());
        self.wait_for(rule!("no-service"), "a leader in every group", is_led)?;
        self.await_recoveries()?;
        self.check_priorities()?;
        let (mut terms, began_us) = (self.terms(), self.now_us);
        let leaders =
            BTreeMap::from_iter(self.groups().into_iter().map(|it| (it, self.leader_of(it))));
        let placements = |world: &World<A>| -> BTreeMap<GroupId, _> {
            let placements = world.chaos.roster.root().catalogue.placements();
            placements.map(|(group, placement)| (group, placement.moves)).collect()
        };
        let moves_before = placements(self);
        let due_us = self.postponed_transfers();
        let alarmed = self.alarmed_replicas();
        let fragile = Vec::from_iter(self.groups().into_iter().filter(|it| self.is_fragile(*it)));
        let idle_ms = |world: &World<A>, m: usize| {
            let live = world.slots[m].live.as_ref();
            let is_healthy = !world.may_stay_damaged(m) && !world.is_removed(m);
            live.filter(|_| is_healthy).map(|live| live.member.state.bounds.idle_ms)
        };
        let members: Vec<usize> = (0..self.slots.len())
            .filter(|m| idle_ms(self, *m).is_some_and(|ms| ms <= IDLE_MS_MAX))
            .collect();
        // Stay idle until an election or a checkpoint would have begun.
        let longest_ms = members.iter().filter_map(|m| idle_ms(self, *m)).max();
        let idle_us = longest_ms.map_or(0, |ms| (ms + IDLE_MS_MAX) * MS);
        for _ in 0..2 {
            self.reset_all_connections()?;
            self.run_until(self.now_us + (idle_us / 2).max(self.plan.election_us()))?;
        }
        let is_behind = |m: &usize| {
            self.slots[*m].live.as_ref().is_some_and(|live| live.applier().unsaved_entries() > 0)
        };
        if let Some(ms) = longest_ms.filter(|_| members.iter().any(is_behind)) {
            self.run_until(self.now_us + (FILE_AGES_MAX - 1) * ms * MS)?;
        }
        let mut pending = None;
        let waited = self.wait(None, &mut |world, progress| {
            world.observe_compaction(&members, progress);
            pending = members.iter().find_map(|m| world.pending_work(*m));
            Ok(pending.is_none())
        })?;
        let goal = format!("background work ({})", pending.unwrap_or_default());
        waited.or_fail(rule!("restless"), &goal)?;
        self.check_sizes_are_known()?;
        for &m in &members {
            // Check the WAL's size only if the WAL is idle. A busy one is checked when it finishes
            // its work.
            let log = self.slots[m].live.as_ref().map(|live| &live.member.log);
            if log.is_some_and(|log| log.waiting() == 0 && !log.needs_upkeep()) {
                let (inspection, member) = self.inspection(m);
                inspection.check_log_length(&member.log.wal)?;
            }
        }
        self.check_groups_quiesce()?;
        let (mut now, moves) = (self.terms(), placements(self));
        // Ignore the groups whose replicas have moved. An idle group's recorded load decreases over
        // time, so the balancer may move the group even now, and transfer its leadership.
        for terms in [&mut terms, &mut now] {
            terms.retain(|group, _| moves.get(group) == moves_before.get(group));
        }
        // Ignore the groups in which a postponed transfer may have become due.
        for terms in [&mut terms, &mut now] {
            terms.retain(|group, _| due_us.get(group).is_none_or(|due_us| *due_us > self.now_us));
            terms.retain(|group, _| self.checkers.failed_transfer_us.get(group) < Some(&began_us));
            terms.retain(|group, _| !fragile.contains(group));
        }
        // A member that was impaired gets its share of the keyspaces back at some later review. So does
        // one whose alarm has been disarmed meanwhile.
        for (group, term) in &mut terms {
            let leader = self.leader_of(*group).map(|m| (*group, self.slots[m].node));
            let has_recovered =
                self.is_led_by_recovered(*group) || leader.is_some_and(|it| alarmed.contains(&it));
            if now.get(group) == Some(&Term(term.0 + 1)) && has_recovered {
                *term = now[group];
            }
        }
        // A member may stop even now, at the run's crash point or when it finds injected damage. One that has
        // just started gets its share of the keyspaces.
        let has_come_or_gone = |m: usize| {
            let slot = &self.slots[m];
            slot.live.is_none() || slot.started_us + self.plan.election_us() > began_us
        };
        for terms in [&mut terms, &mut now] {
            terms.retain(|group, _| {
                let voters = &self.checkers.safety.confs.newest(*group).voters;
                let is_needed = |id: &NodeId| {
                    voters.len() < 3
                        && self.index_of(self.cluster, *id).is_some_and(has_come_or_gone)
                };
                let both = [leaders.get(group).copied().flatten(), self.leader_of(*group)];
                !both.into_iter().flatten().any(has_come_or_gone) && !voters.iter().any(is_needed)
            });
        }
        ensure!(
            now == terms && !is_corrupted("calm-election"),
            "calm-election",
            "the terms changed from {terms:?} to {now:?} without any fault"
        );
        Ok(())
    }

    /// Returns the replicas for which their leader knows of an alarm.
    fn alarmed_replicas(&self) -> Vec<(GroupId, NodeId)> {
        let mut alarmed = Vec::new();
        for group in self.groups() {
            let leader = self.leader_of(group).and_then(|m| self.slots[m].live.as_ref());
            let Some(state) = leader.and_then(|live| live.member.core.group(group)) else {
                continue;
            };
            alarmed.extend(state.alarms().iter().map(|(member, _)| (group, *member)));
        }
        alarmed
    }

    fn is_led_by_recovered(&self, group: GroupId) -> bool {
        let Some(leader) = self.leader_of(group).filter(|_| group != GroupId::ROOT) else {
            return false;
        };

        let mut processes = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        processes.any(|live| live.monitors.once_impaired.contains(&self.slots[leader].node))
    }

    /// Returns the members on which the group is not quiescent.
    fn awake(&self, group: GroupId) -> Vec<usize> {
        let is_awake = |m: &usize| {
            let live = self.slots[*m].live.as_ref();
            live.is_some_and(|live| live.has_state(group) && !live.member.core.is_quiesced(group))
                && !self.is_removed(*m)
        };
        (0..self.slots.len()).filter(is_awake).collect()
    }

    /// Returns whether a follower's heartbeat interval is so much shorter than the leader's that it
    /// has reported the leader as missing between two heartbeats, since `since_us`. That wakes the group.
    fn has_impatient_follower(&self, group: GroupId, since_us: u64) -> bool {
        let Some(leader) = self.leader_of(group) else { return false };
        let heartbeat_ticks = |election_ticks: u32| u64::from(election_ticks / 3).clamp(1, 3);
        let (tick_us, election_ticks) = self.plan.timeouts_of(self.slots[leader].node);
        let heartbeat_us = heartbeat_ticks(election_ticks) * tick_us;

        // A follower's first tick of silence can come right after a heartbeat.
        self.checkers.safety.confs.newest(group).members().iter().any(|follower| {
            let (tick_us, election_ticks) = self.plan.timeouts_of(*follower);
            heartbeat_ticks(election_ticks) * tick_us < heartbeat_us
                && self.checkers.missed_us.get(&(group, *follower)) >= Some(&since_us)
        })
    }

    /// A member of a high priority gets the leadership back only once it no longer counts as impaired.
    fn await_recoveries(&mut self) -> Checked {
        let is_impaired = |world: &World<A>, m: usize| {
            let live = world.slots[m].live.as_ref().filter(|_| !world.is_removed(m));
            live.is_some_and(|live| live.member.core.is_impaired())
        };
        let have_recovered =
            |world: &World<A>| (0..world.slots.len()).all(|m| !is_impaired(world, m));
        if have_recovered(self) {
            return Ok(());
        }
        self.wait_for(rule!("restless"), "the end of all impairments", have_recovered)?;

        // The member then spreads the groups that it leads.
        self.run_until(self.now_us + self.plan.election_us())
    }

    /// Returns whether a reset connection can cost the group an election. It loses the leader's heartbeats
    /// until the next attempt to connect, which is too long for a follower with a much shorter timeout.
    fn is_fragile(&self, group: GroupId) -> bool {
        let Some(leader) = self.leader_of(group).filter(|_| self.plan.on(Fault::Reset)) else {
            return false;
        };
        let (leader_tick_us, _) = self.plan.timeouts_of(self.slots[leader].node);
        let silence_us = 2 * leader_tick_us + self.plan.tick_us;

        self.checkers.safety.confs.newest(group).voters.iter().any(|follower| {
            let (tick_us, election_ticks) = self.plan.timeouts_of(*follower);
            tick_us < leader_tick_us && tick_us * u64::from(election_ticks) <= silence_us
        })
    }

    fn check_groups_quiesce(&mut self) -> Checked {
        for group in self.groups().into_iter().skip(1) {
            let began_us = self.now_us;
            let waited = self.wait(Some(group), &mut |world, progress| {
                // The group stays busy while the application's timers run out.
                let (timers, time) = world.app.timers_left(group);
                progress.remaining(Work("timers", None, Some(group)), timers as u64);
                progress.remaining(Work("time left on timers", None, Some(group)), time as u64);
                Ok(world.awake(group).is_empty()
                    || !world.groups().contains(&group)
                    || world.has_impatient_follower(group, began_us))
            })?;
            let goal = format!("idle group {group} to quiesce on {:?}", self.awake(group));
            waited.or_fail(rule!("sleepless"), &goal)?;
        }
        Ok(())
    }

    /// Cuts the power of a quiescent group's leader, if a quorum remains, and checks that the group
    /// elects a new one.
    pub fn crash_quiescent_leader(&mut self) -> Checked {
        let Some(&group) = self.groups().get(1) else { return Ok(()) };
        let Some(m) = self.leader_of(group) else { return Ok(()) };
        let mut away = self.lost_voters();
        away.insert(self.slots[m].node);
        if !self.has_quorum_without(&away) {
            return Ok(());
        }
        self.note(|| format!("{m} crashes while group {group} is quiescent"));
        self.power_off(m);
        let is_led =
            |world: &World<A>| world.leader_of(group).is_some() || !world.groups().contains(&group);
        let waited = self.wait(Some(group), &mut |world, _| Ok(is_led(world)))?;
        let goal =
            format!("a new leader of group {group}, which is awake on {:?}", self.awake(group));
        waited.or_fail(rule!("overslept"), &goal)?;
        self.schedule_restart(m, self.now_us + 1);
        Ok(())
    }

    /// Reports the removal of compacted records from these members as progress. A long compaction
    /// takes one checkpoint after another.
    pub fn observe_compaction(&self, members: &[usize], progress: &mut Progress) {
        let live = members.iter().filter_map(|m| self.slots[*m].live.as_ref());
        let held = live.flat_map(|live| live.versions()).map(|(_, held)| held).sum();
        progress.remaining(Work("stored versions", None, None), held);
    }

    /// Returns the highest term of each group.
    fn terms(&self) -> BTreeMap<GroupId, Term> {
        let mut terms = BTreeMap::new();
        for live in self.slots.iter().filter_map(|slot| slot.live.as_ref()) {
            for group in live.group_ids() {
                let term = live.raft_state(group).map_or(Term::ZERO, |raft_state| raft_state.term);
                let newest = terms.entry(group).or_insert(term);
                *newest = term.max(*newest);
            }
        }
        terms
    }

    /// Describes the background work that member `m` has not finished, if any.
    fn pending_work(&self, m: usize) -> Option<String> {
        let slot = &self.slots[m];
        let live = slot.live.as_ref()?;
        let applier = live.applier();
        // Expect a checkpoint only once the member has been idle for a while. As long as entries
        // keep arriving, the member takes a checkpoint only when its WAL has grown too long.
        let idle_ms = slot.now_ms(self.now_us).saturating_sub(live.member.state.idle_at_ms());
        let unsaved = applier.unsaved_entries();
        if unsaved > 0 && idle_ms > IDLE_MS_MAX / 2 || is_corrupted("restless") {
            return Some(format!(
                "member {m} is idle, but has not checkpointed {unsaved} applied entries"
            ));
        }
        // Expect the store file to be small only if every applied entry is in a checkpoint, because
        // a member shrinks the file only at the end of a checkpoint.
        if unsaved == 0 && applier.is_too_long() {
            return Some(format!(
                "member {m} is idle, but has not shrunk its store file: {:?}",
                applier.store().sizes()
            ));
        }
        for (group, held) in live.versions() {
            let wanted = self.app.records_kept(group);
            if held != wanted {
                return Some(format!(
                    "member {m} group {group} stores {held} versions, but only {wanted} remain \
                     after compaction"
                ));
            }
        }
        None
    }
}
