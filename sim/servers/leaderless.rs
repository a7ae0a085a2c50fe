//! Checks that a member without a leader ends the streams that require one.

use super::select::race;
use super::world::{Keyspace, World};
use crate::checkers::invariants::control::control;
use crate::plan::MS;
use quorate::api::proto::etcdserverpb::ResponseHeader;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use tokio::sync::oneshot;

/// The election timeouts after which such a stream must end (docs/guarantees.md).
const LEADERLESS_ELECTIONS: u64 = 3;
/// Covers the way to the client, and the rounding of timers.
const DELIVERY_US: u64 = 20 * MS;

/// Observes the member of one stream, until this value is dropped.
#[derive(Default)]
pub struct LeaderlessCheck {
    stream_is_open: Option<oneshot::Sender<()>>,
}

impl LeaderlessCheck {
    /// Takes a response of the stream, which was opened at `host`. The check begins with the first one,
    /// unless the stream is forwarded: its end would then depend on the tunnel.
    pub fn saw_response(
        &mut self,
        world: &World,
        (keyspace, host): (&Keyspace, usize),
        stream: &'static str,
        header: Option<&ResponseHeader>,
    ) {
        if self.stream_is_open.is_some() {
            return;
        }
        let (stream_is_open, stream_ended) = oneshot::channel();
        self.stream_is_open = Some(stream_is_open);

        let answered = header.map(|header| header.member_id);
        let root = world.node(host).filter(|node| Some(node.member_id().0) == answered);
        let Some(node) = root.and_then(|node| node.of_group(keyspace.group)) else { return };
        let Some(process) = world.member_process(host) else { return };

        let recorder = world.recorder.clone();
        let tick_us = world.plan.tick_us;
        let limit_us = limit_us(world);
        let observe = async move {
            let mut leaderless_us = 0;
            let mut leader_changes = 0;
            while !recorder.is_broken() {
                recorder.wheel.sleep_us(tick_us).await;
                if node.has_leader() {
                    leaderless_us = 0;
                    continue;
                }

                // The member may have had a leader between two samples.
                let changes = node.status().leader_changes;
                if std::mem::replace(&mut leader_changes, changes) != changes {
                    leaderless_us = 0;
                }
                recorder.check(check_ended(stream, host, leaderless_us, limit_us));
                leaderless_us += tick_us;
            }
        };
        // In the member's process, the time for which that is paused does not count.
        process.spawn(async move { _ = race(stream_ended, observe).await });
    }
}

fn limit_us(world: &World) -> u64 {
    let plan = &world.plan;
    let promised_us = LEADERLESS_ELECTIONS * plan.election_us();
    let drift_us = promised_us * plan.drift_ppm() / 1_000_000;
    let held_us = if plan.on(Fault::HeldWorker) { world.round_trips_us(4) } else { 0 };
    promised_us + drift_us + held_us + DELIVERY_US
}

fn check_ended(stream: &str, host: usize, leaderless_us: u64, limit_us: u64) -> Checked {
    ensure!(
        leaderless_us <= limit_us,
        "waits-without-leader",
        "member {host} has had no leader for {leaderless_us} µs, but has not ended {stream} that \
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
