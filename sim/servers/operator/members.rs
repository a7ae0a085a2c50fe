//! Steps that crash, stop, start and replace members.

use super::refusals::{Files, is_refused, is_unchanged, is_usable};
use super::survivor::RemovedMember;
use super::{Operator, WAL_DIR, client};
use crate::plan::{MS, SECOND};
use crate::servers::net::address;
use crate::servers::retry::done_or;
use crate::servers::rpc::Channel;
use crate::servers::select::race;
use crate::servers::world::Role;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::{etcdserverpb as pb, quorate as own};
use quorate::kv::types::ApiError;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::io::MemDisk;

const POLL_US: u64 = 5 * MS;
/// The longest time that a removed member keeps running (docs/operate/members.md), and its shutdown.
const REMOVED_EXIT_US: u64 = 62 * SECOND;

impl Operator {
    pub(super) fn disk(&self, host: usize) -> MemDisk {
        self.world.with(host, |machine| machine.disk.clone())
    }

    /// Gives a stopped machine an empty disk.
    pub(super) fn wipe(&self, host: usize) {
        let disk = MemDisk::new(self.client.draw(u64::MAX));
        self.world.with(host, |machine| {
            machine.exchange_disk(disk);
            machine.served.clear();
            machine.flags.retain(|flag, _| *flag == "initial-cluster-token");
        });
    }

    async fn wait_for_exit(&self, host: usize) {
        while self.world.with(host, |machine| machine.process.is_some()) {
            self.world.sleep_us(POLL_US).await;
        }
    }

    /// Returns why the machine's latest process has exited, if it has.
    pub(super) fn exit_of(&self, host: usize) -> Option<String> {
        self.world.with(host, |machine| machine.end.clone()).map(|(_, reason)| reason)
    }

    pub(super) async fn exit_within(&self, host: usize, us: u64) -> Option<String> {
        race(self.wait_for_exit(host), self.world.pause_us(us)).await;
        self.exit_of(host)
    }

    pub(super) fn check_member_count(&self, step: &str, host: usize, count: usize) -> Checked {
        let members = self.world.node(host).map(|node| node.members()).unwrap_or_default();
        ensure!(
            members.len() == count,
            "operator-state",
            "member {host} must list {count} members after {step}, but lists {members:?}"
        );
        Ok(())
    }

    pub(super) fn cut_off(&self, host: usize) {
        for other in self.world.hosts().filter(|other| *other != host) {
            self.world.fabric.cut(host, other, Fault::Partition);
            self.world.fabric.cut(other, host, Fault::Partition);
        }
    }

    /// Starts the member, and returns whether it accepts requests. A refused start must leave the
    /// disk unchanged.
    pub(super) async fn try_start(&self, host: usize) -> Result<bool, Violation> {
        let before = Files::of(&self.disk(host));
        self.world.liveness.step_done();
        let has_started = self.launch(host).await;
        if !has_started {
            let what = format!("the start of {host} ({:?})", self.exit_of(host));
            is_unchanged(&what, &before, &self.disk(host))?;
        }
        Ok(has_started)
    }

    /// Starts a process, and returns whether it comes to serve. Until then the nemesis leaves it alone,
    /// so that an exit is the process's own.
    async fn launch(&self, host: usize) -> bool {
        self.world.with(host, |machine| machine.busy = true);
        self.world.start(host, Role::Operated);
        let has_process = || self.world.with(host, |machine| machine.process.is_some());
        while has_process() && self.world.front(host).is_none() {
            self.world.sleep_us(POLL_US).await;
        }
        self.world.with(host, |machine| machine.busy = false);
        has_process()
    }

    /// Starts the member with the correct flags, and checks that the start succeeds.
    pub(super) async fn start(&self, host: usize) -> Checked {
        let has_started = self.try_start(host).await?;
        let end = self.world.with(host, |machine| machine.end.clone());
        is_usable(&format!("the directory of member {host}"), has_started, &end)
    }

