//! Tenants: each has keyspaces of its own, and takes them through their lives by the RPCs that an operator has. It
//! writes, moves, limits, suspends, clones at a revision, lets users count, and deletes, while the faults go on.
//!
//! Nothing here looks into a member. A tenant is the only writer of its keyspace, and each write names the one before
//! it, so it takes effect once however often it is sent: what every revision holds is known beforehand. All tenants
//! have the same keys, the same user and the same password.

use super::race::{First, race};
use super::rpc::Line;
use super::story::lock;
use super::world::World;
use crate::faults::Fault;
use crate::plan::{MS, SECOND};
use crate::rules::control::control;
use crate::safety::{Checked, Violation, ensure};
use bytes::{Bytes, BytesMut};
use quorate::api::errors;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::{etcdserverpb as pb, mvccpb, quorate as own};
use quorate::backup::{self, Source};
use quorate::codec::load::encode_piece;
use quorate::io::{Disk, MemDisk, OpenMode};
use quorate::types::load::Piece;
use quorate::types::prng::Prng;
use quorate::types::{ApiError, GroupId};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use tokio_stream::StreamExt as _;
use tonic::codegen::BoxFuture;
use tonic::{Status, Streaming};

pub const TENANTS: u64 = 2;
/// Its version is the number of writes.
const COUNT: &str = "count";
const KEYS: usize = 4;
const ROOT: &str = "root";
/// What a flood is held to, by a limit on requests or on their bytes.
const REQUESTS_PER_SECOND: u64 = 20;
/// No tenant has it: to delete it costs its bytes and changes nothing.
const LONG_KEY: &[u8] = &[b'k'; 1_000];

/// Key, value and the revision that wrote it.
type Row = (Bytes, Bytes, i64);

pub struct Tenant {
    world: Arc<World>,
    rng: Arc<Mutex<Prng>>,
    /// Of its keyspace; none is used twice.
    name: String,
    /// The value of each write: the first made revision 2.
    writes: Vec<Bytes>,
    has_users: bool,
    /// 0 is on every member; else the others relay for it.
    copies: u64,
}

impl Tenant {
    /// To its end, which it comes to only where the cluster serves.
    pub async fn live(world: Arc<World>, number: u64) -> Result<Tenant, Violation> {
        let rng = Arc::new(Mutex::new(world.plan.stream(&format!("tenant-{number}"))));
        let name = format!("tenant-{number}");
        let copies = [0, 0, 1, 2, 3][lock(&rng).below(5) as usize];
        let mut tenant = Tenant { copies, world, rng, name, writes: Vec::new(), has_users: false };
        tenant.create(false).await;
        for generation in 0..3 {
            for _ in 0..2 + tenant.draw(6) {
                tenant.write().await?;
                // Long enough, now and then, for the keyspace to rest.
                let pause_us = tenant.draw(tenant.world.plan.chaos_us / 8) >> tenant.draw(6);
                tenant.world.sleep_us(pause_us).await;
            }
            tenant.move_on().await;
            tenant.look().await?;
            if generation == 1 && tenant.draw(2) == 0 {
                tenant.let_users_count().await;
            }
            tenant.go_on_in_a_clone().await?;
        }
        Ok(tenant)
    }

    fn draw(&self, below: u64) -> u64 {
        lock(&self.rng).below(below)
    }

    fn any_line(&self) -> Line {
        let host = self.draw(self.world.plan.members as u64) as usize;
        Line::new(self.world.clone(), host, self.rng.clone())
    }

    /// Asks one member after the other until one answers.
    async fn insist<T>(&self, what: &str, ask: impl Fn(Line) -> BoxFuture<T, Status>) -> T {
        loop {
            let told = self.once(ask(self.any_line())).await;
            self.world.story.event(0xd0, u64::from(told.is_ok()), what.as_bytes());
            self.world.story.note(|| format!("{} {what}: {:?}", self.name, told.as_ref().err()));
            match told {
                Ok(told) => return told,
                Err(_) => self.world.sleep_us(self.world.plan.tick_us).await,
            }
        }
    }

    /// The same inside the keyspace, signed in where users count.
    async fn inside<R: Clone + Send + 'static, T: 'static>(
        &self,
        what: &str,
        request: R,
        ask: fn(Line, R) -> BoxFuture<T, Status>,
    ) -> T {
        self.insist(what, |line| {
            let (line, request, has_users) =
                (line.within(&self.name), request.clone(), self.has_users);
            Box::pin(async move {
                let token = if has_users { Some(sign_in(line.clone()).await?) } else { None };
                ask(line.with_token(token), request).await
            })
        })
        .await
    }

