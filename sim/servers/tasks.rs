//! The simulator's own tasks, such as clients and faults in progress.
//!
//! A waiting task holds its own waker, so madsim does not drop it when the run ends. Such a task
//! would keep the run's disks and history in memory, and a long run of many seeds would run out.

use madsim::task::{AbortHandle, JoinHandle};
use std::cell::RefCell;
use std::time::Duration;

thread_local! {
    /// The tasks of the seed that runs on this thread.
    static TASKS: RefCell<Vec<AbortHandle>> = const { RefCell::new(Vec::new()) };
}

/// Spawns a task that runs until it finishes or `abort_all` is called.
#[track_caller]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let handle = madsim::task::spawn(task);
    TASKS.with_borrow_mut(|tasks| tasks.push(handle.abort_handle()));
    handle
}

/// Aborts all tasks, and waits until the executor has dropped them.
pub async fn abort_all() {
    TASKS.take().iter().for_each(AbortHandle::abort);
    madsim::time::sleep(Duration::from_millis(1)).await;
}
