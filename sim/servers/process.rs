//! A simulated process and its tasks.
//!
//! Each process is a separate madsim node. madsim runs the destructors of a killed node's tasks at
//! some later time, so disk and network operations from a dead process are ignored.

use super::direct_clients::DirectClients;
use super::hold::Hold;
use super::run_state::Recorder;
use super::timer_wheel::Sleep;
use crate::checkers::invariants::is_corrupted;
use madsim::runtime::{Handle, NodeHandle};
use quorate_dst::broken;
use quorate_dst::faults::Fault;
use quorate_dst::timed::{Device, NEVER_US};
use quorate_engine::io::{BoxFuture, TaskHandle, TaskKind, Tasks, tasks};
use std::any::Any;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

/// The latencies of disk operations.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    pub write_us: u64,
    pub sync_us: u64,
}

/// A slow disk multiplies each latency by this factor, and then adds `SLOW_MORE_US`.
const SLOW_TIMES: u64 = 30;
const SLOW_MORE_US: u64 = 20_000;
/// Minimum accumulated disk latency for which a task sleeps. Less is not worth a timer.
const DEBT_MIN_US: u64 = 100;

/// Work of a process that waits until a certain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stall {
    Syncs(Device),
    /// All steps of the apply threads.
    Applying,
}

/// One process, from its start until it exits or is killed.
pub struct SimProcess {
    pub number: u64,
    pub host: usize,
    pub costs: Costs,
    pub recorder: Arc<Recorder>,
    pub direct_clients: DirectClients,
    node: NodeHandle,
    dead: AtomicBool,
    debt_us: AtomicU64,
    /// The number of faults that have paused the process.
    pauses: AtomicU64,
    pub slow_disk: AtomicBool,
    /// The work that has stalled, and until when.
    stall: OnceLock<(Stall, u64)>,
    hold: Arc<Hold>,
    /// Notifies the world that the power failed during a disk operation. It is called at most once.
    power: Box<dyn Fn() + Send + Sync>,
}

impl SimProcess {
    pub fn new(
        number: u64,
        host: usize,
        costs: Costs,
        recorder: Arc<Recorder>,
        node: NodeHandle,
        power: Box<dyn Fn() + Send + Sync>,
    ) -> Arc<SimProcess> {
        Arc::new(SimProcess {
            number,
            host,
            costs,
            recorder,
            direct_clients: DirectClients::default(),
            node,
            dead: AtomicBool::new(false),
            debt_us: AtomicU64::new(0),
            pauses: AtomicU64::new(0),
            slow_disk: AtomicBool::new(false),
            stall: OnceLock::new(),
            hold: Arc::default(),
            power,
        })
    }

    pub fn is_dead(&self) -> bool {
        self.dead.load(Ordering::Relaxed)
    }

    /// Kills the process immediately. Returns false if it was already dead.
    pub fn kill(&self) -> bool {
        let first = !self.dead.swap(true, Ordering::Relaxed);
        if first {
            Handle::current().kill(self.node.id());
            self.direct_clients.close_all();
        }
        first
    }

    pub fn power_failed(&self) {
        if self.kill() {
            (self.power)();
        }
    }

    pub fn pause(&self) {
        self.pauses.fetch_add(1, Ordering::Relaxed);
        Handle::current().pause(self.node.id());
    }
    pub fn resume(&self) {
        if self.pauses.fetch_sub(1, Ordering::Relaxed) == 1 && !self.is_dead() {
            Handle::current().resume(self.node.id());
        }
    }

    pub fn charge_us(&self, us: u64) {
        let slow = self.slow_disk.load(Ordering::Relaxed);
        let us = if slow { us * SLOW_TIMES + SLOW_MORE_US } else { us };
        self.delay_us(us);
    }

