//! The lane of the log: batches and reads in the order in which they were asked for, and its upkeep
//! while nothing else waits. A batch that finds no room waits, with all jobs behind it, and is tried again with
//! the next `LogJob::Measure`.

use crate::multiraft::turn::{BatchId, LogRead, WalBatch};
use crate::node::action::Action;
use crate::types::StorageError;
use crate::wal::Wal;
use std::collections::VecDeque;

#[derive(Debug)]
pub enum LogJob {
    Write(WalBatch),
    /// Follows its write by itself.
    Sync(BatchId),
    Read(LogRead),
    /// Ends in `Action::WalMeasured`. A WAL that `is_short` of space first gives up spare segments.
    Measure {
        is_short: bool,
    },
}

/// What a step of the upkeep has come to.
#[derive(Debug)]
pub enum Tidied {
    More,
    Done,
    /// A full disk is no reason to stop before a write needs the room.
    NoRoom(StorageError),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct LogLane {
    pub wal: Wal,
    jobs: VecDeque<LogJob>,
    needs_upkeep: bool,
    /// The first job is a batch that has found no room.
    is_blocked: bool,
    /// What was free when a spare segment last found no room.
    lacked_at: Option<u64>,
}

impl LogLane {
    pub fn new(wal: Wal) -> LogLane {
        // A start leaves work to the upkeep.
        LogLane {
            wal,
            jobs: VecDeque::new(),
            needs_upkeep: true,
            is_blocked: false,
            lacked_at: None,
        }
    }

    pub fn add(&mut self, job: LogJob) {
        self.is_blocked &= !matches!(job, LogJob::Measure { .. });
        self.jobs.push_back(job);
    }

    pub fn next(&self) -> Option<&LogJob> {
        self.jobs.front().filter(|_| !self.is_blocked)
    }

    #[cfg(any(test, feature = "inside"))]
    pub fn waiting(&self) -> usize {
        self.jobs.len()
    }

    /// Does the next job. What the core is to be told, if that is over.
    pub fn step(&mut self) -> Result<Option<Action>, StorageError> {
        if self.is_blocked {
            return Ok(None);
        }
        Ok(match self.jobs.pop_front() {
            None => None,
            Some(LogJob::Write(batch)) => {
                if !self.wal.try_write(&batch.batch)? {
                    self.is_blocked = true;
                    self.jobs.retain(|job| !matches!(job, LogJob::Measure { .. }));
                    self.jobs.push_front(LogJob::Write(batch));
                    return Ok(Some(Action::WalMeasured {
                        space: self.wal.space(),
                        is_blocked: true,
                    }));
                }
                self.jobs.push_front(LogJob::Sync(batch.id));
                None
            }
            Some(LogJob::Sync(batch)) => {
                self.wal.sync()?;
                self.needs_upkeep = true;
                Some(Action::Persisted { batch })
            }
            Some(LogJob::Read(LogRead { group, purpose, from, to, bytes_max })) => {
                let entries = self.wal.read(group, from, to, bytes_max)?;
                Some(Action::EntriesRead { group, purpose, from, entries })
            }
            Some(LogJob::Measure { is_short }) => {
                if is_short {
                    self.wal.shed_spares()?;
                }
                // A spare that found no room may fit now.
                let space = self.wal.space();
                self.needs_upkeep |=
                    self.lacked_at.take_if(|free| space.free_bytes > *free).is_some();
                Some(Action::WalMeasured { space, is_blocked: false })
            }
        })
    }

    pub fn needs_upkeep(&self) -> bool {
        self.needs_upkeep && self.jobs.is_empty()
    }

    /// A bounded step of the upkeep: segments are zero-filled ahead of need, old ones given up.
    pub fn tidy(&mut self) -> Result<Tidied, StorageError> {
        match self.wal.prepare_spare() {
            Ok(true) => return Ok(Tidied::More),
            Ok(false) => self.needs_upkeep = false,
            // Unless it was a write that failed: the log is over then.
            Err(error) if error.is_no_space() && self.wal.is_usable() => {
                self.needs_upkeep = false;
                self.lacked_at = Some(self.wal.space().free_bytes);
                return Ok(Tidied::NoRoom(error));
            }
            Err(error) => return Err(error),
        }
        Ok(Tidied::Done)
    }
}
