//! The final checks of a run. All faults are healed, all members catch up, and all data is read.
//! Then every member loses power at once, and all data is read again.

use crate::broken;
use crate::faults::Fault;
use crate::kit::raft::{Checked, Violation};
use crate::plan::{MS, SECOND};
use crate::world::live_member::{Live, STORE};
use crate::world::{Application, Condition, Probe, Stage, World};
use quorate_engine::core::action::Action;
use quorate_engine::types::GroupId;

/// Disk time for one snapshot chunk, to read it on the sender and store it on the receiver.
const CHUNK_READ_US: u64 = 2 * MS;
/// Estimated size of a Raft log entry, excluding `Application::command_bytes`.
const ENTRY_BYTES: usize = 200;
/// Estimated duration of a small checkpoint, as a number of syncs.
const SYNCS_PER_CHECKPOINT: u64 = 6;
/// Estimated size of the B-tree nodes that one entry makes dirty: a path through each of several
/// trees.
const DIRTY_BYTES_PER_ENTRY: usize = 48 << 10;
/// The longest delay before a member retries a Raft snapshot that did not fit on its disk, once
/// space has been freed (docs/disk-full.md).
const SNAPSHOT_RETRY_US: u64 = 2 * SECOND;

impl<A: Application> World<A> {
    /// Returns the time within which a healthy cluster must serve again. It allows for elections, a
    /// client timing out on a dead member, and a small Raft snapshot, which may have to be retried.
    pub fn bound_us(&self) -> u64 {
        self.plan.election_us() * 10
            + self.plan.timeout_us * 2
            + 10 * SECOND
            + self.snapshot_retry_us()
    }

    /// Returns how much longer a member may wait before it retries a Raft snapshot that did not fit
    /// on its disk. Returns 0 if no member can still be waiting.
    pub fn snapshot_retry_us(&self) -> u64 {
        let last = self.slots.iter().filter_map(|slot| slot.snapshot_too_large_us).max();
        last.map_or(0, |at_us| (at_us + SNAPSHOT_RETRY_US).saturating_sub(self.now_us))
    }

    /// Returns the usual time limit for recovery (`bound_us`), plus the time needed to commit and
    /// apply the entries that are waiting in the Raft logs. That extra time can be long. After all
    /// members have been paused for hours, there can be tens of thousands of such entries. If the
    /// run allows only one small append in flight, each of them takes a round trip.
    pub fn bound_with_backlog_us(&self) -> u64 {
        let delay = self.plan.delay;
        let round_us = 2 * (delay.min_us + 2 * delay.mean_us + self.plan.sync_us);
        let at_once =
            1.max(self.plan.append_bytes / self.entry_bytes()) * self.plan.inflight_appends;
        let behind = |group: GroupId| {
            let lives = self.slots.iter().filter_map(|slot| slot.live.as_ref());
            let last = lives
                .filter_map(|live| live.raft_state(group))
                .map(|raft_state| raft_state.last)
                .max();
            last.map_or(0, |last| {
                last.0.saturating_sub(self.checkers.safety.committed_index(group).0)
            })
        };
        let backlog = self.groups().into_iter().map(behind).max().unwrap_or(0);
        self.bound_us() + backlog.div_ceil(at_once as u64) * round_us + self.apply_backlog_us()
    }

    /// Returns the time limit for a member to catch up, from the Raft log or from a snapshot.
    pub fn catch_up_us(&self) -> u64 {
        self.bound_with_backlog_us() + self.fetch_us()
    }

