//! A scenario about how long a member waits, with a cluster of its own and no nemesis.
//!
//! Every round trip is slower than the engine's retry intervals, and the election timeout is set to
//! match. The members must connect, serve each request at its first attempt, and stop cleanly.

use super::retry::Client;
use super::world::{Role, World};
use crate::checkers::invariants::control::control;
use crate::plan::{MS, Plan, SECOND, pick};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb as pb;
use quorate::kv::types::ApiError;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::{ensure, rule};
use quorate_engine::io::Disk;
use std::path::Path;
use std::sync::Arc;
use tonic::Status;

const LEASE: i64 = 7;
/// Longer than the scenario.
const TTL_SECONDS: i64 = 3_600;
const CLEAN_SHUTDOWN_FILE: &str = "/data/member/clean-shutdown";

/// Returns a plan with round trips of up to 2.8 s, and an election timeout of five round trips.
pub fn slow_plan(seed_plan: &Plan) -> Plan {
    let mut plan = super::operator::plan(seed_plan);
    plan.members = 3;
    let mut rng = plan.stream("slow-cluster");
    let latency_us = pick(&mut rng, &[300 * MS, 700 * MS, 1_400 * MS]);
    plan.delay.min_us = latency_us;
    plan.election_ticks = (10 * latency_us / plan.tick_us) as u32;
    plan.sync_us = pick(&mut rng, &[plan.sync_us, latency_us / 2]);
    plan
}

pub async fn run_slow(world: &Arc<World>) -> Checked {
    let scenario = async {
        let client = start(world, "slow-cluster-client").await;
        world.recorder.fired(Fault::SlowLink);
        world.recorder.mattered(Fault::SlowLink);
        for host in world.hosts() {
            serve_at_first_attempt(&client, host).await?;
            world.liveness.step_done();
        }
        stop_cleanly(world, client.any_host()).await
    };
    world.run_scenario("the requests to a slow cluster", Box::pin(scenario)).await
}

/// Starts the members, grants the lease, and waits until every member serves.
async fn start(world: &Arc<World>, purpose: &str) -> Client {
    world.hosts().for_each(|host| world.start(host, Role::Operated));

    // The client outwaits the members' request timeout, so that it sees their errors.
    let timeout_us = 10 * SECOND + 2 * world.plan.election_us();
    let client = Client::with_timeout(world.clone(), purpose, timeout_us);
    let grant = |channel| async move {
        let request = pb::LeaseGrantRequest { id: LEASE, ttl: TTL_SECONDS };
        let granted = LeaseClient::new(channel).lease_grant(request).await;
        super::retry::done_or(granted, &ApiError::LeaseExists)
    };
    client.retry_anywhere("grant", grant).await;

    for host in world.hosts() {
        let put = |channel| async move { KvClient::new(channel).put(put_request()).await };
        client.retry("put", &[host], put).await;
    }
    client
}

fn put_request() -> pb::PutRequest {
    pb::PutRequest { key: "key".into(), lease: LEASE, ..Default::default() }
}

/// Sends one request of each kind that waits for the leader.
async fn serve_at_first_attempt(client: &Client, host: usize) -> Checked {
    let mut kv = KvClient::new(client.channel(host));
    let mut leases = LeaseClient::new(client.channel(host));

    let put = client.attempt(kv.put(put_request())).await;
    check_served("a put", host, put.map(drop))?;

    let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
    let read = client.attempt(kv.range(range)).await;
    check_served("a linearizable read", host, read.map(drop))?;

    let query = pb::LeaseTimeToLiveRequest { id: LEASE, keys: false };
    let ttl = client.attempt(leases.lease_time_to_live(query)).await;
    check_served("a query for a TTL", host, ttl.map(drop))?;

    let renewal = async {
        let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id: LEASE });
        let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
        let response = responses.message().await?;
        response.filter(|it| it.ttl == TTL_SECONDS).ok_or_else(|| Status::unknown("not renewed"))
    };
    check_served("a renewal", host, client.attempt(renewal).await.map(drop))
}

/// Stops a member gracefully, and checks that it has waited for its final checkpoint.
async fn stop_cleanly(world: &World, host: usize) -> Checked {
    world.terminate(host);
    let has_exited = || world.with(host, |it| it.process.is_none());
    world.wait_for(rule!("stop-hangs"), "a slow member to exit", has_exited).await?;

    let disk = world.with(host, |it| it.disk.clone());
    let is_clean = disk.exists(Path::new(CLEAN_SHUTDOWN_FILE)).expect("this disk has no faults");
    let outcome = if is_clean { Ok(()) } else { Err(Status::unknown("it was cut short")) };
    check_served("a graceful stop", host, outcome)
}

fn check_served(what: &str, host: usize, outcome: Result<(), Status>) -> Checked {
    ensure!(
        outcome.is_ok(),
        "gives-up-early",
        "{what} has failed at member {host}, although no fault is active: {outcome:?}"
    );
    Ok(())
}

/// Checker self-tests.
pub fn self_check() {
    control("gives-up-early", |corrupt| {
        let outcome = if corrupt { Err(ApiError::Timeout.into()) } else { Ok(()) };
        check_served("a read", 0, outcome)
    });
}
