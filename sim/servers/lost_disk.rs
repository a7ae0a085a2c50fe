//! A member loses its disk and keeps the flags of its first start, as under kubeadm or Helm.
//!
//! The scenario has a cluster of its own, which was grown from one member or began with three. The
//! wiped member may be cut off at first, and then serves if its flags name no peer. Once its peers
//! can reach it, it must stop and stay stopped. After it has been replaced it must join, and still
//! have the writes that it acknowledged. Another member may be undialable throughout.
//!
//! The first member may get a copy of its disk from before the cluster grew instead. Without that,
//! its peers cannot prove who they are, and must not stop it once it has auth or is an hour old.

use super::launch::{initial_cluster, peer_url};
use super::operator::enable_auth;
use super::retry::{Client, done_or};
use super::select::{First, race};
use super::world::{Role, World};
use crate::checkers::invariants::control::control;
use crate::plan::{MS, Plan, SECOND};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb as pb;
use quorate::kv::types::ApiError;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::boot::{
    self,
    probation::{self, Probation},
};
use quorate_engine::io::{Disk, MemDisk};
use std::path::Path;
use std::sync::Arc;

const POLL_US: u64 = 20 * MS;
/// The time in which a peer reaches a member after the network has healed: its old stream and one
/// dial time out, and it backs off once. Also covers the member's shutdown.
pub const REACHED_US: u64 = 12 * SECOND;
const WAL_DIR: &str = "/elsewhere/wal";

pub fn plan(seed_plan: &Plan) -> Plan {
    let mut plan = super::operator::plan(seed_plan);
    plan.members = 3;
    plan
}

pub async fn run(world: &Arc<World>) -> Checked {
    let scenario = Scenario { client: Client::impatient(world.clone(), "lost-disk"), world };
    world.run_scenario("the replacement of a lost disk", Box::pin(scenario.run())).await
}

/// Heals the network, and checks that the wiped member on `host` then exits, or at least has no leader.
async fn check_stops(world: &World, host: usize, must_exit: bool) -> Checked {
    world.hosts().for_each(|other| world.fabric.heal_link(other, host));
    let until_us = world.recorder.now_us() + REACHED_US;
    while world.with(host, |it| it.process.is_some()) && world.recorder.now_us() < until_us {
        world.pause_us(POLL_US).await;
    }
    let is_running = world.with(host, |it| it.process.is_some());
    let has_leader = world.node(host).is_some_and(|node| node.has_leader());
    world.kill(host, false);
    check_not_serving(host, is_running && must_exit || has_leader)
}

fn check_not_serving(host: usize, is_running: bool) -> Checked {
    ensure!(
        !is_running,
        "second-cluster",
        "machine {host} was wiped, and runs under its old IDs although its peers have reached it"
    );
    Ok(())
}

/// Checker self-test for `second-cluster`.
pub fn self_check() {
    control("second-cluster", |corrupt| check_not_serving(0, corrupt));
}

struct Scenario<'a> {
    world: &'a Arc<World>,
    client: Client,
}

