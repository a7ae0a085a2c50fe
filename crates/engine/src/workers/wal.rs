//! The WAL worker. It runs writes and reads in submission order, and does maintenance while its
//! queue is empty. A batch that does not fit on the disk blocks the queue, and is retried at the
//! next `WalJob::Measure`.

pub use super::jobs::WalJob;
use crate::StateMachine;
use crate::core::action::Action;
use crate::multiraft::output::LogRead;
use crate::types::StorageError;
use quorate_storage::wal::Wal;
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
    /// Bytes of free disk space that the WAL had when it last failed to preallocate a segment. It
    /// tries again once it has more.
    free_at_failure: Option<u64>,
}

impl WalWorker {
    /// Creates a worker for `wal` with an empty queue.
    pub fn new(wal: Wal) -> WalWorker {
        // `needs_upkeep` starts as true, because a newly opened WAL has maintenance left to do.
        WalWorker {
            wal,
            jobs: VecDeque::new(),
            needs_upkeep: true,
            is_blocked: false,
            free_at_failure: None,
        }
    }

    /// Queues a job. A `Measure` job also retries a batch that is waiting for disk space.
    pub fn add(&mut self, job: WalJob) {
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
        Ok(match self.jobs.pop_front() {
            None => None,
            Some(WalJob::Write(batch)) => {
                if !self.wal.try_write(&batch.batch)? {
                    self.is_blocked = true;
                    self.jobs.retain(|job| !matches!(job, WalJob::Measure { .. }));
                    self.jobs.push_front(WalJob::Write(batch));
                    return Ok(Some(Action::WalMeasured {
                        space: self.wal.space(),
                        is_blocked: true,
                    }));
                }
                self.jobs.push_front(WalJob::Sync(batch.id));
                None
            }
            Some(WalJob::Sync(batch)) => {
                self.wal.sync()?;
                self.needs_upkeep = true;
                Some(Action::Persisted { batch })
            }
            Some(WalJob::Read(LogRead { group, purpose, from, to, bytes_max })) => {
                let entries = self.wal.read(group, from, to, bytes_max)?;
                Some(Action::EntriesRead { group, purpose, from, entries })
            }
            Some(WalJob::Measure { is_short }) => {
                if is_short {
                    self.wal.shed_spares()?;
                }
                // If space has been freed since preallocation failed, try again.
                let space = self.wal.space();
                self.needs_upkeep |=
                    self.free_at_failure.take_if(|free| space.free_bytes > *free).is_some();
                Some(Action::WalMeasured { space, is_blocked: false })
            }
        })
    }

    /// Returns whether maintenance is pending and the queue is empty.
    pub fn needs_upkeep(&self) -> bool {
        self.needs_upkeep && self.jobs.is_empty()
    }

    /// Runs one bounded maintenance step, which zero-fills future segments or deletes old ones.
    pub fn maintain(&mut self) -> Result<Maintenance, StorageError> {
        match self.wal.prepare_spare() {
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
