//! The long-read worker. It runs large range reads and HashKV requests, produces responses that are
//! too large to buffer, lets watchers catch up from past revisions, and compresses large writes.
//!
//! ```text
//! request ─► client thread: one time slice ─► response
//!                 └─ unfinished ─► permit (FIFO) ─► time slices on the worker ─► chunked response
//! ```
//!
//! A client thread runs short reads itself. Longer ones continue on this worker's threads,
//! round-robin in slices of about 0.5 ms. So they do not delay leases, health checks, watches or
//! small requests, and a long range does not block a shorter one. A keyspace with many jobs gets no
//! more time than a keyspace with one.
//!
//! Limits: `LONG_READS_MAX` reads run at once, and `LONG_READS_WAITING_MAX` more wait up to
//! `PERMIT_WAIT_MIN` for a permit. Others fail with "too many requests". A connection's backlog waits for
//! its own turns first, so that it delays no other client. Each keyspace has one more
//! permit, which the others cannot take. In-memory sorts share a budget of `ORDER_BYTES_MAX`.
//!
//! If a client stalls or takes too long (`ResponseTimeouts`), its read gives up its permit and its
//! view of the store, so that the view's pages can be reused. The read is suspended if it can
//! resume in a newer view, and aborted otherwise.
//!
//! This module does not know what the jobs read or how responses are encoded.

use super::keyspace_limits::WAITING_READS_MAX;
use super::time_slice::TIME_SLICE;
use super::{NodeHandle, Shared};
use quorate_engine::io::{Disk, Mono, biased_select, until, yield_now};
use quorate_engine::runtime::shared::lock;
use quorate_kv::types::limits::{LONG_READS_MAX, LONG_READS_WAITING_MAX, ORDER_BYTES_MAX};
use quorate_kv::types::{ApiError, GroupId};
use quorate_raft::buggify;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

/// Number of steps in one time slice. A step takes about 0.5 µs.
pub const SLICE_STEPS: usize = 1_000;

/// Returns the number of steps that a read may take in one time slice.
pub fn slice_steps() -> usize {
    buggify::limit("long-reads", SLICE_STEPS, 8)
}

/// A turn counts for no longer than this, however long the disk or the machine has stalled.
const CHARGE_MAX: Duration = Duration::from_millis(100);

/// A long read waits this long for a permit, or for the request timeout if that is longer. It is as long
/// as a response may take, because a waiting read holds a view of the store too.
const PERMIT_WAIT_MIN: Duration = ResponseTimeouts::ANSWER.total;

/// Timeouts for a client that reads a streamed response slowly. They are needed because the
/// response holds a view of the store, which keeps pages from being reused.
#[derive(Clone, Copy, Debug)]
pub struct ResponseTimeouts {
    /// Maximum time without the client reading anything.
    idle: Duration,
    /// The idle timeout that applies instead of `idle` while other long reads are waiting to start.
    idle_while_contended: Duration,
    /// Maximum time for which the response may pin pages of the store, even if the client keeps
    /// reading. It bounds the growth of the store file, and lasts for hundreds of slow round trips.
    total: Duration,
}

impl ResponseTimeouts {
    /// Timeouts for ordinary responses.
    pub const ANSWER: ResponseTimeouts = ResponseTimeouts {
        idle: Duration::from_secs(60),
        idle_while_contended: Duration::from_secs(2),
        total: Duration::from_secs(10 * 60),
    };
    /// Longer timeouts for backups, because the client may have a slow disk and must start over if
    /// the stream is cut.
    pub const BACKUP: ResponseTimeouts = ResponseTimeouts {
        idle: Duration::from_secs(60),
        idle_while_contended: Duration::from_secs(30),
        total: Duration::from_secs(6 * 60 * 60),
    };

    /// Lengthens the idle timeouts to two election timeouts. A member that relays the response
    /// takes a round trip to ask for more, and the election timeout allows for several of those.
    fn at_least_two(mut self, election_timeout: Duration) -> ResponseTimeouts {
        self.idle = self.idle.max(2 * election_timeout);
        self.idle_while_contended = self.idle_while_contended.max(2 * election_timeout);
        self
    }
}

