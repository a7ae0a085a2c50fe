//! A scenario about one outage that ends, with a cluster of its own and no nemesis.
//!
//! Either one member fails while the others serve, or the quorum is lost. Masking that must do no harm:
//! no client may fare worse than with a server that merely waits. And where a peer serves, so must the
//! faulty member, whatever its client's library does.
//!
//! `faults` draws and injects the outage. `clients` has the libraries, which make `calls` and keep
//! `streams` open throughout. `promises` judges what they got, and `health` what an operator is told.

mod calls;
mod clients;
mod faults;
mod health;
mod promises;
mod streams;

use super::retry::Client;
use super::rpc::Channel;
use super::world::{Keyspace, Role, World};
use super::{keyspaces, operator, tasks};
use crate::isolation::lock;
use crate::plan::{MS, Plan, SECOND, pick};
use calls::BUSY_KEY;
use clients::{Library, User};
use faults::Outage;
use promises::{Observation, Timeline};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::kv::types::{ApiError, GroupId};
use quorate_dst::kit::raft::Checked;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use streams::QUIET_KEY;
use tokio::sync::SetOnce;
use tonic::Status;

/// A member counts as healthy only after it has been connected for five seconds.
const CALM_US: u64 = 6 * SECOND;
/// The election timeouts for which the clients go on after the cluster has recovered.
const AFTERMATH_ELECTIONS: u64 = 4;

struct Scenario {
    world: Arc<World>,
    /// Prepares the keyspace, writes what the streams follow, and compacts.
    operator: Client,
    keyspace: Keyspace,
    has_auth: bool,
    outage: Outage,
    /// The acknowledged writes of the keys that the streams follow.
    writes: Mutex<Vec<streams::Write>>,
    observations: Mutex<Vec<Observation>>,
    /// Ends the calls that are still open.
    is_over: SetOnce<()>,
}

pub fn self_check() {
    health::self_check();
    promises::self_check();
    streams::self_check();
}

/// Returns a plan with the default timeouts, and the generous limits of a timed run.
pub fn plan(seed_plan: &Plan) -> Plan {
    let mut plan = operator::plan(seed_plan);
    plan.members = pick(&mut plan.stream("outage-size"), &[3, 3, 5]);
    plan.make_timed();

    plan.faults.clear();
    plan.tick_us = 100 * MS;
    plan
}

pub async fn run(world: &Arc<World>) -> Checked {
    let scenario = async { Scenario::prepare(world).await.play().await };
    world.run_scenario("the clients of an outage", Box::pin(scenario)).await
}

impl Scenario {
    /// Starts the cluster, and gives some runs a named keyspace or auth.
    async fn prepare(world: &Arc<World>) -> Arc<Scenario> {
        world.hosts().for_each(|host| world.start(host, Role::Operated));
        let operator = Client::impatient(world.clone(), "outage-operator");

        let keyspace = match operator.draw(4) {
            0 => keyspaces::create(&operator, "outage".to_owned(), 0, None).await.0,
            _ => Keyspace::default(),
        };
        let has_auth = keyspace.group == GroupId::ROOT && operator.draw(2) == 0;
        if has_auth {
            world.needs_login.store(true, Relaxed);
            operator.retry_anywhere("enable auth", operator::enable_auth).await;
        }
        world.pause_us(CALM_US).await;

        // An idle keyspace may have been unloaded, and the outage depends on its leader.
        for host in world.hosts() {
            let put =
                |channel: Channel| calls::put(channel.in_keyspace(&keyspace), "calm".to_owned());
            operator.retry("put", &[host], put).await;
        }

        Arc::new(Scenario {
            outage: Outage::draw(world, keyspace.group),
            world: world.clone(),
            operator,
            keyspace,
            has_auth,
            writes: Mutex::default(),
            observations: Mutex::default(),
            is_over: SetOnce::new(),
        })
    }