    async fn once<T>(&self, asked: BoxFuture<T, Status>) -> Result<T, Status> {
        match race(asked, self.world.sleep_us(SECOND + self.world.plan.election_us())).await {
            First::A(told) => told,
            First::B(()) => Err(Status::deadline_exceeded("given up")),
        }
    }

    async fn create(&self, to_load: bool) -> own::Keyspace {
        self.world.story.fired(Fault::GroupCreate);
        let (name, copies, load_id) = (self.name.clone(), self.copies, self.revision() as u64);
        let create = own::KeyspaceCreateRequest { name, to_load, load_id, copies, quota_bytes: 0 };
        let ask = |line| -> BoxFuture<_, Status> {
            let create = create.clone();
            Box::pin(async { KeyspacesClient::new(line).create(create).await })
        };
        self.insist("is created", ask).await.into_inner()
    }

    /// Whether it was there.
    async fn delete(&self, delete: own::KeyspaceDeleteRequest) -> bool {
        let delete = own::KeyspaceDeleteRequest { now: self.draw(2) == 0, ..delete };
        let ask = |line| -> BoxFuture<_, Status> {
            let delete = delete.clone();
            Box::pin(async { KeyspacesClient::new(line).delete(delete).await })
        };
        self.insist("deletes", ask).await.into_inner().was_there
    }

    async fn change(&self, change: own::KeyspaceChangeRequest) {
        self.insist("is changed", |line| {
            let change = own::KeyspaceChangeRequest { name: self.name.clone(), ..change.clone() };
            Box::pin(async move { KeyspacesClient::new(line).change(change).await })
        })
        .await;
    }

    /// Pins the keyspace to other members, and does not wait until it is there.
    async fn move_on(&self) {
        if self.copies > 0 {
            let ask = |line| -> BoxFuture<_, Status> {
                Box::pin(async {
                    KeyspacesClient::new(line).sites(own::SitesRequest::default()).await
                })
            };
            let sites = self.insist("asks for members", ask).await.into_inner().sites;
            let ids = sites
                .iter()
                .map(|site| site.id)
                .cycle()
                .skip(self.draw(sites.len() as u64) as usize);
            let pins = ids.take(self.copies as usize).collect();
            self.change(own::KeyspaceChangeRequest { pins, ..Default::default() }).await;
        }
    }

    fn revision(&self) -> i64 {
        self.writes.len() as i64 + 1
    }

