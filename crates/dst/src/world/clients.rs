//! The simulated clients: they begin calls, send and retry them, and receive responses.
//!
//! A *call* is one request of the workload. Each transmission of a call is an *attempt*. An attempt
//! has a unique ID, its *token*, which the engine returns with its answer.

use super::{Event, Input, Phase, World};
use crate::checkers::history::{Call, Request};
use crate::checkers::reference::copy_command;
use crate::kit::invariants::Checked;
use crate::kit::tape::{CallDecision, Decision};
use crate::kit::trace::{CallRequest, CallResult};
use crate::kit::{MS, seed};
use crate::plan::{Plan, pick};
use crate::value::{Value, brief};
use crate::{Client, Fault, Machine, Retry};
use quorate_engine::core::action::{Action, Token};
use quorate_engine::types::LogIndex;
use quorate_engine::{Error, GroupId};
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

/// With `Fault::LostReply`, one response in this many is lost.
const LOST_REPLY_ONE_IN: u64 = 8;

/// The response to a call: its value and the log index at which it was produced, or an error.
pub type Response = Result<(Value, LogIndex), Error>;

pub enum ClientEvent {
    /// Client `c` begins its next call.
    Begin {
        c: usize,
        decision: CallDecision,
    },
    Retry {
        c: usize,
    },
    Response {
        token: u64,
        response: Response,
    },
    Timeout {
        token: u64,
    },
}

/// One transmission of a client's call. Each retry is a new attempt.
pub struct Attempt {
    pub call: usize,
    /// The random seed of this attempt. It decides whether the response is lost, and which member
    /// the client tries next if it retries.
    word: u64,
    /// The error with which the attempt failed, if that error guarantees that the attempt will
    /// never take effect.
    pub refusal: Option<Error>,
}

#[derive(Default)]
struct ClientState {
    /// The sequence number of the latest call.
    sequence: u64,
    /// The ID of the latest attempt of the client's current call, or `None` between calls.
    token: Option<u64>,
    is_waiting: bool,
    is_scheduled: bool,
}

/// The state of all clients, and the history of their calls.
pub struct Clients<M: Machine> {
    states: Vec<ClientState>,
    key: u64,
    /// The recorded calls that each client has yet to make, if a run is being replayed.
    script: Option<BTreeMap<usize, VecDeque<CallDecision>>>,
    pub calls: Vec<Call<M>>,
    pub attempts: BTreeMap<u64, Attempt>,
    /// The pending reads that check the replicas at the end of the run, as a map from request ID to
    /// group.
    pub final_reads: BTreeMap<u64, GroupId>,
    /// The log index and call number of each group's newest acknowledged command.
    pub acknowledged: BTreeMap<GroupId, (LogIndex, usize)>,
    /// The groups that have acknowledged a command since the faults ended.
    pub served: BTreeSet<GroupId>,
    tokens: u64,
    time: u64,
}

impl<M: Machine> Clients<M> {
    pub fn new(plan: &Plan, script: Option<BTreeMap<usize, VecDeque<CallDecision>>>) -> Clients<M> {
        Clients {
            states: (0..plan.clients).map(|_| ClientState::default()).collect(),
            key: plan.name.key("clients"),
            script,
            calls: Vec::new(),
            attempts: BTreeMap::new(),
            final_reads: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            served: BTreeSet::new(),
            tokens: 0,
            time: 0,
        }
    }

    pub fn unused_token(&mut self) -> u64 {
        self.tokens += 1;
        self.tokens
    }

    /// Advances and returns the logical clock. This counter orders the beginnings, commits and ends
    /// of all calls for the linearizability check.
    pub fn next_time(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    pub fn are_idle(&self) -> bool {
        self.states.iter().all(|state| state.token.is_none())
    }
}

impl<M: Machine> World<'_, M> {
    /// Schedules the next call of each client that has no call in progress or scheduled.
    pub(super) fn wake_clients(&mut self) {
        (0..self.plan.clients).for_each(|c| self.schedule_call(c));
    }

