//! The final checks of a `servers` seed. All faults are healed, every member must serve reads, and
//! all replicas and watchers must agree with the Raft log. Then every machine loses power and the
//! checks are repeated. Finally, every member must stop gracefully.

use super::nemesis::run_foreign_member;
use super::select::{First, race};
use super::session::Session;
use super::tenants::Tenant;
use super::watch::Watcher;
use super::world::{Condition, Keyspace, Role, World};
use super::{idle_keyspaces, locks, membership, unknown_peer};
use crate::checkers::call::{Answer, Call};
use crate::checkers::invariants::is_corrupted;
use crate::isolation::lock;
use crate::plan::{MS, SECOND, everything};
use madsim::task::JoinHandle;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::command::RangeRequest;
use quorate::kv::types::{GroupId, LeaseId};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::{broken, ensure};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const POLL_US: u64 = 20 * MS;

/// Runs the final checks, after fault injection has ended.
pub struct FinalChecks {
    pub world: Arc<World>,
    pub watchers: Vec<Arc<Watcher>>,
    pub clients: Vec<JoinHandle<()>>,
    session: Session,
}

impl FinalChecks {
    pub fn new(
        world: Arc<World>,
        watchers: Vec<Arc<Watcher>>,
        clients: Vec<JoinHandle<()>>,
    ) -> FinalChecks {
        let session = Session::new(world.clone(), ROOT, "final-checks");
        FinalChecks { world, watchers, clients, session }
    }

    /// Returns the timeout for recovery. It allows for elections, a client waiting on a dead
    /// member, backoffs and a Raft snapshot.
    fn bound_us(&self) -> u64 {
        let plan = &self.world.plan;
        // Allow 30 s more in runs with half-open connections. A member needs that long to detect a
        // dead bulk stream (`transport::dial`), and only then restarts the Raft snapshot transfer
        // that used it.
        let dead_bulk = if plan.on(Fault::HalfOpen) { 30 * SECOND } else { 0 };
        plan.election_us() * 10 + plan.timeout_us * 2 + 15 * SECOND + dead_bulk
    }

