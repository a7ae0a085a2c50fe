//! The lane of long reads: ranges over many keys, hashes over a history, answers too long to be held,
//! watchers that read the past.
//!
//! ```text
//! request ─► its thread: a moment's work ─► answer
//!                   └─ more ─► a place (in order) ─► turns in the lane ─► answer, piece by piece
//! ```
//!
//! What a thread that serves clients can do within a moment it does itself. The rest goes on here,
//! on a thread of its own, where every job has a turn of about half a millisecond after every other:
//! leases, health, watches and small requests do not notice how many there are, and a long range does
//! not hold up a shorter one. A keyspace with many jobs gets no more turns than one with a single job.
//!
//! Bounds: `LONG_READS_MAX` answers are under way at once and `LONG_READS_WAITING_MAX` wait for a
//! place, for `PLACE_WAIT` at most; beyond that it is "too many requests". When a client stalls or
//! takes too long (`Patience`), its answer releases its place and its pages: it is suspended if it can
//! continue in a later view, and abandoned otherwise. Orders made in memory share `ORDER_BYTES_MAX`.
//!
//! It knows nothing of what is read, or how answers are written.

use crate::io::{Disk, Mono, biased_select, until, yield_now};
use crate::node::handle::NodeHandle;
use crate::node::share::WAITING_READS_MAX;
use crate::node::shared::{Shared, lock};
use crate::types::limits::{LONG_READS_MAX, LONG_READS_WAITING_MAX, ORDER_BYTES_MAX};
use crate::types::{ApiError, GroupId};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

/// Steps of one turn, each about half a microsecond.
pub const TURN_STEPS: usize = 1_000;
/// How long a read waits for its place.
const PLACE_WAIT: Duration = Duration::from_secs(10);

/// How long something pinned is kept for a client.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// While the client takes nothing.
    idle: Duration,
    /// The same while others wait for its place.
    idle_while_wanted: Duration,
    /// Altogether.
    whole: Duration,
}

impl Patience {
    pub const ANSWER: Patience = Patience {
        idle: Duration::from_secs(60),
        idle_while_wanted: Duration::from_secs(2),
        whole: Duration::from_secs(10 * 60),
    };
    /// Whoever takes a backup may have a slow disk, and writes it anew when it was not whole.
    pub const BACKUP: Patience = Patience {
        idle: Duration::from_secs(60),
        idle_while_wanted: Duration::from_secs(30),
        whole: Duration::from_secs(6 * 60 * 60),
    };
}

/// Does a turn's work; true when there is no more.
pub type Job = Box<dyn FnMut() -> bool + Send>;

#[derive(Default)]
struct Queue {
    /// Keyspaces in the order of their turns, and the same for the jobs of each.
    jobs: VecDeque<(GroupId, VecDeque<Job>)>,
    /// The member stops: nothing is taken any more.
    is_closed: bool,
}

impl Queue {
    fn push(&mut self, group: GroupId, job: Job) {
        match self.jobs.iter_mut().find(|(other, _)| *other == group) {
            Some((_, jobs)) => jobs.push_back(job),
            None => self.jobs.push_back((group, VecDeque::from([job]))),
        }
    }

    fn pop(&mut self) -> Option<(GroupId, Job)> {
        let (group, mut jobs) = self.jobs.pop_front()?;
        let job = jobs.pop_front().expect("who has no job has no turn");
        if !jobs.is_empty() {
            self.jobs.push_back((group, jobs));
        }
        Some((group, job))
    }
}

/// See the module's documentation.
pub struct Lanes {
    queue: Mutex<Queue>,
    filled: Notify,
    places: Arc<Semaphore>,
    waiting: AtomicUsize,
    order_bytes: AtomicUsize,
    lent: Mutex<Vec<Weak<dyn LetGo>>>,
    pub counters: LaneCounters,
}

/// For metrics; they only grow.
#[derive(Debug, Default)]
pub struct LaneCounters {
    pub turns: AtomicU64,
    pub refused: AtomicU64,
    /// Answers that nobody took.
    pub abandoned: AtomicU64,
}

impl Default for Lanes {
    fn default() -> Lanes {
        Lanes {
            queue: Mutex::default(),
            filled: Notify::new(),
            places: Arc::new(Semaphore::new(LONG_READS_MAX)),
            waiting: AtomicUsize::new(0),
            order_bytes: AtomicUsize::new(0),
            lent: Mutex::default(),
            counters: LaneCounters::default(),
        }
    }
}

