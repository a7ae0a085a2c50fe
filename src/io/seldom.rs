//! Rate limiting with exponential backoff for repeated log lines.
//!
//! Each event that may happen a thousand times a second, such as a failure to reach a peer or a
//! connection from an unknown peer, has its own `Seldom`. The first occurrence is logged
//! immediately. After that, one is logged per interval, and the interval doubles while the event
//! keeps recurring. Each line reports how many were suppressed before it.

use super::Mono;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// A rate limiter for one repeated log line. Its interval doubles from 5 up to 60 seconds.
#[derive(Debug)]
pub struct Seldom {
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
pub struct Told {
    /// The number of lines suppressed since the last one, or `None` if there were none. Callers log
    /// it in the field `left-out`.
    pub left_out: Option<u64>,
}

impl Seldom {
    const INTERVAL_MIN: Duration = Duration::from_secs(5);
    const INTERVAL_MAX: Duration = Duration::from_secs(60);

    /// Creates a rate limiter that allows the first line immediately.
    pub const fn new() -> Seldom {
        let state = State { next: Mono(0), interval: Duration::ZERO, left_out: 0 };
        Seldom { state: Mutex::new(state) }
    }

    /// Records an occurrence of the event. Returns `Some` if it should be logged.
    pub fn again(&self, now: Mono) -> Option<Told> {
        // A panic cannot leave the state half updated, so ignore poisoning.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if now < state.next {
            state.left_out += 1;
            return None;
        }
        let has_been_quiet = now.since(state.next) > Seldom::INTERVAL_MAX;
        let longer = (state.interval * 2).clamp(Seldom::INTERVAL_MIN, Seldom::INTERVAL_MAX);
        state.interval = if has_been_quiet { Seldom::INTERVAL_MIN } else { longer };
        state.next = now + state.interval;
        let left_out = std::mem::take(&mut state.left_out);
        Some(Told { left_out: (left_out > 0).then_some(left_out) })
    }

    /// Resets the rate limiter when the condition has ended, so that the next occurrence is logged
    /// immediately.
    pub fn over(&self) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        *state = State { next: Mono(0), interval: Duration::ZERO, left_out: 0 };
    }
}

impl Default for Seldom {
    fn default() -> Seldom {
        Seldom::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_becomes_a_few_lines_that_count_it() {
        let seldom = Seldom::new();
        let at = |millis: u64| Mono(millis * 1_000_000);
        let mut logged = Vec::new();
        for millis in (0..300_000).step_by(100) {
            if let Some(Told { left_out }) = seldom.again(at(millis)) {
                logged.push((millis / 1000, left_out));
            }
        }
        let expected =
            [(0, 0), (5, 49), (15, 99), (35, 199), (75, 399), (135, 599), (195, 599), (255, 599)];
        assert_eq!(logged, expected.map(|(second, count)| (second, (count > 0).then_some(count))));
        // The backoff restarts after a reset, and after a long time without the event.
        assert_eq!(seldom.again(at(300_000)), None);
        seldom.over();
        assert_eq!(seldom.again(at(300_100)), Some(Told { left_out: None }));
        assert!(seldom.again(at(500_000)).is_some());
        assert!(seldom.again(at(505_000)).is_some(), "the interval begins anew");
    }
}
