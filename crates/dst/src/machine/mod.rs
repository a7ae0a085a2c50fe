//! Runs a user's state machine and `Workload` in the simulated world.
//!
//! A *call* of the history is one request of the workload. Each transmission of it is an *attempt*,
//! which is what the world knows as a call.

pub mod history;
pub mod plan;
mod reference;
mod responses;
pub mod spec;

use crate::job::{Job, Outcome};
use crate::kit::difference::brief;
use crate::kit::raft::Checked;
use crate::kit::tape::Decision;
use crate::kit::trace::{CallRequest, CallResult};
use crate::plan::pick;
use crate::value::Value;
use crate::workload::Client;
use crate::world::client::{CallId, ClientState, Open};
use crate::world::{Application, CallKind, Ending, Probe, Stage, World};
use crate::{Machine, Retry};
use history::{Call, Request};
use plan::Plan;
use quorate_engine::Error;
use quorate_engine::apply::AppliedBatch;
use quorate_engine::core::action::{Action, RequestResult, Token};
use quorate_engine::types::{Entry, GroupId, LogIndex};
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::Store;
use reference::{Reference, copy_command};
use spec::Spec;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

/// A call's value and the log index at which it was produced, or an error.
type Response = Result<(Value, LogIndex), Error>;

#[derive(Clone)]
pub struct Attempt {
    /// The position in `User::calls`, or `None` for a mere read barrier.
    call: Option<usize>,
    kind: CallKind,
    /// The newest acknowledged index when the attempt began.
    floor: LogIndex,
    description: String,
    /// The attempt's error, if that guarantees that it never takes effect.
    refusal: Option<Error>,
}

impl Debug for Attempt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.description)
    }
}

pub struct User<'a, M: Machine> {
    spec: &'a Spec<M>,
    plan: Plan,
    references: BTreeMap<GroupId, Reference<'a, M>>,
    reference_store: Store,
    calls: Vec<Call<M>>,
    attempts: BTreeMap<CallId, (GroupId, Attempt)>,
    /// Each client's latest sequence number, and its command that is still to be retried.
    clients: Vec<(u64, Option<usize>)>,
    /// The log index and call number of each group's newest acknowledged command.
    acknowledged: BTreeMap<GroupId, (LogIndex, usize)>,
    /// A logical clock, which orders the beginnings, commits and ends of all calls.
    time: u64,
}

pub fn run<M: Machine>(spec: &Spec<M>, plan: Plan, job: &Job) -> Outcome {
    let clients = (0..plan.clients).map(|c| Box::new(ClientState::new(&plan, c as u64))).collect();
    let user = User {
        spec,
        plan: plan.clone(),
        references: BTreeMap::new(),
        reference_store: Store::in_memory(),
        calls: Vec::new(),
        attempts: BTreeMap::new(),
        clients: vec![(0, None); plan.clients],
        acknowledged: BTreeMap::new(),
        time: 0,
    };
    World::new(user, clients, plan.cluster, job).play()
}

impl<M: Machine> User<'_, M> {
    fn next_time(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Draws a request of client `c`, and adds it to the history.
    fn draw(&mut self, c: usize, group: GroupId, rng: Prng, may_read: bool) -> Attempt {
        self.clients[c].0 += 1;
        let client = &mut Client { id: c as u64, sequence: self.clients[c].0, group, rng };
        let is_read = client.rng.chance(self.plan.read_percent, 100) && may_read;
        let (requests, number) = (&self.spec.requests, self.calls.len());
        let request = match &requests.reads {
            Some(reads) if is_read => Request::Read((reads.query)(client)),
            _ => Request::Command(Rc::new((requests.command)(client))),
        };
        let is_retried =
            matches!(request, Request::Command(_)) && requests.retry == Retry::UntilAnswered;
        self.clients[c].1 = is_retried.then_some(number);
        let (began, floor) = (self.next_time(), self.acknowledged.get(&group).copied());
        self.calls.push(Call {
            client: c,
            group,
            request,
            began,
            end: None,
            committed: None,
            took_effect: None,
            floor,
        });
        self.attempt(group, Some(number))
    }

    fn attempt(&self, group: GroupId, call: Option<usize>) -> Attempt {
        let kind = match call.map(|it| &self.calls[it].request) {
            Some(Request::Command(_)) => CallKind::Write,
            Some(Request::Read(_)) if !self.spec.requests.has_barrier => CallKind::Local,
            _ => CallKind::Read,
        };
        let description = call.map_or("read barrier".to_owned(), |it| self.calls[it].describe());
        let floor = self.acknowledged.get(&group).map_or(LogIndex::ZERO, |it| it.0);
        Attempt { call, kind, floor, description, refusal: None }
    }
}

