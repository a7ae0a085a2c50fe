//! Notices a disk operation that does not return.
//!
//! The thread that waits for a disk cannot report that, so it only marks its operations, and another task
//! looks at the marks once a second. An operation has stalled if that task keeps seeing it for another
//! second. The task counts its checks instead of reading the clock, which also runs while the whole process
//! is paused.

use super::lock;
use crate::io::Mono;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// An operation that takes longer is only reported. Nothing fails or is retried because of it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The checks during that time for an operation that is running. A pause of any length delays only one.
const RECHECKS: u32 = 5;

/// Names a disk by the file that a member keeps on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFile {
    Store,
    Wal,
}

impl DiskFile {
    pub const ALL: [DiskFile; 2] = [DiskFile::Store, DiskFile::Wal];

    /// The value of the `file` label in metrics, and of that field in the log output.
    pub fn label(self) -> &'static str {
        match self {
            DiskFile::Store => "store",
            DiskFile::Wal => "wal",
        }
    }
}

/// A running operation, and the check that saw it first.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    mark: u64,
    since: Mono,
    rechecks: u32,
}

impl Sighting {
    fn is_stalled(&self) -> bool {
        self.rechecks >= RECHECKS
    }
}

#[derive(Debug, Default)]
pub(super) struct DiskStalls {
    /// For each file, a number that grows at both ends of an operation, and so is odd in between. One
    /// worker uses each file, for one operation at a time.
    marks: [AtomicU64; DiskFile::ALL.len()],
    sightings: Mutex<[Option<Sighting>; DiskFile::ALL.len()]>,
}

/// Marks an operation as running, until it is dropped.
pub(super) struct Operation<'a>(&'a AtomicU64);

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Relaxed);
    }
}

impl DiskStalls {
    pub fn begin(&self, file: DiskFile) -> Operation<'_> {
        let mark = &self.marks[file as usize];
        let before = mark.fetch_add(1, Relaxed);
        debug_assert!(before.is_multiple_of(2), "two operations on {file:?} run at once");
        Operation(mark)
    }

    /// Returns a number that identifies the running operation on `file`, if there is one.
    pub fn running(&self, file: DiskFile) -> Option<u64> {
        Some(self.marks[file as usize].load(Relaxed)).filter(|mark| !mark.is_multiple_of(2))
    }

    pub fn time_to_next_check(&self) -> Duration {
        let has_suspect = lock(&self.sightings).iter().flatten().any(|seen| !seen.is_stalled());
        if has_suspect { CHECK_INTERVAL / RECHECKS } else { CHECK_INTERVAL }
    }

    /// Looks at the running operations, and returns the files of those that have just stalled.
    pub fn check(&self, now: Mono) -> Vec<DiskFile> {
        let mut sightings = lock(&self.sightings);
        let mut stalled = Vec::new();

        for file in DiskFile::ALL {
            let mark = self.marks[file as usize].load(Relaxed);
            match &mut sightings[file as usize] {
                Some(seen) if seen.mark == mark => {
                    seen.rechecks = seen.rechecks.saturating_add(1);
                    if seen.rechecks == RECHECKS {
                        stalled.push(file);
                    }
                }
                outdated => {
                    let is_running = !mark.is_multiple_of(2);
                    let first = Sighting { mark, since: now, rechecks: 0 };
                    *outdated = is_running.then_some(first);
                }
            }
        }

        stalled
    }

    pub fn stalled_for(&self, file: DiskFile, now: Mono) -> Option<Duration> {
        self.stalled_since(file).map(|since| now.since(since))
    }

    pub fn stalled_since(&self, file: DiskFile) -> Option<Mono> {
        let seen = lock(&self.sightings)[file as usize].filter(Sighting::is_stalled)?;
        (self.running(file) == Some(seen.mark)).then_some(seen.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono(0) + Duration::from_secs(seconds)
    }

    #[test]
    fn a_stall_is_reported_once_and_ends_with_its_operation() {
        let stalls = DiskStalls::default();
        let operation = stalls.begin(DiskFile::Wal);
        let mut reports = Vec::new();
        let mut now = at(0);
        while now < at(4) {
            now = now + stalls.time_to_next_check();
            reports.extend(stalls.check(now).into_iter().map(|file| (now, file)));
        }

        assert_eq!(reports, [(at(2), DiskFile::Wal)]);
        assert_eq!(stalls.stalled_for(DiskFile::Wal, at(4)), Some(Duration::from_secs(3)));
        assert_eq!(stalls.stalled_for(DiskFile::Store, at(4)), None);

        drop(operation);
        assert_eq!(stalls.stalled_for(DiskFile::Wal, at(4)), None);
    }

    #[test]
    fn a_disk_that_is_always_busy_has_not_stalled() {
        let stalls = DiskStalls::default();
        for second in 0..10 {
            let _operation = stalls.begin(DiskFile::Store);
            assert_eq!(stalls.check(at(second)), []);
        }
    }

    #[test]
    fn a_pause_of_the_process_is_no_stall() {
        let stalls = DiskStalls::default();
        let _operation = stalls.begin(DiskFile::Wal);

        assert_eq!(stalls.check(at(0)), []);
        assert_eq!(stalls.check(at(30)), []);
        assert_eq!(stalls.check(at(60)), []);
        assert_eq!(stalls.stalled_for(DiskFile::Wal, at(60)), None);
    }
}
