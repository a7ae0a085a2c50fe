//! A timed run of whole servers, as `quorate_dst::timed` describes it.
//!
//! `faults` injects the faults. `requests`, `watches`, `leases`, `locks`, `tokens` and `redirects` are the
//! clients. `readiness` and `diagnosis` check what an operator is told meanwhile.

mod diagnosis;
mod faults;
mod leases;
mod locks;
pub(super) mod readiness;
mod redirects;
mod requests;
mod tokens;
mod watches;

use super::retry::Client;
use super::rpc::Channel;
use super::select::{First, race};
use super::world::{Keyspace, Role, World};
use super::{flags, keyspaces, operator, tasks};
use crate::isolation::lock;
use crate::plan::{MS, Plan, SECOND, pick};
use quorate::kv::types::GroupId;
use quorate_dst::checkers::Checkers;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::{Demand, LastingFaults, Request, RequestEnd, TimeChecker, Timing};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, MutexGuard};
use tonic::{Code, Status};

/// The interval at which the members are observed.
const POLL_US: u64 = 10 * MS;

/// These flags make requests wait or fail by design. A held cluster version resends no writes.
const LIMITING_FLAGS: [&str; 3] =
    ["max-concurrent-streams", "keyspace-lost-after", "hold-cluster-version"];

struct TimedRun {
    world: Arc<World>,
    client: Client,
    /// The keyspace that the clients use.
    keyspace: Keyspace,
    has_auth: bool,
    watches: watches::Watches,
    readiness: readiness::Record,
}

struct TimeGuard<'a>(MutexGuard<'a, Checkers>);

impl Deref for TimeGuard<'_> {
    type Target = TimeChecker;

    fn deref(&self) -> &TimeChecker {
        self.0.time.as_ref().expect("the run is timed")
    }
}

impl DerefMut for TimeGuard<'_> {
    fn deref_mut(&mut self) -> &mut TimeChecker {
        self.0.time.as_mut().expect("the run is timed")
    }
}

pub fn self_check() {
    diagnosis::self_check();
    readiness::self_check();
    redirects::self_check();
}

/// In this tier, each timer takes at least a millisecond.
fn timing(plan: &Plan) -> Timing {
    Timing {
        link_us: plan.delay.min_us + 2 * plan.delay.mean_us + 2 * MS,
        // A new connection takes two more round trips.
        client_us: 15 * MS,
        step_us: POLL_US / 5,
        apply_us: 4 * MS,
        sync_us: 4 * plan.write_us + plan.sync_us + 2 * MS,
        // The directory for a spare segment, then the old one's seal, the new header and the directory again.
        syncs_in_a_row: 4,
        relays_calls: true,
        // The members together get three requests in the time that a client thinks.
        segment_us: plan.segment_bytes / plan.value_bytes_max as u64 * plan.think_us / 3,
        redial_us: plan.election_us(),
        healthy_us: 5 * SECOND,
        ..Timing::of(plan)
    }
}

pub async fn run(world: &Arc<World>) -> Checked {
    let faults = LastingFaults::of(&world.plan);
    *lock(&world.recorder.lasting_faults) = faults.clone();
    lock(&world.checkers).time = Some(TimeChecker::new(timing(&world.plan), faults.clone()));

    for host in world.hosts() {
        let mut flags = flags::drawn(&world.plan, host);
        flags.retain(|name, _| !LIMITING_FLAGS.contains(name));
        flags.insert("auth-token-ttl", tokens::TTL_SECONDS.to_string());
        world.with(host, |machine| machine.flags = flags);
        world.start(host, Role::Operated);
    }

    let run = Arc::new(world.finish("the cluster's start", TimedRun::prepare(world, faults)).await);
    for host in world.hosts() {
        tasks::spawn(requests::send(run.clone(), host));
        tasks::spawn(watches::watch(run.clone(), host));
        tasks::spawn(leases::hold(run.clone(), host));
        tasks::spawn(readiness::probe(run.clone(), host));
        if run.has_auth {
            tasks::spawn(tokens::keep_using(run.clone(), host));
        }
    }
    tasks::spawn(leases::abandon(run.clone()));
    tasks::spawn(locks::pass_on(run.clone()));
    tasks::spawn(redirects::spread(run.clone()));
    faults::spawn(&run);

    while world.recorder.now_us() < world.plan.chaos_us && !world.recorder.is_broken() {
        world.sleep_us(POLL_US).await;
        run.observe();
        run.checker().check_overdue(world.recorder.now_us())?;
        watches::check_overdue(&run)?;
    }
    if world.recorder.is_broken() {
        return Ok(());
    }

    let observer = async {
        loop {
            world.sleep_us(POLL_US).await;
            run.observe();
        }
    };
    let First::A(diagnosed) = race(diagnosis::check(&run), observer).await;
    world.quiet.store(true, Relaxed);
    run.checker().counts().into_iter().for_each(|(what, count)| world.recorder.count(what, count));

    diagnosed?;
    readiness::check(&run)
}

