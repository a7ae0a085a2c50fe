//! Tenants, which take their own keyspaces through the whole life cycle using the administrative
//! RPCs. While faults are injected, a tenant writes, moves replicas, sets limits, suspends, clones
//! at a revision, enables auth and deletes.
//!
//! The checks use only the public API. A tenant is the only writer of its keyspace, and each write
//! is conditional on the previous one. Writes are therefore idempotent, and the content of every
//! revision is known in advance. All tenants use the same keys, user and password.

use super::export::{Export, encode};
use super::keyspaces::pin_to_random_members;
use super::plan::replicas;
use super::rpc::Channel;
use super::select::{First, race};
use super::world::World;
use crate::checkers::invariants::control::control;
use crate::checkers::raft::{Checked, Violation, ensure};
use crate::faults::Fault;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use bytes::Bytes;
use quorate::api::errors;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::{etcdserverpb as pb, mvccpb, quorate as own};
use quorate::kv::types::ApiError;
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
const ROOT: &str = "root";
/// The keyspace rate limit that `flood` tests. It is set either as a limit on requests, or as a
/// limit on bytes per second that admits this many requests.
const REQUESTS_PER_SECOND: u64 = 20;
/// A long key that is never written. A request to delete it changes nothing, but uses up part of
/// the keyspace's limit on bytes per second.
const LONG_KEY: &[u8] = &[b'k'; 1_000];

/// A key, its value and its mod revision.
type Row = (Bytes, Bytes, i64);

