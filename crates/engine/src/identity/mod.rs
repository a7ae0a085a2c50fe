//! The rule for processes, data directories and clusters that claim the same identity:
//!
//! **A member gives way only to evidence of something that was acknowledged under its identity, and
//! that it lacks. It then stops serving, and keeps its files.**
//!
//! Numbers are no such evidence, because a majority can be wiped, reverted or cloned as easily as
//! one member. So one peer's record is enough, a member stops only itself, and a process that has
//! acknowledged nothing supplies none. If each side has what the other lacks and neither is known to
//! be the younger, they refuse each other, and the operator chooses.
//!
//! | what a member lacks | the evidence | decided by | collected in |
//! |---|---|---|---|
//! | writes to its own WAL | a peer remembers them | `History::conflict` | the handshake, `core::wal_positions` |
//! | entries that it has acknowledged | the leader counts on them | Raft's `Note::OlderCopy` | heartbeats |
//! | its registered data directory | the peers refuse this one | `has_acknowledged` | `runtime::peers` |
//! | its cluster's past | a member that it has never seen has run, and refuses it | `is_older_cluster` | `runtime::probation` |
//! | the backup that its cluster was meant to start from | an initial member that it has never seen was restored | `Frontend::missed_restore` | `runtime::probation`, `runtime::startup` |
//! | its place | the peers talk to another process with its ID | `History::was_addressed` | `transport::duplicates` |
//!
//! If it is the leader that lacks a committed entry (Raft's `Note::Contradicted`), the member has no
//! reason to give way. It keeps running, and refuses all peers so that none can overwrite it.
//!
//! Files may be deleted only if the others confirm that they have the data (`replaceable_members`).
//! This module does no I/O.

mod history;
pub(crate) mod tags;

pub(crate) use history::{Conflict, History, Run};

use crate::cluster::membership::cluster_id;
use crate::cluster::state::ClusterState;
use crate::types::{ClusterId, Incarnation, Member, NodeId};

/// With fewer replicas, the others have no quorum with which to replace one.
const REPLICAS_MIN: usize = 3;

/// Returns whether a quorum has accepted the data directory, which may then hold acknowledged writes.
pub(crate) fn has_acknowledged(root: &ClusterState, node: NodeId, directory: Incarnation) -> bool {
    root.members.get(&node).is_some_and(|member| member.incarnation == Some(directory))
}

/// Returns whether a row of a member list shows that the member has registered a data directory.
/// Members without client URLs (`Node`) get their names only then.
pub(crate) fn has_started(member: &Member, has_client_urls: bool) -> bool {
    !member.client_urls.is_empty() || !has_client_urls && !member.name.is_empty()
}

/// Returns the members that the cluster has never seen. Only they can reveal an older cluster.
pub(crate) fn unseen_members(root: &ClusterState) -> Vec<&Member> {
    root.members.values().filter(|member| member.incarnation.is_none()).collect()
}

/// Returns whether `cluster` still has exactly the members that it began with.
pub(crate) fn has_initial_members(cluster: ClusterId, root: &ClusterState) -> bool {
    cluster_id(root.members.keys().copied()) == cluster
}

/// Returns whether `listed`, the member list at the address of the member `unseen`, is that of an
/// older cluster than `root`: one that has seen that member run, and `node` and all registered
/// members of `root` too. It may also be the same cluster's, if `node` is behind.
pub(crate) fn is_older_cluster(
    cluster: ClusterId,
    listed: &[Member],
    root: &ClusterState,
    node: NodeId,
    unseen: &Member,
) -> bool {
    let has_client_urls = has_client_urls(root);

    // A member that is not listed has been removed.
    let has_run = |member: &Member| {
        let row = listed.iter().find(|row| row.id == member.id);
        row.is_none_or(|row| has_started(row, has_client_urls))
    };
    let mut running =
        root.members.values().filter(|member| member.incarnation.is_some() || member.id == node);

    // An operator who adds a member at an address has chosen to replace whatever ran there before.
    let are_initial = has_initial_members(cluster, root);
    let is_unseen =
        |row: &Member| row.id == unseen.id || are_initial && row.peer_urls == unseen.peer_urls;

    listed.iter().any(|row| is_unseen(row) && has_started(row, has_client_urls))
        && running.all(has_run)
}

/// Returns whether `listed` shows that another member has run at the peer URLs of `own`.
pub(crate) fn has_successor(listed: &[Member], root: &ClusterState, own: &Member) -> bool {
    let is_here = |row: &&Member| row.id != own.id && row.peer_urls == own.peer_urls;
    listed.iter().filter(is_here).any(|row| has_started(row, has_client_urls(root)))
}

/// Returns the argument for `has_started`. Only members with client URLs can have a name before they
/// have registered.
fn has_client_urls(root: &ClusterState) -> bool {
    root.members.values().any(|member| {
        !member.client_urls.is_empty() || member.incarnation.is_none() && !member.name.is_empty()
    })
}

/// Returns the members whose acknowledged writes the other voters have between them.
pub(crate) fn replaceable_members(root: &ClusterState) -> Vec<NodeId> {
    let registered = root.members.values().filter(|member| member.incarnation.is_some());
    let mut members: Vec<NodeId> = registered.map(|member| member.id).collect();
    members.retain(|id| root.voters().filter(|voter| voter.id != *id).count() >= REPLICAS_MIN - 1);
    if root.catalogue.has_placed {
        let placed = root.catalogue.groups.values().filter_map(|group| group.placement.as_ref());
        for placement in placed.filter(|placement| placement.homes.len() < REPLICAS_MIN) {
            members.retain(|id| !placement.holders.contains(id));
        }
    }
    members
}

#[cfg(test)]
mod tests;
