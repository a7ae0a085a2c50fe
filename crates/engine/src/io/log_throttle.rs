//! Rate limiting with exponential backoff for repeated log lines.
//!
//! Each event that may happen a thousand times a second, such as a failure to reach a peer or a
//! connection from an unknown peer, has its own `LogThrottle`. The first occurrence is logged
//! immediately. After that, one is logged per interval, and the interval doubles while the event
//! keeps recurring. Each line reports how many were suppressed before it.

use super::Mono;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// A rate limiter for one repeated log line. Its interval doubles from 5 up to 60 seconds.
#[derive(Debug)]
pub struct LogThrottle {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Lines are suppressed until this time.
    next: Mono,
    interval: Duration,
    left_out: u64,
}

/// Permission to write the log line now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPermit {
    /// The number of lines suppressed since the last one, or `None` if there were none. Callers log
    /// it in the field `left-out`.
    pub left_out: Option<u64>,
}

impl LogThrottle {
    const INTERVAL_MIN: Duration = Duration::from_secs(5);
    const INTERVAL_MAX: Duration = Duration::from_secs(60);

    /// Creates a rate limiter that allows the first line immediately.
    pub const fn new() -> LogThrottle {
        let state = State { next: Mono(0), interval: Duration::ZERO, left_out: 0 };
        LogThrottle { state: Mutex::new(state) }
    }

    /// Records an occurrence of the event. Returns `Some` if it should be logged.
    pub fn record(&self, now: Mono) -> Option<LogPermit> {
        // A panic cannot leave the state half updated, so ignore poisoning.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if now < state.next {
            state.left_out += 1;
            return None;
        }
        let has_been_quiet = now.since(state.next) > LogThrottle::INTERVAL_MAX;
        let longer =
            (state.interval * 2).clamp(LogThrottle::INTERVAL_MIN, LogThrottle::INTERVAL_MAX);
        state.interval = if has_been_quiet { LogThrottle::INTERVAL_MIN } else { longer };
        state.next = now + state.interval;
        let left_out = std::mem::take(&mut state.left_out);
        Some(LogPermit { left_out: (left_out > 0).then_some(left_out) })
    }

    /// Returns whether an occurrence at `now` would be suppressed.
    pub(super) fn suppresses(&self, now: Mono) -> bool {
        now < self.state.lock().unwrap_or_else(PoisonError::into_inner).next
    }

    /// Resets the rate limiter when the condition has ended, so that the next occurrence is logged
    /// immediately.
    pub fn reset(&self) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        *state = State { next: Mono(0), interval: Duration::ZERO, left_out: 0 };
    }
}

impl Default for LogThrottle {
    fn default() -> LogThrottle {
        LogThrottle::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_becomes_a_few_lines_that_count_it() {
        let throttle = LogThrottle::new();
        let at = |millis: u64| Mono(millis * 1_000_000);
        let mut logged = Vec::new();
        for millis in (0..300_000).step_by(100) {
            if let Some(LogPermit { left_out }) = throttle.record(at(millis)) {
                logged.push((millis / 1000, left_out));
            }
        }
        let expected =
            [(0, 0), (5, 49), (15, 99), (35, 199), (75, 399), (135, 599), (195, 599), (255, 599)];
        assert_eq!(logged, expected.map(|(second, count)| (second, (count > 0).then_some(count))));
        // The interval returns to its minimum after a `reset`, and after a long time without the
        // event.
        assert_eq!(throttle.record(at(300_000)), None);
        throttle.reset();
        assert_eq!(throttle.record(at(300_100)), Some(LogPermit { left_out: None }));
        assert!(throttle.record(at(500_000)).is_some());
        assert!(throttle.record(at(505_000)).is_some(), "the interval begins again");
    }
}
