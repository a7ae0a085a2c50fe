//! The life of a client call, from its start to its response.

use super::World;
use super::auth::always_reaches_core;
use super::event::Event;
use super::slot::{Condition, Held, Step};
use crate::checkers::call::{Answer, Call, CallId, is_refusal};
use crate::checkers::raft::{Checked, ensure};
use crate::describe;
use crate::plan::auth::Credential;
use crate::workload::Open;
use bytes::Bytes;
use quorate::kv::types::{ApiError, Command, GroupId};
use quorate::kv::{Action, Answer as CoreAnswer, Committed, KvAnswer};
use quorate_engine::core::action::Token;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Of the calls that arrive after their client has given up, a member handles one in this many.
const LATE_CALLS_ONE_IN: u64 = 8;

/// Returns whether the call is a put that can fail only because of an alarm or unavailability.
fn is_plain_write(call: &Call) -> bool {
    match call {
        Call::Write(Command::Put(put)) => {
            put.lease.is_none() && !put.ignore_lease && !put.ignore_value
        }
        _ => false,
    }
}

/// The state shared by all clients' calls.
#[derive(Default)]
pub struct Calls {
    /// The client that made each call.
    pub(super) of: BTreeMap<CallId, usize>,
    /// Whether clients have stopped starting new calls.
    pub are_stopped: bool,
    /// Whether to corrupt the revision in the next successful write's response, to test that the
    /// checkers notice.
    pub(super) corrupts_next_reply: bool,
}

impl World {
    pub(super) fn ask(&mut self, c: usize) {
        if self.calls.are_stopped {
            return;
        }
        if let Some((group, call)) = self.next_call(c) {
            self.clients[c].before_send(group, &call, &mut self.checkers.promises);
            self.start_call(c, group, call);
            // If the client has room for another outstanding call, schedule that call as a separate
            // event instead of starting it here. The replay of a recorded run starts one call per
            // event, and must produce the same events as this run.
            if self.clients[c].open.len() < self.plan.pipeline {
                self.think_and_call(c);
            } else {
                self.clients[c].waits = true;
            }
        }
    }

    pub fn start_call(&mut self, c: usize, group: GroupId, call: Call) {
        self.start_call_with_timeout(c, group, call, self.plan.timeout_us);
    }

    /// Starts a call that times out after `time_limit_us` instead of the plan's timeout.
    pub fn start_call_with_timeout(
        &mut self,
        c: usize,
        group: GroupId,
        call: Call,
        time_limit_us: u64,
    ) -> CallId {
        let m = self.relayed(self.clients[c].member, group);
        self.clients[c].member = m;
        let plan = self.plan.clone();
        let by = self.clients[c].credential(&plan, group, &call);
        let id = self.checkers.history.begin(self.now_us, group, call.clone());
        let what = Rc::new(call);
        self.calls.of.insert(id, c);
        let open =
            Open { group, member: m, began_us: self.now_us, call: Arc::new(Call::clone(&what)) };
        self.clients[c].open.insert(id, open);
        let due = self.service.began_us + self.plan.election_us() * 9;
        let in_time = self.now_us + self.plan.timeout_us < self.service.ends_us;
        // A call that may be rejected for lack of permission says nothing about availability, so
        // the liveness check ignores it.
        let let_in = !self.plan.auth.on || always_reaches_core(&by, &what);
        let asks = let_in && !what.is_serializable();
        if self.service.phase.is_some() && self.now_us >= due && in_time && asks {
            self.service.asked.insert(group);
            if is_plain_write(&what) && self.is_full_member(m) && self.slots[m].live.is_some() {
                self.service.asked_write.insert(group);
            }
        }
        self.report.trace.call(self.now_us, c, m, group, id, || describe::request(&what));
        if by != Credential::Nobody {
            self.report.trace.note(self.now_us, || format!("call {id} is made by {by:?}"));
        }
        self.after(time_limit_us, Event::GiveUp { c, call: id });
        let slot = &self.slots[m];
        if slot.live.is_none() || slot.condition != Condition::Up {
            self.after(300, Event::GiveUp { c, call: id });
            return id;
        }
        let p = slot.process;
        let delay = self.decisions.latency_rng.between(20, 800);
        self.after(delay, Event::Request { m, p, call: id, group, what, by });
        id
    }

