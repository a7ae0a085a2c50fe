//! Recognises the repeated attempts of one call on a connection.
//!
//! Nothing in a request says that it is a repetition. So requests count as one call if they are equal,
//! have the same deadline, and each follows the refusal of the one before.

use quorate_engine::io::Mono;
use quorate_engine::runtime::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

/// A call is forgotten if it does not return within this time. etcd's Go client waits longest before it
/// reopens a keep-alive stream, for half a second.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Each further call of a connection looks like a new one at every attempt.
const CALLS_MAX: usize = 1_024;

/// The calls of one connection, by a hash of their requests.
#[derive(Debug, Default)]
pub(super) struct Attempts(Mutex<BTreeMap<u64, Call>>);

#[derive(Clone, Copy, Debug)]
struct Call {
    history: History,
    /// When the latest attempt was refused, or `None` while it waits.
    refused_at: Option<Mono>,
    /// Whether two attempts have overlapped, which shows that they belong to different calls.
    is_ambiguous: bool,
}

/// The attempts that have come before the present one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct History {
    pub refusals: u32,
    pub began: Mono,
}

/// An attempt that waits. Its call is forgotten unless it is refused.
pub(super) struct Attempt<'a> {
    attempts: &'a Attempts,
    /// `None` if the call is not remembered.
    key: Option<u64>,
    pub history: History,
}

impl Call {
    fn is_over(&self, now: Mono) -> bool {
        self.refused_at.is_some_and(|at| now.since(at) > PAUSE_MAX)
    }
}

impl Attempts {
    pub fn begin(&self, key: u64, now: Mono) -> Attempt<'_> {
        let mut calls = lock(&self.0);
        let first = History { refusals: 0, began: now };
        let unremembered = Attempt { attempts: self, key: None, history: first };

        if calls.len() >= CALLS_MAX && !calls.contains_key(&key) {
            // A map that stays full is searched only now and then, because the keys are hashes.
            if key.is_multiple_of(64) {
                calls.retain(|_, call| !call.is_over(now));
            }
            return unremembered;
        }

        let new = Call { history: first, refused_at: Some(now), is_ambiguous: false };
        let call = calls.entry(key).or_insert(new);
        if call.is_over(now) {
            *call = new;
        }

        call.is_ambiguous |= call.refused_at.is_none();
        if call.is_ambiguous {
            call.refused_at = call.refused_at.map(|_| now);
            return unremembered;
        }

        call.refused_at = None;
        Attempt { attempts: self, key: Some(key), history: call.history }
    }
}

impl Attempt<'_> {
    /// Notes that the client is told to try again.
    pub fn refuse(mut self, now: Mono) {
        let Some(key) = self.key.take() else { return };

        let mut calls = lock(&self.attempts.0);
        let call = calls.get_mut(&key).expect("a call is kept while its attempt waits");
        call.history.refusals += 1;
        call.refused_at = Some(now);
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            lock(&self.attempts.0).remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0) + Duration::from_millis(ms)
    }

    fn refuse(attempts: &Attempts, key: u64, ms: u64) -> u32 {
        let attempt = attempts.begin(key, at(ms));
        let refusals = attempt.history.refusals;
        attempt.refuse(at(ms));
        refusals
    }

    #[test]
    fn a_call_is_remembered_until_it_stays_away_or_is_answered() {
        let attempts = Attempts::default();
        assert_eq!([0, 25, 50, 2_000].map(|ms| refuse(&attempts, 7, ms)), [0, 1, 2, 0]);
        assert_eq!(refuse(&attempts, 8, 2_000), 0);

        let answered = attempts.begin(7, at(2_100));
        assert_eq!(answered.history, History { refusals: 1, began: at(2_000) });
        drop(answered);
        assert_eq!(refuse(&attempts, 7, 2_200), 0);
    }

    #[test]
    fn equal_requests_that_overlap_are_no_repetitions() {
        let attempts = Attempts::default();
        let waiting = attempts.begin(7, at(0));
        assert_eq!(refuse(&attempts, 7, 1), 0);
        waiting.refuse(at(2));

        assert_eq!([500, 1_400, 2_300].map(|ms| refuse(&attempts, 7, ms)), [0, 0, 0]);
    }

    #[test]
    fn memory_is_bounded_and_is_reused() {
        let attempts = Attempts::default();
        for key in 0..3 * CALLS_MAX as u64 {
            refuse(&attempts, key, 0);
        }
        assert_eq!(lock(&attempts.0).len(), CALLS_MAX);

        assert_eq!([5_000, 5_001, 5_002].map(|ms| refuse(&attempts, 1 << 20, ms)), [0, 0, 1]);
    }
}
