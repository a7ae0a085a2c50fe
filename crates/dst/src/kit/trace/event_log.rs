//! The event log of a run. The newest events are in a ring buffer. Of the older events only the
//! *landmarks* are kept: lines of text from `Trace::note` and `Trace::client`, calls, commits, WAL
//! writes of entries, and changes of role, term, leader or configuration.
//!
//! Events are stored as values and formatted at the end, because most are never read. Memory use is
//! bounded for any run.

use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::{ConfState, GroupId, LogIndex, NodeId, Term};
use quorate_raft::Role;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// Capacity of the ring buffer of recent events.
const EVENTS_MAX: usize = 50_000;
/// Maximum number of important events, such as role changes, that are kept after they leave the
/// ring buffer. `EventKind::is_landmark` selects them.
const LANDMARKS_MAX: usize = 200_000;
const BARS_MAX: usize = 5_000;

/// The delivery outcome of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The frame was still in flight when the run ended.
    InFlight,
    /// The receiver got the frame.
    Arrived,
    /// The sender had no connection to the receiver.
    Unconnected,
    /// The fault with this name dropped the frame.
    Lost(&'static str),
    /// Messages were removed from the frame before it was sent. Either a fault targeted their group
    /// or their class, such as heartbeats, or the sender's outbox was full.
    Filtered,
    /// The receiver was down.
    Down,
    /// The receiver restarted after the frame was sent. This variant also covers a delayed
    /// duplicate frame that the simulator discards because the fault-free phase has begun.
    Reset,
}

impl Delivery {
    /// Returns the reason why the frame has not arrived, or an empty string if it has.
    pub fn reason(self) -> &'static str {
        match self {
            Delivery::InFlight => "in flight",
            Delivery::Arrived => "",
            Delivery::Unconnected => "no connection",
            Delivery::Lost(fault) => fault,
            Delivery::Filtered => "group partitioned, message class dropped, or outbox full",
            Delivery::Down => "receiver is down",
            Delivery::Reset => "receiver was restarted",
        }
    }
}

/// One transmission of a frame: the original or a duplicate.
#[derive(Clone, Debug)]
pub struct FrameCopy {
    pub from: usize,
    pub to: usize,
    /// The fault that created this duplicate, or `None` for the original.
    pub fault: Option<&'static str>,
    pub what: Rc<NodeMessage>,
}

/// What a client asked for.
#[derive(Clone, Debug)]
pub struct CallRequest {
    /// The request in one line.
    pub text: String,
    /// The request in full.
    pub debug: String,
    /// Whether the call changes the state.
    pub is_write: bool,
    /// Whether the call is a read that is allowed to be stale.
    pub is_serializable: bool,
}

/// The result of a call, as its client saw it.
#[derive(Clone, Debug)]
pub struct CallResult {
    /// The response in one line.
    pub text: String,
    /// Whether the call succeeded.
    pub ok: bool,
    /// The log index of a write, or zero for other results.
    pub index: LogIndex,
    /// The version of the replicated state that the call observed, such as a revision or a log
    /// index. The HTML timeline uses it to link a read to the commit that produced that version.
    pub revision: i64,
    /// The response in full.
    pub debug: String,
}

impl CallResult {
    /// Returns the result of a call whose client stopped waiting.
    pub fn given_up() -> CallResult {
        let text = "client stopped waiting".to_owned();
        CallResult { text, ok: false, index: LogIndex::ZERO, revision: 0, debug: String::new() }
    }
}

#[derive(Clone, Debug)]
pub struct CallRecord {
    pub c: usize,
    pub m: usize,
    pub group: GroupId,
    pub id: u64,
    pub request: CallRequest,
    pub arrived_us: Option<u64>,
    pub answered_us: Option<u64>,
    pub end: Option<(u64, CallResult)>,
}

/// A replica's Raft status at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The replica's role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The candidate that the replica voted for in this term.
    pub vote: NodeId,
    /// The leader of this term, if known.
    pub leader: NodeId,
    /// The index before the log's first entry.
    pub start: LogIndex,
    /// The index of the log's last entry.
    pub last: LogIndex,
    /// The last index that is synced.
    pub persisted: LogIndex,
    /// The commit index.
    pub commit: LogIndex,
    /// The applied index.
    pub applied: LogIndex,
    /// The current configuration.
    pub conf: ConfState,
}

