//! Runs a user's state machine and `Workload` in the simulated world.
//!
//! A *call* of the history is one request of the workload. Each transmission of it is an *attempt*,
//! which is what the world knows as a call.

mod backups;
pub mod binaries;
mod clocks;
mod failures;
mod foreign_stores;
pub mod history;
mod instance;
mod many_sessions;
mod messages;
mod operator;
pub mod plan;
mod reference;
mod responses;
pub mod spec;
mod working_copy;

use crate::Retry;
use crate::command;
use crate::faults::Act;
use crate::job::{Job, Outcome};
use crate::kit::difference::brief;
use crate::kit::raft::{Checked, Violation};
use crate::kit::tape::Decision;
use crate::kit::trace::{CallRequest, CallResult};
use crate::plan::pick;
use crate::value::Value;
use crate::workload::Client;
use crate::world::client::{CallId, ClientState, Open};
use crate::world::{Application, CallKind, Ending, Probe, Stage, World};
use history::{Call, Request};
use instance::Place;
use operator::Operator;
use plan::Plan;
use quorate_engine::apply::AppliedBatch;
use quorate_engine::boot::BootConfig;
use quorate_engine::core::action::{Action, RequestResult, Token};
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::io::MemDisk;
use quorate_engine::managed::{Command, Managed, Operation, Settings};
use quorate_engine::types::{Entry, GroupId, LogIndex};
use quorate_engine::{Error, NodeId, RequestError, SessionId, StorageError};
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::Store;
use reference::Reference;
use spec::Spec;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

/// A call's value, if it has one, and the log index at which it was produced; or an error.
type Response = Result<(Option<Value>, LogIndex), RequestError>;

/// The time after which a client's session expires, of which each run draws one.
const SESSION_TTLS_MS: [u64; 3] = [700, 3_000, 3_600_000];
/// Number of commands that a check draws, until it has one that the active version allows.
const PROBE_DRAWS_MAX: u64 = 100;

const CLOSES: u64 = u64::MAX;
/// One in this many calls of a client closes its session, which the client then tries to use.
const CLOSE_INTERVAL: u64 = 32;

#[derive(Clone)]
pub struct Attempt {
    /// The position in `User::calls`, or `None` for a mere read barrier or the opening of a session.
    call: Option<usize>,
    /// The session and the sequence number in it, which is 0 when the attempt opens the session, and
    /// `CLOSES` when it closes it.
    session: Option<(SessionId, u64)>,
    kind: CallKind,
    /// The newest acknowledged index when the attempt began.
    floor: LogIndex,
    description: String,
    /// The attempt's error, if that guarantees that it never takes effect.
    refusal: Option<RequestError>,
}

impl Debug for Attempt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.description)
    }
}

pub struct User<'a> {
    spec: &'a Spec,
    plan: Plan,
    references: BTreeMap<GroupId, Reference<'a>>,
    reference_store: Store,
    calls: Vec<Call>,
    attempts: BTreeMap<CallId, (GroupId, Attempt)>,
    /// Each client's latest sequence number, and its command that is still to be retried.
    clients: Vec<(u64, Option<usize>)>,
    /// The replies that each client has received from each group.
    replies: BTreeMap<(usize, GroupId), Vec<Value>>,
    /// Each client's open session in each group.
    sessions: BTreeMap<(usize, GroupId), SessionId>,
    awaits_many_sessions: bool,
    in_flight: messages::InFlight,
    operator: Operator,
    /// The replicas whose next batch fails, by member and group.
    failing: BTreeSet<(usize, GroupId)>,
    clocks: clocks::Clocks,
    /// The first member's disk before the first command.
    early_disk: Option<MemDisk>,
    /// The log index and call number of each group's newest acknowledged command.
    acknowledged: BTreeMap<GroupId, (LogIndex, usize)>,
    /// A logical clock, which orders the beginnings, commits and ends of all calls.
    time: u64,
}

