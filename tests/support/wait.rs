//! Waits for a condition by polling it: [`until`] in blocking code, and [`until_async`] in async
//! code. [`Wait`] has the same two for another time limit, and forms that do not panic.
//!
//! The condition is a closure that returns a `bool`, an `Option` or a `Result`. The wait returns
//! the value of the first `Some` or `Ok`. A timeout reports the last `Err`, so put there whatever
//! explains the failure:
//!
//! ```text
//! wait::until("the file exists", || path.exists());
//! let leader = wait::until("a leader", || members.iter().position(is_leader));
//! wait::until("the member joins", || wait::require(has_joined(), || member.log_text()));
//! ```

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Timeout for waits that are expected to succeed, long enough for the slowest machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Polls `check` until it succeeds. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn until<C: Check>(what: &str, check: impl FnMut() -> C) -> C::Value {
    Wait::within(WAIT_TIMEOUT).until(what, check)
}

/// Like [`until`], but lets the runtime's other tasks run between the polls. The compiler cannot
/// prove that this future is `Send`, so `tokio::spawn` does not accept it.
pub async fn until_async<C: Check>(what: &str, check: impl AsyncFnMut() -> C) -> C::Value {
    Wait::within(WAIT_TIMEOUT).until_async(what, check).await
}

/// Adds to a condition the text that a timeout reports.
pub fn require(holds: bool, seen: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(seen()) }
}

/// How long to wait, and how often to poll. The condition is always checked at least once.
#[derive(Clone, Copy)]
pub struct Wait {
    limit: Duration,
    interval: Option<Duration>,
}

impl Wait {
    pub const fn within(limit: Duration) -> Wait {
        Wait { limit, interval: None }
    }

    pub const fn seconds(limit: u64) -> Wait {
        Wait::within(Duration::from_secs(limit))
    }

    /// Polls at a fixed interval, for a test that must react promptly or must poll rarely.
    pub const fn every_ms(self, interval: u64) -> Wait {
        Wait { interval: Some(Duration::from_millis(interval)), ..self }
    }

    #[track_caller]
    pub fn until<C: Check>(self, what: &str, check: impl FnMut() -> C) -> C::Value {
        self.expect(what, self.try_until(check))
    }

    pub async fn until_async<C: Check>(
        self,
        what: &str,
        check: impl AsyncFnMut() -> C,
    ) -> C::Value {
        self.expect(what, self.try_until_async(check).await)
    }

    /// Like `until`, but returns the last failure instead of panicking.
    pub fn try_until<C: Check>(self, mut check: impl FnMut() -> C) -> Result<C::Value, String> {
        let begun = Instant::now();
        loop {
            let seen = match check().into_result() {
                Ok(value) => return Ok(value),
                Err(seen) => seen,
            };
            std::thread::sleep(self.pause_after(begun.elapsed()).ok_or(seen)?);
        }
    }

    /// Like `until_async`, but returns the last failure instead of panicking.
    pub async fn try_until_async<C: Check>(
        self,
        mut check: impl AsyncFnMut() -> C,
    ) -> Result<C::Value, String> {
        let begun = Instant::now();
        loop {
            let seen = match check().await.into_result() {
                Ok(value) => return Ok(value),
                Err(seen) => seen,
            };
            tokio::time::sleep(self.pause_after(begun.elapsed()).ok_or(seen)?).await;
        }
    }

    /// Returns how long to sleep before the next poll, or `None` if the time is up.
    fn pause_after(self, waited: Duration) -> Option<Duration> {
        let left = self.limit.checked_sub(waited).filter(|left| !left.is_zero())?;

        // A short wait ends promptly, and a long one leaves the CPU to the servers.
        let growing = (waited / 4).clamp(PAUSE_MIN, PAUSE_MAX);
        Some(self.interval.unwrap_or(growing).min(left))
    }

    #[track_caller]
    fn expect<T>(self, what: &str, result: Result<T, String>) -> T {
        match result {
            Ok(value) => value,
            Err(seen) => panic!("not within {:?}: {what}\n{seen}", self.limit),
        }
    }
}

/// The result of one poll.
pub trait Check {
    type Value;

    /// Returns the awaited value, or else what was seen instead.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Check for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        require(self, String::new)
    }
}

impl<T> Check for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Check for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}