impl Scenario<'_> {
    async fn run(&self) -> Checked {
        let (world, chance) = (self.world, |one_in| self.client.draw(one_in) == 0);
        let is_grown = !chance(4);
        let host = usize::from(chance(5));
        let (others, is_sole_founder) = ([1 - host, 2], is_grown && host == 0);
        let has_wal_dir = chance(2);
        if has_wal_dir {
            self.set_flag(host, "wal-dir", WAL_DIR);
        }
        let has_undialable = chance(3);
        if has_undialable {
            world.fabric.make_undialable(2);
        }
        let early_copy = self.form_cluster(is_grown).await;
        self.put(host, "first").await;
        for other in others {
            self.check_keys(other, "first").await?;
        }

        let old_id = world.with(host, |it| it.member).expect("the member has run").0;
        world.recorder.fired(Fault::Wipe);
        if is_sole_founder && chance(3) {
            self.check_established_member_stays().await?;
        }
        self.wipe(host);
        if let Some(copy) = early_copy.filter(|_| is_sole_founder && chance(3)) {
            world.with(host, |it| it.exchange_disk(copy));
            self.backdate_first_start(host, 61);
        }
        if chance(2) {
            others.iter().for_each(|other| world.fabric.cut(*other, host, Fault::Partition));
        }
        world.sleep_us(self.client.draw(2 * SECOND)).await;
        let mut has_write = self.start(host).await && is_sole_founder && self.try_put(host).await;
        if chance(3) {
            world.kill(host, true);
            self.backdate_first_start(host, 59);
            self.start(host).await;
        }
        // A member with peers in its flags exits only when most of them have refused its calls.
        check_stops(world, host, is_sole_founder || !has_undialable).await?;
        world.recorder.mattered(Fault::Wipe);
        if is_sole_founder {
            others.iter().for_each(|other| world.fabric.cut(*other, host, Fault::Partition));
            check_not_serving(host, self.start(host).await)?;
            others.iter().for_each(|other| world.fabric.heal_link(*other, host));
        }

        let remove = |channel| async move {
            let request = pb::MemberRemoveRequest { id: old_id };
            done_or(
                ClusterClient::new(channel).member_remove(request).await,
                &ApiError::MemberNotFound,
            )
        };
        self.client.retry("remove", &others, remove).await;
        self.add(host, others[0]).await;
        if chance(3) {
            self.wipe(host);
            has_write = false;
        } else if !chance(4) {
            world.with(host, |it| it.disk.set_crash_after(1 + self.client.draw(12)));
        }
        self.supervise(host, |id| id != old_id).await;
        self.check_keys(host, "first").await?;
        if has_write {
            self.open_kept_files(host, has_wal_dir).await;
            self.check_keys(host, "second").await?;
        }
        Ok(())
    }

    /// Lets the wiped first member become established before its peers reach it.
    async fn check_established_member_stays(&self) -> Checked {
        let (world, has_auth) = (self.world, self.client.draw(2) == 0);
        self.wipe(0);
        (1..3).for_each(|other| world.fabric.cut(other, 0, Fault::Partition));
        self.supervise(0, |_| true).await;
        if has_auth {
            self.client.retry("enable auth", &[0], enable_auth).await;
        }
        // After this crash, only the WAL may know that auth is enabled.
        world.kill(0, false);
        self.backdate_first_start(0, if has_auth { 0 } else { 61 });
        (1..3).for_each(|other| world.fabric.heal_link(other, 0));
        self.start(0).await;
        world.pause_us(REACHED_US).await;
        ensure!(
            world.node(0).is_some_and(|node| node.has_leader()),
            "unwanted-stop",
            "an unproven caller has stopped an established member (auth: {has_auth})\n  {}",
            world.states()
        );
        Ok(())
    }

    /// Moves the first start of a stopped member into the past, if the member has recorded it.
    fn backdate_first_start(&self, host: usize, minutes: u64) {
        let disk: Arc<dyn Disk> = Arc::new(self.world.with(host, |it| it.disk.clone()));
        let wal_dir = self.world.with(host, |it| it.flags.get("wal-dir").cloned());
        let dir = Path::new("/data");
        if let Ok(Some((owner, _))) = boot::whose(&disk, dir, wal_dir.as_deref().map(Path::new))
            && let Ok(Some(Probation::Since(ms))) = Probation::read(&*disk, dir, owner.incarnation)
        {
            let earlier = Probation::Since(ms - minutes * 60_000);
            earlier.write(&*disk, dir, owner.incarnation).expect("this disk has no faults");
        }
    }

    /// For a grown cluster, returns a copy of the first member's disk from when it was alone.
    async fn form_cluster(&self, is_grown: bool) -> Option<MemDisk> {
        let mut early_copy = None;
        for host in self.world.hosts() {
            if !is_grown {
                self.start(host).await;
                continue;
            }
            self.set_flag(host, "initial-cluster", &initial_cluster(host + 1));
            if host > 0 {
                early_copy.get_or_insert_with(|| self.world.with(0, |it| it.disk.fork()));
                self.set_flag(host, "initial-cluster-state", "existing");
                self.add(host, 0).await;
            }
            self.supervise(host, |_| true).await;
        }
        for host in self.world.hosts() {
            self.supervise(host, |_| true).await;
        }
        early_copy
    }

    /// Restarts the member whenever it exits, until it is registered under an ID that `fits`.
    async fn supervise(&self, host: usize, fits: impl Fn(u64) -> bool) {
        let is_registered = || {
            self.world.node(host).is_some_and(|node| {
                let id = node.member_id();
                fits(id.0)
                    && node.members().iter().any(|it| it.id == id && it.incarnation.is_some())
            })
        };
        while !is_registered() {
            if self.world.with(host, |it| it.process.is_none()) {
                self.start(host).await;
            }
            self.world.sleep_us(POLL_US).await;
        }
        self.world.liveness.step_done();
    }

    /// Stops the cluster, and starts the member on the files that it has set aside.
    async fn open_kept_files(&self, host: usize, has_wal_dir: bool) {
        self.world.hosts().for_each(|it| self.world.kill(it, false));
        let kept = "/data/superseded";
        let _ = self.world.with(host, |it| it.disk.unlink(&Path::new(kept).join(probation::FILE)));
        self.set_flag(host, "data-dir", kept);
        if has_wal_dir {
            self.set_flag(host, "wal-dir", &format!("{WAL_DIR}/superseded"));
        }
        self.start(host).await;
    }

    fn set_flag(&self, host: usize, flag: &'static str, value: &str) {
        self.world.with(host, |it| it.flags.insert(flag, value.to_owned()));
    }

    fn wipe(&self, host: usize) {
        self.world.kill(host, self.client.draw(2) == 0);
        self.world.with(host, |it| it.disk = MemDisk::new(self.client.draw(u64::MAX)));
    }

    /// Starts the member, and returns false if the start is refused.
    async fn start(&self, host: usize) -> bool {
        self.world.with(host, |it| it.served.clear());
        self.world.start(host, Role::Operated);
        while self.world.with(host, |it| it.process.as_ref().is_some_and(|it| it.front.is_none())) {
            self.world.sleep_us(POLL_US).await;
        }
        self.world.front(host).is_some()
    }

    async fn add(&self, host: usize, through: usize) {
        let is_added = || {
            self.world.node(through).is_some_and(|node| {
                node.members()
                    .iter()
                    .any(|it| it.peer_urls == [peer_url(host)] && it.name.is_empty())
            })
        };
        while !is_added() {
            let request =
                pb::MemberAddRequest { peer_ur_ls: vec![peer_url(host)], is_learner: false };
            let mut cluster = ClusterClient::new(self.client.channel(through));
            let _ = self.client.attempt(cluster.member_add(request)).await;
            self.world.sleep_us(SECOND / 2).await;
        }
        self.world.liveness.step_done();
    }

    async fn put(&self, host: usize, key: &'static str) {
        let put = |channel| async move {
            KvClient::new(channel)
                .put(pb::PutRequest { key: key.into(), ..Default::default() })
                .await
        };
        self.client.retry("put", &[host], put).await;
    }

    async fn try_put(&self, host: usize) -> bool {
        matches!(race(self.put(host, "second"), self.world.sleep_us(SECOND)).await, First::A(()))
    }

    /// Checks that `only` is the one key that the member on `host` serves.
    async fn check_keys(&self, host: usize, only: &str) -> Checked {
        let range = |channel| async move {
            let all =
                pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
            KvClient::new(channel).range(all).await
        };
        let kvs = self.client.retry("range", &[host], range).await.0.into_inner().kvs;
        ensure!(
            kvs.len() == 1 && kvs[0].key == only.as_bytes(),
            "second-cluster",
            "machine {host} must serve only the key {only}, but has {kvs:?}"
        );
        Ok(())
    }
}
