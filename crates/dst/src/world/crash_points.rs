//! Crashes a member in the middle of a unit of work (a *step*), between two of its effects, such as
//! a disk write and a send. `faults::crash_points` explains steps and effects.

use super::World;
use crate::faults::Fault;
use crate::faults::crash_points::Moment;
use crate::plan::SECOND;
use crate::world::Application;
use quorate_storage::io::mem_disk::CrashPlan;

impl<A: Application> World<A> {
    /// Records that member `m` begins a step (one unit of work). If this run is to crash at a disk
    /// operation of that step, arms the power failure.
    pub fn step(&mut self, m: usize, kind: Moment) {
        let event = self.report.trace.events();
        if let Some(point) = self.decisions.point
            && (point.place.event, point.place.member) == (event, m)
            && point.place.pair.1.is_disk()
            && self.slots[m].armed_disk_fault.is_none()
        {
            self.slots[m].armed_disk_fault = Some(Fault::CrashInWrite);
            self.slots[m].disk.set_crash_after(point.place.nth + 1);
        }
        let disk = &self.slots[m].disk;
        self.report.effects.begin(m, disk, event, kind);
    }

    /// Records an effect that member `m` is about to perform, and crashes the member if a crash is
    /// due. Returns true after a crash, in which case the caller must abandon the step.
    #[must_use]
    pub fn crashes_before(&mut self, m: usize, kind: Moment) -> bool {
        let disk = &self.slots[m].disk;
        let Some((pair, nth)) = self.report.effects.before(m, disk, kind) else { return false };
        if self.slots[m].live.is_none() {
            return false;
        }
        let here = self.decisions.point.is_some_and(|p| {
            let place = p.place;
            (place.event, place.member, place.nth) == (self.report.trace.events(), m, nth)
                && !place.pair.1.is_disk()
        });
        let left = &mut self.slots[m].crash_in_effects;
        let by_act = *left == 1;
        *left = left.saturating_sub(1);
        let rare = self.slots[m].crash_at_pair.as_mut().is_some_and(|(rare, left)| {
            *left -= u64::from(*rare == pair);
            *left == 0
        });
        if here || by_act || rare {
            self.report.effects.crashed(pair);
            self.note(|| format!("{m} crashes between {} and {}", pair.0, pair.1));
            if here {
                self.crash_at_point(m);
            } else {
                let fault = if rare { Fault::CrashRare } else { Fault::CrashBetween };
                self.report.faults.mattered(fault);
                self.crash_disk(m);
            }
            let at = self.slots[m].restart_at_us.max(self.now_us + self.plan.tick_us);
            self.stop_process(m);
            self.schedule_restart(m, at);
            return true;
        }
        false
    }

    /// Records that member `m` has finished a step (one unit of work). Returns true if the member
    /// crashes at that point.
    #[must_use]
    pub fn crashes_at_end(&mut self, m: usize) -> bool {
        self.crashes_before(m, Moment::End)
    }

    /// Returns whether the member's disk has just lost power at the crash point that was requested
    /// for this run (`Point`).
    pub(super) fn is_cut_at_point(&self, m: usize) -> bool {
        let slot = &self.slots[m];
        self.decisions.point.is_some_and(|p| {
            p.place.member == m && p.place.event == self.report.trace.events() && slot.disk.is_off()
        })
    }

    /// May schedule a power failure during the creation of the data directory, in seeds with the
    /// `crash-in-write` fault. Randomly timed crashes would rarely hit that moment, because each
    /// member creates its directory only once, in about thirty disk operations.
    pub fn maybe_crash_at_creation(&mut self, m: usize) {
        let mut rng = self.plan.stream(&format!("birth-{m}"));
        if self.plan.on(Fault::CrashInWrite) && rng.chance(1, 2) {
            self.report.faults.fired(Fault::CrashInWrite);
            self.slots[m].armed_disk_fault = Some(Fault::CrashInWrite);
            self.slots[m].disk.set_crash_after(1 + rng.below(40));
        }
    }

    /// Call this after a power failure has interrupted a member's start. It may arm a second power
    /// failure for the next start, which has to clean up after the first.
    pub(super) fn maybe_crash_next_start(&mut self, m: usize) {
        let in_fault_phase =
            self.service.phase.is_none() && self.now_us < self.plan.faults_end_us();
        if in_fault_phase && self.chaos.details.chance(1, 2) {
            self.report.faults.fired(Fault::CrashInWrite);
            self.slots[m].armed_disk_fault = Some(Fault::CrashInWrite);
            let after = 1 + self.chaos.details.below(30);
            self.slots[m].disk.set_crash_after(after);
        }
    }

    /// Returns a bit mask of the currently active faults. It is part of the abstract state that
    /// `coverage` collects.
    pub(super) fn fault_bits(&self) -> u64 {
        let phase = self.service.phase.map_or(0, |p| 1 + p as u64);
        let paused = self.slots.iter().filter(|s| s.paused_until_us > self.now_us).count().min(1);
        self.net.fault_bits(self.slots.len()) | phase << 4 | (paused as u64) << 8
    }

    /// Cuts the power to the disk of member `m`, at the crash point that was requested for this
    /// run. `Point::mode` selects which unsynced writes survive.
    ///
    /// Fault injection then ends within a second. More faults are unnecessary, because the restart
    /// and the final checks will reveal any harm from this crash.
    pub fn crash_at_point(&mut self, m: usize) {
        let Some(point) = self.decisions.point.take() else { return };
        self.time_single_event();
        self.slots[m].armed_disk_fault = None;
        self.slots[m].disk.clear_faults();
        self.slots[m].disk.crash_with(CrashPlan { mode: point.mode, torn: true });
        self.chaos.ends_us = self.chaos.ends_us.min(self.now_us + SECOND);
    }
}
