//! Tenants, which take their own keyspaces through the whole life cycle using the administrative
//! RPCs. While faults are injected, a tenant writes, moves replicas, sets limits, suspends, clones
//! at a revision, enables auth and deletes.
//!
//! The checks use only the public API. A tenant is the only writer of its keyspace, and each write
//! is conditional on the previous one. Writes are therefore idempotent, and the content of every
//! revision is known in advance. All tenants use the same keys, user and password.
//!
//! `limits` tests the keyspace limits once the faults have ended.

mod limits;

use super::export::{Export, encode};
use super::keyspaces::pin_to_random_members;
use super::plan::replicas;
use super::rpc::Channel;
use super::select::{First, race};
use super::world::World;
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::SECOND;
use bytes::Bytes;
use quorate::api::errors;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::{etcdserverpb as pb, mvccpb, quorate as own};
use quorate::kv::types::ApiError;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio_stream::StreamExt as _;
use tonic::codegen::BoxFuture;
use tonic::{Status, Streaming};

pub const TENANTS: u64 = 2;
/// A key that every write puts, so that its version is the number of writes to the keyspace.
const COUNT: &str = "count";
const KEYS: usize = 4;
/// More revisions than a tenant writes.
const HISTORY_REVISIONS: u64 = 1_000_000;
const ROOT: &str = "root";

/// A key, its value and its mod revision.
type Row = (Bytes, Bytes, i64);

pub struct Tenant {
    world: Arc<World>,
    rng: Arc<Mutex<Prng>>,
    /// Name of the tenant's current keyspace. Names are never reused.
    name: String,
    cluster_id: u64,
    /// The value of each write. The first write created revision 2.
    writes: Vec<Bytes>,
    has_auth: bool,
    /// The replica count, where 0 means every member. Members without a replica relay requests.
    copies: u64,
}

impl Tenant {
    /// Runs a tenant's whole scenario. It retries forever, so it finishes only if the cluster
    /// serves requests.
    pub async fn run(world: Arc<World>, number: u64) -> Result<Tenant, Violation> {
        let rng = Arc::new(Mutex::new(world.plan.stream(&format!("tenant-{number}"))));
        let name = format!("tenant-{number}");
        let copies = replicas(&world.plan, [0, 0, 1, 2, 3][lock(&rng).below(5) as usize]);
        let mut tenant =
            Tenant { copies, world, rng, name, cluster_id: 0, writes: Vec::new(), has_auth: false };
        tenant.cluster_id = tenant.create(false).await.cluster_id;
        tenant.check_listed(own::KeyspacePhase::Serving).await?;
        for generation in 0..3 {
            for _ in 0..2 + tenant.draw(6) {
                tenant.write().await?;
                // Some pauses are long enough for the keyspace to quiesce.
                let pause_us = tenant.draw(tenant.world.plan.chaos_us / 8) >> tenant.draw(6);
                tenant.world.sleep_us(pause_us).await;
            }
            tenant.move_replicas().await;
            tenant.check_content().await?;
            if generation == 1 && tenant.draw(2) == 0 {
                tenant.enable_auth().await;
            }
            tenant.switch_to_clone().await?;
        }
        Ok(tenant)
    }

    fn draw(&self, below: u64) -> u64 {
        lock(&self.rng).below(below)
    }

    fn any_channel(&self) -> Channel {
        let host = self.draw(self.world.plan.members as u64) as usize;
        Channel::new(self.world.clone(), host, self.rng.clone())
    }

    /// Sends a request to random members until one attempt succeeds. `what` labels the request in
    /// the event log, and is part of the trace hash.
    async fn retry<T>(&self, what: &str, send: impl Fn(Channel) -> BoxFuture<T, Status>) -> T {
        loop {
            let response = self.once(send(self.any_channel())).await;
            self.world.recorder.event(0xd0, u64::from(response.is_ok()), what.as_bytes());
            self.world
                .recorder
                .note(|| format!("{} {what}: {:?}", self.name, response.as_ref().err()));
            match response {
                Ok(response) => {
                    self.world.liveness.step_done();
                    return response;
                }
                Err(_) => self.world.sleep_us(self.world.plan.tick_us).await,
            }
        }
    }

    /// Like `retry`, but inside the tenant's keyspace, and with a token if auth is enabled.
    async fn retry_in_keyspace<R: Clone + Send + 'static, T: 'static>(
        &self,
        what: &str,
        request: R,
        send: fn(Channel, R) -> BoxFuture<T, Status>,
    ) -> T {
        self.retry(what, |channel| {
            let (channel, request, has_auth) =
                (channel.within(&self.name), request.clone(), self.has_auth);
            Box::pin(async move {
                let token =
                    if has_auth { Some(authenticate(channel.clone()).await?) } else { None };
                send(channel.with_token(token), request).await
            })
        })
        .await
    }

