//! A machine whose threads shuttle schedules, with a virtual clock and no network.
//!
//! The product keeps its own locks. Before and after it takes one, and at a few other points, it calls `schedule`.
//! shuttle runs all simulated threads on one real thread, whose locals hold the machine's state.

use crate::isolation::lock;
use quorate::kv::mvcc::Keyspace;
use quorate_dst::checkers::Checkers;
use quorate_dst::checkers::monitors::Monitors;
use quorate_dst::checkers::steps::Inspection;
use quorate_dst::coverage::Coverage;
use quorate_dst::kit::invariants::catch_panic;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::kit::trace::{fold, text};
use quorate_dst::nemesis::log_uniform;
use quorate_dst::{broken, plan::pick};
use quorate_engine::io::tasks::{Threads, supervise};
use quorate_engine::io::{
    BoxFuture, BoxFutureRef, Clock, Connection, Entropy, Io, Listener, MemDisk, Mono, Net,
    TaskHandle, TaskKind, Tasks,
};
use quorate_engine::witness::StepWitness;
use quorate_raft::types::prng::Prng;
use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, poll_fn, ready};
use std::io;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use tokio::sync::oneshot;

/// A preempted thread lets the others pass up to this many points.
const PREEMPTION_POINTS_MAX: u64 = 256;
/// A thread that has found a lock held this often is in a deadlock.
const LOCK_ATTEMPTS_MAX: u64 = 100_000;
/// A run that passes this many points never ends. Most pass a hundredth of it.
const POINTS_MAX: u64 = 3_000_000;

