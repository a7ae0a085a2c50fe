//! Timing faults: paused processes, cores that miss their ticks, and WAL syncs that take up to a
//! minute.
//!
//! A member that resumes must not serve stale data or act as leader, which `linearizable-read`,
//! `election-safety` and other invariants check. While one leader's WAL stalls, the other members
//! must serve every group.

use super::Phase;
use crate::checkers::monitors::fetches;
use crate::faults::{Act, Fault};
use crate::kit::net::SILENCE_US;
use crate::kit::seed;
use crate::nemesis::log_uniform;
use crate::plan::{MS, SECOND};
use crate::world::{Application, Event, World};
use quorate_engine::types::{ClusterCommand, GroupId};
use quorate_raft::types::prng::Prng;

impl<A: Application> World<A> {
    pub(super) fn pause(&mut self, member: usize, for_us: u64, fault: Fault) {
        if self.slots[member].live.is_none() {
            return;
        }
        self.report.faults.fired(fault);
        self.pause_process(member, for_us, fault);
        if for_us > SILENCE_US {
            self.stop_reading(member, for_us, fault);
        }
    }

    fn pause_process(&mut self, member: usize, for_us: u64, fault: Fault) {
        let until_us = self.now_us + for_us;
        if self.plan.on(Fault::ClockStop) {
            self.report.faults.fired(Fault::ClockStop);
            self.report.faults.mattered(Fault::ClockStop);
            self.slots[member].stop_clock(self.now_us);
        }
        self.slots[member].paused_until_us = until_us;
        self.slots[member].paused_by = fault;
        self.at(until_us, Event::Wake { m: member });
    }

    /// Pauses every process at once, as when their common host is frozen. The members notice only
    /// that time has jumped forward.
    pub(super) fn freeze_all(&mut self, for_us: u64) {
        self.report.faults.fired(Fault::FreezeAll);
        // Once the run's freezes add up to an hour, limit each further one to a second. More would
        // reveal nothing new, and would slow the run down.
        let for_us =
            if self.chaos.frozen_in_all_us < 3_600 * SECOND { for_us } else { for_us.min(SECOND) };
        self.chaos.frozen_in_all_us += for_us;
        for member in self.up() {
            self.pause_process(member, for_us, Fault::FreezeAll);
        }
        // This freeze replaces the rest of an earlier one. Counting both would prolong the faults,
        // which then cause further freezes.
        let replaced_us = self.chaos.frozen_until_us.saturating_sub(self.now_us);
        self.chaos.frozen_until_us = self.now_us + for_us;
        self.chaos.frozen_us = (self.chaos.frozen_us + for_us).saturating_sub(replaced_us);
    }

    pub(super) fn starve_ticks(&mut self, member: usize, for_us: u64) {
        self.report.faults.fired(Fault::TickStarvation);
        self.slots[member].starved_until_us = self.now_us + for_us;
    }

    /// Stalls the WAL of one leader. Its core waits for the sync, so it neither ticks nor responds,
    /// and the other members must take over.
    pub(super) fn leader_stall(&mut self, for_us: u64) {
        let group = self.random_group();
        let Some(leader) = self.leader_of(group) else { return };
        let gone = self.lost_voters();
        let mut away = gone.clone();
        away.insert(self.slots[leader].node);
        if !self.has_quorum_without(&away) {
            return;
        }
        self.report.faults.fired(Fault::LeaderStall);
        self.begin_phase(Phase::Edge, &gone, 0);
        self.slots[leader].stall_us = Some(for_us);
    }

    /// Occasionally stalls the WAL sync that is about to start, while the member keeps receiving,
    /// sending and writing its store. A sync that records a new term (`enters_term`) is more likely
    /// to be stalled, because such syncs are rare and much depends on them.
    pub fn stall_log(&mut self, m: usize, enters_term: bool) {
        let one_in = [20, 200, 1_000][self.plan.stream("log-stalls").below(3) as usize];
        if let Some(for_us) =
            self.draw_stall(m, Fault::LogStall, if enters_term { 5 } else { one_in })
        {
            self.note(|| {
                format!("{m}: a WAL sync takes {for_us} us, while its core keeps running")
            });
            self.slots[m].log_stalled_until_us = self.now_us + for_us;
        }
    }

    /// Occasionally stalls the next apply job, as a page read from a slow disk would. The member
    /// keeps receiving, acknowledging and leading while its state does not advance.
    pub fn stall_apply(&mut self, m: usize) {
        let one_in = [50, 500, 3_000][self.plan.stream("apply-stalls").below(3) as usize];
        if let Some(for_us) = self.draw_stall(m, Fault::ApplyStall, one_in) {
            self.note(|| {
                format!(
                    "{m}: the apply worker stalls for {for_us} us, while its core keeps running"
                )
            });
            self.slots[m].apply_stalled_until_us = self.now_us + for_us;
        }
    }

    /// Sometimes destroys `group` while member `m` finishes its snapshot, and stalls that job or
    /// the next checkpoint. The snapshot then reaches the applier or the disk too late.
    pub fn destroy_before_install(&mut self, m: usize, group: GroupId) {
        let fault = Fault::GroupDestroy;
        if self.plan.draws(fault)
            && self.groups()[1..].contains(&group)
            && let Some(for_us) = self.draw_stall(m, fault, 3)
        {
            self.note(|| format!("{m}: finishing the snapshot of group {group} takes {for_us} us"));
            let slot = &mut self.slots[m];
            *match for_us.is_multiple_of(2) {
                true => &mut slot.install_stalled_until_us,
                false => &mut slot.checkpoint_stalled_until_us,
            } = self.now_us + for_us;
            self.propose_root_after(
                1,
                fault,
                ClusterCommand::DestroyGroup { group, only_in: None },
            );
        }
    }

    /// Sometimes freezes the cluster for longer than member `m` waits for a chunk of its snapshot.
    pub fn freeze_during_fetch(&mut self, m: usize) {
        if self.plan.draws(Fault::FreezeAll)
            && let Some(more_us) = self.draw_stall(m, Fault::FreezeAll, 3)
        {
            let act = Act::FreezeAll { for_us: fetches::IDLE_MS * MS + more_us };
            self.after(1, Event::Act { act });
        }
    }

    /// Draws whether the job that starts now stalls, and for how many microseconds.
    fn draw_stall(&mut self, m: usize, fault: Fault, one_in: u64) -> Option<u64> {
        if !self.plan.on(fault) || !self.chaos.is_on || self.service.phase.is_some() {
            return None;
        }
        let key = self.plan.name.key(fault.name());
        let mut rng = Prng::new(seed::at(key, self.now_us << 4 | m as u64));
        if !rng.chance(1, one_in) {
            return None;
        }
        self.report.faults.fired(fault);
        Some(log_uniform(rng.next_u64(), 50 * MS, 10 * SECOND))
    }

    /// Stalls the WAL sync that is about to start for `for_us`, blocking the core.
    pub fn stall(&mut self, m: usize, for_us: u64) {
        self.note(|| format!("{m}: a WAL sync takes {for_us} us"));
        self.slots[m].stalled_until_us = self.now_us + for_us;
        self.after(for_us, Event::Wake { m });
    }
}
