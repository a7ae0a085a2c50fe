//! Paces the scrubber, which reads the whole store and then the whole WAL to find damage early.
//! The workers do the reading, at most one step per tick. They also check every second that
//! their files have not been deleted.

use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::repair::{
    REMINDER_MS, RepairEvent, ScrubConfig, ScrubStatus, StoreRepairJob, WalRepairJob,
};
use quorate_raft::probes::probe;
use quorate_storage::io::DeletedFile;
use std::path::PathBuf;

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
pub struct Scrubber {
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
    structures_rebuilt: u64,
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

    pub fn config(&self) -> ScrubConfig {
        self.config
    }

    pub fn configure(&mut self, config: ScrubConfig) {
        self.config = config;
        self.due_ms = None;
    }

    pub fn request(&mut self, request: u64) {
        self.requested = self.requested.max(request);
    }

    pub fn structures_rebuilt(&self) -> u64 {
        self.structures_rebuilt
    }

    /// Reports that a part of the store file that all groups share, such as its free-space map, is
    /// damaged and is being rebuilt.
    pub fn on_structure_rebuilt(&mut self, name: &'static str, out: &mut Decisions) {
        self.structures_rebuilt += 1;
        out.report_repair(RepairEvent::StructureRebuilt(name));
    }

    /// Reports a WAL segment that is being replaced because it is damaged.
    pub fn on_segment_retired(&mut self, path: PathBuf, out: &mut Decisions) {
        self.structures_rebuilt += 1;
        out.report_repair(RepairEvent::SegmentRetired(path));
    }

    pub fn check_files(&mut self, now_ms: u64, out: &mut Decisions) {
        self.files_checked_ms = now_ms;
        out.on_wal_worker(WalRepairJob::CheckFiles);
        out.on_store_worker(StoreRepairJob::CheckFile);
    }

    pub fn on_files_deleted(&mut self, now_ms: u64, files: Vec<DeletedFile>, out: &mut Decisions) {
        for DeletedFile { path, is_restored, .. } in files {
            if is_restored {
                probe("repair/deleted-file-restored");
                self.structures_rebuilt += 1;
                out.report_repair(RepairEvent::FileRestored(path));
            } else if now_ms >= self.remind_at_ms {
                probe("repair/deleted-file-lacks-space");
                self.remind_at_ms = now_ms + REMINDER_MS;
                out.report_repair(RepairEvent::FileDeleted(path));
            }
        }
    }

    pub fn tick(&mut self, facts: &Facts, is_leaving: bool, out: &mut Decisions) {
        if facts.now_ms >= self.files_checked_ms + CHECK_FILES_MS {
            self.check_files(facts.now_ms, out);
        }
        if self.is_waiting || is_leaving {
            return;
        }

        self.begin_pass_if_due(facts);
        let Some(pass) = self.pass.as_mut().filter(|pass| facts.now_ms >= pass.step_at_ms) else {
            return;
        };
        pass.step_at_ms = facts.now_ms;
        self.is_waiting = true;

        let is_first = std::mem::take(&mut pass.is_first_step);
        let bytes = self.config.bytes_per_second.saturating_mul(facts.config.tick_ms) / 1000;
        if pass.is_in_wal {
            out.on_wal_worker(WalRepairJob::Scrub {
                is_first,
                bytes: bytes.min(WAL_STEP_BYTES_MAX),
            });
        } else {
            out.on_store_worker(StoreRepairJob::Scrub {
                is_first,
                bytes: bytes.min(STORE_STEP_BYTES_MAX),
            });
        }
    }

    fn begin_pass_if_due(&mut self, facts: &Facts) {
        let now_ms = facts.now_ms;
        let interval_ms = self.config.interval_ms;
        let due_ms = *self.due_ms.get_or_insert(now_ms + interval_ms.min(FIRST_PASS_MS));
        let is_due = self.pass.is_none() && interval_ms > 0 && now_ms >= due_ms;

        // A `StartScrub` request restarts a running pass, because that pass may already have gone
        // past the data that the requester wants checked.
        let served = self.pass.as_ref().map_or(self.status.request_done, |pass| pass.request);
        if !is_due && self.requested <= served {
            return;
        }

        probe("scrub/pass-begun");
        if self.pass.is_some() {
            probe("scrub/pass-restarted");
        }
        self.pass = Some(Pass {
            request: self.requested,
            is_in_wal: false,
            is_first_step: true,
            step_at_ms: now_ms,
        });
        self.due_ms = Some(now_ms.saturating_add(interval_ms));
        self.status.pass_bytes = 0;
        self.status.store_bytes = facts.used_bytes();
    }

