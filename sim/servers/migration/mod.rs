//! Two clusters in one history: one follows the other, forwards to it, and takes over.
//!
//! The source is a Quorate cluster, which in half of the runs shows only etcd's API. Clients use both
//! sides throughout (`workload`), under faults on both sides and between them (`faults`, `bridge`).
//! A run ends with a switch, with the source's loss and a promotion, or with a restored or
//! replaced source (`endings`).

mod bridge;
mod endings;
mod faults;
mod history;
mod workload;

pub use history::self_check;

use super::checker::Response;
use super::operator::enable_auth;
use super::retry::{Client, done_or};
use super::rpc::{Channel, is};
use super::run_state::Recorder;
use super::select::{First, race};
use super::world::{Keyspace, World};
use super::{RUN_US_MAX, tasks};
use crate::checkers::call::Call;
use crate::isolation::lock;
use crate::plan::{MS, Plan, SECOND};
use bridge::{Bridge, End, State};
use history::{History, check_diverged};
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::migration_client::MigrationClient;
use quorate::api::proto::quorate::{MigrationPhase, MigrationRequest, MigrationStatus};
use quorate::api::proto::{etcdserverpb as etcd, quorate as pb};
use quorate::kv::mvcc::KeyspaceView;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::kv::types::migration::{Migration, Stage};
use quorate::kv::types::{ApiError, Command, GroupId, LeaseId};
use quorate::member::NodeHandle;
use quorate::migration::Dialer;
use quorate_dst::broken;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex};
use tonic::Status;

const SOURCE: usize = 0;
const FOLLOWER: usize = 1;
const WATCHERS: usize = 2;
/// A lease without keys, which only the list of leases carries over.
const IDLE_LEASE: (LeaseId, i64) = (LeaseId(7), 100_000);

pub fn plan(seed_plan: &Plan, side: usize) -> Plan {
    let mut plan = super::operator::plan(seed_plan);
    plan.members = if plan.stream(&format!("migration-size-{side}")).chance(1, 3) { 1 } else { 3 };
    plan
}

struct Scenario {
    /// A client of each side.
    clients: [Client; 2],
    /// The name of the keyspace on each side.
    keyspaces: [&'static str; 2],
    has_all_keyspaces: bool,
    has_auth: bool,
    think_us: u64,
    bridge: Arc<Bridge>,
    history: Mutex<History>,
    /// Each watcher's next revision.
    watched: [AtomicI64; WATCHERS],
    /// The revision that a promotion has skipped to.
    skipped_to: AtomicI64,
    /// Rises when the source is lost. Clients then use new keys, because writes may be lost too.
    epoch: AtomicU64,
    /// Whether the clients have permanently left the source. Writers may stay, to test the fence.
    have_readers_moved: AtomicBool,
    have_writers_moved: AtomicBool,
    /// Until the keyspace has its source, a client could write to it.
    is_started: AtomicBool,
    is_switching: AtomicBool,
    is_source_lost: AtomicBool,
    is_healed: AtomicBool,
    faults_running: AtomicU64,
}

pub async fn run(worlds: [Arc<World>; 2]) -> Checked {
    let [source, follower] = worlds.clone();
    follower.recorder.fired(Fault::Migration);
    // Each process draws its random numbers from a stream with its number.
    follower.process_count.store(1_000, Relaxed);
    for host in follower.hosts() {
        follower.with(host, |it| it.flags.insert("initial-cluster-token", "follower".into()));
    }
    let mut rng = follower.plan.stream("migration");
    let is_etcd = rng.chance(1, 2);
    let (keyspaces, has_all_keyspaces) = match rng.below(if is_etcd { 3 } else { 6 }) {
        0 | 1 => ([DEFAULT_KEYSPACE; 2], false),
        2 => ([DEFAULT_KEYSPACE, "copy"], false),
        3 => (["tenant", "copy"], false),
        _ => (["tenant"; 2], true),
    };
    let (has_auth, think_us) = (rng.chance(1, 3), rng.between(30, 200) * MS);
    let state = Mutex::new(State { cuts: Default::default(), resets: 0, alarm_delay_us: 0, rng });
    let bridge = Arc::new(Bridge { source, is_etcd, state });
    let ends = follower.hosts().map(|host| Arc::new(End(bridge.clone(), host)) as Arc<dyn Dialer>);
    follower.dialers.get_or_init(|| ends.collect());
    let scenario = Arc::new(Scenario {
        clients: [0, 1].map(|side| {
            Client::with_timeout(worlds[side].clone(), &format!("migration-{side}"), 8 * SECOND)
        }),
        keyspaces,
        has_all_keyspaces,
        has_auth,
        think_us,
        bridge,
        history: Mutex::default(),
        watched: [2, 2].map(AtomicI64::new),
        skipped_to: AtomicI64::new(0),
        epoch: AtomicU64::new(0),
        have_readers_moved: AtomicBool::new(false),
        have_writers_moved: AtomicBool::new(false),
        is_started: AtomicBool::new(false),
        is_switching: AtomicBool::new(false),
        is_source_lost: AtomicBool::new(false),
        is_healed: AtomicBool::new(false),
        faults_running: AtomicU64::new(0),
    });
    follower.recorder.note(|| {
        format!(
            "migration of {keyspaces:?}: etcd {is_etcd}, all {has_all_keyspaces}, auth {has_auth}"
        )
    });
    let ended = race(follower.until_broken(), follower.sleep_us(RUN_US_MAX));
    let checked =
        match race(follower.finish("the migration", Box::pin(scenario.run())), ended).await {
            First::A(checked) => checked,
            First::B(First::A(())) => Ok(()),
            First::B(First::B(())) => {
                broken!("hang", format!("the migration never ends: {:?}", scenario.states()))
            }
        };
    follower.quiet.store(true, Relaxed);
    scenario.is_healed.store(true, Relaxed);
    checked
}

/// Returns the error, if it guarantees that a write has had no effect.
fn refusal(status: &Status) -> Option<ApiError> {
    use ApiError::{Copying, Corrupt, Following, SourceUnavailable};
    [Copying, Corrupt, Following, SourceUnavailable].into_iter().find(|error| is(status, error))
}

impl Scenario {
    fn recorder(&self) -> &Recorder {
        &self.clients[FOLLOWER].world.recorder
    }

