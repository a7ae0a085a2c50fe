//! Live migration and standby clusters: a keyspace follows another cluster, its *source*, forwards its
//! clients' writes to it, and finally takes over. docs/migration.md has the operator's view.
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
//! clients. `operator` has the steps that `quorate ctl migrate` requests.
//!
//! At most one side accepts writes, because the fence is raised only after `Holding` is committed, and
//! lifted only after its abort is committed. `Primary` needs that same `Holding`.

mod check;
mod clients;
mod copy;
mod driver;
pub(crate) mod forward;
pub(crate) mod operator;
mod queue;
pub(crate) mod report;
mod spool;
mod standby;
mod verify;

pub(crate) use check::check;
pub(crate) use quorate_etcd_api::follower::link::is_follower;
pub use quorate_etcd_api::follower::link::{CONNECTION_CLOSED, Dialer};
pub use quorate_kv::types::migration::Access;

use crate::member::NodeHandle;
use crate::member::following::{Migrations, SourceState};
use quorate_engine::io::biased_select;
use quorate_kv::types::GroupId;
use quorate_kv::types::migration::Migration;
use std::sync::Arc;
use std::time::Duration;

/// How often a member checks whether it has become, or still is, a following keyspace's leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lets the member's keyspaces follow their sources until it stops. `root` is the default keyspace.
pub fn start(root: &NodeHandle, dialer: Arc<dyn Dialer>) {
    let (service, node) = (Migrations::install(root, dialer), root.clone());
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

/// Runs a keyspace's part of this member's work for as long as it has a source.
async fn serve_keyspace(root: NodeHandle, group: GroupId, following: Arc<SourceState>) {
    let followed =
        || root.of_group(group).filter(|keyspace| keyspace.has_state() && keyspace.has_source());
    while let Some(node) = followed() {
        let Some(migration) = node.view().source().cloned() else { continue };
        let leads = node.leads();
        let is_same = |now: &Migration| {
            (now.is_active(), now.has_all_keyspaces, &now.source)
                == (migration.is_active(), migration.has_all_keyspaces, &migration.source)
        };
        let changed = async {
            while node.leads() == leads && node.view().source().is_some_and(|now| is_same(now)) {
                node.sleep_until(node.now() + LEADER_POLL_INTERVAL).await;
            }
        };
        let (is_active, has_all) = (migration.is_active(), migration.has_all_keyspaces);
        biased_select! {
            () = changed => {},
            () = only_if(is_active && leads, driver::drive(&node, &following, migration.id)) => {},
            () = only_if(is_active, forward::keep_connected(&node, &following)) => {},
            () = only_if(is_active && has_all, standby::adopt_keyspaces(&node, &migration)) => {},
        }
        following.reset().await;
    }
    following.release(group);
    root.sources().forget(group);
    if followed().is_some() {
        root.sources().note(group);
    }
}

async fn only_if(condition: bool, work: impl Future<Output = ()>) {
    match condition {
        true => work.await,
        false => std::future::pending().await,
    }
}