    pub(super) fn request(
        &mut self,
        m: usize,
        call: CallId,
        group: GroupId,
        what: &Rc<Call>,
        by: Credential,
    ) -> Checked {
        // Drop most of the calls that the client has already abandoned. A real process that resumes
        // after a long pause does not run them either, because it reads each call together with its
        // cancellation. Running them all here would create a backlog that fails the liveness
        // checks.
        let given_up = self.calls.of.get(&call).is_none_or(|c| !self.clients[*c].waits_for(call));
        if given_up && !call.is_multiple_of(LATE_CALLS_ONE_IN) {
            return Ok(());
        }
        self.report.trace.word(call);
        self.report.trace.call_arrives(self.now_us, call);
        // If the member could not open the group at startup, it has only an empty placeholder for
        // the group's state. Refuse the request in that case, as a real member does: it refuses
        // requests until its replica has caught up, and a placeholder has not.
        if self.live(m).applier().placeholder_view(group).is_some() {
            return self.refuse(call, ApiError::Damaged, false);
        }
        self.admit(m, call, group, what, by, false)
    }

    pub(super) fn answered(
        &mut self,
        m: usize,
        token: Token,
        result: Result<CoreAnswer, ApiError>,
    ) -> Checked {
        let call = token.0;
        self.on_change_response(token, &result);
        let read = self.slots[m].reads.remove(&call);
        match (result, read) {
            (Ok(CoreAnswer::Barrier { .. }), Some(Held { group, what, step })) => {
                return match step {
                    Step::Authorize(by) => self.admit(m, call, group, &what, by, true),
                    Step::Read(caller) => self.read_now(m, call, group, &what, caller),
                };
            }
            (
                Ok(CoreAnswer::Applied {
                    response: Committed { reply, late, revision },
                    index,
                    ..
                }),
                _,
            ) => {
                let spoil = std::mem::take(&mut self.calls.corrupts_next_reply);
                let revision = revision + i64::from(spoil);
                let answer = Answer::Wrote { reply: Ok(reply), revision, index };
                if !late.is_empty() {
                    return self.read_late(m, call, answer, late);
                }
                self.answer(call, answer);
            }
            (Ok(CoreAnswer::Extension(KvAnswer::KeptAlive { ttl_seconds })), _) => {
                self.answer(call, Answer::KeptAlive { ttl_seconds });
            }
            (
                Ok(CoreAnswer::Extension(KvAnswer::LeaseTtl {
                    granted_seconds,
                    remaining_seconds,
                })),
                _,
            ) => {
                let answer = Answer::LeaseTtl { granted_seconds, remaining_seconds };
                self.answer(call, answer);
            }
            (Ok(other), _) => self.note(|| format!("{m} answers call {call}: {other:?}")),
            (Err(error), _) => {
                let never = super::live_member::is_never(&error);
                self.answer(call, Answer::Failed { error, never });
            }
        }
        Ok(())
    }

    /// Returns the group of a call that is still open.
    pub(super) fn group_of_call(&self, call: CallId) -> Option<GroupId> {
        let client = *self.calls.of.get(&call)?;
        self.clients[client].open.get(&call).map(|open| open.group)
    }

    pub(super) fn answer(&mut self, call: CallId, answer: Answer) {
        let Some(&c) = self.calls.of.get(&call) else { return };
        self.report.trace.call_leaves(self.now_us, call);
        let delay = self.decisions.latency_rng.between(20, 800);
        self.after(delay, Event::Reply { c, call, answer: Box::new(answer) });
    }

