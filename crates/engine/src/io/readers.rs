//! Lets a group of dedicated threads read sockets while they are idle.
//!
//! A message that the shared runtime reads wakes two threads: the runtime's, and then the one that acts on
//! the message. So a shared task can *lend* the future that reads its socket. Data then wakes one idle thread
//! of the group, which polls that future and acts on the message itself.
//!
//! The task keeps polling the future too, for its timers and writes, and to continue a long read. Where
//! there is no `Poller`, nothing is lent and the task does everything. Some simulated runs lend too (`simulated`).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads sleep by the real clock"
)]

mod simulated;
mod socket;
#[cfg(all(test, target_os = "linux"))]
mod tests;

pub(super) use socket::LentSocket;

use super::poller::Poller;
use super::{BoxFuture, Clock, Mono, biased_select, memory, parked, until};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use simulated::Woken;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::Handle;

/// The group of threads, and the futures that are lent to them.
#[derive(Default)]
pub(crate) struct Readers {
    pollers: Vec<Arc<Poller>>,
    /// Set instead of `pollers` in the simulator.
    woken: Option<Arc<Woken>>,
    loans: Mutex<BTreeMap<u64, Arc<Loan>>>,
    next_key: AtomicU64,
    /// The number of threads that are waiting in their poller.
    waiting: AtomicUsize,
}

/// One thread of the group.
pub(crate) struct Reader {
    readers: Arc<Readers>,
    source: Source,
    /// The keys of the loans whose sockets have data.
    readable: Vec<u64>,
}

/// Where a thread learns that a socket has data.
enum Source {
    /// The waker interrupts the poller.
    Poller(Arc<Poller>, Waker),
    Simulated(Arc<Woken>),
}

struct Loan {
    /// The future until it completes or its task drops it, and the task's waker.
    future: Mutex<Option<(BoxFuture<()>, Waker)>>,
    /// Whether the socket may have data.
    is_readable: Arc<AtomicBool>,
    runtime: Option<Handle>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    buggify::before_lock(|| mutex.try_lock());
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Readers {
    /// Creates a group of `threads`, unless the system lacks the calls or the descriptors for it.
    pub fn new(threads: usize) -> Option<(Arc<Readers>, Vec<Reader>)> {
        let pollers = (0..threads).map(|_| Poller::new().ok().map(Arc::new));
        let pollers = pollers.collect::<Option<_>>()?;
        let readers = Arc::new(Readers { pollers, ..Readers::default() });

        let source = |poller: &Arc<Poller>| Source::Poller(poller.clone(), poller.clone().into());
        let each = readers.pollers.iter().map(|poller| readers.reader(source(poller))).collect();
        Some((readers, each))
    }

    /// Creates a group of `threads` for simulated sockets.
    pub fn simulated(threads: usize) -> (Arc<Readers>, Vec<Reader>) {
        let woken = Arc::new(Woken::default());
        let readers = Arc::new(Readers { woken: Some(woken.clone()), ..Readers::default() });

        let each = (0..threads).map(|_| readers.reader(Source::Simulated(woken.clone()))).collect();
        (readers, each)
    }

    fn reader(self: &Arc<Readers>, source: Source) -> Reader {
        Reader { readers: self.clone(), source, readable: Vec::new() }
    }

    /// Runs `future`, which reads one socket, with the help of the threads. Call this from a shared task.
    pub async fn lend(&self, mut future: BoxFuture<()>) {
        let key = self.next_key.fetch_add(1, Relaxed);
        if let Some(woken) = &self.woken {
            future = woken.clone().observe(key, future);
        }

        let is_readable = Arc::new(AtomicBool::new(true));
        let loan = Arc::new(Loan {
            future: Mutex::new(None),
            is_readable: is_readable.clone(),
            runtime: Handle::try_current().ok(),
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
        let _runtime = self.runtime.as_ref().map(Handle::enter);
        let polled =
            parked::without_alarms(|| future.as_mut().poll(&mut Context::from_waker(waker)));
        if polled.is_ready() {
            waker.wake_by_ref();
            *slot = None;
        }
    }
}

impl Reader {
    /// Waits until `input` is ready or a socket has data, and returns whether either is so. It may give up
    /// before the `deadline`. Call `read` afterwards.
    pub async fn wait(
        &mut self,
        input: impl Future<Output = ()>,
        clock: &dyn Clock,
        deadline: Mono,
    ) -> bool {
        let Source::Simulated(woken) = &self.source else {
            return self.block(input, deadline.since(clock.now()));
        };

        let either = async {
            biased_select! {
                () = input => {},
                () = woken.added() => {},
            }
        };
        until(clock, deadline, either).await.is_some()
    }

    fn block(&mut self, input: impl Future<Output = ()>, timeout: Duration) -> bool {
        let Source::Poller(poller, waker) = &self.source else {
            unreachable!("only pollers block")
        };
        let mut input = pin!(input);
        let mut cx = Context::from_waker(waker);
        if input.as_mut().poll(&mut cx).is_ready() {
            return true;
        }

        memory::release_freed();
        self.readers.waiting.fetch_add(1, SeqCst);
        poller.wait(timeout, &mut self.readable);
        self.readers.waiting.fetch_sub(1, SeqCst);

        input.poll(&mut cx).is_ready() || !self.readable.is_empty()
    }

    /// Polls the futures of the sockets for which `wait` has returned. A thread that `is_busy` may not wait
    /// again for long, and all the others may be blocked. Then it looks for data itself.
    pub fn read(&mut self, is_busy: bool) {
        match &self.source {
            Source::Poller(poller, _) => {
                if is_busy && self.readable.is_empty() && self.readers.waiting.load(SeqCst) == 0 {
                    poller.wait(Duration::ZERO, &mut self.readable);
                }
            }
            Source::Simulated(woken) => self.readable.extend(woken.take()),
        }

        for key in self.readable.drain(..) {
            let loan = lock(&self.readers.loans).get(&key).cloned();
            if let Some(loan) = loan {
                probe("raft/messages-read-by-core");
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