    /// Handles the end of a step. `is_done` says whether it has reached the end of the store or the WAL.
    pub fn on_step(&mut self, facts: &Facts, bytes: u64, is_done: bool, out: &mut Decisions) {
        self.is_waiting = false;
        let Some(pass) = &mut self.pass else { return };
        self.status.pass_bytes += bytes;
        self.status.total_bytes += bytes;

        // Round the pause down to whole ticks. Otherwise a step that read slightly more than one
        // tick's worth of bytes would delay the next step by a whole extra tick.
        let pause_ms = bytes.saturating_mul(1000) / self.config.bytes_per_second.max(1);
        pass.step_at_ms += pause_ms - pause_ms % facts.config.tick_ms;

        if is_done && !pass.is_in_wal {
            probe("scrub/wal-begun");
            pass.is_in_wal = true;
            pass.is_first_step = true;
        } else if is_done {
            self.status.request_done = pass.request;
            self.status.completed_ms = Some(facts.now_ms);
            self.status.passes += 1;
            self.pass = None;
            out.report_repair(RepairEvent::Scrubbed(self.status.pass_bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::decision::Decision;
    use crate::core::testing::facts;
    use crate::effects::jobs::{StoreJob, WalJob};

    /// A step of the scrubber, with whether it is the first in that file.
    #[derive(Debug, PartialEq)]
    enum Read {
        Store { is_first: bool },
        Wal { is_first: bool },
    }

    /// A scrubber that may read 1,000 bytes per tick.
    struct Member {
        facts: Facts,
        scrubber: Scrubber,
    }

    impl Member {
        fn new(interval_ms: u64) -> Member {
            let facts = facts();
            let bytes_per_second = 1_000 * 1_000 / facts.config.tick_ms;
            let mut scrubber = Scrubber::default();
            scrubber.configure(ScrubConfig { interval_ms, bytes_per_second });
            Member { facts, scrubber }
        }

        fn tick_at(&mut self, now_ms: u64) -> Option<Read> {
            let mut out = Decisions::default();
            self.facts.now_ms = now_ms;
            self.scrubber.tick(&self.facts, false, &mut out);
            out.take().into_iter().find_map(|decision| match decision {
                Decision::Store(StoreJob::Repair(StoreRepairJob::Scrub { is_first, .. })) => {
                    Some(Read::Store { is_first })
                }
                Decision::Wal(WalJob::Repair(WalRepairJob::Scrub { is_first, .. })) => {
                    Some(Read::Wal { is_first })
                }
                _ => None,
            })
        }

        fn end_step(&mut self, bytes: u64, is_done: bool) {
            self.scrubber.on_step(&self.facts, bytes, is_done, &mut Decisions::default());
        }
    }

    #[test]
    fn a_pass_reads_the_store_and_then_the_wal_one_step_at_a_time() {
        let mut it = Member::new(0);
        it.scrubber.request(1);
        assert_eq!(it.tick_at(0), Some(Read::Store { is_first: true }));
        assert_eq!(it.tick_at(100), None, "the worker is still reading");

        it.end_step(1_000, false);
        assert_eq!(it.tick_at(200), Some(Read::Store { is_first: false }));
        it.end_step(500, true);
        assert_eq!(it.tick_at(300), Some(Read::Wal { is_first: true }));
        it.end_step(200, true);
        assert_eq!(it.tick_at(2 * FIRST_PASS_MS), None, "an interval of 0 schedules no pass");

        let status = it.scrubber.status();
        assert_eq!((status.passes, status.pass_bytes, status.request_done), (1, 1_700, 1));
    }

    #[test]
    fn the_first_pass_comes_early_and_the_next_one_an_interval_after_its_start() {
        let interval_ms = 10 * FIRST_PASS_MS;
        let mut it = Member::new(interval_ms);
        assert_eq!(it.tick_at(0), None);
        assert_eq!(it.tick_at(FIRST_PASS_MS - 1), None);
        for now_ms in [FIRST_PASS_MS, 2 * FIRST_PASS_MS] {
            assert!(it.tick_at(now_ms).is_some());
            it.end_step(0, true);
        }

        assert_eq!(it.tick_at(FIRST_PASS_MS + interval_ms - 1), None);
        assert_eq!(it.tick_at(FIRST_PASS_MS + interval_ms), Some(Read::Store { is_first: true }));
    }

    #[test]
    fn a_step_that_reads_too_much_delays_the_next_by_whole_ticks() {
        let mut it = Member::new(0);
        it.scrubber.request(1);
        it.tick_at(0);
        it.end_step(3_900, false);
        assert_eq!(it.tick_at(200), None);
        assert!(it.tick_at(300).is_some());
    }

    #[test]
    fn a_request_restarts_a_running_pass() {
        let mut it = Member::new(0);
        it.scrubber.request(1);
        it.tick_at(0);
        it.end_step(0, true);

        it.scrubber.request(2);
        assert_eq!(it.tick_at(100), Some(Read::Store { is_first: true }));
        assert_eq!(it.scrubber.status().request_done, 0);
    }
}