    async fn once<T>(&self, request: BoxFuture<T, Status>) -> Result<T, Status> {
        match race(request, self.world.sleep_us(SECOND + self.world.plan.election_us())).await {
            First::A(response) => response,
            First::B(()) => Err(Status::deadline_exceeded("given up")),
        }
    }

    async fn create(&self, to_load: bool) -> own::Keyspace {
        self.world.recorder.fired(Fault::CreateGroup);
        let (name, copies, load_id) = (self.name.clone(), self.copies, self.revision() as u64);
        let create = own::KeyspaceCreateRequest {
            name,
            to_load,
            load_id,
            copies,
            open: !to_load,
            ..Default::default()
        };
        let send = |channel| -> BoxFuture<_, Status> {
            let create = create.clone();
            Box::pin(async { KeyspacesClient::new(channel).create(create).await })
        };
        let created = self.retry("is created", send).await.into_inner();

        // The tenant checks its whole history, so its own retention must override the members' flags.
        if self.world.plan.on(Fault::Settings) {
            let history_revisions = Some(HISTORY_REVISIONS);
            let limits = Some(own::KeyspaceLimits { history_revisions, ..Default::default() });
            self.change(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
            self.wait_until_known_everywhere().await;
        }
        created
    }

    /// A member goes by the old limits until it has applied the change, which a partition can put off.
    async fn wait_until_known_everywhere(&self) {
        let world = &self.world;
        let applied =
            || world.hosts().filter_map(|it| Some(world.node(it)?.status().applied_index));
        let changed_at = applied().max();

        while applied().any(|index| Some(index) < changed_at) && !world.is_quiet() {
            world.sleep_us(world.plan.tick_us).await;
        }
    }

    /// Checks that a random member lists the keyspace in `phase`, if it answers at all.
    async fn check_listed(&self, phase: own::KeyspacePhase) -> Checked {
        let mut client = KeyspacesClient::new(self.any_channel());
        let list = async move { client.list(own::KeyspaceListRequest::default()).await };
        match self.once(Box::pin(list)).await {
            Ok(list) => check_phase(&self.name, &list.get_ref().keyspaces, phase),
            Err(_) => Ok(()),
        }
    }

    /// Deletes a keyspace, and returns whether it existed.
    async fn delete(&self, delete: own::KeyspaceDeleteRequest) -> bool {
        let delete = own::KeyspaceDeleteRequest { now: self.draw(2) == 0, ..delete };
        let send = |channel| -> BoxFuture<_, Status> {
            let delete = delete.clone();
            Box::pin(async { KeyspacesClient::new(channel).delete(delete).await })
        };
        self.retry("deletes", send).await.into_inner().was_there
    }

    async fn change(&self, change: own::KeyspaceChangeRequest) {
        self.retry("is changed", |channel| {
            let change = own::KeyspaceChangeRequest { name: self.name.clone(), ..change.clone() };
            Box::pin(async move { KeyspacesClient::new(channel).change(change).await })
        })
        .await;
    }

    /// Chooses random members to hold the keyspace's replicas (pins the keyspace to them). Does not
    /// wait for the replicas to move.
    async fn move_replicas(&self) {
        if self.copies > 0 {
            let draw = self.draw(u64::MAX);
            self.retry("is moved", |channel| {
                Box::pin(pin_to_random_members(channel, self.name.clone(), self.copies, draw))
            })
            .await;
        }
    }

    fn revision(&self) -> i64 {
        self.writes.len() as i64 + 1
    }

    /// Returns every put that the tenant has made, in order.
    fn history(&self) -> Vec<Row> {
        let puts = |(n, value): (usize, &Bytes)| {
            [COUNT.to_string(), format!("key-{}", n % KEYS)]
                .map(|key| (key.into(), value.clone(), n as i64 + 2))
        };
        self.writes.iter().enumerate().flat_map(puts).collect()
    }

    fn content(&self, revision: i64) -> Vec<Row> {
        let rows = self.history().into_iter().filter(|row| row.2 <= revision);
        rows.map(|row| (row.0.clone(), row)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    async fn write(&mut self) -> Checked {
        let before = self.writes.len();
        self.writes.push(format!("{} {before};", self.name).repeat(1 << self.draw(7)).into());
        let put = |(key, value, _): Row| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key,
                value,
                ..Default::default()
            })),
        };
        let target_union = Some(pb::compare::TargetUnion::Version(before as i64));
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: COUNT.into(), target_union, ..Default::default() }],
            success: self.history().into_iter().skip(2 * before).map(put).collect(),
            failure: Vec::new(),
        };
        let response = self
            .retry_in_keyspace("writes", txn, |channel, txn| {
                Box::pin(async { KvClient::new(channel).txn(txn).await })
            })
            .await;
        check_equal(
            &self.name,
            &response.get_ref().header.map(|it| it.revision),
            &Some(self.revision()),
        )
    }

    /// Checks the keyspace's current content, its content at a past revision, and a watch of its
    /// whole history.
    pub async fn check_content(&self) -> Checked {
        let past = 1 + self.draw(self.revision() as u64) as i64;
        for (requested, meant) in [(0, self.revision()), (past, past)] {
            let response =
                self.retry_in_keyspace("reads", everything(requested, false), read).await;
            check_equal(&self.name, &response, &self.content(meant))?;
        }
        let response = self.retry_in_keyspace("watches", self.revision(), watch).await;
        check_equal(&self.name, &response, &self.history())
    }

    async fn enable_auth(&mut self) {
        let enable = |channel, ()| -> BoxFuture<(), Status> {
            Box::pin(async {
                let mut auth = AuthClient::new(channel);
                let user = pb::AuthUserAddRequest {
                    name: ROOT.into(),
                    password: ROOT.into(),
                    ..Default::default()
                };
                let all = async {
                    done_or(auth.user_add(user).await, &ApiError::UserExists)?;
                    auth.user_grant_role(pb::AuthUserGrantRoleRequest {
                        user: ROOT.into(),
                        role: ROOT.into(),
                    })
                    .await?;
                    auth.auth_enable(pb::AuthEnableRequest {}).await
                };
                done_or(all.await, &ApiError::UserEmpty)
            })
        };
        self.retry_in_keyspace("lets users count", (), enable).await;
        self.has_auth = true;
    }

    async fn switch_to_clone(&mut self) -> Checked {
        let source = self.name.clone();
        let token = match self.has_auth {
            true => {
                Some(self.retry("signs in", |channel| authenticate(channel.within(&source))).await)
            }
            false => None,
        };
        if self.draw(2) == 0 {
            let phase = Some(own::KeyspacePhase::Suspended as i32);
            self.change(own::KeyspaceChangeRequest { phase, ..Default::default() }).await;
            // A member that has applied the suspension must reject reads, even if it has evicted
            // the keyspace in the meantime.
            self.world.sleep_us(self.draw(SECOND)).await;
            let channel = self.any_channel();
            if self.copies == 0
                && self.once(read(channel.clone(), everything(0, false))).await.is_ok()
            {
                let response = self.once(read(channel.within(&source), everything(0, true))).await;
                check_refused(&source, "a read while it was suspended", response.ok())?;
            }
        }
        let fetch =
            |channel| -> BoxFuture<_, Status> { Box::pin(Export::fetch(channel, source.clone())) };
        let export = self.retry("is exported", fetch).await;
        let until = (self.draw(2) == 0).then(|| 2 + self.draw(self.writes.len() as u64) as i64);
        self.writes.truncate(until.unwrap_or(self.revision()) as usize - 1);
        self.name.push('c');
        let own::Keyspace { name, cluster_id, .. } = self.create(true).await;
        check_new_id(&name, std::mem::replace(&mut self.cluster_id, cluster_id), cluster_id)?;
        self.check_listed(own::KeyspacePhase::Loading).await?;
        for piece in encode(export.chunks(until, 0, 1 + self.draw(8) as usize)) {
            self.check_read_refused("a read while it was partly loaded", None).await?;
            let load = own::KeyspaceLoadRequest {
                name: name.clone(),
                cluster_id,
                piece,
                open: true,
                ..Default::default()
            };
            // Sometimes send a chunk twice, as a client would after losing the response.
            for _ in 0..1 + self.draw(4) / 3 {
                self.retry("is loaded", |channel| {
                    let load = load.clone();
                    Box::pin(async { KeyspacesClient::new(channel).load(load).await })
                })
                .await;
            }
        }
        // A lagging member must either reject the read or return the complete clone.
        for _ in 0..3 {
            if self.has_auth {
                self.check_read_refused("a read without a token", None).await?;
                self.check_read_refused("a read with another keyspace's token", token.clone())
                    .await?;
            } else if let Ok(response) =
                self.once(read(self.any_channel().within(&name), everything(0, true))).await
            {
                check_equal(&name, &response, &self.content(self.revision()))?;
            }
        }
        self.world.recorder.mattered(Fault::CreateGroup);
        self.check_listed(own::KeyspacePhase::Serving).await?;
        // Repeated or late requests must change nothing.
        check_equal(&name, &self.create(true).await.cluster_id, &cluster_id)?;
        for (cluster_id, only_loading) in [(!cluster_id, false), (cluster_id, true)] {
            let late = own::KeyspaceDeleteRequest {
                name: name.clone(),
                cluster_id,
                only_loading,
                now: false,
            };
            check_equal(&name, &self.delete(late).await, &false)?;
        }
        for _ in 0..1 + self.draw(2) {
            self.delete(own::KeyspaceDeleteRequest { name: source.clone(), ..Default::default() })
                .await;
        }
        self.check_content().await
    }

    async fn check_read_refused(&self, what: &str, token: Option<String>) -> Checked {
        let channel = self.any_channel().within(&self.name).with_token(token);
        check_refused(&self.name, what, self.once(read(channel, everything(0, true))).await.ok())
    }
}

