//! The etcd server as an application of the simulated world. The other files add methods to that world.

mod auth;
mod compression;
mod diverged_replicas;
mod entry_setbacks;
mod expansion;
mod frontend;
mod large_objects;
pub mod leases;
mod quota;
mod range_damage;
mod reads;
mod renewals;
mod repair_setbacks;
mod restored_cluster;
mod restored_start;
mod salvage;
mod sampled_checks;
mod self_test;
mod separate_cluster;
mod timed;
mod watches;

pub mod methods {
    pub(crate) use crate::world::auth::AuthExt as _;
    pub(crate) use crate::world::compression::CompressionExt as _;
    pub(crate) use crate::world::entry_setbacks::EntrySetbacksExt as _;
    pub(crate) use crate::world::expansion::ExpansionExt as _;
    pub(crate) use crate::world::frontend::ReplicaReadsExt as _;
    pub(crate) use crate::world::large_objects::LargeObjectsExt as _;
    pub(crate) use crate::world::leases::carried_times::CarriedTimesExt as _;
    pub(crate) use crate::world::quota::QuotaExt as _;
    pub(crate) use crate::world::range_damage::RangeDamageExt as _;
    pub(crate) use crate::world::reads::ReadsExt as _;
    pub(crate) use crate::world::renewals::RenewalsExt as _;
    pub(crate) use crate::world::repair_setbacks::RepairSetbacksExt as _;
    pub(crate) use crate::world::restored_cluster::RestoredClusterExt as _;
    pub(crate) use crate::world::restored_start::RestoredStartExt as _;
    pub(crate) use crate::world::salvage::SalvageExt as _;
    pub(crate) use crate::world::sampled_checks::SampledChecksExt as _;
    pub(crate) use crate::world::watches::WatchesExt as _;
}