impl From<quorate_raft::Status> for RaftStatus {
    fn from(status: quorate_raft::Status) -> RaftStatus {
        let quorate_raft::Status {
            role,
            term,
            vote,
            leader,
            start,
            last,
            persisted,
            commit,
            applied,
            conf,
            ..
        } = status;
        RaftStatus { role, term, vote, leader, start, last, persisted, commit, applied, conf }
    }
}

impl RaftStatus {
    /// Returns whether the role, term, leader or configuration differs from `before`.
    fn is_transition(&self, before: &RaftStatus) -> bool {
        (self.role, self.term, self.leader) != (before.role, before.term, before.leader)
            || self.conf != before.conf
    }
}

/// An active fault: its name, and the member or link that it affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActiveFault {
    /// The fault's name.
    pub name: &'static str,
    /// The affected member, or the sender of the affected link.
    pub from: usize,
    /// The receiver of the affected link. Equal to `from` if the fault affects a member.
    pub to: usize,
}

#[derive(Clone, Debug)]
pub enum EventKind {
    Note(String),
    Client { c: usize, text: String },
    Message { copy: FrameCopy, until_us: u64, fate: Delivery },
    Work { m: usize, work: &'static str, began_us: u64, text: String },
    Call(Box<CallRecord>),
    Commit { m: usize, group: GroupId, at: (LogIndex, Term), text: String, revision: i64 },
    State { m: usize, group: GroupId, row: Box<RaftStatus>, is_key_event: bool },
}

impl EventKind {
    fn is_landmark(&self) -> bool {
        match self {
            EventKind::Message { .. } => false,
            EventKind::Work { work, text, .. } => *work == "log" && text.contains('@'),
            EventKind::State { is_key_event, .. } => *is_key_event,
            _ => true,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Event {
    pub at_us: u64,
    pub what: EventKind,
}

/// The observable state of one replica at the end of the run.
#[derive(Clone, Debug, Default)]
pub struct FinalReplica {
    /// The member's number.
    pub m: usize,
    /// The replica's group.
    pub group: GroupId,
    /// "up", or the reason why the replica is not running.
    pub condition: &'static str,
    /// The Raft status, if the replica is running.
    pub row: Option<RaftStatus>,
    /// The applied index and state hash, if the replica is running.
    pub state: Option<(LogIndex, u64)>,
    /// The term of each entry in the replica's synced Raft log, run-length encoded.
    pub log: LogTerms,
}

/// The terms of a Raft log, run-length encoded.
#[derive(Clone, Debug, Default)]
pub struct LogTerms {
    /// The index before the first entry.
    pub start: LogIndex,
    /// Each run of consecutive entries with the same term, as its first index and that term.
    pub runs: Vec<(LogIndex, Term)>,
    /// The index of the last entry.
    pub last: LogIndex,
}

impl LogTerms {
    /// Encodes a log from the index and term of each entry after `start`.
    pub fn of(start: LogIndex, terms: impl Iterator<Item = (LogIndex, Term)>) -> LogTerms {
        let mut log = LogTerms { start, runs: Vec::new(), last: start };
        for (index, term) in terms {
            if log.runs.last().is_none_or(|run| run.1 != term) {
                log.runs.push((index, term));
            }
            log.last = index;
        }
        log
    }
}

/// The state of the cluster at the end of the run.
#[derive(Clone, Debug, Default)]
pub struct FinalState {
    /// The ID of each member, indexed by the member's number in the simulation (0, 1, 2 and so on).
    pub nodes: Vec<NodeId>,
    /// Number of clients, each of which has a row in the HTML timeline. The clients that watch keys
    /// are included, and their rows come last.
    pub clients: usize,
    /// How many of the timeline's client rows belong to clients that watch keys.
    pub watchers: usize,
    /// The highest group ID.
    pub groups: u64,
    /// The election timeout.
    pub election_us: u64,
    /// The state of every replica.
    pub replicas: Vec<FinalReplica>,
    /// For each group, the entries that any member has applied.
    pub committed: Vec<(GroupId, LogTerms)>,
}

#[derive(Default)]
pub struct EventLog {
    ring: VecDeque<Event>,
    /// Number of events that have left the ring buffer. Events are numbered from 1.
    dropped: u64,
    landmarks: VecDeque<Event>,
    open_calls: BTreeMap<u64, u64>,
    working: BTreeMap<(usize, &'static str), VecDeque<u64>>,
    rows: BTreeMap<(usize, GroupId), RaftStatus>,
    active_faults: BTreeMap<ActiveFault, u64>,
    /// Faults that have ended, with their start and end times in microseconds.
    bars: VecDeque<(ActiveFault, u64, u64)>,
}

impl EventLog {
    pub fn push(&mut self, at_us: u64, what: EventKind) -> u64 {
        if self.ring.len() == EVENTS_MAX
            && let Some(mut old) = self.ring.pop_front()
        {
            self.dropped += 1;
            if old.what.is_landmark() {
                if self.landmarks.len() == LANDMARKS_MAX {
                    self.landmarks.pop_front();
                }
                if let EventKind::Call(call) = &mut old.what {
                    // The full texts can be large.
                    call.request.debug = String::new();
                    call.end.iter_mut().for_each(|end| end.1.debug = String::new());
                }
                self.landmarks.push_back(old);
            }
        }
        self.ring.push_back(Event { at_us, what });
        self.dropped + self.ring.len() as u64
    }

    pub fn find(&mut self, number: u64) -> Option<&mut EventKind> {
        let at = number.checked_sub(self.dropped + 1)?;
        self.ring.get_mut(at as usize).map(|event| &mut event.what)
    }

    pub fn begin_work(&mut self, now_us: u64, m: usize, work: &'static str) {
        let queue = self.working.entry((m, work)).or_default();
        // `end_work` is never called for the pending jobs of a process that crashes, so limit the
        // queue's length.
        if queue.len() == 64 {
            queue.pop_front();
        }
        queue.push_back(now_us);
    }
    pub fn end_work(&mut self, m: usize, work: &'static str) -> Option<u64> {
        self.working.get_mut(&(m, work))?.pop_front()
    }

    pub fn begin_call(&mut self, now_us: u64, call: CallRecord) {
        let id = call.id;
        let number = self.push(now_us, EventKind::Call(Box::new(call)));
        self.open_calls.insert(id, number);
    }
    pub fn open_call(&mut self, id: u64) -> Option<&mut CallRecord> {
        let number = *self.open_calls.get(&id)?;
        match self.find(number)? {
            EventKind::Call(call) => Some(call),
            _ => None,
        }
    }
    pub fn end_call(&mut self, now_us: u64, id: u64, result: CallResult) {
        if let Some(call) = self.open_call(id) {
            call.end = Some((now_us, result));
        }
        self.open_calls.remove(&id);
    }

    pub fn state(&mut self, now_us: u64, m: usize, group: GroupId, row: RaftStatus) {
        let before = self.rows.get(&(m, group));
        if before == Some(&row) {
            return;
        }
        let is_key_event = before.is_none_or(|b| row.is_transition(b));
        self.rows.insert((m, group), row.clone());
        self.push(now_us, EventKind::State { m, group, row: Box::new(row), is_key_event });
    }

    pub fn set_active_faults(&mut self, now_us: u64, now: &[ActiveFault]) {
        if self.active_faults.len() == now.len()
            && now.iter().all(|s| self.active_faults.contains_key(s))
        {
            return;
        }
        let over: Vec<ActiveFault> =
            self.active_faults.keys().filter(|s| !now.contains(s)).copied().collect();
        for fault in over {
            let from_us = self.active_faults.remove(&fault).unwrap_or(now_us);
            if fault.name == DOWN {
                // The member's unfinished jobs and its Raft status were lost in the crash.
                self.working.retain(|(m, _), _| *m != fault.from);
                self.rows.retain(|(m, _), _| *m != fault.from);
            }
            if self.bars.len() == BARS_MAX {
                self.bars.pop_front();
            }
            self.bars.push_back((fault, from_us, now_us));
        }
        for fault in now {
            self.active_faults.entry(*fault).or_insert(now_us);
        }
    }

    /// Returns the retained events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.landmarks.iter().chain(&self.ring)
    }
    /// Returns the time from which no event is missing.
    pub fn complete_from_us(&self) -> u64 {
        self.ring.front().map_or(0, |event| event.at_us)
    }
    pub fn dropped(&self) -> u64 {
        self.dropped - self.landmarks.len() as u64
    }
    /// Returns each fault that lasts for some time, such as a partition, with its start and end
    /// times. The end is `None` if the fault is still active. The HTML timeline draws these faults
    /// as bars.
    pub fn bars(&self) -> impl Iterator<Item = (ActiveFault, u64, Option<u64>)> {
        let over = self.bars.iter().map(|(s, from, to)| (*s, *from, Some(*to)));
        over.chain(self.active_faults.iter().map(|(s, from)| (*s, *from, None)))
    }
}

/// The fault name under which the timeline shows that a member has no running process.
pub const DOWN: &str = "down";
