//! The clock of a simulated process, with its offset, drift and wall-clock jumps.

use super::run_state::Recorder;
use super::timer_wheel::Wheel;
use crate::plan::Plan;
use quorate_dst::faults::Fault;
use quorate_dst::kit::seed;
use quorate_engine::io::{BoxFuture, Clock, Mono};
use std::sync::Arc;

const NANOS: u64 = 1_000_000_000;
/// Interval in nanoseconds between the jumps of a jumping wall clock.
const WALL_JUMP_INTERVAL: u64 = NANOS / 2;
const WALL_MS_MAX: u64 = 5 * 3_600 * 1_000;

/// Returns what a wall clock that does not jump shows `now_us` after the start of the simulation.
pub fn true_wall_ms(now_us: u64) -> u64 {
    1_700_000_000_000 - WALL_MS_MAX + now_us / 1_000
}

/// The clock of one process. It may start at an arbitrary value and drift from true time.
pub struct SimClock {
    wheel: Arc<Wheel>,
    started_at: u64,
    /// The clock's reading at process start, in nanoseconds.
    offset: u64,
    drift_ppm: i64,
    /// Random seed for the wall clock's jumps, or `None` if it does not jump.
    jumps: Option<u64>,
}

impl SimClock {
    /// Creates a process's clock. `number` identifies the process, and selects the clock's random
    /// offset and drift.
    pub fn new(wheel: Arc<Wheel>, recorder: &Recorder, plan: &Plan, number: u64) -> SimClock {
        let mut rng = plan.stream(&format!("clock-{number}"));
        let offset = rng.below(10 * 24 * 3_600 * NANOS);
        let bound = plan.drift_ppm();
        let drift = rng.between(0, 2 * bound);
        let key = rng.next_u64();
        let on = |fault| {
            if plan.on(fault) {
                recorder.fired(fault);
                recorder.mattered(fault);
            }
            plan.on(fault)
        };
        let started_at = wheel.now();
        SimClock {
            wheel,
            started_at,
            offset: if on(Fault::ClockOffset) { offset } else { 0 },
            drift_ppm: if on(Fault::ClockDrift) { bound as i64 - drift as i64 } else { 0 },
            jumps: on(Fault::WallJump).then_some(key),
        }
    }

    /// Returns the clock's reading `since` true nanoseconds after the process started.
    fn reading_at(&self, since: u64) -> u64 {
        let drift = i128::from(since) * i128::from(self.drift_ppm) / 1_000_000;
        self.offset + since.saturating_add_signed(drift as i64)
    }
}

impl Clock for SimClock {
    fn now(&self) -> Mono {
        Mono(self.reading_at(self.wheel.now() - self.started_at))
    }
    /// Returns the wall-clock time, which may jump by hours in either direction. No guarantee may
    /// depend on it.
    fn wall_ms(&self) -> u64 {
        let now = self.wheel.now();
        let jump =
            self.jumps.map_or(0, |key| seed::at(key, now / WALL_JUMP_INTERVAL) % (2 * WALL_MS_MAX));
        true_wall_ms(now / 1_000) + jump
    }
    fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        let shown = at.0.saturating_sub(self.offset);
        // Convert the deadline from this clock's rate to true time, rounding up.
        let rate = (1_000_000 + self.drift_ppm) as u128;
        let since = (u128::from(shown) * 1_000_000).div_ceil(rate) + 1_000_000;
        let since = if self.drift_ppm == 0 { shown } else { since.min(u64::MAX.into()) as u64 };
        Box::pin(self.wheel.sleep_until(since.saturating_add(self.started_at)))
    }
}
