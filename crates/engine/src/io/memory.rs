//! Returns freed memory to the operating system.
//!
//! The allocator releases memory only while a thread allocates heavily. Without this module, an
//! idle member would stay at its peak memory use after a burst, such as a start with thousands of
//! groups.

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

/// Sets the function that makes the program's allocator release the calling thread's freed memory.
/// Only the first call has an effect. Without one, `release_freed` does nothing.
pub fn set_release_hook(release: fn()) {
    let _ = RELEASE.set(release);
}