    /// Estimates the time that the slowest member needs to apply its backlog, including committed
    /// entries that it has yet to receive. If the run allows few unsaved entries or has a tiny
    /// cache, applying waits for one checkpoint after another.
    fn apply_backlog_us(&self) -> u64 {
        let unapplied = |live: &Live<A::Machine>| -> u64 {
            let in_group = |group| {
                let state = live.raft_state(group)?;
                // A follower that lacks more entries than the leader keeps gets a snapshot instead.
                let committed = self.checkers.safety.committed_index(group);
                let lacks = committed.0.saturating_sub(state.last.0);
                let lacks = lacks.min(self.plan.trim_keep_entries);
                Some(state.last.0.saturating_sub(state.applied.0) + lacks)
            };
            self.groups().into_iter().filter_map(in_group).sum()
        };
        let lives = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        let backlog = lives.map(unapplied).max().unwrap_or(0);
        let by_bytes = self.plan.wal_tail_bytes / self.entry_bytes() as u64;
        let by_cache = (self.plan.cache_bytes / DIRTY_BYTES_PER_ENTRY) as u64;
        let checkpoints = backlog / by_bytes.min(by_cache).clamp(1, self.plan.tail_entries);
        checkpoints * SYNCS_PER_CHECKPOINT * self.plan.sync_us
    }

    fn entry_bytes(&self) -> usize {
        self.app.command_bytes() + ENTRY_BYTES
    }

    /// Estimates the time to fetch a Raft snapshot chunk by chunk. With 512-byte chunks, this is
    /// most of the time that a new member needs.
    pub fn fetch_us(&self) -> u64 {
        let bytes = self.slots.iter().map(|slot| slot.disk.used_below(STORE).1).max().unwrap_or(0);
        let delay = self.plan.delay;
        let round_us = 2 * (delay.min_us + 2 * delay.mean_us) + CHUNK_READ_US;
        bytes.div_ceil(self.plan.snapshot_chunk_bytes as u64) * round_us
    }

    pub fn run_final_checks(&mut self) -> Checked {
        self.check_quorum_liveness()?;
        self.copy_disks_for_damage();
        self.heal_all()?;
        self.serve_again()?;
        self.calls.are_stopped = true;
        self.wait_for_placement()?;
        self.crash_replica_holder()?;
        self.check_repaired()?;
        self.settle()?;
        self.survives_full_disks()?;
        A::at(self, Stage::Settled)?;
        // Compare now, while the replicas are caught up. If more time passed, a timer
        // could put them behind the model again.
        self.compare_with_model()?;
        self.verify_stores()?;
        A::at(self, Stage::Compared)?;
        self.check_idle_cluster()?;
        self.crash_quiescent_leader()?;
        // Cut the power of all members.
        self.note(|| "all members lose power".to_owned());
        for m in 0..self.slots.len() {
            if self.slots[m].live.is_some() {
                self.report.faults.fired(Fault::Crash);
                self.report.faults.mattered(Fault::Crash);
                self.power_off(m);
                self.schedule_restart(m, self.now_us + 1);
            }
        }
        self.rot_while_off();
        self.upgrade_all();
        self.read_everything()?;
        self.finalize_upgrade()?;
        self.wait_for_placement()?;
        self.check_repaired()?;
        self.settle()?;
        self.compare_with_model()?;
        A::at(self, Stage::AfterPowerLoss)?;
        self.roll_back_with_unknown_tree()?;
        self.run_other_programs()?;
        self.damage_idle_member()?;
        if self.plan.on(Fault::OlderCopy) {
            self.start_on_older_copy()?;
        }
        A::at(self, Stage::End)
    }

    pub fn heal_all(&mut self) -> Checked {
        self.note(|| "all faults are healed".to_owned());
        self.chaos.details = self.plan.stream("crashes-finale");
        self.service.phase = None;
        self.net.set_fault_free(true);
        self.clear_member_faults();
        self.chaos.foreign.clear();
        self.undo_damage();
        for m in 0..self.slots.len() {
            if self.slots[m].condition == Condition::Down {
                // Restart now instead of waiting for a restart that is scheduled for later.
                self.slots[m].restart_at_us = self.now_us;
                self.restart(m)?;
            }
        }
        Ok(())
    }

    /// Returns whether, within `bound_us`, every group answers at least three calls that begin from
    /// now on.
    pub fn all_groups_answer(&mut self, bound_us: u64) -> Result<bool, Violation> {
        self.service.began_us = self.now_us;
        self.service.acks.clear();
        self.run_to(self.now_us + bound_us, |w| {
            w.groups().iter().all(|group| w.service.acks.get(group).is_some_and(|n| *n >= 3))
        })
    }

