//! Delays the next snapshot fetch after one has run out of disk space.

/// The shortest and the longest pause. It begins once the fetch has failed, and limits no transfer.
const PAUSE_MS_MIN: u64 = 2_000;
const PAUSE_MS_MAX: u64 = 30_000;

#[derive(Debug, Default)]
pub struct FetchPause {
    /// The end of the pause, or 0 if there is none.
    until_ms: u64,
    /// The length of the last pause, or 0 if a snapshot has fitted since.
    length_ms: u64,
    /// The least free space that the store had since the last fetch began, apart from the time in which
    /// the fetched data occupied some.
    free_bytes: u64,
}

impl FetchPause {
    pub fn is_paused(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    /// Returns whether the last snapshot did not fit.
    pub fn has_failed(&self) -> bool {
        self.length_ms > 0
    }

    pub fn set_free_bytes(&mut self, free_bytes: u64) {
        self.free_bytes = free_bytes;
    }

    pub fn reset(&mut self) {
        self.length_ms = 0;
        self.until_ms = 0;
    }

    /// Begins a pause that is twice as long as the last.
    pub fn extend(&mut self, now_ms: u64) {
        // Concurrent fetches fail together, and count as one attempt.
        if !self.is_paused(now_ms) {
            self.length_ms = (2 * self.length_ms).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
            self.until_ms = now_ms + self.length_ms;
        }
    }

    /// Ends the pause when its time is up, or earlier if more than `enough_bytes` have been freed. Returns
    /// whether it has.
    pub fn end_if_due(&mut self, now_ms: u64, free_bytes: u64, enough_bytes: u64) -> bool {
        let began_ms = self.until_ms.saturating_sub(self.length_ms);
        if self.until_ms == 0 || now_ms < began_ms + PAUSE_MS_MIN {
            return false;
        }

        self.free_bytes = self.free_bytes.min(free_bytes);
        let is_over = free_bytes - self.free_bytes > enough_bytes || now_ms >= self.until_ms;
        if is_over {
            self.until_ms = 0;
        }
        is_over
    }
}