pub struct State {
    rng: Prng,
    pub now_ns: u64,
    /// The time that passes at each point.
    point_ns: u64,
    preempts_one_in: u64,
    timers: BTreeMap<Mono, Vec<oneshot::Sender<()>>>,
    threads: Vec<TaskHandle>,
    /// The threads that have been woken, and the number of those that are running.
    woken: BTreeSet<usize>,
    running: usize,
    on_idle: Option<Waker>,
    pub points: u64,
    pub trace: u64,
    pub lines: Option<Vec<String>>,
    pub violation: Option<Violation>,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

pub fn with<T>(act: impl FnOnce(&mut State) -> T) -> T {
    STATE.with_borrow_mut(|state| act(state.as_mut().expect("the machine is on")))
}

pub fn power_on(mut rng: Prng, is_verbose: bool) {
    let new = State {
        now_ns: 0,
        point_ns: pick(&mut rng, &[1_000, 10_000, 50_000]),
        preempts_one_in: pick(&mut rng, &[16, 64, 256]),
        rng,
        timers: BTreeMap::new(),
        threads: Vec::new(),
        woken: BTreeSet::new(),
        running: 0,
        on_idle: None,
        points: 0,
        trace: 0,
        lines: is_verbose.then(Vec::new),
        violation: None,
    };
    STATE.set(Some(new));
    quorate_raft::buggify::set_scheduler(Some(schedule));
}

/// Ends all threads, which must be idle.
pub async fn kill_threads() {
    while let Some(thread) =
        with(|state| state.threads.iter().find(|thread| !thread.is_finished()).cloned())
    {
        thread.abort();
        thread.finished().await;
    }
    drop(with(|state| std::mem::take(&mut state.timers)));
}

/// Inspects the member without letting time pass.
pub fn frozen<T>(inspect: impl FnOnce() -> T) -> T {
    quorate_raft::buggify::set_scheduler(None);
    let seen = inspect();
    quorate_raft::buggify::set_scheduler(Some(schedule));
    seen
}

pub fn check(checked: Checked) {
    if let Err(violation) = checked {
        with(|state| _ = state.violation.get_or_insert(violation));
    }
}

pub fn note(line: impl FnOnce() -> String) {
    with(|state| {
        if let (Some(lines), None) = (&mut state.lines, &state.violation) {
            lines.push(text::note_line(state.now_ns / 1_000, &line()));
        }
    });
}

pub fn draw(below: u64) -> u64 {
    with(|state| state.rng.below(below))
}

fn schedule(is_blocked: &dyn Fn() -> bool) {
    // A thread that unwinds runs on, because all threads share the real one's panic.
    if !std::thread::panicking() {
        let thread: usize = shuttle::current::me().into();
        let (turns, points) = with(|state| {
            state.points += 1;
            state.now_ns += state.point_ns;
            state.trace = fold(state.trace, thread as u64);
            // With a uniform choice alone, no thread would ever fall far behind.
            let turns = log_uniform(state.rng.next_u64(), 2, PREEMPTION_POINTS_MAX);
            (if state.rng.chance(1, state.preempts_one_in) { turns } else { 1 }, state.points)
        });
        assert!(points < POINTS_MAX, "the threads never become idle");
        fire_timers();
        for _ in (0..turns).take_while(|_| with(|state| state.woken.len() + state.running > 1)) {
            shuttle::thread::yield_now();
        }
    }
    for attempt in (0..).take_while(|_| is_blocked()) {
        assert!(attempt < LOCK_ATTEMPTS_MAX, "a deadlock");
        shuttle::thread::yield_now();
    }
}

fn fire_timers() {
    let take_due = |state: &mut State| {
        Some(state.timers.first_entry().filter(|first| first.key().0 <= state.now_ns)?.remove())
    };
    while let Some(due) = with(take_due) {
        drop(due);
    }
}

/// Waits until no thread can run.
pub async fn idle() {
    poll_fn(|cx| {
        with(|state| {
            state.on_idle = Some(cx.waker().clone());
            if state.woken.len() + state.running == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
    })
    .await;
}

/// Advances the clock to the next timer. Returns false if there is none.
pub fn skip_to_next_timer() -> bool {
    let Some(at) = with(|state| state.timers.keys().next().copied()) else { return false };
    with(|state| state.now_ns = state.now_ns.max(at.0));
    fire_timers();
    true
}

struct ThreadWaker(usize, Waker);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        if with(|state| !state.threads[self.0].is_finished() && state.woken.insert(self.0)) {
            self.1.wake_by_ref();
        }
    }
}

/// Gives `task` a thread of its own.
pub fn spawn(mut task: BoxFuture<()>) -> TaskHandle {
    let caught = poll_fn(move |cx| {
        catch_panic(|| task.as_mut().poll(cx)).unwrap_or_else(|message| {
            check(broken!("panic", message));
            Poll::Ready(())
        })
    });
    let (mut task, handle) = supervise(Box::pin(caught));
    let number = with(|state| {
        state.woken.insert(state.threads.len());
        state.threads.push(handle.clone());
        state.threads.len() - 1
    });
    let mut own_waker = None;
    shuttle::future::spawn(poll_fn(move |cx| {
        let waker = own_waker
            .get_or_insert_with(|| Waker::from(Arc::new(ThreadWaker(number, cx.waker().clone()))));
        let mut polled = Poll::Pending;
        with(|state| state.running += 1);
        // shuttle also polls a task that has merely yielded, which would hide a lost wake-up.
        while with(|state| state.woken.remove(&number)) && polled.is_pending() {
            polled = task.as_mut().poll(&mut Context::from_waker(waker));
        }
        let on_idle = with(|state| {
            state.running -= 1;
            state.on_idle.take_if(|_| state.woken.len() + state.running == 0)
        });
        if let Some(waker) = on_idle {
            waker.wake();
        }
        polled
    }));
    handle
}

/// Returns the `Io` of the process with this `number`, whose steps go to the run's `checkers`.
pub fn io(
    disk: &MemDisk,
    number: u64,
    apply_threads: usize,
    checkers: &Arc<Mutex<Checkers>>,
) -> Io {
    let witnesses = [Box::new(witness(disk.clone(), number, checkers.clone())) as _];
    let machine = Arc::new(Machine { apply_threads, witnesses });
    Io {
        disk: Arc::new(disk.clone()),
        clock: machine.clone(),
        net: machine.clone(),
        tasks: machine.clone(),
        entropy: machine,
    }
}

fn witness(disk: MemDisk, process: u64, checkers: Arc<Mutex<Checkers>>) -> StepWitness<Keyspace> {
    let own = Mutex::new((Monitors::default(), Coverage::default()));
    Box::new(move |step| {
        let (monitors, coverage) = &mut *lock(&own);
        let mut inspection = Inspection {
            checkers: &mut lock(&checkers),
            monitors,
            coverage,
            now_us: with(|state| state.now_ns / 1_000),
            m: 0,
            process,
            disk: &disk,
            damage: None,
            is_wiped: false,
        };
        check(frozen(|| inspection.check(step).map(drop)));
    })
}

struct Machine {
    apply_threads: usize,
    witnesses: [Box<dyn Any + Send + Sync>; 1],
}

impl Tasks for Machine {
    fn spawn(&self, _: &'static str, _: TaskKind, task: BoxFuture<()>) -> TaskHandle {
        spawn(task)
    }
    fn witnesses(&self) -> &[Box<dyn Any + Send + Sync>] {
        &self.witnesses
    }
    fn threads(&self) -> Threads {
        Threads { apply: self.apply_threads }
    }
}

impl Clock for Machine {
    fn now(&self) -> Mono {
        Mono(with(|state| state.now_ns))
    }
    fn wall_ms(&self) -> u64 {
        1_700_000_000_000 + self.now().0 / 1_000_000
    }
    fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        Box::pin(async move {
            let (timer, fired) = oneshot::channel();
            if with(|state| state.now_ns < at.0) {
                with(|state| state.timers.entry(at).or_default().push(timer));
                _ = fired.await;
            }
        })
    }
}

impl Entropy for Machine {
    fn u64(&self) -> u64 {
        draw(u64::MAX)
    }
}

impl Net for Machine {
    fn listen(&self, address: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        Box::pin(ready(Ok(Box::new(Unreachable(address)) as _)))
    }
    fn dial(&self, _: String) -> BoxFuture<io::Result<Connection>> {
        Box::pin(pending())
    }
}

struct Unreachable(String);

impl Listener for Unreachable {
    fn local_addr(&self) -> String {
        self.0.clone()
    }
    fn accept(&mut self) -> BoxFutureRef<'_, io::Result<Connection>> {
        Box::pin(pending())
    }
}