impl Lanes {
    /// Long reads under way, and those that wait for a place.
    pub fn now(&self) -> (usize, usize) {
        let free = self.places.available_permits();
        (LONG_READS_MAX - free, self.waiting.load(Ordering::Relaxed))
    }

    pub fn add(&self, group: GroupId, job: Job) {
        let mut queue = lock(&self.queue);
        if !queue.is_closed {
            queue.push(group, job);
            drop(queue);
            self.filled.notify_one();
        }
    }

    /// Whether anything is kept for clients, or was until a moment ago.
    pub fn has_lent(&self) -> bool {
        !lock(&self.lent).is_empty()
    }

    /// Lets go of what nobody takes. Called now and then.
    pub fn let_go(&self, now: Mono) {
        let lent: Vec<_> = {
            let mut lent = lock(&self.lent);
            lent.retain(|lent| lent.strong_count() > 0);
            lent.iter().filter_map(Weak::upgrade).collect()
        };
        let is_wanted = self.waiting.load(Ordering::Relaxed) > 0;
        let abandoned = lent.iter().filter(|lent| lent.let_go(now, is_wanted)).count();
        self.counters.abandoned.fetch_add(abandoned as u64, Ordering::Relaxed);
    }
}

/// Runs the jobs, a turn each in order, until the member stops.
pub async fn run(shared: Arc<Shared>) {
    let lanes = &shared.lanes;
    while !shared.is_stopping() {
        let job = lock(&lanes.queue).pop();
        let Some((group, mut job)) = job else {
            biased_select! {
                () = shared.stopping() => {},
                () = lanes.filled.notified() => {},
            }
            continue;
        };
        lanes.counters.turns.fetch_add(1, Ordering::Relaxed);
        if !job() {
            lock(&lanes.queue).push(group, job);
        }
        // In a simulated world everything runs on this thread.
        yield_now().await;
    }
    let jobs = {
        let mut queue = lock(&lanes.queue);
        queue.is_closed = true;
        std::mem::take(&mut queue.jobs)
    };
    // Whoever waits for them hears that the member stops.
    drop(jobs);
}

/// A place among the long reads, until it is dropped.
pub struct Place {
    shared: Arc<Shared>,
    /// The member's, and of a further keyspace its own.
    _permits: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
    order_bytes: usize,
}

impl Place {
    /// Says what the read's orders take in memory; refuses what does not fit into that for all.
    pub fn set_order_bytes(&mut self, bytes: usize) -> Result<(), ApiError> {
        if bytes == self.order_bytes {
            return Ok(());
        }
        let lanes = &self.shared.lanes;
        lanes.order_bytes.fetch_add(bytes, Ordering::Relaxed);
        let before = lanes.order_bytes.fetch_sub(self.order_bytes, Ordering::Relaxed);
        let all = before - self.order_bytes;
        self.order_bytes = bytes;
        if all > ORDER_BYTES_MAX {
            lanes.counters.refused.fetch_add(1, Ordering::Relaxed);
            return Err(ApiError::TooManyRequests);
        }
        Ok(())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.shared.lanes.order_bytes.fetch_sub(self.order_bytes, Ordering::Relaxed);
    }
}

impl NodeHandle {
    /// Waits for a place among the long reads, in order.
    pub async fn place(&self) -> Result<Place, ApiError> {
        let lanes = &self.shared.lanes;
        let refused = || {
            lanes.counters.refused.fetch_add(1, Ordering::Relaxed);
            ApiError::TooManyRequests
        };
        let own = self.own_place().await?;
        let place =
            |permit| Place { shared: self.shared.clone(), _permits: (permit, own), order_bytes: 0 };
        if let Ok(permit) = lanes.places.clone().try_acquire_owned() {
            return Ok(place(permit));
        }
        lanes.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waits(&lanes.waiting);
        if lanes.waiting.load(Ordering::Relaxed) > LONG_READS_WAITING_MAX {
            return Err(refused());
        }
        let clock = &self.shared.io.clock;
        let permit = lanes.places.clone().acquire_owned();
        match until(&**clock, clock.now() + PLACE_WAIT, permit).await {
            Some(Ok(permit)) => Ok(place(permit)),
            Some(Err(_)) => Err(ApiError::Stopped),
            None => Err(refused()),
        }
    }

