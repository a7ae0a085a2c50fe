//! Spawning and aborting async tasks.

use super::BoxFuture;
use std::any::Any;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use tokio::sync::Notify;

/// Where a task runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskKind {
    /// On the shared runtime, with other tasks. The task must never block.
    Shared,
    /// On its own thread (in production), so the task may block on the disk. Timers work there, but
    /// the network does not.
    Dedicated,
}

/// A spawner of async tasks.
pub trait Tasks: Send + Sync {
    /// Starts `task`. A dedicated task's thread is called `name`. In production, a panic in
    /// any task aborts the process.
    fn spawn(&self, name: &'static str, kind: TaskKind, task: BoxFuture<()>) -> TaskHandle;

    /// Returns the number of dedicated tasks that can run at once.
    fn cores(&self) -> usize {
        4
    }

    /// Returns the numbers of dedicated tasks that the user has chosen.
    fn threads(&self) -> Threads {
        Threads::default()
    }

    /// Returns whether the calling task's disk operations have returned before their time is over.
    /// Only a simulated disk does that, because it cannot block a thread.
    fn owes_disk_time(&self) -> bool {
        false
    }

    /// Returns whether shared tasks run on Tokio, and dedicated tasks on real threads that can wait for
    /// its sockets.
    fn can_lend_sockets(&self) -> bool {
        false
    }

    /// Returns the functions to which a simulated process shows what it does. Each is known by its type.
    fn witnesses(&self) -> &[Box<dyn Any + Send + Sync>] {
        &[]
    }
}

impl dyn Tasks + '_ {
    /// Returns the witness of type `W`. A build without the feature `inside` does not even look.
    #[inline(always)]
    pub(crate) fn witness<W: Any>(&self) -> Option<&W> {
        if !cfg!(feature = "inside") {
            return None;
        }
        self.witnesses().iter().find_map(|witness| witness.downcast_ref())
    }
}

/// Lets the time of a simulated disk's operations pass. A dedicated task awaits this before it acts
/// on their results. With a real disk, it returns at once.
pub(crate) async fn wait_for_disk(tasks: &dyn Tasks) {
    if tasks.owes_disk_time() {
        yield_now().await;
    }
}

/// How many threads share each kind of work. 0 follows `Tasks::cores`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Threads {
    /// The threads that apply log entries.
    pub apply: usize,
}

impl Threads {
    /// Replaces each 0 with the default for a machine with this many cores.
    pub fn on(self, cores: usize) -> Threads {
        // Even a small machine gets two, so that one slow group does not stop the others.
        if self.apply == 0 { Threads { apply: (cores / 4).clamp(2, 8) } } else { self }
    }
}

/// Yields to the other ready tasks on this thread.
pub async fn yield_now() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// A handle to a spawned task. Dropping the handle leaves the task running.
#[derive(Clone, Debug)]
pub struct TaskHandle {
    /// For error messages.
    pub(crate) name: &'static str,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    aborted: AtomicBool,
    /// Set once the task's future is dropped, because it returned, was aborted or panicked.
    finished: AtomicBool,
    waker: Mutex<Option<Waker>>,
    on_finish: Notify,
}

impl TaskHandle {
    pub(super) fn named(self, name: &'static str) -> TaskHandle {
        TaskHandle { name, ..self }
    }

    /// Returns whether the task has run at all. It must not have been aborted.
    pub(crate) fn has_started(&self) -> bool {
        self.shared.waker.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Aborts the task. Its future is dropped at its next await point, possibly after this call
    /// returns.
    pub fn abort(&self) {
        self.shared.aborted.store(true, Ordering::Release);
        let waker = self.shared.waker.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns whether the task has returned, been aborted or panicked.
    pub fn is_finished(&self) -> bool {
        self.shared.finished.load(Ordering::Acquire)
    }

    /// Waits until the task has returned, been aborted or panicked.
    pub async fn finished(&self) {
        loop {
            let notified = self.shared.on_finish.notified();
            // `notified` was created before this check, so it fires even if the task finishes
            // between the check and the `await`.
            if self.is_finished() {
                return;
            }
            notified.await;
        }
    }
}

/// Wraps `task` for an implementation of `Tasks`. Returns the future to spawn instead, and the
/// handle that can abort it.
pub fn supervise(task: BoxFuture<()>) -> (BoxFuture<()>, TaskHandle) {
    let shared = Arc::new(Shared::default());
    let mut supervised = Supervised { task: Some(task), shared: shared.clone() };
    (Box::pin(poll_fn(move |cx| supervised.poll(cx))), TaskHandle { name: "unnamed", shared })
}

struct Supervised {
    task: Option<BoxFuture<()>>,
    shared: Arc<Shared>,
}

impl Supervised {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        *self.shared.waker.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(cx.waker().clone());
        // Check `aborted` only after storing the waker, so that a later abort wakes this task.
        if !self.shared.aborted.load(Ordering::Acquire)
            && let Some(task) = &mut self.task
            && Pin::new(task).poll(cx).is_pending()
        {
            return Poll::Pending;
        }
        self.finish();
        Poll::Ready(())
    }

    fn finish(&mut self) {
        self.task = None;
        self.shared.finished.store(true, Ordering::Release);
        self.shared.on_finish.notify_waiters();
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        self.finish();
    }
}
