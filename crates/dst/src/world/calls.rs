//! The life of a client call, from its start to its response.

use super::World;
use super::deadlines::Admission;
use super::event::Event;
use super::slot::Condition;
use crate::checkers::invariants::is_corrupted;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::progress::CALL_INTERVAL_US;
use crate::kit::raft::Checked;
use crate::world::client::{CallId, Open};
use crate::world::inject::Phase as QuorumPhase;
use crate::world::{Application, CallKind, Ending, Probe};
use quorate_engine::Error;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::types::{GroupId, Phase};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Of the calls that arrive after their client has given up, a member handles one in this many.
const LATE_CALLS_ONE_IN: u64 = 8;
/// With `Fault::LostReply`, one response in this many is lost.
const LOST_REPLY_ONE_IN: u64 = 8;

/// The state shared by all clients' calls.
#[derive(Default)]
pub struct Calls {
    /// The client that made each call.
    pub(super) of: BTreeMap<CallId, usize>,
    /// The open calls that were made beside their client's own sequence of calls.
    extra: BTreeSet<CallId>,
    /// The calls that a core has received, and has not answered yet.
    pub(super) admissions: BTreeMap<CallId, Admission>,
    /// Whether clients have stopped starting new calls.
    pub are_stopped: bool,
    /// Whether the clients together send one call per `CALL_INTERVAL_US`, whatever the plan says.
    pub are_paced: bool,
    /// Number of calls that succeeded.
    pub acked: u64,
}

impl<A: Application> World<A> {
    pub(super) fn ask(&mut self, c: usize) {
        if self.calls.are_stopped {
            return;
        }
        if let Some((group, call)) = self.next_call(c) {
            self.start_call(c, group, call);
            if self.plan.is_timed {
                self.switch_member(c);
            }
            // If the client has room for another outstanding call, schedule that call as a separate
            // event instead of starting it here. The replay of a recorded run starts one call per
            // event, and must produce the same events as this run.
            if self.clients[c].open.len() < self.clients[c].pipeline {
                self.think_and_call(c);
            } else {
                self.clients[c].waits = true;
            }
        }
    }

    pub fn start_call(&mut self, c: usize, group: GroupId, call: A::Call) {
        self.start_call_with_timeout(c, group, call, self.draw_time_limit_us(c));
    }

    /// Sends a call through member `m`, without changing when and where client `c` sends its own.
    pub fn start_extra_call(&mut self, c: usize, m: usize, group: GroupId, call: A::Call) {
        let own = std::mem::replace(&mut self.clients[c].member, m);
        let id = self.start_call_with_timeout(c, group, call, self.plan.timeout_us);
        self.calls.extra.insert(id);
        self.clients[c].member = own;
    }

    /// Starts a call that times out after `time_limit_us` instead of the plan's timeout.
    pub fn start_call_with_timeout(
        &mut self,
        c: usize,
        group: GroupId,
        call: A::Call,
        time_limit_us: u64,
    ) -> CallId {
        let m = self.relayed(self.clients[c].member, group);
        self.clients[c].member = m;
        let id = self.calls.of.len() as CallId + 1;
        let demand = A::begin_call(self, c, id, group, &call);
        let what = Arc::new(call);
        self.calls.of.insert(id, c);
        let open = Open { group, member: m, began_us: self.now_us, call: what.clone() };
        self.clients[c].open.insert(id, open);
        if self.service.phase.is_some()
            && self.decisive_calls_us().contains(&self.now_us)
            && demand != CallKind::Local
        {
            self.service.asked.insert(group);
            if demand == CallKind::Write && self.is_full_member(m) && self.slots[m].live.is_some() {
                self.service.asked_write.insert(group);
            }
        }
        self.report.trace.call(self.now_us, c, m, group, id, || A::describe_call(&what));

        self.after(time_limit_us, Event::GiveUp { c, call: id });
        let slot = &self.slots[m];
        if slot.live.is_none() || slot.condition != Condition::Up {
            self.after(300, Event::GiveUp { c, call: id });
            return id;
        }
        let p = slot.process;
        let delay = self.decisions.latency_rng.between(20, 800);
        self.after(delay, Event::Request { m, p, call: id, group, what });
        id
    }