use crate::checkers::auto_compaction;
use crate::checkers::auto_compaction::RevisionTimes;
use crate::checkers::call::{Answer, Call, CallId, is_refusal};
use crate::checkers::history::History;
use crate::checkers::history::proposals_of;
use crate::checkers::views::Publication;
use crate::checkers::watch::WatchCounts;
use crate::describe;
use crate::plan::auth::Credential;
use crate::plan::{Plan, everything};
use crate::workload::large_objects::{Step, steps};
use crate::workload::{Client, ProgramChecker};
use crate::world::frontend::Frontend;
use crate::world::leases::LeaseCheckers;
use crate::world::methods::*;
use crate::world::sampled_checks::HashKvs;
use crate::world::watches::{Watchers, Watching};
use bytes::Bytes;
use quorate::kv::lease_messages::LeaseMessage;
use quorate::kv::mvcc::Keyspace;
use quorate::kv::types::command::{
    AlarmKind, CompactRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use quorate::kv::types::reply::Reply;
use quorate::kv::types::{ApiError, ClusterCommand, Command, Entry, GroupId, KeyRange};
use quorate::kv::{Answer as CoreAnswer, AppliedBatch, BootConfig, Effect, KvEffect};
use quorate_dst::checkers::steps::check_core_knows;
use quorate_dst::ensure;
use quorate_dst::faults::{Act, Fault};
use quorate_dst::job::{Job, Outcome};
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::kit::tape::Decision;
use quorate_dst::kit::trace::{CallRequest, CallResult, Describer};
use quorate_dst::plan::pick;
use quorate_dst::timed::Demand;
use quorate_dst::world::client::Open;
use quorate_dst::world::{Application, CallKind, Checkers, Ending, Probe, Slot, Stage};
use quorate_engine::core::action::RequestResult;
use quorate_engine::core::events::Event;
use quorate_engine::io::MemDisk;
use quorate_raft::Note;
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

pub type World = quorate_dst::world::World<Etcd>;
pub type Live = quorate_dst::world::live_member::Live<Keyspace>;

/// The black-box linearizability checker, which uses only the clients' history, runs on one seed in
/// this many. It also runs whenever the event log is recorded.
const BLACK_BOX_ONE_IN: u64 = 4;

/// etcd's workload, model and checkers.
pub struct Etcd {
    pub plan: Rc<Plan>,
    /// The state of each member's latest process.
    frontends: BTreeMap<usize, Frontend>,
    credentials: BTreeMap<CallId, Credential>,
    watching: Watchers,
    pub history: History,
    pub leases: LeaseCheckers,
    promises: ProgramChecker,
    revision_times: RevisionTimes,
    hash_kvs: HashKvs,
    renewals: timed::Renewals,
    /// The steps that are left for the run's large object.
    object_steps: VecDeque<Step>,
    /// Whether to corrupt the revision in the next write's response, to test that the checkers notice.
    pub corrupts_next_reply: bool,
}

pub enum EtcdEvent {
    /// A long read runs its next time slice.
    ReadOn {
        m: usize,
        call: CallId,
    },
    Watching(Watching),
    ObjectStep,
}

pub fn new(plan: Plan, job: &Job) -> World {
    let (clients, keepers) = (plan.clients as u64, plan.keepers);
    let plain = (0..clients).map(|c| Client::new(&plan, c));
    let clients =
        plain.chain((clients..clients + keepers).map(|c| Client::keeper(&plan, c))).collect();
    let mut history = History::new(plan.groups, plan.drift_ppm());
    history.lease_grace(plan.election_us());
    history.quota = plan.quota_bytes > 0;
    if job.verbose || plan.seed.is_multiple_of(BLACK_BOX_ONE_IN) {
        history.keep_record();
    }
    let etcd = Etcd {
        plan: Rc::new(plan.clone()),
        frontends: BTreeMap::new(),
        credentials: BTreeMap::new(),
        watching: Watchers::new(&plan),
        history,
        leases: LeaseCheckers::default(),
        promises: ProgramChecker::new(plan.drift_ppm()),
        revision_times: RevisionTimes::default(),
        hash_kvs: HashKvs::default(),
        renewals: timed::Renewals::default(),
        object_steps: steps(&plan).into(),
        corrupts_next_reply: false,
    };
    World::new(etcd, clients, plan.cluster, job)
}

impl Etcd {
    fn frontend(&mut self, m: usize) -> &mut Frontend {
        self.frontends.get_mut(&m).expect("the member has started")
    }
}

/// Returns whether the call is a put that can fail only because of an alarm or unavailability.
fn is_plain_write(call: &Call) -> bool {
    match call {
        Call::Write(Command::Put(put)) => {
            put.lease.is_none() && !put.ignore_lease && !put.ignore_value
        }
        _ => false,
    }
}

impl Application for Etcd {
    type Machine = Keyspace;
    type Client = Client;
    type Call = Call;
    type Answer = Answer;
    type Event = EtcdEvent;

    const DESCRIBER: Describer = describe::DESCRIBER;
    const HAS_SMALL_WRITES: bool = true;
    const IS_MASKING_CHECKED: bool = true;

    fn pause_us(world: &mut World, c: usize, now_us: u64) -> u64 {
        world.clients[c].pause_us(&world.app.plan, now_us)
    }

    fn next_call(
        world: &mut World,
        c: usize,
        groups: &[GroupId],
        replayed: Option<GroupId>,
    ) -> (GroupId, Call) {
        let (group, call) = world.clients[c].next_call(&world.app.plan, groups, replayed);
        world.clients[c].before_send(group, &call, &mut world.app.promises);
        (group, call)
    }

    fn probe(world: &mut World, _: GroupId, probe: Probe) -> Call {
        let key = Bytes::from(if matches!(probe, Probe::Write("service") | Probe::Read) {
            "service"
        } else {
            "room"
        });
        let range = KeyRange::single(key.clone());
        match probe {
            Probe::Write(label) => {
                // A value identifies its put, also among the calls of one moment.
                let open: usize = world.clients.iter().map(|client| client.open.len()).sum();
                let value = format!("{label}-{}-{open}", world.now_us).into();
                Call::Write(Command::Put(PutRequest { key, value, ..PutRequest::default() }))
            }
            Probe::Free => {
                Call::Write(Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false }))
            }
            Probe::Read => Call::Range(RangeRequest { range, ..RangeRequest::default() }),
            Probe::ReadAll => Call::Range(everything()),
        }
    }

    fn racing_call(world: &mut World, c: usize, group: GroupId, kind: CallKind, rng: Prng) -> Call {
        world.clients[c].racing_call(&world.app.plan, group, kind, rng)
    }

    fn failure(error: quorate_engine::Error) -> Answer {
        Answer::Failed { error: error.into(), never: false }
    }
    fn describe_call(call: &Call) -> CallRequest {
        describe::request(call)
    }
    fn describe_answer(answer: &Answer) -> CallResult {
        describe::result(answer)
    }

    fn kind(call: &Call) -> CallKind {
        match call {
            Call::Write(_) => CallKind::Write,
            _ if call.is_serializable() => CallKind::Local,
            _ => CallKind::Read,
        }
    }

    fn ending(answer: &Answer) -> Ending {
        match answer {
            Answer::Failed { error, never: false } if is_refusal(error) => Ending::Denied,
            Answer::Failed { .. } => Ending::Failed,
            _ => Ending::Done,
        }
    }

    fn demands(world: &World, call: &Call, answer: Option<&Answer>) -> Vec<Demand> {
        timed::demands(world, call, answer)
    }
    fn is_unserved(answer: &Answer) -> bool {
        timed::is_unserved(answer)
    }

    fn begin_call(
        world: &mut World,
        c: usize,
        id: CallId,
        group: GroupId,
        call: &Call,
    ) -> CallKind {
        let by = world.clients[c].credential(&world.app.plan, group, call);
        assert_eq!(world.app.history.begin(world.now_us, group, call.clone()), id);
        if world.is_checking_time() {
            timed::on_call(world, id, group, call);
        }
        // A call that may be rejected for lack of permission says nothing about availability.
        let is_let_in = !world.app.plan.auth.on || auth::always_reaches_core(&by, call);
        if by != Credential::Nobody {
            world.note(|| format!("call {id} is made by {by:?}"));
            world.app.credentials.insert(id, by);
        }
        match Self::kind(call) {
            _ if !is_let_in => CallKind::Local,
            CallKind::Write if !is_plain_write(call) => CallKind::Read,
            kind => kind,
        }
    }

    fn on_request(
        world: &mut World,
        m: usize,
        id: CallId,
        group: GroupId,
        call: &Arc<Call>,
    ) -> Checked {
        let by = world.app.credentials.remove(&id).unwrap_or(Credential::Nobody);
        world.admit(m, id, group, call, by, false)
    }

    /// A write's events must be published before it is answered, and the core must know of its alarm.
    fn on_answer(
        world: &mut World,
        m: usize,
        id: CallId,
        result: RequestResult<Keyspace>,
    ) -> Checked {
        if let (Ok(CoreAnswer::Applied { response, index, .. }), Some(group)) =
            (&result, world.group_of_call(id))
        {
            let published = world.app.frontend(m).watch_hub(group).map(|it| it.revision());
            ensure!(
                published.is_none_or(|it| it >= response.revision),
                "told-too-early",
                "member {m} sent {response:?}, but has published events only up to {published:?}"
            );
            if let Reply::Alarm(_) = response.reply {
                check_core_knows(m, &world.live(m).member.core, group, *index)?;
            }
        }
        world.answered(m, id, result)
    }

    fn on_reply(
        world: &mut World,
        c: usize,
        id: CallId,
        open: &Open<Call>,
        answer: Answer,
    ) -> Checked {
        // A write that a quota or an alarm refuses counts as served. `wrong-alarm` checks the reason.
        if matches!(answer, Answer::Failed { error: ApiError::NoSpace | ApiError::Corrupt, .. }) {
            world.service.wrote.insert(open.group);
        }
        if world.is_checking_time() {
            timed::on_reply(world, id, open, &answer)?;
        }
        let (client, etcd) = (&mut world.clients[c], &mut world.app);
        client.record_answer(open.group, &answer);
        client.update_auth_state(&etcd.plan, open.group, &open.call, &answer);
        client.advance_program(
            open.began_us,
            world.now_us,
            &open.call,
            &answer,
            &mut etcd.promises,
        )?;
        if matches!(answer, Answer::Failed { never: false, .. }) {
            client.try_again(open.group, &open.call);
        }
        etcd.history.full_disk_until_us = world.checkers.full_disk_until_us();
        etcd.history.end(world.now_us, id, answer)
    }

    fn on_abandon(world: &mut World, c: usize, id: CallId, open: &Open<Call>) {
        world.app.history.abandon(id);
        world.app.renewals.expect(open.group, &open.call, world.now_us + world.plan.timeout_us);
        world.clients[c].try_again(open.group, &open.call);
        if let Some(frontend) = world.app.frontends.get_mut(&open.member) {
            frontend.reads.remove(&id);
            frontend.renewals.remove(&id);
            frontend.readings.remove(&id);
        }
    }

    fn configure(&self, _: usize, config: &mut BootConfig) {
        // A third of the seeds checkpoint the leases' remaining TTLs frequently.
        let (plan, node) = (&self.plan, config.core.node);
        let draw = Prng::stream(plan.seed, "lease-checkpoints").next_u64();
        let usual = draw.is_multiple_of(3).then_some(10);
        let ticks = plan.member_value(node, "lease-checkpoints", usual, &[None, Some(4), Some(10)]);
        config.extension.lease_checkpoint_ms = ticks.map(|ticks| ticks * config.core.tick_ms);

        config.extension.auto_compaction = auto_compaction::retention_of(plan, &config.core);
    }

    fn on_start(world: &mut World, m: usize) {
        let frontend = Frontend::new(&world.app.plan.clone(), world.live(m));
        world.app.frontends.insert(m, frontend);
    }

    fn on_stop(world: &mut World, m: usize) {
        world.app.frontends.remove(&m);
        world.break_streams(m, None);
    }
    fn needs_upkeep(&self) -> bool {
        self.observers() > 0
    }
    fn upkeep(world: &mut World, m: usize) -> Checked {
        world.watch_upkeep(m)
    }

    fn on_event(world: &mut World, event: EtcdEvent) -> Checked {
        match event {
            EtcdEvent::ReadOn { m, call } => world.read_on(m, call),
            EtcdEvent::Watching(step) => world.watching(step),
            EtcdEvent::ObjectStep => {
                world.take_object_step();
                Ok(())
            }
        }
    }

    fn on_effect(world: &mut World, m: usize, effect: Effect) -> Result<Option<Effect>, Violation> {
        match effect {
            Effect::Extension(KvEffect::Tokens { group, applied, changes }) => {
                let now_ms = world.slots[m].now_ms(world.now_us);
                world.app.frontend(m).follow_tokens(group, applied, changes, now_ms);
            }
            Effect::Extension(KvEffect::Events { group, events, unreported }) => {
                if unreported.is_some() {
                    world.report.coverage.reached("events-unreported");
                }
                world.app.frontend(m).publish_to_watchers(group, events, unreported.as_ref());
            }
            Effect::Extension(KvEffect::AutoCompaction(group, progress)) => {
                world.compacts(m, group, &progress)?
            }
            Effect::Report(Event::Raft(group, Note::TransferStarted { to })) => {
                world.app.leases.lease_restarts.on_transfer(group, to);
                return Ok(Some(effect));
            }
            Effect::View { group, applied, ref view } => {
                world.check_publication(&Publication { m, group, index: applied, view })?;
                return Ok(Some(effect));
            }
            Effect::Wake(group) => world.pump_group(m, group)?,
            Effect::Root(ref root) => {
                for (group, _) in root.catalogue.left_by(world.slots[m].node) {
                    world.app.frontend(m).forget(group);
                    world.break_streams(m, Some(group));
                }
                return Ok(Some(effect));
            }
            _ => return Ok(Some(effect)),
        }
        Ok(None)
    }

    fn is_publication(effect: &KvEffect) -> bool {
        matches!(effect, KvEffect::Events { .. })
    }

    fn group_of_message(bytes: &Bytes) -> Option<GroupId> {
        match LeaseMessage::decode(bytes).ok()? {
            LeaseMessage::Request { group, .. }
            | LeaseMessage::Renew { group, .. }
            | LeaseMessage::Reply { group, .. }
            | LeaseMessage::Times { group, .. } => Some(group),
        }
    }

    fn before_apply(&mut self, m: usize, group: GroupId, keyspace: &mut Keyspace) {
        let hub = self.frontend(m).watch_hub(group).map(|it| &*it);
        keyspace.want_prev_kv(hub.is_some_and(|it| it.wants_prev_kv()));
        keyspace.set_watched(hub.is_some_and(|it| it.has_watchers()));
    }

    fn inject(world: &mut World, act: Act) -> Checked {
        let (named, rng) = (world.groups().split_off(1), &mut world.chaos.roster.rng);
        match act {
            Act::Restored { survivor, draw } => return world.restore_side_cluster(survivor, draw),
            Act::Operate { member, draw } => {
                world.report.faults.fired(Fault::OperatorStep);
                world.report.faults.mattered(Fault::OperatorStep);
                let group = pick(&mut Prng::new(draw), &world.groups());
                let revision = world.app.history.model(group).revision();
                let compact = CompactRequest { revision, physical: draw.is_multiple_of(2) };
                world.start_extra_call(0, member, group, Call::Write(Command::Compact(compact)));
            }
            Act::Members { fault, .. } if !named.is_empty() => {
                let (group, limits) =
                    (pick(rng, &named), auto_compaction::draw_limits(&world.app.plan, rng));
                let limits =
                    limits.into_iter().map(|(limit, value)| (limit.into(), value)).collect();
                world.propose_root_after(1, fault, ClusterCommand::SetLimits { group, limits });
            }
            _ => {}
        }
        Ok(())
    }

    fn on_damage(world: &mut World, m: usize, intact: &MemDisk) -> Checked {
        world.check_salvage(m, intact)
    }
    fn add_group(&mut self, group: GroupId) -> Checked {
        self.history.add_group(group, self.plan.drift_ppm());
        Ok(())
    }

    fn on_commit(world: &mut World, group: GroupId, entry: &Entry) -> Checked {
        let Etcd { history, revision_times, .. } = &mut world.app;
        history.commit(world.now_us, group, entry, proposals_of(entry))?;
        revision_times.committed(world.now_us, group, history.model(group).revision());
        Ok(())
    }

    fn on_applied(world: &mut World, m: usize, batch: &AppliedBatch, took_steps: bool) -> Checked {
        let (group, live) = (batch.group, world.live(m));
        let index = live.applied(group);
        if live.applier().machine(group).is_some_and(|it| it.buffered_keys() > 0) {
            world.report.coverage.reached("keys-buffered");
        }
        world.sample_hash_kv(m, group, index)?;
        world.check_quota(m)?;
        world.check_data_version(m, group)?;
        world.check_expansion(m, batch, took_steps)
    }

    fn check_leader(
        &mut self,
        checkers: &Checkers,
        now_us: u64,
        slot: &Slot<Etcd>,
        group: GroupId,
        status: &quorate_raft::Status,
    ) -> Checked {
        let live = slot.live.as_ref().expect("a leader is up");
        self.leases.lease_restarts.on_leader(group, status.term, live.member.core.now_ms());
        self.check_suspended_leases(slot, live, group)?;
        self.check_lease_timers(checkers, now_us, slot, live, group, status)
    }

    fn compare_replica(world: &mut World, m: usize, group: GroupId) -> Checked {
        world.compare_content(m, group)
    }

    fn at(world: &mut World, stage: Stage) -> Checked {
        let root = GroupId::ROOT;
        match stage {
            Stage::BeforeStart => world.inherit()?,
            Stage::TimeChecked => timed::check_abandoned_leases(world)?,
            Stage::Started => {
                world.start_watching();
                world.schedule_object_step(2 * world.plan.election_us());
            }
            Stage::NewCluster => world.app.leases = LeaseCheckers::default(),
            Stage::DisksFull => world.delete_everything(root)?,
            Stage::SpaceFreed => {
                world.check_alarms_clear(root)?;
                world.check_accepts_put(root)?;
            }
            Stage::Healed => {}
            Stage::Settled => world.free_space()?,
            Stage::Compared => world.watchers_catch_up()?,
            Stage::AfterPowerLoss => {
                world.watchers_catch_up()?;
                world.check_converted()?;
                world.sample_carried_times()?;
                world.check_lease_expiry()?;
                world.check_history_compacted()?;
            }
            Stage::End => {
                world.damage_every_replica()?;
                world.check_black_box()?;
            }
        }
        Ok(())
    }

    fn accepts_probes(&self) -> bool {
        let root = self.history.model(GroupId::ROOT);
        !root.users().is_enabled() && !root.has_alarm(AlarmKind::Corrupt)
    }
    fn timers_left(&self, group: GroupId) -> (usize, i64) {
        self.history.model(group).leases_left()
    }
    fn records_kept(&self, group: GroupId) -> u64 {
        self.history.model(group).kept()
    }
    fn plan_fields(&self) -> Vec<Decision> {
        self.plan.decisions()
    }
    fn observers(&self) -> usize {
        self.watching.watchers.len()
    }

    fn describe_commit(&self, group: GroupId, entry: &Entry) -> (String, i64) {
        let revision = self.history.model(group).revision();
        (format!("{} (rev {revision})", Self::DESCRIBER.entry(entry)), revision)
    }

    fn finish(&self, outcome: &mut Outcome) {
        let WatchCounts { events, bookmarks, compacted } = self.watching.heard;
        outcome.counts.extend([
            ("watch events", events),
            ("bookmarks", bookmarks),
            ("compacted watches", compacted),
        ]);
        outcome.violation.iter_mut().for_each(|it| self.history.add_counterexample(it));
    }
}
