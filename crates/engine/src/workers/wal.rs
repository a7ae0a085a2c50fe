//! The WAL worker. It runs writes and reads in submission order, and does maintenance while its
//! queue is empty. A batch that does not fit on the disk blocks the queue, and is retried at the
//! next `WalJob::Measure`.

use crate::StateMachine;
use crate::effects::action::{Action, Token};
pub use crate::effects::jobs::WalJob;
use crate::multiraft::output::LogRead;
use crate::repair::{RepairAction, WalRepairJob};
use crate::types::{StorageError, limits};
use quorate_raft::probes::probe;
use quorate_storage::wal::{Wal, WalScrub, WalScrubStep};
use std::collections::VecDeque;

/// The result of one WAL maintenance step.
#[derive(Debug)]
pub enum Maintenance {
    /// More maintenance remains.
    More,
    /// No maintenance remains.
    Done,
    /// The disk has no space to preallocate a future WAL segment. This is not fatal, because no
    /// write needs that segment yet.
    NoRoom(StorageError),
}

/// The WAL worker: the WAL and its queue of jobs.
#[derive(Debug)]
pub struct WalWorker {
    /// The WAL of all groups.
    pub wal: Wal,
    jobs: VecDeque<WalJob>,
    needs_upkeep: bool,
    /// Whether the first job is a batch that did not fit on the disk.
    is_blocked: bool,
    /// Like `is_blocked`, but stays set until that batch is tried again.
    has_waiting_write: bool,
    /// Bytes of free disk space that the WAL had when it last failed to preallocate a segment. It
    /// tries again once it has more.
    free_at_failure: Option<u64>,
    scrub: WalScrub,
}

impl WalWorker {
    /// Creates a worker for `wal` with an empty queue.
    pub fn new(wal: Wal) -> WalWorker {
        // `needs_upkeep` starts as true, because a newly opened WAL has maintenance left to do.
        WalWorker {
            wal,
            jobs: VecDeque::new(),
            needs_upkeep: true,
            has_waiting_write: false,
            is_blocked: false,
            free_at_failure: None,
            scrub: WalScrub::default(),
        }
    }

    /// Queues a job. If the queue is blocked by a write that did not fit on the disk, adding a
    /// `Measure` job (a check of the free disk space) makes the worker retry that write.
    pub fn add(&mut self, job: WalJob) {
        if matches!(job, WalJob::Repair(WalRepairJob::CheckFiles)) && self.has_waiting_write {
            // The waiting write may need the check, so the check goes first.
            self.is_blocked = false;
            return self.jobs.push_front(job);
        }
        self.is_blocked &= !matches!(job, WalJob::Measure { .. });
        self.jobs.push_back(job);
    }

    /// Returns the job that `step` would run, or `None` if the worker is idle or blocked.
    pub fn next(&self) -> Option<&WalJob> {
        self.jobs.front().filter(|_| !self.is_blocked)
    }

    /// Returns the number of queued jobs.
    #[cfg(any(test, feature = "inside"))]
    pub fn waiting(&self) -> usize {
        self.jobs.len()
    }

    /// Runs the next job, and returns the action that reports its result to the core, if there is
    /// one.
    pub fn step<M: StateMachine>(&mut self) -> Result<Option<Action<M>>, StorageError> {
        if self.is_blocked {
            return Ok(None);
        }

        self.has_waiting_write = false;
        Ok(match self.jobs.pop_front() {
            None => None,
            Some(WalJob::Write(batch)) => {
                if !self.wal.try_write(&batch.batch, &batch.irreplaceable)? {
                    probe("raft/wal-write-waits-for-space");
                    return Ok(Some(self.block(WalJob::Write(batch))));
                }
                self.jobs.push_front(WalJob::Sync(batch.id));
                None
            }
            Some(WalJob::Sync(batch)) => {
                self.wal.sync()?;
                self.needs_upkeep = true;
                self.queue_damage_report();
                Some(Action::Persisted { batch })
            }
            Some(WalJob::Read(LogRead { group, purpose, from, to, bytes_max })) => {
                let entries = self.wal.read_intact(group, from, to, bytes_max)?;
                self.queue_damage_report();
                Some(Action::EntriesRead { group, purpose, from, entries })
            }
            Some(WalJob::ReadApplied { token, group, from, to }) => {
                let entries = self.wal.read_intact(group, from, to, limits::APPEND_BYTES_MAX)?;
                self.queue_damage_report();
                Some(Action::AppliedRead { token: Token(token), group, entries })
            }
            Some(WalJob::Repair(job)) => {
                let action = self.repair(job)?;
                self.queue_damage_report();
                action
            }
            Some(WalJob::Measure { is_short }) => {
                if is_short {
                    self.wal.shed_spares()?;
                }
                // If preallocating a WAL segment has failed, and the disk now has more free space
                // than it had then, schedule another attempt.
                let space = self.wal.space();
                self.needs_upkeep |=
                    self.free_at_failure.take_if(|free| space.free_bytes > *free).is_some();
                Some(Action::WalMeasured { space, is_blocked: false })
            }
        })
    }

    /// Puts a job that does not fit on the disk back at the front of the queue. The worker then
    /// runs no jobs until the next `WalJob::Measure` is added.
    fn block<M: StateMachine>(&mut self, job: WalJob) -> Action<M> {
        self.is_blocked = true;
        self.has_waiting_write = true;
        self.jobs.retain(|job| !matches!(job, WalJob::Measure { .. }));
        self.jobs.push_front(job);
        Action::WalMeasured { space: self.wal.space(), is_blocked: true }
    }

