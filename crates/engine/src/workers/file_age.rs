//! Limits how far the store file lags behind the applied state, so that a copy of the file is a
//! recent backup.
//!
//! The file's *age* is how long the oldest applied entry has been waiting to be checkpointed. A
//! checkpoint must finish, not just begin, before the age reaches its limit. It is throttled
//! (paced) at first, and switches to full speed in time for that deadline:
//!
//! ```text
//!  oldest entry applied        checkpoint begins     pacing ends                  deadline
//!  |---------------------------|------- paced -------|-- expected work -- margin --|
//! ```
//!
//! The limit is `base_ms` (one second) while at most `ENTRIES_PER_BASE` entries wait for a
//! checkpoint. It grows in proportion to their number, up to five times `base_ms`. Under heavy
//! load, waiting longer saves I/O, because one write of a page then covers more changes.
//!
//! A *sparse* checkpoint writes several pages for each entry, as it does under a trickle of writes or if
//! they are spread over many groups. A few of those are prompt, so that a copy after a single change has
//! it. If they keep coming, the limit is five times `base_ms` too.

use quorate_storage::btree::PageHold;
use std::collections::VecDeque;

/// While at most this many applied entries wait for a checkpoint, each must reach the store file
/// within `base_ms` (one second). With more, that time limit grows in proportion. The number allows
/// for 1,000 writes a second, plus a quarter for bursts.
const ENTRIES_PER_BASE: u64 = 1_250;
const BASES_MAX: u64 = 5;
/// A checkpoint is sparse if it writes more than this for each entry.
const SPARSE_ENTRY_BYTES: u64 = 4 << 10;
/// The number of sparse checkpoints in a row that are prompt. Each `BASES_MAX` times `base_ms` without one
/// allow for another.
const PROMPT_SPARSE_MAX: u64 = 6;
/// A throttled checkpoint takes this many times as long as one at full speed. It pauses for three
/// times the duration of each chunk that it writes (`PAUSE_PER_WORK` in `runtime::tasks`).
const PACED_SLOWDOWN: u64 = 4;

/// Applied entries that no checkpoint has written to the store file yet.
#[derive(Clone, Copy, Debug)]
struct Backlog {
    since_ms: u64,
    entries: u64,
}

#[derive(Clone, Copy, Debug)]
struct Running {
    /// The applied entries that the running checkpoint is writing to the store file, or `None` if
    /// it covers no new entries.
    backlog: Option<Backlog>,
    began_ms: u64,
    unpaced_ms: Option<u64>,
}

/// Schedules checkpoints so that no applied entry stays out of the store file for too long. In its
/// methods, `base_ms` is that time limit under light load.
#[derive(Debug, Default)]
pub(super) struct FileAge {
    /// The entries that wait for the next checkpoint, because they were applied after the latest
    /// one began.
    waiting: Option<Backlog>,
    running: Option<Running>,
    /// How long the last checkpoint would have taken at full speed, without throttling.
    work_ms: u64,
    /// When the sparse checkpoints so far would have ended, had they come at the longest interval.
    sparse_until_ms: u64,
}

impl FileAge {
    /// Records that `entries` more entries were applied at `now_ms`.
    pub fn applied(&mut self, now_ms: u64, entries: u64) {
        if entries > 0 {
            self.waiting.get_or_insert(Backlog { since_ms: now_ms, entries: 0 }).entries += entries;
        }
    }

    /// Records the start of a checkpoint that covers all entries applied so far.
    pub fn checkpoint_began(&mut self, now_ms: u64) {
        let backlog = self.waiting.take();
        self.running = Some(Running { backlog, began_ms: now_ms, unpaced_ms: None });
    }

    /// Records that the running checkpoint writes at full speed from now on.
    pub fn end_pacing(&mut self, now_ms: u64) {
        if let Some(running) = &mut self.running {
            running.unpaced_ms.get_or_insert(now_ms);
        }
    }

    /// Records how much the running checkpoint has written. Call it before `checkpoint_ended`.
    pub fn checkpoint_wrote(&mut self, now_ms: u64, bytes: u64, base_ms: u64) {
        let Some(backlog) = self.running.and_then(|running| running.backlog) else { return };
        if bytes / backlog.entries > SPARSE_ENTRY_BYTES {
            let interval_ms = base_ms.saturating_mul(BASES_MAX);
            let latest_ms =
                now_ms.saturating_add(interval_ms.saturating_mul(PROMPT_SPARSE_MAX + 1));
            self.sparse_until_ms =
                self.sparse_until_ms.max(now_ms).saturating_add(interval_ms).min(latest_ms);
        }
    }

    /// Records the end of the running checkpoint, and estimates how long it would have taken at
    /// full speed.
    pub fn checkpoint_ended(&mut self, now_ms: u64) {
        let Some(Running { began_ms, unpaced_ms, .. }) = self.running.take() else { return };
        let unpaced_ms = unpaced_ms.unwrap_or(now_ms);
        let paced = unpaced_ms.saturating_sub(began_ms);
        self.work_ms = paced / PACED_SLOWDOWN + now_ms.saturating_sub(unpaced_ms);
    }

    /// Returns how long the last checkpoint would have taken at full speed.
    pub fn work_ms(&self) -> u64 {
        self.work_ms
    }

    /// Returns when the oldest entry that is not yet checkpointed was applied, or `None` if all
    /// entries are checkpointed.
    pub fn behind_since_ms(&self) -> Option<u64> {
        let running = self.running.and_then(|running| running.backlog);
        running.or(self.waiting).map(|backlog| backlog.since_ms)
    }

