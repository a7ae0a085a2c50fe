//! A minimal executor that runs one future on a dedicated thread, and parks the thread while it is
//! idle.
//!
//! Waking the future takes one system call, or none if it is already awake, and timers need no
//! timer wheel. A runtime that supports sockets costs more: it needs an event descriptor and a
//! poll, and often two wake-ups per timer. The price is that the future can wait only for wakers
//! and for timers set with `alarm`, not for sockets, and the thread runs no other tasks. When a
//! timer expires, the executor polls the top-level future but calls no waker. A combinator that
//! polls only its woken children therefore misses the timer.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this executor sleeps by the real clock"
)]

use super::BoxFuture;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Instant;

thread_local! {
    /// The earliest pending timer: the time at which `run` polls its future even without a wake-up.
    /// `Some(None)` means that no timer is pending. `None` means that this thread is not inside
    /// `run`.
    static ALARM: Cell<Option<Option<Instant>>> = const { Cell::new(None) };
}

struct Sleeper {
    thread: Thread,
    /// Whether the waker has been called. The thread's park token cannot replace this flag, because
    /// code that parks the thread during a poll could consume the token.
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

/// Runs the future to completion on this thread.
pub fn run(mut task: BoxFuture<()>) {
    let thread = std::thread::current();
    let sleeper = Arc::new(Sleeper { thread, is_woken: AtomicBool::new(true) });
    let waker = Waker::from(sleeper.clone());
    loop {
        if sleeper.is_woken.swap(false, Ordering::AcqRel) || is_expired(ALARM.get().flatten()) {
            // Clear the alarm time. Timers that are still pending set it again during the poll.
            ALARM.set(Some(None));
            if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                ALARM.set(None);
                return;
            }
        } else if let Some(at) = ALARM.get().flatten() {
            super::memory::release_freed();
            std::thread::park_timeout(at.saturating_duration_since(Instant::now()));
        } else {
            std::thread::park();
        }
    }
}

fn is_expired(alarm: Option<Instant>) -> bool {
    alarm.is_some_and(|at| Instant::now() >= at)
}

/// Returns whether the current thread is inside `run`.
pub fn is_here() -> bool {
    ALARM.get().is_some()
}

/// Runs `work` as if this thread were not inside `run`, so that it uses Tokio's timers.
pub fn without_alarms<T>(work: impl FnOnce() -> T) -> T {
    let alarm = ALARM.take();
    let result = work();
    ALARM.set(alarm);
    result
}

/// Returns `Ready` if the time `at` has passed. Otherwise makes `run` poll its future again at that
/// time. Panics if the current thread is not inside `run`.
pub fn alarm(at: Instant) -> Poll<()> {
    let earliest = ALARM.get().expect("alarms belong to the future that `run` was given");
    if Instant::now() >= at {
        return Poll::Ready(());
    }
    ALARM.set(Some(Some(earliest.map_or(at, |other| other.min(at)))));
    Poll::Pending
}
