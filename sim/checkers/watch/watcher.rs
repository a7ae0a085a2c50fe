//! A simulated watcher: chooses its requests and checks the messages that it receives.

mod self_test;

pub(super) use self_test::self_check;

use super::expected_events::{WatchChecker, all_different};
use crate::checkers::model::Model;
use crate::plan::auth::{Credential, USERS};
use crate::plan::watch::WatchPlan;
use crate::plan::{Plan, key};
use bytes::Bytes;
use quorate::kv::mvcc::watch::{CreateRequest, Filters, WatchOut, WatchRefusal};
use quorate::kv::types::{GroupId, KeyRange};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::{broken, ensure};
use quorate_raft::types::prng::Prng;
use std::collections::VecDeque;
use std::fmt;

/// First client-chosen watch ID. Server-assigned IDs start at 0 and never get this high.
const CLIENT_WATCH_IDS: i64 = 1_000_000;

/// Identifies a create request on the client side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asked {
    /// A request for the watch at this index of `Watcher::watches`.
    Watch(usize),
    /// The n-th deliberately invalid request, which the member must reject.
    Nonsense(u64),
}

/// A request on a watch stream. Requests are delivered in order.
#[derive(Clone, Debug)]
pub enum WatchRequest {
    Create(CreateRequest, Asked),
    Cancel(i64),
    Progress,
}

/// A watcher's next action.
#[derive(Debug)]
pub enum Next {
    Nothing,
    WatchRequest(WatchRequest),
    /// Drop the connection and move to another member.
    Leave,
}

/// Counts of what watchers have received, for the report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    pub events: u64,
    pub bookmarks: u64,
    pub compacted: u64,
}

#[derive(Clone, Debug, Default)]
struct Watch {
    checker: WatchChecker,
    progress_notify: bool,
    /// The start revision that the watcher asks for when it first creates the watch. Once a member
    /// has created the watch, `begun` is set, and after a reconnect the watcher asks for
    /// `checker.next` instead.
    start: i64,
    begun: bool,
    /// The watch ID on the current stream.
    id: Option<i64>,
    requested_id: i64,
    cancelling: bool,
}

impl fmt::Display for WatchCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WatchCounts { events, bookmarks, compacted } = self;
        write!(
            f,
            "{events} revisions delivered, {bookmarks} progress notifications, {compacted} \
             canceled by compaction"
        )
    }
}

impl WatchCounts {
    pub fn add(&mut self, more: WatchCounts) {
        self.events += more.events;
        self.bookmarks += more.bookmarks;
        self.compacted += more.compacted;
    }
}

pub struct Watcher {
    pub group: GroupId,
    pub member: usize,
    /// The watcher's credential, in seeds that enable auth.
    pub by: Credential,
    /// ID of the current stream.
    pub stream: Option<u64>,
    rng: Prng,
    plan: WatchPlan,
    /// Describes the workload's keys: the number of hot (often used) keys, the number of cold keys,
    /// and the bytes of padding in each key (`Plan::key_stem_bytes`).
    keys: (u64, u64, usize),
    watches: Vec<Option<Watch>>,
    /// Unanswered create requests, each with the expected rejection if it is invalid.
    creating: VecDeque<(Asked, Option<WatchRefusal>)>,
    /// Number of invalid create requests sent so far.
    nonsense: u64,
    header: i64,
    slow: bool,
    /// Whether the watcher's next action is scheduled in the event queue.
    pub thinking: bool,
}

impl Watcher {
    pub fn new(plan: &Plan, id: u64) -> Watcher {
        let mut rng = plan.stream(&format!("watcher-{id}"));
        // Pick the group to watch. In runs with the `MoveGroup` fault, add 1 to the ID. This brings
        // into range the extra group that the fault creates and moves between members.
        let group = GroupId(1 + rng.below(plan.groups) + u64::from(plan.on(Fault::MoveGroup)));
        let member = rng.below(plan.members as u64) as usize;
        let slow = rng.chance(1, 3);
        let mut identity_rng = plan.stream(&format!("person-of-watcher-{id}"));
        let by = match identity_rng.below(3) {
            _ if !plan.auth.on => Credential::Nobody,
            0 => Credential::Certificate(USERS[identity_rng.below(2) as usize].to_owned()),
            _ => Credential::root(),
        };
        Watcher {
            group,
            member,
            by,
            stream: None,
            rng,
            plan: plan.watch.clone(),
            keys: (plan.hot_keys, plan.cold_keys, plan.key_stem_bytes),
            watches: Vec::new(),
            creating: VecDeque::new(),
            nonsense: 0,
            header: 0,
            slow,
            thinking: false,
        }
    }