pub struct Tenant {
    world: Arc<World>,
    rng: Arc<Mutex<Prng>>,
    /// Name of the tenant's current keyspace. Names are never reused.
    name: String,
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
        let mut tenant = Tenant { copies, world, rng, name, writes: Vec::new(), has_auth: false };
        tenant.create(false).await;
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
                Ok(response) => return response,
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
        self.world.recorder.fired(Fault::GroupCreate);
        let (name, copies, load_id) = (self.name.clone(), self.copies, self.revision() as u64);
        let create = own::KeyspaceCreateRequest { name, to_load, load_id, copies, quota_bytes: 0 };
        let send = |channel| -> BoxFuture<_, Status> {
            let create = create.clone();
            Box::pin(async { KeyspacesClient::new(channel).create(create).await })
        };
        self.retry("is created", send).await.into_inner()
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
        for piece in encode(export.chunks(until, 0, 1 + self.draw(8) as usize)) {
            self.check_read_refused("a read while it was partly loaded", None).await?;
            let load = own::KeyspaceLoadRequest { name: name.clone(), cluster_id, piece };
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
        self.world.recorder.mattered(Fault::GroupCreate);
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

    async fn grant(&self, id: i64) {
        self.retry_in_keyspace("is granted a lease", id, |channel, id| {
            Box::pin(async move { done_or(grant(channel, id).await, &ApiError::LeaseExists) })
        })
        .await;
    }

    /// Fills the keyspace to each of its limits, and checks that requests beyond a limit are
    /// rejected while `neighbour` is unaffected. Runs in the fault-free phase.
    pub async fn fill(&mut self, neighbour: &mut Tenant) -> Checked {
        while self.writes.len() < KEYS {
            self.write().await?;
        }
        self.grant(1).await;
        let (keys, leases, watchers) = (Some(KEYS as u64 + 1), Some(1), Some(1));
        let limits = Some(own::KeyspaceLimits { keys, leases, watchers, ..Default::default() });
        self.change_everywhere(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
        let key = self.retry_in_keyspace("adds a key", "more", |channel, key| {
            is_taken(put(channel, key), ApiError::TooManyKeys)
        });
        check_limited(&self.name, "a key", key.await)?;
        let lease = self.retry_in_keyspace("adds a lease", 2, |channel, id| {
            is_taken(grant(channel, id), ApiError::TooManyLeases)
        });
        check_limited(&self.name, "a lease", lease.await)?;
        check_limited(
            &self.name,
            "a watcher",
            self.retry_in_keyspace("watches twice", (), watch_twice).await,
        )?;
        self.write().await?;
        // Lift the limit on watchers before the next tests. The watchers that were just closed may
        // still count against it for a while.
        let limits = Some(own::KeyspaceLimits { watchers: Some(0), ..Default::default() });
        let change =
            own::KeyspaceChangeRequest { limits, quota_bytes: Some(1), ..Default::default() };
        self.change_everywhere(change).await;
        let bytes = self.retry_in_keyspace("adds bytes", COUNT, |channel, key| {
            is_taken(put(channel, key), ApiError::NoSpace)
        });
        check_limited(&self.name, "a write", bytes.await)?;
        neighbour.grant(1).await;
        neighbour.grant(2).await;
        neighbour.write().await
    }

    /// Applies a change, and waits until every member has seen both the change and all of the
    /// keyspace's writes.
    async fn change_everywhere(&self, change: own::KeyspaceChangeRequest) {
        self.change(change).await;
        for host in 0..self.world.plan.members {
            self.retry("waits for a member", |_| {
                let channel = Channel::new(self.world.clone(), host, self.rng.clone());
                let (own, has_auth) = (channel.clone().within(&self.name), self.has_auth);
                Box::pin(async move {
                    read(channel, everything(0, false)).await?;
                    let token =
                        if has_auth { Some(authenticate(own.clone()).await?) } else { None };
                    read(own.with_token(token), everything(0, false)).await
                })
            })
            .await;
        }
    }

    /// Tests the keyspace's rate limit, which is set on requests, bytes read or bytes written.
    /// Sends one member far more requests than the limit allows, and checks that the member
    /// throttles them. The keyspace of the tenant `neighbour` must not be throttled. Runs in the
    /// fault-free phase.
    pub async fn flood(&self, neighbour: &Tenant) -> Checked {
        let held = self.content(self.revision());
        let held_bytes = held.iter().map(|(key, value, _)| key.len() + value.len()).sum();
        let (bytes_each, request): (Option<usize>, fn(Channel) -> _) = match self.draw(3) {
            0 => (None, read_all),
            1 => (Some(held_bytes), read_all),
            _ => (Some(LONG_KEY.len()), delete_long_key),
        };
        let limits = own::KeyspaceLimits {
            requests_per_second: bytes_each.is_none().then_some(REQUESTS_PER_SECOND),
            bytes_per_second: bytes_each.map(|bytes| bytes as u64 * REQUESTS_PER_SECOND),
            ..Default::default()
        };
        self.change(own::KeyspaceChangeRequest { limits: Some(limits), ..Default::default() })
            .await;
        // Give all members time to apply the new rate limit, because the member that receives a
        // request may relay it to another member.
        self.world.sleep_us(SECOND).await;
        let (own, other) = self
            .retry("finds a member that serves both", |channel| {
                let channels =
                    [self, neighbour].map(|it| (channel.clone().within(&it.name), it.has_auth));
                Box::pin(async move {
                    // After this linearizable read, the member has applied the limit.
                    read(channel, everything(0, false)).await?;
                    let mut served = Vec::new();
                    for (channel, has_auth) in channels {
                        let token = if has_auth {
                            Some(authenticate(channel.clone()).await?)
                        } else {
                            None
                        };
                        served.push(channel.with_token(token));
                    }
                    read(served[1].clone(), everything(0, false)).await?;
                    Ok((served.remove(0), served.remove(0)))
                })
            })
            .await;
        let began_us = self.world.recorder.now_us();
        let send = |_| madsim::task::spawn(request(own.clone()));
        let flood: Vec<_> = (0..4 * REQUESTS_PER_SECOND).map(send).collect();
        self.world.sleep_us(5 * MS).await;
        let neighbour_read = read_all(other).await;
        let neighbour_us = neighbour_read.ok().map(|_| self.world.recorder.now_us() - began_us);
        let mut served = 0;
        for handle in flood {
            served += u64::from(matches!(handle.await, Ok(Ok(_))));
        }
        check_rate_limit(served, self.world.recorder.now_us() - began_us, neighbour_us)?;
        // Lift the limit on bytes per second. Otherwise `check_content` would later time out while
        // it watches the whole history.
        let limits = Some(own::KeyspaceLimits { bytes_per_second: Some(0), ..Default::default() });
        self.change(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
        Ok(())
    }
}

fn check_equal<T: PartialEq + std::fmt::Debug>(name: &str, response: &T, expected: &T) -> Checked {
    ensure!(
        response == expected,
        "tenant-content",
        "tenant {name} received {response:?}\n  expected {expected:?}"
    );
    Ok(())
}

fn check_refused(name: &str, what: &str, response: Option<Vec<Row>>) -> Checked {
    ensure!(response.is_none(), "tenant-admitted", "keyspace {name} served {what}: {response:?}");
    Ok(())
}

fn check_limited(name: &str, what: &str, was_taken: bool) -> Checked {
    ensure!(!was_taken, "tenant-limit", "keyspace {name} accepted {what} beyond its limit");
    Ok(())
}

/// Checks the result of flooding a rate-limited keyspace, in which `served` requests succeeded
/// within `took_us`. `neighbour_us` is the time until a concurrent request to another keyspace
/// succeeded, which must be well before the flood ended.
fn check_rate_limit(served: u64, took_us: u64, neighbour_us: Option<u64>) -> Checked {
    // The most requests that the rate limit may admit. Add 25 % to the elapsed time in case the
    // member's clock runs fast, and 0.1 s for the burst that the limiter allows.
    let most = (took_us + took_us / 4 + SECOND / 10) * REQUESTS_PER_SECOND / SECOND + 1;
    ensure!(
        (1..=most).contains(&served) && neighbour_us.is_some_and(|us| us < took_us * 3 / 4),
        "tenant-share",
        "the rate-limited keyspace served {served} requests in {took_us} us, and another \
         keyspace's request took {neighbour_us:?} us"
    );
    Ok(())
}

/// Checker self-tests for the tenant invariants.
pub fn self_check() {
    control("tenant-content", |corrupt| check_equal("a", &corrupt, &false));
    control("tenant-limit", |corrupt| check_limited("a", "a key", corrupt));
    control("tenant-admitted", |corrupt| check_refused("a", "all", corrupt.then(Vec::new)));
    control("tenant-share", |corrupt| {
        check_rate_limit(if corrupt { 80 } else { 22 }, SECOND, Some(MS))
    });
    control("tenant-share", |corrupt| {
        check_rate_limit(22, SECOND, Some(if corrupt { SECOND } else { MS }))
    });
}

/// Treats `error` as success. Use it for an error that means an earlier attempt already succeeded.
fn done_or<T>(response: Result<T, Status>, error: &ApiError) -> Result<(), Status> {
    // Match a prefix, because the message of a limit error ends with the limit.
    let is_it = |status: &Status| status.message().starts_with(errors::row(error).1);
    response.map(drop).or_else(|status| is_it(&status).then_some(()).ok_or(status))
}

/// Returns true if the request succeeds and false if it fails with `refusal`. Other errors are
/// returned, so that the caller retries.
fn is_taken(request: BoxFuture<(), Status>, refusal: ApiError) -> BoxFuture<bool, Status> {
    Box::pin(async move {
        let response = request.await;
        let is_taken = response.is_ok();
        done_or(response, &refusal).map(|()| is_taken)
    })
}

fn put(channel: Channel, key: &'static str) -> BoxFuture<(), Status> {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    Box::pin(async { KvClient::new(channel).put(put).await.map(drop) })
}

/// Grants a lease that outlasts any run.
fn grant(channel: Channel, id: i64) -> BoxFuture<(), Status> {
    let grant = pb::LeaseGrantRequest { id, ttl: 1_000_000 };
    Box::pin(async move { LeaseClient::new(channel).lease_grant(grant).await.map(drop) })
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

fn read_all(channel: Channel) -> BoxFuture<(), Status> {
    Box::pin(async { read(channel, everything(0, true)).await.map(drop) })
}

fn delete_long_key(channel: Channel) -> BoxFuture<(), Status> {
    let delete = pb::DeleteRangeRequest { key: LONG_KEY.into(), ..Default::default() };
    Box::pin(async { KvClient::new(channel).delete_range(delete).await.map(drop) })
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

/// Creates two watchers on one stream, and returns whether both were accepted.
fn watch_twice(channel: Channel, (): ()) -> BoxFuture<bool, Status> {
    Box::pin(async {
        let (mut answers, mut taken) = (watchers(channel, 2, 0).await?, Vec::new());
        while taken.len() < 2 {
            let response =
                answers.message().await?.ok_or_else(|| Status::unknown("the stream ended"))?;
            taken.extend(response.created.then_some(!response.canceled));
        }
        Ok(taken == [true; 2])
    })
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