    /// When the next checkpoint must begin. `None` while one runs or no entry waits for one.
    pub fn begin_at_ms(&self, base_ms: u64) -> Option<u64> {
        let waiting = self.waiting.filter(|_| self.running.is_none())?;
        Some(self.unpaced_at_ms(waiting, base_ms).saturating_sub(base_ms / 4))
    }

    /// Returns when the running checkpoint must switch from throttled to full speed, to keep the
    /// store file within its age limit. Returns `None` if no checkpoint is being throttled, or if
    /// no applied entry is waiting to reach the file.
    pub fn end_pacing_at_ms(&self, base_ms: u64) -> Option<u64> {
        let running = self.running.filter(|running| running.unpaced_ms.is_none())?;
        let own = running.backlog.map(|backlog| self.unpaced_at_ms(backlog, base_ms));
        // Entries applied after the running checkpoint began (`waiting`) must also reach the store
        // file in time. They need the next checkpoint, so the running one must leave time for it.
        let next = self.waiting.map(|backlog| self.unpaced_at_ms(backlog, base_ms));
        own.into_iter().chain(next.map(|at| at.saturating_sub(self.work_ms))).min()
    }

    /// Returns whether a checkpoint is running at full speed.
    pub fn is_unpaced(&self) -> bool {
        self.running.is_some_and(|running| running.unpaced_ms.is_some())
    }

    fn unpaced_at_ms(&self, backlog: Backlog, base_ms: u64) -> u64 {
        let longest_ms = base_ms.saturating_mul(BASES_MAX);
        let is_trickle = self.sparse_until_ms.saturating_sub(backlog.since_ms)
            > longest_ms.saturating_mul(PROMPT_SPARSE_MAX - 1);
        let shortest_ms = if is_trickle { longest_ms } else { base_ms };

        let limit_ms = (base_ms.saturating_mul(backlog.entries) / ENTRIES_PER_BASE)
            .clamp(shortest_ms, longest_ms);
        let needed_ms = self.work_ms + self.work_ms / 2 + base_ms / 4;
        backlog.since_ms.saturating_add(limit_ms).saturating_sub(needed_ms)
    }
}

/// Time allowed for copying the store file, in addition to the time to read it at
/// `COPY_BYTES_PER_MS`. Only other programs copy the file, so no work of the member depends on it.
const COPY_MS: u64 = 5_000;
const COPY_BYTES_PER_MS: u64 = 50_000;

/// Keeps the pages of recent checkpoints from being reused, so that the store file can be copied
/// while the member runs. A copying program first reads the meta pages, which point to a
/// checkpoint. Its copy is valid if that checkpoint's pages stay unchanged until the copy is done.
#[derive(Debug, Default)]
pub(super) struct CopyWindow {
    /// One guard per recent checkpoint, oldest first. Each keeps its checkpoint's pages from being
    /// reused.
    holds: VecDeque<Held>,
    bytes: u64,
}

#[derive(Debug)]
struct Held {
    _pages: PageHold,
    /// When the checkpoint became durable. The field `bytes` is the amount that the checkpoint
    /// wrote. That amount also estimates the size of the old pages that the checkpoint replaced.
    at_ms: u64,
    bytes: u64,
}

impl CopyWindow {
    /// Records a checkpoint that has just become durable. `pages` is a guard that keeps the
    /// checkpoint's pages from being reused, and it is held until `expire` drops it.
    pub fn add(&mut self, now_ms: u64, pages: PageHold, written_bytes: u64) {
        self.holds.push_back(Held { _pages: pages, at_ms: now_ms, bytes: written_bytes });
        self.bytes += written_bytes;
    }

    /// Releases the pages of old checkpoints for reuse.
    ///
    /// A program that copies the store file reads the checkpoint that is newest when the copy
    /// starts. So a checkpoint's pages are held until the next checkpoint is durable, and then for
    /// as long as a copy of the whole file takes. If the held pages exceed about `bytes_max`, the
    /// oldest checkpoints are released early.
    pub fn expire(&mut self, now_ms: u64, file_bytes: u64, bytes_max: u64) {
        let window_ms = COPY_MS + file_bytes / COPY_BYTES_PER_MS;
        while let Some(oldest) = self.holds.front() {
            let is_old = self.holds.get(1).is_some_and(|next| now_ms >= next.at_ms + window_ms);
            if !is_old && self.bytes - oldest.bytes < bytes_max {
                break;
            }
            self.bytes -= oldest.bytes;
            self.holds.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begins_at(entries: u64) -> Option<u64> {
        let mut age = FileAge::default();
        age.applied(10_000, entries);
        age.begin_at_ms(1_000)
    }

    #[test]
    fn the_limit_grows_with_the_load() {
        assert_eq!(begins_at(0), None);
        assert_eq!([1, 1_250].map(begins_at), [Some(10_500); 2]);
        assert_eq!(begins_at(2_500), Some(11_500));
        assert_eq!(begins_at(1_000_000), Some(14_500));
    }

    #[test]
    fn a_slow_checkpoint_makes_the_next_one_begin_earlier() {
        let mut age = FileAge::default();
        age.applied(0, 1);
        age.checkpoint_began(500);
        assert_eq!(age.end_pacing_at_ms(1_000), Some(750));
        age.applied(600, 1);
        age.end_pacing(740);
        assert_eq!((age.behind_since_ms(), age.begin_at_ms(1_000)), (Some(0), None));
        age.checkpoint_ended(780);
        assert_eq!((age.behind_since_ms(), age.begin_at_ms(1_000)), (Some(600), Some(950)));
    }
}
