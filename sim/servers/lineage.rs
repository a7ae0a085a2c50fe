//! The Raft history that a cluster's members are part of. `inspection` says when another one begins.

use quorate_engine::types::{ClusterId, Incarnation, NodeId};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Lineage {
    /// Counts the histories, so that a process of an earlier one is no longer checked.
    pub number: u64,
    pub cluster: Option<ClusterId>,
    pub directories: BTreeMap<NodeId, Incarnation>,
    /// Whether a member has taken part that the history cannot account for.
    pub is_abandoned: bool,
}
