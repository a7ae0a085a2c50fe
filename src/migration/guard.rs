//! The leader's work once a keyspace no longer follows: it keeps the source fenced after a takeover, and
//! lifts the fence of a switch that has ended in a divergence.

use super::{clients, connect, page, presence, report, unless_superseded};
use crate::member::NodeHandle;
use crate::member::following::{Inspection, SourceState};
use crate::telemetry::series::Series;
use quorate_engine::io::biased_select;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::fence::{has_last_fence, is_fence};
use quorate_etcd_api::follower::link::{Link, Presence};
use quorate_etcd_api::follower::source::Known;
use quorate_etcd_api::proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::{Guard, Migration, Stage, Step};
use quorate_raft::probes::probe;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// This pause and the next begin once a check has ended, and so cut none short.
const FENCE_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The first search for clients is short. Later ones double, so that they see a rare request too.
const CLIENTS_WINDOW: Duration = Duration::from_secs(2);
const CLIENTS_WINDOW_MAX: Duration = Duration::from_secs(30);

fn state(node: &NodeHandle) -> Result<Arc<Migration>, ApiError> {
    let migration = node.view().migration().cloned();
    migration.filter(|now| !now.is_active() && !now.is_over()).ok_or(ApiError::Superseded)
}

/// Never returns.
pub(super) async fn run(node: &NodeHandle, following: &SourceState) {
    loop {
        let mut pause = RETRY_INTERVAL;
        match state(node) {
            Ok(migration) if migration.stage.has_taken_over() => {
                let Err(why) = keep_fenced(node, following, &migration).await;
                let inspection = inspect_from_outside(node, following, &migration, why).await;
                // A refused login costs the source a password hash.
                pause *= if inspection == Inspection::Unreachable { 1 } else { 3 };
                record(node, following, inspection);
            }
            Ok(migration)
                if matches!(migration.stage, Stage::Diverged { .. }) && migration.switches > 0 =>
            {
                _ = keep_unfenced(node, &migration).await;
            }
            _ => {}
        }
        node.sleep_until(node.now() + pause).await;
    }
}

async fn keep_unfenced(node: &NodeHandle, migration: &Migration) -> Result<Infallible, Stop> {
    let link = connect(node, migration).await?;
    loop {
        let migration = state(node).ok().filter(|now| !now.stage.has_taken_over());
        let migration = migration.ok_or(ApiError::Superseded)?;
        let alarms = link.poll_alarms().await?;
        if migration.stage.is_fenced() || alarms.iter().any(|alarm| is_fence(&migration, alarm)) {
            link.unfence(&migration).await?;
            node.propose_step(migration.id, Step::Unfenced { switch: migration.switches }).await?;
        }
        node.sleep_until(node.now() + RETRY_INTERVAL).await;
    }
}

async fn keep_fenced(
    node: &NodeHandle,
    following: &SourceState,
    migration: &Migration,
) -> Result<Infallible, Stop> {
    let link = connect(node, migration).await?;
    let fence = async {
        let mut confirmed_index = None;
        loop {
            inspect(node, following, &link, &*state(node)?, &mut confirmed_index).await?;
            node.sleep_until(node.now() + FENCE_INTERVAL).await;
        }
    };

    let clients = async {
        let mut window = CLIENTS_WINDOW;
        loop {
            let due = node.now() + window;
            let found = clients::survey(node, &link, window, 0).await;
            let clients = if !found.evidence.is_empty() {
                Some(Ok(found.evidence.join("; ")))
            } else if !found.gaps.is_empty() {
                Some(Err(found.gaps.join("; ")))
            } else {
                None
            };
            following.update(|report| {
                // A client may call once a day, so only newer evidence replaces the evidence of it.
                let had_clients = matches!(report.clients, Some((Ok(_), _)));
                if !had_clients || !found.evidence.is_empty() {
                    report.clients = clients.map(|clients| (clients, node.now()));
                }
            });
            node.sleep_until(due).await;
            window = CLIENTS_WINDOW_MAX.min(window * 2);
        }
    };

    biased_select! {
        stop = fence => stop,
        stop = clients => stop,
    }
}