    pub(super) fn reply(&mut self, c: usize, call: CallId, answer: Answer) -> Checked {
        let Some(open) = self.clients[c].open.remove(&call) else { return Ok(()) };
        let group = open.group;
        self.report.trace.word(call);
        self.report.trace.call_ends(self.now_us, call, || describe::result(&answer));
        ensure!(
            !self.service.closed.remove(&call) || matches!(answer, Answer::Failed { .. }),
            "suspended-served",
            "group {group} served a request, although the member knew that it was suspended: \
             {answer:?}"
        );
        let began_in_time = open.began_us >= self.service.began_us;
        let served = match &answer {
            Answer::Failed { error, never } => is_refusal(error) && !never,
            _ => true,
        };
        if served && began_in_time && !open.call.is_serializable() {
            *self.service.acks.entry(group).or_default() += 1;
            if matches!(*open.call, Call::Write(_)) {
                self.service.wrote.insert(group);
            }
        }
        if let Call::Write(Command::Put(put)) = &*open.call {
            self.record_probe(group, &put.value, (false, true));
        }
        self.clients[c].record_answer(group, &answer);
        let plan = self.plan.clone();
        self.clients[c].update_auth_state(&plan, group, &open.call, &answer);
        self.clients[c].advance_program(
            open.began_us,
            self.now_us,
            &open.call,
            &answer,
            &mut self.checkers.promises,
        )?;
        if matches!(answer, Answer::Failed { never: false, .. }) {
            self.clients[c].try_again(group, &open.call);
        }
        if matches!(answer, Answer::Failed { .. }) {
            self.switch_member(c);
        }
        self.checkers.history.end(self.now_us, call, answer)?;
        if std::mem::take(&mut self.clients[c].waits) {
            self.think_and_call(c);
        }
        Ok(())
    }

    /// Records the progress of a put that the liveness check has sent to `group`. `value`
    /// identifies the put. `news` has two flags: that the put has committed, and that it was
    /// answered. Once both have been reported, the group counts as accepting writes.
    pub(super) fn record_probe(&mut self, group: GroupId, value: &Bytes, news: (bool, bool)) {
        let Some(probe) = self.service.probes.get_mut(&(group, value.clone())) else { return };
        *probe = (probe.0 | news.0, probe.1 | news.1);
        if *probe == (true, true) {
            self.service.wrote.insert(group);
        }
    }

    pub fn give_up(&mut self, c: usize, call: CallId) -> Checked {
        let Some(open) = self.clients[c].open.remove(&call) else { return Ok(()) };
        self.report.trace.call_given_up(self.now_us, call);
        self.checkers.history.abandon(call);
        self.clients[c].try_again(open.group, &open.call);
        let m = open.member;
        // Switch members only if the client still uses the one that failed. Another of its
        // outstanding calls may already have made it switch.
        if self.clients[c].member == m {
            self.switch_member(c);
        }
        if std::mem::take(&mut self.clients[c].waits) {
            self.think_and_call(c);
        }
        if self.slots[m].live.is_some() {
            self.slots[m].reads.remove(&call);
            self.slots[m].readings.remove(&call);
            self.deliver_after(100, m, Action::Cancel { token: Token(call) });
        }
        Ok(())
    }

    /// Checks that a fully caught-up member returns exactly the committed leases and their keys.
    pub(super) fn check_lease_list(&self, m: usize, group: GroupId, answer: &Answer) -> Checked {
        let Answer::Leases { leases, applied } = answer else { return Ok(()) };
        if *applied != self.checkers.safety.committed_index(group) {
            return Ok(());
        }
        let expected = self.checkers.history.model(group).leases();
        ensure!(
            *leases == expected,
            "replica-leases",
            "member {m} group {group} at {applied}: leases {leases:?}, expected {expected:?}"
        );
        Ok(())
    }

    /// Points the client at another current member of the cluster.
    pub fn switch_member(&mut self, c: usize) {
        let known = self.current_members();
        self.clients[c].switch_member(&known);
    }

    pub(super) fn current_members(&self) -> Vec<usize> {
        (0..self.slots.len()).filter(|m| self.is_member(*m)).collect()
    }

    fn think_and_call(&mut self, c: usize) {
        let plan = self.plan.clone();
        let now_us = self.now_us;
        let think = self.clients[c].pause_us(&plan, now_us);
        self.schedule_call(c, think);
    }
}
