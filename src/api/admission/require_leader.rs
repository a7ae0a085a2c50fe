//! The `hasleader` header, with which a client asks to fail instead of waiting for a leader.

use crate::api::rpc_table::{Kind, Rpc};
use crate::member::{LEADERLESS_ELECTIONS, NodeHandle, Outage};
use quorate_engine::io::biased_select;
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
pub(crate) fn is_go_client(headers: &http::HeaderMap) -> bool {
    let version = headers::first(headers, "client-api-version");
    version.is_some_and(|it| it.as_bytes().first().is_some_and(u8::is_ascii_digit))
}

/// Returns whether the keyspace has been without a leader for as long as a stream waits for one.
pub(crate) fn has_given_up_on_leader(node: &NodeHandle) -> bool {
    let limit = (LEADERLESS_ELECTIONS - 1) * node.election_timeout();
    !node.has_leader() && node.leaderless_for() >= limit
}

/// Returns whether a request that requires a leader must be refused, because there is none.
pub(crate) async fn lacks_leader(node: &NodeHandle, rpc: &Rpc, headers: &http::HeaderMap) -> bool {
    if !needs_leader(headers) {
        return false;
    }

    // This member may have ended the client's stream, which would have outlasted a short outage.
    let reopens_stream = rpc.kind == Kind::BidiStream || rpc.method() == "Authenticate";
    if reopens_stream && is_go_client(headers) {
        return has_given_up_on_leader(node);
    }

    // A member of etcd can take an election timeout longer to give up its leader. It accepts requests
    // meanwhile, and serves them after a short outage.
    if node.leaderless_for() < node.election_timeout() {
        let patience = (LEADERLESS_ELECTIONS - 1) * node.election_timeout();
        node.outwait_leaderlessness(node.now() + patience.saturating_sub(node.leaderless_for()))
            .await;
    }
    !node.has_leader()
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

/// Like `leader_lost`, but also resolves once a full or hung disk stops this member from replicating and
/// no other can take the stream over, or the keyspace has stopped following its source. A watch would
/// otherwise stay open without events, and its client would never try another member.
pub(crate) fn updates_lost(node: &NodeHandle, headers: &http::HeaderMap) -> LeaderLost {
    if !needs_leader(headers) {
        return Box::pin(std::future::pending());
    }
    let node = node.clone();
    let can_move = is_go_client(headers);

    Box::pin(async move {
        let has_stopped = || node.view().source().is_some_and(|migration| !migration.is_active());
        let has_bad_disk = || {
            node.disk_report().is_left_behind || !can_move && node.outage() == Some(Outage::Disk)
        };
        let is_left_behind =
            || node.has_source() && has_stopped() || has_bad_disk() && node.substitute().is_none();

        let left_behind = async {
            while !is_left_behind() {
                node.sleep_until(node.now() + STALL_POLL_INTERVAL).await;
            }
        };
        biased_select! {
            () = node.leader_lost() => {},
            () = left_behind => {},
        }
    })
}
