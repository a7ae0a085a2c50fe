//! Helpers that all services share.

use crate::member::NodeHandle;
use quorate_etcd_api::proto::etcdserverpb::ResponseHeader;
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
