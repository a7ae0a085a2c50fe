//! The record of one run, shared by all of its tasks: the trace, the fault counters and the first
//! violation.

use super::timer_wheel::Wheel;
use crate::isolation::lock;
use quorate::kv::types::NodeId;
use quorate_dst::coverage::{Coverage, Mark};
use quorate_dst::faults::{Counters, Fault};
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::kit::trace::names::MemberNames;
use quorate_dst::kit::trace::{EMPTY_HASH, fold, hash_bytes, text};
use quorate_dst::timed::{Device, LastingFaults};
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

/// Maximum number of lines kept for a failure report or an event log.
const LINES_MAX: usize = 200_000;

/// The trace hash and, in verbose runs, the lines of the event log. This tier cannot reuse the
/// `members` tier's `Trace`, which is not `Send` and needs the members' internal state for its
/// timeline.
struct Trace {
    hash: u64,
    events: u64,
    lines: Option<VecDeque<String>>,
}

pub struct Recorder {
    pub wheel: Arc<Wheel>,
    /// Whether the event log is recorded.
    pub is_verbose: bool,
    names: Mutex<MemberNames>,
    /// The machine of each process, by its madsim node.
    machines: Mutex<BTreeMap<madsim::task::NodeId, usize>>,
    /// The number of Raft snapshots that members have installed.
    pub snapshots: AtomicU64,
    trace: Mutex<Trace>,
    pub coverage: Mutex<Coverage>,
    counters: Mutex<Counters>,
    broken: Mutex<Option<Violation>>,
    counts: Mutex<BTreeMap<&'static str, u64>>,
    /// The lasting faults, by which the disks and the network delay their work.
    pub lasting_faults: Mutex<LastingFaults>,
}

impl Recorder {
    pub fn new(wheel: Arc<Wheel>, verbose: bool) -> Arc<Recorder> {
        Arc::new(Recorder {
            wheel,
            is_verbose: verbose,
            names: Mutex::default(),
            machines: Mutex::default(),
            snapshots: AtomicU64::new(0),
            trace: Mutex::new(Trace {
                hash: EMPTY_HASH,
                events: 0,
                lines: verbose.then(VecDeque::new),
            }),
            counters: Mutex::default(),
            coverage: Mutex::default(),
            broken: Mutex::new(None),
            lasting_faults: Mutex::default(),
            counts: Mutex::default(),
        })
    }

    pub fn now_us(&self) -> u64 {
        self.wheel.now_us()
    }

    /// Mixes an event into the trace hash: its time, kind, actor and payload.
    pub fn event(&self, kind: u64, who: u64, what: &[u8]) {
        let (mut coverage, now_us) = (lock(&self.coverage), self.now_us());
        coverage.mark.iter_mut().for_each(|mark| mark.at_us = now_us);
        coverage.collect(now_us);
        let mut trace = lock(&self.trace);
        trace.events += 1;
        for word in [self.wheel.now(), kind, who, hash_bytes(what)] {
            trace.hash = fold(trace.hash, word);
        }
    }

    pub fn note(&self, line: impl FnOnce() -> String) {
        // The run continues briefly after a violation, which would push its cause out of the report.
        if self.is_verbose
            && !self.is_broken()
            && let Some(lines) = &mut lock(&self.trace).lines
        {
            if lines.len() == LINES_MAX {
                lines.pop_front();
            }
            lines.push_back(text::note_line(self.now_us(), &line()));
        }
    }

    /// Sets whether the search may branch at the following events.
    pub fn allow_branches(&self, is_allowed: bool) {
        lock(&self.coverage).mark =
            is_allowed.then(|| Mark { at_us: self.now_us(), member: None, waiting: None });
    }

    /// Makes reports name the member `id` after its machine.
    pub fn name(&self, id: NodeId, host: usize) {
        lock(&self.names).add(id, host);
    }

    pub fn add_process(&self, node: madsim::task::NodeId, host: usize) {
        lock(&self.machines).insert(node, host);
    }

    /// Returns the machine of the process whose task is running.
    pub fn running_machine(&self) -> Option<usize> {
        lock(&self.machines).get(&madsim::plugin::node()).copied()
    }

    pub fn fired(&self, fault: Fault) {
        lock(&self.counters).fired(fault);
    }
    pub fn mattered(&self, fault: Fault) {
        lock(&self.counters).mattered(fault);
    }

    /// Returns by how much the lasting faults delay a sync that begins at `at_us`.
    pub fn lasting_sync_us(&self, host: usize, device: Device, at_us: u64) -> u64 {
        self.count_delays(lock(&self.lasting_faults).sync_delays(host, device, at_us))
    }

    /// Returns by how much the lasting faults delay a message that is sent now.
    pub fn lasting_message_us(&self, link: (usize, usize), rng: &mut Prng) -> u64 {
        let faults = lock(&self.lasting_faults);
        self.count_delays(faults.message_delays(link, self.now_us(), rng.next_u64()))
    }

    /// Returns by how much lasting faults can have delayed a message that `host` was sent at `sent_us`.
    pub fn delay_to_us(&self, host: usize, sent_us: u64) -> u64 {
        let faults = lock(&self.lasting_faults);
        let slow = faults.between(sent_us, sent_us).filter(|it| it.fault != Fault::CutLink);
        slow.filter(|it| it.links.iter().any(|link| link.1 == host)).map(|it| it.delay_us).sum()
    }

    fn count_delays(&self, delays: impl Iterator<Item = (Fault, u64)>) -> u64 {
        delays.inspect(|(fault, _)| self.mattered(*fault)).map(|(_, us)| us).sum()
    }

    /// Records the first violation. The run ends soon afterward.
    pub fn check(&self, checked: Checked) {
        if let Err(violation) = checked {
            self.note(|| format!("violated [{}]: {}", violation.rule, violation.detail));
            lock(&self.broken).get_or_insert(violation);
        }
    }
    pub fn is_broken(&self) -> bool {
        lock(&self.broken).is_some()
    }
    pub fn take_violation(&self) -> Option<Violation> {
        let violation = lock(&self.broken).take()?;
        Some(Violation { detail: lock(&self.names).apply(&violation.detail), ..violation })
    }

    pub fn count(&self, what: &'static str, more: u64) {
        *lock(&self.counts).entry(what).or_default() += more;
    }
    pub fn take_counts(&self) -> BTreeMap<&'static str, u64> {
        std::mem::take(&mut lock(&self.counts))
    }

    pub fn counters(&self) -> Counters {
        lock(&self.counters).clone()
    }
    pub fn trace_hash(&self) -> (u64, u64) {
        let trace = lock(&self.trace);
        (trace.hash, trace.events)
    }
    pub fn take_lines(&self) -> Vec<String> {
        let (lines, names) = (lock(&self.trace).lines.take(), lock(&self.names));
        lines.iter().flatten().map(|it| names.apply(it)).collect()
    }
}
