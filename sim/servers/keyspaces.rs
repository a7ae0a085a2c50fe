//! Administers the keyspace in which the random workload runs.
//!
//! In seeds that move or clone it, that is a named keyspace. While clients and faults go on, the
//! administrator moves its replicas and changes its users. It also exports the keyspace, restores
//! the export under a new name, and directs the workload there. The reference model follows each
//! step, so the clients and watchers check the restored keys and history as they check any others.

use super::export::{Export, encode};
use super::plan::replicas;
use super::retry::Client;
use super::rpc::Channel;
use super::session::Session;
use super::world::{Keyspace, World};
use super::{auth, closed_keyspaces, revocations};
use crate::checkers::call::Call;
use crate::checkers::invariants::control::control;
use crate::checkers::model::Model;
use crate::isolation::lock;
use crate::plan::{SECOND, everything};
use quorate::api::proto::quorate as own;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::keyspace::keyspace_id;
use quorate::kv::types::load::LoadChunk;
use quorate::kv::types::{Command, GroupId, LeaseId, Term};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::Status;

/// The TTL with which a restore grants a lease again that had ended (docs/keyspaces/README.md).
const RECREATED_TTL_SECONDS: i64 = 60;
/// More groups than a run creates.
const GROUPS_MAX: u64 = 1_000;

struct Administrator {
    client: Client,
    session: Session,
    /// The replica count of the next keyspace, where 0 means every member.
    replicas: u64,
    created: u64,
}

/// Runs until the fault phase is over and the step in progress has finished.
pub async fn run(world: Arc<World>) -> Checked {
    let (plan, client) = (&world.plan, Client::impatient(world.clone(), "administrator"));
    let end_us = world.recorder.now_us() + plan.chaos_us;
    let wanted = if plan.on(Fault::MoveGroup) { 1 + client.draw(3) } else { 0 };
    let session = Session::new(world.clone(), ROOT, "administrator-session");
    let mut admin = Administrator { client, session, replicas: replicas(plan, wanted), created: 0 };
    let mut keyspace = Keyspace::default();
    // A clone may also be made from the default keyspace.
    if wanted > 0 || plan.on(Fault::GroupClone) && admin.client.draw(2) == 0 {
        keyspace = admin.create(false).await.0;
        lock(&world.checker).add_group(keyspace.group, Model::default())?;
    }
    world.set_keyspace(keyspace.clone());
    let mut has_auth = false;
    let steps = [Fault::MoveGroup, Fault::GroupClone, Fault::Auth];
    let steps: Vec<Fault> = steps.into_iter().filter(|step| plan.on(*step)).collect();
    while !steps.is_empty() && world.recorder.now_us() < end_us {
        world.sleep_us(admin.client.draw(2 * SECOND)).await;
        match steps[admin.client.draw(steps.len() as u64) as usize] {
            Fault::MoveGroup => admin.move_replicas(&keyspace).await,
            Fault::GroupClone => keyspace = admin.switch_to_clone(&keyspace).await?,
            _ if has_auth && admin.client.draw(4) == 0 => {
                closed_keyspaces::create(&admin.client).await?
            }
            _ if has_auth && admin.client.draw(2) == 0 => {
                revocations::revoke(&admin.client, &admin.session, &keyspace).await?;
            }
            _ if has_auth => auth::change(&admin.client, &admin.session, &keyspace).await,
            _ => {
                revocations::enable_auth(&admin.client, &admin.session, &keyspace).await?;
                has_auth = true;
            }
        }
        // A clone lacks the newest changes if it was exported from a replica that lagged.
        has_auth &= lock(&world.checker).history.model(keyspace.group).users().is_enabled();
    }
    Ok(())
}

/// Creates a keyspace, which waits for its data if it has a `load_id`. Returns it with its cluster ID.
pub async fn create(
    client: &Client,
    name: String,
    copies: u64,
    load_id: Option<u64>,
) -> (Keyspace, u64) {
    let (to_load, load_id) = (load_id.is_some(), load_id.unwrap_or(0));
    let request = &own::KeyspaceCreateRequest {
        name,
        to_load,
        load_id,
        copies,
        open: !to_load,
        ..Default::default()
    };
    let world = &client.world;
    let create = |channel| async move {
        let created = KeyspacesClient::new(channel).create(request.clone()).await?;
        let node = world.hosts().find_map(|host| world.node(host));
        let node = node.ok_or_else(|| Status::unavailable("no member is running"))?;
        Ok((node.cluster_id(), created.into_inner().cluster_id))
    };
    let (cluster, id) = client.retry_anywhere("create", create).await.0;

    let group = (1..GROUPS_MAX).map(GroupId).find(|it| keyspace_id(cluster, *it).0 == id);
    let group = group.expect("a keyspace's cluster ID is derived from its group");
    (Keyspace { name: request.name.clone(), group, is_placed: copies > 0 }, id)
}

impl Administrator {
    async fn create(&mut self, to_load: bool) -> (Keyspace, u64) {
        self.created += 1;
        let load_id = to_load.then_some(self.created);
        create(&self.client, format!("work-{}", self.created), self.replicas, load_id).await
    }