    /// Checks that every group answers new calls in time, now that all faults are healed.
    fn serve_again(&mut self) -> Checked {
        self.resume_keyspaces(self.catch_up_us())?;
        if !self.all_groups_answer(self.catch_up_us())? {
            return broken!(
                "no-service",
                format!(
                    "some group did not answer in time after all faults were healed; answered \
                     calls per group: {:?}",
                    self.service.acks
                ),
            );
        }
        self.check_accepts_writes(self.catch_up_us())
    }

    /// Checks that every group accepts a write from the first client. This catches a leader that
    /// answers only reads because a leadership transfer or configuration change never finishes.
    ///
    /// The client tries one member after another, and leaves its earlier calls open until the end.
    /// A write counts as accepted if it commits, even if the member answered it with a timeout.
    /// This is necessary because a long backlog of uncommitted entries makes every write time out
    /// before it commits.
    pub fn check_accepts_writes(&mut self, bound_us: u64) -> Checked {
        if self.may_refuse_writes() {
            return Ok(());
        }
        for group in self.groups() {
            let end = self.now_us + bound_us;
            self.service.began_us = self.now_us;
            self.service.wrote.clear();
            let mut asked = Vec::new();
            // The group may disappear meanwhile, if an earlier request to destroy it commits.
            while !self.service.wrote.contains(&group) && self.groups().contains(&group) {
                if self.now_us >= end {
                    let detail = format!("group {group} did not accept a write in time");
                    return broken!("no-service", detail);
                }
                let write = A::probe(self, group, Probe::Write("service"));
                let call = self.start_call_with_timeout(0, group, write, end - self.now_us);
                self.service.probes.insert((group, call), (false, false));
                asked.push(call);
                let wait = self.now_us + self.plan.timeout_us + SECOND;
                self.run_to(wait, |w| w.service.wrote.contains(&group))?;
                if self.clients[0].waits_for(call) {
                    self.switch_member(0);
                }
                self.run_until(self.now_us + self.plan.tick_us)?;
            }
            self.service.probes.clear();
            for call in asked {
                self.give_up(0, call)?;
            }
        }
        Ok(())
    }

    /// Stops, as an operator would, each removed member that knows none of the remaining members.
    /// Such a member has no peer from which to learn of its removal.
    fn stop_orphans(&mut self) {
        for m in 0..self.slots.len() {
            let (slot, members) = (&self.slots[m], &self.chaos.roster.root.members);
            let (Some(live), Some(&by)) = (&slot.live, members.keys().next()) else { continue };
            let knows_nobody = !live.root().members.keys().any(|node| members.contains_key(node));
            if knows_nobody && self.is_removed(m) {
                self.deliver_after(1, m, Action::RemovalReported { by, agreed: true });
            }
        }
    }

    /// Waits until every member has applied all committed entries and the wiped members have
    /// stopped.
    pub fn settle(&mut self) -> Checked {
        let end = self.now_us + self.catch_up_us();
        let converged = |w: &World<A>| {
            let groups = w.groups();
            let root = &w.chaos.roster.root;
            w.clients.iter().all(|c| c.open.is_empty())
                // No member is still being removed, and no other membership change is in progress.
                && root.departing.is_none()
                && w.is_membership_quiet()
                && groups.iter().all(|group| !w.checkers.safety.confs.newest(*group).is_joint())
                && w.slots.iter().enumerate().all(|(m, slot)| {
                    let Some(live) = &slot.live else {
                        return slot.is_gone();
                    };
                    // A removed member may still be running, but must have applied its own removal.
                    // It stops once its peers confirm the removal, or after a minute if too few
                    // peers are left to do so.
                    if !root.members.contains_key(&slot.node) {
                        return !slot.wiped && !live.root().members.contains_key(&slot.node);
                    }
                    let groups = w.groups_on(m);
                    !slot.wiped
                        && live.group_ids() == groups
                        && groups.iter().all(|&group| {
                            live.applied(group) == w.checkers.safety.committed_index(group)
                                && live.raft_state(group).is_some_and(|s| s.commit == s.last)
                        })
                })
        };
        let mut done = false;
        while !done && self.now_us < end {
            self.leave_joint();
            self.stop_orphans();
            let pause = end.min(self.now_us + self.plan.election_us() * 2);
            done = self.run_to(pause, converged)?;
        }
        if !done {
            let state: Vec<String> = (0..self.slots.len())
                .map(|m| {
                    let slot = &self.slots[m];
                    let groups: Vec<String> = self
                        .groups()
                        .into_iter()
                        .map(|group| match &slot.live {
                            Some(live) => format!(
                                "g{group} applied {} raft {:?}",
                                live.applied(group),
                                live.raft_state(group)
                            ),
                            None => "down".to_owned(),
                        })
                        .collect();
                    format!("{m} wiped {} {:?}: {}", slot.wiped, slot.condition, groups.join(", "))
                })
                .collect();
            let committed: Vec<u64> = self
                .groups()
                .into_iter()
                .map(|g| self.checkers.safety.committed_index(g).0)
                .collect();
            let open: Vec<_> = self.clients.iter().map(|c| &c.open).collect();
            return broken!(
                "not-converged",
                format!(
                    "the members did not converge; committed {committed:?}, open {open:?}, \
                     membership {:?}\n  {}",
                    self.chaos.roster.root,
                    state.join("\n  ")
                ),
            );
        }
        Ok(())
    }