impl TimedRun {
    /// Waits until the cluster serves, and gives some runs a named keyspace or auth.
    async fn prepare(world: &Arc<World>, faults: LastingFaults) -> TimedRun {
        let client = Client::with_timeout(world.clone(), "timed", world.plan.timeout_us);
        let rng = &mut world.plan.stream("timed-keyspace");

        // The bounds assume a replica on every member, which makes no difference only without faults.
        let can_be_placed = faults.0.is_empty() && world.plan.members > 1;
        let keyspace = match pick(rng, &[None, None, Some(0), Some(1)]) {
            None => Keyspace::default(),
            Some(replicas) => {
                let replicas = if can_be_placed { replicas } else { 0 };
                keyspaces::create(&client, "timed".to_owned(), replicas, None).await.0
            }
        };

        let has_auth = keyspace.group == GroupId::ROOT && rng.chance(1, 3);
        if has_auth {
            world.needs_login.store(true, Relaxed);
            client.retry_anywhere("enable auth", operator::enable_auth).await;
        }

        let run = TimedRun {
            world: world.clone(),
            client,
            keyspace,
            has_auth,
            watches: watches::Watches::new(world.plan.members),
            readiness: readiness::Record::default(),
        };
        for host in world.hosts() {
            run.client.retry("read", &[host], |_| requests::read(run.channel(host))).await;
        }
        run
    }

    fn now_us(&self) -> u64 {
        self.world.recorder.now_us()
    }

    fn channel(&self, host: usize) -> Channel {
        self.client.channel(host).in_keyspace(&self.keyspace)
    }

    fn checker(&self) -> TimeGuard<'_> {
        TimeGuard(lock(&self.world.checkers))
    }

    /// Tells the checker what no step shows: the members' priorities, and whether they have caught up.
    fn observe(&self) {
        let (world, mut checker) = (&self.world, self.checker());
        faults::observe_members(world, &mut checker);

        for (host, node) in world.hosts().filter_map(|host| Some((host, world.node(host)?))) {
            for group in [GroupId::ROOT, self.keyspace.group] {
                checker.on_readiness(self.now_us(), group, host, node.is_group_current(group));
            }
        }
    }

    /// Returns the demands of a request that needs no quorum. A member with a bad disk may forward it.
    fn local_demands(&self, host: usize) -> &'static [Demand] {
        let checker = self.checker();
        let mut begun = checker.faults.begun_by(self.now_us());

        match begun.any(|fault| fault.device().is_some() && fault.affects(host)) {
            true => &[Demand::Local, Demand::Read],
            false => &[Demand::Local],
        }
    }

    /// Describes a request to the clients' keyspace that ends now.
    fn request(&self, what: &str, host: usize, demands: &[Demand], began_us: u64) -> Request {
        // A member without a replica forwards the request. A client may have to log in first.
        let mut demands = demands.to_vec();
        demands.extend(self.keyspace.is_placed.then_some(Demand::Read));
        demands.extend([Demand::Write, Demand::Read].into_iter().filter(|_| self.has_auth));

        Request {
            what: what.to_owned(),
            group: self.keyspace.group,
            member: host,
            demands,
            began_us,
            ended_us: self.now_us(),
            end: RequestEnd::Served,
            stages: Vec::new(),
        }
    }

    fn check(&self, request: &Request) {
        if self.world.is_quiet() {
            return;
        }

        self.observe();
        let checked = self.checker().check_request(request);
        self.world.recorder.check(checked);
    }

    /// Makes a call to the clients' keyspace, and checks it. Returns the response if there is one.
    async fn call<T>(
        &self,
        about: (&str, usize, &[Demand]),
        call: impl Future<Output = Result<T, Status>>,
    ) -> Option<T> {
        self.call_in(self.keyspace.group, about, call).await
    }

    async fn call_in<T>(
        &self,
        group: GroupId,
        (what, host, demands): (&str, usize, &[Demand]),
        call: impl Future<Output = Result<T, Status>>,
    ) -> Option<T> {
        let began_us = self.now_us();
        let outcome = race(call, self.world.sleep_us(self.world.plan.timeout_us)).await;

        let (end, response) = match outcome {
            First::A(Ok(response)) => (RequestEnd::Served, Some(response)),
            First::A(Err(status)) => (self.end_of(host, &status), None),
            First::B(()) => (RequestEnd::Unanswered, None),
        };
        let request = Request { group, end, ..self.request(what, host, demands, began_us) };
        self.world
            .recorder
            .note(|| format!("{host} ends {what} that began at {began_us} us: {:?}", request.end));
        self.readiness.on_request(&request);
        self.check(&request);
        response
    }

    fn is_about_token(&self, status: &Status) -> bool {
        self.has_auth && matches!(status.code(), Code::Unauthenticated | Code::InvalidArgument)
    }

    /// The clients share a token, which a member may have forgotten. `tokens` checks when that is allowed.
    fn end_of(&self, host: usize, status: &Status) -> RequestEnd {
        if self.is_about_token(status) {
            self.channel(host).forget_token();
            return RequestEnd::Served;
        }
        RequestEnd::Failed(format!("{:?}", status.message()))
    }
}
