//! Clients of the Lock and Election services.
//!
//! Each contender puts a key under the lock's or the election's prefix, and the oldest key owns it.
//! The model has those keys, because the services write them through the Raft log. So each response
//! is checked against the model's owner at the response's revision, which fails as soon as one
//! client is let in early, whether or not the previous owner is still active.
//!
//! Some calls are given up and repeated with the same lease, so the first attempt's member cleans up
//! while the second attempt waits or wins.
//!
//! The random workload sometimes deletes the keys and compacts the history under the waiters.

use super::auth::user_of;
use super::retry::Client;
use super::rpc::{Channel, is};
use super::select::{First, race};
use super::session::Session;
use super::spreading::Policy;
use super::tasks;
use super::world::{Keyspace, World};
use crate::checkers::call::{Answer, Call};
use crate::checkers::invariants::control::control;
use crate::checkers::model::Model;
use crate::isolation::lock;
use crate::plan::{MS, SECOND, pick};
use bytes::Bytes;
use quorate::api::convert::key_value_from_proto;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::{LeaseGrantRequest, ResponseHeader};
use quorate::api::proto::v3electionpb::election_client::ElectionClient;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate::api::proto::{v3electionpb as election, v3lockpb};
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::command::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
use quorate::kv::types::reply::KeyValue;
use quorate::kv::types::{ApiError, Command, KeyRange, LeaseId, Term};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::progress::CALL_INTERVAL_US;
use quorate_dst::kit::raft::Checked;
use quorate_engine::types::version::ClusterVersion;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tonic::{Response, Status};

const CONTENDERS: u64 = 4;
/// A contender's most writes in one round. Like other clients, contenders must not saturate a link
/// while replicas are required to catch up.
const WRITES_PER_ROUND: u64 = 6;
const LOCK: &str = "lock";
const ELECTION: &str = "poll";
/// First lease ID of the contenders, above those of the random workload.
const FIRST_LEASE: i64 = 1 << 40;

/// The times of one run's contenders.
#[derive(Clone, Copy)]
struct Pace {
    ttl_seconds: i64,
    hold_us_max: u64,
    /// The longest time after which a contender gives up.
    patience_us_max: u64,
}

/// Owners change often, and leases expire under waiting calls.
const QUICK: Pace = Pace { ttl_seconds: 2, hold_us_max: 100 * MS, patience_us_max: 4 * SECOND };
/// Calls wait for longer than the members' request timeout.
const SLOW: Pace = Pace { ttl_seconds: 25, hold_us_max: 10 * SECOND, patience_us_max: 40 * SECOND };

/// Starts the contenders and one observer. They stop when `World::is_quiet` is true.
pub fn spawn(world: &Arc<World>) {
    let pace = pick(&mut world.plan.stream("contenders"), &[QUICK, QUICK, SLOW]);
    for number in 0..=CONTENDERS {
        let session =
            Session::varied(world.clone(), user_of(number), &format!("contender-{number}"));
        let contender = Contender { world: world.clone(), session, pace };
        tasks::spawn(async move {
            let world = &contender.world;
            let mut lease = LeaseId(FIRST_LEASE * (number as i64 + 1));
            while !world.is_quiet() {
                let pause_us_max = match world.liveness.is_required.load(Ordering::Relaxed) {
                    true => 2 * CALL_INTERVAL_US * WRITES_PER_ROUND * CONTENDERS,
                    false => 200 * MS,
                };
                world.sleep_us(contender.session.draw(pause_us_max)).await;
                let Some(keyspace) = world.keyspace() else { continue };
                lease.0 += 1;
                let round = async {
                    match number {
                        0 => contender.observe(&keyspace).await,
                        _ => contender.contend(&keyspace, lease).await,
                    }
                };
                // Giving up cancels the request, and the service then withdraws the key.
                let patience_us = pace.patience_us_max >> contender.session.draw(4);
                race(round, world.sleep_us(patience_us)).await;
            }
        });
    }
}

struct Contender {
    world: Arc<World>,
    session: Session,
    pace: Pace,
}

impl Contender {
    fn check(&self, keyspace: &Keyspace, check: impl FnOnce(&Model) -> Checked) {
        let checked = check(lock(&self.world.checker).history.model(keyspace.group));
        self.world.recorder.check(checked);
    }

