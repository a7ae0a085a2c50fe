//! The final checks of a `servers` seed. All faults are healed, every member must serve reads, and
//! all replicas and watchers must agree with the Raft log. Then every machine loses power and the
//! checks are repeated. Finally, every member must stop gracefully.

use super::checker::Response;
use super::clients::perform;
use super::nemesis::run_foreign_member;
use super::rpc::Channel;
use super::select::{First, race};
use super::tenants::Tenant;
use super::unknown_peer;
use super::watch::Watcher;
use super::world::{Role, World};
use crate::checkers::call::Call;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::raft::{Checked, Violation, broken, ensure};
use crate::faults::Fault;
use crate::isolation::lock;
use crate::plan::{MS, SECOND, everything};
use madsim::task::JoinHandle;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::kv::types::GroupId;
use quorate::kv::types::command::RangeRequest;
use quorate_raft::types::prng::Prng;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

const POLL_US: u64 = 20 * MS;

/// Runs the final checks, after fault injection has ended.
pub struct FinalChecks {
    pub world: Arc<World>,
    pub watchers: Vec<Arc<Watcher>>,
    pub clients: Vec<JoinHandle<()>>,
    delays: Arc<Mutex<Prng>>,
}

impl FinalChecks {
    pub fn new(
        world: Arc<World>,
        watchers: Vec<Arc<Watcher>>,
        clients: Vec<JoinHandle<()>>,
    ) -> FinalChecks {
        let delays = Arc::new(Mutex::new(world.plan.stream("finale-lines")));
        FinalChecks { world, watchers, clients, delays }
    }

    /// Returns the timeout for recovery. It allows for elections, a client waiting on a dead
    /// member, backoffs and a Raft snapshot.
    fn bound_us(&self) -> u64 {
        let plan = &self.world.plan;
        // Allow 30 s more in runs with half-open connections. A member needs that long to detect a
        // dead bulk stream (`transport::dial`), and only then restarts the Raft snapshot transfer
        // that used it.
        let is_half_open = plan.faults.get(&Fault::HalfOpen) == Some(&true);
        let dead_bulk = if is_half_open { 30 * SECOND } else { 0 };
        plan.election_us() * 10 + plan.timeout_us * 2 + 15 * SECOND + dead_bulk
    }

    fn channel(&self, host: usize) -> Channel {
        Channel::new(self.world.clone(), host, self.delays.clone())
    }

