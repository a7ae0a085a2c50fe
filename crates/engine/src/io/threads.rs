//! What happens when a task panics, and when the system refuses a thread. Neither goes unnoticed.
#![allow(clippy::disallowed_methods, reason = "threads are what this file is for")]

use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::mpsc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// Linux reports both limits as EAGAIN.
pub(crate) const LIMIT_HINT: &str = "the limit on memory or on threads may be too low";

/// Limits the threads of `run_blocking`. A name lookup outlives its caller's timeout, so they pile
/// up while a name server is silent.
static BLOCKING_CALLS: Semaphore = Semaphore::const_new(256);

/// Runs `work`, and aborts the process if it panics, so that a supervisor restarts the member. A
/// panic means that an invariant is broken, and other tasks would wait for this one forever.
pub fn abort_on_panic<T>(task: &str, work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let formatted = panic.downcast_ref::<String>().map(String::as_str);
        let cause = formatted.or(panic.downcast_ref::<&str>().copied());
        tracing::error!(task, cause, "a thread panicked; aborting the process");
        std::process::abort()
    })
}

/// Runs `task` under `abort_on_panic`. Tokio alone would drop a task that panics, and carry on.
pub async fn essential(name: &str, task: impl Future<Output = ()>) {
    let mut task = pin!(task);
    poll_fn(|cx| abort_on_panic(name, || task.as_mut().poll(cx))).await;
}

/// Starts a thread that runs `work` under `abort_on_panic`.
pub fn spawn(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<std::thread::JoinHandle<()>> {
    let name = name.to_owned();
    let thread = std::thread::Builder::new().name(name.clone());
    thread.spawn(move || abort_on_panic(&name, work)).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot start a thread: {error}; {LIMIT_HINT}"))
    })
}

/// Runs `call` on a new thread, and waits for it for at most `limit`. If the system refuses the thread, this
/// one makes the call.
pub(crate) fn run_briefly(limit: Duration, call: Box<dyn FnOnce() + Send>) {
    let (call_sender, calls) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
    let (running, ended) = mpsc::channel::<()>();
    let work = move || {
        calls.into_iter().for_each(|call| call());
        drop(running);
    };
    if spawn("store-call", work).is_err() {
        return call();
    }

    call_sender.send(call).expect("the thread waits for the call");
    drop(call_sender);
    let _ = ended.recv_timeout(limit);
}

/// Makes a blocking call on a new thread. Fails if the system refuses the thread, where Tokio's
/// `spawn_blocking` would panic.
pub async fn run_blocking<T: Send + 'static>(
    name: &str,
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let permit = BLOCKING_CALLS.acquire().await.expect("the semaphore is never closed");
    let (sender, result) = oneshot::channel();
    spawn(name, move || {
        // The caller may have timed out.
        let _ = sender.send(call());
        drop(permit);
    })?;
    result.await.map_err(io::Error::other)
}

/// Runs `calls` on a few threads, including this one, and returns once all have.
#[allow(clippy::disallowed_methods, reason = "a start has no `Io` for blocking calls")]
pub(crate) fn run_side_by_side(calls: Vec<Box<dyn FnOnce() + Send + '_>>) {
    /// The calls mostly wait for the disk.
    const THREADS: usize = 8;

    let helpers = calls.len().min(THREADS).saturating_sub(1);
    let calls = std::sync::Mutex::new(calls.into_iter());
    let next = || calls.lock().unwrap_or_else(std::sync::PoisonError::into_inner).next();
    let work = || std::iter::from_fn(next).for_each(|call| call());

    std::thread::scope(|scope| {
        for _ in 0..helpers {
            // Without a further thread, the others do its share.
            _ = std::thread::Builder::new().name("open".into()).spawn_scoped(scope, work);
        }
        work();
    });
}