    /// Schedules client `c`'s next call, which is random or comes from the run being replayed. If
    /// fault injection is still in progress but would be over when the call begins, nothing is
    /// scheduled. The client then stays idle until the final checks call `wake_clients`.
    fn schedule_call(&mut self, c: usize) {
        let state = &self.clients.states[c];
        if state.is_scheduled || state.token.is_some() {
            return;
        }
        let nth = state.sequence + 1;
        let rng = &mut Prng::new(seed::at(seed::at(self.clients.key, c as u64), nth));
        let mut groups = self.groups();
        groups.retain(|group| !self.clients.served.contains(group));
        // In each second, send requests to only half of the non-root groups, and alternate between
        // the two halves. The idle half can then quiesce and be evicted from memory.
        let second = self.now_us / crate::kit::SECOND;
        if self.phase == Phase::Faults {
            groups.retain(|group| *group == GroupId::ROOT || (group.0 + second).is_multiple_of(2));
        }
        let decision = match (&mut self.clients.script, self.phase) {
            _ if groups.is_empty() => None,
            (_, Phase::ReadBack) => None,
            (Some(script), Phase::Faults) => script.get_mut(&c).and_then(VecDeque::pop_front),
            _ => Some(CallDecision {
                at_us: self.now_us + rng.between(1, self.plan.think_us.max(1)),
                client: c,
                to: rng.below(self.members.len() as u64) as usize,
                group: pick(rng, &groups).0,
                nth,
                word: rng.next_u64(),
                description: String::new(),
            }),
        };
        let is_in_phase = |at_us| self.phase != Phase::Faults || at_us < self.plan.chaos_us;
        if let Some(decision) = decision.filter(|decision| is_in_phase(decision.at_us)) {
            self.clients.states[c].is_scheduled = true;
            let delay_us = decision.at_us.saturating_sub(self.now_us);
            self.after(delay_us, Event::Client(ClientEvent::Begin { c, decision }));
        }
    }

    pub(super) fn client_event(&mut self, event: ClientEvent) -> Checked {
        match event {
            ClientEvent::Begin { c, decision } => self.begin_call(c, decision),
            ClientEvent::Retry { c } => {
                let token = self.clients.states[c].token.expect("a retry has an open call");
                let Attempt { call, word, .. } = self.clients.attempts[&token];
                let word = seed::at(word, 1);
                self.send_attempt(call, word as usize % self.members.len(), word);
            }
            ClientEvent::Response { token, response } => self.end_attempt(token, Some(response)),
            ClientEvent::Timeout { token } => self.end_attempt(token, None),
        }
        Ok(())
    }

    fn begin_call(&mut self, c: usize, mut decision: CallDecision) {
        let state = &mut self.clients.states[c];
        state.is_scheduled = false;
        if self.phase == Phase::ReadBack {
            return;
        }
        state.sequence = decision.nth.max(state.sequence + 1);
        let group = Some(GroupId(decision.group)).filter(|it| self.references.contains_key(it));
        let group = group.unwrap_or(GroupId::ROOT);
        let rng = Prng::new(decision.word);
        let client = &mut Client { id: c as u64, sequence: state.sequence, group, rng };
        let is_read = client.rng.chance(self.plan.read_percent, 100) && self.phase == Phase::Faults;
        let request = match &self.spec.requests.reads {
            Some(reads) if is_read => Request::Read((reads.query)(client)),
            _ => Request::Command(Rc::new((self.spec.requests.command)(client))),
        };
        let call = Call {
            client: c,
            group,
            request,
            began: self.clients.next_time(),
            end: None,
            committed: None,
            took_effect: None,
            floor: self.clients.acknowledged.get(&group).copied(),
        };
        let (to, word) = (decision.to % self.members.len(), decision.word);
        if self.phase == Phase::Faults {
            decision.description = call.describe().replace('\n', " ");
            self.decisions.push(Decision::Call(decision));
        }
        self.clients.calls.push(call);
        self.send_attempt(self.clients.calls.len() - 1, to, word);
    }