    /// Starts a member for the first time. The power may fail at a random write before it serves,
    /// in which case it is started again.
    pub(super) async fn start_and_maybe_lose_power(&self, host: usize) -> Checked {
        if self.chance(2) && self.start_and_lose_power(host, 1 + self.client.draw(60)).await {
            return Ok(());
        }
        self.start(host).await
    }

    /// Starts a member, and cuts the power at its `nth` disk operation. Returns true if it serves before that.
    pub(super) async fn start_and_lose_power(&self, host: usize, nth: u64) -> bool {
        let disk = self.disk(host);
        disk.set_crash_after(nth);
        let has_started = self.launch(host).await;
        disk.clear_crash_after();
        self.world.liveness.step_done();
        has_started
    }

    /// Starts the member with one wrong flag, and then with the correct flags if that start is
    /// refused.
    pub(super) async fn start_with_one_wrong_flag(&self, host: usize) -> Checked {
        let right = self.world.with(host, |machine| machine.flags.clone());
        let mut wrong = right.clone();
        match self.client.draw(4) {
            0 => drop(wrong.insert("initial-cluster-token", "mistyped".to_string())),
            1 => drop(wrong.insert("initial-cluster-state", "existing".to_string())),
            _ if wrong.remove("wal-dir").is_some() => {}
            _ => drop(wrong.insert("wal-dir", WAL_DIR.to_string())),
        }
        self.world.recorder.fired(Fault::WrongFlags);
        self.world.recorder.note(|| format!("{host} is started with {wrong:?}"));
        let wal_dir = wrong.get("wal-dir").cloned();
        self.world.with(host, |machine| machine.flags = wrong);
        let has_started = self.try_start(host).await?;
        self.world.with(host, |machine| machine.flags = right);
        if !has_started {
            self.world.recorder.mattered(Fault::WrongFlags);
            return self.start(host).await;
        }
        // The start with the wrong flag succeeded. Keep its `--wal-dir` for later starts, because
        // the WAL is now in that directory.
        self.world.with(host, |machine| {
            machine.flags.remove("wal-dir");
            machine.flags.extend(wal_dir.map(|dir| ("wal-dir", dir)));
        });
        Ok(())
    }

    pub(super) async fn crash(&mut self) -> Checked {
        match self.chance(2) {
            true => self.crash_members(&[self.client.any_host()]).await,
            false => self.crash_members(&self.world.hosts().collect::<Vec<_>>()).await,
        }
    }

    pub(super) async fn crash_members(&mut self, hosts: &[usize]) -> Checked {
        self.backup.end_coverage();
        hosts.iter().for_each(|host| self.world.kill(*host, self.chance(2)));
        self.expose_starts();
        for &host in hosts {
            self.pause(MS, SECOND).await;
            self.start(host).await?;
        }
        self.recover("a crash").await
    }

    /// Stops all members gracefully, and checks that the first to restart serves serializable reads
    /// without a quorum.
    pub(super) async fn stop_all_and_start_one(&mut self) -> Checked {
        self.check_cluster("the previous step").await?;
        self.backup.end_coverage();
        for host in self.world.hosts() {
            self.world.terminate(host);
            self.pause(0, 300 * MS).await;
        }
        for host in self.world.hosts() {
            self.wait_for_exit(host).await;
        }
        let first = self.client.any_host();
        self.start(first).await?;
        ensure!(
            self.disk(first).fork().contents("/data/member/clean-shutdown").is_none(),
            "served-stale",
            "member {first} runs, but would take a power failure for a graceful stop"
        );
        // A login needs a quorum, so with auth the member can only ask for one.
        let channel = self.client.channel(first).within(DEFAULT_KEYSPACE);
        let range = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let read = done_or(KvClient::new(channel).range(range).await, &ApiError::UserEmpty);
        is_usable(&format!("member {first} after a graceful stop"), read.is_ok(), &read.err())?;
        self.expose_starts();
        for host in self.world.hosts().filter(|host| *host != first) {
            self.start(host).await?;
        }
        self.recover("a graceful stop").await
    }

