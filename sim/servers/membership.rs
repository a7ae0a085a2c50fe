//! Removes, adds and promotes members through the Cluster service, while other faults go on.
//!
//! One machine at a time is out of the cluster, and it always comes back with an empty disk. Every
//! step is retried until it has taken effect.

use super::flags::serves_as_learner;
use super::launch::{initial_cluster, peer_url};
use super::retry::{Client, done_or};
use super::rpc::Channel;
use super::tasks;
use super::world::{Condition, Role, World};
use crate::plan::MS;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::{etcdserverpb as pb, quorate as own};
use quorate::kv::types::{ApiError, NodeId};
use quorate_dst::faults::Fault;
use quorate_engine::io::MemDisk;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tonic::Status;

const POLL_US: u64 = 20 * MS;

/// Starts the initial members. With `Fault::AddMember`, the last machine joins later.
pub fn start_cluster(world: &Arc<World>) {
    let initial = world.plan.members - usize::from(world.plan.on(Fault::AddMember));
    for host in 0..initial {
        world.with(host, |it| it.flags.insert("initial-cluster", initial_cluster(initial)));
        world.start(host, Role::Member);
    }
    if initial < world.plan.members {
        world.is_degraded.store(true, Ordering::Relaxed);
        world.with(initial, |machine| machine.busy = true);
        let change = Change::new(world, initial);
        tasks::spawn(async move {
            let world = &change.client.world;
            world.sleep_us(change.client.draw(world.plan.chaos_us / 2)).await;
            world.finish("the addition of a member", change.add(None)).await;
            world.with(initial, |machine| machine.busy = false);
        });
    }
}

/// Removes the member on `host`, and adds a new one there after `out_us`.
pub async fn replace(world: &Arc<World>, host: usize, out_us: u64) {
    let id = world.with(host, |machine| machine.member).expect("the member has run");
    let change = Change::new(world, host);
    world.finish(&format!("the removal of member {host}"), change.remove(id)).await;
    world.sleep_us(out_us).await;
    world.finish(&format!("the replacement of member {host}"), change.add(Some(id))).await;
}

struct Change {
    client: Client,
    host: usize,
    others: Vec<usize>,
}

impl Change {
    fn new(world: &Arc<World>, host: usize) -> Change {
        let purpose = format!("membership-{}", world.process_count.load(Ordering::Relaxed));
        let others = world.hosts().filter(|other| *other != host).collect();
        Change { client: Client::impatient(world.clone(), &purpose), host, others }
    }

    async fn remove(&self, NodeId(id): NodeId) {
        let world = &self.client.world;
        world.with(self.host, |machine| machine.condition = Condition::Leaving);
        let remove = |channel: Channel| async move {
            if listed(channel.clone(), id).await?.is_none() {
                return Ok(());
            }
            // Drain the member first, because it may hold a keyspace's only replica.
            let drain = own::SitesRequest { member: id, drained: Some(true), zone: None };
            let drained = KeyspacesClient::new(channel.clone()).sites(drain).await;
            done_or(drained, &ApiError::MemberNotFound)?;
            ClusterClient::new(channel)
                .member_remove(pb::MemberRemoveRequest { id })
                .await
                .map(drop)
        };
        self.client.retry("remove", &self.others, remove).await;
        // Do not kill it. The others may need it until they have learned of the removal.
        while world.with(self.host, |machine| machine.process.is_some()) {
            world.sleep_us(POLL_US).await;
        }
        world.recorder.mattered(Fault::RemoveMember);
    }

    /// Adds a member on the machine, in place of the `removed` one.
    async fn add(&self, removed: Option<NodeId>) {
        let (world, host) = (&self.client.world, self.host);
        let is_learner = world.plan.on(Fault::AddLearner) && self.client.draw(4) > 0;
        let fault = if is_learner { Fault::AddLearner } else { Fault::AddMember };
        world.recorder.fired(fault);
        // Look into the members instead of asking them. A new voter may be needed for the quorum.
        let added = || {
            let nodes = self.others.iter().filter_map(|other| world.node(*other));
            nodes.flat_map(|node| node.members()).find(|member| {
                member.peer_urls == [peer_url(host)]
                    && member.name.is_empty()
                    && Some(member.id) != removed
                    && !world
                        .hosts()
                        .filter_map(|it| world.node(it))
                        .any(|node| node.cluster_state().removed.contains(&member.id))
            })
        };
        let added = &added;
        let add = |channel| async move {
            if added().is_none() {
                let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url(host)], is_learner };
                ClusterClient::new(channel).member_add(request).await?;
            }
            added().ok_or_else(|| Status::unavailable("no running member lists the new one"))
        };
        let member = self.client.retry("add", &self.others, add).await.0;
        self.join().await;
        if member.is_learner {
            if serves_as_learner(&world.plan, host) {
                self.client.retry("read at a learner", &[host], |it| listed(it, member.id.0)).await;
                // The workload's clients use it meanwhile.
                world.sleep_us(self.client.draw(3 * world.plan.election_us())).await;
            }
            self.promote(member.id).await;
        }
        world.recorder.mattered(fault);
        world.with(host, |machine| machine.condition = Condition::Normal);
        world.is_degraded.store(false, Ordering::Relaxed);
    }

    async fn join(&self) {
        let (world, host) = (&self.client.world, self.host);
        let disk = MemDisk::new(self.client.draw(u64::MAX));
        world.with(host, |machine| {
            (machine.disk, machine.condition) = (disk, Condition::Joining);
            (machine.damage, machine.may_lose_wal_tail) = (None, false);
            machine.flags = [("initial-cluster-state", "existing".to_owned())].into();
        });
        while world.node(host).is_none() {
            if world.with(host, |machine| machine.process.is_none()) {
                world.start(host, Role::Member);
            }
            world.sleep_us(world.plan.tick_us).await;
        }
    }

    async fn promote(&self, NodeId(id): NodeId) {
        self.client.world.recorder.fired(Fault::Promote);
        let promote = |channel: Channel| async move {
            if listed(channel.clone(), id).await?.is_some_and(|member| !member.is_learner) {
                return Ok(());
            }
            let request = pb::MemberPromoteRequest { id };
            ClusterClient::new(channel).member_promote(request).await.map(drop)
        };
        self.client.retry("promote", &self.others, promote).await;
        self.client.world.recorder.mattered(Fault::Promote);
    }
}

/// Looks up a member in a linearizable member list.
async fn listed(channel: Channel, id: u64) -> Result<Option<pb::Member>, Status> {
    let request = pb::MemberListRequest { linearizable: true };
    let members = ClusterClient::new(channel).member_list(request).await?.into_inner().members;
    Ok(members.into_iter().find(|member| member.id == id))
}
