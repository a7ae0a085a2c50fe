//! Returns freed memory to the operating system.
//!
//! By itself, the allocator returns a thread's freed memory only while that thread is allocating
//! heavily. Without this module, a member that goes idle after a burst (such as starting thousands
//! of groups) would stay at its peak memory use.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the time affects only memory use, not behaviour"
)]

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

static RELEASE: OnceLock<fn()> = OnceLock::new();

thread_local! {
    static RELEASED_AT: Cell<Instant> = Cell::new(Instant::now());
}

/// Releases this thread's freed memory, at most once per second. Call it before the thread sleeps.
pub fn release_freed() {
    if let Some(release) = RELEASE.get()
        && RELEASED_AT.get().elapsed() >= RELEASE_INTERVAL
    {
        RELEASED_AT.set(Instant::now());
        release();
    }
}

/// Sets the function that `release_freed` calls. It must make the program's allocator return the
/// calling thread's freed memory to the operating system. The function can be set only once, and
/// until then `release_freed` does nothing.
pub fn set_release_hook(release: fn()) {
    let _ = RELEASE.set(release);
}