    pub fn think_us(&mut self) -> u64 {
        1 + self.rng.below(2 * self.plan.think_us)
    }
    /// Returns the time that the watcher takes to read one message.
    pub fn read_us(&mut self, hurry: bool) -> u64 {
        if self.slow && !hurry { 1 + self.rng.below(2 * self.plan.slow_us) } else { 1 }
    }
    /// Returns the time until the watcher notices that its member is down, which is usually short.
    pub fn notice_us(&mut self) -> u64 {
        if self.rng.chance(1, 4) { self.rng.between(10_000, 3_000_000) } else { 300 }
    }
    pub fn switch_member(&mut self, known: &[usize]) {
        let others: Vec<usize> = known.iter().copied().filter(|m| *m != self.member).collect();
        if !others.is_empty() {
            self.member = others[self.rng.below(others.len() as u64) as usize];
        }
    }

    fn key(&mut self) -> Bytes {
        if self.rng.chance(2, 3) {
            key(self.keys.2, true, self.rng.below(self.keys.0))
        } else {
            key(self.keys.2, false, self.rng.below(self.keys.1))
        }
    }

    fn range(&mut self) -> KeyRange {
        match self.rng.below(6) {
            0 => KeyRange::new("hot/", "hot0"),
            1 => KeyRange::new(vec![0], vec![0]),
            2 => KeyRange::new(self.key(), vec![0]),
            3 => {
                let (a, b) = (self.key(), self.key());
                if a < b { KeyRange::new(a, b) } else { KeyRange::single(a) }
            }
            _ => KeyRange::single(self.key()),
        }
    }

    /// Picks the start revision of a new watch: a past revision, a future one, or 0 for "from now
    /// on". `now` is the latest committed revision.
    fn start(&mut self, now: i64) -> i64 {
        if !self.plan.past {
            return 0;
        }
        match self.rng.below(6) {
            0 => now + self.rng.between(1, 20) as i64,
            1 => 1,
            2 | 3 => (now - self.rng.below(200) as i64).max(1),
            _ => 0,
        }
    }

    /// Adds `count` watches, which the first stream creates. Most have one key, or every event would
    /// go to hundreds of them.
    pub fn add_watches(&mut self, count: usize) {
        for number in 0..count {
            let mut watch = self.draw_watch(1);
            if !number.is_multiple_of(16) {
                let key = key(self.keys.2, false, self.rng.below(self.keys.1));
                watch.checker.range = KeyRange::single(key);
            }
            self.watches.push(Some(watch));
        }
    }

    fn draw_watch(&mut self, now: i64) -> Watch {
        let filters = Filters {
            no_put: self.plan.filters && self.rng.chance(1, 4),
            no_delete: self.plan.filters && self.rng.chance(1, 4),
        };
        let range = self.range();
        let prev_kv = self.plan.prev_kv && self.rng.chance(1, 2);
        let (progress_notify, fragment) = (self.rng.chance(1, 2), self.rng.chance(1, 4));
        let start = self.start(now);
        let checker = WatchChecker::new(range, filters, prev_kv, fragment, start);
        Watch { checker, progress_notify, start, ..Watch::default() }
    }

    fn create(&mut self, now: i64) -> Option<WatchRequest> {
        let watch = self.draw_watch(now);
        let at = self.free()?;
        let requested_id = if self.rng.chance(1, 4) { CLIENT_WATCH_IDS + at as i64 } else { 0 };
        self.watches[at] = Some(Watch { requested_id, ..watch });
        Some(self.create_request(at))
    }

    /// Returns a free index in `watches` for a new watch, or `None` if the stream already has the
    /// maximum number of watches.
    fn free(&mut self) -> Option<usize> {
        if let Some(at) = self.watches.iter().position(Option::is_none) {
            return Some(at);
        }
        if self.watches.len() as u64 >= self.plan.per_stream {
            return None;
        }
        self.watches.push(None);
        Some(self.watches.len() - 1)
    }

    fn create_request(&mut self, at: usize) -> WatchRequest {
        self.creating.push_back((Asked::Watch(at), None));
        let watch = self.watches[at].as_ref().expect("the slot holds a watch");
        WatchRequest::Create(
            CreateRequest {
                range: watch.checker.range.clone(),
                start_revision: if watch.begun { watch.checker.next } else { watch.start },
                filters: watch.checker.filters,
                prev_kv: watch.checker.prev_kv,
                progress_notify: watch.progress_notify,
                fragment: watch.checker.fragment,
                watch_id: watch.requested_id,
            },
            Asked::Watch(at),
        )
    }

