//! Gives hyper its timers and tasks, from a `Clock` and from whatever runs the current client thread.

use hyper_util::rt::TokioExecutor;
use quorate_engine::io::{BoxFuture, Clock, Mono};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// Starts tasks that end with their client thread.
#[derive(Clone)]
pub struct Spawner(Arc<dyn Fn(BoxFuture<()>) + Send + Sync>);

impl Spawner {
    pub fn new(spawn: impl Fn(BoxFuture<()>) + Send + Sync + 'static) -> Spawner {
        Spawner(Arc::new(spawn))
    }

    /// Returns a spawner for the Tokio runtime of the thread that calls `spawn`.
    pub(crate) fn on_current_runtime() -> Spawner {
        Spawner::new(|task| hyper::rt::Executor::execute(&TokioExecutor::new(), task))
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0(Box::pin(task));
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, task: F) {
        self.spawn(task);
    }
}

/// A `Clock` in the form that hyper needs.
#[derive(Clone)]
pub(crate) struct HyperTimer {
    clock: Arc<dyn Clock>,
    /// One moment in both representations. hyper only compares and adds to the instants that it gets.
    origin: (Instant, Mono),
}

impl HyperTimer {
    #[allow(clippy::disallowed_methods, reason = "there is no other way to make an `Instant`")]
    pub fn new(clock: Arc<dyn Clock>) -> HyperTimer {
        HyperTimer { origin: (Instant::now(), clock.now()), clock }
    }

    fn timer_at(&self, at: Mono) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Sleep(Mutex::new(self.clock.sleep_until(at))))
    }
}

impl hyper::rt::Timer for HyperTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.timer_at(self.clock.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.timer_at(self.origin.1 + deadline.saturating_duration_since(self.origin.0))
    }

    fn now(&self) -> Instant {
        self.origin.0 + self.clock.now().since(self.origin.1)
    }
}

/// The mutex is never locked. It only makes the timer `Sync`, as hyper requires.
struct Sleep(Mutex<BoxFuture<()>>);

impl hyper::rt::Sleep for Sleep {}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        let polled = timer.as_mut().poll(cx);

        // hyper may poll a timer again after it has fired, which a `Clock` does not allow.
        if polled.is_ready() {
            *timer = Box::pin(std::future::poll_fn(|_| Poll::Ready(())));
        }
        polled
    }
}

/// A timer that can be polled any number of times after it has fired.
pub(crate) fn sleep(clock: &dyn Clock, duration: Duration) -> BoxFuture<()> {
    Box::pin(Sleep(Mutex::new(clock.sleep_until(clock.now() + duration))))
}