    /// Sends the call `self.clients.calls[number]` to member `m`. If `m` has no replica of the
    /// call's group, sends the call to a member that has one.
    fn send_attempt(&mut self, number: usize, m: usize, word: u64) {
        let token = self.clients.unused_token();
        let call = &self.clients.calls[number];
        let (c, group) = (call.client, call.group);
        let is_up = |node| self.index_of(node).is_some_and(|m| self.members[m].live.is_some());
        let host = self.operator.root.catalogue.home_for(group, self.members[m].node, is_up);
        let m = host.and_then(|node| self.index_of(node)).unwrap_or(m);
        self.trace.call(self.now_us, c, m, group, token, || CallRequest {
            text: call.describe(),
            debug: call.describe(),
            is_write: matches!(call.request, Request::Command(_)),
            is_serializable: false,
        });
        self.clients.attempts.insert(token, Attempt { call: number, word, refusal: None });
        let state = &mut self.clients.states[c];
        (state.token, state.is_waiting) = (Some(token), true);
        let delay_us = self.client_delay_us();
        self.input_after(delay_us, m, Input::Request(token));
        // A real client would notice at once that a member is down or wiped, because its connection
        // is refused. Model that by letting the attempt time out after only one tick.
        let timeout_us = match self.phase {
            _ if self.members[m].live.is_none() || self.members[m].is_wiped => self.plan.tick_us,
            Phase::Faults => self.plan.timeout_us,
            _ => self.plan.timeout_us.max(4 * self.plan.election_us()),
        };
        self.after(timeout_us, Event::Client(ClientEvent::Timeout { token }));
    }

    fn client_delay_us(&mut self) -> u64 {
        self.noise.between(50, MS)
    }

    pub(super) fn request_arrives(&mut self, m: usize, token: u64) -> Checked {
        self.trace.call_arrives(self.now_us, token);
        let call = &self.clients.calls[self.clients.attempts[&token].call];
        let group = call.group;
        match &call.request {
            Request::Command(command) => {
                let command = copy_command::<M>(command)?;
                self.act(m, Action::Propose { group, token: Token(token), command })
            }
            Request::Read(_) if self.spec.requests.has_barrier => {
                self.act(m, Action::Read { group, token: Token(token) })
            }
            Request::Read(_) => self.serve_read(m, token),
        }
    }

    /// Sends `response` to the client that made the request with ID `token`.
    pub(super) fn respond(&mut self, token: u64, response: Response) {
        self.trace.call_leaves(self.now_us, token);
        let word = seed::at(self.clients.attempts[&token].word, 2);
        let may_lose = self.phase == Phase::Faults && self.plan.is_on(Fault::LostReply);
        if may_lose && word.is_multiple_of(LOST_REPLY_ONE_IN) {
            return self.summary.faults.fired(Fault::LostReply);
        }
        let delay_us = self.client_delay_us();
        self.after(delay_us, Event::Client(ClientEvent::Response { token, response }));
    }

    /// Handles an attempt's response, or its timeout if `response` is `None`.
    fn end_attempt(&mut self, token: u64, response: Option<Response>) {
        let number = self.clients.attempts[&token].call;
        let Call { client: c, group, .. } = self.clients.calls[number];
        let state = &mut self.clients.states[c];
        if state.token != Some(token) || !std::mem::take(&mut state.is_waiting) {
            return;
        }
        let time = self.clients.next_time();
        let call = &mut self.clients.calls[number];
        let is_command = matches!(call.request, Request::Command(_));
        self.trace.call_ends(self.now_us, token, || describe(response.as_ref(), is_command));
        match response {
            Some(Ok((value, index))) if is_command => {
                call.end = Some((time, value));
                call.took_effect.get_or_insert(index);
                let newest = self.clients.acknowledged.entry(group).or_insert((index, number));
                *newest = (index, number).max(*newest);
                self.summary.commands += 1;
                if self.phase != Phase::Faults {
                    self.clients.served.insert(group);
                }
            }
            Some(Ok((value, _))) => {
                call.end = Some((time, value));
                self.summary.reads += 1;
            }
            _ if is_command && self.spec.requests.retry == Retry::UntilAnswered => {
                return self.after(self.plan.tick_us, Event::Client(ClientEvent::Retry { c }));
            }
            _ => {}
        }
        self.clients.states[c].token = None;
        self.schedule_call(c);
    }
}

fn describe(response: Option<&Response>, is_command: bool) -> CallResult {
    match response {
        Some(Ok((value, index))) => CallResult {
            text: brief(value),
            ok: true,
            index: if is_command { *index } else { LogIndex::ZERO },
            revision: index.0 as i64,
            debug: format!("{value:?}"),
        },
        Some(Err(error)) => CallResult { text: error.to_string(), ..CallResult::given_up() },
        None => CallResult::given_up(),
    }
}