    async fn write<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        keyspace: &Keyspace,
        attempt: impl FnMut(Channel) -> F,
    ) -> Result<T, Status> {
        let target = (keyspace, self.session.any_host());
        self.session.send(target, Policy::AtMostOnce, attempt).await.map(Response::into_inner)
    }

    /// Acquires the lock or wins the election once. An RPC error ends the round.
    async fn contend(&self, keyspace: &Keyspace, lease: LeaseId) -> Result<(), Status> {
        let session = &self.session;
        let ttl_seconds = self.pace.ttl_seconds + session.draw(2) as i64;
        let grant = Command::LeaseGrant { id: lease, ttl_seconds };
        let granted = session.call(keyspace, session.any_host(), Call::Write(grant)).await;
        if matches!(granted, Answer::Failed { .. }) {
            return Ok(());
        }

        self.world.recorder.fired(Fault::Locks);
        if session.draw(2) == 0 {
            self.lock(keyspace, lease).await
        } else {
            self.campaign(keyspace, lease).await
        }
    }

    /// Asks for `name`, sometimes beside an earlier attempt that the client gives up meanwhile.
    async fn acquire<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        keyspace: &Keyspace,
        (name, lease): (&str, LeaseId),
        attempt: impl Fn(Channel) -> F,
    ) -> Result<T, Status> {
        if self.session.draw(3) > 0 {
            return self.write(keyspace, attempt).await.inspect_err(|status| {
                self.check(keyspace, |model| check_withdrawn(model, name, lease, status));
            });
        }

        // A member learns late that its client has left, so the two attempts can overlap in any way.
        let (session, world) = (&self.session, &self.world);
        let pause = || world.sleep_us(session.draw(1 + world.round_trips_us(session.draw(4))));
        let first = async {
            race(self.write(keyspace, &attempt), pause()).await;
            std::future::pending::<Infallible>().await
        };
        let second = async {
            pause().await;
            self.write(keyspace, &attempt).await
        };

        let First::B(outcome) = race(first, second).await;
        outcome
    }

    /// Holds a name whose `key` has existed since revision `since`.
    async fn hold(&self, keyspace: &Keyspace, key: &Bytes, since: i64) {
        self.world.recorder.mattered(Fault::Locks);
        let hold_us = self.session.draw(self.pace.hold_us_max);
        self.world.sleep_us(hold_us).await;

        let checker = lock(&self.world.checker);
        let model = checker.history.model(keyspace.group);
        let changes = model.changes(&KeyRange::single(key.clone()), since, model.revision());
        let deletion = changes.iter().find(|change| change.kv.is_none());
        let command =
            deletion.and_then(|it| checker.history.command_of(keyspace.group, it.revision));
        let checked = command.map_or(Ok(()), |command| check_kept(key, command));

        drop(checker);
        self.world.recorder.check(checked);
    }

    async fn lock(&self, keyspace: &Keyspace, lease: LeaseId) -> Result<(), Status> {
        let request = &v3lockpb::LockRequest { name: LOCK.into(), lease: lease.0 };
        let lock = |channel| async { LockClient::new(channel).lock(request.clone()).await };
        let locked = self.acquire(keyspace, (LOCK, lease), lock).await?;
        self.check(keyspace, |model| check_lock(model, LOCK, &locked));
        self.hold(keyspace, &locked.key, locked.header.map_or(0, |it| it.revision)).await;

        let request = &v3lockpb::UnlockRequest { key: locked.key };
        let unlock = |channel| async { LockClient::new(channel).unlock(request.clone()).await };
        self.write(keyspace, unlock).await.map(drop)
    }

    async fn campaign(&self, keyspace: &Keyspace, lease: LeaseId) -> Result<(), Status> {
        let client = ElectionClient::new;
        let value = Bytes::from(lease.to_string());
        let request = &election::CampaignRequest { name: ELECTION.into(), lease: lease.0, value };
        let campaign = |channel| async { client(channel).campaign(request.clone()).await };
        let leader = self.acquire(keyspace, (ELECTION, lease), campaign).await?.leader;
        let won = leader.clone().unwrap_or_default();
        self.check(keyspace, |model| check_elected(model, won.rev));
        self.hold(keyspace, &won.key, won.rev).await;

        let request = &election::ProclaimRequest { leader: leader.clone(), value: "news".into() };
        let proclaim = |channel| async { client(channel).proclaim(request.clone()).await };
        self.write(keyspace, proclaim).await?;

        let request = &election::LeaderRequest { name: ELECTION.into() };
        let ask = |channel| async { client(channel).leader(request.clone()).await };
        let reported =
            self.session.send((keyspace, self.session.any_host()), Policy::AtMostOnce, ask).await?;
        self.check(keyspace, |model| check_reported(model, reported.into_inner()));

        let request = &election::ResignRequest { leader };
        let resign = |channel| async { client(channel).resign(request.clone()).await };
        self.write(keyspace, resign).await.map(drop)
    }

    async fn observe(&self, keyspace: &Keyspace) -> Result<(), Status> {
        let mut client = ElectionClient::new(self.session.stream_channel(keyspace).await);
        let request = election::LeaderRequest { name: ELECTION.into() };
        let mut reports = client.observe(request).await?.into_inner();
        while let Some(report) = reports.message().await? {
            self.check(keyspace, |model| check_reported(model, report));
        }
        Ok(())
    }
}

