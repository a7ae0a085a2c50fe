//! Paces the scrubber, which reads the whole store and then the whole WAL to find damage early.
//! The workers do the reading, at most one step per tick. They also check every second that
//! their files have not been deleted.

use super::Core;
use crate::StateMachine;
use crate::repair::{
    REMINDER_MS, RepairEvent, ScrubConfig, ScrubStatus, StoreRepairJob, WalRepairJob,
};
use quorate_raft::probes::probe;
use quorate_storage::io::DeletedFile;

/// Maximum time from a member's start until the scrubber's first pass over the store and the WAL. A
/// pass has no deadline.
const FIRST_PASS_MS: u64 = 600_000;
/// Maximum bytes of the store that the scrubber reads in one step. The limit exists because a
/// checkpoint has to wait for the running step.
const STORE_STEP_BYTES_MAX: u64 = 64 << 20;
/// Maximum bytes of the WAL that the scrubber reads in one step. The limit exists because the next
/// WAL write has to wait for the running step.
const WAL_STEP_BYTES_MAX: u64 = 4 << 20;
/// Interval between two checks that the store file and the WAL segments still exist. A check has no
/// deadline.
const CHECK_FILES_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Scrubber {
    config: ScrubConfig,
    status: ScrubStatus,
    /// When the next pass is due. It is set at the first tick.
    due_ms: Option<u64>,
    /// The highest request number received in a `RepairAction::StartScrub`.
    requested: u64,
    pass: Option<Pass>,
    /// Whether the scrubber is waiting for a worker to finish reading a step.
    is_waiting: bool,
    files_checked_ms: u64,
    /// When a file that cannot be restored may be reported again.
    remind_at_ms: u64,
}

#[derive(Debug)]
struct Pass {
    /// The value of `Scrubber::requested` when the pass began.
    request: u64,
    is_in_wal: bool,
    is_first_step: bool,
    /// When the scrubber's next step may run. A step can read more than it was asked to, and a
    /// later start then keeps the average rate at the configured limit.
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
        self.repair.scrubber.config = config;
        self.repair.scrubber.due_ms = None;
    }

    /// Returns the scrubber's settings, or `None` if it has ended because the member is stopping.
    #[doc(hidden)]
    pub fn scrub_config(&self) -> Option<ScrubConfig> {
        (!self.is_leaving()).then_some(self.repair.scrubber.config)
    }

    pub(super) fn start_scrub(&mut self, request: u64) {
        self.repair.scrubber.requested = self.repair.scrubber.requested.max(request);
    }

    pub(super) fn check_files(&mut self) {
        self.repair.scrubber.files_checked_ms = self.now_ms;
        self.on_wal_worker(WalRepairJob::CheckFiles);
        self.on_store_worker(StoreRepairJob::CheckFile);
    }

    pub(super) fn files_deleted(&mut self, files: Vec<DeletedFile>) {
        for DeletedFile { path, is_restored, .. } in files {
            if is_restored {
                probe("repair/deleted-file-restored");
                self.repair.totals.structures_rebuilt += 1;
                self.report_repair(RepairEvent::FileRestored(path));
            } else if self.now_ms >= self.repair.scrubber.remind_at_ms {
                probe("repair/deleted-file-lacks-space");
                self.repair.scrubber.remind_at_ms = self.now_ms + REMINDER_MS;
                self.report_repair(RepairEvent::FileDeleted(path));
            }
        }
    }

    pub(super) fn tick_scrub(&mut self) {
        if self.now_ms >= self.repair.scrubber.files_checked_ms + CHECK_FILES_MS {
            self.check_files();
        }
        let (now, is_leaving) = (self.now_ms, self.is_leaving());
        let scrubber = &mut self.repair.scrubber;
        if scrubber.is_waiting || is_leaving {
            return;
        }
        let ScrubConfig { interval_ms, bytes_per_second } = scrubber.config;
        let due_ms = *scrubber.due_ms.get_or_insert(now + interval_ms.min(FIRST_PASS_MS));
        let is_due = scrubber.pass.is_none() && interval_ms > 0 && now >= due_ms;
        // A `StartScrub` request restarts a running pass, because that pass may already have gone
        // past the data that the requester wants checked.
        let served =
            scrubber.pass.as_ref().map_or(scrubber.status.request_done, |pass| pass.request);
        if is_due || scrubber.requested > served {
            probe("scrub/pass-begun");
            if scrubber.pass.is_some() {
                probe("scrub/pass-restarted");
            }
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
        // Round the pause down to whole ticks. Otherwise a step that read slightly more than one
        // tick's worth of bytes would delay the next step by a whole extra tick.
        let pause_ms = bytes.saturating_mul(1000) / config.bytes_per_second.max(1);
        running.step_at_ms += pause_ms - pause_ms % self.config.tick_ms;
        if is_done && !running.is_in_wal {
            probe("scrub/wal-begun");
            (running.is_in_wal, running.is_first_step) = (true, true);
        } else if is_done {
            status.request_done = running.request;
            status.completed_ms = Some(self.now_ms);
            status.passes += 1;
            *pass = None;
            let bytes = status.pass_bytes;
            self.report_repair(RepairEvent::Scrubbed(bytes));
        }
    }
}
