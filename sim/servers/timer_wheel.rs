//! Cancellable timers for simulated members, on top of madsim's virtual clock.
//!
//! madsim's own sleep registers a new timer on each poll and never removes it, so a loop that waits
//! for "a message or the next tick" would be flooded with spurious wake-ups. Here a dropped sleep
//! removes its timer, and sleeps with the same deadline wake in the order of their registration.
//! One task drives the wheel. madsim sleeps for at least a millisecond, so shorter sleeps take that
//! long.

use super::select::race;
use super::tasks;
use crate::isolation::lock;
use madsim::time::TimeHandle;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::Notify;

#[derive(Default)]
struct Timers {
    next: u64,
    due: BTreeMap<(u64, u64), Waker>,
}

/// The timer wheel, which holds all sleeps of one run.
pub struct Wheel {
    time: TimeHandle,
    timers: Mutex<Timers>,
    earlier: Notify,
}

impl Wheel {
    /// Creates the wheel and spawns its task. Must be called inside a madsim runtime.
    pub fn new() -> Arc<Wheel> {
        let wheel = Arc::new(Wheel {
            time: TimeHandle::current(),
            timers: Mutex::default(),
            earlier: Notify::new(),
        });
        tasks::spawn(wheel.clone().drive());
        wheel
    }

    fn timers(&self) -> MutexGuard<'_, Timers> {
        lock(&self.timers)
    }

    /// Returns the virtual nanoseconds since the run began.
    pub fn now(&self) -> u64 {
        u64::try_from(self.time.elapsed().as_nanos()).expect("virtual time fits in u64 nanoseconds")
    }

    pub fn now_us(&self) -> u64 {
        self.now() / 1_000
    }

    pub fn sleep_until(self: &Arc<Self>, at: u64) -> Sleep {
        Sleep { wheel: self.clone(), at, timer: None }
    }

    pub fn sleep_us(self: &Arc<Self>, us: u64) -> Sleep {
        self.sleep_until(self.now() + us * 1_000)
    }

    async fn drive(self: Arc<Self>) {
        loop {
            let now = self.now();
            let mut due = Vec::new();
            let first = {
                let mut timers = self.timers();
                while let Some(entry) = timers.due.first_entry()
                    && entry.key().0 <= now
                {
                    due.push(entry.remove());
                }
                timers.due.first_key_value().map(|(key, _)| key.0)
            };
            due.into_iter().for_each(Waker::wake);
            match first {
                Some(at) => {
                    let wait = Duration::from_nanos(at.saturating_sub(self.now()));
                    let sleep = self.time.sleep_until(self.time.now_instant() + wait);
                    race(self.earlier.notified(), sleep).await;
                }
                None => self.earlier.notified().await,
            }
        }
    }
}

/// A future that completes at a virtual time. Dropping it cancels its timer.
pub struct Sleep {
    wheel: Arc<Wheel>,
    at: u64,
    timer: Option<((u64, u64), Waker)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.wheel.now() >= self.at {
            return Poll::Ready(());
        }
        if self.timer.as_ref().is_some_and(|(_, waker)| waker.will_wake(cx.waker())) {
            return Poll::Pending;
        }
        let this = &mut *self;
        let mut timers = this.wheel.timers();
        if let Some((key, _)) = this.timer.take() {
            timers.due.remove(&key);
        }
        let first = timers.due.first_key_value().is_none_or(|(key, _)| key.0 > this.at);
        timers.next += 1;
        let key = (this.at, timers.next);
        timers.due.insert(key, cx.waker().clone());
        drop(timers);
        this.timer = Some((key, cx.waker().clone()));
        if first {
            self.wheel.earlier.notify_one();
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some((key, _)) = self.timer.take() {
            self.wheel.timers().due.remove(&key);
        }
    }
}