/// A job that runs one time slice per call, and returns true when it is finished.
pub type Job = Box<dyn FnMut() -> bool + Send>;

#[derive(Default)]
struct Queue {
    /// Each keyspace's queue of jobs. Both the keyspaces and their jobs are served round-robin.
    jobs: VecDeque<(GroupId, VecDeque<Job>)>,
    /// The turns that keyspaces must skip, because their last ones took longer than a time slice.
    debts: BTreeMap<GroupId, u32>,
    /// Set when the member stops. New jobs are then dropped.
    is_closed: bool,
}

impl Queue {
    fn push(&mut self, group: GroupId, job: Job) {
        match self.jobs.iter_mut().find(|(other, _)| *other == group) {
            Some((_, jobs)) => jobs.push_back(job),
            None => self.jobs.push_back((group, VecDeque::from([job]))),
        }
    }

    fn charge(&mut self, group: GroupId, took: Duration) {
        self.debts.insert(group, took.min(CHARGE_MAX).div_duration_f32(TIME_SLICE) as u32);
    }

    fn pop(&mut self) -> Option<(GroupId, Job)> {
        if self.jobs.is_empty() {
            self.debts.clear();
        }
        while let Some(debt @ 1..) = self.debts.get_mut(&self.jobs.front()?.0) {
            *debt -= 1;
            self.jobs.rotate_left(1);
        }
        let (group, mut jobs) = self.jobs.pop_front()?;
        let job = jobs.pop_front().expect("a queued keyspace has a job");
        if !jobs.is_empty() {
            self.jobs.push_back((group, jobs));
        }
        Some((group, job))
    }
}

/// The state of the long-read worker: its job queue, the permits that limit concurrent reads, and
/// the streamed responses that are waiting for their clients to read.
pub struct LongReadQueue {
    queue: Mutex<Queue>,
    filled: Notify,
    permits: Arc<Semaphore>,
    waiting: AtomicUsize,
    /// The reads that wait behind others of their own connection. Its limits apply to them.
    backlogged: AtomicUsize,
    order_bytes: AtomicUsize,
    held: Mutex<Vec<Weak<dyn Expire>>>,
    pub counters: LongReadCounters,
}

/// Monotonic counters of the long-read worker, for metrics.
#[derive(Debug, Default)]
pub struct LongReadCounters {
    pub turns: AtomicU64,
    pub refused: AtomicU64,
    /// Number of responses aborted because the client did not read them in time.
    pub abandoned: AtomicU64,
}

impl Default for LongReadQueue {
    fn default() -> LongReadQueue {
        LongReadQueue {
            queue: Mutex::default(),
            filled: Notify::new(),
            permits: Arc::new(Semaphore::new(LONG_READS_MAX)),
            waiting: AtomicUsize::new(0),
            backlogged: AtomicUsize::new(0),
            order_bytes: AtomicUsize::new(0),
            held: Mutex::default(),
            counters: LongReadCounters::default(),
        }
    }
}

impl LongReadQueue {
    /// Returns the number of running long reads and the number waiting for a permit.
    pub fn now(&self) -> (usize, usize) {
        let free = self.permits.available_permits();
        let waiting = [&self.waiting, &self.backlogged].map(|it| it.load(Ordering::Relaxed));
        (LONG_READS_MAX - free, waiting.iter().sum())
    }

    /// Queues a job for the group. The job is dropped if the member has stopped.
    pub fn add(&self, group: GroupId, job: Job) {
        let mut queue = lock(&self.queue);
        if !queue.is_closed {
            queue.push(group, job);
            drop(queue);
            self.filled.notify_one();
        }
    }

    /// Returns whether any streamed response is registered for timeout checks (see
    /// `NodeHandle::hold_suspendable_response`). A finished response stays registered until the next call of
    /// `expire_stalled`.
    pub fn has_held_responses(&self) -> bool {
        !lock(&self.held).is_empty()
    }

