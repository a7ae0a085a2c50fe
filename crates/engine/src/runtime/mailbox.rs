//! A multi-producer queue that a single consumer drains in batches.
//!
//! Senders take a short lock and wake the consumer only if the queue was empty, so a batch of a
//! hundred proposals costs one wake-up. The consumer swaps out the whole queue, and items that
//! arrive while it works form the next batch.
//!
//! Senders are responsible for limiting the queue: `try_send` enforces a limit, and `send` is for
//! items that are limited elsewhere.

use crate::types::limits::QUEUE_CAPACITY_KEPT;
use quorate_raft::buggify;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use tokio::sync::Notify;

/// Under load, large and small batches alternate. So the queue shrinks only after this many small ones.
const SHRINK_AFTER_BATCHES: u32 = 16;

/// A multi-producer queue that a single consumer drains in batches.
pub struct Mailbox<T> {
    queue: Mutex<Vec<T>>,
    filled: Notify,
    /// The number of batches since the last large one.
    small_batches: AtomicU32,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Mailbox<T> {
        Mailbox {
            queue: Mutex::new(Vec::new()),
            filled: Notify::new(),
            small_batches: AtomicU32::new(0),
        }
    }
}

impl<T> Mailbox<T> {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<T>> {
        // A panic while holding this lock cannot leave the Vec half-changed.
        super::lock(&self.queue)
    }

    /// Queues `item`, regardless of the queue's length.
    pub fn send(&self, item: T) {
        let _ = self.try_send(item, usize::MAX);
    }

    /// Queues all `items` with at most one wake-up.
    pub fn send_all(&self, items: Vec<T>) {
        let was_empty = {
            let mut queue = self.lock();
            let was_empty = queue.is_empty();
            queue.extend(items);
            was_empty && !queue.is_empty()
        };
        if was_empty {
            buggify::preempt();
            self.filled.notify_one();
        }
    }

    /// Queues `item`, or returns it if `limit` items are already queued.
    pub fn try_send(&self, item: T, limit: usize) -> Result<(), T> {
        let was_empty = {
            let mut queue = self.lock();
            if queue.len() >= limit {
                return Err(item);
            }
            queue.push(item);
            queue.len() == 1
        };
        if was_empty {
            buggify::preempt();
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Moves all queued items into `into` without waiting. `into` must be empty; its allocation is
    /// reused for the queue.
    pub fn take(&self, into: &mut Vec<T>) {
        debug_assert!(into.is_empty(), "a batch was not finished");
        if self.small_batches.fetch_add(1, Relaxed) >= SHRINK_AFTER_BATCHES {
            into.shrink_to(QUEUE_CAPACITY_KEPT);
        }
        std::mem::swap(&mut *self.lock(), into);
        if into.len() > QUEUE_CAPACITY_KEPT {
            self.small_batches.store(0, Relaxed);
        }
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Resolves once the queue is not empty. Only one task may wait at a time.
    pub async fn filled(&self) {
        loop {
            if !self.is_empty() {
                return;
            }
            buggify::preempt();
            self.filled.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use std::task::{Context, Wake, Waker};

    #[derive(Default)]
    struct Wakeups(AtomicUsize);

    impl Wake for Wakeups {
        fn wake(self: Arc<Wakeups>) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    #[test]
    fn the_consumer_is_woken_only_when_there_are_items() {
        let (mailbox, wakeups) = (Mailbox::default(), Arc::new(Wakeups::default()));
        let waker = Waker::from(wakeups.clone());
        let mut cx = Context::from_waker(&waker);
        let mut filled = pin!(mailbox.filled());
        assert!(filled.as_mut().poll(&mut cx).is_pending());
        mailbox.send_all(Vec::new());
        assert_eq!(wakeups.0.load(Relaxed), 0);

        mailbox.send_all(vec![1, 2]);
        assert_eq!(wakeups.0.load(Relaxed), 1);
        mailbox.send_all(vec![3]);
        assert_eq!(mailbox.try_send(4, 3), Err(4));
        assert_eq!(mailbox.try_send(5, 4), Ok(()));
        assert!(filled.poll(&mut cx).is_ready());
        let mut batch = Vec::new();
        mailbox.take(&mut batch);
        assert_eq!(batch, [1, 2, 3, 5]);
        assert!(mailbox.is_empty());
    }
}
