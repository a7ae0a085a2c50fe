//! Paces the scrubber, which reads the whole store and then the whole WAL to find damage early.
//! The workers do the reading, at most one step per tick.

use super::Core;
use crate::StateMachine;
use crate::repair::{RepairEvent, ScrubConfig, ScrubStatus, StoreRepairJob, WalRepairJob};

/// Maximum time from a member's start to its first pass.
const FIRST_PASS_MS: u64 = 600_000;
/// Maximum bytes of one step in the store. A checkpoint waits for the step.
const STORE_STEP_BYTES_MAX: u64 = 64 << 20;
/// Maximum bytes of one step in the WAL. The next batch of writes waits for the step.
const WAL_STEP_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Scrubber {
    config: ScrubConfig,
    status: ScrubStatus,
    /// When the next pass is due. It is set at the first tick.
    due_ms: Option<u64>,
    /// The highest number in a `RepairAction::StartScrub`.
    requested: u64,
    pass: Option<Pass>,
    /// Whether a worker has a step to run.
    is_waiting: bool,
}

#[derive(Debug)]
struct Pass {
    /// The value of `Scrubber::requested` when the pass began.
    request: u64,
    is_in_wal: bool,
    is_first_step: bool,
    /// When the next step may run. Steps can overshoot, and this keeps the average rate.
    step_at_ms: u64,
}

impl Scrubber {
    pub fn status(&self) -> ScrubStatus {
        ScrubStatus { is_running: self.pass.is_some(), ..self.status }
    }
}

impl<M: StateMachine> Core<M> {
    /// Sets how often and how fast the scrubber runs.
    pub fn configure_scrub(&mut self, config: ScrubConfig) {
        (self.repair.scrubber.config, self.repair.scrubber.due_ms) = (config, None);
    }

    pub(super) fn start_scrub(&mut self, request: u64) {
        self.repair.scrubber.requested = self.repair.scrubber.requested.max(request);
    }

    pub(super) fn tick_scrub(&mut self) {
        let (now, is_leaving) = (self.now_ms, self.is_leaving());
        let scrubber = &mut self.repair.scrubber;
        if scrubber.is_waiting || is_leaving {
            return;
        }
        let ScrubConfig { interval_ms, bytes_per_second } = scrubber.config;
        let due_ms = *scrubber.due_ms.get_or_insert(now + interval_ms.min(FIRST_PASS_MS));
        let is_due = scrubber.pass.is_none() && interval_ms > 0 && now >= due_ms;
        // A request restarts a running pass, which may already be past the damage in question.
        let served = scrubber.pass.as_ref().map_or(scrubber.status.request_done, |it| it.request);
        if is_due || scrubber.requested > served {
            let request = scrubber.requested;
            scrubber.pass =
                Some(Pass { request, is_in_wal: false, is_first_step: true, step_at_ms: now });
            scrubber.due_ms = Some(now.saturating_add(interval_ms));
            (scrubber.status.pass_bytes, scrubber.status.store_bytes) =
                (0, self.pressure.in_use_bytes);
        }
        let Some(pass) = scrubber.pass.as_mut().filter(|pass| now >= pass.step_at_ms) else {
            return;
        };
        pass.step_at_ms = now;
        scrubber.is_waiting = true;
        let is_first = std::mem::take(&mut pass.is_first_step);
        let bytes = bytes_per_second.saturating_mul(self.config.tick_ms) / 1000;
        if pass.is_in_wal {
            self.on_wal_worker(WalRepairJob::Scrub {
                is_first,
                bytes: bytes.min(WAL_STEP_BYTES_MAX),
            });
        } else {
            self.on_store_worker(StoreRepairJob::Scrub {
                is_first,
                bytes: bytes.min(STORE_STEP_BYTES_MAX),
            });
        }
    }

    pub(super) fn scrubbed(&mut self, bytes: u64, is_done: bool) {
        let Scrubber { config, status, pass, is_waiting, .. } = &mut self.repair.scrubber;
        *is_waiting = false;
        let Some(running) = pass else { return };
        status.pass_bytes += bytes;
        status.total_bytes += bytes;
        // Round down to ticks, or a step that is slightly over its budget would skip a whole tick.
        let pause_ms = bytes.saturating_mul(1000) / config.bytes_per_second.max(1);
        running.step_at_ms += pause_ms - pause_ms % self.config.tick_ms;
        if is_done && !running.is_in_wal {
            (running.is_in_wal, running.is_first_step) = (true, true);
        } else if is_done {
            (status.request_done, status.completed_ms) = (running.request, Some(self.now_ms));
            status.passes += 1;
            *pass = None;
            let bytes = status.pass_bytes;
            self.report_repair(RepairEvent::Scrubbed(bytes));
        }
    }
}
