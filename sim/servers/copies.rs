//! Any subset of the members is cloned, wiped, or reverted to a disk image. The members that have
//! the acknowledged writes must keep running and keep those writes, and no other may serve without
//! them once the two sides are in contact. The same holds after a restore that misses some members,
//! and for a member with a forgotten `--force-new-cluster`.
//!
//! The scenario has a cluster of three or five members, and as many spare machines for the clones.

use super::flags::TOKEN;
use super::launch::{initial_cluster, peer_url};
use super::lost_disk::REACHED_US;
use super::operator::files::put_file;
use super::retry::Client;
use super::rpc::Channel;
use super::world::{Role, World};
use crate::checkers::invariants::control::control;
use crate::plan::{Plan, SECOND};
use pb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::quorate::KeyspaceCreateRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::backup::{self, RestoreOptions};
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::member::RestoreConfig;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::cluster::membership::member_id;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::types::{Incarnation, Member};
use std::path::Path;
use std::sync::Arc;
use tonic::Status;

const PRECIOUS: &str = "precious";
/// The documented time after which a member's peers have saved its WAL position.
const REMEMBERED_US: u64 = 2 * SECOND;

pub fn plan(seed_plan: &Plan) -> Plan {
    let mut plan = super::operator::plan(seed_plan);
    plan.members = 2 * if plan.stream("copies-size").chance(1, 4) { 5 } else { 3 };
    // Depending on the number of writes, a member that returns meets the log or only a snapshot.
    (plan.trim_keep_entries, plan.tail_entries) = (10, 5);
    plan.faults.remove(&Fault::Settings);
    plan
}

pub async fn run(world: &Arc<World>) -> Checked {
    let client = Client::impatient(world.clone(), "copies");
    let keyspace = if client.draw(3) == 0 { "named" } else { DEFAULT_KEYSPACE };
    let members = Vec::from_iter(0..world.plan.members / 2);
    let scenario = Scenario { world, client, members, keyspace };
    world.run_scenario("the meeting of members and their copies", Box::pin(scenario.run())).await
}

fn check_kept(holds: bool, what: &str) -> Checked {
    ensure!(holds, "original-lost", "{what}");
    Ok(())
}

fn check_gave_way(holds: bool, what: &str) -> Checked {
    ensure!(holds, "copy-serves", "{what}");
    Ok(())
}

/// Checker self-tests for `original-lost` and `copy-serves`.
pub fn self_check() {
    control("original-lost", |corrupt| check_kept(!corrupt, "the original has exited"));
    control("copy-serves", |corrupt| check_gave_way(!corrupt, "the copy serves"));
}

/// What a member has after the outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Intact,
    /// Its own disk, but it has been down since the images were taken.
    Behind,
    Reverted,
    Wiped,
}

struct Scenario<'a> {
    world: &'a Arc<World>,
    client: Client,
    members: Vec<usize>,
    keyspace: &'static str,
}

