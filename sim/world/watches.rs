//! Simulates watch streams between clients and members. It replaces the HTTP/2 connection and the
//! two async tasks that serve a stream in production.
//!
//! A stream delivers requests and responses in order, each after a delay. A member has only a
//! limited number of messages in flight per stream. When it has nothing to send, it waits until the
//! watch hub wakes it, exactly as `WatchStream::next` does. A lost wake-up therefore silences the
//! stream, which the final checks detect.
//!
//! A stream breaks when its member's process ends or its client leaves. The client then resumes on
//! another member. The old member may notice only later that the client is gone.

use super::World;
use crate::checkers::history::RequiredPermission;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::watch::{Asked, Next, WatchCounts, WatchRequest, Watcher, check_committed};
use crate::describe;
use crate::plan::large::Large;
use crate::plan::{MS, Plan};
use crate::world::methods::*;
use crate::world::{Etcd, EtcdEvent};
use quorate::kv::mvcc::watch::{CreateRequest, StreamId, WatchOut};
use quorate::kv::mvcc::{KeyspaceView, ReadError};
use quorate::kv::types::{ApiError, GroupId, StorageError};
use quorate_dst::kit::progress::Work;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::world::slot::Condition;
use quorate_dst::world::{Event, Process};
use quorate_dst::{broken, ensure, rule};
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use tokio::sync::Notify;

/// How long a client waits before it dials the next member.
const REDIAL_US: u64 = 50 * MS;
/// A lagging watcher catches up in passes that each read a batch of past events. This is the
/// maximum number of passes in a row, as in production.
const PASSES_MAX: usize = 64;
/// More watches than the 256 that one pass catches up.
const MANY_WATCHES: usize = 300;
/// Bytes by which a stream may exceed its buffer limit, because one revision is never split and
/// responses to requests are always queued.
const BUFFER_SLACK_BYTES: usize = 256 << 10;

/// All watchers and their streams.
pub struct Watchers {
    pub watchers: Vec<Watcher>,
    streams: BTreeMap<u64, Stream>,
    next: u64,
    travel: Prng,
    pub heard: WatchCounts,
}

/// Events of a watch stream between a simulated watch client and a member.
#[derive(Debug)]
pub enum Watching {
    Think {
        w: usize,
    },
    Dial {
        w: usize,
    },
    Asked {
        stream: u64,
        ask: WatchRequest,
    },
    Response {
        stream: u64,
        outs: Vec<WatchOut>,
    },
    /// The client learns that it lacks permission for a watch.
    Denied {
        stream: u64,
        asked: Asked,
    },
    /// The client has read a message, so the member may send one more on the stream.
    Taken {
        stream: u64,
    },
    /// The client notices that its connection is gone.
    Broken {
        stream: u64,
    },
    /// The member notices that its client is gone.
    Closed {
        stream: u64,
    },
}

fn watching(step: Watching) -> Event<Etcd> {
    Event::Application { of: None, event: EtcdEvent::Watching(step) }
}

impl Watchers {
    pub fn new(plan: &Plan) -> Watchers {
        let mut watchers = Vec::from_iter((0..plan.watch.watchers).map(|w| Watcher::new(plan, w)));
        if plan.large == Large::Watchers {
            watchers.iter_mut().for_each(|watcher| watcher.add_watches(MANY_WATCHES));
        }

        Watchers {
            watchers,
            streams: BTreeMap::new(),
            next: 1,
            travel: plan.stream("watch-travel"),
            heard: WatchCounts::default(),
        }
    }
}

/// One open stream.
#[derive(Default)]
pub struct Stream {
    w: usize,
    m: usize,
    p: Process,
    group: GroupId,
    waker: Arc<Notify>,
    /// Whether the sender is waiting for the hub to wake it.
    asleep: bool,
    in_flight: usize,
    /// Arrival times of the latest request and the latest response, which later ones must not
    /// overtake.
    last_request_us: u64,
    last_response_us: u64,
    /// Whether the client has left the stream.
    left: bool,
    /// Requests that the member has deferred because the stream's send buffer is full.
    held: VecDeque<WatchRequest>,
}

