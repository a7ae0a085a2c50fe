//! Lets a group of dedicated threads read sockets while they are idle.
//!
//! A message that the shared runtime reads wakes two threads: the runtime's, and then the one that acts on
//! the message. So a shared task can *lend* the future that reads its socket. Data then wakes one idle thread
//! of the group, which polls that future and acts on the message itself.
//!
//! The task keeps polling the future too, for its timers and writes, and to continue a long read. Where
//! there is no `Poller`, and in the simulator, nothing is lent and the task does everything.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads sleep by the real clock"
)]

mod socket;
#[cfg(all(test, target_os = "linux"))]
mod tests;

pub(super) use socket::LentSocket;

use super::poller::Poller;
use super::{BoxFuture, memory, parked};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::Handle;

/// The group of threads, and the futures that are lent to them.
pub(crate) struct Readers {
    pollers: Vec<Arc<Poller>>,
    loans: Mutex<BTreeMap<u64, Arc<Loan>>>,
    next_key: AtomicU64,
    /// The number of threads that are waiting in their poller.
    waiting: AtomicUsize,
}

/// One thread of the group.
pub(crate) struct Reader {
    readers: Arc<Readers>,
    poller: Arc<Poller>,
    waker: Waker,
    /// The keys of the loans whose sockets have data.
    readable: Vec<u64>,
}

struct Loan {
    /// The future until it completes or its task drops it, and the task's waker.
    future: Mutex<Option<(BoxFuture<()>, Waker)>>,
    /// Whether the socket may have data.
    is_readable: Arc<AtomicBool>,
    runtime: Handle,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Readers {
    /// Creates a group of `threads`, unless the system lacks the calls or the descriptors for it.
    pub fn new(threads: usize) -> Option<(Arc<Readers>, Vec<Reader>)> {
        let pollers = (0..threads).map(|_| Poller::new().ok().map(Arc::new));
        let readers = Arc::new(Readers {
            pollers: pollers.collect::<Option<_>>()?,
            loans: Mutex::default(),
            next_key: AtomicU64::new(0),
            waiting: AtomicUsize::new(0),
        });

        let reader = |poller: &Arc<Poller>| Reader {
            readers: readers.clone(),
            poller: poller.clone(),
            waker: Waker::from(poller.clone()),
            readable: Vec::new(),
        };
        let each = readers.pollers.iter().map(reader).collect();
        Some((readers, each))
    }

    /// Runs `future`, which reads one socket, with the help of the threads. Call this from a shared task.
    pub async fn lend(&self, mut future: BoxFuture<()>) {
        let key = self.next_key.fetch_add(1, Relaxed);
        let is_readable = Arc::new(AtomicBool::new(true));
        let loan = Arc::new(Loan {
            future: Mutex::new(None),
            is_readable: is_readable.clone(),
            runtime: Handle::current(),
        });
        lock(&self.loans).insert(key, loan.clone());
        let _recall = Recall { readers: self, key };

        // The lock keeps the threads away from the socket's first events until the future is in place.
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        {
            let mut slot = lock(&loan.future);
            let offer = socket::Offer { pollers: self.pollers.clone(), key, is_readable };
            let first = offer.during(|| future.as_mut().poll(&mut Context::from_waker(&waker)));
            *slot = first.is_pending().then_some((future, waker));
        }

        poll_fn(|cx| loan.poll_by_task(cx)).await;
    }
}

/// Drops a lent future with its task.
struct Recall<'a> {
    readers: &'a Readers,
    key: u64,
}

impl Drop for Recall<'_> {
    fn drop(&mut self) {
        let loan = lock(&self.readers.loans).remove(&self.key).expect("it is recalled once");
        *lock(&loan.future) = None;
    }
}

impl Loan {
    fn poll_by_task(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut slot = lock(&self.future);
        let Some((future, waker)) = &mut *slot else { return Poll::Ready(()) };

        waker.clone_from(cx.waker());
        let polled = future.as_mut().poll(cx);
        if polled.is_ready() {
            *slot = None;
        }
        polled
    }

    fn poll_by_reader(&self) {
        let mut slot = lock(&self.future);
        let Some((future, waker)) = &mut *slot else { return };

        // Under the lock, so that each thread's event leads to a read of its own. If the stream's end has
        // arrived with its last data, the first thread reads the data, and the second finds the end.
        self.is_readable.store(true, Relaxed);

        // Timers must wake the task, because this thread will not poll the future for them.
        let _runtime = self.runtime.enter();
        let polled =
            parked::without_alarms(|| future.as_mut().poll(&mut Context::from_waker(waker)));
        if polled.is_ready() {
            waker.wake_by_ref();
            *slot = None;
        }
    }
}

impl Reader {
    /// Blocks until `input` is ready or a socket has data, and returns whether either is so. It may give up
    /// before `timeout`. Call `read` afterwards.
    pub fn wait(&mut self, input: impl Future<Output = ()>, timeout: Duration) -> bool {
        let mut input = pin!(input);
        let mut cx = Context::from_waker(&self.waker);
        if input.as_mut().poll(&mut cx).is_ready() {
            return true;
        }

        memory::release_freed();
        self.readers.waiting.fetch_add(1, SeqCst);
        self.poller.wait(timeout, &mut self.readable);
        self.readers.waiting.fetch_sub(1, SeqCst);

        input.poll(&mut cx).is_ready() || !self.readable.is_empty()
    }

    /// Polls the futures of the sockets for which `wait` has returned. A thread that `is_busy` may not wait
    /// again for long, and all the others may be blocked. Then it looks for data itself.
    pub fn read(&mut self, is_busy: bool) {
        if is_busy && self.readable.is_empty() && self.readers.waiting.load(SeqCst) == 0 {
            self.poller.wait(Duration::ZERO, &mut self.readable);
        }

        for key in self.readable.drain(..) {
            let loan = lock(&self.readers.loans).get(&key).cloned();
            if let Some(loan) = loan {
                loan.poll_by_reader();
            }
        }
    }
}

impl Wake for Poller {
    fn wake(self: Arc<Poller>) {
        self.interrupt();
    }
}