    async fn play(self: Arc<Scenario>) -> Checked {
        let (world, election_us) = (&self.world, self.world.plan.election_us());
        let users = self.start_clients().await;
        world.pause_us(2 * election_us + self.operator.draw(2 * election_us)).await;
        self.compact().await;

        let from_us = self.now_us();
        let crash_us = self.endure_outage(&users).await;
        self.write_at_each_member("recovered").await;
        let recovered_us = self.now_us();

        self.compact().await;
        self.release_locks(&users).await;
        world.pause_us(AFTERMATH_ELECTIONS * election_us).await;

        // Only an event shows that the quiet watches are alive.
        streams::write(&self, QUIET_KEY).await;
        world.quiet.store(true, Relaxed);
        world.pause_us(promises::ANSWER_ELECTIONS * election_us).await;
        _ = self.is_over.set(());
        world.sleep_us(world.plan.tick_us).await;

        let timeline = Timeline { election_us, from_us, crash_us, recovered_us };
        for user in &users {
            calls::observe_lock(&self, user);
            streams::observe_events(&self, user);
        }
        let observations = lock(&self.observations);
        observations.iter().try_for_each(|it| timeline.check(it, &self.outage))
    }

    /// Returns once each client has its streams, and waits for a lock.
    async fn start_clients(self: &Arc<Scenario>) -> Vec<Arc<User>> {
        let mut users = Vec::new();
        for library in [Library::GoWithAllEndpoints, Library::GoWithOneEndpoint, Library::Pinned] {
            users.push(Arc::new(User::new(self, library).await));
        }

        // The watches are created at the revision of an event, which a careless resumption repeats.
        streams::write(self, BUSY_KEY).await;
        streams::write(self, QUIET_KEY).await;
        for user in &users {
            streams::open(self, user).await;
        }

        for user in &users {
            calls::wait_for_lock(self, user).await;
            tasks::spawn(calls::keep_calling(self.clone(), user.clone()));
        }
        tasks::spawn(streams::keep_writing(self.clone()));
        users
    }

    /// Returns after the fault's end, with the time at which a peer has crashed meanwhile.
    async fn endure_outage(self: &Arc<Scenario>, users: &[Arc<User>]) -> Option<u64> {
        let (world, outage) = (&self.world, &self.outage);
        let until_us = self.now_us() + outage.for_us;
        outage.begin(world);

        let mut crash_us = None;
        if outage.is_lasting_and_masked(world) {
            world.pause_us(health::NOTICE_ELECTIONS * world.plan.election_us()).await;
            world.recorder.check(health::check(self).await);

            if outage.survives_crash(world) && self.operator.draw(4) > 0 {
                crash_us = Some(self.now_us());
                faults::crash_serving_peer(self, users).await;
            }

            // By now, the streams of the faulty member depend on a peer's history.
            world.pause_us(world.plan.election_us()).await;
            self.compact().await;
            self.release_locks(users).await;
        }

        world.pause_us(until_us.saturating_sub(self.now_us())).await;
        outage.end(world);
        crash_us
    }

    fn now_us(&self) -> u64 {
        self.world.recorder.now_us()
    }

    /// Repeats a call of the operator at `hosts` until it succeeds.
    async fn operate_at<T, F: Future<Output = Result<T, Status>>>(
        &self,
        (what, hosts): (&str, &[usize]),
        call: impl Fn(Channel) -> F,
    ) -> T {
        self.operator
            .retry(what, hosts, |channel| call(channel.in_keyspace(&self.keyspace)))
            .await
            .0
    }

    /// Like `operate_at`, at the members that the outage spares most.
    async fn operate<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &str,
        call: impl Fn(Channel) -> F,
    ) -> T {
        self.operate_at((what, &self.outage.peers), call).await
    }

    async fn write_at_each_member(&self, key: &'static str) {
        for host in self.world.hosts() {
            self.operate_at(("put", &[host]), |channel| calls::put(channel, key.to_owned())).await;
        }
    }

    /// Discards the whole history. A watch that has stayed open has all of it by then.
    async fn compact(&self) {
        let put = |channel| calls::put(channel, "compacted".to_owned());
        let revision = self.operate("put", put).await;
        self.world.sleep_us(self.world.plan.tick_us).await;

        let compact = |channel| async move {
            let request = pb::CompactionRequest { revision, physical: false };
            let compacted = KvClient::new(channel).compact(request).await;
            super::retry::done_or(compacted, &ApiError::Compacted)
        };
        self.operate("compact", compact).await;
    }

    async fn release_locks(&self, users: &[Arc<User>]) {
        for user in users {
            calls::release_lock(self, user).await;
        }
    }

    fn observe(&self, observation: Observation) {
        self.world.recorder.note(|| format!("{observation}"));
        lock(&self.observations).push(observation);
    }
}