fn check_equal<T: PartialEq + std::fmt::Debug>(name: &str, response: &T, expected: &T) -> Checked {
    ensure!(
        response == expected,
        "tenant-content",
        "tenant {name} received a wrong response{}",
        contrast(("found", &response), ("expected", &expected))
    );
    Ok(())
}

fn check_refused(name: &str, what: &str, response: Option<Vec<Row>>) -> Checked {
    ensure!(response.is_none(), "tenant-admitted", "keyspace {name} served {what}: {response:?}");
    Ok(())
}

fn check_new_id(name: &str, source_id: u64, cluster_id: u64) -> Checked {
    ensure!(
        cluster_id != source_id,
        "clone-content",
        "the clone {name} has its source's cluster ID, {source_id:x}"
    );
    Ok(())
}

/// Checks a list that was requested after keyspace `name` was known to be in the phase `expected`.
fn check_phase(name: &str, list: &[own::Keyspace], expected: own::KeyspacePhase) -> Checked {
    let listed = list.iter().find(|keyspace| keyspace.name == name).map(own::Keyspace::phase);
    ensure!(
        listed == Some(expected),
        "linearizable-read",
        "the list of keyspaces shows {name} as {listed:?}, but it had become {expected:?}"
    );
    Ok(())
}

/// Checker self-tests for the tenant invariants.
pub fn self_check() {
    control("tenant-content", |corrupt| check_equal("a", &corrupt, &false));
    control("tenant-admitted", |corrupt| check_refused("a", "all", corrupt.then(Vec::new)));
    control("clone-content", |corrupt| check_new_id("a", 1, if corrupt { 1 } else { 2 }));
    control("linearizable-read", |corrupt| {
        let listed = own::Keyspace { name: "a".into(), ..Default::default() };
        check_phase(if corrupt { "b" } else { "a" }, &[listed], own::KeyspacePhase::Serving)
    });
    control("linearizable-read", |corrupt| {
        let listed = own::Keyspace { name: "a".into(), ..Default::default() };
        let phase = if corrupt { own::KeyspacePhase::Loading } else { listed.phase() };
        check_phase("a", &[listed], phase)
    });
    limits::self_check();
}

