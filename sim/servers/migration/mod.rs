//! Two clusters in one history: one follows the other, forwards to it, and takes over.
//!
//! The source is a Quorate cluster, which in half of the runs shows only etcd's API. Clients use both
//! sides throughout (`workload`), under faults on both sides and between them (`faults`, `bridge`).
//! Operators give their commands in any order (`commands`), in some runs also to a second follower, the
//! *rival*. `monitor` checks each takeover, and `endings` completes the migration after the faults.

mod bridge;
mod commands;
mod credentials;
mod endings;
mod faults;
mod history;
mod monitor;
mod workload;

pub use history::self_check;

use super::checker::Response;
use super::operator::enable_auth;
use super::retry::{Client, done_or};
use super::rpc::{Channel, is};
use super::run_state::Recorder;
use super::select::{First, race};
use super::world::{Keyspace, World};
use super::{RUN_US_MAX, nemesis, tasks};
use crate::checkers::call::Call;
use crate::isolation::lock;
use crate::plan::{MS, Plan, SECOND};
use bridge::{Bridge, ENDS, End, State};
use history::History;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::migration_client::MigrationClient;
use quorate::api::proto::quorate::{MigrationRequest, MigrationStatus};
use quorate::kv::mvcc::KeyspaceView;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::kv::types::{ApiError, Command, GroupId, LeaseId};
use quorate::member::NodeHandle;
use quorate::migration::Dialer;
use quorate_dst::broken;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex};
use tonic::Status;

const SOURCE: usize = 0;
const FOLLOWER: usize = 1;
const RIVAL: usize = 2;
const MEMBERS_MAX: usize = 3;
const WATCHERS: usize = 2;
/// A lease without keys, which only the list of leases carries over.
const IDLE_LEASE: (LeaseId, i64) = (LeaseId(7), 100_000);

/// Returns the number of clusters.
pub fn sides(seed_plan: &Plan) -> usize {
    2 + usize::from(seed_plan.stream("migration-rival").chance(1, 5))
}

pub fn plan(seed_plan: &Plan, side: usize) -> Plan {
    let mut plan = super::plan::with_transient_faults(super::operator::plan(seed_plan), seed_plan);
    let is_alone = side == RIVAL || plan.stream(&format!("migration-size-{side}")).chance(1, 3);
    plan.members = if is_alone { 1 } else { MEMBERS_MAX };
    // Most steps need both clusters, and a second without a fault.
    plan.fault_gap_us = plan.fault_gap_us.max(SECOND);
    plan
}

struct Scenario {
    /// A client of each side.
    clients: Vec<Client>,
    /// The name of the keyspace in the source, and in its followers.
    keyspaces: [&'static str; 2],
    has_all_keyspaces: bool,
    has_auth: bool,
    think_us: u64,
    bridge: Arc<Bridge>,
    history: Mutex<History>,
    /// Each watcher's next revision.
    watched: [AtomicI64; WATCHERS],
    newest: Mutex<[monitor::Newest; 3]>,
    deck: Vec<commands::Command>,
    accident: Option<commands::Command>,
    /// Images of the source's disks, and a revision that they are sure to have.
    backup: Mutex<(Vec<MemDisk>, i64)>,
    /// Rises when the source is lost. Clients then use new keys, because writes may be lost too.
    epoch: AtomicU64,
    /// Whether the clients have permanently left the source. Writers may stay, to test the fence.
    have_readers_moved: AtomicBool,
    have_writers_moved: AtomicBool,
    do_writers_stay: bool,
    is_source_restored: AtomicBool,
    /// Whether an operator has lifted a fence, after which the source may take writes that get lost.
    is_disarmed: AtomicBool,
    /// For each follower, the password that its operator has set last.
    passwords: [AtomicU64; 3],
    /// The users whose password an operator has changed in the source.
    changed_users: Mutex<BTreeSet<String>>,
    is_healed: AtomicBool,
}

pub async fn run(worlds: Vec<Arc<World>>) -> Checked {
    let (source, follower) = (worlds[SOURCE].clone(), worlds[FOLLOWER].clone());
    follower.recorder.fired(Fault::Migration);
    let mut rng = follower.plan.stream("migration");
    let is_etcd = rng.chance(1, 2);
    let (keyspaces, has_all_keyspaces) = match rng.below(if is_etcd { 3 } else { 6 }) {
        0 | 1 => ([DEFAULT_KEYSPACE; 2], false),
        2 => ([DEFAULT_KEYSPACE, "copy"], false),
        3 => (["tenant", "copy"], false),
        _ => (["tenant"; 2], true),
    };
    let (has_auth, think_us) = (rng.chance(1, 3), rng.between(30, 200) * MS);
    let deck = commands::deck(&mut rng);
    let do_writers_stay = rng.chance(2, 3);
    let accident = commands::accident(&mut rng);
    let jitter_us = rng.below(2) * 80 * MS;
    let state = Mutex::new(State {
        cuts: Default::default(),
        resets: 0,
        alarm_delay_us: 0,
        proxy_refuses: false,
        loses_reply: false,
        rng,
    });
    let bridge = Arc::new(Bridge { source, is_etcd, jitter_us, state, hold: Default::default() });
    let applied = Arc::<tokio::sync::Notify>::default();
    let mut clients = Vec::new();
    for (side, world) in worlds.iter().enumerate() {
        world.on_publication.get_or_init(|| applied.clone());
        clients.push(Client::with_timeout(world.clone(), &format!("migration-{side}"), 8 * SECOND));
        if side != SOURCE {
            prepare_follower(world, side, &bridge);
        }
    }
    let scenario = Arc::new(Scenario {
        clients,
        keyspaces,
        has_all_keyspaces,
        has_auth,
        think_us,
        bridge,
        history: Mutex::default(),
        watched: [2, 2].map(AtomicI64::new),
        newest: Mutex::default(),
        deck,
        accident,
        backup: Mutex::default(),
        epoch: AtomicU64::new(0),
        have_readers_moved: AtomicBool::new(false),
        have_writers_moved: AtomicBool::new(false),
        do_writers_stay,
        is_source_restored: AtomicBool::new(false),
        is_disarmed: AtomicBool::new(false),
        passwords: Default::default(),
        changed_users: Mutex::default(),
        is_healed: AtomicBool::new(false),
    });
    scenario.spawn(scenario.clone().run_monitor(applied));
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
                broken!("hang", format!("the migration never ends: {:?}", scenario.newest))
            }
        };
    follower.quiet.store(true, Relaxed);
    scenario.is_healed.store(true, Relaxed);
    checked
}