    /// Generates an invalid create request, which the member must reject.
    fn invalid_request(&mut self) -> WatchRequest {
        let (request, why) = match self.rng.below(2) {
            0 => {
                let range = KeyRange::new("b", "a");
                (CreateRequest { range, ..CreateRequest::default() }, WatchRefusal::EmptyRange)
            }
            _ => {
                let range = KeyRange::single("a");
                let request =
                    CreateRequest { range, start_revision: -3, ..CreateRequest::default() };
                (request, WatchRefusal::Compacted)
            }
        };
        let asked = Asked::Nonsense(self.nonsense);
        self.nonsense += 1;
        self.creating.push_back((asked, Some(why)));
        WatchRequest::Create(request, asked)
    }

    /// Forgets a create request that failed the permission check. Responses to earlier requests may
    /// still be in flight.
    pub fn denied(&mut self, asked: Asked) {
        if let Some(place) = self.creating.iter().rposition(|(other, _)| *other == asked) {
            self.creating.remove(place);
            if let Asked::Watch(at) = asked {
                self.watches[at] = None;
            }
        }
    }

    /// Chooses the watcher's next action. `now` is the latest committed revision.
    pub fn next(&mut self, now: i64) -> Next {
        let open: Vec<usize> = (0..self.watches.len())
            .filter(|at| {
                self.watches[*at].as_ref().is_some_and(|w| w.id.is_some() && !w.cancelling)
            })
            .collect();
        match self.rng.below(12) {
            0..=4 => self.create(now).map_or(Next::Nothing, Next::WatchRequest),
            5 | 6 if !open.is_empty() => {
                let at = open[self.rng.below(open.len() as u64) as usize];
                let watch = self.watches[at].as_mut().expect("the watch is open");
                watch.cancelling = true;
                Next::WatchRequest(WatchRequest::Cancel(watch.id.expect("an open watch has an ID")))
            }
            7 | 8 => Next::WatchRequest(WatchRequest::Progress),
            9 if self.plan.breaks => Next::Leave,
            10 => {
                self.slow = !self.slow;
                Next::Nothing
            }
            11 if self.plan.nonsense => Next::WatchRequest(self.invalid_request()),
            _ => Next::Nothing,
        }
    }

    /// Switches to a new stream, and returns the requests that resume each watch where it left off.
    pub fn resume(&mut self, stream: u64) -> Vec<WatchRequest> {
        self.stream = Some(stream);
        self.creating.clear();
        self.header = 0;
        let mut asks = Vec::new();
        for at in 0..self.watches.len() {
            let Some(watch) = &mut self.watches[at] else { continue };
            if watch.cancelling {
                self.watches[at] = None;
                continue;
            }
            watch.id = None;
            asks.push(self.create_request(at));
        }
        asks
    }

    fn by_id(&mut self, id: i64) -> Option<&mut Watch> {
        self.watches.iter_mut().flatten().find(|watch| watch.id == Some(id))
    }

