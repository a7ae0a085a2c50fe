//! The `hasleader` header, with which a client asks to fail instead of waiting for a leader.

use crate::member::{NodeHandle, Outage};
use quorate_engine::io::biased_select;
use quorate_engine::runtime::DiskFile;
use quorate_etcd_api::grpc::headers;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;
use tonic::Status;
use tonic::codegen::http;

/// Intervals between checks of this member's own state. Nothing times out after them.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the client asked to fail with "no leader" instead of waiting for a leader.
pub(crate) fn needs_leader(headers: &http::HeaderMap) -> bool {
    headers::first(headers, "hasleader").is_some_and(|value| value == "true")
}

/// Returns whether the request comes from etcd's Go client, which alone states its release.
pub(super) fn is_go_client(headers: &http::HeaderMap) -> bool {
    let version = headers::first(headers, "client-api-version");
    version.is_some_and(|it| it.as_bytes().first().is_some_and(u8::is_ascii_digit))
}

/// Returns whether the request requires a leader, and the keyspace has had none since this member
/// started. etcd serves no client before then, so its clients do not expect "no leader" that early:
/// Go's client ends a watch on it permanently.
fn awaits_first_leader(node: &NodeHandle, headers: &http::HeaderMap) -> bool {
    !node.has_leader() && needs_leader(headers) && node.status().leader_changes == 0
}

/// Waits while `awaits_first_leader` holds. The wait is limited, because this member may be cut off.
/// It then ends in an error on which clients try another member, as it does once the member begins
/// to stop.
pub(crate) async fn first_leader(
    node: &NodeHandle,
    headers: &http::HeaderMap,
    is_watch: bool,
) -> Result<(), Status> {
    // A watch has no timeout of its own, and some JSON clients never retry it.
    let limit = if is_watch { node.request_timeout() * 4 } else { node.request_timeout() / 2 };
    let deadline = node.now() + limit;
    while awaits_first_leader(node, headers) {
        if node.now() >= deadline || node.is_draining() {
            return Err(Status::unavailable("quorate: member is waiting for its first leader"));
        }
        node.sleep_until(node.now() + LEADER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// A future that resolves when a stream must end because its client requires a leader and there is
/// none.
pub type LeaderLost = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Returns `NodeHandle::leader_lost` if the client requires a leader, and otherwise a future that
/// never resolves.
pub fn leader_lost(node: &NodeHandle, headers: &http::HeaderMap) -> LeaderLost {
    if !needs_leader(headers) {
        return Box::pin(std::future::pending());
    }
    let node = node.clone();
    Box::pin(async move { node.leader_lost().await })
}

/// Like `leader_lost`, but also resolves once a full or hung disk stops this member from replicating,
/// or the keyspace has stopped following its source. A watch would otherwise stay open without events,
/// and its client would never try another member.
pub(crate) fn updates_lost(node: &NodeHandle, headers: &http::HeaderMap) -> LeaderLost {
    if !needs_leader(headers) {
        return Box::pin(std::future::pending());
    }
    let node = node.clone();
    let opened = node.now();
    let can_move = is_go_client(headers);
    Box::pin(async move {
        // A hung disk soon blocks the member. A client that returns all the same is served until then.
        let has_hung = |file| {
            let stalled_for = node.disk_stalled_for(file).unwrap_or_default();
            (node.request_timeout()..node.now().since(opened)).contains(&stalled_for)
        };
        let has_bad_disk =
            || node.outage() == Some(Outage::Disk) || DiskFile::ALL.into_iter().any(has_hung);

        let left_behind = async {
            let has_stopped =
                || node.view().source().is_some_and(|migration| !migration.is_active());
            while !node.disk_report().is_left_behind {
                if node.has_source() && has_stopped() || !can_move && has_bad_disk() {
                    return;
                }
                node.sleep_until(node.now() + STALL_POLL_INTERVAL).await;
            }
        };
        biased_select! {
            () = node.leader_lost() => {},
            () = left_behind => {},
        }
    })
}
