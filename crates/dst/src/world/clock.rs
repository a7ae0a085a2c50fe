//! Each member's monotonic clock, and paused processes.
//!
//! A member's core sees only that member's clock, never the simulator's true time. The clock starts
//! at any value, drifts by up to `Plan::drift_ppm`, and may stop while the machine is suspended. It
//! never goes backward or jumps. Wall-clock jumps are not simulated here, because only the API
//! layer and above use a wall clock.

use super::World;
use super::event::Event;
use super::live_member::Work;
use crate::faults::Fault;
use crate::plan::{MS, Plan, SECOND};
use crate::world::Application;
use quorate_engine::core::action::Action;
use quorate_engine::types::health::{DELAY_MS_MIN, Resource};
use std::fmt::Debug;

#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// The clock's reading when the process starts.
    offset_us: u64,
    /// How much faster than true time the clock runs, in parts per million.
    drift_ppm: i64,
}

impl Clock {
    pub fn new(plan: &Plan, member: usize) -> Clock {
        let mut rng = plan.stream(&format!("clock-{member}"));
        let offset_us = rng.below(10 * 24 * 3_600 * SECOND);
        let bound = plan.drift_ppm();
        // Favor the extremes of the range, where invariants are most likely to break.
        let drift = match rng.below(4) {
            0 => bound,
            1 => 0,
            _ => rng.between(0, 2 * bound),
        };
        Clock {
            offset_us: if plan.on(Fault::ClockOffset) { offset_us } else { 0 },
            drift_ppm: bound as i64 - drift as i64,
        }
    }

    /// Returns the clock's reading `since_us` after the process started.
    pub fn reading_us(&self, since_us: u64) -> u64 {
        let drift = since_us as i64 * self.drift_ppm / 1_000_000;
        self.offset_us + since_us.saturating_add_signed(drift)
    }

    /// Converts a duration on this clock to true time.
    pub fn true_us(&self, us: u64) -> u64 {
        us * 1_000_000 / (1_000_000 + self.drift_ppm) as u64
    }

    /// Describes the clock's offset and drift, for the event log.
    pub fn describe(&self) -> String {
        format!("clock offset {} s, drift {:+} ppm", self.offset_us / SECOND, self.drift_ppm)
    }

    pub fn drifts(&self) -> bool {
        self.drift_ppm != 0
    }
}

impl<A: Application> World<A> {
    /// Tells the core that its member has waited since `since_us`, as the runtime does. The core acts on
    /// that at its next tick.
    pub(super) fn report_delay(&mut self, m: usize, by: Resource, since_us: u64) {
        let ms = self.now_us.saturating_sub(since_us) / MS;
        if ms >= DELAY_MS_MIN {
            let now_ms = self.slots[m].now_ms(self.now_us);
            self.live(m).handle(now_ms, Action::Delayed { by, ms });
        }
    }

    /// Reports how late a tick is, and a step of the store that has lasted for a whole tick.
    pub(super) fn report_delays_of_tick(&mut self, m: usize, every_us: u64) {
        let now_us = self.now_us;
        if let Some(due_us) = self.live(m).tick_due_us.replace(now_us + every_us) {
            self.report_delay(m, Resource::Cpu, due_us);

            // The runtime also wakes once between two ticks.
            let fifths = 1 + due_us / every_us % 4;
            let late_us = self.cpu_wait_us(m, due_us.saturating_sub(every_us * fifths / 5));
            self.report_delay(m, Resource::Cpu, now_us.saturating_sub(late_us));
        }

        let began_us = self.live(m).store_step_began_us;
        let running_us = began_us.map(|it| now_us.saturating_sub(it)).filter(|us| *us >= every_us);
        let delayed = Action::Delayed { by: Resource::Store, ms: running_us.unwrap_or(0) / MS };
        let now_ms = self.slots[m].now_ms(now_us);
        self.live(m).handle(now_ms, delayed);
    }

    /// Resumes a paused member, and delivers the events that were deferred during the pause.
    pub fn wake(&mut self, m: usize) {
        let slot = &mut self.slots[m];
        if slot.held_by(self.now_us, false).is_some() {
            return;
        }
        slot.clock_stopped_total_us += slot.clock_stopped_for_us(self.now_us);
        slot.clock_stopped_at_us = None;
        let core_waits = slot.held_by(self.now_us, true).is_some();
        // Those that need the core keep waiting while it is stalled.
        let parked = std::mem::take(&mut slot.parked);
        let (waits, mut goes): (Vec<_>, Vec<_>) =
            parked.into_iter().partition(|event| core_waits && event.needs_core());
        slot.parked = waits;

        // The core takes all its input before it ends an iteration.
        goes.sort_by_key(|event| matches!(event, Event::Work { work: Work::Turn, .. }));
        for event in goes {
            self.before_others(event);
        }
    }

    /// Defers the event if member `m` is paused or stalled, and returns it otherwise.
    pub fn park(&mut self, m: usize, event: Event<A>) -> Option<Event<A>> {
        self.starve(m);
        let slot = &mut self.slots[m];
        let fault = slot.held_by(self.now_us, event.needs_core());
        let is_held = fault.is_some();

        // An input that arrives at the very end of a pause must not overtake the deferred ones.
        let is_input = event.needs_core() && !matches!(event, Event::Work { .. });
        let would_overtake = is_input && !slot.parked.is_empty();
        if !is_held && !would_overtake {
            return Some(event);
        }

        fault.inspect(|why| self.report.faults.mattered(*why));
        slot.parked.push(event);
        if !is_held {
            self.after(0, Event::Wake { m });
        }
        None
    }
}

/// Returns the fault under which this run counts clock drift: `ClockDriftWide` if the run enables
/// it, and otherwise `ClockDrift`.
pub fn drift_fault(plan: &Plan) -> Fault {
    if plan.on(Fault::ClockDriftWide) { Fault::ClockDriftWide } else { Fault::ClockDrift }
}
