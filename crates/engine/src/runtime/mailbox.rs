//! A multi-producer queue that a single consumer drains in batches.
//!
//! Senders take a short lock and wake the consumer only if the queue was empty, so a batch of a
//! hundred proposals costs one wake-up. The consumer swaps out the whole queue, and items that
//! arrive while it works form the next batch.
//!
//! Several threads can take turns at being the consumer. While one has `claim`ed that role, no sender
//! wakes another.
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
    queue: Mutex<Queue<T>>,
    filled: Notify,
    /// The number of batches since the last large one.
    small_batches: AtomicU32,
}

/// The right to consume a mailbox's items. Drop it before blocking, which wakes another thread if there are any.
#[must_use]
pub(crate) struct Claim<'a, T>(&'a Mailbox<T>);

impl<T> Drop for Claim<'_, T> {
    fn drop(&mut self) {
        self.0.change(|queue| queue.is_claimed = false);
    }
}

struct Queue<T> {
    items: Vec<T>,
    is_claimed: bool,
}

impl<T> Queue<T> {
    fn needs_consumer(&self) -> bool {
        !self.items.is_empty() && !self.is_claimed
    }
}

impl<T> Default for Mailbox<T> {
    fn default() -> Mailbox<T> {
        Mailbox {
            queue: Mutex::new(Queue { items: Vec::new(), is_claimed: false }),
            filled: Notify::new(),
            small_batches: AtomicU32::new(0),
        }
    }
}

impl<T> Mailbox<T> {
    fn lock(&self) -> std::sync::MutexGuard<'_, Queue<T>> {
        // A panic while holding this lock cannot leave the Vec half-changed.
        super::lock(&self.queue)
    }

    /// Queues `item`, regardless of the queue's length.
    pub fn send(&self, item: T) {
        let _ = self.try_send(item, usize::MAX);
    }

    /// Queues all `items` with at most one wake-up.
    pub fn send_all(&self, items: Vec<T>) {
        self.change(|queue| queue.items.extend(items));
    }

    /// Queues `item`, or returns it if `limit` items are already queued.
    pub fn try_send(&self, item: T, limit: usize) -> Result<(), T> {
        self.change(|queue| {
            if queue.items.len() >= limit {
                return Err(item);
            }
            queue.items.push(item);
            Ok(())
        })
    }

    /// Makes the caller the consumer, unless another thread is.
    pub(crate) fn claim(&self) -> Option<Claim<'_, T>> {
        let was_claimed = std::mem::replace(&mut self.lock().is_claimed, true);
        (!was_claimed).then(|| Claim(self))
    }

    /// Changes the queue, and wakes a thread if it has come to need one.
    #[inline]
    fn change<R>(&self, change: impl FnOnce(&mut Queue<T>) -> R) -> R {
        let mut queue = self.lock();
        let was_needed = queue.needs_consumer();
        let result = change(&mut queue);
        let is_needed = queue.needs_consumer();
        drop(queue);

        if is_needed && !was_needed {
            buggify::preempt();
            // The thread that has run most recently still has the work in its CPU's cache.
            self.filled.notify_last();
        }
        result
    }

    /// Moves all queued items into `into` without waiting. `into` must be empty; its allocation is
    /// reused for the queue.
    pub fn take(&self, into: &mut Vec<T>) {
        debug_assert!(into.is_empty(), "a batch was not finished");
        if self.small_batches.fetch_add(1, Relaxed) >= SHRINK_AFTER_BATCHES {
            into.shrink_to(QUEUE_CAPACITY_KEPT);
        }
        std::mem::swap(&mut self.lock().items, into);
        if into.len() > QUEUE_CAPACITY_KEPT {
            self.small_batches.store(0, Relaxed);
        }
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.lock().items.is_empty()
    }

    /// Resolves once the queue has items that no thread has claimed.
    pub async fn filled(&self) {
        loop {
            if self.lock().needs_consumer() {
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

    #[test]
    fn another_thread_is_woken_only_for_what_a_claim_leaves() {
        let (mailbox, wakeups) = (Mailbox::default(), Arc::new(Wakeups::default()));
        let waker = Waker::from(wakeups.clone());
        let mut cx = Context::from_waker(&waker);
        let mut filled = pin!(mailbox.filled());

        let claim = mailbox.claim();
        assert!(claim.is_some() && mailbox.claim().is_none());
        mailbox.send(1);
        assert!(filled.as_mut().poll(&mut cx).is_pending());
        assert_eq!(wakeups.0.load(Relaxed), 0);

        drop(claim);
        assert_eq!(wakeups.0.load(Relaxed), 1);
        assert!(filled.poll(&mut cx).is_ready());
    }
}
