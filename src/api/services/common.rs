//! Helpers that all services share: the response header, and views of the keyspace for reads.

use crate::member::NodeHandle;
use quorate_etcd_api::proto::etcdserverpb::ResponseHeader;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::ApiError;
use quorate_kv::types::command::AlarmKind;
use quorate_kv::types::reply::Reply;

/// Builds a response header with this member's IDs and Raft term. `revision` is the revision that
/// the response reflects, or 0 for membership requests.
pub fn header(node: &NodeHandle, revision: i64) -> ResponseHeader {
    ResponseHeader {
        cluster_id: node.cluster_id().0,
        member_id: node.member_id().0,
        revision,
        raft_term: node.raft_term(),
    }
}

/// Panics on a reply of the wrong kind. Applying a command always produces the matching kind of
/// reply.
pub fn unexpected(reply: &Reply) -> ! {
    unreachable!("a command was answered with another command's reply: {reply:?}")
}

/// Like `fresh_view`, but ignores the CORRUPT alarm, so that clients can still list and disarm
/// alarms.
pub async fn any_view(node: &NodeHandle, serializable: bool) -> Result<KeyspaceView, ApiError> {
    if !serializable {
        node.read_barrier().await?;
    }
    let view = node.view();
    // Check that this member still has the keyspace. If its replica was removed after the read
    // barrier, `view` is empty and must not be returned.
    node.check_served()?;
    Ok(view)
}

/// Returns a view with every write acknowledged before the call, or the latest local state if
/// `serializable`. Fails if this member has an active CORRUPT alarm.
pub async fn fresh_view(node: &NodeHandle, serializable: bool) -> Result<KeyspaceView, ApiError> {
    let view = any_view(node, serializable).await?;
    let own_alarm = (node.member_id(), AlarmKind::Corrupt);
    if view.alarms(Some(AlarmKind::Corrupt)).contains(&own_alarm) {
        return Err(ApiError::Corrupt);
    }
    Ok(view)
}
