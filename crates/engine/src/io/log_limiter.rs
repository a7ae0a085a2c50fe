//! Rate limiting for log lines that any remote party could trigger in bulk. Each kind of line has
//! its own `LogThrottle`, up to a fixed number of kinds.
//!
//! Use a `LogThrottle` for one line, and a `LogLimiter` for a line that is limited per peer or per
//! cause. Neither suits the core, whose parts report events instead of logging, and space them by the
//! election timeout.
#![allow(clippy::disallowed_methods, reason = "real listeners limit their log in real time")]

use super::{LogThrottle, Mono};
use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Instant;

/// Maximum number of kinds of log line that each get their own rate limit. All further kinds share
/// a single rate limit.
const KINDS_MAX: usize = 64;

/// A rate limiter for log lines, keyed by the kind of line.
#[derive(Debug, Default)]
pub struct LogLimiter {
    kinds: Mutex<BTreeMap<String, LogThrottle>>,
}

impl LogLimiter {
    /// Creates a rate limiter that has not seen any lines.
    pub const fn new() -> LogLimiter {
        LogLimiter { kinds: Mutex::new(BTreeMap::new()) }
    }

    /// Returns `None` if a line of this kind must be suppressed. Otherwise returns the number of
    /// such lines suppressed since the last one.
    pub fn due(&self, kind: &str) -> Option<u64> {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        self.due_at(kind, Mono(0) + START.elapsed())
    }

    /// Like `due`, for a caller with a `Clock`, which may be simulated.
    pub(crate) fn due_at(&self, kind: &str, now: Mono) -> Option<u64> {
        let mut kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
        if kinds.len() >= KINDS_MAX && !kinds.contains_key(kind) {
            kinds.retain(|_, throttle| throttle.suppresses(now));
        }
        let kind = if kinds.len() < KINDS_MAX || kinds.contains_key(kind) { kind } else { "" };
        let permit = kinds.entry(kind.to_string()).or_default().record(now)?;
        Some(permit.left_out.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn repeated_lines_are_suppressed_and_counted() {
        let lines = LogLimiter::default();
        let (start, later) = (Mono(0), Mono(0) + Duration::from_secs(10));
        assert_eq!(lines.due_at("a", start), Some(0));
        assert_eq!(lines.due_at("a", start), None);
        assert_eq!(lines.due_at("a", start), None);
        assert_eq!(lines.due_at("b", start), Some(0));
        assert_eq!(lines.due_at("a", later), Some(2));
        assert_eq!(lines.due_at("a", later), None);
    }

    #[test]
    fn the_number_of_kinds_is_bounded() {
        let lines = LogLimiter::default();
        let logged = (0..10_000).filter(|n| lines.due_at(&n.to_string(), Mono(0)).is_some());
        assert_eq!(logged.count(), KINDS_MAX + 1);
        assert_eq!(lines.kinds.lock().unwrap().len(), KINDS_MAX + 1);
    }
}