    /// If the WAL has found new damage, queues a report of it ahead of all other jobs. Must not be
    /// called while a batch is waiting for its sync.
    fn queue_damage_report(&mut self) {
        debug_assert!(
            !matches!(self.jobs.front(), Some(WalJob::Sync(_))),
            "a report comes between a write and its sync"
        );
        let damaged = self.wal.take_new_damage();
        if !damaged.is_empty() {
            self.jobs.push_front(WalJob::Repair(WalRepairJob::Report(damaged)));
        }
    }

    fn repair<M: StateMachine>(
        &mut self,
        job: WalRepairJob,
    ) -> Result<Option<Action<M>>, StorageError> {
        let bytes_max = limits::APPEND_BYTES_MAX;
        let action = match job {
            WalRepairJob::RaiseFormat(format) => {
                self.needs_upkeep = true;
                return self.wal.raise_format(format).map(|()| None);
            }
            WalRepairJob::CheckFiles => {
                let deleted = self.wal.check_files()?;
                // Replacing a damaged segment may have lacked space, and an idle member has no write
                // that would resume it. After a failed preallocation, `Measure` does.
                self.needs_upkeep |=
                    self.free_at_failure.is_none() && self.wal.has_damaged_segment();

                if deleted.is_empty() {
                    return Ok(None);
                }
                self.needs_upkeep = true;
                RepairAction::FilesDeleted(deleted)
            }
            WalRepairJob::CountBatches => RepairAction::BatchesCounted(self.wal.synced_batches()),
            WalRepairJob::Report(entries) => RepairAction::EntriesDamaged(entries),
            WalRepairJob::ReadForPeer(peer, range) => {
                let entries = self.wal.read_intact(range.group, range.from, range.to, bytes_max)?;
                RepairAction::ReadForPeer(peer, range, entries)
            }
            WalRepairJob::ReadForReplay { group, from, to } => {
                let entries = self.wal.read_intact(group, from, to, bytes_max)?;
                if entries.is_empty() {
                    probe("repair/replay-waits-for-entry");
                    return Ok(None);
                }
                RepairAction::ReadForReplay(group, entries)
            }
            WalRepairJob::Replace(group, entries) => {
                self.needs_upkeep = true;
                RepairAction::EntriesReplaced(group, self.wal.repair(group, entries)?)
            }
            WalRepairJob::Discard(group, from) => {
                self.needs_upkeep = true;
                let is_done = self.wal.truncate(group, from)?;
                if !is_done {
                    probe("repair/discard-lacks-space");
                }
                return Ok((!is_done)
                    .then(|| self.block(WalJob::Repair(WalRepairJob::Discard(group, from)))));
            }
            WalRepairJob::Scrub { is_first, bytes } => {
                if is_first {
                    self.scrub = WalScrub::default();
                }
                let WalScrubStep { bytes, retired, is_done, .. } =
                    self.wal.scrub_step(&mut self.scrub, bytes as usize)?;
                self.needs_upkeep |= retired.is_some();
                RepairAction::Scrubbed { bytes, is_done, rebuilt: Vec::new(), retired }
            }
        };
        Ok(Some(Action::Repair(action)))
    }

    /// Returns whether maintenance is pending and the queue is empty.
    pub fn needs_upkeep(&self) -> bool {
        self.needs_upkeep && self.jobs.is_empty()
    }

    /// Runs one bounded maintenance step, which zero-fills future segments or deletes old ones.
    pub fn maintain(&mut self) -> Result<Maintenance, StorageError> {
        let prepared = self.wal.prepare_spare();
        if self.jobs.is_empty() {
            self.queue_damage_report();
        }
        match prepared {
            Ok(true) => return Ok(Maintenance::More),
            Ok(false) => self.needs_upkeep = false,
            // Running out of space is harmless, unless a failed write has made the WAL unusable.
            Err(error) if error.is_no_space() && self.wal.is_usable() => {
                self.needs_upkeep = false;
                self.free_at_failure = Some(self.wal.space().free_bytes);
                return Ok(Maintenance::NoRoom(error));
            }
            Err(error) => return Err(error),
        }
        Ok(Maintenance::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterId, Incarnation, NodeId};
    use quorate_storage::io::mem_disk::{Fault, FaultKind, FaultOp, MemDisk};
    use quorate_storage::wal::{WalIdentity, WalOptions};
    use std::sync::Arc;

    #[test]
    fn a_full_disk_during_maintenance_is_fatal_only_if_the_wal_is_unusable() {
        let maintain = |failing: &[FaultOp]| {
            let disk = Arc::new(MemDisk::new(1));
            let identity =
                WalIdentity { cluster: ClusterId(1), node: NodeId(2), incarnation: Incarnation(3) };
            let options = WalOptions { segment_bytes: 4096, spare_segments: 1 };
            let wal = Wal::create(disk.clone(), "/wal".as_ref(), identity, options).unwrap();
            let mut worker = WalWorker::new(wal);
            for op in failing {
                disk.inject(Fault::next(*op, FaultKind::NoSpace));
            }
            (0..10).map(|_| worker.maintain()).find(|it| !matches!(it, Ok(Maintenance::More)))
        };
        assert!(matches!(maintain(&[FaultOp::Write]), Some(Ok(Maintenance::NoRoom(_)))));
        // The half-written spare segment cannot be removed either.
        assert!(matches!(maintain(&[FaultOp::Write, FaultOp::Unlink]), Some(Err(_))));
    }
}