fn prepare_follower(world: &World, side: usize, bridge: &Arc<Bridge>) {
    // Each process draws its random numbers from a stream with its number.
    world.process_count.store(1_000 * side as u64, Relaxed);
    let mut ends: Vec<Arc<dyn Dialer>> = Vec::new();
    for host in world.hosts() {
        world.with(host, |machine| {
            machine.flags.insert("initial-cluster-token", format!("side-{side}"))
        });
        ends.push(Arc::new(End(bridge.clone(), if side == RIVAL { ENDS - 1 } else { host })));
    }
    world.dialers.get_or_init(|| ends);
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
        let (client, name) = (&self.clients[side], self.keyspaces[side.min(FOLLOWER)]);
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
        let group = root.cluster_state().catalogue.find(self.keyspaces[side.min(FOLLOWER)])?;
        root.of_group(group).filter(NodeHandle::has_state)
    }

    /// Returns the views of the side's running replicas.
    fn views(&self, side: usize) -> Vec<KeyspaceView> {
        let replicas = self.clients[side].world.hosts().filter_map(|host| self.replica(side, host));
        replicas.map(|it| it.view()).collect()
    }

    fn followers(&self) -> std::ops::Range<usize> {
        FOLLOWER..self.clients.len()
    }

    fn is_source_lost(&self) -> bool {
        self.bridge.source.is_lost.load(Relaxed)
    }

    fn is_source_intact(&self) -> bool {
        !self.is_source_lost() && !self.is_source_restored.load(Relaxed)
    }

    /// Returns whether the sides still have one history. Once an operator has restored the source or
    /// lifted its fence, both may take writes, and a client may get either side's state.
    fn has_one_history(&self) -> bool {
        !self.is_source_restored.load(Relaxed) && !self.is_disarmed.load(Relaxed)
    }

    /// Returns whether `side` answers from its own state, which never goes back.
    fn has_own_history(&self, side: usize) -> bool {
        match side {
            SOURCE => !self.is_source_restored.load(Relaxed),
            _ => self.has_taken_over(side),
        }
    }

    /// Reports a violation of a check that compares the sides' current states.
    fn check_agreement(&self, checked: Checked) {
        if self.has_one_history() {
            self.recorder().check(checked);
        }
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
            match race(request(client.any_host()), self.sleep_us(commands::COMMAND_US)).await {
                First::A(Ok(answer)) => {
                    self.clients[FOLLOWER].world.liveness.step_done();
                    return answer;
                }
                First::A(Err(status)) => {
                    self.recorder().note(|| format!("{what}: {}", status.message()))
                }
                First::B(()) => self.recorder().note(|| format!("{what}: no answer")),
            }
            self.sleep_us(100 * MS).await;
        }
    }

    async fn call(&self, side: usize, call: Call) -> Response {
        self.retry(side, "call", |_| self.send(side, call.clone())).await
    }

    fn admin(&self, side: usize, host: usize) -> MigrationClient<Channel> {
        MigrationClient::new(self.clients[side].channel(host))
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
            let status = self.admin(FOLLOWER, host).status(self.request()).await?.into_inner();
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
        let scenario = self.clone();
        tasks::spawn(async move { scenario.recorder().check(task.await) })
    }

    fn spawn_racer(self: &Arc<Scenario>, task: impl Future<Output = Checked> + Send + 'static) {
        lock(&self.clients[FOLLOWER].world.racers).push(self.spawn(task));
    }

    async fn run(self: &Arc<Scenario>) -> Checked {
        (0..self.clients.len()).for_each(|side| self.start_machines(side));
        self.prepare_source().await;
        self.back_up_source();
        let mut writers: Vec<_> =
            (0..5).map(|number| self.spawn(self.clone().run_client(number > 2))).collect();
        writers.extend((1..3).map(|holder| self.spawn(self.clone().run_lease_holder(holder))));
        writers.extend((0..2).map(|_| self.spawn(self.clone().run_contender())));
        writers.extend((self.draw(4) > 0).then(|| self.spawn(self.clone().run_compactor())));
        let watchers = [0, 1].map(|number| self.spawn(self.clone().run_watcher(number)));
        self.spawn(self.clone().run_operators());
        self.recorder().allow_branches(true);
        nemesis::take_turns(&self.clients[FOLLOWER].world, MEMBERS_MAX, |act, number| {
            self.inject(act, number)
        })
        .await;
        self.heal().await;
        let checked = self.conclude(writers).await;
        watchers.iter().for_each(|watcher| watcher.abort());
        checked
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
            self.add_users().await;
        }
    }
}