/// Returns whether a task waiting on `waker` would have been woken.
fn woken(waker: &Notify) -> bool {
    let mut notified = pin!(waker.notified());
    notified.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

/// A removed member that too few peers are left to confirm exits after a minute. Its watchers then move.
const REMOVED_EXIT_US: u64 = 61 * crate::plan::SECOND;

#[easy_ext::ext(WatchesExt)]
pub(crate) impl World {
    fn start_watching(&mut self) {
        for w in 0..self.app.watching.watchers.len() {
            let delay = self.app.watching.watchers[w].think_us();
            self.after(delay, watching(Watching::Dial { w }));
        }
    }

    fn watching(&mut self, step: Watching) -> Checked {
        match step {
            Watching::Think { w } => self.run_watcher(w),
            Watching::Dial { w } => self.dial(w),
            Watching::Asked { stream, ask } => return self.on_watch_request(stream, ask),
            Watching::Response { stream, outs } => return self.on_watch_response(stream, &outs),
            Watching::Denied { stream, asked } => self.watch_denied(stream, asked),
            Watching::Taken { stream } => return self.watch_taken(stream),
            Watching::Broken { stream } => self.watch_broken(stream),
            Watching::Closed { stream } => self.watch_closed(stream),
        }
        Ok(())
    }

    fn run_watcher(&mut self, w: usize) {
        if self.calls.are_stopped {
            return;
        }
        let think = self.app.watching.watchers[w].think_us();
        self.after(think, watching(Watching::Think { w }));
        let Some(stream) = self.app.watching.watchers[w].stream else { return };
        let now = self.app.history.model(self.app.watching.watchers[w].group).revision();
        match self.app.watching.watchers[w].next(now) {
            Next::Nothing => {}
            Next::WatchRequest(ask) => self.send_ask(stream, ask),
            Next::Leave => {
                self.trace_watcher(w, || format!("leaves stream {stream}"));
                self.leave(w, stream);
            }
        }
    }

    /// Adds a line to the watcher's row in the timeline. Watchers' rows follow the clients'.
    fn trace_watcher(&mut self, w: usize, line: impl FnOnce() -> String) {
        let lane = self.clients.len() + w;
        self.report.trace.client(self.now_us, lane, || format!("watcher {w} {}", line()));
    }

    /// Closes the client's end of a stream. The member's end may stay open for a while.
    fn leave(&mut self, w: usize, stream: u64) {
        let known = self.current_members();
        self.app.watching.watchers[w].stream = None;
        self.app.watching.watchers[w].switch_member(&known);
        if let Some(open) = self.app.watching.streams.get_mut(&stream) {
            open.left = true;
        }
        let late = self.app.watching.watchers[w].notice_us();
        self.after(late, watching(Watching::Closed { stream }));
        self.after(REDIAL_US, watching(Watching::Dial { w }));
    }

    fn dial(&mut self, w: usize) {
        if self.app.watching.watchers[w].stream.is_some() {
            return;
        }
        let (m, group) =
            (self.app.watching.watchers[w].member, self.app.watching.watchers[w].group);
        let m = self.relayed(m, group);
        let slot = &self.slots[m];
        let up = slot.condition == Condition::Up && slot.paused_until_us <= self.now_us;
        let now_ms = slot.now_ms(self.now_us);
        let Some(_) = self.slots[m].live.as_ref().filter(|_| up) else {
            return self.dial_elsewhere(w);
        };
        let id = self.app.watching.next;
        let Some(watch_hub) = self.app.frontend(m).watch_hub(group) else {
            return self.dial_elsewhere(w);
        };
        let waker = watch_hub.open(StreamId(id), None, now_ms);
        self.app.watching.next += 1;
        let p = self.slots[m].process;
        let resumed = self.app.watching.watchers[w].resumes_at();
        self.trace_watcher(w, || format!("stream {id} to {m} group {group}, from {resumed:?}"));
        let stream = Stream { w, m, p, group, waker, ..Stream::default() };
        self.app.watching.streams.insert(id, stream);
        for ask in self.app.watching.watchers[w].resume(id) {
            self.send_ask(id, ask);
        }
        if !self.app.watching.watchers[w].thinking {
            self.app.watching.watchers[w].thinking = true;
            let think = self.app.watching.watchers[w].think_us();
            self.after(think, watching(Watching::Think { w }));
        }
    }

    fn dial_elsewhere(&mut self, w: usize) {
        let known = self.current_members();
        self.app.watching.watchers[w].switch_member(&known);
        self.after(REDIAL_US, watching(Watching::Dial { w }));
    }

    fn send_ask(&mut self, stream: u64, ask: WatchRequest) {
        let delay = self.app.watching.travel.between(20, 800);
        let Some(open) = self.app.watching.streams.get_mut(&stream) else { return };
        open.last_request_us = open.last_request_us.max(self.now_us + delay);
        let at = open.last_request_us;
        self.at(at, watching(Watching::Asked { stream, ask }));
    }

    /// Returns the stream's member and group, if the process that opened the stream is still
    /// running.
    fn stream_member(&self, stream: u64) -> Option<(usize, GroupId)> {
        let open = self.app.watching.streams.get(&stream)?;
        let slot = &self.slots[open.m];
        (slot.process == open.p && slot.live.is_some()).then_some((open.m, open.group))
    }

    fn on_watch_request(&mut self, stream: u64, ask: WatchRequest) -> Checked {
        let Some((m, _)) = self.stream_member(stream) else { return Ok(()) };
        let event = watching(Watching::Asked { stream, ask });
        let Some(Event::Application {
            event: EtcdEvent::Watching(Watching::Asked { ask, .. }),
            ..
        }) = self.park(m, event)
        else {
            return Ok(());
        };
        self.report.trace.word(stream);
        self.report.trace.note(self.now_us, || format!("stream {stream} at {m}: {ask:?}"));
        self.app.watching.streams.get_mut(&stream).expect("the stream is open").held.push_back(ask);
        self.handle_held_requests(stream)
    }

    /// Handles the stream's deferred requests until the hub reports that its buffer is full.
    fn handle_held_requests(&mut self, stream: u64) -> Checked {
        while let Some((m, group)) = self.stream_member(stream) {
            let Some(watch_hub) = self.app.frontend(m).watch_hub(group) else { return Ok(()) };
            if watch_hub.is_full(StreamId(stream)) {
                return Ok(());
            }
            let Some(open) = self.app.watching.streams.get_mut(&stream) else { return Ok(()) };
            let Some(ask) = open.held.pop_front() else { return Ok(()) };
            self.handle_watch_request(stream, m, group, ask)?;
        }
        Ok(())
    }

    fn handle_watch_request(
        &mut self,
        stream: u64,
        m: usize,
        group: GroupId,
        ask: WatchRequest,
    ) -> Checked {
        if let WatchRequest::Create(request, asked) = &ask
            && !self.may_watch(m, group, stream, request)?
        {
            return self.deny(stream, *asked);
        }
        let Some(watch_hub) = self.app.frontend(m).watch_hub(group) else { return Ok(()) };
        match ask {
            WatchRequest::Create(request, _) => {
                let past = request.start_revision > 0;
                watch_hub.create(StreamId(stream), request);
                if past {
                    self.catch_up(m, group)?;
                }
            }
            WatchRequest::Cancel(id) => watch_hub.cancel(StreamId(stream), id),
            WatchRequest::Progress => watch_hub.progress(StreamId(stream)),
        }
        self.pump_group(m, group)
    }

    /// Returns whether the watcher may create this watch. Permissions are checked only once,
    /// against the member's current users.
    fn may_watch(
        &mut self,
        m: usize,
        group: GroupId,
        stream: u64,
        request: &CreateRequest,
    ) -> Result<bool, Violation> {
        // Skip the permission check for a negative start revision, so that the watch hub rejects
        // the request as invalid.
        if !self.app.plan.auth.on || request.start_revision < 0 {
            return Ok(true);
        }
        let by = self.app.watching.watchers[self.app.watching.streams[&stream].w].by.clone();
        let caller = self.certificate_caller(m, group, &by);
        let verdict = self.permits(
            m,
            group,
            caller.as_ref(),
            &RequiredPermission::Read(request.range.clone()),
        )?;
        Ok(verdict.is_ok())
    }

    fn deny(&mut self, stream: u64, asked: Asked) -> Checked {
        let delay = self.app.watching.travel.between(20, 800);
        let Some(open) = self.app.watching.streams.get_mut(&stream) else { return Ok(()) };
        open.last_response_us = open.last_response_us.max(self.now_us + delay);
        let at_us = open.last_response_us;
        self.at(at_us, watching(Watching::Denied { stream, asked }));
        Ok(())
    }

    fn watch_denied(&mut self, stream: u64, asked: Asked) {
        let Some(w) = self.app.watching.streams.get(&stream).filter(|s| !s.left).map(|s| s.w)
        else {
            return;
        };
        if self.app.watching.watchers[w].stream == Some(stream) {
            self.report.trace.word(stream);
            self.trace_watcher(w, || format!("stream {stream}: permission denied"));
            self.app.watching.watchers[w].denied(asked);
        }
    }

    fn catch_up(&mut self, m: usize, group: GroupId) -> Checked {
        let now_ms = self.slots[m].now_ms(self.now_us);
        let live = self.live(m);
        let Some(view) = live.view(group) else { return Ok(()) };
        let is_slow = self.now_us.is_multiple_of(3);
        let frontend = self.app.frontend(m);
        let paused = frontend.passes.remove(&group);
        let Some(watch_hub) = frontend.watch_hub(group) else { return Ok(()) };
        if let Some(mut pass) = paused {
            watch_hub.end_pass(&mut pass);
        } else if is_slow && let Some(mut pass) = watch_hub.begin_pass(&view) {
            // A pass runs without the hub's lock, so anything can happen before it ends.
            loop {
                match pass.advance(3) {
                    Ok(false) => {}
                    Ok(true) => break,
                    Err(error) => return self.read_failed(m, None, &error),
                }
            }
            frontend.passes.insert(group, pass);
            return Ok(());
        }
        for _ in 0..PASSES_MAX {
            let Some(watch_hub) = self.app.frontend(m).watch_hub(group) else { return Ok(()) };
            let fed = match is_corrupted("watch-feed") {
                true => Err(ReadError::Api(ApiError::Stopped)),
                false => watch_hub.upkeep(&view, now_ms),
            };
            match fed {
                Ok(true) => {}
                Ok(false) => break,
                Err(ReadError::Storage(error)) => return self.read_failed(m, None, &error),
                Err(ReadError::Api(error)) => {
                    return broken!(
                        "watch-feed",
                        format!("reading past events for a lagging watch failed: {error:?}")
                    );
                }
            }
        }
        Ok(())
    }

    /// Runs watch maintenance for all groups of a member, as production's maintenance task does.
    fn watch_upkeep(&mut self, m: usize) -> Checked {
        let mut groups = self.app.frontend(m).watch_hubs();
        if self.app.plan.large == Large::Groups {
            groups.retain(|group| self.app.watching.watchers.iter().any(|it| it.group == *group));
        }

        for group in groups {
            self.catch_up(m, group)?;
            if self.slots[m].live.is_none() {
                return Ok(());
            }
            self.pump_group(m, group)?;
            let bound = self.app.plan.watch.buffer_bytes + BUFFER_SLACK_BYTES;
            let Some(watch_hub) = self.app.frontend(m).watch_hub(group) else { continue };
            let counts = watch_hub.counts();
            ensure!(
                counts.buffered_bytes <= counts.streams * bound,
                "unbounded",
                "member {m} group {group}: {} watch streams buffer {} bytes, which exceeds their \
                 limit",
                counts.streams,
                counts.buffered_bytes
            );
        }
        Ok(())
    }

    /// Sends the pending messages of the group's streams on this member.
    fn pump_group(&mut self, m: usize, group: GroupId) -> Checked {
        let p = self.slots[m].process;
        let here: Vec<u64> = self
            .app
            .watching
            .streams
            .iter()
            .filter(|(_, s)| s.m == m && s.p == p && s.group == group)
            .map(|(id, _)| *id)
            .collect();
        for stream in here {
            self.pump(stream)?;
        }
        Ok(())
    }

    fn pump(&mut self, id: u64) -> Checked {
        let Some((m, group)) = self.stream_member(id) else { return Ok(()) };
        let (window, take) = (self.app.plan.watch.window, self.app.plan.watch.take_bytes);
        loop {
            let stream = self.app.watching.streams.get_mut(&id).expect("the stream is open");
            if stream.in_flight >= window {
                return Ok(());
            }
            if stream.asleep {
                if !woken(&stream.waker) {
                    return Ok(());
                }
                stream.asleep = false;
            }
            let Some(watch_hub) = self.slots[m]
                .live
                .as_mut()
                .and_then(|_| self.app.frontends.get_mut(&m)?.watch_hub(group))
            else {
                return Ok(());
            };
            let mut outs = watch_hub.take(StreamId(id), take);
            if outs.is_empty() && watch_hub.is_at_large(StreamId(id)) {
                let Some(view) = self.live(m).view(group) else { return Ok(()) };
                match self.read_large_revision(m, group, id, &view) {
                    Ok(out) => outs.extend(out),
                    Err(error) => {
                        self.break_streams(m, Some(group));
                        return self.read_failed(m, None, &error);
                    }
                }
                self.catch_up(m, group)?;
            }
            let stream = self.app.watching.streams.get_mut(&id).expect("the stream is open");
            if outs.is_empty() {
                stream.asleep = true;
                continue;
            }
            check_committed(self.app.history.model(group), &outs)?;
            stream.in_flight += 1;
            let delay = self.app.watching.travel.between(20, 800);
            stream.last_response_us = stream.last_response_us.max(self.now_us + delay);
            let at = stream.last_response_us;
            self.at(at, watching(Watching::Response { stream: id, outs }));
        }
    }

    /// Reads the large revision that is next on a stream. The `servers` tier covers its chunks.
    fn read_large_revision(
        &mut self,
        m: usize,
        group: GroupId,
        id: u64,
        view: &KeyspaceView,
    ) -> Result<Option<WatchOut>, StorageError> {
        self.report.coverage.reached("large-revision-watched");

        let large = self
            .app
            .frontend(m)
            .watch_hub(group)
            .and_then(|hub| hub.take_large(StreamId(id), view));
        large.map_or(Ok(None), |large| large.read_all(view))
    }

    fn on_watch_response(&mut self, id: u64, outs: &[WatchOut]) -> Checked {
        let Some(stream) = self.app.watching.streams.get(&id) else { return Ok(()) };
        let (w, group, left) = (stream.w, stream.group, stream.left);
        if left || self.app.watching.watchers[w].stream != Some(id) {
            return Ok(());
        }
        self.report.trace.word(id);
        for out in outs {
            self.trace_watcher(w, || format!("stream {id}: {}", describe::watched(out)));
        }
        let mut again = Vec::new();
        let model = self.app.history.model(group);
        for out in outs {
            let heard = self.app.watching.watchers[w].receive(model, out, &mut again)?;
            self.app.watching.heard.add(heard);
        }
        for ask in again {
            self.send_ask(id, ask);
        }
        let delay = self.app.watching.watchers[w].read_us(self.calls.are_stopped)
            + self.app.watching.travel.between(20, 800);
        self.after(delay, watching(Watching::Taken { stream: id }));
        Ok(())
    }

    fn watch_taken(&mut self, id: u64) -> Checked {
        let Some((m, _)) = self.stream_member(id) else { return Ok(()) };
        if self.park(m, watching(Watching::Taken { stream: id })).is_none() {
            return Ok(());
        }
        let stream = self.app.watching.streams.get_mut(&id).expect("the stream is open");
        stream.in_flight = stream.in_flight.saturating_sub(1);
        self.pump(id)?;
        self.handle_held_requests(id)
    }

    /// Breaks the streams of a member whose process has ended, or only those of the group `of`.
    /// Some clients notice late.
    fn break_streams(&mut self, m: usize, of: Option<GroupId>) {
        let gone: Vec<(u64, usize)> = self
            .app
            .watching
            .streams
            .iter_mut()
            .filter(|(_, s)| s.m == m && of.is_none_or(|group| s.group == group && s.p != 0))
            .map(|(id, s)| {
                s.p = 0;
                (*id, s.w)
            })
            .collect();
        for (stream, w) in gone {
            let late = self.app.watching.watchers[w].notice_us();
            self.after(late, watching(Watching::Broken { stream }));
        }
    }

    fn watch_broken(&mut self, stream: u64) {
        let Some(open) = self.app.watching.streams.get(&stream) else { return };
        let w = open.w;
        if self.app.watching.watchers[w].stream == Some(stream) {
            self.trace_watcher(w, || format!("stream {stream} is broken"));
            self.leave(w, stream);
        }
    }

    fn watch_closed(&mut self, stream: u64) {
        if let Some((m, group)) = self.stream_member(stream)
            && let Some(watch_hub) = self.app.frontend(m).watch_hub(group)
        {
            while watch_hub.close(StreamId(stream)) {}
        }
        self.app.watching.streams.remove(&stream);
    }

    /// Waits until every watch has received all committed events.
    fn watchers_catch_up(&mut self) -> Checked {
        let all = |world: &mut World| {
            let (groups, history) = (world.groups(), &world.app.history);

            // Watchers of a destroyed group receive nothing more.
            let mut living =
                world.app.watching.watchers.iter_mut().filter(|w| groups.contains(&w.group));
            living.all(|w| w.is_current(history.model(w.group))) && !is_corrupted("watch-stalled")
        };
        let count = |it: WatchCounts| (it.events, it.compacted);
        let mut heard = count(self.app.watching.heard);
        let exit_us = self.now_us + REMOVED_EXIT_US;
        let waited = self.wait(None, &mut |world, progress| {
            if world.up().into_iter().any(|m| world.is_removed(m)) {
                progress.await_timer(exit_us);
            }
            if std::mem::replace(&mut heard, count(world.app.watching.heard)) != heard {
                progress.advance(Work("watch events", None, None));
            }
            Ok(all(world))
        })?;
        if waited.is_reached() {
            return Ok(());
        }
        let (history, watchers) = (&self.app.history, self.app.watching.watchers.iter_mut());
        let undelivered: Vec<_> = watchers.map(|w| w.undelivered(history.model(w.group))).collect();
        waited
            .or_fail(rule!("watch-stalled"), &format!("the watchers ({})", undelivered.join("; ")))
    }
}
