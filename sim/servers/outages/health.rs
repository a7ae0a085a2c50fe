//! Checks that a member whose WAL hangs is not taken for a part of the quorum, although it serves.
//!
//! Otherwise a rollout or a removal takes away a second member, and with it the quorum.

use super::Scenario;
use super::faults::Kind;
use crate::checkers::invariants::control::control;
use crate::servers::rpc::is;
use crate::servers::select::{First, race};
use crate::servers::timed::readiness::get;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::kv::types::ApiError;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use tonic::Status;

/// The election timeouts after which every check must know of a hung WAL.
pub const NOTICE_ELECTIONS: u64 = 4;

#[derive(Clone, Copy, Debug)]
enum Probe {
    Page(&'static str),
    /// `etcdctl endpoint health`, which is a linearizable read of the key `health`.
    EndpointHealth,
}

const PROBES: [Probe; 3] = [Probe::Page("/readyz"), Probe::Page("/health"), Probe::EndpointHealth];

pub async fn check(scenario: &Scenario) -> Checked {
    let (world, outage) = (&scenario.world, &scenario.outage);
    if outage.kind != Kind::HungWal {
        return Ok(());
    }

    // The order varies, so that a fault of the first check does not hide one of the second.
    let removes_first = scenario.operator.draw(2) == 0;
    if removes_first {
        try_removal(scenario).await?;
    }
    for host in world.hosts() {
        for probe in PROBES {
            let passes = passes(scenario, host, probe).await;
            check_probe((host, probe), host == outage.home, passes)?;
        }
    }
    if removes_first { Ok(()) } else { try_removal(scenario).await }
}

/// A probe gives up after an election timeout, as Kubernetes' does by default.
async fn passes(scenario: &Scenario, host: usize, probe: Probe) -> bool {
    let world = &scenario.world;
    let ask = async {
        match probe {
            Probe::Page(path) => matches!(get(world, host, path).await, Some((200, _))),
            Probe::EndpointHealth => {
                let mut kv = KvClient::new(scenario.operator.channel(host).with_go_version());
                let read = pb::RangeRequest { key: "health".into(), ..Default::default() };
                kv.range(read).await.is_ok()
            }
        }
    };
    matches!(race(ask, world.sleep_us(world.plan.election_us())).await, First::A(true))
}

/// Asks any member to remove a healthy voter, if the quorum needs that one.
async fn try_removal(scenario: &Scenario) -> Checked {
    let Scenario { world, operator, outage, .. } = scenario;
    if outage.survives_crash(world) {
        return Ok(());
    }

    let removed = outage.peers[operator.draw(outage.peers.len() as u64) as usize];
    let id = world.with(removed, |machine| machine.member).expect("the member has started").0;
    let mut cluster = ClusterClient::new(operator.channel(operator.any_host()));

    let outcome = operator.attempt(cluster.member_remove(pb::MemberRemoveRequest { id })).await;
    check_removal(removed, outcome.map(drop))
}

fn check_probe((host, probe): (usize, Probe), is_hung: bool, passes: bool) -> Checked {
    ensure!(
        passes != is_hung,
        "hung-voter-counted",
        "one member's WAL hangs under writes, and member {host}, whose WAL {}, {} {probe:?}",
        if is_hung { "that is" } else { "works" },
        if passes { "passes" } else { "fails" }
    );
    Ok(())
}

fn check_removal(removed: usize, outcome: Result<(), Status>) -> Checked {
    let is_refusal = |status: &Status| {
        is(status, &ApiError::Unhealthy) || is(status, &ApiError::NotEnoughStarted)
    };
    ensure!(
        outcome.as_ref().is_err_and(is_refusal),
        "hung-voter-counted",
        "the quorum needs member {removed} while another's WAL hangs, but its removal was not \
         refused: {outcome:?}"
    );
    Ok(())
}

pub fn self_check() {
    control("hung-voter-counted", |corrupt| check_probe((0, PROBES[0]), true, corrupt));
    control("hung-voter-counted", |corrupt| {
        check_removal(1, if corrupt { Ok(()) } else { Err(ApiError::Unhealthy.into()) })
    });
}
