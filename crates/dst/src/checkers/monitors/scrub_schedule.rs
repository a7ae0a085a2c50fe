//! Checks that the scrubber runs when, and as fast as, docs/recovery/damage.md says, and that a
//! request counts as done only after a whole pass that began after it.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::repair::{ScrubConfig, ScrubStatus};

const FIRST_PASS_MS: u64 = 10 * 60 * 1_000;

/// Where a step of the scrubber reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Store { is_first: bool },
    Wal { is_first: bool },
}

#[derive(Debug, Default)]
pub struct ScrubSchedule {
    config: ScrubConfig,
    due_ms: Option<u64>,
    requested: u64,
    /// The time and request number of the pass that must begin in this iteration.
    begins: Option<(u64, u64)>,
    /// The request that the latest pass serves.
    served: u64,
    /// The next step of the running pass, and the earliest time for it at the configured rate.
    next: Option<Step>,
    next_ms: u64,
    is_reading: bool,
    passes: u64,
    request_done: u64,
}

impl ScrubSchedule {
    pub fn on_configured(&mut self, config: ScrubConfig) {
        (self.config, self.due_ms) = (config, None);
    }

    pub fn on_request(&mut self, request: u64) {
        self.requested = self.requested.max(request);
    }

    pub fn on_tick(&mut self, now_ms: u64, config: ScrubConfig) {
        if config != self.config {
            self.on_configured(config);
        }
        if self.is_reading || self.begins.is_some() {
            return;
        }
        let due_ms = *self.due_ms.get_or_insert(now_ms + config.interval_ms.min(FIRST_PASS_MS));
        let is_due = self.next.is_none() && config.interval_ms > 0 && now_ms >= due_ms;
        if is_due || self.requested > self.served {
            self.begins = Some((now_ms, self.requested));
        }
    }

    /// Checks a step that the core has ordered at some time from `began_ms` to `now_ms`.
    pub fn on_step(&mut self, m: usize, step: Step, (began_ms, now_ms): (u64, u64)) -> Checked {
        match self.begins.take() {
            Some((at_ms, request)) if step == (Step::Store { is_first: true }) => {
                self.served = request;
                self.due_ms = self.due_ms.map(|_| at_ms.saturating_add(self.config.interval_ms));
            }
            _ => ensure!(
                self.next == Some(step) && !self.is_reading && now_ms >= self.next_ms,
                "scrub-schedule",
                "member {m} scrubs {step:?} at {now_ms} ms, against {self:?}"
            ),
        }
        (self.next, self.next_ms, self.is_reading) = (Some(step), began_ms, true);
        Ok(())
    }

    pub fn on_read(&mut self, bytes: u64, is_done: bool, tick_ms: u64) {
        self.is_reading = false;
        self.next_ms +=
            (bytes * 1_000 / self.config.bytes_per_second.max(1)).saturating_sub(tick_ms);
        self.next = match (self.next, is_done) {
            (Some(Step::Store { .. }), false) => Some(Step::Store { is_first: false }),
            (Some(Step::Store { .. }), true) => Some(Step::Wal { is_first: true }),
            (_, false) => Some(Step::Wal { is_first: false }),
            (_, true) => {
                (self.passes, self.request_done) = (self.passes + 1, self.served);
                None
            }
        };
    }

    pub fn check_status(&self, m: usize, status: &ScrubStatus) -> Checked {
        ensure!(
            status.passes <= self.passes && status.request_done <= self.request_done,
            "scrub-schedule",
            "member {m} reports {status:?}, but has done only {self:?}"
        );
        Ok(())
    }

    pub fn end_iteration(&self, m: usize) -> Checked {
        ensure!(
            self.begins.is_none(),
            "scrub-schedule",
            "member {m} does not begin a pass that is due: {self:?}"
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    let at = |now_ms| {
        let mut schedule = ScrubSchedule::default();
        schedule.on_tick(0, ScrubConfig::default());
        schedule.on_tick(now_ms, ScrubConfig::default());
        schedule
    };
    let (first, now) = (Step::Store { is_first: true }, (FIRST_PASS_MS, FIRST_PASS_MS));
    control("scrub-schedule", |corrupt| at(FIRST_PASS_MS - u64::from(!corrupt)).end_iteration(0));
    control("scrub-schedule", |corrupt| {
        at(FIRST_PASS_MS - u64::from(corrupt)).on_step(0, first, now)
    });
    control("scrub-schedule", |corrupt| {
        let mut schedule = at(FIRST_PASS_MS);
        schedule.on_step(0, first, now)?;
        schedule.on_read(4096, true, 100);
        schedule.on_step(0, Step::Wal { is_first: !corrupt }, now)
    });
}
