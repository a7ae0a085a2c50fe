//! Time for the async code: a monotonic clock for durations and deadlines, and a wall clock for
//! display.

use super::BoxFuture;
use crate::io::biased_select;
use std::future::Future;
use std::ops::{Add, Sub};
use std::time::Duration;

/// A monotonic time, in nanoseconds since an arbitrary start. Changes to the wall clock do not
/// affect it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mono(pub u64);

impl Mono {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Mono) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Mono {
    type Output = Mono;
    /// Adds a duration. The sum saturates at `u64::MAX` nanoseconds (about 584 years), which serves
    /// as "never".
    fn add(self, duration: Duration) -> Mono {
        Mono(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Mono> for Mono {
    type Output = Duration;
    fn sub(self, earlier: Mono) -> Duration {
        self.since(earlier)
    }
}

/// A source of time and timers.
pub trait Clock: Send + Sync {
    /// Returns the current monotonic time.
    fn now(&self) -> Mono;
    /// Returns the wall-clock time in milliseconds since the Unix epoch. Use it only for display,
    /// because the wall clock may jump in either direction.
    fn wall_ms(&self) -> u64;
    /// Returns a future that completes at `at`, or immediately if `at` has passed.
    fn sleep_until(&self, at: Mono) -> BoxFuture<()>;
}

/// Runs `future` with a deadline. Returns `None` and drops the future if it has not completed by
/// `at`.
pub async fn until<T>(clock: &dyn Clock, at: Mono, future: impl Future<Output = T>) -> Option<T> {
    biased_select! {
        value = future => Some(value),
        () = clock.sleep_until(at) => None,
    }
}
