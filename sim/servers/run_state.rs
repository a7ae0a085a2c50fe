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
use std::sync::{Arc, Mutex, OnceLock};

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
    trace: Mutex<Trace>,
    pub coverage: Mutex<Coverage>,
    counters: Mutex<Counters>,
    broken: Mutex<Option<Violation>>,
    /// The lasting faults of a timed run, by which the disks and the network delay their work.
    pub lasting_faults: OnceLock<LastingFaults>,
    store_delayed_us: Mutex<BTreeMap<usize, u64>>,
}

impl Recorder {
    pub fn new(wheel: Arc<Wheel>, verbose: bool) -> Arc<Recorder> {
        Arc::new(Recorder {
            wheel,
            is_verbose: verbose,
            names: Mutex::default(),
            trace: Mutex::new(Trace {
                hash: EMPTY_HASH,
                events: 0,
                lines: verbose.then(VecDeque::new),
            }),
            counters: Mutex::default(),
            coverage: Mutex::default(),
            broken: Mutex::new(None),
            lasting_faults: OnceLock::new(),
            store_delayed_us: Mutex::default(),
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
        lock(&self.coverage).mark = is_allowed.then(|| Mark { at_us: self.now_us(), member: None });
    }

    /// Makes reports name the member `id` after its machine.
    pub fn name(&self, id: NodeId, host: usize) {
        lock(&self.names).add(id, host);
    }

    pub fn fired(&self, fault: Fault) {
        lock(&self.counters).fired(fault);
    }
    pub fn mattered(&self, fault: Fault) {
        lock(&self.counters).mattered(fault);
    }

    /// Returns by how much the lasting faults delay a sync that begins now.
    pub fn lasting_sync_us(&self, host: usize, device: Device) -> u64 {
        let faults = self.lasting_faults.get().into_iter();
        let delay_us =
            self.count_delays(faults.flat_map(|it| it.sync_delays(host, device, self.now_us())));

        if device == Device::Store && delay_us > 0 {
            lock(&self.store_delayed_us).entry(host).or_insert(self.now_us());
        }
        delay_us
    }

    /// Returns when a lasting fault has first delayed a sync of the host's store.
    pub fn store_delayed_us(&self, host: usize) -> Option<u64> {
        lock(&self.store_delayed_us).get(&host).copied()
    }

    /// Returns by how much the lasting faults delay a message that is sent now.
    pub fn lasting_message_us(&self, link: (usize, usize), rng: &mut Prng) -> u64 {
        let Some(faults) = self.lasting_faults.get() else { return 0 };
        self.count_delays(faults.message_delays(link, self.now_us(), rng.next_u64()))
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
