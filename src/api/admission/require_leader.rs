//! The `hasleader` header, with which a client asks to fail instead of waiting for a leader.

use crate::member::NodeHandle;
use std::future::Future;
use std::pin::Pin;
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