    fn draw(&self, below: u64) -> u64 {
        self.clients[FOLLOWER].draw(below)
    }

    async fn sleep_us(&self, us: u64) {
        self.clients[FOLLOWER].world.sleep_us(us).await;
    }

    fn is_quiet(&self) -> bool {
        self.clients[FOLLOWER].world.is_quiet()
    }

    /// Returns a channel to the workload's keyspace.
    fn channel(&self, side: usize, host: usize) -> Channel {
        let (client, name) = (&self.clients[side], self.keyspaces[side]);
        if !client.world.needs_login.load(Relaxed) {
            return client.channel(host).within(name);
        }
        // The group only tells the tokens of the two keyspaces apart.
        let group = if name == DEFAULT_KEYSPACE { GroupId::ROOT } else { GroupId(2) };
        let keyspace = Keyspace { name: name.into(), group, is_placed: false };
        client.channel(host).for_user(&keyspace, "root")
    }

    fn replica(&self, side: usize, host: usize) -> Option<NodeHandle> {
        let root = self.clients[side].world.node(host)?;
        let group = root.cluster_state().catalogue.find(self.keyspaces[side])?;
        root.of_group(group).filter(NodeHandle::has_state)
    }

    /// Returns the views of the side's running replicas.
    fn views(&self, side: usize) -> Vec<KeyspaceView> {
        let replicas = self.clients[side].world.hosts().filter_map(|host| self.replica(side, host));
        replicas.map(|it| it.view()).collect()
    }

    fn states(&self) -> Vec<Arc<Migration>> {
        self.views(FOLLOWER).iter().filter_map(|view| view.migration().cloned()).collect()
    }

    /// Repeats a request at the side's members until it succeeds.
    async fn retry<T, F: Future<Output = Result<T, Status>>>(
        &self,
        side: usize,
        what: &str,
        request: impl Fn(usize) -> F,
    ) -> T {
        loop {
            let client = &self.clients[side];
            // A switch watches the source's clients, compares hashes and may hold for seconds.
            match race(request(client.any_host()), self.sleep_us(30 * SECOND)).await {
                First::A(Ok(answer)) => {
                    self.clients[FOLLOWER].world.liveness.step_done();
                    return answer;
                }
                First::A(Err(status)) => {
                    self.recorder().note(|| format!("{what}: {}", status.message()))
                }
                First::B(()) => self.recorder().note(|| format!("{what}: no answer")),
            }
            let diverged =
                self.states().into_iter().find(|it| matches!(it.stage, Stage::Diverged { .. }));
            if let Some(state) = diverged.filter(|_| what != "diverge") {
                self.recorder().check(check_diverged(true, false, state.stage.reason()));
            }
            self.sleep_us(100 * MS).await;
        }
    }

    async fn call(&self, side: usize, call: Call) -> Response {
        self.retry(side, "call", |_| self.send(side, call.clone())).await
    }

    fn admin(&self, host: usize) -> MigrationClient<Channel> {
        MigrationClient::new(self.clients[FOLLOWER].channel(host))
    }

    fn request(&self) -> MigrationRequest {
        MigrationRequest { keyspace: self.keyspaces[FOLLOWER].into() }
    }

    /// Waits until the keyspace's status satisfies `condition`.
    async fn status(
        &self,
        what: &str,
        condition: impl Fn(&MigrationStatus) -> bool,
    ) -> MigrationStatus {
        let status = async |host| {
            let status = self.admin(host).status(self.request()).await?.into_inner();
            if condition(&status) {
                Ok(status)
            } else {
                Err(Status::unknown(format!("{status:?}")))
            }
        };
        self.retry(FOLLOWER, what, status).await
    }

