//! Live migration and standby clusters: a keyspace follows another cluster, its *source*, forwards its
//! clients' writes to it, and finally takes over. docs/from-etcd/migration.md has the operator's view.
//!
//! ```text
//!            start              forward               switch
//! (empty) ─────────► Following ─────────► Forwarding ────────► Holding ────► Primary
//!                        │  └─────────────────────────────────►  │ abort, or too slow
//!                        ▼                                       ▼
//!                Stopped, Diverged                     back, then lift the fence
//! ```
//!
//! The stage is replicated state of the keyspace (`kv::types::migration`), so any leader continues
//! where the last one stopped. The leader runs `driver`, and every member runs `forward` for its own
//! clients. `operator` and `takeover` have the steps that `quorate ctl migrate` requests. After a
//! takeover, the leader runs `guard` until the operator finishes the migration.
//!
//! At most one side accepts writes, because the fence is raised only after `Holding` is committed, and
//! lifted only after its abort is committed. `Primary` needs that same `Holding`.

pub(crate) mod alarms;
pub(crate) mod budget;
mod check;
mod clients;
mod copy;
mod download;
mod driver;
pub(crate) mod forward;
mod guard;
pub(crate) mod operator;
mod pause;
mod queue;
pub(crate) mod report;
mod spool;
mod stall;
mod standby;
pub(crate) mod takeover;
pub(crate) mod tokens;
pub(crate) mod users;
mod verify;

pub(crate) use check::check;
pub(crate) use quorate_etcd_api::follower::link::is_follower;
pub use quorate_etcd_api::follower::link::{CONNECTION_CLOSED, Dialer, Presence};
pub use quorate_kv::types::migration::Access;

use crate::member::NodeHandle;
use crate::member::following::{Migrations, SourceState};
use quorate_engine::ClusterVersion;
use quorate_engine::io::{biased_select, until};
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::{self, Link};
use quorate_kv::types::migration::Migration;
use quorate_kv::types::{ApiError, GroupId};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// How often a member checks whether it has become, or still is, a following keyspace's leader. It
/// reads only local state.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// With this header set to `true` in `Promote` or `Finish`, the operator vouches for the source.
pub const FORCE_HEADER: &str = "quorate-force";

/// Lets the member's keyspaces follow their sources until it stops. `root` is the default keyspace.
pub fn start(root: &NodeHandle, dialer: Arc<dyn Dialer>) {
    let service = Migrations::install(root, dialer);
    let node = root.clone();
    root.spawn("migrations", async move {
        loop {
            for group in node.sources().groups() {
                if let Some(following) = service.claim(group) {
                    node.spawn("migration", serve_keyspace(node.clone(), group, following));
                }
            }
            node.sources().added().await;
        }
    });
}

/// Runs a keyspace's part of this member's work until its migration is over.
async fn serve_keyspace(root: NodeHandle, group: GroupId, following: Arc<SourceState>) {
    let followed = || {
        let node = root.of_group(group).filter(NodeHandle::has_state)?;
        let migration =
            node.view().migration().filter(|migration| !migration.is_over()).cloned()?;
        Some((node, migration))
    };

    while let Some((node, migration)) = followed() {
        let leads = node.leads();
        let duties = |migration: &Migration| {
            let progress =
                (migration.is_active(), migration.stage.has_taken_over(), migration.is_over());
            (progress, migration.has_all_keyspaces, migration.source.clone())
        };
        let is_same = |now: &Arc<Migration>| duties(now) == duties(&migration);
        let changed = async {
            while node.leads() == leads && node.view().migration().is_some_and(is_same) {
                node.sleep_until(node.now() + LEADER_POLL_INTERVAL).await;
            }
        };

        let is_active = migration.is_active();
        let has_all = migration.has_all_keyspaces;
        biased_select! {
            () = changed => {},
            () = only_if(is_active && leads, driver::drive(&node, &following, migration.id)) => {},
            () = only_if(!is_active && leads, Box::pin(guard::run(&node, &following))) => {},
            () = only_if(is_active, forward::keep_connected(&node, &following)) => {},
            () = only_if(is_active && has_all, standby::adopt_keyspaces(&node, &migration)) => {},
        }
        following.reset().await;
    }

    // A migration may have begun since the loop's last check, so check again after forgetting the
    // group.
    following.release(group);
    root.sources().forget(group);
    if followed().is_some() {
        root.sources().note(group);
    }
}

fn refuse(why: impl Display) -> Status {
    Status::failed_precondition(format!("quorate: {why}"))
}

async fn connect(node: &NodeHandle, migration: &Migration) -> Result<Link, Stop> {
    link::connect(node.clock(), &Migrations::of(node)?.dialer, migration, node.request_timeout())
        .await
}

async fn presence(node: &NodeHandle, migration: &Migration) -> Presence {
    let Ok(service) = Migrations::of(node) else {
        return Presence::Unknown("this member is starting".into());
    };
    link::presence(node.clock(), &service.dialer, migration, node.request_timeout()).await
}

/// Fetches an HTTP page from one of the source's members.
async fn page(
    node: &NodeHandle,
    access: &Access,
    endpoint: &str,
    path: &str,
) -> Result<String, Stop> {
    let service = Migrations::of(node)?;
    let page = service.dialer.page(access, endpoint, path);
    let page = until(&**node.clock(), node.now() + node.request_timeout(), page).await;
    page.unwrap_or_else(|| Err(format!("{path} does not answer"))).map_err(Stop::Failed)
}

/// Returns whether all members know the steps of release 0.4.
fn is_upgraded(node: &NodeHandle) -> bool {
    node.cluster_state().version >= ClusterVersion::V4
}

/// Returns whether a step was applied, or whether another has overtaken it.
fn unless_superseded(outcome: Result<(), ApiError>) -> Result<bool, ApiError> {
    match outcome {
        Err(ApiError::Superseded) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

async fn only_if(condition: bool, work: impl Future<Output = ()>) {
    if condition { work.await } else { std::future::pending().await }
}
