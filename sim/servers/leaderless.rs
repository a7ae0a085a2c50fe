//! Checks that a member ends the streams that require a leader, if neither it nor a member in its reach has one.

use super::select::race;
use super::world::{Keyspace, World};
use crate::checkers::invariants::control::control;
use crate::plan::MS;
use quorate::api::proto::etcdserverpb::ResponseHeader;
use quorate::kv::types::GroupId;
use quorate::member::NodeHandle;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::types::version::ClusterVersion;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// The election timeouts after which such a stream must end (docs/concepts/guarantees.md).
const LEADERLESS_ELECTIONS: u64 = 5;
/// The election timeouts for which a member may still count on a peer that has fallen silent.
const NOTICE_ELECTIONS: u64 = 2;
/// Covers the way to the client, and the rounding of timers.
const DELIVERY_US: u64 = 20 * MS;

/// Observes the member of one stream, until this value is dropped.
#[derive(Default)]
pub struct LeaderlessCheck {
    stream_is_open: Option<oneshot::Sender<()>>,
}

impl LeaderlessCheck {
    /// Takes a response of the stream, which was opened at `host`. The check begins with the first one,
    /// unless the stream is forwarded at a cluster version that leaves its end to the tunnel.
    pub fn saw_response(
        &mut self,
        world: &Arc<World>,
        (keyspace, host): (&Keyspace, usize),
        stream: &'static str,
        header: Option<&ResponseHeader>,
    ) {
        if self.stream_is_open.is_some() {
            return;
        }
        let (stream_is_open, stream_ended) = oneshot::channel();
        self.stream_is_open = Some(stream_is_open);

        let Some((root, process)) = world.node(host).zip(world.member_process(host)) else {
            return;
        };
        let is_forwarded = header.is_none_or(|header| header.member_id != root.member_id().0);
        if is_forwarded && root.cluster_state().version < ClusterVersion::V6 {
            return;
        }

        // In the member's process, the time for which that is paused does not count.
        let observing = observe(Arc::downgrade(world), (keyspace.group, host), stream);
        process.spawn(async move { _ = race(stream_ended, observing).await });
    }
}

async fn observe(world: Weak<World>, (group, host): (GroupId, usize), stream: &'static str) {
    let mut leader_changes = Vec::new();
    let mut leaderless_us = 0;

    while let Some(world) = world.upgrade().filter(|world| !world.recorder.is_broken()) {
        let replica = |host| world.node(host)?.of_group(group);
        let in_reach = world.hosts().filter(|other| world.fabric.connects(host, *other));
        let in_reach = Vec::from_iter(in_reach.filter_map(replica));

        // A member may have had a leader between two samples.
        let changes = Vec::from_iter(in_reach.iter().map(|it| it.status().leader_changes));
        let has_changed = std::mem::replace(&mut leader_changes, changes) != leader_changes;
        if has_changed || in_reach.iter().any(NodeHandle::has_leader) {
            leaderless_us = 0;
        }

        // A peer's report that it has lost its leader is as late as the link.
        let lost_us = world.recorder.now_us().saturating_sub(leaderless_us);
        let limit_us = limit_us(&world) + world.recorder.delay_to_us(host, lost_us);
        world.recorder.check(check_ended(stream, host, leaderless_us, limit_us));
        leaderless_us += world.plan.tick_us;

        let tick = world.recorder.wheel.sleep_us(world.plan.tick_us);
        drop(world);
        tick.await;
    }
}

fn limit_us(world: &World) -> u64 {
    let plan = &world.plan;
    let promised_us = (LEADERLESS_ELECTIONS + NOTICE_ELECTIONS) * plan.election_us();
    let drift_us = promised_us * plan.drift_ppm() / 1_000_000;
    let held_us = if plan.on(Fault::HeldWorker) { world.round_trips_us(4) } else { 0 };
    promised_us + drift_us + held_us + DELIVERY_US
}

fn check_ended(stream: &str, host: usize, leaderless_us: u64, limit_us: u64) -> Checked {
    ensure!(
        leaderless_us <= limit_us,
        "waits-without-leader",
        "member {host} has had no leader in reach for {leaderless_us} µs, but has not ended {stream} that \
         requires one"
    );
    Ok(())
}

/// Checker self-test.
pub fn self_check() {
    control("waits-without-leader", |corrupt| {
        check_ended("a stream", 0, if corrupt { 4 } else { 3 }, 3)
    });
}
