//! Rate limiting for log lines that any remote party could trigger in bulk. It allows one line of
//! each kind every ten seconds, and counts the suppressed lines.
#![allow(clippy::disallowed_methods, reason = "log output is rate-limited in real time")]

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const EVERY: Duration = Duration::from_secs(10);
/// Maximum number of kinds tracked separately. Any further kinds share one limit.
const KINDS_MAX: usize = 64;

/// A rate limiter for log lines, keyed by the kind of line.
#[derive(Debug, Default)]
pub struct LogLimiter {
    kinds: Mutex<BTreeMap<String, Kind>>,
}

#[derive(Debug)]
struct Kind {
    since: Instant,
    left_out: u64,
}

impl LogLimiter {
    /// Creates a rate limiter that has not seen any lines.
    pub const fn new() -> LogLimiter {
        LogLimiter { kinds: Mutex::new(BTreeMap::new()) }
    }

    /// Returns `None` if a line of this kind must be suppressed. Otherwise returns the number of
    /// such lines suppressed since the last one.
    pub fn due(&self, kind: &str) -> Option<u64> {
        self.due_at(kind, Instant::now())
    }

    fn due_at(&self, kind: &str, now: Instant) -> Option<u64> {
        let mut kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
        let is_expired = |kind: &Kind| now.saturating_duration_since(kind.since) >= EVERY;
        if kinds.len() >= KINDS_MAX {
            kinds.retain(|_, kind| !is_expired(kind));
        }
        let has_capacity = kinds.len() < KINDS_MAX;
        let kind = if has_capacity || kinds.contains_key(kind) { kind } else { "" };
        match kinds.get_mut(kind) {
            Some(known) if !is_expired(known) => {
                known.left_out += 1;
                None
            }
            Some(known) => {
                known.since = now;
                Some(std::mem::take(&mut known.left_out))
            }
            None => {
                kinds.insert(kind.to_string(), Kind { since: now, left_out: 0 });
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lines_are_suppressed_and_counted() {
        let lines = LogLimiter::default();
        let start = Instant::now();
        assert_eq!(lines.due_at("a", start), Some(0));
        assert_eq!(lines.due_at("a", start), None);
        assert_eq!(lines.due_at("a", start), None);
        assert_eq!(lines.due_at("b", start), Some(0));
        assert_eq!(lines.due_at("a", start + EVERY), Some(2));
        assert_eq!(lines.due_at("a", start + EVERY), None);
    }

    #[test]
    fn the_number_of_kinds_is_bounded() {
        let lines = LogLimiter::default();
        let start = Instant::now();
        let logged = (0..10_000).filter(|n| lines.due_at(&n.to_string(), start).is_some()).count();
        assert_eq!(logged, KINDS_MAX + 1);
        assert_eq!(lines.kinds.lock().unwrap().len(), KINDS_MAX + 1);
    }
}