    /// Suspends or aborts the responses whose clients have exceeded their timeouts. Called
    /// periodically.
    pub fn expire_stalled(&self, now: Mono) {
        let held: Vec<_> = {
            let mut held = lock(&self.held);
            held.retain(|held| held.strong_count() > 0);
            held.iter().filter_map(Weak::upgrade).collect()
        };
        let is_contended = self.now().1 > 0;
        let abandoned = held.iter().filter(|held| held.expire_stalled(now, is_contended)).count();
        self.counters.abandoned.fetch_add(abandoned as u64, Ordering::Relaxed);
    }
}

/// Runs the jobs round-robin, one time slice each, until the member stops. Several threads may do so.
pub async fn run(shared: Arc<Shared>) {
    let reads = &shared.frontend.long_reads;
    let _close = CloseOnDrop(reads);

    while !shared.is_stopping() {
        let job = lock(&reads.queue).pop();
        let Some((group, mut job)) = job else {
            biased_select! {
                () = shared.stopping() => {},
                () = reads.filled.notified() => {},
            }
            continue;
        };

        reads.counters.turns.fetch_add(1, Ordering::Relaxed);
        let began = shared.io.clock.now();
        let is_finished = job();
        lock(&reads.queue).charge(group, shared.io.clock.now() - began);
        if !is_finished {
            lock(&reads.queue).push(group, job);
        }

        // Yield after each time slice. In the simulator, all tasks share one thread, so this loop
        // would otherwise starve them.
        yield_now().await;
    }
}

/// Closes the queue when a worker ends, also if its task is cancelled. A queued job may hold a handle
/// to the member, which would then never be freed.
struct CloseOnDrop<'a>(&'a LongReadQueue);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        let jobs = {
            let mut queue = lock(&self.0.queue);
            queue.is_closed = true;
            std::mem::take(&mut queue.jobs)
        };
        // Dropping the jobs fails their futures with `ApiError::Stopped`.
        drop(jobs);
    }
}

/// A permit to run one long read. Dropping it releases the permit.
pub struct ReadPermit {
    shared: Arc<Shared>,
    /// A permit from the member-wide limit on long reads and, in a named keyspace, a permit from
    /// that keyspace's own limit.
    _permits: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
    /// The turn of the client's connection.
    _turn: Option<OwnedSemaphorePermit>,
    order_bytes: usize,
}

impl ReadPermit {
    /// Records how much memory this read uses for sorting. Fails if all reads together then exceed
    /// `ORDER_BYTES_MAX`.
    pub fn set_order_bytes(&mut self, bytes: usize) -> Result<(), ApiError> {
        if bytes == self.order_bytes {
            return Ok(());
        }
        let reads = &self.shared.frontend.long_reads;
        reads.order_bytes.fetch_add(bytes, Ordering::Relaxed);
        let before = reads.order_bytes.fetch_sub(self.order_bytes, Ordering::Relaxed);
        let all = before - self.order_bytes;
        self.order_bytes = bytes;
        if all > ORDER_BYTES_MAX {
            reads.counters.refused.fetch_add(1, Ordering::Relaxed);
            return Err(ApiError::TooManyRequests);
        }
        Ok(())
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        self.shared.frontend.long_reads.order_bytes.fetch_sub(self.order_bytes, Ordering::Relaxed);
    }
}

impl NodeHandle {
    /// Waits for a permit to run a long read. Permits are granted in FIFO order.
    pub async fn acquire_read_permit(&self) -> Result<ReadPermit, ApiError> {
        let reads = &self.shared.frontend.long_reads;
        let refused = || {
            reads.counters.refused.fetch_add(1, Ordering::Relaxed);
            ApiError::TooManyRequests
        };

        let own = self.keyspace_permit().await?;
        let place = |permit| ReadPermit {
            shared: self.shared.clone(),
            _permits: (permit, own),
            _turn: None,
            order_bytes: 0,
        };

        let reserved = |_| self.permits().reserved_read.clone().try_acquire_owned();
        if let Ok(permit) = reads.permits.clone().try_acquire_owned().or_else(reserved) {
            return Ok(place(permit));
        }

        let _waiting = WaitingGuard::new(&reads.waiting);
        if reads.waiting.load(Ordering::Relaxed) > LONG_READS_WAITING_MAX {
            return Err(refused());
        }

        let clock = &self.shared.io.clock;
        let permit = reads.permits.clone().acquire_owned();
        match until(&**clock, self.permit_deadline(), permit).await {
            Some(Ok(permit)) => Ok(place(permit)),
            Some(Err(_)) => Err(ApiError::Stopped),
            None => Err(refused()),
        }
    }