    /// Compares every replica with the application's model. A removed member that is still running has only
    /// the data from before its removal.
    pub fn compare_with_model(&mut self) -> Checked {
        for m in 0..self.slots.len() {
            for group in self.groups_on(m) {
                if self.slots[m].live.is_some() && !self.is_removed(m) {
                    A::compare_replica(self, m, group)?;
                }
            }
        }
        Ok(())
    }

    pub fn verify_stores(&mut self) -> Checked {
        for m in (0..self.slots.len()).filter(|m| !self.may_stay_damaged(*m)) {
            let Some(live) = &self.slots[m].live else { continue };
            if let Err(error) = live.verify_store() {
                return broken!("store-structure", format!("member {m}: {error}"));
            }
        }
        Ok(())
    }

    /// Returns whether the group answers a linearizable read within `bound_us`. The first client
    /// tries one member after another.
    pub fn answers(&mut self, group: GroupId, bound_us: u64) -> Result<bool, Violation> {
        let end = self.now_us + bound_us;
        self.service.began_us = self.now_us;
        self.service.acks.clear();
        let has = move |w: &World<A>| w.service.acks.get(&group).is_some_and(|n| *n > 0);

        while !has(self) && self.groups().contains(&group) {
            if self.now_us >= end {
                return Ok(false);
            }
            let read = A::probe(self, group, Probe::Read);
            self.start_call(0, group, read);
            self.run_to(self.now_us + self.plan.timeout_us, has)?;
            self.run_until(self.now_us + self.plan.tick_us)?;
        }
        Ok(true)
    }

    /// Reads all data linearizably from every remaining member, to verify that no acknowledged
    /// write was lost.
    fn read_everything(&mut self) -> Checked {
        for m in 0..self.slots.len() {
            // Skip removed members. One that has just restarted may still be running, but rejects
            // clients.
            if self.slots[m].is_gone() || self.is_removed(m) {
                continue;
            }
            for group in self.groups() {
                let end = self.now_us + self.bound_us();
                self.service.began_us = self.now_us;
                self.service.acks.clear();
                while self.service.acks.get(&group).is_none_or(|n| *n == 0) {
                    if self.slots[m].is_gone() || !self.groups().contains(&group) {
                        break;
                    }
                    if self.now_us >= end {
                        return broken!(
                            "no-service",
                            format!(
                                "member {m} group {group} does not serve a read after power was \
                                 restored"
                            ),
                        );
                    }
                    self.clients[0].member = m;
                    let read = A::probe(self, group, Probe::ReadAll);
                    self.start_call(0, group, read);
                    let wait = self.now_us + self.plan.timeout_us + SECOND;
                    self.run_to(wait, |w| w.clients[0].open.is_empty())?;
                    self.run_until(self.now_us + self.plan.tick_us)?;
                }
            }
        }
        Ok(())
    }
}
