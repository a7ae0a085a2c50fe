//! The trace of one run: a hash and, on demand, an event log for the text and timeline views.
//!
//! Every event is mixed into one hash, so two runs of a seed were identical exactly when their
//! hashes agree. The event log (`EventLog`) is recorded only in verbose runs. Recording it changes
//! neither the hash nor the course of the run.
//!
//! To trace something new, use one of these methods of `Trace`:
//!
//! - `note` adds a line of text. If the line begins with a member's number, the timeline shows it
//!   in that member's row.
//! - `client` adds an event to a client's row of the timeline.
//! - `set_active_faults` records faults that last for some time. Pass all faults that are active
//!   now.

mod describe;
mod event_log;
pub mod html;
pub mod names;
pub mod related;
pub mod text;
mod timeline_data;

pub use describe::Describer;
pub use event_log::{
    ActiveFault, CallRequest, CallResult, Delivery, FinalReplica, FinalState, LogTerms, RaftStatus,
};

use event_log::{CallRecord, EventKind, EventLog, FrameCopy};
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::{GroupId, LogIndex, Term};
use std::rc::Rc;

/// The hash and optional event log of one run.
pub struct Trace {
    hash: u64,
    events: u64,
    event_log: Option<Box<EventLog>>,
}

impl Trace {
    /// Creates an empty trace, which records the event log if `verbose` is set.
    pub fn new(verbose: bool) -> Trace {
        let event_log = verbose.then(Box::default);
        Trace { hash: EMPTY_HASH, events: 0, event_log }
    }

    /// Mixes a number into the hash.
    pub fn word(&mut self, word: u64) {
        self.hash = fold(self.hash, word);
    }