    /// Like `acquire_read_permit`, but first waits for `turn`, which the permit then holds.
    pub(crate) async fn acquire_read_permit_after(
        &self,
        turn: impl Future<Output = Option<OwnedSemaphorePermit>>,
    ) -> Result<ReadPermit, ApiError> {
        let backlogged = WaitingGuard::new(&self.shared.frontend.long_reads.backlogged);
        let turn = until(&*self.shared.io.clock, self.permit_deadline(), turn).await;
        let turn = turn.ok_or(ApiError::TooManyRequests)?;
        drop(backlogged);

        let mut permit = self.acquire_read_permit().await?;
        permit._turn = turn;
        Ok(permit)
    }

    /// Waits for one of a named keyspace's own long-read permits. Returns `None` for the default
    /// keyspace.
    async fn keyspace_permit(&self) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        let Some(limiter) = self.limiter() else { return Ok(None) };
        let refused = || limiter.refuse(ApiError::TooManyRequests);
        let _waiting = limiter.read_queue_permits.try_acquire().map_err(|_| refused())?;
        let clock = &self.shared.io.clock;
        let permit = limiter.read_permits.clone().acquire_owned();
        until(&**clock, self.permit_deadline(), permit).await.map(Result::ok).ok_or_else(refused)
    }

    fn permit_deadline(&self) -> Mono {
        self.now() + self.request_timeout().max(PERMIT_WAIT_MIN)
    }

    /// Returns the member's disk, for work that runs on the long-read worker (`run_in_slices`).
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.shared.io.disk.clone()
    }

    /// Calls `work` on the long-read worker, once per time slice, until it returns a value. The
    /// work starts without the future being polled, and dropping the future cancels it before the
    /// next slice.
    pub fn run_in_slices<T: Send + 'static>(
        &self,
        work: impl FnMut() -> Option<T> + Send + 'static,
    ) -> SlicedWork<T> {
        self.run_for(self.group(), work)
    }

    /// Runs `work` for a client that is not authenticated yet. All such work takes its turns as if it
    /// were one more keyspace, because the client could name any.
    pub(crate) fn run_anonymous<T: Send + 'static>(
        &self,
        work: impl Fn() -> T + Send + 'static,
    ) -> SlicedWork<T> {
        self.run_for(GroupId(0), move || Some(work()))
    }

    fn run_for<T: Send + 'static>(
        &self,
        group: GroupId,
        mut work: impl FnMut() -> Option<T> + Send + 'static,
    ) -> SlicedWork<T> {
        let (sender, receiver) = oneshot::channel();
        let mut sender = Some(sender);
        self.shared.frontend.long_reads.add(
            group,
            Box::new(move || {
                if sender.as_ref().is_none_or(oneshot::Sender::is_closed) {
                    return true;
                }
                let Some(done) = work() else { return false };
                if let Some(sender) = sender.take() {
                    let _ = sender.send(done);
                }
                true
            }),
        );
        SlicedWork(receiver)
    }

    /// Keeps the `state` of a streamed response between chunks, while the client is reading. If the
    /// client exceeds one of the `timeouts`, `suspend` converts `state` to a form that holds no pages of
    /// the store, and that form is kept indefinitely. If `suspend` returns `None`, the response is aborted.
    pub fn hold_suspendable_response<T: Send + 'static>(
        &self,
        state: T,
        timeouts: ResponseTimeouts,
        suspend: fn(T) -> Option<T>,
    ) -> HeldResponse<T> {
        let timeouts = timeouts.at_least_two(self.election_timeout());

        let now = self.now();
        let queue = self.limiter().map(|limiter| limiter.read_queue_permits.clone());
        let kept =
            Kept { state: Some(state), timeouts, suspend, queue, began: Some(now), touched: now };
        let held = Arc::new(Mutex::new(kept));
        let weak: Weak<Mutex<Kept<T>>> = Arc::downgrade(&held);
        lock(&self.shared.frontend.long_reads.held).push(weak);
        self.shared.frontend.upkeep.notify_one();
        HeldResponse(held)
    }
}

