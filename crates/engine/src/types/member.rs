//! The replicated description of a cluster member.

use quorate_raft::types::ids::{Incarnation, NodeId};

/// One member of the cluster, as replicated in the root group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member's ID.
    pub id: NodeId,
    /// The member's name. Empty until the member has published it ("unstarted" in etcd's terms).
    pub name: String,
    /// The URLs at which other members reach this member.
    pub peer_urls: Vec<String>,
    /// The URLs that serve clients. Empty until the member has published them.
    pub client_urls: Vec<String>,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
    /// The ID of the only data directory that may act as this member. `None` until the member has
    /// published it.
    pub incarnation: Option<Incarnation>,
}