impl Scenario<'_> {
    async fn run(&self) -> Checked {
        for host in self.world.hosts() {
            let member = host % self.members.len();
            self.set_flag(host, "name", &format!("m{member}"));
            self.set_flag(host, "initial-cluster", &initial_cluster(self.members.len()));
            self.set_flag(host, "initial-advertise-peer-urls", &peer_url(member));
            self.set_flag(host, "advertise-client-urls", &format!("http://m{member}:2379"));
        }
        self.restart(&self.members);
        for &host in &self.members {
            self.put(&[host], "first").await;
        }
        self.world.pause_us(REMEMBERED_US).await;
        match self.client.draw(10) {
            0 | 1 => self.clone_running_members().await,
            2 => self.clone_stopped_member().await,
            3 => self.revert_without_history().await,
            4 => self.restore_one_member().await,
            5 => self.forget_force_flag().await,
            _ => self.wipe_and_revert().await,
        }
    }

    async fn clone_running_members(&self) -> Checked {
        self.put(&self.members, PRECIOUS).await;
        self.world.pause_us(self.client.draw(2 * REMEMBERED_US)).await;
        let subset = 1 + self.client.draw((1 << self.members.len()) - 1);
        let cloned = self.members.iter().filter(|host| subset >> **host & 1 == 1);
        let clones = Vec::from_iter(cloned.map(|host| self.clone_machine(*host)));
        let is_busy = self.chance(2);
        for second in 0..=REACHED_US / SECOND {
            if second == 1 {
                self.restart(&clones);
            }
            self.check_running(&self.members)?;
            if is_busy {
                self.put(&self.members, "meanwhile").await;
            }
            self.world.pause_us(SECOND).await;
        }
        self.check_exited(&clones, "Duplicate")?;
        self.world.recorder.mattered(Fault::Copies);
        // The clones must not take the places of members that restart.
        self.restart(&clones);
        self.restart(&self.members);
        self.check_all_serve().await?;
        self.check_exited(&clones, "Duplicate")
    }

    /// The clone takes the member's place, as if the member had moved.
    async fn clone_stopped_member(&self) -> Checked {
        let (world, host) = (self.world, self.client.draw(self.members.len() as u64) as usize);
        let others = Vec::from_iter(self.members.iter().copied().filter(|other| *other != host));
        self.put(&self.members, PRECIOUS).await;
        world.pause_us(REMEMBERED_US).await;
        let position = || world.node(others[0]).map(|node| node.status().commit_index);
        let before = position();
        world.kill(host, false);
        let clone = self.clone_machine(host);
        // The clone's starts alone must not count against the original.
        for _ in 0..2 {
            self.restart(&[clone]);
            self.check_has(clone, PRECIOUS).await?;
        }
        world.recorder.mattered(Fault::Copies);
        if self.chance(2) {
            self.put(&[clone], "moved").await;
            world.pause_us(REMEMBERED_US).await;
            self.restart(&[host]);
            world.pause_us(REACHED_US).await;
            self.check_running(&[others, vec![clone]].concat())?;
            self.check_exited(&[host], "")?;
            return self.check_has(clone, "moved").await;
        }
        world.pause_us(REMEMBERED_US).await;
        world.kill(clone, false);
        // After an election, the original does lack what its clone has acknowledged.
        if position() != before || self.keyspace != DEFAULT_KEYSPACE {
            return self.check_running(&others);
        }
        self.restart(&[host]);
        self.check_all_serve().await
    }

    async fn wipe_and_revert(&self) -> Checked {
        use Fate::{Behind, Intact, Reverted, Wiped};
        let (world, quorum) = (self.world, self.members.len() / 2 + 1);
        let choices = match self.client.draw(4) {
            0 => [Intact, Wiped, Wiped, Wiped],
            1 => [Intact, Wiped, Reverted, Reverted],
            _ => [Intact, Reverted, Reverted, Reverted],
        };
        let mut fates =
            Vec::from_iter(self.members.iter().map(|_| choices[self.client.draw(4) as usize]));
        for (fate, is_drawn) in [(Behind, self.chance(3)), (Intact, !self.chance(8))] {
            if is_drawn && !fates.contains(&fate) {
                fates[self.client.draw(self.members.len() as u64) as usize] = fate;
            }
        }
        world.recorder.note(|| format!("the members' fates are {fates:?}"));
        let with = |wanted: &[Fate]| {
            Vec::from_iter((0..fates.len()).filter(|host| wanted.contains(&fates[*host])))
        };
        let (intact, others) = (with(&[Intact]), with(&[Behind, Reverted, Wiped]));
        self.cause_outage(&fates, self.chance(2)).await;

        if self.chance(3) {
            self.links(&intact, &others, |from, to| world.fabric.cut(from, to, Fault::Partition));
            self.restart(&intact);
        }
        self.restart(&with(&[Wiped]));
        world.pause_us(SECOND).await;
        self.restart(&with(&[Behind, Reverted]));
        // A member that knows the first cluster stops a second one.
        let mut younger = with(&[Behind, Reverted]);
        if younger.is_empty() {
            younger = with(&[Wiped]);
        }
        let has_written = younger.len() >= quorum && !self.chance(4);
        if has_written {
            for _ in 0..=self.client.draw(60) {
                self.put(&younger, "other").await;
            }
            world.pause_us(REMEMBERED_US).await;
            if self.chance(2) {
                self.restart(&younger);
                self.put(&younger, "other").await;
            }
        }
        if intact.is_empty() {
            // Nothing shows that anything is missing.
            return self.check_running(&younger);
        }
        self.links(&intact, &others, |from, to| world.fabric.heal_link(from, to));
        self.restart(&Vec::from_iter(
            intact.iter().copied().filter(|host| !self.is_running(*host)),
        ));
        world.pause_us(REACHED_US).await;
        self.check_running(&with(&[Intact, Behind]))?;
        let verdict = self.check_none_serves_less().await;
        world.recorder.mattered(Fault::Copies);
        self.check_survivor_has(intact[0], PRECIOUS).await?;
        verdict?;

        // The verdict must hold without its witness.
        world.kill(intact[0], false);
        let stopped = if has_written { with(&[Reverted, Wiped]) } else { with(&[Reverted]) };
        self.restart(&stopped);
        world.pause_us(2 * REMEMBERED_US).await;
        self.check_none_serves_less().await
    }

    /// Every disk is lost, and only the first member is restored. The others start empty, before or
    /// after it.
    async fn restore_one_member(&self) -> Checked {
        let (world, missed) = (self.world, &self.members[1..]);
        let mut fates = vec![Fate::Wiped; self.members.len()];
        fates[0] = Fate::Intact;
        self.cause_outage(&fates, false).await;
        let restored = self.restored_disk();
        world.with(0, |machine| machine.exchange_disk(restored));

        let has_run = self.chance(2);
        if has_run {
            self.restart(missed);
            self.put(missed, "other").await;
        }
        self.restart(&[0]);
        world.pause_us(self.client.draw(2 * SECOND)).await;
        if !has_run {
            self.restart(missed);
        }
        world.pause_us(REACHED_US).await;
        world.recorder.mattered(Fault::Copies);
        self.check_running(&[0])?;
        self.check_exited(missed, "")?;

        // The verdict must hold without its witness.
        if has_run {
            world.kill(0, false);
            self.restart(missed);
            world.pause_us(REMEMBERED_US).await;
            self.check_exited(missed, "initial state mismatch")?;
        }
        self.check_survivor_has(0, PRECIOUS).await
    }

    /// Returns a disk on which the first member is restored from its own files, under the old token
    /// or a new one.
    fn restored_disk(&self) -> MemDisk {
        let (old, disk) = (self.image(0), MemDisk::new(self.client.draw(u64::MAX)));
        for path in old.files() {
            let relative = path.strip_prefix("/").expect("the path is absolute");
            let contents = old.contents(&path).expect("the file is listed");
            put_file(&disk, &Path::new("/old").join(relative), &contents);
        }

        let token = if self.chance(2) { TOKEN } else { "restored" };
        let member = |host: &usize| {
            let peer_urls = vec![peer_url(*host)];
            let id = member_id(&peer_urls, token, None);
            Member { id, name: format!("m{host}"), peer_urls, ..Member::default() }
        };
        let members = self.members.iter().map(member).collect();
        let incarnation = Incarnation(self.client.draw(u64::MAX) | 1);
        let mut config = RestoreConfig::new("/data", members, member(&0).id, incarnation);
        config.wal.segment_bytes = self.world.plan.segment_bytes;

        let options = RestoreOptions { skip_hash_check: true, ..Default::default() };
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        backup::restore_file(&shared, Path::new("/old/data/member/snap/db"), &options, &config)
            .expect("the member's files are intact");
        disk
    }

    /// A member that lacks a write starts first after a power failure, and still has the flag.
    async fn forget_force_flag(&self) -> Checked {
        let (world, others) = (self.world, &self.members[1..]);
        world.recorder.fired(Fault::Copies);
        self.set_flag(0, "force-new-cluster", "true");
        self.restart(&[0]);
        self.put(&[0], "other").await;
        world.kill(0, true);

        self.put(others, PRECIOUS).await;
        others.iter().for_each(|host| world.kill(*host, true));
        self.restart(&[0]);
        world.pause_us(REACHED_US).await;
        self.restart(others);
        world.recorder.mattered(Fault::Copies);
        self.check_all_serve().await
    }

    /// Before cluster version 4, only Raft can notice that a majority was reverted.
    async fn revert_without_history(&self) -> Checked {
        let (world, reverted) = (self.world, &self.members[1..]);
        let mut fates = vec![Fate::Reverted; self.members.len()];
        fates[0] = Fate::Intact;
        self.cause_outage(&fates, false).await;
        for history in ["/data/member/history", "/data/member/wal/history"] {
            let _ = world.with(0, |machine| machine.disk.unlink(Path::new(history)));
        }
        self.restart(reverted);
        self.put(reverted, "other").await;
        for _ in 0..2 {
            self.restart(&[0]);
            world.pause_us(REACHED_US / 2).await;
            // A leader that has received the intact member's hashes raises CORRUPT.
            let put = |channel| async move {
                match self.try_put(channel, "other").await {
                    Err(status) if status.code() == tonic::Code::DataLoss => Ok(()),
                    written => written,
                }
            };
            for _ in 0..30 {
                self.client.retry("put", reverted, put).await;
            }
            world.pause_us(REMEMBERED_US).await;
            self.check_running(&[0])?;
        }
        self.check_survivor_has(0, PRECIOUS).await
    }

    /// Takes images, writes `PRECIOUS`, stops all members and replaces their disks. With
    /// `reuses_terms`, the members restart after the images, so that both sides elect in one term.
    async fn cause_outage(&self, fates: &[Fate], reuses_terms: bool) {
        let world = self.world;
        world.recorder.fired(Fault::Copies);
        let images = Vec::from_iter(self.members.iter().map(|host| self.image(*host)));
        let (behind, running): (Vec<usize>, Vec<usize>) =
            self.members.iter().partition(|host| fates[**host] == Fate::Behind);
        behind.iter().for_each(|host| world.kill(*host, false));
        if reuses_terms {
            self.restart(&running);
        }
        for &host in running.iter().cycle().take(10) {
            self.put(&[host], PRECIOUS).await;
        }
        world.pause_us(REMEMBERED_US).await;
        for (host, image) in images.into_iter().enumerate() {
            world.kill(host, self.chance(2));
            let disk = match fates[host] {
                Fate::Reverted => image,
                Fate::Wiped => MemDisk::new(self.client.draw(u64::MAX)),
                Fate::Intact | Fate::Behind => continue,
            };
            world.with(host, |machine| machine.exchange_disk(disk));
        }
    }

    fn check_running(&self, hosts: &[usize]) -> Checked {
        let what = format!("machines {hosts:?} must keep running\n  {}", self.world.states());
        check_kept(hosts.iter().all(|host| self.is_running(*host)), &what)
    }

    fn check_exited(&self, hosts: &[usize], reason: &str) -> Checked {
        hosts.iter().try_for_each(|&host| {
            let end = self.world.with(host, |machine| machine.end.clone());
            let what = format!("machine {host} must exit with {reason:?}, not {end:?}");
            check_gave_way(end.is_some_and(|(_, text)| text.contains(reason)), &what)
        })
    }

    async fn check_all_serve(&self) -> Checked {
        self.world.pause_us(2 * REMEMBERED_US).await;
        self.check_running(&self.members)?;
        for &host in &self.members {
            self.check_has(host, PRECIOUS).await?;
        }
        Ok(())
    }

    async fn check_none_serves_less(&self) -> Checked {
        for &host in self.members.iter().filter(|host| self.is_running(**host)) {
            let found = self.client.attempt(self.has(self.client.channel(host), PRECIOUS)).await;
            self.world.liveness.step_done();
            let what = format!("machine {host} serves without an acknowledged write");
            check_gave_way(!matches!(found, Ok(false)), &what)?;
        }
        Ok(())
    }

    /// Takes the documented way out, and checks that it loses nothing.
    async fn check_survivor_has(&self, host: usize, key: &'static str) -> Checked {
        self.members.iter().for_each(|member| self.world.kill(*member, false));
        self.set_flag(host, "force-new-cluster", "true");
        self.restart(&[host]);
        self.check_has(host, key).await
    }

    async fn check_has(&self, host: usize, key: &'static str) -> Checked {
        let (has_key, _) =
            self.client.retry("get", &[host], |channel| self.has(channel, key)).await;
        check_kept(has_key, &format!("machine {host} has lost the key {key}"))
    }

    async fn has(&self, channel: Channel, key: &'static str) -> Result<bool, Status> {
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        let response = KvClient::new(channel.within(self.keyspace)).range(request).await?;
        Ok(response.into_inner().count > 0)
    }

    async fn put(&self, hosts: &[usize], key: &'static str) {
        self.client.retry("put", hosts, |channel| self.try_put(channel, key)).await;
    }

    /// Writes `key`, and creates the keyspace if the cluster lacks it.
    async fn try_put(&self, channel: Channel, key: &'static str) -> Result<(), Status> {
        let request = pb::PutRequest { key: key.into(), ..Default::default() };
        let written = KvClient::new(channel.clone().within(self.keyspace)).put(request).await;
        if written.is_err() && self.keyspace != DEFAULT_KEYSPACE {
            let create = KeyspaceCreateRequest { name: self.keyspace.into(), ..Default::default() };
            KeyspacesClient::new(channel).create(create).await?;
        }
        written.map(drop)
    }

    /// Copies the disk of `host` to its spare machine, and returns that machine.
    fn clone_machine(&self, host: usize) -> usize {
        self.world.recorder.fired(Fault::Copies);
        self.world.abandon_history();
        let (clone, image) = (host + self.members.len(), self.image(host));
        self.world.with(clone, |machine| machine.disk = image);
        if self.chance(3) {
            self.set_flag(clone, "initial-advertise-peer-urls", &peer_url(clone));
        }
        clone
    }

    fn image(&self, host: usize) -> MemDisk {
        self.world.with(host, |machine| machine.disk.fork())
    }

    fn restart(&self, hosts: &[usize]) {
        for &host in hosts {
            self.world.kill(host, false);
            self.world.with(host, |machine| machine.served.clear());
            self.world.start(host, Role::Operated);
        }
    }

    fn is_running(&self, host: usize) -> bool {
        self.world.with(host, |machine| machine.process.is_some())
    }

    fn links(&self, side: &[usize], other_side: &[usize], change: impl Fn(usize, usize)) {
        for &host in side {
            for &other in other_side {
                change(host, other);
                change(other, host);
            }
        }
    }

    fn set_flag(&self, host: usize, flag: &'static str, value: &str) {
        self.world.with(host, |machine| machine.flags.insert(flag, value.to_owned()));
    }

    fn chance(&self, one_in: u64) -> bool {
        self.client.draw(one_in) == 0
    }
}