    /// A further keyspace waits for its own reads first.
    async fn own_place(&self) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        let Some(share) = self.share() else { return Ok(None) };
        let refused = || share.refuse(ApiError::TooManyRequests);
        let _waiting = share.to_read.try_acquire().map_err(|_| refused())?;
        let (clock, permit) = (&self.shared.io.clock, share.reading.clone().acquire_owned());
        until(&**clock, clock.now() + PLACE_WAIT, permit).await.map(Result::ok).ok_or_else(refused)
    }

    /// The member's disk, for work that runs in `in_turns`.
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.shared.io.disk.clone()
    }

    /// Does `work` in the lane, a turn at a time, until it gives something: from now on, whether or not
    /// the future is waited for. Dropping it ends the work before its next turn.
    pub fn in_turns<T: Send + 'static>(
        &self,
        mut work: impl FnMut() -> Option<T> + Send + 'static,
    ) -> InTurns<T> {
        let (sender, receiver) = oneshot::channel();
        let mut sender = Some(sender);
        self.shared.lanes.add(
            self.group(),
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
        InTurns(receiver)
    }

    /// Keeps something for a client that takes its answer piece by piece.
    pub fn lend<T: Send + 'static>(&self, what: T, patience: Patience) -> Lent<T> {
        self.lend_suspendable(what, patience, |_| None)
    }

    /// Like `lend`. When the patience ends, `suspend` makes a form that pins nothing, and that is kept without a limit.
    pub fn lend_suspendable<T: Send + 'static>(
        &self,
        what: T,
        patience: Patience,
        suspend: fn(T) -> Option<T>,
    ) -> Lent<T> {
        let now = self.now();
        let queue = self.share().map(|share| share.to_read.clone());
        let kept =
            Kept { what: Some(what), patience, suspend, queue, began: Some(now), touched: now };
        let lent = Arc::new(Mutex::new(kept));
        let weak: Weak<Mutex<Kept<T>>> = Arc::downgrade(&lent);
        lock(&self.shared.lanes.lent).push(weak);
        self.shared.upkeep.notify_one();
        Lent(lent)
    }
}

/// What work in the lane will give.
pub struct InTurns<T>(oneshot::Receiver<T>);

impl<T> Future for InTurns<T> {
    type Output = Result<T, ApiError>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|_| ApiError::Stopped)
    }
}

/// One of those that wait for a place, until it is dropped.
struct Waits<'a>(&'a AtomicUsize);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Something kept for a client: there for as long as the client goes on taking.
pub struct Lent<T>(Arc<Mutex<Kept<T>>>);

struct Kept<T> {
    what: Option<T>,
    patience: Patience,
    suspend: fn(T) -> Option<T>,
    /// Of a named keyspace: a permit is taken by each read that waits for one of the keyspace's places.
    queue: Option<Arc<Semaphore>>,
    /// Since when `what` pins its state; `None` while it is suspended.
    began: Option<Mono>,
    touched: Mono,
}

impl<T> Lent<T> {
    /// Takes it out, to go on with it. `None` once it was let go of.
    pub fn take(&self) -> Option<T> {
        lock(&self.0).what.take()
    }
    /// Puts it back until the client wants more.
    pub fn put(&self, what: T, now: Mono) {
        let mut kept = lock(&self.0);
        (kept.what, kept.touched) = (Some(what), now);
        kept.began.get_or_insert(now);
    }
}

trait LetGo: Send + Sync {
    /// True if an answer was abandoned.
    fn let_go(&self, now: Mono, is_wanted: bool) -> bool;
}

impl<T: Send> LetGo for Mutex<Kept<T>> {
    fn let_go(&self, now: Mono, is_wanted: bool) -> bool {
        let mut kept = lock(self);
        let Some(began) = kept.began else { return false };
        let Patience { idle, idle_while_wanted, whole } = kept.patience;
        let has_queue =
            kept.queue.as_ref().is_some_and(|it| it.available_permits() < WAITING_READS_MAX);
        let idle = if is_wanted || has_queue { idle_while_wanted } else { idle };
        let is_over = now.since(kept.touched) > idle || now.since(began) > whole;
        let Some(what) = kept.what.take_if(|_| is_over) else { return false };
        (kept.what, kept.began) = ((kept.suspend)(what), None);
        kept.what.is_none()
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
        let turns = [(); 6].map(|()| {
            let (group, job) = queue.pop().unwrap();
            queue.push(group, job);
            group.0
        });
        assert_eq!(turns, [2, 3, 2, 3, 2, 3]);
    }
}