/// Treats `error` as success. Use it for an error that means an earlier attempt already succeeded.
fn done_or<T>(response: Result<T, Status>, error: &ApiError) -> Result<(), Status> {
    // Match a prefix, because the message of a limit error ends with the limit.
    let is_it = |status: &Status| status.message().starts_with(errors::row(error).1);
    response.map(drop).or_else(|status| is_it(&status).then_some(()).ok_or(status))
}

fn everything(revision: i64, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        serializable,
        ..Default::default()
    }
}

fn row(kv: mvccpb::KeyValue) -> Row {
    (kv.key, kv.value, kv.mod_revision)
}

fn read(channel: Channel, range: pb::RangeRequest) -> BoxFuture<Vec<Row>, Status> {
    Box::pin(async {
        Ok(KvClient::new(channel)
            .range(range)
            .await?
            .into_inner()
            .kvs
            .into_iter()
            .map(row)
            .collect())
    })
}

/// Opens a stream with `count` watchers of all keys.
async fn watchers(
    channel: Channel,
    count: usize,
    start_revision: i64,
) -> Result<Streaming<pb::WatchResponse>, Status> {
    let create = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..Default::default()
    };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = tokio_stream::iter(vec![pb::WatchRequest { request_union }; count]);
    Ok(WatchClient::new(channel).watch(requests.chain(tokio_stream::pending())).await?.into_inner())
}

/// Returns all events from revision 1 to `until`.
fn watch(channel: Channel, until: i64) -> BoxFuture<Vec<Row>, Status> {
    Box::pin(async move {
        let mut answers = watchers(channel, 1, 1).await?;
        let mut rows: Vec<Row> = Vec::new();
        while rows.last().is_none_or(|last| last.2 < until) {
            let response =
                answers.message().await?.ok_or_else(|| Status::unknown("the stream ended"))?;
            rows.extend(response.events.into_iter().filter_map(|event| event.kv).map(row));
        }
        Ok(rows)
    })
}

fn authenticate(channel: Channel) -> BoxFuture<String, Status> {
    let request = pb::AuthenticateRequest { name: ROOT.into(), password: ROOT.into() };
    Box::pin(async { Ok(AuthClient::new(channel).authenticate(request).await?.into_inner().token) })
}