    pub(super) fn request(
        &mut self,
        m: usize,
        call: CallId,
        group: GroupId,
        what: &Arc<A::Call>,
    ) -> Checked {
        // Drop most of the calls that the client has already abandoned. A real process that resumes
        // after a long pause does not run them either, because it reads each call together with its
        // cancellation. Running them all here would create a backlog that fails the liveness
        // checks.
        let given_up = self.calls.of.get(&call).is_none_or(|c| !self.clients[*c].waits_for(call));
        if given_up && !call.is_multiple_of(LATE_CALLS_ONE_IN) {
            return Ok(());
        }
        if given_up {
            // The front end cancels every request whose caller has left.
            let delay = self.decisions.latency_rng.between(1, 200);
            self.deliver_after(delay, m, Action::Cancel { token: Token(call) });
        }
        self.report.trace.word(call);
        self.report.trace.call_arrives(self.now_us, call);
        self.time_stage(call, "reached the core");
        // If the member could not open the group at startup, it has only an empty placeholder for
        // the group's state. Refuse the request in that case, as a real member does: it refuses
        // requests until its replica has caught up, and a placeholder has not.
        if self.live(m).applier().placeholder_view(group).is_some() {
            return self.fail(call, Error::Damaged);
        }
        A::on_request(self, m, call, group, what)
    }

    /// Records that member `m` passes a call to its core. It must fail if the group is suspended there.
    pub fn admitted(&mut self, m: usize, call: CallId, group: GroupId) {
        self.record_admission(m, call);
        if self.live(m).root().catalogue.phase(group) != Phase::Serving
            || is_corrupted("suspended-served")
        {
            self.service.closed.insert(call);
        }
    }

    pub fn fail(&mut self, call: CallId, error: Error) -> Checked {
        self.answer(call, A::failure(error));
        Ok(())
    }

    /// Returns the group of a call that is still open.
    pub fn group_of_call(&self, call: CallId) -> Option<GroupId> {
        let client = *self.calls.of.get(&call)?;
        self.clients[client].open.get(&call).map(|open| open.group)
    }

    pub fn answer(&mut self, call: CallId, answer: A::Answer) {
        let Some(&c) = self.calls.of.get(&call) else { return };
        self.calls.admissions.remove(&call);
        self.report.trace.call_leaves(self.now_us, call);
        self.time_stage(call, "was answered");
        let may_lose =
            self.plan.on(Fault::LostReply) && self.chaos.is_on && self.service.phase.is_none();
        if may_lose && self.decisions.latency_rng.chance(1, LOST_REPLY_ONE_IN) {
            self.report.faults.fired(Fault::LostReply);
            return self.report.faults.mattered(Fault::LostReply);
        }
        let delay = self.decisions.latency_rng.between(20, 800);
        self.after(delay, Event::Reply { c, call, answer: Box::new(answer) });
    }