impl<M: Machine> Application for User<'_, M> {
    type Machine = M;
    type Client = Box<ClientState<Attempt>>;
    type Call = Attempt;
    type Answer = Response;
    type Event = Infallible;

    fn next_call(
        world: &mut World<Self>,
        c: usize,
        groups: &[GroupId],
        replayed: Option<GroupId>,
    ) -> (GroupId, Attempt) {
        let (rng, nth) = (world.clients[c].rng.clone(), world.clients[c].nth);
        let drawn = pick(&mut Prng::new(world.clients[c].rng.next_u64()), groups);
        if let Some(number) = world.app.clients[c].1
            && let group = world.app.calls[number].group
            && world.groups().contains(&group)
        {
            return (group, world.app.attempt(group, Some(number)));
        }
        // After the faults every group must answer, and there may be many.
        let neglected =
            groups.iter().copied().min_by_key(|it| (world.service.acks.get(it), *it != drawn));
        let mut group = neglected.unwrap_or(drawn);
        if world.chaos.is_on {
            group =
                replayed.map_or(drawn, |it| if groups.contains(&it) { it } else { GroupId::ROOT });
            world.app.clients[c].0 = world.app.clients[c].0.max(nth.saturating_sub(1));
        }
        (group, world.app.draw(c, group, rng, world.chaos.is_on))
    }

    /// A write comes from a new client, because a client has only one request open at a time.
    fn probe(world: &mut World<Self>, group: GroupId, probe: Probe) -> Attempt {
        if matches!(probe, Probe::Read | Probe::ReadAll) {
            return world.app.attempt(group, None);
        }
        world.app.clients.push((0, None));
        world.app.draw(world.app.clients.len() - 1, group, Prng::new(world.now_us), false)
    }

    fn failure(error: Error) -> Response {
        Err(error)
    }
    fn kind(attempt: &Attempt) -> CallKind {
        attempt.kind
    }
    fn ending(response: &Response) -> Ending {
        if response.is_ok() { Ending::Done } else { Ending::Failed }
    }

    fn describe_call(attempt: &Attempt) -> CallRequest {
        let (text, is_write) = (attempt.description.clone(), attempt.kind == CallKind::Write);
        CallRequest { debug: text.clone(), text, is_write, is_serializable: false }
    }

    fn describe_answer(response: &Response) -> CallResult {
        match response {
            Ok((value, index)) => CallResult {
                text: brief(value),
                ok: true,
                index: *index,
                revision: index.0 as i64,
                debug: format!("{value:?}"),
            },
            Err(error) => CallResult { text: error.to_string(), ..CallResult::given_up() },
        }
    }

    fn begin_call(
        world: &mut World<Self>,
        _: usize,
        id: CallId,
        group: GroupId,
        attempt: &Attempt,
    ) -> CallKind {
        world.app.attempts.insert(id, (group, attempt.clone()));
        attempt.kind
    }

    fn on_request(
        world: &mut World<Self>,
        m: usize,
        id: CallId,
        group: GroupId,
        attempt: &Arc<Attempt>,
    ) -> Checked {
        if attempt.kind == CallKind::Local {
            return world.serve_read(m, id);
        }
        world.admitted(m, id, group);
        let token = Token(id);
        let action = match attempt.call.map(|it| &world.app.calls[it].request) {
            Some(Request::Command(command)) => {
                Action::Propose { group, token, command: copy_command::<M>(command)? }
            }
            _ => Action::Read { group, token },
        };
        world.act(m, action)
    }

    fn on_answer(
        world: &mut World<Self>,
        m: usize,
        id: CallId,
        result: RequestResult<M>,
    ) -> Checked {
        world.check_answer(m, id, result)
    }

    fn on_reply(
        world: &mut World<Self>,
        _: usize,
        _: CallId,
        open: &Open<Attempt>,
        response: Response,
    ) -> Checked {
        let (Some(number), Ok((value, index))) = (open.call.call, response) else { return Ok(()) };
        let (time, is_command) = (world.app.next_time(), open.call.kind == CallKind::Write);
        let call = &mut world.app.calls[number];
        call.end.get_or_insert((time, value));
        if is_command {
            call.took_effect.get_or_insert(index);
            world.app.clients[call.client].1.take_if(|it| *it == number);
            let newest = world.app.acknowledged.entry(open.group).or_default();
            *newest = (index, number).max(*newest);
        }
        world.report.count(if is_command { "commands" } else { "reads" }, 1);
        Ok(())
    }

    fn add_group(&mut self, group: GroupId) -> Checked {
        self.references
            .insert(group, Reference::new(self.spec, group, self.reference_store.clone())?);
        Ok(())
    }

    fn on_commit(world: &mut World<Self>, group: GroupId, entry: &Entry) -> Checked {
        world.check_commit(group, entry)
    }

    fn on_applied(world: &mut World<Self>, m: usize, batch: &AppliedBatch<M>, _: bool) -> Checked {
        match world.slots[m].damaged {
            Some(_) => Ok(()),
            None => Self::compare_replica(world, m, batch.group),
        }
    }

    fn compare_replica(world: &mut World<Self>, m: usize, group: GroupId) -> Checked {
        let Ok((applied, view)) = world.readable_view(m, group) else { return Ok(()) };
        world.app.references[&group].check_state(&format!("member {m}"), applied, &view)
    }

    fn at(world: &mut World<Self>, stage: Stage) -> Checked {
        match stage {
            Stage::BeforeStart => {
                (1..=world.plan.groups).try_for_each(|it| world.app.add_group(GroupId(it)))
            }
            Stage::DisksFull => world.probe_and_wait(GroupId::ROOT, Probe::Free),
            Stage::SpaceFreed => world.check_accepts_writes(),
            Stage::End => world.check_histories(),
            _ => Ok(()),
        }
    }

    fn plan_fields(&self) -> Vec<Decision> {
        self.plan.decisions()
    }
}