    pub async fn run(
        mut self,
        administrators: Vec<JoinHandle<()>>,
        tenant_tasks: Vec<JoinHandle<Result<Tenant, Violation>>>,
    ) -> Checked {
        let world = self.world.clone();
        world.recorder.note(|| "all faults are healed".to_owned());
        world.fabric.heal_all();
        for host in world.hosts() {
            let (disk, gone) = world.with(host, |machine| {
                machine.armed_disk_fault = None;
                (machine.disk.clone(), machine.process.is_none())
            });
            disk.clear_faults();
            disk.clear_crash_after();
            if gone && !world.recorder.is_broken() {
                world.start(host, Role::Member);
            }
        }
        // While the clients are still running, require only one member to serve. Some runs trim
        // Raft logs to two entries and send snapshots in 512-byte chunks, so a lagging member may
        // need one snapshot after another until the load ends.
        self.serve_somewhere().await?;
        world.quiet.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            let _ = client.await;
        }
        self.await_task("the administration of keyspaces", async {
            for administrator in administrators {
                administrator.await.expect("the task is never aborted");
            }
            Ok(())
        })
        .await?;
        self.serve_everywhere().await?;
        if let Some(keyspace) = world.keyspace().filter(|_| world.plan.on(Fault::Locks)) {
            // The waiter must get the lock well before the holder's lease would expire.
            let handed_over =
                race(locks::hand_over(&world, &keyspace), world.sleep_us(50 * SECOND));
            match handed_over.await {
                First::A(checked) => checked?,
                First::B(()) => broken!("no-service", "a released lock was not passed on")?,
            }
        }
        let mut tenants = Vec::new();
        self.await_task("a tenant's scenario", async {
            for tenant in tenant_tasks {
                tenants.push(tenant.await.expect("tenant tasks are never aborted")?);
            }
            let [one, other] = &mut tenants[..] else { return Ok(()) };
            one.flood(other).await?;
            other.fill(one).await
        })
        .await?;
        if world.plan.on(Fault::ForeignPeer) {
            self.check_foreign_is_refused().await?;
        }
        if world.plan.on(Fault::Stranger) {
            unknown_peer::check_all_kinds(&world).await?;
        }
        self.settle().await?;
        self.compare().await?;
        world.recorder.note(|| "all members lose power".to_owned());
        for host in world.hosts() {
            world.recorder.fired(Fault::Crash);
            world.recorder.mattered(Fault::Crash);
            world.kill(host, true);
        }
        for host in world.hosts() {
            world.start(host, Role::Member);
        }
        self.serve_everywhere().await?;
        self.await_task("a read of idle keyspaces", idle_keyspaces::check(&world)).await?;
        for tenant in &tenants {
            self.await_task("a tenant's read", tenant.check_content()).await?;
        }
        self.settle().await?;
        self.compare().await?;
        self.stop_all().await
    }

    /// Waits for `work`, which retries until it succeeds. The timeout is generous, because the work
    /// may have many steps.
    async fn await_task(&self, what: &str, work: impl Future<Output = Checked>) -> Checked {
        match race(work, self.world.sleep_us(3 * self.bound_us())).await {
            First::A(checked) => checked,
            First::B(()) => {
                broken!(
                    "no-service",
                    format!(
                        "{what} makes no progress in the fault-free phase\n  {}",
                        self.world.states()
                    )
                )
            }
        }
    }

    async fn wait(&self, what: impl Fn() -> bool) -> bool {
        let until = self.world.recorder.now_us() + self.bound_us();
        while !what() {
            if self.world.recorder.now_us() > until || self.world.recorder.is_broken() {
                return false;
            }
            self.world.sleep_us(POLL_US).await;
        }
        true
    }

    /// Checks that at least one member serves a linearizable read of all keys in time.
    async fn serve_somewhere(&self) -> Checked {
        let until = self.world.recorder.now_us() + self.bound_us();
        for host in self.world.hosts().cycle() {
            let served = self.read(&Keyspace::default(), host, everything()).await;
            if self.world.recorder.is_broken() || served.is_some() {
                return Ok(());
            }
            if self.world.recorder.now_us() >= until {
                let what = "no member served a read in time after all faults were healed";
                return broken!("no-service", format!("{what}\n  {}", self.world.states()));
            }
        }
        Ok(())
    }

    /// Returns the default keyspace, and the workload's if that is another one.
    fn keyspaces(&self) -> Vec<Keyspace> {
        let mut keyspaces = vec![Keyspace::default()];
        keyspaces.extend(self.world.keyspace().filter(|it| it.group != GroupId::ROOT));
        keyspaces
    }

    /// Checks that every member serves a linearizable read of all keys in time.
    async fn serve_everywhere(&self) -> Checked {
        for keyspace in self.keyspaces() {
            for host in self.world.hosts() {
                self.await_read(&keyspace, host, everything()).await?;
            }
        }
        Ok(())
    }

    /// Repeats a read at `host` until it is served, and returns its revision. Replaces the member
    /// if it cannot start because of damage.
    async fn await_read(
        &self,
        keyspace: &Keyspace,
        host: usize,
        range: RangeRequest,
    ) -> Result<i64, Violation> {
        let world = &self.world;
        let mut until = world.recorder.now_us() + self.bound_us();
        while !world.recorder.is_broken() {
            if world.with(host, |machine| machine.condition == Condition::Lost) {
                world.recorder.fired(Fault::ReplaceLost);
                let replace = async {
                    membership::replace(world, host, 0).await;
                    Ok(())
                };
                self.await_task("the replacement of a damaged member", replace).await?;
                world.recorder.mattered(Fault::ReplaceLost);
                until = world.recorder.now_us() + self.bound_us();
            }
            if let Some(revision) = self.read(keyspace, host, range.clone()).await {
                return Ok(revision);
            }
            if world.recorder.now_us() >= until {
                let what = "did not serve a read in time after all faults were healed";
                let detail = format!("member {host} {what}: {keyspace:?}\n  {}", world.states());
                return broken!("no-service", detail);
            }
        }
        Ok(0)
    }

    /// Sends one read to `host`, and returns its revision if it is served.
    async fn read(&self, keyspace: &Keyspace, host: usize, range: RangeRequest) -> Option<i64> {
        if let Answer::Range { revision, .. } =
            self.session.call(keyspace, host, Call::Range(range)).await
        {
            return Some(revision);
        }
        self.world.sleep_us(self.world.plan.tick_us).await;
        None
    }

    /// Runs a member of another cluster at the address of one of this cluster's members, with all
    /// links healthy. Checks that both sides log a cluster ID mismatch, and that the real member
    /// serves again afterward.
    async fn check_foreign_is_refused(&self) -> Checked {
        let world = &self.world;
        let host = (world.plan.seed % world.plan.members as u64) as usize;
        world.recorder.fired(Fault::ForeignPeer);
        let both = run_foreign_member(world, host, 6 * SECOND).await;
        if world.recorder.is_broken() {
            return Ok(());
        }
        ensure!(
            both,
            "foreign-heard",
            "a member of another cluster at the address of member {host} was not refused by both \
             sides"
        );
        world.start(host, Role::Member);
        self.serve_everywhere().await
    }

    /// Waits until every member has applied all committed entries, no proposal is pending, and the
    /// watchers have caught up.
    async fn settle(&self) -> Checked {
        let world = &self.world;
        let keyspace = world.keyspace().unwrap_or_default();
        let is_converged = || {
            let committed = lock(&world.checker).committed(GroupId::ROOT).0;
            self.is_applied_everywhere(keyspace.group)
                && world.hosts().all(|host| {
                    world.node(host).is_some_and(|node| {
                        let status = node.status();
                        status.applied_index == committed
                            && status.commit_index == committed
                            && !status.leader.is_none()
                            && status.proposals_pending == 0
                    })
                })
        };
        // Wait twice, because an expiring lease or a new leader may add an entry just after the
        // members first agree.
        let settled = self.wait(is_converged).await && self.wait(is_converged).await;
        if world.recorder.is_broken() {
            return Ok(());
        }
        if !settled {
            return broken!(
                "not-converged",
                format!(
                    "the members did not converge on commit index {}\n  {}",
                    lock(&world.checker).committed(GroupId::ROOT),
                    self.world.states()
                ),
            );
        }
        let is_delivered = || {
            let revision = lock(&world.checker).revision(keyspace.group);
            self.watchers.iter().all(|watcher| watcher.has_reached(&keyspace, revision))
        };
        if !self.wait(is_delivered).await && !world.recorder.is_broken() {
            let done: Vec<i64> = self.watchers.iter().map(|watcher| watcher.done()).collect();
            return broken!(
                "watch-silent",
                format!(
                    "the watchers reached only revisions {done:?}, but the committed revision is \
                     {}",
                    lock(&world.checker).revision(keyspace.group)
                ),
            );
        }
        Ok(())
    }

    /// Returns whether every replica of `group` has applied all committed entries.
    fn is_applied_everywhere(&self, group: GroupId) -> bool {
        let committed = lock(&self.world.checker).committed(group);
        let nodes = self.world.hosts().filter_map(|host| self.world.node(host));
        nodes.filter_map(|node| node.stats(group)).all(|stats| stats.applied == committed)
    }

    /// Checks the keys, leases and HashKV that each member reports through its API.
    async fn compare(&self) -> Checked {
        for keyspace in self.keyspaces() {
            for host in self.world.hosts().filter(|_| !self.world.recorder.is_broken()) {
                self.compare_member(&keyspace, host).await?;
            }
        }
        Ok(())
    }

    async fn compare_member(&self, keyspace: &Keyspace, host: usize) -> Checked {
        let (world, group) = (&self.world, keyspace.group);
        let before = lock(&world.checker).committed(group);
        // A lease may have just expired, and some member may not have applied the revoke yet.
        let is_caught_up = self.is_applied_everywhere(group);
        let range = RangeRequest { serializable: true, ..everything() };
        let revision = self.await_read(keyspace, host, range).await?;
        let channel = self.session.channel(keyspace, host);
        let leases =
            LeaseClient::new(channel.clone()).lease_leases(pb::LeaseLeasesRequest {}).await;
        // Compare the responses with the model only if nothing was committed during the calls. A
        // commit, such as a lease's expiry, could leave the responses older than the model.
        if is_caught_up && lock(&world.checker).committed(group) == before {
            let checker = lock(&world.checker);
            if let Ok(leases) = leases {
                let mut leases: Vec<_> =
                    leases.into_inner().leases.iter().map(|lease| LeaseId(lease.id)).collect();
                leases.sort_unstable();
                let expected = checker.history.model(group).lease_ids();
                ensure!(
                    leases == expected,
                    "replica-leases",
                    "member {host} has the leases {leases:?}, expected {expected:?}"
                );
            }
            let now = checker.revision(group);
            ensure!(
                revision == now,
                "replica-content",
                "member {host} is at revision {revision}, but the committed revision is {now}"
            );
        }
        let hash = MaintenanceClient::new(channel).hash_kv(pb::HashKvRequest { revision: 0 }).await;
        hash.map_or(Ok(()), |hash| lock(&world.checker).hash_kv(group, host, hash.get_ref()))
    }

    async fn stop_all(&self) -> Checked {
        for host in self.world.hosts() {
            let running = self.world.with(host, |machine| {
                machine.stopping = true;
                machine.process.as_ref().and_then(|process| process.running.clone())
            });
            // The self-test for `stop-hangs` skips the stop request, so that the check fails.
            if let Some(running) = running.filter(|_| !is_corrupted("stop-hangs")) {
                running.stop();
            }
        }
        let gone = || self.world.hosts().all(|host| self.world.with(host, |m| m.process.is_none()));
        if !self.wait(gone).await && !self.world.recorder.is_broken() {
            return broken!(
                "stop-hangs",
                "members were asked to stop, but did not exit in time".to_owned()
            );
        }
        Ok(())
    }
}