/// Restores the fence if necessary, reports the result, and returns the source's revision. Testing a
/// fence adds a log entry, so that is skipped while the source's Raft index is `confirmed_index`.
pub(super) async fn inspect(
    node: &NodeHandle,
    following: &SourceState,
    link: &Link,
    migration: &Migration,
    confirmed_index: &mut Option<u64>,
) -> Result<i64, Stop> {
    let index = link.source.status().await?.raft_index;
    let mut inspection = Inspection::Fenced;
    if !has_last_fence(migration, &link.poll_alarms().await?) {
        inspection = restore_fence(node, following, link, migration).await?;
    } else if *confirmed_index != Some(index) {
        if link.is_fence_effective().await? {
            // The test itself has added one entry.
            *confirmed_index = Some(index + 1);
        } else {
            inspection = restore_fence(node, following, link, migration).await?;
        }
    }

    let revision = link.source.probe(&Known::default()).await?.revision;
    note_revision(node, migration, revision).await?;
    record(node, following, inspection);
    Ok(revision)
}

async fn restore_fence(
    node: &NodeHandle,
    following: &SourceState,
    link: &Link,
    migration: &Migration,
) -> Result<Inspection, Stop> {
    // That may be the way back to etcd, or a new cluster with the old flags.
    let replaced =
        || Ok(Inspection::Writable("it has another history, so it is not fenced".into()));
    if !migration.stage.reason().is_empty() {
        return replaced();
    } else if let Some(reason) = link.source.log_regression(migration.source_log).await? {
        unless_superseded(node.propose_step(migration.id, Step::Replaced { reason }).await)?;
        return replaced();
    }

    // A deposed leader must not fence the source after the operator has finished the migration.
    node.read_barrier_in_any_phase().await?;
    if node.view().migration().is_none_or(|now| now.guard == Guard::Finished) {
        return Err(ApiError::Superseded.into());
    }

    if has_last_fence(migration, &link.alarms().await?) {
        if link.is_fence_effective().await? {
            return Ok(Inspection::Fenced);
        }
        // etcd 3.4 and 3.5 begin to refuse writes only when they get their first CORRUPT alarm.
        link.set_fence(migration.fence(migration.switches), AlarmAction::Deactivate).await?;
    }

    link.fence(migration).await?;
    if !link.is_fence_effective().await? {
        return Ok(Inspection::Writable("its fence has no effect".into()));
    }

    probe("migration/fence-restored");
    tracing::warn!(keyspace = report::name(node), "the old source had no fence, and has got one");
    following.update(|report| report.fence_restored_at = Some(node.now()));
    Ok(Inspection::Fenced)
}

/// Finds out what is possible without the source's API, which has failed with `why`.
async fn inspect_from_outside(
    node: &NodeHandle,
    following: &SourceState,
    migration: &Migration,
    why: Stop,
) -> Inspection {
    let endpoint = match presence(node, migration).await {
        Presence::Answers(endpoint) => endpoint,
        Presence::Unknown(why) => return Inspection::Unknown(why),
        Presence::Absent => {
            following.update(|report| report.clients = None);
            return Inspection::Unreachable;
        }
    };

    if migration.source.keyspace.is_empty()
        && let Ok(page) = page(node, &migration.source, &endpoint, "/metrics").await
        && let Some(revision) = Series::named(&page, "etcd_debugging_mvcc_current_revision").next()
    {
        // The next check tries again.
        _ = note_revision(node, migration, revision.value as i64).await;
    }
    Inspection::Unchecked(why.to_string())
}

/// Records a write of the source, which must stay known after the source is gone.
async fn note_revision(
    node: &NodeHandle,
    migration: &Migration,
    revision: i64,
) -> Result<(), ApiError> {
    let last = migration.stage.last_revision().unwrap_or(i64::MAX);
    if revision > last.max(migration.written_revision) && migration.is_guarded() {
        if migration.written_revision == 0 {
            let keyspace = report::name(node);
            tracing::error!(
                keyspace,
                revision,
                "the old source has writes that the keyspace lacks"
            );
        }
        unless_superseded(node.propose_step(migration.id, Step::Written { revision }).await)?;
    }
    Ok(())
}

fn record(node: &NodeHandle, following: &SourceState, inspection: Inspection) {
    following.update(|report| report.inspection = Some((inspection, node.now())));
}