    /// Checks the next message of the stream. Requests that recreate compacted watches are appended
    /// to `follow_ups`.
    pub fn receive(
        &mut self,
        model: &Model,
        out: &WatchOut,
        follow_ups: &mut Vec<WatchRequest>,
    ) -> Result<WatchCounts, Violation> {
        let mut heard = WatchCounts::default();
        let header = match out {
            WatchOut::Created { revision, .. }
            | WatchOut::Refused { revision, .. }
            | WatchOut::Events { revision, .. }
            | WatchOut::Progress { revision, .. } => Some(*revision),
            WatchOut::Canceled { revision, compact_revision: None, .. } => Some(*revision),
            WatchOut::Canceled { .. } => None,
        };
        if let Some(header) = header {
            ensure!(
                header >= self.header,
                "watch-header",
                "a stream's header revision decreased from {} to {header}",
                self.header
            );
            self.header = header;
        }
        match out {
            WatchOut::Created { watch_id, revision } => self.created(*watch_id, *revision)?,
            WatchOut::Refused { reason, .. } => match self.creating.pop_front() {
                Some((_, Some(why))) if why == *reason => {}
                other => {
                    return broken!(
                        "watch-refused",
                        format!("the valid request {other:?} was rejected: {reason:?}")
                    );
                }
            },
            WatchOut::Events { watch_id, batches, prev_kv, fragment, .. } => {
                let Some(watch) = self.by_id(*watch_id) else {
                    return broken!(
                        "watch-id",
                        format!("received events for unknown watch {watch_id}")
                    );
                };
                ensure!(
                    (*prev_kv, *fragment) == (watch.checker.prev_kv, watch.checker.fragment),
                    "watch-flags",
                    "watch {watch_id} has flags that differ from its request: prev_kv {prev_kv}, \
                     fragment {fragment}"
                );
                for refs in batches {
                    watch.checker.events(model, refs)?;
                    heard.events += 1;
                }
            }
            WatchOut::Progress { watch_id: -1, revision } => {
                for watch in self.watches.iter_mut().flatten().filter(|w| w.id.is_some()) {
                    watch.checker.progress(model, *revision)?;
                }
                heard.bookmarks += 1;
            }
            WatchOut::Progress { watch_id, revision } => {
                let Some(watch) = self.by_id(*watch_id).filter(|w| w.progress_notify) else {
                    return broken!(
                        "watch-id",
                        format!(
                            "received an unexpected progress notification for watch {watch_id}"
                        )
                    );
                };
                watch.checker.progress(model, *revision)?;
                heard.bookmarks += 1;
            }
            WatchOut::Canceled { watch_id, compact_revision, .. } => {
                let Some(at) = self
                    .watches
                    .iter()
                    .position(|w| w.as_ref().is_some_and(|w| w.id == Some(*watch_id)))
                else {
                    return broken!(
                        "watch-id",
                        format!("received a cancellation for unknown watch {watch_id}")
                    );
                };
                let watch = self.watches[at].as_mut().expect("the watch was just found");
                match compact_revision {
                    Some(compacted) => {
                        watch.checker.compacted(model, *compacted)?;
                        heard.compacted += 1;
                        watch.id = None;
                        watch.begun = true;
                        if watch.cancelling {
                            self.watches[at] = None;
                        } else {
                            follow_ups.push(self.create_request(at));
                        }
                    }
                    None => {
                        ensure!(
                            watch.cancelling,
                            "watch-canceled",
                            "watch {watch_id} was canceled without a request from the client"
                        );
                        self.watches[at] = None;
                    }
                }
            }
        }
        Ok(heard)
    }

    fn created(&mut self, watch_id: i64, revision: i64) -> Checked {
        let at = match self.creating.pop_front() {
            Some((Asked::Watch(at), _)) => at,
            other => {
                return broken!(
                    "watch-created",
                    format!("a watch was created, but the oldest pending request is {other:?}")
                );
            }
        };
        let watch =
            self.watches[at].as_mut().expect("a watch keeps its slot while it is being created");
        ensure!(
            watch.requested_id == 0 || watch.requested_id == watch_id,
            "watch-id",
            "the client requested watch ID {}, but got {watch_id}",
            watch.requested_id
        );
        ensure!(
            revision >= 1,
            "watch-header",
            "watch {watch_id} was created at invalid revision {revision}"
        );
        watch.id = Some(watch_id);
        if !watch.begun {
            watch.begun = true;
            let begin = if watch.start == 0 { revision + 1 } else { watch.start };
            watch.checker.begin_at(begin);
        }
        let ids: Vec<i64> = self.watches.iter().flatten().filter_map(|w| w.id).collect();
        ensure!(all_different(&ids), "watch-id", "a stream has duplicate watch IDs: {ids:?}");
        Ok(())
    }

    /// Returns the next revision of each watch, for the trace.
    pub fn resumes_at(&self) -> Vec<i64> {
        let next = |watch: &Watch| if watch.begun { watch.checker.next } else { watch.start };
        self.watches.iter().flatten().map(next).collect()
    }

    /// Returns whether every watch has received all of its committed events.
    pub fn is_current(&mut self, model: &Model) -> bool {
        let end = model.revision() + 1;
        self.stream.is_some()
            && self.watches.iter_mut().flatten().all(|watch| {
                watch.cancelling
                    || watch.id.is_some() && watch.checker.undelivered(model, end).is_none()
            })
    }

    /// Describes each watch and its first undelivered revision, for the report of a stalled watch.
    pub fn undelivered(&mut self, model: &Model) -> String {
        let end = model.revision() + 1;
        let each: Vec<String> = self
            .watches
            .iter_mut()
            .flatten()
            .map(|w| {
                let undelivered = w.checker.undelivered(model, end);
                format!(
                    "{:?} id {:?} next {} undelivered {undelivered:?}",
                    w.checker.range, w.id, w.checker.next
                )
            })
            .collect();
        format!(
            "member {} group {} stream {:?}: {}",
            self.member,
            self.group,
            self.stream,
            each.join("; ")
        )
    }
}
