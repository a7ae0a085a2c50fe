//! The operator's steps with which a keyspace takes over. They run on its leader, and can be repeated.

use super::check::{V2_KEYS, check_alarms, has_v2_keys};
use super::operator::{POLL_INTERVAL, check_following, current, unreachable};
use super::report::MAY_BE_FENCED;
use super::{
    clients, connect, guard, is_upgraded, pause, presence, refuse, report, unless_superseded,
    verify,
};
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use quorate_engine::io::{biased_select, until};
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::{Link, Presence};
use quorate_etcd_api::proto::quorate::{MigrationPromoteRequest, MigrationStatus};
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::{Guard, Migration, Stage, Step};
use quorate_kv::types::skipped::skip_target;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

const BUMP_REVISION_MAX: i64 = 1 << 50;
/// If comparing the data takes longer, a switch looks for other clients again. It does so only
/// once.
const CLIENTS_CHECK_AGE_MAX: Duration = Duration::from_secs(5);

/// Waits until the driver has compared the data, and has done what else it can before the pause.
async fn prepare(node: &NodeHandle) -> Result<(), Status> {
    let following = SourceState::of(node)?;
    let request = following.update(|report| {
        report.snapshot_problem = None;
        report.preparations.0 += 1;
        report.preparations.0
    });
    let failed = async {
        loop {
            check_following(node).await?;
            if let Some(why) = following.read(|report| report.snapshot_problem.clone()) {
                return Err(refuse(format!("cannot compare the keyspace with its source: {why}")));
            }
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
        Stage::Primary { .. } => return conclude(node, &migration, None).await,
        Stage::Holding { .. } => {
            return conclude(node, &*outcome(node, migration.switches).await?, None).await;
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

    // Listing the alarms goes through the source's log, and so takes as long as a write.
    let asked_at = node.now();
    check_alarms(&link, Some(&migration)).await?;
    let source_write = node.now() - asked_at;

    let following = SourceState::of(node)?;
    let switch = migration.switches + 1;
    if let Some(why) = report::obstacle(None, following.read(|report| report.other_claim)) {
        return Err(refuse(why));
    }

    let has_v2_keys = has_v2_keys(node, &link).await;
    if has_v2_keys && !ignores_clients {
        return Err(refuse(format!("{V2_KEYS}. Delete them, or pass --ignore-other-clients")));
    }

    let check_clients = async || {
        let quiet = if ignores_clients {
            Vec::new()
        } else {
            clients::check(node, &link).await.map_err(refuse)?
        };
        following.update(|report| report.quiet_members = (switch, quiet));
        Ok::<_, Status>(())
    };
    let checks = async {
        check_clients().await?;
        let checked_at = node.now();
        prepare(node).await?;

        // Preparing can take long, and a client may have appeared meanwhile.
        if node.now() > checked_at + CLIENTS_CHECK_AGE_MAX {
            check_clients().await?;
        }
        enable_guard(node, &migration).await?;
        check_following(node).await
    };

    let is_taken = |view: &KeyspaceView| {
        view.migration().filter(|migration| migration.switches >= switch).map(drop)
    };
    biased_select! {
        () = node.wait_for_view(is_taken) => Ok(()),
        checked = checks => checked,
    }?;

    // An abort or another call may have taken this switch's number. Its outcome then is this call's.
    let began = node.now();
    following.update(|report| report.round_trip = source_write);
    unless_superseded(node.propose_step(migration.id, Step::Hold { switch }).await)?;
    following.update(|report| report.round_trip = source_write + (node.now() - began));

    let migration = outcome(node, switch).await?;
    let pause_us = (node.now() - began).as_micros() as u64;
    let mut status = conclude(node, &migration, Some(link)).await?;
    status.notes.extend(has_v2_keys.then(|| V2_KEYS.to_string()));
    Ok(MigrationStatus { pause_us, ..status })
}

/// Checks after a switch that the source is still fenced, and has the history that the keyspace has.
async fn conclude(
    node: &NodeHandle,
    migration: &Migration,
    link: Option<Link>,
) -> Result<MigrationStatus, Status> {
    let Some(last_revision) = migration.stage.last_revision() else {
        return Err(ApiError::Superseded.into());
    };
    let lost =
        |why: String| Status::data_loss(format!("quorate: the keyspace has taken over, but {why}"));
    if migration.written_revision > 0 {
        return Err(lost(report::written(last_revision, migration.written_revision)));
    } else if !migration.stage.is_fenced() {
        return Ok(report::status(node));
    }

    let following = SourceState::of(node)?;
    let mut revision = last_revision;
    let mut was_equal = migration.was_equal;
    let checks = async {
        let link = match link {
            Some(link) if link.source.status().await.is_ok() => link,
            _ if migration.is_over() => return Ok(()),
            _ => connect(node, migration).await?,
        };
        if was_equal.is_none() {
            was_equal = verify::compare_hashes(node, &link, last_revision, 0).await?;
        }
        revision = guard::inspect(node, &following, &link, migration, &mut None).await?;
        // The hashes are not comparable once either side has compacted.
        if was_equal.is_none()
            && revision == last_revision
            && node.view().compact_revision() <= revision
        {
            let compared = Box::pin(verify::compare_snapshot(node, &following, &link)).await?;
            revision = guard::inspect(node, &following, &link, migration, &mut None).await?;
            was_equal = compared.filter(|_| revision == last_revision);
        }
        Ok::<_, Stop>(())
    };
    let checked = checks.await;

    if let Some(is_equal) =
        was_equal.filter(|_| migration.is_guarded() && migration.was_equal.is_none())
    {
        unless_superseded(node.propose_step(migration.id, Step::Compared { is_equal }).await)?;
    }

    match (was_equal, checked) {
        _ if revision > last_revision => Err(lost(report::written(last_revision, revision))),
        (Some(false), _) => Err(lost(report::differs(last_revision))),
        (Some(true), _) => {
            // Below cluster version 4, the keyspace does not record the result.
            let mut status = report::status(node);
            status.notes.retain(|note| note != report::NOT_COMPARED);
            Ok(MigrationStatus { verified_revision: last_revision, ..status })
        }
        (None, Err(why)) => Err(refuse(format!(
            "the keyspace has taken over and has fenced its source, but cannot compare the data again: \
             {why}. Run \"migrate switch\" again, or \"migrate finish\" if the source is gone"
        ))),
        (None, Ok(())) => Ok(report::status(node)),
    }
}

/// Waits for the end of the switch with this number, and returns the state after the takeover.
async fn outcome(node: &NodeHandle, switch: u64) -> Result<Arc<Migration>, Status> {
    let ended = |view: &KeyspaceView| {
        view.migration()
            .filter(|migration| !migration.stage.is_switching() || migration.switches != switch)
            .cloned()
    };

    // An abort may need an election and a write.
    let timeout = pause::hold_limit(node) + node.request_timeout() * 2;
    let ended = until(&**node.clock(), node.now() + timeout, node.wait_for_view(ended));
    let migration = ended.await.ok_or(ApiError::Timeout)?;
    if migration.stage.has_taken_over() {
        return Ok(migration);
    }

    let status = report::status(node);
    let (number, reason) = SourceState::report_of(node).aborted;
    let reason = if number == switch { reason } else { String::new() };
    let why = [&reason, &status.problem, &status.progress, "it took too long, or was cancelled"];
    let why = why.into_iter().find(|reason: &&str| !reason.is_empty()).unwrap_or_default();

    let lifted =
        node.wait_for_view(|view| view.migration().filter(|now| !now.stage.is_fenced()).map(drop));
    Err(refuse(match until(&**node.clock(), node.now() + node.request_timeout(), lifted).await {
        Some(()) => format!("the switch was aborted, and has lifted its fence: {why}"),
        None => format!("the switch was aborted: {why}. Now {MAY_BE_FENCED}"),
    }))
}

pub(crate) async fn promote(
    node: &NodeHandle,
    request: &MigrationPromoteRequest,
    is_forced: bool,
) -> Result<(), Status> {
    if !(0..=BUMP_REVISION_MAX).contains(&request.bump_revision) {
        return Err(Status::invalid_argument("quorate: the revision bump must be 1 to 2^50"));
    }

    let migration = current(node).await?;
    if migration.stage.has_taken_over() {
        return Ok(());
    }

    match presence(node, &migration).await {
        Presence::Answers(endpoint) => {
            return Err(refuse(format!(
                "the source is not lost: it answers at {endpoint}. To take over without losing writes, \
                 let the keyspace follow it, and omit --source-lost. Otherwise stop all its members first"
            )));
        }
        Presence::Unknown(why) if !is_forced => return Err(may_be_running(&why)),
        Presence::Unknown(_) | Presence::Absent => {}
    }

    let revision = node.view().revision();
    let is_copying = node.view().is_copying();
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

    enable_guard(node, &migration).await?;
    let target = skip_target(revision, node.wall_ms(), u64::from_le_bytes(node.random_bytes()));
    let step = match request.bump_revision {
        0 if node.cluster_state().version >= ClusterVersion::V6 => {
            Step::PromoteTo { revision, target }
        }
        0 => Step::Promote { revision, skip_revisions: target - revision },
        skip_revisions => Step::Promote { revision, skip_revisions },
    };
    node.propose_step(migration.id, step).await?;
    tracing::warn!(keyspace = report::name(node), revision, "took over from a lost source");
    Ok(())
}

fn may_be_running(why: &str) -> Status {
    refuse(format!(
        "cannot tell whether the source is running: {why}. Remove that cause, or make sure that all \
         its members are stopped and pass --force"
    ))
}

/// Ends the checks of the old source, unless it may be running. Nothing would restore its fence.
pub(crate) async fn finish(node: &NodeHandle, is_forced: bool) -> Result<(), Status> {
    let migration = current(node).await?;
    if !migration.stage.has_taken_over() {
        return Err(refuse("the keyspace has not taken over. To give up, run \"migrate stop\""));
    }
    if migration.is_over() || is_forced {
        return release(node, Guard::Finished).await;
    }

    match presence(node, &migration).await {
        Presence::Absent => release(node, Guard::Finished).await,
        Presence::Unknown(why) => Err(may_be_running(&why)),
        Presence::Answers(endpoint) => Err(refuse(format!(
            "the old source still answers at {endpoint}, and nothing would keep it fenced. Stop all \
             its members first. If it must keep running, as for its other keyspaces, pass --force"
        ))),
    }
}

/// Makes the keyspace keep checking its source after a takeover, if the cluster version allows it.
async fn enable_guard(node: &NodeHandle, migration: &Migration) -> Result<(), ApiError> {
    if migration.guard == Guard::Absent && is_upgraded(node) {
        node.propose_step(migration.id, Step::Guard(Guard::WithCredentials)).await?;
    }
    Ok(())
}

/// Erases the credentials at the takeover, or now. `Guard::Finished` also ends the checks of the source.
pub(crate) async fn release(node: &NodeHandle, guard: Guard) -> Result<(), Status> {
    let migration = current(node).await?;
    if !migration.is_over() && is_upgraded(node) {
        node.propose_step(migration.id, Step::Guard(guard)).await?;
    }
    Ok(())
}
