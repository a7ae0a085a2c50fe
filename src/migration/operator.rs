//! The steps that an operator requests. They run on the keyspace's leader, and each can be repeated.

use super::check::{check_alarms, refuse};
use super::driver::unless_superseded;
use super::{clients, report, verify};
use crate::member::NodeHandle;
use crate::member::following::{Migrations, SourceState};
use quorate_engine::io::{biased_select, until};
use quorate_etcd_api::follower::link::{self, Link};
use quorate_etcd_api::follower::source::rpc;
use quorate_etcd_api::follower::{Stop, describe};
use quorate_etcd_api::proto::etcdserverpb::AuthUserListRequest;
use quorate_etcd_api::proto::etcdserverpb::auth_client::AuthClient;
use quorate_etcd_api::proto::quorate::{MigrationPromoteRequest, MigrationStatus};
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::{Access, Migration, Stage, Step};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The revisions that a promotion skips by default, as etcd's documentation suggests for a restore.
const BUMP_REVISION: i64 = 1_000_000_000;
const BUMP_REVISION_MAX: i64 = 1 << 50;
/// How long a step waits for the keyspace to catch up with its source.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call waits for the outcome of a switch.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(20);
/// If comparing the data takes longer, a switch looks for other clients again.
const CLIENTS_CHECK_AGE_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

async fn current(node: &NodeHandle) -> Result<Arc<Migration>, Status> {
    node.read_barrier_in_any_phase().await?;
    let migration = node.view().migration().cloned();
    migration.ok_or_else(|| refuse("the keyspace follows no other cluster. Run \"migrate start\""))
}

async fn connect(node: &NodeHandle, migration: &Migration) -> Result<Link, Stop> {
    link::connect(node.clock(), &Migrations::of(node)?.dialer, migration).await
}

fn unreachable(why: Stop) -> Status {
    refuse(format!("cannot reach the source: {why}"))
}

pub(crate) async fn start(
    node: &NodeHandle,
    source: Arc<Access>,
    source_id: u64,
    has_all_keyspaces: bool,
) -> Result<(), Status> {
    let id = node.view().source().map_or_else(|| node.random_id() as u64, |migration| migration.id);
    let (keyspace, endpoints) = (report::name(node), source.endpoints.join(","));
    node.propose_step(id, Step::Start { source, source_id, has_all_keyspaces }).await?;
    SourceState::of(node)?.update(|report| report.problem = None);
    tracing::info!(keyspace, endpoints, "following another cluster");
    Ok(())
}

