//! Decides when a snapshot fetch asks for a chunk again, and when it gives up.
//!
//! The answer to any request for a chunk is valid, but each request costs a whole chunk. On a narrow
//! link the repetitions would delay the next chunk, and so cause ever more of them. A chunk that
//! arrives twice proves that it was slow and not lost, so the timer then adopts the measured time.
//! A loss alone does not slow the retries. Nor does a stall, after which the copies arrive together.

use crate::apply::snapshots::PIN_IDLE_MS;

/// Time after which a chunk is requested again, at the default election timeout.
pub(super) const RETRY_MS: u64 = 2_000;
/// The longest time between two requests, which keeps the sender's snapshot pinned.
const REQUEST_GAP_MS_MAX: u64 = PIN_IDLE_MS * 3 / 4;
const RETRY_MS_MAX: u64 = PIN_IDLE_MS / 2;
/// A fetch is aborted after this many of the shortest retry intervals without progress.
const IDLE_RETRIES: u64 = 10;

#[derive(Debug)]
pub(super) struct ChunkTimer {
    shortest_retry_ms: u64,
    retry_ms: u64,
    /// When the awaited chunk was first requested.
    wanted_ms: u64,
    /// How long the previous chunk took from its first request.
    took_ms: u64,
    /// When the previous chunk last arrived.
    arrived_ms: u64,
    /// When the awaited chunk was last requested.
    asked_ms: u64,
    progress_ms: u64,
    /// How often the request for the awaited chunk was repeated.
    repeats: u32,
    /// How many repetitions of earlier chunks may still arrive.
    surplus: u32,
}

impl ChunkTimer {
    pub fn new(shortest_retry_ms: u64) -> ChunkTimer {
        let shortest_retry_ms = shortest_retry_ms.min(RETRY_MS_MAX);
        ChunkTimer {
            shortest_retry_ms,
            retry_ms: shortest_retry_ms,
            wanted_ms: 0,
            took_ms: 0,
            arrived_ms: 0,
            asked_ms: 0,
            progress_ms: 0,
            repeats: 0,
            surplus: 0,
        }
    }

    /// Records the first request for a chunk.
    pub fn on_request(&mut self, now_ms: u64) {
        self.wanted_ms = now_ms;
        self.asked_ms = now_ms;
        self.progress_ms = now_ms;
    }

    /// Records the arrival of the awaited chunk.
    pub fn on_chunk(&mut self, now_ms: u64) {
        self.took_ms = now_ms - self.wanted_ms;
        self.arrived_ms = now_ms;
        self.surplus += std::mem::take(&mut self.repeats);
        self.retry_ms = self.retry_ms.min(self.retry_ms_for(self.took_ms));
    }

    /// Records the arrival of a chunk that had arrived before.
    pub fn on_repetition(&mut self, now_ms: u64) {
        // One that nobody asked for must not keep a stuck fetch alive.
        if self.surplus == 0 {
            return;
        }
        self.surplus -= 1;

        let apart_ms = now_ms - self.arrived_ms;
        self.retry_ms = self.retry_ms_for(self.took_ms.min(apart_ms));
        self.arrived_ms = now_ms;

        // The link works, and the awaited chunk was queued behind this one.
        self.progress_ms = now_ms;
    }

    fn retry_ms_for(&self, chunk_ms: u64) -> u64 {
        (2 * chunk_ms).clamp(self.shortest_retry_ms, RETRY_MS_MAX)
    }

    /// Returns whether to request the awaited chunk again, and records that request.
    pub fn take_retry(&mut self, now_ms: u64) -> bool {
        let retry_at_ms = self.asked_ms.max(self.progress_ms) + self.retry_ms;
        let is_due = now_ms >= retry_at_ms.min(self.asked_ms + REQUEST_GAP_MS_MAX);
        if is_due {
            self.asked_ms = now_ms;
            self.repeats += 1;
        }
        is_due
    }

    pub fn has_expired(&self, now_ms: u64) -> bool {
        let idle_ms = (IDLE_RETRIES * self.shortest_retry_ms).max(2 * self.retry_ms);
        now_ms >= self.progress_ms + idle_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a timer whose first chunk has arrived at `took_ms`, after one repeated request. The next
    /// chunk is requested at that time.
    fn after_a_retry(took_ms: u64) -> ChunkTimer {
        let mut timer = ChunkTimer::new(RETRY_MS);
        timer.on_request(0);
        assert!(timer.take_retry(RETRY_MS));
        timer.on_chunk(took_ms);
        timer.on_request(took_ms);
        timer
    }

    #[test]
    fn a_lost_chunk_does_not_slow_the_retries() {
        let mut timer = after_a_retry(3_000);
        assert!(!timer.take_retry(3_000 + RETRY_MS - 1));
        assert!(timer.take_retry(3_000 + RETRY_MS));
    }

    #[test]
    fn a_chunk_that_arrives_twice_makes_the_timer_wait_twice_as_long_as_it_took() {
        let mut timer = after_a_retry(3_000);
        timer.on_repetition(6_000);
        assert!(!timer.take_retry(11_999));
        assert!(timer.take_retry(12_000));
    }

    #[test]
    fn a_stall_does_not_slow_the_retries() {
        let mut timer = after_a_retry(14_000);
        timer.on_repetition(14_001);
        assert!(timer.take_retry(14_001 + RETRY_MS));
    }

    #[test]
    fn a_fast_chunk_restores_the_shortest_interval() {
        let mut timer = after_a_retry(3_000);
        timer.on_repetition(6_000);
        timer.on_chunk(6_100);

        timer.on_request(6_100);
        timer.on_chunk(6_200);
        timer.on_request(6_200);
        assert!(timer.take_retry(6_200 + RETRY_MS));
    }

    #[test]
    fn the_next_request_comes_before_the_senders_pin_expires() {
        let mut timer = after_a_retry(40_000);
        timer.on_repetition(80_000);
        assert!(timer.take_retry(40_000 + PIN_IDLE_MS - 1));
    }

    #[test]
    fn a_repetition_that_nobody_asked_for_does_not_keep_a_fetch_alive() {
        let idle_ms = IDLE_RETRIES * RETRY_MS;
        let mut timer = ChunkTimer::new(RETRY_MS);
        timer.on_request(0);
        timer.on_repetition(idle_ms - 1);
        assert!(!timer.has_expired(idle_ms - 1));
        assert!(timer.has_expired(idle_ms));
    }
}