    async fn move_replicas(&self, keyspace: &Keyspace) {
        let (recorder, draw) = (&self.client.world.recorder, self.client.draw(u64::MAX));
        recorder.fired(Fault::MoveGroup);
        let pin =
            |channel| pin_to_random_members(channel, keyspace.name.clone(), self.replicas, draw);
        self.client.retry_anywhere("move", pin).await;
        recorder.mattered(Fault::MoveGroup);
    }

    async fn switch_to_clone(&mut self, source: &Keyspace) -> Result<Keyspace, Violation> {
        let world = self.client.world.clone();
        world.recorder.fired(Fault::GroupClone);
        let fetch = |channel| Export::fetch(channel, source.name.clone());
        let export = self.client.retry_anywhere("export", fetch).await.0;
        let exported = lock(&world.checker).model_at(source.group, export.applied());
        let (oldest, newest) = (exported.compacted().max(2), exported.revision());
        let until = (self.client.draw(2) == 0 && oldest <= newest)
            .then(|| oldest + self.client.draw((newest - oldest + 1) as u64) as i64);
        let skipped = if self.client.draw(4) == 0 { 1 + self.client.draw(100) as i64 } else { 0 };
        world.recorder.note(|| format!("revision {until:?} of {newest} is cloned, plus {skipped}"));
        let chunks = export.chunks(until, skipped, 16 << self.client.draw(6));
        let restored = restored_model(&exported, until, skipped, &chunks)?;
        let (clone, cluster_id) = self.create(true).await;
        ensure!(clone.group > source.group, "clone-content", "{clone:?} reuses a cluster ID");
        lock(&world.checker).add_group(clone.group, restored)?;
        let last = until.unwrap_or(newest);
        lock(&world.authors).copy(source.group, clone.group, last);
        let audit = export.audit(last);
        let audit = audit.chunks(8).map(|rows| (Default::default(), rows.to_vec()));

        for (piece, audit) in
            audit.chain(encode(chunks).into_iter().map(|piece| (piece, Vec::new())))
        {
            let request = &own::KeyspaceLoadRequest {
                name: clone.name.clone(),
                cluster_id,
                piece,
                audit,
                open: true,
                ..Default::default()
            };
            let load =
                |channel| async { KeyspacesClient::new(channel).load(request.clone()).await };
            self.client.retry_anywhere("load", load).await;
        }
        self.session.call_until_served(&clone, Call::Range(everything())).await;
        world.set_keyspace(clone.clone());
        world.recorder.mattered(Fault::GroupClone);
        if source.group != GroupId::ROOT {
            let (name, now) = (source.name.clone(), self.client.draw(2) == 0);
            let request = &own::KeyspaceDeleteRequest { name, now, ..Default::default() };
            let delete =
                |channel| async { KeyspacesClient::new(channel).delete(request.clone()).await };
            self.client.retry_anywhere("delete", delete).await;
        }
        Ok(clone)
    }
}

/// Returns the state that `chunks` must produce, and checks their leases.
fn restored_model(
    exported: &Model,
    until: Option<i64>,
    skipped: i64,
    chunks: &[LoadChunk],
) -> Result<Model, Violation> {
    // Which ended leases come back depends on which old versions compaction had removed by the time
    // of the export, so the model cannot predict them all.
    let leases: BTreeMap<LeaseId, i64> = chunks.iter().flat_map(|it| it.leases.clone()).collect();
    let mut recreated = leases.clone();
    recreated.retain(|id, _| !exported.has_lease(*id));
    let model = exported.restored(until.unwrap_or(exported.revision()), skipped, &recreated);
    let live = model.range_at(&everything(), model.revision()).kvs;
    ensure!(
        model.lease_ttls().eq(leases.clone())
            && recreated.values().all(|ttl| until.is_some() && *ttl == RECREATED_TTL_SECONDS)
            && live.iter().all(|kv| kv.lease.is_none() || model.has_lease(kv.lease)),
        "clone-content",
        "the restore of revision {until:?} has the leases {leases:?}, but the source has {:?}",
        exported.leases()
    );
    Ok(model)
}

/// Pins a keyspace to up to `replicas` members that `draw` selects. Does not wait for the move.
pub async fn pin_to_random_members(
    channel: Channel,
    name: String,
    replicas: u64,
    draw: u64,
) -> Result<(), Status> {
    let mut client = KeyspacesClient::new(channel);
    let sites = client.sites(own::SitesRequest::default()).await?.into_inner().sites;
    let ids = sites.iter().map(|site| site.id).cycle().skip(draw as usize % sites.len());
    let pins = ids.take(replicas as usize).collect();
    // Pins set the replica count, which must not fall while a member is out of the cluster.
    if sites.len() >= replicas as usize {
        client.change(own::KeyspaceChangeRequest { name, pins, ..Default::default() }).await?;
    }
    Ok(())
}

/// Checker self-test.
pub fn self_check() {
    control("clone-content", |corrupt| {
        let (mut model, id) = (Model::default(), LeaseId(7));
        model.apply(&Command::LeaseGrant { id, ttl_seconds: 5 }, Term(1));
        let leases = if corrupt { Vec::new() } else { vec![(id, 5)] };
        restored_model(&model, None, 0, &[LoadChunk { leases, ..LoadChunk::default() }]).map(drop)
    });
}
