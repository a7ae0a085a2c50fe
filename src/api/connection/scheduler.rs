//! Shares a client thread fairly among its connections, however many requests each has.
//!
//! A connection and all its HTTP/2 streams are one task, which runs for about one time slice at a
//! time. A connection that has used up a slice waits in line for its next one, and the thread polls
//! its sockets before each. Connections with little work skip the line, so their requests wait for
//! one slice of one busy connection.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a real thread is shared in real time"
)]

use crate::member::time_slice::TIME_SLICE;
use futures_util::task::{ArcWake, AtomicWaker, waker_ref};
use quorate_engine::io::{BoxFuture, Clock, until};
use quorate_engine::runtime::shared::lock;
use quorate_raft::buggify;
use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// A connection that uses less than one part in this many of its thread's time never waits in line.
const LIGHT_SHARE: u32 = 16;
/// A connection waits in line for at most this many times as long as it has run. Otherwise a flood of
/// new connections, which skip the line, could starve it.
const WAIT_FACTOR_MAX: u32 = 128;

thread_local! {
    /// A recent reading of the thread's CPU time, and when it was taken. Each costs a system call.
    static CPU_TIME: Cell<(Duration, Instant)> = Cell::new((cpu_time(), Instant::now()));
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Returns the thread's CPU time, less at most half a time slice.
fn recent_cpu_time(now: Instant) -> Duration {
    if now - CPU_TIME.get().1 > TIME_SLICE / 2 {
        CPU_TIME.set((cpu_time(), now));
    }
    CPU_TIME.get().0
}

/// The futures of one connection that can run, in the order in which they were woken. The connection
/// itself is one of them, so it reads no further requests until the earlier ones have begun.
#[derive(Clone, Default)]
pub(super) struct RunQueue(Arc<(Mutex<VecDeque<Runnable>>, AtomicWaker)>);

enum Runnable {
    New(BoxFuture<()>),
    /// The future at this position of `Futures::slots`.
    Woken(usize),
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for RunQueue {
    fn execute(&self, stream: F) {
        self.push(Runnable::New(Box::pin(stream)));
    }
}

impl RunQueue {
    fn push(&self, runnable: Runnable) {
        let (queue, task) = &*self.0;
        let mut queue = lock(queue);
        queue.push_back(runnable);
        // The task sleeps only while the queue is empty.
        let is_first = queue.len() == 1;
        drop(queue);
        if is_first {
            task.wake();
        }
    }

    /// Runs `connection` and its streams until it ends. `line` has one permit, and belongs to the thread.
    pub async fn run(self, connection: BoxFuture<()>, line: &Semaphore, clock: &dyn Clock) {
        self.push(Runnable::New(connection));
        let mut futures = Futures { queue: self, slots: Vec::new(), free: Vec::new() };
        let mut used = Duration::ZERO;
        let mut paused_at = Instant::now();
        loop {
            poll_fn(|cx| futures.poll_runnable(cx)).await;
            let mut turn = None;
            if used >= TIME_SLICE {
                turn = until(clock, clock.now() + used * WAIT_FACTOR_MAX, line.acquire()).await;
                tokio::task::yield_now().await;
                used = Duration::ZERO;
            }
            let began = Instant::now();
            let cpu_before = recent_cpu_time(began);
            used = used.saturating_sub((began - paused_at) / LIGHT_SHARE);

            // Simulated time stands still while code runs, so a slice would never end by itself.
            let mut end = began + TIME_SLICE;
            if buggify::sometimes("connection-slice-ends", 4) {
                end = began;
                used = TIME_SLICE;
            }

            // Tokio's own budget would end the slice after 128 operations.
            let slice = async { futures.run_until(end) };
            if !tokio::task::unconstrained(slice).await {
                return;
            }
            paused_at = Instant::now();
            let mut took = paused_at - began;
            if took > TIME_SLICE / 2 {
                // A connection is not charged for the time in which its thread was preempted.
                took = took.min(recent_cpu_time(paused_at).saturating_sub(cpu_before));
            }
            used += took;
            drop(turn);
        }
    }
}

struct SlotWaker {
    queue: RunQueue,
    position: usize,
    is_queued: AtomicBool,
}

impl ArcWake for SlotWaker {
    fn wake_by_ref(slot: &Arc<Self>) {
        if !slot.is_queued.swap(true, Ordering::AcqRel) {
            slot.queue.push(Runnable::Woken(slot.position));
        }
    }
}

/// The connection, in the first slot, and its streams. A slot's waker is reused, so a late wake-up
/// may poll another stream once without need.
struct Futures {
    queue: RunQueue,
    slots: Vec<(Option<BoxFuture<()>>, Arc<SlotWaker>)>,
    free: Vec<usize>,
}

impl Futures {
    fn poll_runnable(&mut self, cx: &Context<'_>) -> Poll<()> {
        let (queue, task) = &*self.queue.0;
        task.register(cx.waker());
        if lock(queue).is_empty() {
            return Poll::Pending;
        }
        // The task is awake, and need not be woken by its own futures.
        task.take();
        Poll::Ready(())
    }

    /// Polls futures until none can run, or until `end`. Returns false if the connection has ended.
    fn run_until(&mut self, end: Instant) -> bool {
        loop {
            let runnable = lock(&self.queue.0.0).pop_front();
            let position = match runnable {
                Some(Runnable::New(future)) => self.insert(future),
                Some(Runnable::Woken(position)) => position,
                None => return true,
            };
            let (future, waker) = &mut self.slots[position];
            waker.is_queued.swap(false, Ordering::AcqRel);
            let waker = waker_ref(waker);
            let mut cx = Context::from_waker(&waker);
            if future.take_if(|future| future.as_mut().poll(&mut cx).is_ready()).is_some() {
                self.free.push(position);
            }
            let is_open = self.slots[0].0.is_some();
            if !is_open || Instant::now() >= end {
                return is_open;
            }
        }
    }

    fn insert(&mut self, future: BoxFuture<()>) -> usize {
        let position = self.free.pop().unwrap_or(self.slots.len());
        if position == self.slots.len() {
            let waker = SlotWaker { queue: self.queue.clone(), position, is_queued: false.into() };
            self.slots.push((None, Arc::new(waker)));
        }
        self.slots[position].0 = Some(future);
        position
    }
}

impl Drop for Futures {
    /// Drops the streams that have not begun, each of which refers to the queue that holds it.
    fn drop(&mut self) {
        let unstarted = std::mem::take(&mut *lock(&self.queue.0.0));
        drop(unstarted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::rt::Executor;
    use quorate_engine::io::tokio_backend::TokioClock;
    use std::sync::atomic::AtomicUsize;
    use tokio::sync::Notify;

    #[tokio::test]
    async fn a_light_connection_does_not_wait_for_the_streams_of_busy_ones() {
        static LINE: Semaphore = Semaphore::const_new(1);
        static REQUEST: Notify = Notify::const_new();
        static SLICES: AtomicUsize = AtomicUsize::new(0);
        let clock = TokioClock::start();
        for queue in [(); 8].map(|()| RunQueue::default()) {
            let streams = queue.clone();
            let slice = || async {
                let end = cpu_time() + 2 * TIME_SLICE;
                while cpu_time() < end {}
                if SLICES.fetch_add(1, Ordering::Relaxed) == 20 {
                    REQUEST.notify_one();
                }
            };
            let connection = async move {
                (0..100).for_each(|_| streams.execute(slice()));
                std::future::pending().await
            };
            tokio::spawn(async move { queue.run(Box::pin(connection), &LINE, &clock).await });
        }
        REQUEST.notified().await;
        RunQueue::default().run(Box::pin(async {}), &LINE, &clock).await;
        assert!(SLICES.load(Ordering::Relaxed) <= 40);
    }
}