/// Passes a lock from its holder to a waiter at another member. The contenders' timeouts would hide
/// a waiter that is never woken, so this has none for the waiter. Their short leases would hide a key
/// that a cancelled call leaves behind, so one with a long lease comes before the waiter. Runs in the
/// fault-free phase, and the caller must enforce a timeout.
pub async fn hand_over(world: &Arc<World>, keyspace: &Keyspace) -> Checked {
    let client = &Client::new(world.clone(), "lock-handover");
    let channel = || client.channel(client.any_host()).for_user(keyspace, ROOT);
    let mut attempt = 0;
    loop {
        attempt += 1;
        let name = format!("{LOCK}-{attempt}");
        // Lease 0 makes the service grant one, which lasts for a minute.
        let request = v3lockpb::LockRequest { name: name.clone().into(), lease: 0 };
        let pass = async {
            let held = LockClient::new(channel()).lock(request.clone()).await?.into_inner();

            let grant = LeaseGrantRequest { id: 0, ttl: 3_600 };
            let lease = LeaseClient::new(channel()).lease_grant(grant).await?.into_inner().id;
            let terms_before = terms_without_resending(world, keyspace);
            let mut impatient = LockClient::new(channel());
            let cancelled = impatient.lock(v3lockpb::LockRequest { lease, ..request.clone() });
            race(cancelled, world.sleep_us(client.draw(64 * MS) >> client.draw(6))).await;

            // A call that gets the lock before its cancellation arrives keeps it, as in etcd.
            world.sleep_us(world.plan.tick_us).await;

            let mut waiter = LockClient::new(channel());
            let waiting = tasks::spawn(async move { waiter.lock(request).await });
            world.sleep_us(client.draw(SECOND)).await;
            LockClient::new(channel()).unlock(v3lockpb::UnlockRequest { key: held.key }).await?;

            if terms_without_resending(world, keyspace) != terms_before {
                return Err(Status::aborted("the cancelled call's deletion may have been lost"));
            }
            waiting.await.expect("the task is never aborted")
        };
        if let Ok(locked) = pass.await {
            let checker = lock(&world.checker);
            return check_lock(checker.history.model(keyspace.group), &name, locked.get_ref());
        }
        world.sleep_us(world.plan.tick_us).await;
    }
}

/// Returns the keyspace's term at each member whose cluster version is too old to resend a write.
fn terms_without_resending(world: &World, keyspace: &Keyspace) -> Vec<u64> {
    let nodes = world.hosts().filter_map(|host| world.node(host));
    let old = nodes.filter(|node| node.cluster_state().version < ClusterVersion::V4);
    old.filter_map(|node| Some(node.of_group(keyspace.group)?.raft_term())).collect()
}

/// Returns the oldest key of the lock or election `name` at `revision`.
fn owner(model: &Model, name: &str, revision: i64) -> Option<KeyValue> {
    let oldest = RangeRequest {
        range: KeyRange::new(format!("{name}/"), format!("{name}0")),
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::default()
    };
    model.range_at(&oldest, revision).kvs.into_iter().next()
}