    /// Mixes bytes into the hash.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.word(hash_bytes(bytes));
    }

    /// Counts an event, and mixes its time and kind into the hash.
    pub fn event(&mut self, now_us: u64, kind: u64) {
        self.events += 1;
        self.word(now_us);
        self.word(kind);
    }

    /// Returns whether the event log is recorded. Callers use this to skip expensive formatting.
    pub fn is_on(&self) -> bool {
        self.event_log.is_some()
    }

    /// Adds a line of text to the event log. If it begins with a member's number, the timeline
    /// shows it in that member's row.
    pub fn note(&mut self, now_us: u64, line: impl FnOnce() -> String) {
        if let Some(event_log) = &mut self.event_log {
            event_log.push(now_us, EventKind::Note(line()));
        }
    }

    /// Records something that client `c` saw, such as a watch event or a switch to another member.
    pub fn client(&mut self, now_us: u64, c: usize, line: impl FnOnce() -> String) {
        if let Some(event_log) = &mut self.event_log {
            event_log.push(now_us, EventKind::Client { c, text: line() });
        }
    }

    /// Records that a frame was sent. Returns the number of this event, to pass to `record_delivery`
    /// later, or 0 if the event log is off.
    pub fn sent(
        &mut self,
        now_us: u64,
        way: (usize, usize),
        what: &Rc<NodeMessage>,
        copy: Option<&'static str>,
        arrives_us: u64,
    ) -> u64 {
        let Some(event_log) = &mut self.event_log else { return 0 };
        let copy = FrameCopy { from: way.0, to: way.1, fault: copy, what: what.clone() };
        event_log.push(
            now_us,
            EventKind::Message { copy, until_us: arrives_us, fate: Delivery::InFlight },
        )
    }

    /// Records whether a frame arrived or was lost. `number` is the event number that `sent`
    /// returned.
    pub fn record_delivery(&mut self, number: u64, now_us: u64, end: Delivery) {
        if let Some(event_log) = &mut self.event_log
            && let Some(EventKind::Message { until_us, fate, .. }) = event_log.find(number)
        {
            (*until_us, *fate) = (now_us, end);
        }
    }

    /// Records that a job of one of member `m`'s workers has been scheduled.
    pub fn work_begins(&mut self, now_us: u64, m: usize, work: &'static str) {
        if let Some(event_log) = &mut self.event_log {
            event_log.begin_work(now_us, m, work);
        }
    }
    /// Records that the oldest scheduled job of a worker has run. A job without a `text` is left out.
    pub fn work_ends(&mut self, now_us: u64, m: usize, work: &'static str, text: String) {
        if let Some(event_log) = &mut self.event_log {
            let began_us = event_log.end_work(m, work).unwrap_or(now_us);
            if !text.is_empty() {
                event_log.push(now_us, EventKind::Work { m, work, began_us, text });
            }
        }
    }

    /// Records that client `c` sends the call `id` to member `m`.
    pub fn call(
        &mut self,
        now_us: u64,
        c: usize,
        m: usize,
        group: GroupId,
        id: u64,
        request: impl FnOnce() -> CallRequest,
    ) {
        if let Some(event_log) = &mut self.event_log {
            let (request, arrived_us, answered_us, end) = (request(), None, None, None);
            event_log.begin_call(
                now_us,
                CallRecord { c, m, group, id, request, arrived_us, answered_us, end },
            );
        }
    }
    /// Records that the call has reached its member.
    pub fn call_arrives(&mut self, now_us: u64, id: u64) {
        if let Some(call) = self.event_log.as_mut().and_then(|s| s.open_call(id)) {
            call.arrived_us.get_or_insert(now_us);
        }
    }
    /// Records that the member has sent the call's response.
    pub fn call_leaves(&mut self, now_us: u64, id: u64) {
        if let Some(call) = self.event_log.as_mut().and_then(|s| s.open_call(id)) {
            call.answered_us.get_or_insert(now_us);
        }
    }
    /// Records that the client has received the call's response.
    pub fn call_ends(&mut self, now_us: u64, id: u64, result: impl FnOnce() -> CallResult) {
        if let Some(event_log) = &mut self.event_log {
            event_log.end_call(now_us, id, result());
        }
    }
    /// Records that the client has stopped waiting for the call.
    pub fn call_given_up(&mut self, now_us: u64, id: u64) {
        if let Some(event_log) = &mut self.event_log {
            event_log.end_call(now_us, id, CallResult::given_up());
        }
    }

    /// Records that member `m` is the first to apply an entry, which adds the entry to the
    /// committed history.
    pub fn commit(
        &mut self,
        now_us: u64,
        m: usize,
        group: GroupId,
        at: (LogIndex, Term),
        text: impl FnOnce() -> (String, i64),
    ) {
        if let Some(event_log) = &mut self.event_log {
            let (text, revision) = text();
            event_log.push(now_us, EventKind::Commit { m, group, at, text, revision });
        }
    }

    /// Records a replica's Raft status, if it has changed.
    pub fn state(&mut self, now_us: u64, m: usize, group: GroupId, row: RaftStatus) {
        if let Some(event_log) = &mut self.event_log {
            event_log.state(now_us, m, group, row);
        }
    }

    /// Records the set of faults that are currently active.
    pub fn set_active_faults(&mut self, now_us: u64, now: &[ActiveFault]) {
        if let Some(event_log) = &mut self.event_log {
            event_log.set_active_faults(now_us, now);
        }
    }

    /// Returns the hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }
    /// Returns the number of events so far.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Takes the event log out of the trace and renders it. Returns the full text as lines, and the
    /// other `Renderings`. Both are empty if no event log was recorded.
    pub fn take_event_log(
        &mut self,
        now_us: u64,
        last: FinalState,
        describer: Describer,
    ) -> (Vec<String>, Renderings) {
        let Some(event_log) = self.event_log.take() else { return Default::default() };
        let (lines, key_lines) = text::lines(&event_log, describer);
        let names = names::MemberNames::of(&last.nodes);
        let [lines, key_lines] =
            [lines, key_lines].map(|all| all.iter().map(|it| names.apply(it)).collect());
        (
            lines,
            Renderings {
                key_lines,
                timeline: timeline_data::data(&event_log, now_us, &last, describer),
            },
        )
    }
}

/// Two renderings of an event log: a short text with only the most important events, and the data
/// for the HTML timeline.
#[derive(Debug, Default)]
pub struct Renderings {
    /// The text lines of the most important events: lines added with `Trace::note`, commits, and
    /// changes of role, term, leader or configuration.
    pub key_lines: Vec<String>,
    /// The timeline's JSON data, for `html::page`.
    pub timeline: String,
}

/// The hash of an empty trace.
pub const EMPTY_HASH: u64 = 0x6a09_e667_f3bc_c908;

/// Mixes `word` into the trace hash.
pub fn fold(hash: u64, word: u64) -> u64 {
    let wide = u128::from(hash.rotate_left(23) ^ word) * 0x9e37_79b9_7f4a_7c15_u128;
    (wide as u64) ^ ((wide >> 64) as u64) ^ 0x2545_f491_4f6c_dd1d
}

/// Returns a hash of `bytes` that is the same in every process.
pub fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut h = 0x51_7c_c1_b7_27_22_0a_95_u64 ^ bytes.len() as u64;
    let (words, tail) = bytes.as_chunks::<8>();
    let mut last = [0; 8];
    last[..tail.len()].copy_from_slice(tail);
    for word in words.iter().chain(std::iter::once(&last)) {
        let wide =
            u128::from(h.rotate_left(29) ^ u64::from_le_bytes(*word)) * 0xd6e8_feb8_6659_fd93_u128;
        h = (wide as u64) ^ ((wide >> 64) as u64);
    }
    h
}
