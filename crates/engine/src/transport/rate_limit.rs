//! Rate limiting for work that remote parties trigger, such as answering member list requests and
//! writing log lines. Each event has a name, such as the remote host. The limiter bounds the events
//! per time window, both in total and per name, and counts the events that it refuses.
//!
//! Its memory is bounded: on reaching `NAMES_MAX` names, it forgets all of them.

use crate::io::Mono;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

const NAMES_MAX: usize = 1024;

/// A fixed-window rate limiter. It limits the events in total, and the events per name (such as a
/// remote host).
#[derive(Debug)]
pub struct RateLimiter {
    span: Duration,
    total: u32,
    each: u32,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    since: Option<Mono>,
    taken: u32,
    by_name: BTreeMap<String, u32>,
    left_out: u64,
}

impl RateLimiter {
    /// Creates a limiter for time windows of length `span`. Each window allows `total` events, of
    /// which at most `each` may have the same name.
    pub fn new(span: Duration, total: u32, each: u32) -> RateLimiter {
        RateLimiter { span, total, each, state: Mutex::default() }
    }

    /// Asks to allow one event for `name`. Returns `None` if the total limit or the limit for
    /// `name` is reached. Otherwise returns how many events were refused since the last allowed
    /// one.
    pub fn take(&self, now: Mono, name: &str) -> Option<u64> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.since.is_none_or(|since| now.since(since) >= self.span) {
            let left_out = state.left_out;
            *state = State { since: Some(now), left_out, ..State::default() };
        }
        if state.by_name.len() >= NAMES_MAX {
            state.by_name.clear();
        }
        let of_name = state.by_name.get(name).copied().unwrap_or(0);
        if of_name >= self.each || state.taken >= self.total {
            state.left_out += 1;
            return None;
        }
        state.by_name.insert(name.to_owned(), of_name + 1);
        state.taken += 1;
        Some(std::mem::take(&mut state.left_out))
    }
}

/// Returns the host of `host:port`, so that all connections from one machine share a limit.
pub fn host(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_and_all_together_have_a_bound() {
        let allowance = RateLimiter::new(Duration::from_nanos(100), 3, 2);
        let take = |at, name: &str| allowance.take(Mono(at), name);
        assert_eq!([take(0, "a"), take(1, "a"), take(2, "a")], [Some(0), Some(0), None]);
        assert_eq!([take(3, "b"), take(4, "b")], [Some(1), None], "three in all");
        assert_eq!([take(99, "c"), take(100, "c")], [None, Some(2)]);
        let many = RateLimiter::new(Duration::from_secs(1), u32::MAX, 1);
        for name in 0..3 * NAMES_MAX {
            assert!(many.take(Mono(0), &name.to_string()).is_some());
        }
        let names = many.state.lock().unwrap().by_name.len();
        assert!(names <= NAMES_MAX, "{names}");
    }

    #[test]
    fn a_host_is_the_same_on_all_its_ports() {
        assert_eq!(["10.0.0.1:5", "[::1]:5", "host"].map(host), ["10.0.0.1", "[::1]", "host"]);
    }
}