/// A future that resolves to the result of the work passed to `NodeHandle::run_in_slices`.
pub struct SlicedWork<T>(oneshot::Receiver<T>);

impl<T> Future for SlicedWork<T> {
    type Output = Result<T, ApiError>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|_| ApiError::Stopped)
    }
}

/// A guard that counts one read as waiting for a permit until it is dropped.
struct WaitingGuard<'a>(&'a AtomicUsize);

impl WaitingGuard<'_> {
    fn new(count: &AtomicUsize) -> WaitingGuard<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        WaitingGuard(count)
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The state of a streamed response, held for as long as the client keeps reading.
pub struct HeldResponse<T>(Arc<Mutex<Kept<T>>>);

struct Kept<T> {
    state: Option<T>,
    timeouts: ResponseTimeouts,
    suspend: fn(T) -> Option<T>,
    /// The keyspace's `read_queue_permits`, of which each long read holds one while it waits to
    /// start. If any permit is taken, this response gets the shorter timeout
    /// `idle_while_contended`. `None` for the default keyspace.
    queue: Option<Arc<Semaphore>>,
    /// When the response began to hold pages of the store, for the total timeout. `None` while the
    /// response is suspended.
    began: Option<Mono>,
    touched: Mono,
}

impl<T> HeldResponse<T> {
    /// Takes out the response's state, so that the caller can produce the next chunk. Returns
    /// `None` if the state was dropped because the client timed out.
    pub fn take(&self) -> Option<T> {
        lock(&self.0).state.take()
    }
    /// Stores the response's state until the client asks for the next chunk, and restarts the idle
    /// timeout.
    pub fn put(&self, state: T, now: Mono) {
        let mut kept = lock(&self.0);
        kept.state = Some(state);
        kept.touched = now;
        kept.began.get_or_insert(now);
    }
}

trait Expire: Send + Sync {
    /// Suspends a streamed response whose client has timed out, or aborts it if it cannot be
    /// suspended. Returns true if the response was aborted.
    fn expire_stalled(&self, now: Mono, is_contended: bool) -> bool;
}

impl<T: Send> Expire for Mutex<Kept<T>> {
    fn expire_stalled(&self, now: Mono, is_contended: bool) -> bool {
        let mut kept = lock(self);
        let Some(began) = kept.began else { return false };
        let ResponseTimeouts { idle, idle_while_contended, total } = kept.timeouts;
        let has_queue = kept
            .queue
            .as_ref()
            .is_some_and(|semaphore| semaphore.available_permits() < WAITING_READS_MAX);
        let idle = if is_contended || has_queue { idle_while_contended } else { idle };
        let is_expired = now.since(kept.touched) > idle || now.since(began) > total;
        let Some(state) = kept.state.take_if(|_| is_expired) else { return false };
        kept.state = (kept.suspend)(state);
        kept.began = None;
        kept.state.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_take_turns_however_many_jobs_they_have() {
        let mut queue = Queue::default();
        for group in [2, 2, 2, 2, 3] {
            queue.push(GroupId(group), Box::new(|| false));
        }
        let turns = |queue: &mut Queue| {
            [(); 6].map(|()| {
                let (group, job) = queue.pop().unwrap();
                queue.push(group, job);
                group.0
            })
        };
        assert_eq!(turns(&mut queue), [2, 3, 2, 3, 2, 3]);
        queue.charge(GroupId(2), TIME_SLICE * 7 / 2);
        assert_eq!(turns(&mut queue), [3, 3, 3, 2, 3, 2]);
    }
}
