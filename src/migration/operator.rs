//! The operator's steps before a takeover. They run on the keyspace's leader, and each can be repeated.

use super::report::MAY_BE_FENCED;
use super::{connect, refuse, report, unless_superseded};
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use quorate_etcd_api::follower::link;
use quorate_etcd_api::follower::source::rpc;
use quorate_etcd_api::follower::{Stop, describe};
use quorate_etcd_api::proto::etcdserverpb::AuthUserListRequest;
use quorate_etcd_api::proto::etcdserverpb::auth_client::AuthClient;
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::{Access, Migration, Stage, Step};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// A keyspace with less lag has caught up. The lag starts from zero after each completed poll, so it
/// falls below this with a slow source too.
const CAUGHT_UP_LAG: Duration = Duration::from_millis(500);
/// How often a step reads the driver's report, which is local.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn current(node: &NodeHandle) -> Result<Arc<Migration>, Status> {
    node.read_barrier_in_any_phase().await?;
    let migration = node.view().migration().cloned();
    migration.ok_or_else(|| refuse("the keyspace follows no other cluster. Run \"migrate start\""))
}

pub(super) fn unreachable(why: Stop) -> Status {
    refuse(format!("cannot reach the source: {why}"))
}

pub(crate) async fn start(
    node: &NodeHandle,
    source: Arc<Access>,
    source_id: u64,
    has_all_keyspaces: bool,
) -> Result<(), Status> {
    let id =
        node.view().migration().map_or_else(|| node.random_id() as u64, |migration| migration.id);
    let keyspace = report::name(node);
    let endpoints = source.endpoints.join(",");
    node.propose_step(id, Step::Start { source, source_id, has_all_keyspaces }).await?;
    SourceState::of(node)?.update(|report| report.problem = None);
    tracing::info!(keyspace, endpoints, "following another cluster");
    Ok(())
}

/// Waits a moment until the keyspace has caught up with its source, and refuses the step otherwise.
pub(super) async fn check_following(node: &NodeHandle) -> Result<(), Status> {
    // A poll needs one request in each cluster.
    let deadline = node.now() + node.request_timeout() * 2;
    loop {
        let migration = node.view().source().cloned();
        let report = SourceState::report_of(node);
        let migration = migration.ok_or(ApiError::Superseded)?;
        let lag = report.behind_since.map_or(Duration::ZERO, |at| node.now().since(at));

        if !migration.is_active() {
            return Err(refuse("the keyspace has stopped following. See \"migrate status\""));
        } else if !node.leads() {
            return Err(ApiError::LeaderChanged.into());
        } else if report.is_connected && migration.stage.copy().is_none() && lag < CAUGHT_UP_LAG {
            return Ok(());
        } else if node.now() >= deadline {
            let behind = || format!("it is {lag:.1?} behind");
            let why = report.progress.or(report.problem).unwrap_or_else(behind);
            return Err(refuse(format!("the keyspace has not caught up with its source: {why}")));
        }

        node.sleep_until(node.now() + POLL_INTERVAL).await;
    }
}

pub(crate) async fn forward(node: &NodeHandle) -> Result<(), Status> {
    let migration = current(node).await?;
    match migration.stage {
        Stage::Forwarding { .. } => return Ok(()),
        Stage::Holding { .. } => return Err(refuse("a switch is running")),
        Stage::Primary { .. } => return Err(refuse("the keyspace has taken over from its source")),
        Stage::Following { .. } | Stage::Stopped { .. } | Stage::Diverged { .. } => {
            check_following(node).await?
        }
    }
    let link = connect(node, &migration).await.map_err(unreachable)?;
    let users =
        rpc!(link.keyspace, link.source.timeout, AuthClient.user_list(AuthUserListRequest {}));
    if let Err(status) = users.await
        && !link::is(&status, &ApiError::KeyspaceSuspended)
    {
        let why = describe(&status);
        return Err(refuse(format!(
            "forwarding needs a user with the root role in the source's keyspace: {why}"
        )));
    }

    let claim = SourceState::of(node)?.look_for_claims(node, &migration, &link).await;
    if let Some(why) = report::obstacle(None, claim.map_err(unreachable)?) {
        return Err(refuse(why));
    }

    node.propose_step(migration.id, Step::Forward).await?;
    tracing::info!(keyspace = report::name(node), "forwarding writes to the source");
    Ok(())
}

pub(crate) async fn abort(node: &NodeHandle) -> Result<(), Status> {
    let migration = loop {
        let migration = current(node).await?;
        let switch = match migration.stage {
            Stage::Primary { .. } => {
                return Err(refuse("the switch has finished, and cannot be undone"));
            }
            Stage::Stopped { .. } | Stage::Diverged { .. } => break Migration::clone(&migration),
            Stage::Holding { .. } => migration.switches,
            Stage::Following { .. } | Stage::Forwarding { .. } => migration.switches + 1,
        };
        if unless_superseded(node.propose_step(migration.id, Step::Abort { switch }).await)? {
            break Migration { switches: switch, ..Migration::clone(&migration) };
        }
    };

    let id = migration.id;
    let switch = migration.switches;
    if migration.stage.is_fenced() {
        lift_fences(node, &migration).await.map_err(|why| {
            refuse(format!(
                "the switch is aborted, but the source cannot be reached: {why}. So {MAY_BE_FENCED}"
            ))
        })?;
        node.propose_step(id, Step::Unfenced { switch }).await?;
    }
    Ok(())
}

async fn lift_fences(node: &NodeHandle, migration: &Migration) -> Result<(), Stop> {
    match connect(node, migration).await {
        // The fence has gone with the source.
        Err(Stop::Diverged(_)) => Ok(()),
        link => Ok(link?.unfence(migration).await?),
    }
}

pub(crate) async fn stop(node: &NodeHandle) -> Result<(), Status> {
    let migration = current(node).await?;
    match migration.stage {
        Stage::Primary { .. } => {
            Err(refuse("the keyspace has taken over from its source. See \"migrate finish\""))
        }
        _ if migration.stage.is_fenced() => {
            Err(refuse("a switch may have fenced the source. Run \"migrate abort\" first"))
        }
        Stage::Stopped { .. } => Ok(()),
        Stage::Following { .. }
        | Stage::Forwarding { .. }
        | Stage::Holding { .. }
        | Stage::Diverged { .. } => {
            if migration.switches > 0 {
                // This is the last chance to remove a fence or a claim that has arrived late.
                _ = lift_fences(node, &migration).await;
            }
            Ok(node.propose_step(migration.id, Step::Stop).await?)
        }
    }
}
