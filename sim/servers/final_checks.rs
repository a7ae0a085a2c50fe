//! The final checks of a `servers` seed. All faults are healed. While the clients keep running, every
//! member must serve reads, and moves and repairs must finish. The clients then stop, and all
//! replicas and watchers must agree with the Raft log. Then every machine loses power and the
//! checks are repeated. Finally, every member must stop gracefully.

use super::machine_faults::run_foreign_member;
use super::retry::Client;
use super::select::{First, race};
use super::session::Session;
use super::tenants::Tenant;
use super::watch::Watcher;
use super::world::{Condition, Keyspace, Role, World};
use super::{damage, idle_keyspaces, incidents, locks, membership, unknown_peer};
use crate::checkers::call::{Answer, Call};
use crate::checkers::invariants::is_corrupted;
use crate::isolation::lock;
use crate::plan::{SECOND, everything};
use madsim::task::JoinHandle;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::command::RangeRequest;
use quorate::kv::types::{GroupId, LeaseId};
use quorate_dst::faults::Fault;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::{broken, ensure, rule};
use quorate_engine::types::placement::Placement;
use std::sync::Arc;
use std::sync::atomic::Ordering;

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

    pub async fn run(
        mut self,
        mut administrators: Vec<JoinHandle<()>>,
        mut tenants: Vec<JoinHandle<Result<Tenant, Violation>>>,
    ) -> Checked {
        let world = self.world.clone();
        let checks = async {
            let all = Box::pin(self.check_all(&mut administrators, &mut tenants));
            let name = match race(all, damage::until_quorum_is_lost(&world)).await {
                First::A(checked) => return checked,
                First::B(name) => name,
            };
            administrators.iter().for_each(JoinHandle::abort);
            tenants.iter().for_each(JoinHandle::abort);
            self.check_lost_quorum(&name).await
        };
        match race(checks, world.until_broken()).await {
            First::A(checked) => checked,
            First::B(()) => Ok(()),
        }
    }

    /// Checks the documented outcome for a keyspace that has lost its quorum: it refuses linearizable
    /// reads until an operator restores it, and the remaining members still serve the default keyspace.
    async fn check_lost_quorum(&self, name: &str) -> Checked {
        let world = &self.world;
        world.recorder.note(|| format!("keyspace {name} has lost its quorum"));
        let client = Client::impatient(world.clone(), "lost-quorum");
        for host in world.hosts().filter(|host| world.node(*host).is_some()) {
            self.await_read(&Keyspace::default(), host, everything()).await;
            let mut kv = KvClient::new(client.channel(host).within(name));
            let read = kv.range(pb::RangeRequest { key: "key".into(), ..Default::default() });
            ensure!(
                client.attempt(read).await.is_err(),
                "answer-without-quorum",
                "member {host} served a read of keyspace {name}, which has lost its quorum"
            );
        }
        world.quiet.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn check_all(
        &mut self,
        administrators: &mut [JoinHandle<()>],
        tenant_tasks: &mut [JoinHandle<Result<Tenant, Violation>>],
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
        world.liveness.is_required.store(true, Ordering::Relaxed);
        // The administrator may still delete the workload's keyspace, so that one is read later.
        for host in world.hosts() {
            self.await_read(&Keyspace::default(), host, everything()).await;
        }
        for administrator in administrators {
            administrator.await.expect("the task was not aborted");
        }
        self.serve_everywhere().await;
        let mut tenants = Vec::new();
        for tenant in tenant_tasks {
            tenants.push(tenant.await.expect("the task was not aborted")?);
        }
        self.finish_moves_and_repairs().await?;
        world.quiet.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            let _ = client.await;
        }
        if let Some(keyspace) = world.keyspace().filter(|_| world.plan.on(Fault::Locks)) {
            // The waiter must get the lock well before the holder's lease would expire.
            let handed_over =
                race(locks::hand_over(&world, &keyspace), world.sleep_us(50 * SECOND));
            match handed_over.await {
                First::A(checked) => checked?,
                First::B(()) => broken!("no-service", "a released lock was not passed on")?,
            }
        }
        if let [one, other] = &mut tenants[..] {
            world.finish("a tenant's flood of requests", one.flood(other)).await?;
            world.finish("a tenant to reach its limits", other.fill(one)).await?;
        }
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
        self.serve_everywhere().await;
        world.finish("a read of idle keyspaces", idle_keyspaces::check(&world)).await?;
        for tenant in &tenants {
            world.finish("a tenant's read", tenant.check_content()).await?;
        }
        super::damage::check_repaired(&world).await?;
        self.settle().await?;
        self.compare().await?;
        if let Some(keyspace) = world.keyspace() {
            for host in world.hosts() {
                incidents::check_authors(&world, &self.session, &keyspace, host).await?;
            }
        }
        self.stop_all().await
    }

    async fn finish_moves_and_repairs(&self) -> Checked {
        let world = &self.world;
        let nodes = || world.hosts().filter_map(|host| world.node(host));
        let is_repaired = || nodes().all(|node| node.repair_status().damaged_groups.is_empty());
        world
            .wait_for(rule!("damage-unrepaired"), "the repair of all known damage", is_repaired)
            .await?;
        let is_placed = || {
            nodes().all(|node| {
                !node.cluster_state().catalogue.placements().any(|(_, it)| it.is_moving())
            })
        };
        world.wait_for(rule!("misplaced"), "the moves to end", is_placed).await
    }

    /// Returns the default keyspace, and the workload's if that is another one.
    fn keyspaces(&self) -> Vec<Keyspace> {
        let mut keyspaces = vec![Keyspace::default()];
        keyspaces.extend(self.world.keyspace().filter(|it| it.group != GroupId::ROOT));
        keyspaces
    }

    /// Checks that every member serves a linearizable read of all keys.
    async fn serve_everywhere(&self) {
        for keyspace in self.keyspaces() {
            for host in self.world.hosts() {
                self.await_read(&keyspace, host, everything()).await;
            }
        }
    }

    /// Repeats a read at `host` until it is served, and returns its revision. Replaces the member
    /// if it cannot start because of damage.
    async fn await_read(&self, keyspace: &Keyspace, host: usize, range: RangeRequest) -> i64 {
        let world = &self.world;
        let goal = format!("member {host} to answer a read of group {}", keyspace.group);
        loop {
            let read = async {
                // The member may still be in its last attempt to start.
                while world.with(host, |it| it.condition != Condition::Lost || it.process.is_some())
                {
                    if let Some(revision) = self.read(keyspace, host, range.clone()).await {
                        return Some(revision);
                    }
                }
                None
            };
            if let Some(revision) = world.finish(&goal, read).await {
                return revision;
            }
            world.recorder.fired(Fault::ReplaceLost);
            Box::pin(membership::replace(world, host, 0)).await;
            world.recorder.mattered(Fault::ReplaceLost);
        }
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
        self.serve_everywhere().await;
        Ok(())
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
        world
            .wait_for(rule!("not-converged"), "all members to apply every entry", is_converged)
            .await?;
        let is_delivered = || {
            let revision = lock(&world.checker).revision(keyspace.group);
            self.watchers.iter().all(|watcher| watcher.has_reached(&keyspace, revision))
        };
        let waited = world.wait_for(rule!("watch-silent"), "the watchers", is_delivered).await;
        waited.map_err(|mut violation| {
            let done: Vec<i64> = self.watchers.iter().map(|watcher| watcher.done()).collect();
            let revision = lock(&world.checker).revision(keyspace.group);
            violation.detail +=
                &format!("\n  the watchers are at {done:?} of {revision} revisions");
            violation
        })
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
        let placements = self.placements(group);
        let range = RangeRequest { serializable: true, ..everything() };
        let revision = self.await_read(keyspace, host, range).await;
        let channel = self.session.channel(keyspace, host);
        let leases =
            LeaseClient::new(channel.clone()).lease_leases(pb::LeaseLeasesRequest {}).await;
        let lease_error = leases.as_ref().err().cloned();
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
                    "member {host} has the wrong leases{}",
                    contrast(("found", &leases), ("expected", &expected))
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
        // A move or damage may fail these calls, and nothing else.
        let has_moved =
            placements != self.placements(group) || placements.iter().any(Placement::is_moving);
        let may_fail = has_moved || world.with(host, |it| it.condition == Condition::Damaged);
        ensure!(
            may_fail || hash.is_ok() && lease_error.is_none(),
            "no-service",
            "member {host} fails in a settled cluster: {lease_error:?}, {hash:?}"
        );
        hash.map_or(Ok(()), |hash| lock(&world.checker).hash_kv(group, host, hash.get_ref()))
    }

    /// Returns the group's placement as each member knows it.
    fn placements(&self, group: GroupId) -> Vec<Placement> {
        let nodes = self.world.hosts().filter_map(|host| self.world.node(host));
        nodes.filter_map(|node| node.cluster_state().catalogue.placement(group).cloned()).collect()
    }

    async fn stop_all(&self) -> Checked {
        // The self-test for `stop-hangs` skips the stop request, so that the check fails.
        if !is_corrupted("stop-hangs") {
            self.world.hosts().for_each(|host| self.world.terminate(host));
        }
        let gone = || self.world.hosts().all(|host| self.world.with(host, |m| m.process.is_none()));
        self.world.wait_for(rule!("stop-hangs"), "the members to exit as requested", gone).await
    }
}
