//! Wakes the tasks that serve clients in batches, from the thread that those tasks run on.
//!
//! Waking a task from another thread costs a system call. Tasks that are woken that way also run
//! one at a time, and each makes its own write to the client's socket. Tasks that are woken by
//! their own thread run back to back, so their responses on one connection go out in a single
//! write.

use super::mailbox::Mailbox;
use crate::StateMachine;
use crate::effects::action::RequestResult;
use crate::io::yield_now;
use quorate_raft::buggify;
use std::sync::Arc;
use tokio::sync::{Notify, oneshot};

/// Number of responses to deliver before yielding to other tasks. Yielding lets the first responses
/// of a batch go out to clients before the rest are delivered. With 100 concurrent requests on one
/// connection, it raised the puts per second by about an eighth.
const ANSWERS_PER_YIELD: usize = 16;

/// A client thread's queue of pending wake-ups.
pub type WakeQueue<M> = Mailbox<Wakeup<M>>;
/// The sending half of a request's response channel.
pub type AnswerSender<M> = oneshot::Sender<RequestResult<M>>;

/// One pending wake-up of a client task.
pub enum Wakeup<M: StateMachine> {
    /// A response stream has something to send.
    Stream(Arc<Notify>),
    /// A response, with the channel to the client that waits for it.
    Answer(AnswerSender<M>, RequestResult<M>),
}

impl<M: StateMachine> Wakeup<M> {
    fn deliver(self) {
        match self {
            Wakeup::Stream(stream) => stream.notify_one(),
            // The client may have gone away.
            Wakeup::Answer(sender, answer) => drop(sender.send(answer)),
        }
    }
}

/// Runs forever, delivering the queued wake-ups on the current thread.
pub async fn deliver_wakeups<M: StateMachine>(wake_queue: &WakeQueue<M>) {
    let mut batch = Vec::new();
    loop {
        wake_queue.filled().await;
        wake_queue.take(&mut batch);
        let mut answers = 0;
        for wakeup in batch.drain(..) {
            answers += usize::from(matches!(wakeup, Wakeup::Answer(..)));
            wakeup.deliver();
            if answers == buggify::limit("answers-per-yield", ANSWERS_PER_YIELD, 1) {
                answers = 0;
                yield_now().await;
            }
        }
    }
}

/// A batch of wake-ups, grouped by the client thread whose `WakeQueue` delivers them. A wake-up
/// without such a queue is delivered directly.
#[must_use]
pub struct WakeBatch<M: StateMachine>(Vec<ThreadWakeups<M>>);

type ThreadWakeups<M> = (Option<Arc<WakeQueue<M>>>, Vec<Wakeup<M>>);

impl<M: StateMachine> Default for WakeBatch<M> {
    fn default() -> WakeBatch<M> {
        WakeBatch(Vec::new())
    }
}

impl<M: StateMachine> WakeBatch<M> {
    /// Adds `wakeup` to the batch. `wake` later passes it to `wake_queue`, so that the queue's
    /// thread delivers it. If `wake_queue` is `None`, `wake` delivers it directly.
    pub fn add(&mut self, wake_queue: Option<&Arc<WakeQueue<M>>>, wakeup: Wakeup<M>) {
        let which = wake_queue.map(Arc::as_ptr);
        match self.0.iter_mut().find(|(other, _)| other.as_ref().map(Arc::as_ptr) == which) {
            Some((_, wakeups)) => wakeups.push(wakeup),
            None => self.0.push((wake_queue.cloned(), vec![wakeup])),
        }
    }

    /// Sends all wake-ups in the batch and empties it.
    pub fn wake(&mut self) {
        for (wake_queue, wakeups) in self.0.drain(..) {
            match wake_queue {
                Some(wake_queue) => wake_queue.send_all(wakeups),
                None => wakeups.into_iter().for_each(Wakeup::deliver),
            }
        }
    }
}