/// Waits a moment until the keyspace has caught up with its source, and refuses the step otherwise.
async fn check_following(node: &NodeHandle) -> Result<(), Status> {
    let deadline = node.now() + CATCH_UP_TIMEOUT;
    loop {
        let (migration, report) = (node.view().source().cloned(), SourceState::report_of(node));
        let migration = migration.ok_or(ApiError::Superseded)?;
        let lag = report.behind_since.map_or(Duration::ZERO, |at| node.now().since(at));
        if !migration.is_active() {
            return Err(refuse("the keyspace has stopped following. See \"migrate status\""));
        } else if !node.leads() {
            return Err(ApiError::LeaderChanged.into());
        } else if report.is_connected
            && migration.stage.copy().is_none()
            && lag < Duration::from_millis(500)
        {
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
        rpc!(link.keyspace, link::TIMEOUT, AuthClient.user_list(AuthUserListRequest {})).await;
    users.map_err(|status| {
        let why = describe(&status);
        refuse(format!(
            "forwarding needs a user with the root role in the source's keyspace: {why}"
        ))
    })?;
    node.propose_step(migration.id, Step::Forward).await?;
    tracing::info!(keyspace = report::name(node), "forwarding writes to the source");
    Ok(())
}

/// Waits until the driver has compared the data, and has done what else it can before the pause.
async fn prepare(node: &NodeHandle) -> Result<(), Status> {
    let following = SourceState::of(node)?;
    let request = following.update(|report| {
        report.preparations.0 += 1;
        report.preparations.0
    });
    let failed = async {
        loop {
            check_following(node).await?;
            node.sleep_until(node.now() + POLL_INTERVAL * 10).await;
        }
    };
    biased_select! {
        () = following.wait(|report| report.preparations.1 >= request) => Ok(()),
        outcome = failed => outcome,
    }
}

pub(crate) async fn switch(
    node: &NodeHandle,
    ignores_clients: bool,
) -> Result<MigrationStatus, Status> {
    let migration = current(node).await?;
    match migration.stage {
        Stage::Primary { .. } => return Ok(report::status(node)),
        Stage::Holding { .. } => {
            return outcome(node, migration.switches).await.map(|_| report::status(node));
        }
        Stage::Following { .. }
        | Stage::Forwarding { .. }
        | Stage::Stopped { .. }
        | Stage::Diverged { .. } => check_following(node).await?,
    }
    if let Some((member, kind)) = node.view().alarms(None).first() {
        let kind = kind.name();
        return Err(refuse(format!(
            "the keyspace has a {kind} alarm for member {member}. Resolve it first"
        )));
    }
    let link = connect(node, &migration).await.map_err(unreachable)?;
    check_alarms(&link, Some(&migration)).await?;
    let check_clients = async || match ignores_clients {
        true => Ok(()),
        false => clients::check(node, &migration, &link).await.map_err(refuse),
    };
    let checks = async {
        check_clients().await?;
        let checked_at = node.now();
        prepare(node).await?;
        if node.now() > checked_at + CLIENTS_CHECK_AGE_MAX {
            check_clients().await?;
        }
        check_following(node).await
    };
    let switch = migration.switches + 1;
    let is_taken = |view: &KeyspaceView| {
        view.migration().filter(|migration| migration.switches >= switch).map(drop)
    };
    biased_select! {
        () = node.wait_for_view(is_taken) => Ok(()),
        checked = checks => checked,
    }?;

    // An abort or another call may have taken this switch's number. Its outcome then is this call's.
    let began = node.now();
    unless_superseded(node.propose_step(migration.id, Step::Hold { switch }).await)?;
    let revision = outcome(node, switch).await?;
    let pause_us = (node.now() - began).as_micros() as u64;
    let mut status = MigrationStatus { pause_us, ..report::status(node) };
    match verify::compare_hashes(node, &link, revision, 0).await {
        Ok(Some(true)) => status.verified_revision = revision,
        Ok(Some(false)) => {
            return Err(Status::data_loss(format!(
                "quorate: the keyspace has taken over, but its hash (HashKV) of revision {revision} \
                 differs from the source's. Keep the source's data, and compare the keys"
            )));
        }
        Ok(None) | Err(_) => status.notes.push(
            "the data was equal before the switch, but could not be compared again after it".into(),
        ),
    }
    Ok(status)
}

/// Waits for the end of the switch with this number, and returns the source's last revision.
async fn outcome(node: &NodeHandle, switch: u64) -> Result<i64, Status> {
    let ended = |view: &KeyspaceView| {
        view.migration()
            .filter(|migration| !migration.stage.is_switching() || migration.switches != switch)
            .cloned()
    };
    let ended = until(&**node.clock(), node.now() + OUTCOME_TIMEOUT, node.wait_for_view(ended));
    let migration = ended.await.ok_or(ApiError::Timeout)?;
    if let Some(revision) = migration.stage.last_revision() {
        return Ok(revision);
    }
    let status = report::status(node);
    let why = [&status.problem, &status.progress, "it took too long, or was cancelled"];
    let why = why.into_iter().find(|reason: &&str| !reason.is_empty()).unwrap_or_default();
    Err(refuse(format!("the switch was aborted, and the source remains in charge: {why}")))
}

pub(crate) async fn abort(node: &NodeHandle) -> Result<(), Status> {
    let migration = loop {
        let it = current(node).await?;
        let switch = match it.stage {
            Stage::Primary { .. } => {
                return Err(refuse("the switch has finished, and cannot be undone"));
            }
            Stage::Stopped { .. } | Stage::Diverged { .. } => return Ok(()),
            Stage::Holding { .. } => it.switches,
            Stage::Following { .. } | Stage::Forwarding { .. } => it.switches + 1,
        };
        if unless_superseded(node.propose_step(it.id, Step::Abort { switch }).await)? {
            break Migration { switches: switch, ..Migration::clone(&it) };
        }
    };
    let (id, switch) = (migration.id, migration.switches);
    if migration.stage.is_fenced() {
        let lifted = async { Ok(connect(node, &migration).await?.unfence(&migration).await?) };
        lifted.await.map_err(|why: Stop| {
            refuse(format!(
                "the switch is aborted, but the source may still have its CORRUPT alarm, which is \
                 cleared as soon as the source can be reached: {why}"
            ))
        })?;
        node.propose_step(id, Step::Unfenced { switch }).await?;
    }
    Ok(())
}

pub(crate) async fn promote(
    node: &NodeHandle,
    request: &MigrationPromoteRequest,
) -> Result<(), Status> {
    let skip_revisions = match request.bump_revision {
        0 => BUMP_REVISION,
        bump @ 1..=BUMP_REVISION_MAX => bump,
        _ => return Err(Status::invalid_argument("quorate: the revision bump must be 1 to 2^50")),
    };
    let migration = current(node).await?;
    if migration.stage.has_taken_over() {
        return Ok(());
    }
    if migration.is_active()
        && let Ok(link) = connect(node, &migration).await
    {
        return Err(refuse(format!(
            "the source is not lost: it answers at {}. To take over without losing writes, omit \
             --source-lost",
            link.endpoint
        )));
    }
    let (revision, is_copying) = (node.view().revision(), node.view().is_copying());
    if is_copying {
        return Err(refuse(
            "the keyspace has only a part of the source's data, because a copy was running. Restore \
             a backup instead",
        ));
    }
    if revision != request.last_revision {
        return Err(refuse(format!(
            "the keyspace's last revision is {revision}, and the source's later writes will be \
             lost. To accept that, pass --last-revision={revision}"
        )));
    }
    node.propose_step(migration.id, Step::Promote { revision, skip_revisions }).await?;
    tracing::warn!(keyspace = report::name(node), revision, "took over from a lost source");
    Ok(())
}

pub(crate) async fn stop(node: &NodeHandle) -> Result<(), Status> {
    let migration = current(node).await?;
    match migration.stage {
        Stage::Primary { .. } => Err(refuse("the keyspace has taken over from its source")),
        Stage::Stopped { .. } | Stage::Diverged { .. } => Ok(()),
        Stage::Holding { .. }
        | Stage::Following { is_fenced: true, .. }
        | Stage::Forwarding { is_fenced: true, .. } => {
            Err(refuse("a switch may have fenced the source. Run \"migrate abort\" first"))
        }
        Stage::Following { .. } | Stage::Forwarding { .. } => {
            Ok(node.propose_step(migration.id, Step::Stop).await?)
        }
    }
}
