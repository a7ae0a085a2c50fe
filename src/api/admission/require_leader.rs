//! The `hasleader` header, with which a client asks to fail instead of waiting for a leader.

use crate::member::NodeHandle;
use quorate_engine::io::biased_select;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;
use tonic::codegen::http;

/// Returns whether the client asked to fail with "no leader" instead of waiting for a leader.
pub(crate) fn needs_leader(headers: &http::HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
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

/// Like `leader_lost`, but also resolves once a full disk has stopped this member from replicating,
/// or the keyspace has stopped following its source. A watch would otherwise stay open without events,
/// and its client would never try another member.
pub(crate) fn updates_lost(node: &NodeHandle, headers: &http::HeaderMap) -> LeaderLost {
    if !needs_leader(headers) {
        return Box::pin(std::future::pending());
    }
    let node = node.clone();
    Box::pin(async move {
        let left_behind = async {
            let has_stopped = || node.view().source().is_some_and(|it| !it.is_active());
            while !node.disk_report().is_left_behind {
                if node.has_source() && has_stopped() {
                    return;
                }
                node.sleep_until(node.now() + Duration::from_secs(1)).await;
            }
        };
        biased_select! {
            () = node.leader_lost() => {},
            () = left_behind => {},
        }
    })
}