    pub async fn run(
        mut self,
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
        self.serve_everywhere().await?;
        let mut tenants = Vec::new();
        self.await_tenants(async {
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
        for tenant in &tenants {
            self.await_tenants(tenant.check_content()).await?;
        }
        self.settle().await?;
        self.compare().await?;
        self.stop_all().await
    }

    /// Waits for `work`, which runs the tenant clients (see `tenants`). The timeout is generous,
    /// because they may not have started their scenario yet.
    async fn await_tenants(&self, work: impl Future<Output = Checked>) -> Checked {
        match race(work, self.world.sleep_us(3 * self.bound_us())).await {
            First::A(checked) => checked,
            First::B(()) => {
                broken!(
                    "no-service",
                    format!(
                        "a tenant makes no progress in the fault-free phase\n  {}",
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
            if self.world.recorder.is_broken() || self.serves(host).await? {
                return Ok(());
            }
            if self.world.recorder.now_us() >= until {
                let what = "no member served a read in time after all faults were healed";
                return broken!("no-service", format!("{what}\n  {}", self.world.states()));
            }
        }
        Ok(())
    }

    /// Checks that every member serves a linearizable read of all keys in time.
    async fn serve_everywhere(&self) -> Checked {
        for host in self.world.hosts() {
            let until = self.world.recorder.now_us() + self.bound_us();
            while !self.world.recorder.is_broken() && !self.serves(host).await? {
                if self.world.recorder.now_us() >= until {
                    let what = "did not serve a read in time after all faults were healed";
                    let detail = format!("member {host} {what}\n  {}", self.world.states());
                    return broken!("no-service", detail);
                }
            }
        }
        Ok(())
    }

    /// Reads all keys through `host` with a timeout of one second, and returns whether the read
    /// succeeded.
    async fn serves(&self, host: usize) -> Result<bool, Violation> {
        let recorder = &self.world.recorder;
        let call = Call::Range(everything());
        let began_us = recorder.now_us();
        let id = lock(&self.world.checker).history.begin(began_us, GroupId::ROOT, call.clone());
        let request = perform(self.channel(host), call.clone());
        let response = race(request, self.world.sleep_us(SECOND)).await;
        if let First::A(Ok(response)) = response {
            lock(&self.world.checker).check_response(recorder.now_us(), id, &call, &response)?;
            return Ok(true);
        }
        if let First::A(Err(status)) = response {
            recorder.note(|| format!("member {host} does not serve yet: {status}"));
        }
        lock(&self.world.checker).history.abandon(id);
        self.world.sleep_us(self.world.plan.tick_us).await;
        Ok(false)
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
        let is_converged = || {
            let committed = lock(&world.checker).committed().0;
            world.hosts().all(|host| {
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
                    lock(&world.checker).committed(),
                    self.world.states()
                ),
            );
        }
        let is_delivered = || {
            let revision = lock(&world.checker).revision();
            self.watchers.iter().all(|watcher| watcher.done() >= revision)
        };
        if !self.wait(is_delivered).await && !world.recorder.is_broken() {
            let done: Vec<i64> = self.watchers.iter().map(|watcher| watcher.done()).collect();
            return broken!(
                "watch-silent",
                format!(
                    "the watchers reached only revisions {done:?}, but the committed revision is \
                     {}",
                    lock(&world.checker).revision()
                ),
            );
        }
        Ok(())
    }

    /// Checks the keys, leases and HashKV that each member reports through its API.
    async fn compare(&self) -> Checked {
        let world = &self.world;
        for host in world.hosts() {
            if world.recorder.is_broken() {
                return Ok(());
            }
            let before = lock(&world.checker).committed();
            // A lease may have just expired, and this member may not have applied the revoke yet.
            let is_caught_up =
                world.node(host).is_some_and(|node| node.status().applied_index == before.0);
            let call = Call::Range(RangeRequest { serializable: true, ..everything() });
            let now_us = world.recorder.now_us();
            let id = lock(&world.checker).history.begin(now_us, GroupId::ROOT, call.clone());
            let response = match perform(self.channel(host), call.clone()).await {
                Ok(response) => response,
                Err(status) => return broken!("no-service", format!("member {host}: {status}")),
            };
            let now_us = world.recorder.now_us();
            lock(&world.checker).check_response(now_us, id, &call, &response)?;
            let revision = match &response {
                Response::Range(response) => {
                    response.header.as_ref().map_or(0, |header| header.revision)
                }
                _ => 0,
            };
            let leases = LeaseClient::new(self.channel(host))
                .lease_leases(pb::LeaseLeasesRequest {})
                .await
                .map(|response| response.into_inner().leases);
            {
                let checker = lock(&world.checker);
                let model = checker.history.model(GroupId::ROOT);
                let expected: Vec<i64> = model.lease_ttls().map(|(id, _)| id.0).collect();
                let now = checker.revision();
                // Compare the responses with the model only if nothing was committed during the
                // calls. A commit, such as a lease's expiry, could leave the responses older than
                // the model.
                let still = is_caught_up && checker.committed() == before;
                if let Ok(leases) = leases
                    && still
                {
                    let mut leases: Vec<i64> = leases.into_iter().map(|lease| lease.id).collect();
                    leases.sort_unstable();
                    ensure!(
                        leases == expected,
                        "replica-leases",
                        "member {host} has the leases {leases:?}, expected {expected:?}"
                    );
                }
                ensure!(
                    revision == now || !still,
                    "replica-content",
                    "member {host} is at revision {revision}, but the committed revision is {now}"
                );
            }
            let response = MaintenanceClient::new(self.channel(host))
                .hash_kv(pb::HashKvRequest { revision: 0 })
                .await;
            if let Ok(response) = response {
                lock(&world.checker).hash_kv(host, &response.into_inner())?;
            }
        }
        Ok(())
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
