//! One future on a thread of its own that the kernel keeps asleep while there is nothing to do.
//!
//! Waking it is one call, and none while it is awake; its alarms need no timer wheel. A runtime with
//! sockets takes an event descriptor and a poll for the same, and often two wake-ups for one timer. In
//! return only wakers and `alarm` work here: no sockets, no other tasks, and nothing that polls only those
//! of its futures that were woken.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "what it does is to sleep by the real clock"
)]

use super::BoxFuture;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Instant;

thread_local! {
    /// On threads of `run`: when the future wants to be polled again, even if nobody wakes it.
    static ALARM: Cell<Option<Option<Instant>>> = const { Cell::new(None) };
}

struct Sleeper {
    thread: Thread,
    /// The thread's own token could be taken by whatever else sleeps within a poll.
    is_woken: AtomicBool,
}

impl Wake for Sleeper {
    fn wake(self: Arc<Sleeper>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Sleeper>) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.thread.unpark();
        }
    }
}

/// Runs the future to its end on this thread.
pub fn run(mut task: BoxFuture<()>) {
    let thread = std::thread::current();
    let sleeper = Arc::new(Sleeper { thread, is_woken: AtomicBool::new(true) });
    let waker = Waker::from(sleeper.clone());
    loop {
        if sleeper.is_woken.swap(false, Ordering::AcqRel) || is_over(ALARM.get().flatten()) {
            // Whoever still waits for a moment says so again when it is polled.
            ALARM.set(Some(None));
            if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                ALARM.set(None);
                return;
            }
        } else if let Some(at) = ALARM.get().flatten() {
            super::memory::tidy();
            std::thread::park_timeout(at.saturating_duration_since(Instant::now()));
        } else {
            std::thread::park();
        }
    }
}

fn is_over(alarm: Option<Instant>) -> bool {
    alarm.is_some_and(|at| Instant::now() >= at)
}

/// Whether this thread is one of `run`.
pub fn is_here() -> bool {
    ALARM.get().is_some()
}

/// Ready from `at` on, and polled again then. Only on threads of `run`.
pub fn alarm(at: Instant) -> Poll<()> {
    let earliest = ALARM.get().expect("alarms belong to the future that `run` was given");
    if Instant::now() >= at {
        return Poll::Ready(());
    }
    ALARM.set(Some(Some(earliest.map_or(at, |other| other.min(at)))));
    Poll::Pending
}