    /// Like `charge_us`, for a wait that a slow disk does not multiply.
    pub fn delay_us(&self, us: u64) {
        self.debt_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Returns the latency of the operations that the running task has yet to wait for.
    pub fn debt_us(&self) -> u64 {
        self.debt_us.load(Ordering::Relaxed)
    }

    pub fn stall(&self, what: Stall, until_us: u64) {
        self.stall.set((what, until_us)).expect("a process stalls only once");
    }

    /// Returns for how much longer `what` has to wait, or 0.
    pub fn rest_of_stall_us(&self, what: Stall) -> u64 {
        let stall = self.stall.get().filter(|it| it.0 == what);
        stall.map_or(0, |(_, until_us)| until_us.saturating_sub(self.recorder.now_us()))
    }

    pub fn trace(&self, kind: u64, number: u64, what: &[u8]) {
        self.recorder.event(kind, self.number << 32 | number & 0xffff_ffff, what);
    }

    /// Holds back the task that is woken after `skipped` others.
    pub fn hold_a_task(&self, skipped: u64, for_us: u64) {
        self.recorder.fired(Fault::HeldWorker);
        self.hold.set(skipped, for_us);
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (hold, recorder) = (self.hold.clone(), self.recorder.clone());
        let (mut task, mut delay) = (Box::pin(task), None);
        drop(self.node.spawn(poll_fn(move |cx| {
            if let Some(for_us) = hold.next_us() {
                recorder.mattered(Fault::HeldWorker);
                delay = Some(recorder.wheel.sleep_us(for_us));
            }
            if let Some(sleep) = &mut delay {
                std::task::ready!(Pin::new(sleep).poll(cx));
                delay = None;
            }
            task.as_mut().poll(cx)
        })));
    }
}

/// Spawns tasks in one simulated process.
pub struct SimTasks {
    pub sim_process: Arc<SimProcess>,
    pub apply_threads: usize,
    pub witnesses: Vec<Box<dyn Any + Send + Sync>>,
}

impl Tasks for SimTasks {
    fn threads(&self) -> tasks::Threads {
        tasks::Threads { apply: self.apply_threads }
    }

    fn witnesses(&self) -> &[Box<dyn Any + Send + Sync>] {
        &self.witnesses
    }

    fn owes_disk_time(&self) -> bool {
        self.sim_process.debt_us.load(Ordering::Relaxed) >= DEBT_MIN_US
    }

    fn spawn(&self, name: &'static str, kind: TaskKind, task: BoxFuture<()>) -> TaskHandle {
        let (task, handle) = tasks::supervise(detect_busy_loop(name, &self.sim_process, task));
        match kind {
            TaskKind::Shared => self.sim_process.spawn(task),
            TaskKind::Dedicated => {
                self.sim_process.spawn(DedicatedTask {
                    sim_process: self.sim_process.clone(),
                    applies: name == "state",
                    task,
                    sleep: None,
                });
            }
        }
        handle
    }
}

/// A task that is polled more often than this within `POLLS_WINDOW_US` is not waiting for anything.
/// Timers, disks and links take at least a millisecond here.
const POLLS_MAX: u64 = 10_000;
const POLLS_WINDOW_US: u64 = 20_000;

/// Tasks that only wake each other break no other invariant, but would occupy a real CPU.
fn detect_busy_loop(
    name: &'static str,
    process: &SimProcess,
    mut task: BoxFuture<()>,
) -> BoxFuture<()> {
    let (recorder, host) = (process.recorder.clone(), process.host);
    let (mut polls, mut since_us) = (0, recorder.now_us());
    let mut spins = name == "catch-up" && is_corrupted("busy-loop");
    Box::pin(poll_fn(move |cx| {
        polls += 1;
        if spins {
            cx.waker().wake_by_ref();
        }
        if polls >= POLLS_MAX {
            spins = false;
            let took_us = recorder.now_us() - since_us;
            if took_us < POLLS_WINDOW_US {
                let detail =
                    format!("member {host}: the task {name:?} ran {polls} times in {took_us} µs");
                recorder.check(broken!("busy-loop", detail));
            }
            if recorder.is_broken() {
                return Poll::Pending;
            }
            (polls, since_us) = (0, since_us + took_us);
        }
        task.as_mut().poll(cx)
    }))
}

/// A task that has its own thread in production. After each poll it sleeps for the latency of the
/// disk operations that it performed.
struct DedicatedTask {
    sim_process: Arc<SimProcess>,
    applies: bool,
    task: BoxFuture<()>,
    sleep: Option<Sleep>,
}

impl Future for DedicatedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(sleep) = &mut self.sleep {
                std::task::ready!(Pin::new(sleep).poll(cx));
                self.sleep = None;
            }
            if self.applies
                && let stall_us @ 1.. = self.sim_process.rest_of_stall_us(Stall::Applying)
            {
                self.sleep = Some(self.sim_process.recorder.wheel.sleep_us(stall_us));
                continue;
            }

            self.sim_process.debt_us.store(0, Ordering::Relaxed);
            let polled = self.task.as_mut().poll(cx);
            let debt = self.sim_process.debt_us.swap(0, Ordering::Relaxed);
            if polled.is_ready() || debt < DEBT_MIN_US {
                return polled;
            }

            self.sleep = Some(self.sim_process.recorder.wheel.sleep_us(debt.min(NEVER_US)));
        }
    }
}