    /// Everything that was ever put, in order.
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
        let told = self
            .inside("writes", txn, |line, txn| {
                Box::pin(async { KvClient::new(line).txn(txn).await })
            })
            .await;
        is_its_own(&self.name, &told.get_ref().header.map(|it| it.revision), &Some(self.revision()))
    }

    /// What it holds, what it held, and what a watcher is told.
    pub async fn look(&self) -> Checked {
        let past = 1 + self.draw(self.revision() as u64) as i64;
        for (asked, meant) in [(0, self.revision()), (past, past)] {
            let told = self.inside("reads", everything(asked, false), read).await;
            is_its_own(&self.name, &told, &self.content(meant))?;
        }
        let told = self.inside("watches", self.revision(), watch).await;
        is_its_own(&self.name, &told, &self.history())
    }

    async fn let_users_count(&mut self) {
        let enable = |line, ()| -> BoxFuture<(), Status> {
            Box::pin(async {
                let mut auth = AuthClient::new(line);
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
        self.inside("lets users count", (), enable).await;
        self.has_users = true;
    }

    async fn go_on_in_a_clone(&mut self) -> Checked {
        let source = self.name.clone();
        let token = match self.has_users {
            true => Some(self.insist("signs in", |line| sign_in(line.within(&source))).await),
            false => None,
        };
        if self.draw(2) == 0 {
            let phase = Some(own::KeyspacePhase::Suspended as i32);
            self.change(own::KeyspaceChangeRequest { phase, ..Default::default() }).await;
            // Folded meanwhile or not, a member that knows of it refuses.
            self.world.sleep_us(self.draw(SECOND)).await;
            let line = self.any_line();
            if self.copies == 0 && self.once(read(line.clone(), everything(0, false))).await.is_ok()
            {
                let told = self.once(read(line.within(&source), everything(0, true))).await;
                is_refused(&source, "what is suspended", told.ok())?;
            }
        }
        let file = self.insist("is exported", |line| export(line, source.clone())).await;
        let until = (self.draw(2) == 0).then(|| 2 + self.draw(self.writes.len() as u64) as i64);
        self.writes.truncate(until.unwrap_or(self.revision()) as usize - 1);
        self.name.push('c');
        let own::Keyspace { name, cluster_id, .. } = self.create(true).await;
        for piece in pieces(&file, until, 1 + self.draw(8) as usize) {
            self.is_closed("a part of a clone", None).await?;
            let load = own::KeyspaceLoadRequest { name: name.clone(), cluster_id, piece };
            // An answer may get lost in the calm as well.
            for _ in 0..1 + self.draw(4) / 3 {
                self.insist("is loaded", |line| {
                    let load = load.clone();
                    Box::pin(async { KeyspacesClient::new(line).load(load).await })
                })
                .await;
            }
        }
        // Members that lag must refuse, or tell all.
        for _ in 0..3 {
            if self.has_users {
                self.is_closed("what only users may read", None).await?;
                self.is_closed("what the token is not for", token.clone()).await?;
            } else if let Ok(told) =
                self.once(read(self.any_line().within(&name), everything(0, true))).await
            {
                is_its_own(&name, &told, &self.content(self.revision()))?;
            }
        }
        self.world.story.mattered(Fault::GroupCreate);
        // What is asked again, or late, changes nothing.
        is_its_own(&name, &self.create(true).await.cluster_id, &cluster_id)?;
        for (cluster_id, only_loading) in [(!cluster_id, false), (cluster_id, true)] {
            let late = own::KeyspaceDeleteRequest {
                name: name.clone(),
                cluster_id,
                only_loading,
                now: false,
            };
            is_its_own(&name, &self.delete(late).await, &false)?;
        }
        for _ in 0..1 + self.draw(2) {
            self.delete(own::KeyspaceDeleteRequest { name: source.clone(), ..Default::default() })
                .await;
        }
        self.look().await
    }

    async fn is_closed(&self, what: &str, token: Option<String>) -> Checked {
        let line = self.any_line().within(&self.name).with_token(token);
        is_refused(&self.name, what, self.once(read(line, everything(0, true))).await.ok())
    }

    async fn grant(&self, id: i64) {
        self.inside("is granted a lease", id, |line, id| {
            Box::pin(async move { done_or(grant(line, id).await, &ApiError::LeaseExists) })
        })
        .await;
    }

    /// In the calm: it has as much as it may, is refused more, and its neighbour is not.
    pub async fn fill(&mut self, neighbour: &mut Tenant) -> Checked {
        while self.writes.len() < KEYS {
            self.write().await?;
        }
        self.grant(1).await;
        let (keys, leases, watchers) = (Some(KEYS as u64 + 1), Some(1), Some(1));
        let limits = Some(own::KeyspaceLimits { keys, leases, watchers, ..Default::default() });
        self.change_everywhere(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
        let key = self.inside("adds a key", "more", |line, key| {
            is_taken(put(line, key), ApiError::TooManyKeys)
        });
        is_limited(&self.name, "a key", key.await)?;
        let lease = self.inside("adds a lease", 2, |line, id| {
            is_taken(grant(line, id), ApiError::TooManyLeases)
        });
        is_limited(&self.name, "a lease", lease.await)?;
        is_limited(&self.name, "a watcher", self.inside("watches twice", (), watch_twice).await)?;
        self.write().await?;
        // The watchers that have gone may count for a while.
        let limits = Some(own::KeyspaceLimits { watchers: Some(0), ..Default::default() });
        let change =
            own::KeyspaceChangeRequest { limits, quota_bytes: Some(1), ..Default::default() };
        self.change_everywhere(change).await;
        let bytes = self
            .inside("adds bytes", COUNT, |line, key| is_taken(put(line, key), ApiError::NoSpace));
        is_limited(&self.name, "a write", bytes.await)?;
        neighbour.grant(1).await;
        neighbour.grant(2).await;
        neighbour.write().await
    }

    /// Until every member has heard of the change, and of all that the keyspace holds.
    async fn change_everywhere(&self, change: own::KeyspaceChangeRequest) {
        self.change(change).await;
        for host in 0..self.world.plan.members {
            self.insist("waits for a member", |_| {
                let line = Line::new(self.world.clone(), host, self.rng.clone());
                let (own, has_users) = (line.clone().within(&self.name), self.has_users);
                Box::pin(async move {
                    read(line, everything(0, false)).await?;
                    let token = if has_users { Some(sign_in(own.clone()).await?) } else { None };
                    read(own.with_token(token), everything(0, false)).await
                })
            })
            .await;
        }
    }

    /// In the calm: it asks one member for far more than its rate, and its neighbour asks the same member meanwhile.
    /// The rate is one of requests, of bytes that it reads, or of bytes that it writes.
    pub async fn flood(&self, neighbour: &Tenant) -> Checked {
        let held = self.content(self.revision());
        let held_bytes = held.iter().map(|(key, value, _)| key.len() + value.len()).sum();
        let (bytes_each, request): (Option<usize>, fn(Line) -> _) = match self.draw(3) {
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
        // Until the members to which it is relayed have heard of it.
        self.world.sleep_us(SECOND).await;
        let (own, other) = self
            .insist("finds a member that serves both", |line| {
                let lines =
                    [self, neighbour].map(|it| (line.clone().within(&it.name), it.has_users));
                Box::pin(async move {
                    // It has heard of the limit then.
                    read(line, everything(0, false)).await?;
                    let mut served = Vec::new();
                    for (line, has_users) in lines {
                        let token =
                            if has_users { Some(sign_in(line.clone()).await?) } else { None };
                        served.push(line.with_token(token));
                    }
                    read(served[1].clone(), everything(0, false)).await?;
                    Ok((served.remove(0), served.remove(0)))
                })
            })
            .await;
        let began_us = self.world.story.now_us();
        let ask = |_| madsim::task::spawn(request(own.clone()));
        let flood: Vec<_> = (0..4 * REQUESTS_PER_SECOND).map(ask).collect();
        self.world.sleep_us(5 * MS).await;
        let beside = read_all(other).await;
        let beside_us = beside.ok().map(|_| self.world.story.now_us() - began_us);
        let mut served = 0;
        for asked in flood {
            served += u64::from(matches!(asked.await, Ok(Ok(_))));
        }
        is_fair(served, self.world.story.now_us() - began_us, beside_us)?;
        // Its whole history is watched later, which would take longer than a call may.
        let limits = Some(own::KeyspaceLimits { bytes_per_second: Some(0), ..Default::default() });
        self.change(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
        Ok(())
    }
}

fn is_its_own<T: PartialEq + std::fmt::Debug>(name: &str, told: &T, expected: &T) -> Checked {
    ensure!(told == expected, "tenant-content", "{name} is told {told:?}\n  expected {expected:?}");
    Ok(())
}

fn is_refused(name: &str, what: &str, told: Option<Vec<Row>>) -> Checked {
    ensure!(told.is_none(), "tenant-admitted", "{name} shows {what}: {told:?}");
    Ok(())
}

fn is_limited(name: &str, what: &str, was_taken: bool) -> Checked {
    ensure!(!was_taken, "tenant-limit", "{name} has got {what} beyond its limit");
    Ok(())
}

/// Of a flood so many were `served` within `took_us`, and the neighbour after `beside_us`.
fn is_fair(served: u64, took_us: u64, beside_us: Option<u64>) -> Checked {
    // A tenth of a second is saved up, and a member's clock may go fast.
    let most = (took_us + took_us / 4 + SECOND / 10) * REQUESTS_PER_SECOND / SECOND + 1;
    ensure!(
        (1..=most).contains(&served) && beside_us.is_some_and(|us| us < took_us * 3 / 4),
        "tenant-share",
        "{served} requests in {took_us} us, the neighbour's after {beside_us:?}"
    );
    Ok(())
}

/// Negative controls.
pub fn self_check() {
    control("tenant-content", |spoilt| is_its_own("a", &spoilt, &false));
    control("tenant-limit", |spoilt| is_limited("a", "a key", spoilt));
    control("tenant-admitted", |spoilt| is_refused("a", "all", spoilt.then(Vec::new)));
    control("tenant-share", |spoilt| is_fair(if spoilt { 80 } else { 22 }, SECOND, Some(MS)));
    control("tenant-share", |spoilt| is_fair(22, SECOND, Some(if spoilt { SECOND } else { MS })));
}

/// The error says that an earlier attempt has done it.
fn done_or<T>(told: Result<T, Status>, error: &ApiError) -> Result<(), Status> {
    // The message of a limit error continues with the limit.
    let is_it = |status: &Status| status.message().starts_with(errors::row(error).1);
    told.map(drop).or_else(|status| is_it(&status).then_some(()).ok_or(status))
}

/// False for that refusal; after any other it is asked again.
fn is_taken(asked: BoxFuture<(), Status>, refusal: ApiError) -> BoxFuture<bool, Status> {
    Box::pin(async move {
        let told = asked.await;
        let is_taken = told.is_ok();
        done_or(told, &refusal).map(|()| is_taken)
    })
}

fn put(line: Line, key: &'static str) -> BoxFuture<(), Status> {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    Box::pin(async { KvClient::new(line).put(put).await.map(drop) })
}

/// For longer than any seed lasts.
fn grant(line: Line, id: i64) -> BoxFuture<(), Status> {
    let grant = pb::LeaseGrantRequest { id, ttl: 1_000_000 };
    Box::pin(async move { LeaseClient::new(line).lease_grant(grant).await.map(drop) })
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

fn read(line: Line, range: pb::RangeRequest) -> BoxFuture<Vec<Row>, Status> {
    Box::pin(async {
        Ok(KvClient::new(line).range(range).await?.into_inner().kvs.into_iter().map(row).collect())
    })
}

fn read_all(line: Line) -> BoxFuture<(), Status> {
    Box::pin(async { read(line, everything(0, true)).await.map(drop) })
}

fn delete_long_key(line: Line) -> BoxFuture<(), Status> {
    let delete = pb::DeleteRangeRequest { key: LONG_KEY.into(), ..Default::default() };
    Box::pin(async { KvClient::new(line).delete_range(delete).await.map(drop) })
}

/// So many watchers of everything on one stream.
async fn watchers(
    line: Line,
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
    Ok(WatchClient::new(line).watch(requests.chain(tokio_stream::pending())).await?.into_inner())
}

/// Whether both are taken.
fn watch_twice(line: Line, (): ()) -> BoxFuture<bool, Status> {
    Box::pin(async {
        let (mut answers, mut taken) = (watchers(line, 2, 0).await?, Vec::new());
        while taken.len() < 2 {
            let told =
                answers.message().await?.ok_or_else(|| Status::unknown("the stream ended"))?;
            taken.extend(told.created.then_some(!told.canceled));
        }
        Ok(taken == [true; 2])
    })
}

/// From the beginning.
fn watch(line: Line, until: i64) -> BoxFuture<Vec<Row>, Status> {
    Box::pin(async move {
        let mut answers = watchers(line, 1, 1).await?;
        let mut rows: Vec<Row> = Vec::new();
        while rows.last().is_none_or(|last| last.2 < until) {
            let told =
                answers.message().await?.ok_or_else(|| Status::unknown("the stream ended"))?;
            rows.extend(told.events.into_iter().filter_map(|event| event.kv).map(row));
        }
        Ok(rows)
    })
}

fn sign_in(line: Line) -> BoxFuture<String, Status> {
    let request = pb::AuthenticateRequest { name: ROOT.into(), password: ROOT.into() };
    Box::pin(async { Ok(AuthClient::new(line).authenticate(request).await?.into_inner().token) })
}

fn export(line: Line, name: String) -> BoxFuture<Vec<u8>, Status> {
    Box::pin(async {
        let mut parts = KeyspacesClient::new(line)
            .export(own::KeyspaceExportRequest { name })
            .await?
            .into_inner();
        let mut file = Vec::new();
        while let Some(part) = parts.message().await? {
            file.extend(part.blob);
        }
        Ok(file)
    })
}

/// As `keyspace restore` sends them, but with no more than so many `versions` in each.
fn pieces(file: &[u8], until: Option<i64>, versions: usize) -> Vec<Bytes> {
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(MemDisk::new(0)), Path::new("/export"));
    disk.open(path, OpenMode::CreateNew)
        .and_then(|it| it.write_at(&[file], 0))
        .expect("a sound disk");
    let source = backup::open(&disk, path).expect("an export that has ended is whole");
    source.check_sum().expect("and has its sum");
    let Source::Snapshot(snapshot) = source else { panic!("an export is a snapshot") };
    let mut whole = snapshot.pieces(GroupId::ROOT, until, 0).expect("nothing was compacted");
    let mut small = Vec::new();
    while let Some(piece) = whole.next_piece().expect("it has all that was acknowledged") {
        let some = |versions: &[_]| Piece { versions: versions.to_vec(), ..Piece::default() };
        small.extend(piece.versions.chunks(versions).map(some));
        small.extend(piece.versions.is_empty().then_some(piece));
    }
    let encode = |(piece, number)| {
        let mut bytes = BytesMut::new();
        encode_piece(&Piece { number, ..piece }, &mut bytes);
        bytes.freeze()
    };
    small.into_iter().zip(0..).map(encode).collect()
}
