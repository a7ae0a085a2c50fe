//! Points at which a simulated run does something legal but rare, after FoundationDB's BUGGIFY.
//!
//! Production limits are too large for a short run to reach, and some branches depend on luck. A
//! point lets a seed choose the small limit or the rare branch. Either choice must be correct,
//! because the simulator checks the same invariants with both.
//!
//! Points are active only on a thread that has called `enable`, which needs the feature `buggify`.
//! Only the simulator sets that feature. Without it, each point compiles to its usual choice.

use std::sync::{TryLockError, TryLockResult};

#[cfg(feature = "buggify")]
pub use simulated::{enable, uses};
#[cfg(feature = "buggify")]
pub use simulated::{set_scheduler, shrink_all_limits};

/// Returns `small` throughout the runs that activate the point `name`, and `usual` otherwise.
#[inline(always)]
pub fn limit<T>(name: &'static str, usual: T, small: T) -> T {
    if simulated::are_all_limits_small() || simulated::is_active(name) { small } else { usual }
}

/// Returns whether to take a rare branch. In the runs that activate the point `name`, this is true
/// for about one call in `one_in`. Otherwise it is always false.
#[inline(always)]
pub fn sometimes(name: &'static str, one_in: u64) -> bool {
    simulated::is_active(name) && simulated::draw().is_multiple_of(one_in)
}

/// Marks a point at which a simulated scheduler may run another thread.
#[inline(always)]
pub fn preempt() {
    simulated::schedule(&|| false);
}

/// Like `preempt`, but also lets other threads run for as long as `try_lock` finds its lock held.
#[inline(always)]
pub fn before_lock<G>(try_lock: impl Fn() -> TryLockResult<G>) {
    simulated::schedule(&|| matches!(try_lock(), Err(TryLockError::WouldBlock)));
}

#[cfg(not(feature = "buggify"))]
mod simulated {
    #[inline(always)]
    pub fn schedule(_: &dyn Fn() -> bool) {}

    #[inline(always)]
    pub fn are_all_limits_small() -> bool {
        false
    }

    #[inline(always)]
    pub fn is_active(_: &str) -> bool {
        false
    }

    #[inline(always)]
    pub fn draw() -> u64 {
        1
    }
}

#[cfg(feature = "buggify")]
mod simulated {
    use crate::types::prng::Prng;
    use std::cell::Cell;

    /// A run activates one point in this many. With all of them active, the small limits would
    /// hide the interactions that only large batches have.
    const ACTIVE_ONE_IN: u64 = 4;

    /// Runs other threads, at least until its argument says that this one is not blocked.
    type Scheduler = fn(&dyn Fn() -> bool);

    thread_local! {
        static SCHEDULER: Cell<Option<Scheduler>> = const { Cell::new(None) };
        static ARE_ALL_LIMITS_SMALL: Cell<bool> = const { Cell::new(false) };
        static SEED: Cell<Option<u64>> = const { Cell::new(None) };
        static USES: Cell<u64> = const { Cell::new(0) };
        static DRAWS: Cell<u64> = const { Cell::new(0) };
    }

    /// Activates the points that `seed` selects on this thread, or none if it is `None`.
    pub fn enable(seed: Option<u64>) {
        SEED.set(seed);
        USES.set(0);
        DRAWS.set(0);
        ARE_ALL_LIMITS_SMALL.set(false);
    }

    /// Activates every `limit` on this thread, until the next `enable`.
    pub fn shrink_all_limits() {
        ARE_ALL_LIMITS_SMALL.set(true);
    }

    pub(super) fn are_all_limits_small() -> bool {
        ARE_ALL_LIMITS_SMALL.get()
    }

    /// Sets the scheduler of the simulated threads that share this real one.
    pub fn set_scheduler(scheduler: Option<Scheduler>) {
        SCHEDULER.set(scheduler);
    }

    pub(super) fn schedule(is_blocked: &dyn Fn() -> bool) {
        if let Some(scheduler) = SCHEDULER.get() {
            scheduler(is_blocked);
        }
    }

    /// Returns how often this thread has reached an active point since `enable`.
    pub fn uses() -> u64 {
        USES.get()
    }

    pub(super) fn is_active(name: &str) -> bool {
        let Some(seed) = SEED.get() else { return false };
        let is_active = Prng::stream(seed, name).chance(1, ACTIVE_ONE_IN);
        USES.set(USES.get() + u64::from(is_active));
        is_active
    }

    pub(super) fn draw() -> u64 {
        DRAWS.set(DRAWS.get() + 1);
        Prng::new(SEED.get().unwrap_or(0) ^ DRAWS.get()).next_u64()
    }
}