pub fn run(spec: &Spec, plan: Plan, job: &Job) -> Outcome {
    let clients = (0..plan.clients).map(|c| Box::new(ClientState::new(&plan, c as u64))).collect();
    command::PRINTER.set(spec.printer);
    let user = User {
        spec,
        plan: plan.clone(),
        references: BTreeMap::new(),
        reference_store: Store::in_memory(),
        calls: Vec::new(),
        attempts: BTreeMap::new(),
        clients: vec![(0, None); plan.clients],
        replies: BTreeMap::new(),
        sessions: BTreeMap::new(),
        awaits_many_sessions: many_sessions::is_drawn(&plan),
        in_flight: Default::default(),
        operator: Operator::new(&plan, spec.previous.is_some()),
        failing: BTreeSet::new(),
        clocks: clocks::Clocks::new(&plan),
        early_disk: None,
        acknowledged: BTreeMap::new(),
        time: 0,
    };
    World::new(user, clients, plan.cluster, job).play()
}

impl User<'_> {
    fn next_time(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Returns whether clients use sessions now.
    fn uses_sessions(&self) -> bool {
        self.spec.requests.retry == Retry::InSession
            && self.spec.machine_type.sessions_version() <= self.active_version()
    }

    /// Draws a request of client `c`, and adds it to the history. If its `kind` is given, a command
    /// is one that the active version allows.
    fn draw(
        &mut self,
        c: usize,
        group: GroupId,
        rng: Prng,
        now_ms: u64,
        kind: Option<CallKind>,
    ) -> Attempt {
        self.clients[c].0 += 1;
        let (sequence, version) = (self.clients[c].0, self.active_version());
        let groups = self.plan.groups;
        let client = &mut Client { id: c as u64, sequence, group, groups, rng, now_ms, version };
        let is_read = client.rng.chance(self.plan.read_percent, 100);
        let is_read = kind.map_or(is_read, |kind| kind == CallKind::Read);
        let (requests, number) = (&self.spec.requests, self.calls.len());
        let replies = self.replies.get(&(c, group)).map_or(&[][..], Vec::as_slice);
        let request = match &requests.reads {
            Some(reads) if is_read => Request::Read((reads.query)(client)),
            _ => {
                let mut command = (requests.command)(client, replies);
                for _ in (0..PROBE_DRAWS_MAX).filter(|_| kind.is_some()) {
                    if command.version > version {
                        command = (requests.command)(client, replies);
                    }
                }
                Request::Command(command)
            }
        };
        let session = self.sessions.get(&(c, group)).map(|id| (*id, sequence));
        let is_retried = matches!(request, Request::Command(_))
            && (requests.retry == Retry::UntilAnswered || session.is_some());
        self.clients[c].1 = is_retried.then_some(number);
        let (began, floor) = (self.next_time(), self.acknowledged.get(&group).copied());
        self.calls.push(Call {
            client: c,
            group,
            request,
            session,
            began,
            end: None,
            committed: None,
            took_effect: None,
            first_reply: None,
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
        let session = call.and_then(|it| self.calls[it].session);
        Attempt { call, session, kind, floor, description, refusal: None }
    }

    /// Returns an attempt to open a session with an ID that no other has.
    fn open_session(&mut self, group: GroupId) -> Attempt {
        let id = SessionId(self.next_time());
        let (session, description) = (Some((id, 0)), format!("open session {id}"));
        Attempt { session, description, kind: CallKind::Write, ..self.attempt(group, None) }
    }

    /// Ends a command that is refused, or whose reply is lost, so that no retry can help.
    fn give_up_command(&mut self, number: usize, error: &RequestError) {
        let Call { client, group, session, .. } = self.calls[number];
        self.clients[client].1.take_if(|it| *it == number);
        let is_current = session.map(|it| it.0) == self.sessions.get(&(client, group)).copied();
        if *error == RequestError::SessionExpired && is_current {
            self.sessions.remove(&(client, group));
        }
    }
}

impl Application for User<'_> {
    type Machine = Managed;
    type Client = Box<ClientState<Attempt>>;
    type Call = Attempt;
    type Answer = Response;
    /// The operator's next step.
    type Event = ();

    const MAY_FAIL: bool = true;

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
        if world.app.uses_sessions() && !world.app.sessions.contains_key(&(c, group)) {
            return (group, world.app.open_session(group));
        }
        if let Some(id) = world.app.sessions.get(&(c, group))
            && world.chaos.is_on
            && nth.is_multiple_of(CLOSE_INTERVAL)
        {
            let (session, description) = (Some((*id, CLOSES)), format!("close session {id}"));
            return (group, Attempt { session, description, ..world.app.open_session(group) });
        }
        let now_ms = world.wall_ms();
        (
            group,
            world.app.draw(c, group, rng, now_ms, (!world.chaos.is_on).then_some(CallKind::Write)),
        )
    }

    /// A write comes from a new client, because a client has only one request open at a time.
    fn probe(world: &mut World<Self>, group: GroupId, probe: Probe) -> Attempt {
        if matches!(probe, Probe::Read | Probe::ReadAll) {
            return world.app.attempt(group, None);
        }
        world.app.clients.push((0, None));
        let (c, now_ms) = (world.app.clients.len() - 1, world.wall_ms());
        world.app.draw(c, group, Prng::new(world.now_us), now_ms, Some(CallKind::Write))
    }

    /// Some writes repeat the client's unanswered command, so that two copies race.
    fn racing_call(
        world: &mut World<Self>,
        c: usize,
        group: GroupId,
        kind: CallKind,
        mut rng: Prng,
    ) -> Attempt {
        let (now_ms, user) = (world.wall_ms(), &mut world.app);
        let unanswered = user.clients[c].1.filter(|number| user.calls[*number].group == group);
        match kind {
            CallKind::Write if unanswered.is_some() && rng.chance(1, 2) => {
                user.attempt(group, unanswered)
            }
            CallKind::Read if user.spec.requests.reads.is_none() => user.attempt(group, None),
            _ => {
                user.clients.push((0, None));
                user.draw(user.clients.len() - 1, group, rng, now_ms, Some(kind))
            }
        }
    }

    fn inject(world: &mut World<Self>, act: Act) -> Checked {
        match act {
            Act::Operate { member, draw } => world.operate_on(member, draw),
            _ => Ok(()),
        }
    }

    fn before_apply(&mut self, m: usize, group: GroupId, machine: &mut Managed) {
        self.inject_failure(m, group, machine);
    }

    fn on_effect(
        world: &mut World<Self>,
        m: usize,
        effect: Effect<Managed>,
    ) -> Result<Option<Effect<Managed>>, Violation> {
        match &effect {
            Effect::Extension(groups) => crate::broken!(
                "state-equality",
                format!("member {m} differs by its state hash: {groups:?}")
            ),
            Effect::Report(Event::Repair(event)) => {
                world.on_failure_event(m, event).map(|()| Some(effect))
            }
            _ => Ok(Some(effect)),
        }
    }

    fn failure(error: Error) -> Response {
        Err(error.into())
    }
    fn kind(attempt: &Attempt) -> CallKind {
        attempt.kind
    }
    fn ending(response: &Response) -> Ending {
        match response {
            Ok(_) => Ending::Done,
            Err(RequestError::Engine(_) | RequestError::OutboxFull { .. }) => Ending::Failed,
            // This member answers by itself, so the answer says nothing about the group.
            Err(RequestError::VersionNotActive { .. }) => Ending::Failed,
            Err(_) => Ending::Denied,
        }
    }

    fn is_unserved(response: &Response) -> bool {
        matches!(response, Err(RequestError::Engine(_)))
    }

    fn describe_call(attempt: &Attempt) -> CallRequest {
        let (text, is_write) = (attempt.description.clone(), attempt.kind == CallKind::Write);
        CallRequest { debug: text.clone(), text, is_write, is_serializable: false }
    }

    fn describe_answer(response: &Response) -> CallResult {
        match response {
            Ok((value, index)) => CallResult {
                text: value.as_ref().map_or("()".to_owned(), |it| brief(it)),
                ok: true,
                index: *index,
                revision: index.0 as i64,
                debug: value.as_ref().map_or("()".to_owned(), |it| format!("{it:?}")),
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
        let operation = match (attempt.call.map(|it| &world.app.calls[it].request), attempt.session)
        {
            (Some(Request::Command(command)), None) => Operation::Apply(command.encoded.clone()?),
            (Some(Request::Command(command)), Some((id, sequence))) => {
                Operation::ApplyOnce { id, sequence, digest: 0, command: command.encoded.clone()? }
            }
            (None, Some((id, CLOSES))) => Operation::CloseSession { id },
            (None, Some((id, _))) => {
                let ttl_ms = pick(&mut world.plan.stream("session-ttl"), &SESSION_TTLS_MS);
                Operation::OpenSession { id, ttl_ms }
            }
            _ => return world.act(m, Action::Read { group, token }),
        };
        world.act(m, Action::Propose { group, token, command: operation.into() })
    }

    fn on_answer(
        world: &mut World<Self>,
        m: usize,
        id: CallId,
        result: RequestResult<Managed>,
    ) -> Checked {
        world.check_answer(m, id, result)
    }

    fn on_reply(
        world: &mut World<Self>,
        c: usize,
        _: CallId,
        open: &Open<Attempt>,
        response: Response,
    ) -> Checked {
        let (number, value, index) = match (open.call.call, open.call.session, response) {
            (Some(number), _, Ok((Some(value), index))) => (number, value, index),
            (None, Some((id, 0)), Ok(_)) => {
                world.app.sessions.insert((c, open.group), id);
                return Ok(());
            }
            (Some(number), _, Err(error)) if !matches!(error, RequestError::Engine(_)) => {
                world.app.give_up_command(number, &error);
                return Ok(());
            }
            _ => return Ok(()),
        };
        let (time, is_command) = (world.app.next_time(), open.call.kind == CallKind::Write);
        let call = &mut world.app.calls[number];
        if is_command && call.end.is_none() {
            world.app.replies.entry((call.client, call.group)).or_default().push(value.clone());
        }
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

    fn describe_command(command: &Command) -> String {
        command::describe(command)
    }

    fn extension(&self) -> Settings {
        self.spec.settings(None)
    }

    fn configure(&self, m: usize, config: &mut BootConfig<Managed>) {
        config.extension = self.settings(m);
    }

    fn on_start(world: &mut World<Self>, m: usize) {
        world.on_member_start(m);
    }

    fn on_event(world: &mut World<Self>, (): ()) -> Checked {
        world.operator_step()
    }

    fn expects_stop(world: &mut World<Self>, m: usize, error: &StorageError) -> bool {
        world.is_too_old(m, error)
    }

    fn add_group(&mut self, group: GroupId) -> Checked {
        let place = Place {
            spec: self.spec,
            group,
            member: NodeId(1),
            store: self.reference_store.clone(),
        };
        self.references.insert(group, Reference::new(self.spec, place)?);
        Ok(())
    }

    fn on_commit(world: &mut World<Self>, group: GroupId, entry: &Entry) -> Checked {
        world.check_commit(group, entry)
    }

    fn on_applied(
        world: &mut World<Self>,
        m: usize,
        batch: &AppliedBatch<Managed>,
        _: bool,
    ) -> Checked {
        world.app.clocks.had_one_voter |=
            batch.root.as_ref().is_some_and(|root| root.voters().count() == 1);
        let member = world.slots[m].node;
        world.app.references.entry(batch.group).and_modify(|it| _ = it.members.insert(member));
        match world.slots[m].damaged {
            Some(_) => Ok(()),
            None => Self::compare_replica(world, m, batch.group),
        }
    }

    fn compare_replica(world: &mut World<Self>, m: usize, group: GroupId) -> Checked {
        let Ok((applied, view)) = world.readable_view(m, group) else { return Ok(()) };
        crate::ensure!(
            view.index() == applied,
            "view-index",
            "member {m} group {group} has applied index {applied}, but its view says {}",
            view.index()
        );
        world.app.references[&group].check_state(&format!("member {m}"), applied, &view)
    }

    fn at(world: &mut World<Self>, stage: Stage) -> Checked {
        if matches!(stage, Stage::Healed) {
            world.app.failing.clear();
        }

        match stage {
            Stage::BeforeStart => {
                (1..=world.plan.groups).try_for_each(|it| world.app.add_group(GroupId(it)))
            }
            Stage::Started => {
                world.app.early_disk =
                    world.app.spec.has_own_store().then(|| world.slots[0].disk.fork());
                world.begin_operating()
            }
            Stage::NewCluster => {
                world.app.clocks.had_one_voter = true;
                Ok(())
            }
            Stage::Healed if world.app.spec.previous.is_some() => world.finish_upgrade(),
            Stage::Settled if world.app.spec.needs_services() => {
                world.check_reset()?;
                world.check_deadlines()?;
                world.check_messages_end()
            }
            Stage::Settled => world.check_messages_end(),
            Stage::Compared => world.check_foreign_stores().and_then(|()| world.check_backup()),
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