    pub(super) fn reply(&mut self, c: usize, call: CallId, answer: A::Answer) -> Checked {
        let Some(open) = self.clients[c].open.remove(&call) else { return Ok(()) };
        let group = open.group;
        self.report.trace.word(call);
        self.report.trace.call_ends(self.now_us, call, || A::describe_answer(&answer));
        let (kind, ending) = (A::kind(&open.call), A::ending(&answer));
        self.calls.acked += u64::from(ending == Ending::Done);
        ensure!(
            !self.service.closed.remove(&call) || ending != Ending::Done,
            "suspended-served",
            "group {group} served a request, although the member knew that it was suspended: \
             {answer:?}"
        );
        let began_in_time = open.began_us >= self.service.began_us;
        let has_quorum = self.service.phase != Some(QuorumPhase::Loss)
            || self.service.only_lost_in.as_ref().is_some_and(|it| !it.contains(&group));
        ensure!(
            has_quorum
                || open.began_us <= self.service.began_us
                || kind == CallKind::Local
                || ending != Ending::Done,
            "answer-without-quorum",
            "group {group}: {:?} began at {} us and was answered, although the quorum was lost before",
            open.call,
            open.began_us
        );
        if ending != Ending::Failed && began_in_time && kind != CallKind::Local {
            *self.service.acks.entry(group).or_default() += 1;
            if kind == CallKind::Write {
                self.service.wrote.insert(group);
            }
        }
        self.record_probe(group, call, (false, true));
        self.time_call(call, &open, Some(&answer))?;
        A::on_reply(self, c, call, &open, answer)?;
        if self.calls.extra.remove(&call) {
            if (kind, ending) == (CallKind::Write, Ending::Done) {
                self.read_after(c, &open);
            }
            return Ok(());
        }
        if ending != Ending::Done {
            self.switch_member(c);
        }
        if std::mem::take(&mut self.clients[c].waits) {
            self.think_and_call(c);
        }
        Ok(())
    }

    /// Records the progress of a write of the liveness check. `news` has two flags: that it has
    /// committed, and that it was answered. Once both were reported, the group accepts writes.
    pub(super) fn record_probe(&mut self, group: GroupId, call: CallId, news: (bool, bool)) {
        let Some(probe) = self.service.probes.get_mut(&(group, call)) else { return };
        *probe = (probe.0 | news.0, probe.1 | news.1);
        if *probe == (true, true) {
            self.service.wrote.insert(group);
        }
    }

    pub fn give_up(&mut self, c: usize, call: CallId) -> Checked {
        let Some(open) = self.clients[c].open.remove(&call) else { return Ok(()) };
        self.report.trace.call_given_up(self.now_us, call);
        self.time_call(call, &open, None)?;
        self.check_not_overdue(call)?;
        A::on_abandon(self, c, call, &open);
        let m = open.member;
        let is_own = !self.calls.extra.remove(&call);
        // Switch members only if the client still uses the one that failed. Another of its
        // outstanding calls may already have made it switch.
        if is_own && self.clients[c].member == m {
            self.switch_member(c);
        }
        if is_own && std::mem::take(&mut self.clients[c].waits) {
            self.think_and_call(c);
        }
        if self.slots[m].live.is_some() {
            self.deliver_after(100, m, Action::Cancel { token: Token(call) });
        }
        Ok(())
    }

    /// Sends `call` as the first client, and waits for any response or the timeout.
    pub fn call_and_wait(&mut self, group: GroupId, call: A::Call) -> Checked {
        let time_limit_us = self.plan.timeout_us;
        let call = self.start_call_with_timeout(0, group, call, time_limit_us);
        self.run_to(self.now_us + time_limit_us, |w| !w.clients[0].waits_for(call))?;
        if self.clients[0].waits_for(call) {
            self.give_up(0, call)?;
            self.switch_member(0);
        }
        Ok(())
    }

    pub fn probe_and_wait(&mut self, group: GroupId, probe: Probe) -> Checked {
        let call = A::probe(self, group, probe);
        self.call_and_wait(group, call)
    }

    /// Points the client at another current member of the cluster.
    pub fn switch_member(&mut self, c: usize) {
        let known = self.current_members();
        self.clients[c].switch_member(&known);
    }

    pub fn current_members(&self) -> Vec<usize> {
        (0..self.slots.len()).filter(|m| self.is_member(*m)).collect()
    }

    fn think_and_call(&mut self, c: usize) {
        if self.calls.are_paced {
            let interval_us = CALL_INTERVAL_US * self.clients.len() as u64;
            let pause_us = self.decisions.latency_rng.between(1, 2 * interval_us);
            return self.after(pause_us, Event::Ask { c });
        }
        let think = A::pause_us(self, c, self.now_us);
        self.schedule_call(c, think);
    }
}
