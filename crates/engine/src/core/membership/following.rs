//! How the non-root groups follow the membership, and when a member has left them all.

use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::core::target_conf::wanted_conf;
use crate::types::{ConfChange, ConfState, GroupId, NodeId};
use std::collections::BTreeSet;

/// The root leader's next step in a member's removal.
#[derive(Debug)]
pub enum Departure {
    /// This leader is itself being removed. It stops hearing from each group that it leaves, so a member
    /// that stays must confirm that it has left them all.
    HandOver { leaving: BTreeSet<NodeId> },
    /// The members have left all other groups.
    Complete(ConfChange),
}

/// Returns the root leader's next step in the pending removal, if there is one to take. `any_group`
/// returns whether the configuration of any non-root group that is on all members passes a test.
pub fn departure(
    facts: &Facts,
    root: &GroupState,
    any_group: impl FnOnce(&dyn Fn(&ConfState) -> bool) -> bool,
) -> Option<Departure> {
    let (request, change) = facts.cluster.departing.as_ref().filter(|_| !root.conf.is_joint())?;
    let leaving = change.removes();
    if leaving.contains(&facts.node()) {
        return Some(Departure::HandOver { leaving });
    }

    let mut placements = facts.cluster.catalogue.placements();
    if placements.any(|(_, placement)| !placement.holders.is_disjoint(&leaving)) {
        return None;
    }

    // These configurations are committed, so a member that is missing from one has left that group
    // permanently. One that this member does not know yet may still include the departing members.
    let may_include = |conf: &ConfState| {
        conf.voters.is_empty() || conf.members().iter().any(|id| leaving.contains(id))
    };
    if any_group(&may_include) {
        return None;
    }
    Some(Departure::Complete(change.conf_change(*request, &*facts.cluster)))
}

/// If the group's pending change would demote or remove this leader, returns the up-to-date voters
/// that stay.
///
/// One of them should take over first. Otherwise the group would be leaderless for an election timeout,
/// and proposals forwarded in that time would time out.
pub fn staying_voters(facts: &Facts, group: GroupId) -> Option<BTreeSet<NodeId>> {
    let staying = wanted_conf(&facts.cluster).voters;
    if staying.contains(&facts.node()) {
        return None;
    }

    let status = facts.status(group)?;
    let caught_up = status.progress.iter().filter(|peer| peer.matched >= status.commit);
    let successors = caught_up.map(|peer| peer.id).filter(|id| facts.is_present(*id));
    Some(successors.filter(|id| staying.contains(id)).collect())
}

/// Returns whether `voter` votes in a group, as far as the replica on `node` can tell from `conf`.
pub fn votes_in(conf: &ConfState, voter: NodeId, node: NodeId) -> bool {
    if conf.is_joint() {
        return conf.voters_outgoing.contains(&voter);
    }
    // A replica without a snapshot knows nothing of the others.
    conf.voters.contains(&voter) || conf.voters.is_empty() && voter != node
}