    fn spawn(
        self: &Arc<Scenario>,
        task: impl Future<Output = Checked> + Send + 'static,
    ) -> madsim::task::JoinHandle<()> {
        let recorder = self.clients[FOLLOWER].world.recorder.clone();
        tasks::spawn(async move { recorder.check(task.await) })
    }

    async fn run(self: &Arc<Scenario>) -> Checked {
        [SOURCE, FOLLOWER].into_iter().for_each(|side| self.start_machines(side));
        self.prepare_source().await;
        let mut writers: Vec<_> =
            (0..5).map(|number| self.spawn(self.clone().run_client(number > 2))).collect();
        writers.extend((1..3).map(|holder| self.spawn(self.clone().run_lease_holder(holder))));
        writers.extend((0..2).map(|_| self.spawn(self.clone().run_contender())));
        writers.extend((self.draw(4) > 0).then(|| self.spawn(self.clone().run_compactor())));
        let watchers = [0, 1].map(|number| self.spawn(self.clone().run_watcher(number)));
        for aims in [false, true, true].into_iter().filter(|_| self.draw(4) > 0) {
            self.spawn(self.clone().run_nemesis(aims));
        }
        let pause = || self.sleep_us(self.draw(5 * SECOND));
        pause().await;
        self.start().await;
        pause().await;
        if self.draw(6) == 0 {
            self.retry(FOLLOWER, "stop", async |host| self.admin(host).stop(self.request()).await)
                .await;
            pause().await;
            self.start_keyspace(self.keyspaces, false).await;
        }
        let forwards = self.draw(4) > 0;
        if forwards {
            self.retry(FOLLOWER, "forward", async |host| {
                self.admin(host).forward(self.request()).await
            })
            .await;
        }
        self.add_role(if forwards { self.draw(2) as usize } else { SOURCE }).await;
        pause().await;

        let quiet = async || {
            self.heal().await;
            self.clients[FOLLOWER].world.quiet.store(true, Relaxed);
            for writer in writers {
                writer.await.expect("a client does not panic");
                self.clients[FOLLOWER].world.liveness.step_done();
            }
            lock(&self.history).record.check_linearizable().map(drop)
        };
        match self.draw(6) {
            0 => {
                let disks = self.copy_source_disks();
                pause().await;
                quiet().await?;
                watchers.iter().for_each(|it| it.abort());
                return self.restore_source(disks).await;
            }
            1 => self.lose_source().await?,
            _ => self.switch().await?,
        }
        self.recorder().mattered(Fault::Migration);
        pause().await;
        quiet().await?;
        self.check_primary().await?;
        watchers.iter().for_each(|it| it.abort());
        Ok(())
    }

    async fn prepare_source(&self) {
        let source = &self.clients[SOURCE];
        if self.keyspaces[SOURCE] != DEFAULT_KEYSPACE {
            let copies = self.draw(1 + source.world.plan.members as u64);
            let create = pb::KeyspaceCreateRequest {
                name: self.keyspaces[SOURCE].into(),
                copies,
                ..Default::default()
            };
            self.retry(SOURCE, "create", async |host| {
                KeyspacesClient::new(source.channel(host)).create(create.clone()).await
            })
            .await;
        }
        let (id, ttl_seconds) = IDLE_LEASE;
        let grant = async |_| {
            done_or(
                self.send(SOURCE, Call::Write(Command::LeaseGrant { id, ttl_seconds })).await,
                &ApiError::LeaseExists,
            )
        };
        self.retry(SOURCE, "grant", grant).await;
        if self.has_auth {
            self.retry(SOURCE, "enable auth", |host| enable_auth(self.channel(SOURCE, host))).await;
            self.clients.iter().for_each(|it| it.world.needs_login.store(true, Relaxed));
        }
    }

    async fn start(&self) {
        match self.has_all_keyspaces {
            true => self.start_keyspace([DEFAULT_KEYSPACE; 2], true).await,
            false => self.start_keyspace(self.keyspaces, false).await,
        }
        self.status("start", |it| it.phase() != MigrationPhase::NoSource).await;
        self.is_started.store(true, Relaxed);
    }

    async fn start_keyspace(&self, [theirs, own]: [&str; 2], all_keyspaces: bool) {
        let start = async |host| {
            let request = pb::MigrationStartRequest {
                keyspace: own.into(),
                endpoints: self.bridge.source.hosts().map(|host| host.to_string()).collect(),
                source_keyspace: theirs.into(),
                all_keyspaces,
                user: "root".into(),
                password: "root".into(),
                ..Default::default()
            };
            self.admin(host).start(request).await
        };
        self.retry(FOLLOWER, "start", start).await;
    }

    /// Adds a role, which the follower must have by the time it takes over.
    async fn add_role(&self, side: usize) {
        let add = async |host| {
            let request = etcd::AuthRoleAddRequest { name: "added".into() };
            done_or(
                AuthClient::new(self.channel(side, host)).role_add(request).await,
                &ApiError::RoleExists,
            )
        };
        self.retry(side, "add a role", add).await;
    }
}