fn check_lock(model: &Model, name: &str, locked: &v3lockpb::LockResponse) -> Checked {
    let owner = owner(model, name, locked.header.map_or(0, |header| header.revision));
    ensure!(
        owner.as_ref().is_some_and(|owner| owner.key == locked.key),
        "lock-owner",
        "the lock was granted with {locked:?}, but its owner at that revision is {owner:?}"
    );
    Ok(())
}

/// Checks the command that has deleted an owner's key before its release. Leases expire, and the random
/// workload deletes whole ranges, but only the services name the key itself.
fn check_kept(key: &Bytes, command: &Command) -> Checked {
    let names_key = |op: &RequestOp| matches!(op, RequestOp::DeleteRange(delete) if delete.range == KeyRange::single(key.clone()));
    ensure!(
        !matches!(command, Command::Txn(txn) if txn.success.iter().any(names_key)),
        "lock-holder",
        "the key {key:?} was deleted while its client held the name, which lets in a second: {command:?}"
    );
    Ok(())
}

/// Checks that a call which has failed with `server stopped` has left no key (docs/concepts/failures.md).
fn check_withdrawn(model: &Model, name: &str, lease: LeaseId, status: &Status) -> Checked {
    let key = format!("{name}/{:x}", lease.0);
    let read = RangeRequest { range: KeyRange::single(key.clone()), ..RangeRequest::default() };
    ensure!(
        !is(status, &ApiError::Stopped) || model.range_at(&read, model.revision()).kvs.is_empty(),
        "lock-left-behind",
        "a call has failed with `server stopped`, but its key {key:?} remains"
    );
    Ok(())
}

/// Checks that the winner of a campaign, whose key was `created` at that revision, has been the leader.
/// It may have lost its lease since.
fn check_elected(model: &Model, created: i64) -> Checked {
    let leader_at = |revision| owner(model, ELECTION, revision).map(|key| key.create_revision);
    let has_led = (created..=model.revision()).rev().any(|at| leader_at(at) == Some(created));
    ensure!(
        has_led,
        "election-leader",
        "the candidate of revision {created} was elected, but its key was never the oldest"
    );
    Ok(())
}

fn check_reported(model: &Model, report: election::LeaderResponse) -> Checked {
    let revision = report.header.map_or(0, |header| header.revision);
    let (reported, owner) = (report.kv.map(key_value_from_proto), owner(model, ELECTION, revision));
    ensure!(
        reported == owner,
        "election-leader",
        "{reported:?} was reported as the leader at revision {revision}, expected {owner:?}"
    );
    Ok(())
}

/// Checker self-tests.
pub fn self_check() {
    let mut model = Model::default();
    for key in ["lock/b", "lock/a", "poll/b", "poll/a"] {
        model.apply(&Command::Put(PutRequest { key: key.into(), ..Default::default() }), Term(1));
    }
    let header = |revision| Some(ResponseHeader { revision, ..Default::default() });
    control("lock-owner", |corrupt| {
        let key = if corrupt { "lock/a" } else { "lock/b" }.into();
        check_lock(&model, LOCK, &v3lockpb::LockResponse { header: header(3), key })
    });
    control("lock-holder", |corrupt| {
        let range = if corrupt { KeyRange::single("lock/b") } else { KeyRange::new("l", "m") };
        let success = vec![RequestOp::DeleteRange(DeleteRangeRequest { range, prev_kv: false })];
        let txn = TxnRequest { compare: vec![], success, failure: vec![] };
        check_kept(&"lock/b".into(), &Command::Txn(txn))
    });
    control("lock-left-behind", |corrupt| {
        let lease = LeaseId(if corrupt { 0xa } else { 0xc });
        check_withdrawn(&model, LOCK, lease, &ApiError::Stopped.into())
    });
    control("election-leader", |corrupt| check_elected(&model, if corrupt { 5 } else { 4 }));
    control("election-leader", |corrupt| {
        let header = header(if corrupt { 4 } else { 3 });
        check_reported(&model, election::LeaderResponse { header, kv: None })
    });
}
