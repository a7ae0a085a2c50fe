//! The calls that each user makes throughout the outage, at a steady pace however long each of them takes.

use super::Scenario;
use super::clients::{Library, User};
use super::promises::{Observation, Service};
use crate::plan::{SECOND, pick};
use crate::servers::rpc::Channel;
use crate::servers::select::{First, race};
use crate::servers::spreading::Policy;
use crate::servers::tasks;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::v3lockpb::LockRequest;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate_dst::timed::NEVER_US;
use std::sync::Arc;
use tonic::Status;

/// A key that changes all the time. It is also the leader of `ELECTION`.
pub const BUSY_KEY: &str = "busy/leader";

/// Several times the members' request timeout.
const DEADLINE_US: u64 = 30 * SECOND;
/// Longer than the scenario.
const LONG_TTL_SECONDS: i64 = 3_600;
/// The numbers of equal calls that begin together. A member cannot tell them from the attempts of one.
const BURSTS: [usize; 8] = [1, 1, 1, 1, 1, 1, 1, 10];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Put,
    Grant,
    Range,
    RangeStream,
    TimeToLive,
}

const CALLS: [Call; 7] = [
    Call::Put,
    Call::Put,
    Call::Grant,
    Call::Range,
    Call::Range,
    Call::RangeStream,
    Call::TimeToLive,
];

pub async fn keep_calling(scenario: Arc<Scenario>, user: Arc<User>) {
    let world = &scenario.world;
    let rng = &mut world.plan.stream(&format!("outage-calls-{:?}", user.library));

    while !world.is_quiet() {
        let call = pick(rng, &CALLS);
        for _ in 0..pick(rng, &BURSTS) {
            tasks::spawn(observe_call(scenario.clone(), user.clone(), call));
        }
        world.sleep_us(rng.below(world.plan.election_us())).await;
    }
}

async fn observe_call(scenario: Arc<Scenario>, user: Arc<User>, call: Call) {
    let (world, began_us) = (&scenario.world, scenario.now_us());
    let deadline_us = began_us + DEADLINE_US;

    // A call that is still open when the run is judged counts as unanswered.
    let time_is_up = race(world.sleep_us(DEADLINE_US), scenario.is_over.wait());

    let outcome = match race(make(&scenario, &user, call, deadline_us), time_is_up).await {
        First::A(outcome) => outcome,
        First::B(_) => Err(Status::deadline_exceeded("no answer")),
    };

    let is_go = user.library != Library::Pinned;
    let service = match call {
        Call::Put | Call::Grant => Service::Write,
        Call::RangeStream => Service::Unrepeated { logs_in: is_go && scenario.has_auth },
        Call::Range | Call::TimeToLive => Service::Read,
    };
    let is_repeated = is_go && matches!(call, Call::Grant | Call::Range | Call::TimeToLive);
    let patience_us = if is_repeated { DEADLINE_US } else { world.plan.request_timeout_us() };

    scenario.observe(Observation {
        what: format!("{call:?}"),
        library: user.library,
        service,
        patience_us,
        began_us,
        ended_us: scenario.now_us(),
        outcome,
    });
}

async fn make(
    scenario: &Scenario,
    user: &User,
    call: Call,
    deadline_us: u64,
) -> Result<(), Status> {
    let timed =
        |channel: Channel| channel.with_timeout(deadline_us.saturating_sub(scenario.now_us()));
    let range = || pb::RangeRequest { key: BUSY_KEY.into(), ..Default::default() };

    match call {
        Call::Put => {
            let attempt = |channel| put(timed(channel), "call".to_owned());
            user.call(Policy::AtMostOnce, attempt).await.map(drop)
        }
        Call::Grant => {
            let attempt = |channel| grant(timed(channel), LONG_TTL_SECONDS);
            user.call(Policy::Repeatable, attempt).await.map(drop)
        }
        Call::Range => {
            let attempt = |channel| async { KvClient::new(timed(channel)).range(range()).await };
            user.call(Policy::Repeatable, attempt).await.map(drop)
        }
        Call::RangeStream => {
            let mut kv = KvClient::new(timed(user.stream_channel().await?));
            let mut chunks = kv.range_stream(range()).await?.into_inner();
            while chunks.message().await?.is_some() {}
            Ok(())
        }
        Call::TimeToLive => {
            let attempt = |channel| async {
                let query = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
                LeaseClient::new(timed(channel)).lease_time_to_live(query).await
            };
            user.call(Policy::Repeatable, attempt).await.map(drop)
        }
    }
}

/// Returns the write's revision.
pub async fn put(channel: Channel, key: String) -> Result<i64, Status> {
    let request = pb::PutRequest { key: key.into(), ..Default::default() };
    let response = KvClient::new(channel).put(request).await?.into_inner();
    Ok(response.header.map_or(0, |header| header.revision))
}

/// Returns the lease's ID.
pub async fn grant(channel: Channel, ttl: i64) -> Result<i64, Status> {
    let granted = LeaseClient::new(channel).lease_grant(pb::LeaseGrantRequest { id: 0, ttl }).await;
    Ok(granted?.into_inner().id)
}

fn lock_name(user: &User) -> String {
    format!("lock-{:?}", user.library)
}

/// The operator holds a lock by having the oldest key under its name.
fn holder_key(user: &User) -> String {
    format!("{}/operator", lock_name(user))
}

/// Makes the user wait, without a deadline, for a lock that the operator holds.
pub async fn wait_for_lock(scenario: &Arc<Scenario>, user: &Arc<User>) {
    scenario.operate("put", |channel| put(channel, holder_key(user))).await;
    let lease = scenario.operate("grant", |channel| grant(channel, LONG_TTL_SECONDS)).await;

    let (scenario, user) = (scenario.clone(), user.clone());
    tasks::spawn(async move {
        let request = &LockRequest { name: lock_name(&user).into(), lease };
        let attempt = |channel| async { LockClient::new(channel).lock(request.clone()).await };
        let outcome = user.call(Policy::AtMostOnce, attempt).await.map(drop);
        _ = user.locked.set((scenario.now_us(), outcome));
    });
}

pub async fn release_lock(scenario: &Scenario, user: &User) {
    let delete = |channel| async {
        let request = pb::DeleteRangeRequest { key: holder_key(user).into(), ..Default::default() };
        KvClient::new(channel).delete_range(request).await
    };
    scenario.operate("release a lock", delete).await;
    user.released_us.get_or_init(|| scenario.now_us());
}

/// Observes the time from the release of the user's lock until the user had it.
pub fn observe_lock(scenario: &Scenario, user: &User) {
    let waits = (scenario.now_us(), Err(Status::deadline_exceeded("no answer")));
    let (ended_us, outcome) = user.locked.get().cloned().unwrap_or(waits);

    scenario.observe(Observation {
        what: "a waiting Lock".to_owned(),
        library: user.library,
        service: Service::Unrepeated { logs_in: false },
        patience_us: NEVER_US,
        began_us: user.released_us.get().copied().expect("the lock has been released"),
        ended_us,
        outcome,
    });
}