    pub(super) async fn start_with_wrong_flags(&mut self) -> Checked {
        let host = self.client.any_host();
        self.backup.end_coverage();
        self.world.kill(host, self.chance(2));
        self.start_with_one_wrong_flag(host).await?;
        self.recover("a start with a wrong flag").await
    }

    /// Removes a member, and lets its machine join again with an empty disk, possibly as a learner.
    pub(super) async fn replace_member(&mut self) -> Checked {
        let host = self.client.any_host();
        let others: Vec<usize> = self.world.hosts().filter(|other| *other != host).collect();
        let Some(node) = self.world.node(host).filter(|_| !others.is_empty()) else {
            return Ok(());
        };
        self.backup.end_coverage();
        let id = node.member_id().0;
        let remove = |channel: Channel| async move {
            // Drain the member first, because it may hold a keyspace's last replica.
            let drain = own::SitesRequest { member: id, drained: Some(true), zone: None };
            done_or(
                KeyspacesClient::new(channel.clone()).sites(drain).await,
                &ApiError::MemberNotFound,
            )?;
            let answer =
                ClusterClient::new(channel).member_remove(pb::MemberRemoveRequest { id }).await;
            done_or(answer, &ApiError::MemberNotFound)
        };
        self.client.retry("remove", &others, remove).await;
        self.pause(0, 100 * MS).await;
        // A fault would restart the removed member.
        self.exposure.end().await;
        self.world.kill(host, false);
        if node.members().iter().all(|it| it.id.0 != id) {
            let (disk, config) = (self.disk(host).fork(), self.boot_config(host));
            self.removed = Some(RemovedMember { host, disk, config });
        }
        let is_learner = self.chance(2);
        let served = self.world.with(host, |machine| std::mem::take(&mut machine.served));
        let add = |channel| async move {
            let peer_ur_ls = vec![format!("http://{}", address(host))];
            let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
            done_or(ClusterClient::new(channel).member_add(request).await, &ApiError::PeerUrlExists)
        };
        self.client.retry("add", &others, add).await;
        for &other in &others {
            self.client.retry("read", &[other], |channel| client::read(channel, false)).await;
        }
        if self.chance(2) {
            self.world.start(host, Role::Operated);
            let exit = self.exit_within(host, REMOVED_EXIT_US).await;
            is_refused(
                "the start of a removed member on its old files",
                exit.map(|it| it.to_lowercase()),
                "removed",
            )?;
        }
        self.wipe(host);
        self.world.with(host, |machine| {
            machine.flags.insert("initial-cluster-state", "existing".to_string());
            // Keep the record of what the removed member served. The new member on this machine
            // must never serve an older state.
            machine.served = served;
        });
        if is_learner {
            let (flags, cause) = ([("max-learners", "0")], "too many learner members");
            self.check_refused_start("--max-learners=0", host, MemDisk::new(1), &flags, cause)
                .await?;
        }
        self.start_and_maybe_lose_power(host).await?;
        self.expose_starts();
        if is_learner {
            let id = self.world.with(host, |it| it.member).expect("the member has run").0;
            let promote = |channel| async move {
                let request = pb::MemberPromoteRequest { id };
                done_or(
                    ClusterClient::new(channel).member_promote(request).await,
                    &ApiError::NotLearner,
                )
            };
            self.client.retry("promote", &others, promote).await;
        }
        self.recover("a join").await
    }

    /// Runs after a disturbance, such as a crash. Checks that the cluster has lost no data. Also
    /// begins a new period for which point-in-time restores from the continuous backup must
    /// succeed.
    pub(super) async fn recover(&mut self, from: &str) -> Checked {
        self.check_cluster(from).await?;
        self.backup.begin_coverage();
        Ok(())
    }
}
