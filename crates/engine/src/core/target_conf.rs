//! The configuration that a non-root group should have, and the next change towards it.

use super::group_state::GroupState;
use crate::cluster::state::ClusterState;
use crate::types::placement::Placement;
use crate::types::{ConfChange, ConfChangeKind, ConfState, NodeId};

/// Returns the target configuration of the non-root groups that are on all members: the membership
/// without the departing members.
pub fn wanted_conf(cluster: &ClusterState) -> ConfState {
    let departing = cluster.departing();
    let staying = cluster.members.values().filter(|member| !departing.contains(&member.id));

    let mut conf = ConfState::default();
    for member in staying {
        let list = if member.is_learner { &mut conf.learners } else { &mut conf.voters };
        list.push(member.id);
    }
    conf
}

/// Returns the next change that moves a non-root group's configuration towards the membership.
pub fn change_due(cluster: &ClusterState, group: &GroupState) -> Option<ConfChange> {
    change_towards(&group.conf, &wanted_conf(cluster))
}

/// Returns whether a group's configuration has yet to reach its target.
pub fn is_changing(cluster: &ClusterState, group: &GroupState) -> bool {
    match cluster.catalogue.placement(group.id()) {
        Some(placement) => needs_move(placement, &group.conf),
        None => change_due(cluster, group).is_some(),
    }
}

/// Returns whether the leader of a placed group has work to do. If a move to fewer members is called off,
/// the placement looks settled although some of its voters may already be learners.
pub fn needs_move(placement: &Placement, conf: &ConfState) -> bool {
    placement.is_moving() || !conf.voters.iter().eq(&placement.target)
}

/// Returns the change that turns `conf` into `wanted`, or `None` if no change is needed or possible
/// now.
fn change_towards(conf: &ConfState, wanted: &ConfState) -> Option<ConfChange> {
    if conf.is_joint() || wanted.voters.is_empty() {
        return None;
    }
    let mut changes = Vec::new();
    for id in wanted.voters.iter().filter(|id| !conf.voters.contains(id)) {
        changes.push((ConfChangeKind::AddVoter, *id));
    }
    for id in wanted.learners.iter().filter(|id| !conf.learners.contains(id)) {
        changes.push((ConfChangeKind::AddLearner, *id));
    }
    let stays = |id: &NodeId| wanted.voters.contains(id) || wanted.learners.contains(id);
    for id in conf.members().into_iter().filter(|id| !stays(id)) {
        changes.push((ConfChangeKind::Remove, id));
    }
    let auto_leave = changes.len() > 1;
    (!changes.is_empty()).then(|| ConfChange {
        changes,
        joint: auto_leave,
        auto_leave,
        ..ConfChange::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_configuration_follows_the_membership_in_one_step() {
        let conf = ConfState::of_voters(n(&[1, 2, 3]));
        assert_eq!(change_towards(&conf, &conf), None);
        let wanted = ConfState { learners: n(&[4]), ..conf.clone() };
        let one = change_towards(&conf, &wanted).unwrap();
        assert_eq!(
            (one.changes, one.joint),
            (vec![(ConfChangeKind::AddLearner, NodeId(4))], false)
        );
        let wanted = ConfState { voters: n(&[1, 5]), learners: n(&[2]), ..ConfState::default() };
        let many = change_towards(&conf, &wanted).unwrap();
        assert!(many.joint && many.auto_leave);
        let next = quorate_raft::conf_change::changed(&conf, &many).unwrap();
        assert_eq!(change_towards(&next, &wanted), None, "nothing before the joint one is left");
        let left = quorate_raft::conf_change::changed(&next, &ConfChange::default()).unwrap();
        assert_eq!((&left.voters, &left.learners), (&wanted.voters, &wanted.learners));
        assert_eq!(change_towards(&left, &wanted), None);
    }
}
